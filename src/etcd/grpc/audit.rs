//! Audit events of the administrative methods. The data path is not audited.

use bytes::Bytes;
use prost::Message;
use tripod_net::transport::service::{CallContext, Status};
use tripod_storage::{auth::Caller, migration::Step};

use super::{Shared, pb};
use crate::{
    audit::{Event, ObjectRef, Record, Stage, User},
    etcd::error::http_status,
};

/// What an administrative call does.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Action {
    verb: &'static str,
    resource: &'static str,
    name: String,
    /// Further parameters. Never a password.
    detail: String,
}

/// Returns what a call does, or `None` if it is not audited. An undecodable request is described
/// as an empty one, and fails in its handler.
pub(super) fn describe(path: &str, request: &Bytes) -> Option<Action> {
    fn read<M: Message + Default>(request: &Bytes) -> M {
        M::decode(request.clone()).unwrap_or_default()
    }
    let none = String::new;
    let (verb, resource, name, detail) = match path.strip_prefix("/etcdserverpb.")? {
        "KV/Compact" => {
            let revision = read::<pb::CompactionRequest>(request).revision;
            ("create", "compactions", revision.to_string(), none())
        }
        "Cluster/MemberAdd" => {
            let add: pb::MemberAddRequest = read(request);
            let detail =
                format!("peerURLs={} isLearner={}", add.peer_ur_ls.join(","), add.is_learner);
            ("create", "members", none(), detail)
        }
        "Cluster/MemberRemove" => {
            ("delete", "members", hex(read::<pb::MemberRemoveRequest>(request).id), none())
        }
        "Cluster/MemberUpdate" => {
            let update: pb::MemberUpdateRequest = read(request);
            (
                "update",
                "members",
                hex(update.id),
                format!("peerURLs={}", update.peer_ur_ls.join(",")),
            )
        }
        "Cluster/MemberPromote" => {
            ("update", "members", hex(read::<pb::MemberPromoteRequest>(request).id), none())
        }
        "Maintenance/Alarm" => {
            let alarm: pb::AlarmRequest = read(request);
            let verb = match alarm.action() {
                pb::alarm_request::AlarmAction::Get => return None,
                pb::alarm_request::AlarmAction::Activate => "create",
                pb::alarm_request::AlarmAction::Deactivate => "delete",
            };
            let detail = format!("member={}", hex(alarm.member_id));
            (verb, "alarms", alarm.alarm().as_str_name().to_owned(), detail)
        }
        "Maintenance/Migrate" => {
            // A migration sends many batches of changes, which belong to the data path.
            let request: pb::MigrateRequest = read(request);
            let name = Step::kind(&request.data).unwrap_or("unknown");
            if request.count == 0 || request.index > 0 || name == "changes" {
                return None;
            }
            ("update", "migrations", name.to_owned(), none())
        }
        "Maintenance/QuotaSet" => {
            let pb::Quota {
                prefix, max_bytes, max_keys, user, max_requests_per_second: rate, ..
            } = read::<pb::QuotaSetRequest>(request).quota.unwrap_or_default();
            let name = if user.is_empty() { prefix.escape_ascii().to_string() } else { user };
            let detail =
                format!("maxBytes={max_bytes} maxKeys={max_keys} maxRequestsPerSecond={rate}");
            ("update", "quotas", name, detail)
        }
        "Maintenance/Defragment" => ("create", "defragmentations", none(), none()),
        "Maintenance/MoveLeader" => {
            ("update", "leader", hex(read::<pb::MoveLeaderRequest>(request).target_id), none())
        }
        "Maintenance/Downgrade" => {
            let downgrade: pb::DowngradeRequest = read(request);
            let detail = format!("action={}", downgrade.action().as_str_name());
            ("update", "downgrades", downgrade.version, detail)
        }
        "Maintenance/Snapshot" => ("get", "snapshots", none(), none()),
        "Auth/AuthEnable" | "Auth/AuthDisable" => ("update", "auth", none(), none()),
        "Auth/Authenticate" => {
            ("create", "tokens", read::<pb::AuthenticateRequest>(request).name, none())
        }
        "Auth/UserAdd" => ("create", "users", read::<pb::AuthUserAddRequest>(request).name, none()),
        "Auth/UserDelete" => {
            ("delete", "users", read::<pb::AuthUserDeleteRequest>(request).name, none())
        }
        "Auth/UserChangePassword" => {
            ("update", "users", read::<pb::AuthUserChangePasswordRequest>(request).name, none())
        }
        "Auth/UserGrantRole" => {
            let grant: pb::AuthUserGrantRoleRequest = read(request);
            ("update", "users", grant.user, format!("role={}", grant.role))
        }
        "Auth/UserRevokeRole" => {
            let revoke: pb::AuthUserRevokeRoleRequest = read(request);
            ("update", "users", revoke.name, format!("role={}", revoke.role))
        }
        "Auth/RoleAdd" => ("create", "roles", read::<pb::AuthRoleAddRequest>(request).name, none()),
        "Auth/RoleDelete" => {
            ("delete", "roles", read::<pb::AuthRoleDeleteRequest>(request).role, none())
        }
        "Auth/RoleGrantPermission" => {
            let grant: pb::AuthRoleGrantPermissionRequest = read(request);
            let perm = grant.perm.unwrap_or_default();
            let range = range(&perm.key, &perm.range_end);
            ("update", "roles", grant.name, format!("{} {range}", perm.perm_type().as_str_name()))
        }
        "Auth/RoleRevokePermission" => {
            let revoke: pb::AuthRoleRevokePermissionRequest = read(request);
            ("update", "roles", revoke.role, range(&revoke.key, &revoke.range_end))
        }
        _ => return None,
    };
    Some(Action { verb, resource, name, detail })
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn range(key: &[u8], range_end: &[u8]) -> String {
    format!("key={} rangeEnd={}", key.escape_ascii(), range_end.escape_ascii())
}

/// Runs `call` and logs it. `context` identifies the caller.
pub(super) async fn record<T>(
    rpc: &Shared,
    path: &str,
    action: Action,
    context: &CallContext,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut event = Event::new(action.verb.to_owned(), path.to_owned(), context.remote);
    event.user = User::from_certificate(context);
    event.object_ref = Some(ObjectRef::in_store(action.resource, action.name));
    if !action.detail.is_empty() {
        event.annotations.insert("tripod.io/request".into(), action.detail);
    }
    let mut record: Record = rpc.audit.start(event);
    // Before the call, which may disable authentication or delete the caller.
    if let Caller::User { name, .. } = rpc.caller(context).await {
        if let Some(holder) = context.common_name().filter(|holder| *holder != &*name) {
            record.event.annotations.insert("tripod.io/certificate".into(), holder.to_owned());
        }
        record.event.user.username = name.to_string();
    }
    let result = call.await;
    let code = result.as_ref().map_or_else(|status| http_status(status.code).as_u16(), |_| 200);
    record.respond(Stage::ResponseComplete, code);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::grpc::methods::METHODS;

    /// A new method must be audited, or added here.
    #[test]
    fn only_reads_and_the_data_path_are_not_audited() {
        let exempt = "Range Put Txn DeleteRange MemberList Status Hash HashKV Overview AuthStatus \
                      UserGet UserList RoleGet RoleList QuotaList Watch RangeStream Migrate";
        let activate = pb::AlarmRequest { action: 1, ..Default::default() }.encode_to_vec().into();
        for method in METHODS.iter().filter(|method| method.path.starts_with("/etcdserverpb.")) {
            let name = method.path.rsplit('/').next().unwrap();
            let is_exempt = name.starts_with("Lease") || exempt.split(' ').any(|word| word == name);
            assert_eq!(describe(method.path, &activate).is_none(), is_exempt, "{name}");
        }
        assert_eq!(describe("/etcdserverpb.Maintenance/Alarm", &Bytes::new()), None);
        let name = |step: Step| {
            let request = pb::MigrateRequest {
                count: 1,
                data: step.to_parts(100).remove(0).data,
                ..Default::default()
            };
            describe("/etcdserverpb.Maintenance/Migrate", &request.encode_to_vec().into())
                .map(|it| it.name)
        };
        assert_eq!(
            name(Step::Changes { after: 1, changes: Vec::new(), compact_revision: 1 }),
            None
        );
        assert_eq!(name(Step::Users(Default::default())).unwrap(), "users");
        assert_eq!(
            name(Step::Open {
                fence: 0,
                revision: 1,
                auth: (1, false),
                term: 1,
                leases: Vec::new()
            })
            .unwrap(),
            "open"
        );
    }
}
