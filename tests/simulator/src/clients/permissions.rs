//! Enables authentication, and checks that every member honors a change of permissions at once.

use anyhow::{Context as _, Result, ensure};
use tonic::{Code, Status};
use tripod_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb as pb,
};
use tripod_test_support::client::Client;

use super::{Session, TIMEOUT, any_member, channel_as};
use crate::{
    member,
    os::SECOND,
    world::{self, violation},
};

/// The user of the client certificate in the first center, and its role.
const USER: &str = "client0";

pub(super) async fn run(mut session: Session) {
    let mut enabled_in = None;
    // A change with an unknown outcome may still take effect, so each round has its own key.
    for number in 0.. {
        session.pause(2 * SECOND).await;
        if world::with(|world| world.keeps_permissions) {
            continue;
        }
        let round = async {
            let cluster_id = session.serving().context("not serving")?.cluster_id;
            // A promotion may have lost some of the steps.
            if enabled_in != Some(cluster_id) {
                enable(&session.client()).await?;
                enabled_in = Some(cluster_id);
            }
            grant_and_revoke(&mut session, cluster_id, &format!("granted/{number}")).await
        };
        if round.await.is_err() {
            session.switch().await;
        }
    }
}

async fn enable(client: &Client) -> Result<()> {
    let or_exists = |result: Result<(), Status>| match result {
        Err(status) if status.message().contains("already exists") => Ok(()),
        result => result,
    };
    for (user, role) in [("root", "root"), ("operator", "root"), (USER, USER)] {
        let (name, options) = (user.to_owned(), Some(UserAddOptions { no_password: true }));
        let add = pb::AuthUserAddRequest { name, options, ..Default::default() };
        or_exists(client.auth().user_add(add).await.map(drop))?;
        let add = pb::AuthRoleAddRequest { name: role.to_owned() };
        or_exists(client.auth().role_add(add).await.map(drop))?;
        let grant = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        client.auth().user_grant_role(grant).await?;
    }
    client.auth().auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

async fn grant_and_revoke(session: &mut Session, cluster_id: u64, key: &str) -> Result<()> {
    let (mut auth, role) = (session.client().auth(), USER.to_owned());
    let perm_type = Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: key.to_owned().into(), ..Default::default() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
    let granted = auth.role_grant_permission(grant).await?.into_inner().header;
    ensure!(granted.is_some_and(|header| header.cluster_id == cluster_id));
    check(session, cluster_id, key, true).await?;
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role,
        key: key.to_owned().into(),
        ..Default::default()
    };
    let revoked = auth.role_revoke_permission(revoke).await?.into_inner().header;
    ensure!(revoked.is_some_and(|header| header.cluster_id == cluster_id));
    check(session, cluster_id, key, false).await
}

/// Writes or reads `key` through any member.
async fn check(session: &mut Session, cluster_id: u64, key: &str, is_granted: bool) -> Result<()> {
    let through = any_member(session.preferred, &mut session.random);
    let serving =
        || member::with(through, |it| it.serving).filter(|it| it.cluster_id == cluster_id);
    let (before, client) = (serving(), Client::from_channel(channel_as(USER, through, TIMEOUT)));
    let is_write = session.random.chance(50);
    let result = match is_write {
        true => client.put(key.to_owned(), "").await.map(drop),
        false => client.get(key.to_owned()).await.map(drop),
    };
    let is_allowed = match result {
        Err(status) if status.code() == Code::PermissionDenied => false,
        result => result.map(|()| true)?,
    };
    ensure!(before.is_some() && serving() == before && !world::with(|world| world.has_amnesia));
    if is_allowed != is_granted {
        let request = if is_write { "a write" } else { "a read" };
        let outcome =
            if is_allowed { "allowed after its revocation" } else { "denied after its grant" };
        violation("authorization", format_args!("{request} of {key} was {outcome}"));
    }
    world::count("permissions checked");
    Ok(())
}
