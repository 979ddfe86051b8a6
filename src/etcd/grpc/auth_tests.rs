//! Checks authorization of every RPC for every kind of caller. The RPC list comes from the protobuf
//! descriptors, so an RPC without a test case fails the test.

use std::collections::BTreeSet;

use prost::Message as _;
use tripod_proto::{authpb, v3electionpb, v3lockpb};
use tripod_storage::auth::Permission;

use super::*;
use crate::Tripod;

/// The permission that an RPC requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requires {
    /// No credentials.
    Nothing,
    /// Any user.
    User,
    /// Valid credentials, or none.
    UserOrNobody,
    /// READ on the key.
    Read,
    /// WRITE on the key.
    Write,
    /// The root role.
    Root,
    /// The user `reader`, or root.
    Reader,
}

/// The credentials that a test call presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Identity {
    Anonymous,
    BadToken,
    NoRole,
    Reader,
    Writer,
    Root,
    NoRoleCert,
    ReaderCert,
    RootCert,
    UnknownUserCert,
    GatewayCert,
}

const IDENTITIES: [Identity; 11] = [
    Identity::Anonymous,
    Identity::BadToken,
    Identity::NoRole,
    Identity::Reader,
    Identity::Writer,
    Identity::NoRoleCert,
    Identity::ReaderCert,
    Identity::UnknownUserCert,
    Identity::GatewayCert,
    // Root goes last because its calls succeed and change the state.
    Identity::RootCert,
    Identity::Root,
];

const KEY: &str = "k";
/// A call still pending after this long has passed authorization and is blocked on something else.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

fn expected(requires: Requires, identity: Identity) -> Result<(), Code> {
    let rejection = match identity {
        Identity::Anonymous | Identity::GatewayCert => Err(Code::InvalidArgument),
        Identity::BadToken => Err(Code::Unauthenticated),
        _ => Err(Code::PermissionDenied),
    };
    let is_known =
        rejection == Err(Code::PermissionDenied) && identity != Identity::UnknownUserCert;
    let is_root = matches!(identity, Identity::Root | Identity::RootCert);
    let is_reader = matches!(identity, Identity::Reader | Identity::ReaderCert);
    let allowed = match requires {
        Requires::Nothing => true,
        Requires::User => is_known,
        Requires::UserOrNobody => is_known || rejection == Err(Code::InvalidArgument),
        Requires::Read | Requires::Reader => is_root || is_reader,
        Requires::Write => is_root || identity == Identity::Writer,
        Requires::Root => is_root,
    };
    if allowed { Ok(()) } else { rejection }
}

type Case = (&'static str, Requires, Vec<u8>);

fn case(path: &'static str, requires: Requires, request: &impl prost::Message) -> Case {
    (path, requires, request.encode_to_vec())
}

fn key() -> Bytes {
    Bytes::from_static(KEY.as_bytes())
}

fn txn(op: pb::request_op::Request, nested: usize) -> pb::TxnRequest {
    let op = pb::RequestOp { request: Some(op) };
    let mut txn = pb::TxnRequest { failure: vec![op], ..Default::default() };
    for _ in 0..nested {
        let child = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(txn)) };
        txn = pb::TxnRequest { success: vec![child], ..Default::default() };
    }
    txn
}

#[expect(clippy::too_many_lines, reason = "one table")]
fn cases() -> Vec<Case> {
    use pb::request_op::Request;
    let range = pb::RangeRequest { key: key(), ..Default::default() };
    let put = pb::PutRequest { key: key(), ..Default::default() };
    let put_secret = pb::PutRequest { key: "secret".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: key(), ..Default::default() };
    let delete_prev = pb::DeleteRangeRequest { prev_kv: true, ..delete.clone() };
    let watch = |range_end: &'static [u8]| pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
            pb::WatchCreateRequest {
                key: key(),
                range_end: Bytes::from_static(range_end),
                ..Default::default()
            },
        )),
    };
    let compare = pb::TxnRequest {
        compare: vec![pb::Compare { key: key(), ..Default::default() }],
        ..Default::default()
    };
    let campaign = v3electionpb::CampaignRequest { name: key(), lease: 7, value: key() };
    let leader = || v3electionpb::LeaderRequest { name: key() };
    let leader_key =
        || Some(v3electionpb::LeaderKey { name: key(), key: "k/7".into(), rev: 1, lease: 7 });
    let proclaim = v3electionpb::ProclaimRequest { leader: leader_key(), value: key() };
    let resign = v3electionpb::ResignRequest { leader: leader_key() };
    let alarm = |action| pb::AlarmRequest { action, member_id: 1, alarm: 2 };
    let urls = vec!["http://127.0.0.1:1".to_owned()];
    let name = || "unknown".to_owned();
    let change_password =
        pb::AuthUserChangePasswordRequest { name: name(), password: name(), ..Default::default() };
    // Health and reflection are public. `list_services` is field 7.
    let services = || vec![7 << 3 | 2, 1, b'*'];
    vec![
        ("/grpc.health.v1.Health/Check", Requires::Nothing, vec![]),
        ("/grpc.health.v1.Health/Watch", Requires::Nothing, vec![]),
        (
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            Requires::Nothing,
            services(),
        ),
        (
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            Requires::Nothing,
            services(),
        ),
        case("/etcdserverpb.KV/Range", Requires::Read, &range),
        case("/etcdserverpb.KV/RangeStream", Requires::Read, &range),
        case("/etcdserverpb.KV/Put", Requires::Write, &put),
        case(
            "/etcdserverpb.KV/Put",
            Requires::Root,
            &pb::PutRequest { prev_kv: true, ..put.clone() },
        ),
        // A key that only root may write is attached to this lease.
        case("/etcdserverpb.KV/Put", Requires::Root, &pb::PutRequest { lease: 7, ..put.clone() }),
        case("/etcdserverpb.KV/DeleteRange", Requires::Write, &delete),
        case("/etcdserverpb.KV/DeleteRange", Requires::Root, &delete_prev),
        case("/etcdserverpb.KV/Txn", Requires::User, &pb::TxnRequest::default()),
        case("/etcdserverpb.KV/Txn", Requires::Read, &compare),
        case("/etcdserverpb.KV/Txn", Requires::Read, &txn(Request::RequestRange(range.clone()), 0)),
        case("/etcdserverpb.KV/Txn", Requires::Read, &txn(Request::RequestRange(range), 3)),
        case("/etcdserverpb.KV/Txn", Requires::Write, &txn(Request::RequestPut(put), 3)),
        case("/etcdserverpb.KV/Txn", Requires::Root, &txn(Request::RequestPut(put_secret), 3)),
        case(
            "/etcdserverpb.KV/Txn",
            Requires::Root,
            &txn(Request::RequestDeleteRange(delete_prev), 2),
        ),
        case("/etcdserverpb.KV/Compact", Requires::Root, &pb::CompactionRequest::default()),
        case("/etcdserverpb.Watch/Watch", Requires::Read, &watch(b"")),
        case("/etcdserverpb.Watch/Watch", Requires::Root, &watch(b"\0")),
        case("/etcdserverpb.Lease/LeaseGrant", Requires::User, &pb::LeaseGrantRequest::default()),
        case("/etcdserverpb.Lease/LeaseRevoke", Requires::User, &pb::LeaseRevokeRequest { id: 8 }),
        case(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            Requires::Root,
            &pb::LeaseKeepAliveRequest { id: 7 },
        ),
        case(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            Requires::User,
            &pb::LeaseKeepAliveRequest { id: 8 },
        ),
        case(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            Requires::Root,
            &pb::LeaseTimeToLiveRequest { id: 7, keys: true },
        ),
        case(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            Requires::User,
            &pb::LeaseTimeToLiveRequest { id: 7, keys: false },
        ),
        case("/etcdserverpb.Lease/LeaseLeases", Requires::Root, &pb::LeaseLeasesRequest {}),
        case(
            "/v3lockpb.Lock/Lock",
            Requires::Root,
            &v3lockpb::LockRequest { name: key(), lease: 7 },
        ),
        case(
            "/v3lockpb.Lock/Unlock",
            Requires::Root,
            &v3lockpb::UnlockRequest { key: "k/7".into() },
        ),
        case("/v3electionpb.Election/Campaign", Requires::Root, &campaign),
        case("/v3electionpb.Election/Leader", Requires::Root, &leader()),
        case("/v3electionpb.Election/Observe", Requires::Root, &leader()),
        case("/v3electionpb.Election/Proclaim", Requires::Root, &proclaim),
        case("/v3electionpb.Election/Resign", Requires::Root, &resign),
        case("/etcdserverpb.Lease/LeaseRevoke", Requires::Root, &pb::LeaseRevokeRequest { id: 7 }),
        case(
            "/etcdserverpb.Cluster/MemberAdd",
            Requires::Root,
            &pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: true },
        ),
        case(
            "/etcdserverpb.Cluster/MemberRemove",
            Requires::Root,
            &pb::MemberRemoveRequest { id: 1 },
        ),
        case(
            "/etcdserverpb.Cluster/MemberUpdate",
            Requires::Root,
            &pb::MemberUpdateRequest { id: 1, peer_ur_ls: urls },
        ),
        case("/etcdserverpb.Cluster/MemberList", Requires::User, &pb::MemberListRequest::default()),
        case(
            "/etcdserverpb.Cluster/MemberPromote",
            Requires::Root,
            &pb::MemberPromoteRequest { id: 1 },
        ),
        case("/etcdserverpb.Maintenance/Alarm", Requires::User, &alarm(0)),
        case("/etcdserverpb.Maintenance/Alarm", Requires::Root, &alarm(2)),
        case(
            "/etcdserverpb.Maintenance/Alarm",
            Requires::Root,
            &pb::AlarmRequest { action: 1, ..Default::default() },
        ),
        case("/etcdserverpb.Maintenance/Status", Requires::User, &pb::StatusRequest {}),
        case("/etcdserverpb.Maintenance/Overview", Requires::User, &pb::OverviewRequest {}),
        case("/etcdserverpb.Maintenance/QuotaSet", Requires::Root, &pb::QuotaSetRequest::default()),
        case("/etcdserverpb.Maintenance/Migrate", Requires::Root, &pb::MigrateRequest::default()),
        case("/etcdserverpb.Maintenance/QuotaList", Requires::User, &pb::QuotaListRequest {}),
        case("/etcdserverpb.Maintenance/Defragment", Requires::Root, &pb::DefragmentRequest {}),
        case("/etcdserverpb.Maintenance/Hash", Requires::Root, &pb::HashRequest {}),
        case("/etcdserverpb.Maintenance/HashKV", Requires::Root, &pb::HashKvRequest::default()),
        case("/etcdserverpb.Maintenance/Snapshot", Requires::Root, &pb::SnapshotRequest {}),
        case(
            "/etcdserverpb.Maintenance/MoveLeader",
            Requires::Root,
            &pb::MoveLeaderRequest::default(),
        ),
        case(
            "/etcdserverpb.Maintenance/Downgrade",
            Requires::Root,
            &pb::DowngradeRequest { version: "3.6.0".into(), ..Default::default() },
        ),
        case("/etcdserverpb.Auth/AuthEnable", Requires::Root, &pb::AuthEnableRequest {}),
        case("/etcdserverpb.Auth/AuthStatus", Requires::UserOrNobody, &pb::AuthStatusRequest {}),
        case(
            "/etcdserverpb.Auth/Authenticate",
            Requires::Nothing,
            &pb::AuthenticateRequest { name: "reader".into(), password: "pw".into() },
        ),
        case(
            "/etcdserverpb.Auth/UserAdd",
            Requires::Root,
            &pb::AuthUserAddRequest { name: "norole".into(), ..Default::default() },
        ),
        case(
            "/etcdserverpb.Auth/UserGet",
            Requires::Root,
            &pb::AuthUserGetRequest { name: name() },
        ),
        case(
            "/etcdserverpb.Auth/UserGet",
            Requires::Reader,
            &pb::AuthUserGetRequest { name: "reader".into() },
        ),
        case("/etcdserverpb.Auth/UserList", Requires::Root, &pb::AuthUserListRequest {}),
        case(
            "/etcdserverpb.Auth/UserDelete",
            Requires::Root,
            &pb::AuthUserDeleteRequest { name: name() },
        ),
        case("/etcdserverpb.Auth/UserChangePassword", Requires::Root, &change_password),
        case(
            "/etcdserverpb.Auth/UserChangePassword",
            Requires::Root,
            &pb::AuthUserChangePasswordRequest { name: name(), ..Default::default() },
        ),
        case(
            "/etcdserverpb.Auth/UserGrantRole",
            Requires::Root,
            &pb::AuthUserGrantRoleRequest::default(),
        ),
        case(
            "/etcdserverpb.Auth/UserRevokeRole",
            Requires::Root,
            &pb::AuthUserRevokeRoleRequest::default(),
        ),
        case(
            "/etcdserverpb.Auth/RoleAdd",
            Requires::Root,
            &pb::AuthRoleAddRequest { name: name() },
        ),
        case(
            "/etcdserverpb.Auth/RoleGet",
            Requires::Root,
            &pb::AuthRoleGetRequest { role: name() },
        ),
        case(
            "/etcdserverpb.Auth/RoleGet",
            Requires::Reader,
            &pb::AuthRoleGetRequest { role: "reader".into() },
        ),
        case("/etcdserverpb.Auth/RoleList", Requires::Root, &pb::AuthRoleListRequest {}),
        case(
            "/etcdserverpb.Auth/RoleDelete",
            Requires::Root,
            &pb::AuthRoleDeleteRequest { role: name() },
        ),
        case(
            "/etcdserverpb.Auth/RoleGrantPermission",
            Requires::Root,
            &pb::AuthRoleGrantPermissionRequest {
                name: name(),
                perm: Some(authpb::Permission { key: key(), ..Default::default() }),
            },
        ),
        case(
            "/etcdserverpb.Auth/RoleRevokePermission",
            Requires::Root,
            &pb::AuthRoleRevokePermissionRequest::default(),
        ),
        case("/etcdserverpb.Auth/AuthDisable", Requires::Root, &pb::AuthDisableRequest {}),
    ]
}

/// Returns the path of every RPC in the protobuf descriptors.
fn all_rpc_paths() -> BTreeSet<String> {
    let set = prost_types::FileDescriptorSet::decode(tripod_proto::DESCRIPTORS).unwrap();
    let mut paths = BTreeSet::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let (service, method) = (service.name(), method.name());
                paths.insert(format!("/{}.{service}/{method}", file.package()));
            }
        }
    }
    paths
}

pub(super) async fn start_store() -> Tripod {
    let store = Tripod::builder()
        .in_memory()
        .configure(|config| {
            config.bcrypt_cost = 4;
            config.client_transport_security.client_cert_auth = true;
        })
        .start()
        .await
        .unwrap();
    let system = store.client().member_client();
    for name in ["root", "norole", "reader", "writer"] {
        system.user_add(name, Some("pw")).await.unwrap();
    }
    system.user_grant_role("root", "root").await.unwrap();
    for (name, kind) in [("reader", 0), ("writer", 1)] {
        system.role_add(name).await.unwrap();
        let permission = Permission { kind, key: key(), range_end: Bytes::new() };
        system.role_grant_permission(name, Some(permission)).await.unwrap();
        system.user_grant_role(name, name).await.unwrap();
    }
    system.auth_enable().await.unwrap();
    store
}

pub(super) fn new_rpc(store: &Tripod) -> Rpc {
    let options = Options {
        slow_request: Duration::MAX,
        watch_progress_interval: Duration::from_secs(600),
        watch_fragment_bytes: 1 << 20,
    };
    Rpc::new(store.client().member_client(), options)
}

/// Returns fresh credentials for every identity.
async fn call_contexts(store: &Tripod) -> Vec<(Identity, CallContext)> {
    let mut contexts = Vec::new();
    let context = CallContext::default;
    for identity in IDENTITIES {
        let token = |name: &'static str| async move {
            let token = store.client().member_client().authenticate(name, "pw").await.unwrap().1;
            CallContext { token: Some(token), ..CallContext::default() }
        };
        let certificate = |name: &str| CallContext {
            certificate: tripod_net::transport::service::CertificateIdentity::with_common_name(
                name,
            ),
            ..context()
        };
        let context = match identity {
            Identity::Anonymous => context(),
            Identity::BadToken => {
                CallContext { token: Some("bad.1".to_owned()), ..certificate("root") }
            }
            Identity::NoRole => token("norole").await,
            Identity::Reader => token("reader").await,
            Identity::Writer => token("writer").await,
            Identity::Root => token("root").await,
            Identity::NoRoleCert => certificate("norole"),
            Identity::ReaderCert => certificate("reader"),
            Identity::RootCert => certificate("root"),
            Identity::UnknownUserCert => certificate("nobody"),
            Identity::GatewayCert => CallContext { from_gateway: true, ..certificate("root") },
        };
        contexts.push((identity, context));
    }
    contexts
}

/// Makes a call and returns `Ok` if it passed authorization, even if it failed later.
async fn auth_result(
    rpc: &Rpc,
    path: &str,
    request: Vec<u8>,
    context: CallContext,
) -> Result<(), Code> {
    let status = match rpc.method(path) {
        None => return Err(Code::Unimplemented),
        Some(MethodKind::Unary) => rpc.unary(path, request.into(), context).await.err(),
        Some(MethodKind::Streaming | MethodKind::Transfer) => {
            let (requests, from_client) = mpsc::channel(1);
            let (to_client, mut responses) = mpsc::channel(1);
            requests.send(request.into()).await.unwrap();
            let call = rpc.streaming(path, from_client, to_client, context);
            tokio::select! {
                result = call => result.err(),
                first = responses.recv() => watch_error(path, first.unwrap_or_default()),
            }
        }
    };
    let Some(status) = status else { return Ok(()) };
    let auth_errors = [
        "etcdserver: user name is empty",
        "etcdserver: permission denied",
        "etcdserver: invalid auth token",
    ];
    if auth_errors.contains(&status.message.as_str()) { Err(status.code) } else { Ok(()) }
}

/// Extracts the error of a rejected watch, which is reported in-stream.
fn watch_error(path: &str, first: Bytes) -> Option<Status> {
    if path != "/etcdserverpb.Watch/Watch" {
        return None;
    }
    let response = pb::WatchResponse::decode(first).unwrap();
    assert!(response.created);
    if !response.canceled {
        return None;
    }
    assert_eq!(response.watch_id, -1);
    let reason = response.cancel_reason;
    let message = reason.split("desc = ").nth(1).unwrap().to_owned();
    let code = match reason.split(' ').nth(4).unwrap() {
        "PermissionDenied" => Code::PermissionDenied,
        "InvalidArgument" => Code::InvalidArgument,
        "Unauthenticated" => Code::Unauthenticated,
        other => panic!("{other}"),
    };
    Some(Status::new(code, message))
}

/// CVE-2026-33413: `MemberList`, `Alarm`, `Compact` and the lease RPCs required no authentication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorizes_every_rpc_for_every_identity() {
    let store = start_store().await;
    let rpc = new_rpc(&store);
    let cases = cases();
    let covered: BTreeSet<String> = cases.iter().map(|case| case.0.to_owned()).collect();
    let missing: Vec<_> = all_rpc_paths().difference(&covered).cloned().collect();
    assert_eq!(missing, [""; 0], "add authorization test cases for these RPCs");
    let system = store.client().member_client();
    let mut failures = Vec::new();
    for (path, requires, request) in cases {
        system.auth_enable().await.unwrap();
        let _ = system.lease_grant(7, 600).await;
        let secret =
            tripod_storage::command::Put { key: "secret".into(), lease: 7, ..Default::default() };
        let _ = system.put(secret).await;
        for (identity, context) in call_contexts(&store).await {
            // Disabling authentication invalidates tokens, but not certificates.
            if path.ends_with("/AuthDisable") {
                system.auth_enable().await.unwrap();
            }
            let context = match (identity, context.token.is_some()) {
                (Identity::Root, _) if path.ends_with("/AuthDisable") => {
                    let token = system.authenticate("root", "pw").await.unwrap().1;
                    CallContext { token: Some(token), ..CallContext::default() }
                }
                _ => context,
            };
            let want = if rpc.method(path).is_none() {
                Err(Code::Unimplemented)
            } else {
                expected(requires, identity)
            };
            let call = auth_result(&rpc, path, request.clone(), context);
            // A call that blocks, such as a lock, has passed authorization.
            let got = tokio::time::timeout(CALL_TIMEOUT, call).await.unwrap_or(Ok(()));
            // Locks and elections report every error as `Unknown`.
            let got =
                got.map_err(
                    |code| if code == Code::Unknown { want.err().unwrap_or(code) } else { code },
                );
            if got != want {
                failures.push(format!(
                    "{path} ({requires:?}) by {identity:?}: {got:?} instead of {want:?}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignores_tokens_when_auth_is_disabled() {
    let store = start_store().await;
    let rpc = new_rpc(&store);
    store.client().member_client().auth_disable().await.unwrap();
    let range = pb::RangeRequest { key: key(), ..Default::default() }.encode_to_vec();
    for token in [None, Some("bad.1".to_owned()), Some(String::new())] {
        let context = CallContext { token, ..CallContext::default() };
        let result = auth_result(&rpc, "/etcdserverpb.KV/Range", range.clone(), context).await;
        assert_eq!(result, Ok(()));
    }
    store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorizes_each_new_watcher_and_keeps_existing_ones() {
    let store = start_store().await;
    let rpc = new_rpc(&store);
    let system = store.client().member_client();
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
            pb::WatchCreateRequest { key: key(), ..Default::default() },
        )),
    };
    let create = Bytes::from(create.encode_to_vec());
    let token = system.authenticate("reader", "pw").await.unwrap().1;
    let context = CallContext { token: Some(token), ..CallContext::default() };
    let (requests, from_client) = mpsc::channel(4);
    let (to_client, mut responses) = mpsc::channel(16);
    let call = rpc.streaming("/etcdserverpb.Watch/Watch", from_client, to_client, context);
    let client = async {
        let next = async |responses: &mut mpsc::Receiver<Bytes>| {
            pb::WatchResponse::decode(responses.recv().await.unwrap()).unwrap()
        };
        requests.send(create.clone()).await.unwrap();
        assert!(!next(&mut responses).await.canceled);
        // Advance the auth revision. The revision at which the stream was opened must not matter.
        system.user_add("another", None).await.unwrap();
        requests.send(create.clone()).await.unwrap();
        assert!(!next(&mut responses).await.canceled, "the user is still authorized");
        system.user_revoke_role("reader", "reader").await.unwrap();
        requests.send(create.clone()).await.unwrap();
        assert!(next(&mut responses).await.canceled);
        system.set("k", "v").await.unwrap();
        assert_eq!(
            next(&mut responses).await.events.len(),
            1,
            "existing watchers continue, as in etcd"
        );
    };
    tokio::select! {
        result = call => panic!("the stream ended: {result:?}"),
        () = client => {}
    }
    store.shutdown().await.unwrap();
}
