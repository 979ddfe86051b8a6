//! Sets up users and sends authenticated requests.

use anyhow::Result;
use tonic::{Request, Status};
use tripod_proto::{authpb, etcdserverpb as pb};

use crate::client::Client;

pub const ROOT_PASSWORD: &str = "correct-horse-battery";
pub const USER_PASSWORD: &str = "tr0ub4dor-and-3";
/// Minimum bcrypt cost, to keep the tests fast.
pub const MIN_BCRYPT_COST: &str = "--bcrypt-cost=4";

/// Wraps `message` in a request that carries `token`, unless the token is empty.
pub fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let (false, Ok(token)) = (token.is_empty(), token.parse()) {
        request.metadata_mut().insert("token", token);
    }
    request
}

pub async fn add_user(
    client: &Client,
    token: &str,
    name: &str,
    password: &str,
) -> Result<(), Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
    client.auth().user_add(with_token(token, request)).await.map(drop)
}

pub async fn grant_role(
    client: &Client,
    token: &str,
    user: &str,
    role: &str,
) -> Result<(), Status> {
    let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    client.auth().user_grant_role(with_token(token, request)).await.map(drop)
}

/// Creates root and a user with read-write access to `k`, then enables authentication.
pub async fn enable(client: &Client) -> Result<(), Status> {
    add_user(client, "", "root", ROOT_PASSWORD).await?;
    grant_role(client, "", "root", "root").await?;
    add_user(client, "", "user", USER_PASSWORD).await?;
    client.auth().role_add(pb::AuthRoleAddRequest { name: "role".into() }).await?;
    let perm = Some(authpb::Permission { perm_type: 2, key: "k".into(), ..Default::default() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "role".into(), perm };
    client.auth().role_grant_permission(grant).await?;
    grant_role(client, "", "user", "role").await?;
    client.auth().auth_enable(pb::AuthEnableRequest {}).await.map(drop)
}

pub async fn login(client: &Client, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(client.auth().authenticate(request).await?.into_inner().token)
}

pub async fn put(client: &Client, token: &str, key: &'static str) -> Result<(), Status> {
    let request = pb::PutRequest { key: key.into(), ..Default::default() };
    client.kv().put(with_token(token, request)).await.map(drop)
}
