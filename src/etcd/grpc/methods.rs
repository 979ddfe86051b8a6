//! The gRPC dispatch table. To add a method, add an entry here, a handler in the service's module
//! and the protobuf definitions.

use std::{collections::HashMap, rc::Rc, sync::OnceLock, time::Instant};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;
use tripod_net::transport::service::{CallContext, MethodKind, Status};

use super::{
    IntoWire as _, Shared, auth, cluster, decode, election, health, kv, lease, lock, maintenance,
    reflection, watch,
};
use crate::etcd::error::adapt_for_client;

/// The arguments of a unary handler.
pub(super) struct Call {
    pub(super) rpc: Rc<Shared>,
    pub(super) method: &'static Method,
    pub(super) request: Bytes,
    pub(super) context: CallContext,
}

type UnaryFuture = LocalBoxFuture<'static, Result<Bytes, Status>>;
type StreamFuture = LocalBoxFuture<'static, Result<(), Status>>;
type Requests = mpsc::Receiver<Bytes>;
type Responses = mpsc::Sender<Bytes>;

/// The function that serves a method.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Unary(fn(Call) -> UnaryFuture),
    Stream(fn(Rc<Shared>, Requests, Responses, CallContext) -> StreamFuture),
}

/// An entry of the dispatch table.
pub(crate) struct Method {
    /// gRPC path.
    pub(crate) path: &'static str,
    /// Paths of the JSON gateway. Source: the HTTP annotations of etcd 3.6's `rpc.proto`,
    /// `v3lock.proto` and `v3election.proto`.
    pub(crate) gateway: &'static [&'static str],
    pub(super) kind: MethodKind,
    pub(super) handler: Handler,
    /// Whether a learner serves this method, or leaves the decision to the handler. Source: etcd's
    /// `isRPCSupportedForLearner`, plus health and reflection.
    pub(super) is_allowed_on_learners: bool,
}

/// The gRPC path of `Watch`.
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The path of the lease renewal method.
pub(super) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

impl Method {
    const fn allow_on_learners(self) -> Self {
        Self { is_allowed_on_learners: true, ..self }
    }
}

const fn unary(
    path: &'static str,
    handler: fn(Call) -> UnaryFuture,
    gateway: &'static [&'static str],
) -> Method {
    let handler = Handler::Unary(handler);
    Method { path, gateway, kind: MethodKind::Unary, handler, is_allowed_on_learners: false }
}

const fn streaming(
    path: &'static str,
    handler: fn(Rc<Shared>, Requests, Responses, CallContext) -> StreamFuture,
    gateway: &'static [&'static str],
) -> Method {
    let handler = Handler::Stream(handler);
    Method { path, gateway, kind: MethodKind::Streaming, handler, is_allowed_on_learners: false }
}

/// Defines a method that streams one large response.
const fn transfer(
    path: &'static str,
    handler: fn(Rc<Shared>, Requests, Responses, CallContext) -> StreamFuture,
    gateway: &'static [&'static str],
) -> Method {
    Method { kind: MethodKind::Transfer, ..streaming(path, handler, gateway) }
}

/// Wraps a handler taking `(&Client, request, request size)` with admission, authentication and
/// metrics.
macro_rules! call {
    ($handler:path) => {
        call!($handler, decode)
    };
    ($handler:path, $decode:path) => {
        |Call { rpc, method, request, context }| {
            Box::pin(async move {
                let (start, size) = (Instant::now(), request.len());
                let in_flight = rpc.start_call(method, &context, start);
                in_flight.record_request(size);
                let result = async {
                    rpc.admit(method, &context)?;
                    let call_client = rpc.client_for_call(&context).await;
                    let client = call_client.as_deref().unwrap_or(rpc.shared_client(&context));
                    client.check_request_rate()?;
                    let response = $handler(client, $decode(request)?, size).await?;
                    Ok(response.into_wire())
                };
                let result = result.await;
                let result = result
                    .map_err(|status: Status| adapt_for_client(status, context.client_version));
                let elapsed = rpc.log_if_slow(stringify!($handler), size, &result, &context, start);
                in_flight.finish_unary(&result, elapsed);
                result
            })
        }
    };
}

macro_rules! stream {
    ($handler:path) => {
        |rpc, requests, responses, context| Box::pin($handler(rpc, requests, responses, context))
    };
}

/// Number of leading entries that are scanned before the hash lookup, because they receive most
/// calls.
const HOT_METHODS: usize = 4;

/// Every method served, on any transport.
#[rustfmt::skip]
pub(crate) static METHODS: &[Method] = &[
    unary("/etcdserverpb.KV/Range", call!(kv::range), &["/v3/kv/range"]).allow_on_learners(),
    unary("/etcdserverpb.KV/Put", call!(kv::put), &["/v3/kv/put"]).allow_on_learners(),
    unary("/etcdserverpb.KV/Txn", call!(kv::txn, Ok::<_, Status>), &["/v3/kv/txn"]).allow_on_learners(),
    unary("/etcdserverpb.KV/DeleteRange", call!(kv::delete_range), &["/v3/kv/deleterange"]).allow_on_learners(),
    unary("/etcdserverpb.KV/Compact", call!(kv::compact), &["/v3/kv/compaction"]).allow_on_learners(),
    transfer("/etcdserverpb.KV/RangeStream", stream!(kv::range_stream), &[]).allow_on_learners(),
    unary("/etcdserverpb.Lease/LeaseGrant", call!(lease::grant), &["/v3/lease/grant"]),
    unary("/etcdserverpb.Lease/LeaseRevoke", call!(lease::revoke), &["/v3/lease/revoke", "/v3/kv/lease/revoke"]),
    unary("/etcdserverpb.Lease/LeaseTimeToLive", call!(lease::time_to_live), &["/v3/lease/timetolive", "/v3/kv/lease/timetolive"]),
    unary("/etcdserverpb.Lease/LeaseLeases", call!(lease::leases), &["/v3/lease/leases", "/v3/kv/lease/leases"]),
    streaming(KEEP_ALIVE, stream!(lease::keep_alive), &["/v3/lease/keepalive"]),
    unary("/etcdserverpb.Cluster/MemberAdd", call!(cluster::add), &["/v3/cluster/member/add"]),
    unary("/etcdserverpb.Cluster/MemberRemove", call!(cluster::remove), &["/v3/cluster/member/remove"]),
    unary("/etcdserverpb.Cluster/MemberUpdate", call!(cluster::update), &["/v3/cluster/member/update"]),
    unary("/etcdserverpb.Cluster/MemberList", call!(cluster::list), &["/v3/cluster/member/list"]),
    unary("/etcdserverpb.Cluster/MemberPromote", call!(cluster::promote), &["/v3/cluster/member/promote"]),
    unary("/etcdserverpb.Maintenance/Alarm", call!(maintenance::alarm), &["/v3/maintenance/alarm"]),
    unary("/etcdserverpb.Maintenance/Status", call!(maintenance::status), &["/v3/maintenance/status"]).allow_on_learners(),
    unary("/etcdserverpb.Maintenance/Hash", call!(maintenance::hash), &["/v3/maintenance/hash"]),
    unary("/etcdserverpb.Maintenance/HashKV", call!(maintenance::hash_kv), &["/v3/maintenance/hashkv"]),
    unary("/etcdserverpb.Maintenance/Defragment", call!(maintenance::defragment), &["/v3/maintenance/defragment"]),
    unary("/etcdserverpb.Maintenance/MoveLeader", call!(maintenance::move_leader), &["/v3/maintenance/transfer-leadership"]),
    unary("/etcdserverpb.Maintenance/Downgrade", call!(maintenance::downgrade), &["/v3/maintenance/downgrade"]),
    unary("/etcdserverpb.Maintenance/Overview", call!(maintenance::overview), &["/v3/maintenance/overview"]).allow_on_learners(),
    unary("/etcdserverpb.Maintenance/QuotaSet", call!(maintenance::quota_set), &["/v3/maintenance/quota/set"]),
    unary("/etcdserverpb.Maintenance/QuotaList", call!(maintenance::quota_list), &["/v3/maintenance/quota/list"]),
    unary("/etcdserverpb.Maintenance/Migrate", call!(maintenance::migrate), &[]),
    transfer("/etcdserverpb.Maintenance/Snapshot", stream!(maintenance::snapshot), &["/v3/maintenance/snapshot"]).allow_on_learners(),
    unary("/v3lockpb.Lock/Lock", call!(lock::lock), &["/v3/lock/lock"]),
    unary("/v3lockpb.Lock/Unlock", call!(lock::unlock), &["/v3/lock/unlock"]),
    unary("/v3electionpb.Election/Campaign", call!(election::campaign), &["/v3/election/campaign"]),
    unary("/v3electionpb.Election/Proclaim", call!(election::proclaim), &["/v3/election/proclaim"]),
    unary("/v3electionpb.Election/Leader", call!(election::leader), &["/v3/election/leader"]),
    unary("/v3electionpb.Election/Resign", call!(election::resign), &["/v3/election/resign"]),
    streaming("/v3electionpb.Election/Observe", stream!(election::observe), &["/v3/election/observe"]),
    unary("/etcdserverpb.Auth/AuthEnable", call!(auth::enable), &["/v3/auth/enable"]),
    unary("/etcdserverpb.Auth/AuthDisable", call!(auth::disable), &["/v3/auth/disable"]),
    unary("/etcdserverpb.Auth/AuthStatus", call!(auth::status), &["/v3/auth/status"]),
    unary("/etcdserverpb.Auth/Authenticate", call!(auth::authenticate), &["/v3/auth/authenticate"]),
    unary("/etcdserverpb.Auth/UserAdd", call!(auth::user_add), &["/v3/auth/user/add"]),
    unary("/etcdserverpb.Auth/UserGet", call!(auth::user_get), &["/v3/auth/user/get"]),
    unary("/etcdserverpb.Auth/UserList", call!(auth::user_list), &["/v3/auth/user/list"]),
    unary("/etcdserverpb.Auth/UserDelete", call!(auth::user_delete), &["/v3/auth/user/delete"]),
    unary("/etcdserverpb.Auth/UserChangePassword", call!(auth::user_change_password), &["/v3/auth/user/changepw"]),
    unary("/etcdserverpb.Auth/UserGrantRole", call!(auth::user_grant_role), &["/v3/auth/user/grant"]),
    unary("/etcdserverpb.Auth/UserRevokeRole", call!(auth::user_revoke_role), &["/v3/auth/user/revoke"]),
    unary("/etcdserverpb.Auth/RoleAdd", call!(auth::role_add), &["/v3/auth/role/add"]),
    unary("/etcdserverpb.Auth/RoleGet", call!(auth::role_get), &["/v3/auth/role/get"]),
    unary("/etcdserverpb.Auth/RoleList", call!(auth::role_list), &["/v3/auth/role/list"]),
    unary("/etcdserverpb.Auth/RoleDelete", call!(auth::role_delete), &["/v3/auth/role/delete"]),
    unary("/etcdserverpb.Auth/RoleGrantPermission", call!(auth::role_grant_permission), &["/v3/auth/role/grant"]),
    unary("/etcdserverpb.Auth/RoleRevokePermission", call!(auth::role_revoke_permission), &["/v3/auth/role/revoke"]),
    unary("/grpc.health.v1.Health/Check", call!(health::check), &[]).allow_on_learners(),
    streaming("/grpc.health.v1.Health/Watch", stream!(health::watch), &[]).allow_on_learners(),
    streaming(WATCH, stream!(watch::run), &["/v3/watch"]),
    streaming("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", stream!(reflection::run), &[]).allow_on_learners(),
    streaming("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", stream!(reflection::run), &[]).allow_on_learners(),
];

/// Looks up a method by its gRPC path.
pub(super) fn find(path: &str) -> Option<&'static Method> {
    static REST: OnceLock<HashMap<&str, &Method>> = OnceLock::new();
    let (hot, rest) = METHODS.split_at(HOT_METHODS);
    hot.iter().find(|method| method.path == path).or_else(|| {
        let rest = REST.get_or_init(|| rest.iter().map(|method| (method.path, method)).collect());
        rest.get(path).copied()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::descriptors::Descriptors;
    use tripod_net::transport::service::RpcType;

    #[test]
    fn table_matches_descriptors() {
        for method in METHODS {
            assert!(
                std::ptr::eq(find(method.path).unwrap(), method),
                "duplicate entry for {}",
                method.path
            );
        }
        let compiled = Descriptors::compiled().methods();
        assert_eq!(compiled.len(), METHODS.len());
        for method in compiled {
            let entry =
                find(&method.path).unwrap_or_else(|| panic!("no entry for {}", method.path));
            let is_unary = method.rpc_type == RpcType::Unary;
            assert_eq!(entry.kind == MethodKind::Unary, is_unary, "{}", method.path);
        }
        assert!(find("/etcdserverpb.KV/Nope").is_none());
    }

    /// mimalloc takes a slower path for over 1 KiB, and every put allocates this future.
    #[tokio::test]
    async fn future_of_a_put_is_small() {
        use super::super::{Services as _, auth_tests};
        let store = auth_tests::start_store().await;
        let rpc = auth_tests::new_rpc(&store);
        let call = rpc.unary("/etcdserverpb.KV/Put", Bytes::new(), CallContext::default());
        assert!(size_of_val(&*call) <= 1024, "{} bytes", size_of_val(&*call));
    }
}
