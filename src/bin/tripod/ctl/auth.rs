//! The `auth`, `user` and `role` commands.

use prost::Message;
use tripod::service::prefix_end;
use tripod_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb as pb,
};

use super::{
    Session,
    args::{AuthCommand, PermissionArgs, Positional, RoleCommand, UserCommand},
    exit::Exit,
    print::{Output, range_text},
};
use crate::remote::{client::Retry, error::ErrorKind, password};

/// Name of the superuser and its role.
const ROOT: &str = "root";
/// The smallest key; as a range end, it means unbounded.
const ZERO: &str = "\0";

/// Returns the only argument, or a usage error.
fn single_arg<'a>(args: &'a Positional, usage: &str) -> Result<&'a str, Exit> {
    match args.args.as_slice() {
        [arg] => Ok(arg),
        _ => Err(Exit::bad_args(usage)),
    }
}

fn expect_no_args(args: &Positional, usage: &str) -> Result<(), Exit> {
    if args.args.is_empty() { Ok(()) } else { Err(Exit::bad_args(usage)) }
}

/// Sends a mutating request and prints the response.
macro_rules! change {
    ($session:expr, $request:expr, $($text:tt)*) => {{
        let session: &Session = $session;
        let request = $request;
        let response = session.client.call(Retry::Never, &request).await?;
        session.print(&Output::AuthChange {
            text: &format!($($text)*),
            header: &response.header,
            message: &response.encode_to_vec(),
        })
    }};
}

/// Runs an `auth` subcommand.
pub(super) async fn run(session: &Session, command: AuthCommand) -> Result<(), Exit> {
    match command {
        AuthCommand::Enable(args) => {
            expect_no_args(&args, "auth enable command does not accept any arguments")?;
            enable(session).await?;
            super::write(b"Authentication Enabled\n")
        }
        AuthCommand::Disable(args) => {
            expect_no_args(&args, "auth disable command does not accept any arguments")?;
            session.client.call(Retry::Never, &pb::AuthDisableRequest {}).await?;
            super::write(b"Authentication Disabled\n")
        }
        AuthCommand::Status(args) => {
            expect_no_args(&args, "auth status command does not accept any arguments")?;
            let response = session.client.call(Retry::Allowed, &pb::AuthStatusRequest {});
            session.print(&Output::AuthStatus(&response.await?))
        }
    }
}

/// Enables authentication. Like etcdctl, creates and grants the root role if the root user lacks
/// it.
async fn enable(session: &Session) -> Result<(), Exit> {
    loop {
        let result = session.client.call(Retry::Never, &pb::AuthEnableRequest {}).await;
        match result {
            Err(error) if error.kind == ErrorKind::RootRoleMissing => {}
            result => return result.map(drop).map_err(Exit::from),
        }
        let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
        session.client.call(Retry::Never, &pb::AuthRoleAddRequest { name: role.clone() }).await?;
        session.client.call(Retry::Never, &pb::AuthUserGrantRoleRequest { user, role }).await?;
    }
}

/// Runs a `user` subcommand.
pub(super) async fn user(session: &Session, command: UserCommand) -> Result<(), Exit> {
    match command {
        UserCommand::Add { name, interactive, new_user_password, no_password } => {
            let name = single_arg(&name, "user add command requires user name as its argument")?;
            let (name, password) = match name.split_once(':') {
                _ if no_password => (name, String::new()),
                _ if !new_user_password.is_empty() => (name, new_user_password),
                Some(("", _)) => return Err(Exit::bad_args("empty user name is not allowed")),
                Some((name, password)) => (name, password.to_owned()),
                None => (name, password::read_new(name, interactive)?),
            };
            let request = pb::AuthUserAddRequest {
                name: name.to_owned(),
                password,
                options: Some(UserAddOptions { no_password }),
                hashed_password: String::new(),
            };
            change!(session, request, "User {name} created")
        }
        UserCommand::Delete(args) => {
            let name = single_arg(&args, "user delete command requires user name as its argument")?;
            let request = pb::AuthUserDeleteRequest { name: name.to_owned() };
            change!(session, request, "User {name} deleted")
        }
        UserCommand::Get { name, detail } => {
            let name = single_arg(&name, "user get command requires user name as its argument")?;
            user_get(session, name, detail).await
        }
        UserCommand::List(args) => {
            expect_no_args(&args, "user list command requires no arguments")?;
            let response = session.client.call(Retry::Allowed, &pb::AuthUserListRequest {});
            session.print(&Output::Users(&response.await?))
        }
        UserCommand::Passwd { name, interactive } => {
            let name = single_arg(&name, "user passwd command requires user name as its argument")?;
            let password = password::read_new(name, interactive)?;
            let (name, hashed_password) = (name.to_owned(), String::new());
            let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
            change!(session, request, "Password updated")
        }
        UserCommand::GrantRole(args) => {
            let [user, role] = args.args.as_slice() else {
                let text = "user grant command requires user name and role name as its argument";
                return Err(Exit::bad_args(text));
            };
            let request = pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            change!(session, request, "Role {role} is granted to user {user}")
        }
        UserCommand::RevokeRole(args) => {
            let [name, role] = args.args.as_slice() else {
                let text = "user revoke-role requires user name and role name as its argument";
                return Err(Exit::bad_args(text));
            };
            let request = pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
            change!(session, request, "Role {role} is revoked from user {name}")
        }
    }
}

async fn user_get(session: &Session, name: &str, detail: bool) -> Result<(), Exit> {
    let request = pb::AuthUserGetRequest { name: name.to_owned() };
    let response = session.client.call(Retry::Allowed, &request).await?;
    if !detail {
        return session.print(&Output::User(name, &response));
    }
    super::write(format!("User: {name}\n").as_bytes())?;
    for role in &response.roles {
        super::write(b"\n")?;
        role_get(session, role).await?;
    }
    Ok(())
}

async fn role_get(session: &Session, role: &str) -> Result<(), Exit> {
    let request = pb::AuthRoleGetRequest { role: role.to_owned() };
    let response = session.client.call(Retry::Allowed, &request).await?;
    session.print(&Output::Role(role, &response))
}

/// Runs a `role` subcommand.
pub(super) async fn role(session: &Session, command: RoleCommand) -> Result<(), Exit> {
    match command {
        RoleCommand::Add(args) => {
            let name = single_arg(&args, "role add command requires role name as its argument")?;
            let request = pb::AuthRoleAddRequest { name: name.to_owned() };
            change!(session, request, "Role {name} created")
        }
        RoleCommand::Delete(args) => {
            let role = single_arg(&args, "role delete command requires role name as its argument")?;
            let request = pb::AuthRoleDeleteRequest { role: role.to_owned() };
            change!(session, request, "Role {role} deleted")
        }
        RoleCommand::Get(args) => {
            let role = single_arg(&args, "role get command requires role name as its argument")?;
            role_get(session, role).await
        }
        RoleCommand::List(args) => {
            expect_no_args(&args, "role list command requires no arguments")?;
            let response = session.client.call(Retry::Allowed, &pb::AuthRoleListRequest {});
            session.print(&Output::Roles(&response.await?))
        }
        RoleCommand::GrantPermission(args) => {
            let [name, kind, key, rest @ ..] = args.args.as_slice() else {
                let text = "role grant command requires role name, permission type, and key \
                            [endkey] as its argument";
                return Err(Exit::bad_args(text));
            };
            let perm_type = match kind.to_ascii_lowercase().as_str() {
                "read" => Type::Read,
                "write" => Type::Write,
                "readwrite" => Type::Readwrite,
                _ => return Err(Exit::bad_args(format!("invalid permission type: {kind}"))),
            };
            let (key, range_end) = permission_range(&args, key, rest)?;
            let permission = Permission { perm_type: perm_type.into(), key: key.into(), range_end };
            let (name, perm) = (name.clone(), Some(permission));
            let request = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            change!(session, request, "Role {name} updated")
        }
        RoleCommand::RevokePermission(args) => revoke_permission(session, &args).await,
    }
}

async fn revoke_permission(session: &Session, args: &PermissionArgs) -> Result<(), Exit> {
    let [role, key_arg, rest @ ..] = args.args.as_slice() else {
        let text = "role revoke-permission command requires role name and key [endkey] as its \
                    argument";
        return Err(Exit::bad_args(text));
    };
    let (key, range_end) = permission_range(args, key_arg, rest)?;
    let target = if range_end.is_empty() {
        format!("key {key_arg}")
    } else {
        format!("range {}", range_text(key_arg.as_bytes(), &range_end))
    };
    let role = role.clone();
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.clone(),
        key: key.to_owned().into(),
        range_end,
    };
    let text = format!("Permission of {target} is revoked from role {role}");
    change!(session, request, "{text}")
}

/// Returns the key and range end selected by the arguments and flags. An empty key means the
/// smallest key.
fn permission_range(
    args: &PermissionArgs,
    key: &str,
    rest: &[String],
) -> Result<(String, bytes::Bytes), Exit> {
    let both = args.prefix && args.from_key;
    let exclusive = || Exit::bad_args("--from-key and --prefix flags are mutually exclusive");
    if key.is_empty() {
        if both {
            return Err(exclusive());
        }
        let end = if args.prefix || args.from_key { ZERO } else { "" };
        return Ok((ZERO.to_owned(), end.into()));
    }
    let end = match rest.first() {
        None if both => return Err(exclusive()),
        None if args.prefix => prefix_end(key.as_bytes()),
        None if args.from_key => ZERO.into(),
        None => bytes::Bytes::new(),
        Some(_) if args.prefix => {
            return Err(Exit::bad_args("unexpected endkey argument with --prefix flag"));
        }
        Some(_) if args.from_key => {
            return Err(Exit::bad_args("unexpected endkey argument with --from-key flag"));
        }
        Some(end) => end.clone().into(),
    };
    Ok((key.to_owned(), end))
}
