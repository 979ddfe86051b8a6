use proptest::prelude::*;

use super::*;
use crate::{
    Command, LeaseId, Rejected,
    apply::{StateMachine, tests::machine},
    command::{Compare, CompareTarget, DeleteRange, Put, Range, Response, Txn, TxnOp},
    engine::{Engine, MemoryEngine},
    mvcc::validate::TXN_DEPTH_MAX,
    snapshot::Importer,
};

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn user_add(name: &str) -> AuthChange {
    AuthChange::UserAdd { name: name.into(), password: Some(PasswordHash::new("hash")) }
}

fn grant_role(user: &str, role: &str) -> AuthChange {
    AuthChange::UserGrantRole { user: user.into(), role: role.into() }
}

fn role_add(name: &str) -> AuthChange {
    AuthChange::RoleAdd { name: name.into() }
}

fn permission(kind: i32, key: &str, range_end: &str) -> Permission {
    Permission { kind, key: b(key), range_end: b(range_end) }
}

fn grant(role: &str, permission: Permission) -> AuthChange {
    AuthChange::RoleGrantPermission { name: role.into(), permission: Some(permission) }
}

fn user(name: &str, auth_revision: u64) -> Caller {
    Caller::User { name: name.into(), auth_revision }
}

fn as_caller(caller: &Caller, command: Command) -> Command {
    Command::As { caller: caller.clone(), command: Box::new(command) }
}

impl StateMachine {
    fn auth_change(&mut self, change: AuthChange) -> Result<Response, Rejected> {
        let command = as_caller(&Caller::System, Command::Auth(change));
        self.apply_one(command).outcome
    }

    /// Creates a state machine with auth enabled, root, and the given users, each with its own
    /// role.
    fn with_users(users: &[(&str, Vec<Permission>)]) -> Self {
        let mut machine = machine();
        let mut change = |change| machine.auth_change(change).map(drop).unwrap();
        change(user_add(ROOT));
        change(grant_role(ROOT, ROOT));
        for (name, permissions) in users {
            change(user_add(name));
            change(role_add(name));
            change(grant_role(name, name));
            for permission in permissions {
                change(grant(name, permission.clone()));
            }
        }
        change(AuthChange::Enable);
        machine
    }

    fn caller(&self, name: &str) -> Caller {
        user(name, self.auth_revision())
    }
}

#[test]
fn changes_follow_etcd_rules_and_bump_revision() {
    let mut machine = machine();
    let password = |name: &str, hash: Option<&str>| AuthChange::UserChangePassword {
        name: name.into(),
        password: hash.map(|hash| PasswordHash::new(hash.to_owned())),
    };
    let revoke_role = |user: &str, role: &str| AuthChange::UserRevokeRole {
        user: user.into(),
        role: role.into(),
    };
    let revoke = |name: &str, key: &str, end: &str| AuthChange::RoleRevokePermission {
        name: name.into(),
        key: b(key),
        range_end: b(end),
    };
    let no_password = AuthChange::UserAdd { name: "np".into(), password: None };
    let delete_user = |name: &str| AuthChange::UserDelete { name: name.into() };
    let delete_role = |name: &str| AuthChange::RoleDelete { name: name.into() };
    let no_permission = AuthChange::RoleGrantPermission { name: "r".into(), permission: None };
    // (change, expected error, resulting auth revision)
    let steps: Vec<(AuthChange, Option<Rejected>, u64)> = vec![
        (AuthChange::Enable, Some(Rejected::RootUserMissing), 1),
        (AuthChange::Disable, None, 1),
        (user_add("u"), None, 2),
        (user_add("u"), Some(Rejected::UserExists), 2),
        (user_add(""), Some(Rejected::UserEmpty), 2),
        (no_password, None, 3),
        (password("np", Some("x")), None, 4),
        (password("zz", None), Some(Rejected::UserNotFound), 4),
        (password("u", None), Some(Rejected::NoPasswordUser), 4),
        (password("u", Some("")), None, 5),
        (role_add(""), Some(Rejected::RoleEmpty), 5),
        (role_add("r"), None, 6),
        (role_add("r"), Some(Rejected::RoleExists), 6),
        (no_permission, Some(Rejected::PermissionNotGiven), 6),
        (grant("r", permission(0, "", "x")), Some(Rejected::InvalidAuthManagement), 6),
        (grant("r", permission(0, "b", "a")), Some(Rejected::InvalidAuthManagement), 6),
        (grant("r", permission(0, "b", "b")), Some(Rejected::InvalidAuthManagement), 6),
        (grant("x", permission(0, "b", "")), Some(Rejected::RoleNotFound), 6),
        (grant("r", permission(0, "b", "\0")), None, 7),
        (grant("r", permission(7, "a", "")), None, 8),
        (grant("r", permission(1, "b", "\0")), None, 9),
        (revoke("r", "b", ""), Some(Rejected::PermissionNotGranted), 9),
        (revoke("zz", "b", ""), Some(Rejected::RoleNotFound), 9),
        (revoke("r", "b", "\0"), None, 10),
        (grant_role("u", "r"), None, 11),
        (grant_role("u", "r"), None, 11),
        (grant_role("u", "zz"), Some(Rejected::RoleNotFound), 11),
        (grant_role("zz", "zz"), Some(Rejected::UserNotFound), 11),
        (revoke_role("u", "zz"), Some(Rejected::RoleNotGranted), 11),
        (revoke_role("zz", "r"), Some(Rejected::UserNotFound), 11),
        (user_add(ROOT), None, 12),
        (AuthChange::Enable, Some(Rejected::RootRoleMissing), 12),
        (grant_role(ROOT, ROOT), None, 13),
        (AuthChange::Enable, None, 13),
        (AuthChange::Enable, None, 13),
        (delete_user(ROOT), Some(Rejected::InvalidAuthManagement), 13),
        (delete_role(ROOT), Some(Rejected::InvalidAuthManagement), 13),
        (revoke_role(ROOT, ROOT), Some(Rejected::InvalidAuthManagement), 13),
        (delete_role("r"), None, 14),
        (delete_role("r"), Some(Rejected::RoleNotFound), 14),
        (delete_user("np"), None, 15),
        (delete_user("np"), Some(Rejected::UserNotFound), 15),
        (AuthChange::Disable, None, 16),
        (AuthChange::Disable, None, 16),
        (revoke_role(ROOT, ROOT), None, 17),
        (delete_user(ROOT), None, 18),
    ];
    for (change, rejected, revision) in steps {
        let outcome = machine.auth_change(change.clone());
        assert_eq!(outcome.err(), rejected, "{change:?}");
        assert_eq!(machine.auth_revision(), revision, "{change:?}");
    }
    assert_eq!(machine.users(), ["u"]);
    assert_eq!(machine.user_roles("u"), Ok(vec![]), "the role was deleted");
    assert_eq!(machine.revision(), 1, "auth changes do not bump the store revision");
}

#[test]
fn permissions_are_listed_in_etcd_order() {
    let mut machine = machine();
    machine.auth_change(role_add("d")).unwrap();
    for (kind, end) in [(0, "c"), (1, "d"), (2, "d"), (1, "c"), (0, ""), (1, "")] {
        machine.auth_change(grant("d", permission(kind, "a", end))).unwrap();
    }
    let listed = machine.role_permissions("d").unwrap();
    let listed: Vec<_> = listed.iter().map(|p| (p.kind, &p.range_end[..])).collect();
    let want: [(i32, &[u8]); 5] = [(1, b"c"), (1, b"d"), (2, b"d"), (0, b""), (1, b"")];
    assert_eq!(listed, want, "order must match etcd");

    // With seven or more elements, Go's sort starts with a Shell sort pass.
    machine.auth_change(role_add("r")).unwrap();
    for (kind, key, end) in [
        (0, "b", ""),
        (1, "a", "z"),
        (2, "a", "c"),
        (0, "a", ""),
        (1, "a", "c"),
        (1, "c", "\0"),
        (0, "\0", "\0"),
    ] {
        machine.auth_change(grant("r", permission(kind, key, end))).unwrap();
    }
    let listed = machine.role_permissions("r").unwrap();
    let listed: Vec<_> = listed.iter().map(|p| (p.kind, &p.key[..], &p.range_end[..])).collect();
    let want: [(i32, &[u8], &[u8]); 7] = [
        (0, b"\0", b"\0"),
        (2, b"a", b"c"),
        (0, b"a", b""),
        (1, b"a", b"c"),
        (1, b"a", b"z"),
        (0, b"b", b""),
        (1, b"c", b"\0"),
    ];
    assert_eq!(listed, want, "order must match etcd");
}

#[test]
fn login_requires_current_auth_revision() {
    let mut machine = StateMachine::with_users(&[("u", vec![])]);
    let login = |name: &str, auth_revision, token| {
        Command::Auth(AuthChange::Login { name: name.into(), auth_revision, token })
    };
    let revision = machine.auth_revision();
    assert!(machine.take_login_changes().gap, "the first read reports a gap");
    assert!(machine.apply_one(login("u", revision, Some([7; 32]))).outcome.is_ok());
    let index = machine.last_applied().unwrap().index;
    let issued = LoginChange::Issued { name: "u".into(), token: [7; 32], index };
    let expected = LoginChanges { gap: false, changes: vec![issued] };
    assert_eq!(machine.take_login_changes(), expected);
    let rejected = machine.apply_one(login("u", revision - 1, None)).outcome;
    assert_eq!(rejected, Err(Rejected::AuthOldRevision));
    assert_eq!(machine.apply_one(login("zz", revision, None)).outcome, Err(Rejected::AuthFailed));
    machine.auth_change(AuthChange::UserDelete { name: "u".into() }).unwrap();
    machine.auth_change(AuthChange::Disable).unwrap();
    let revoked = [LoginChange::Revoked { name: "u".into() }, LoginChange::AllRevoked];
    assert_eq!(machine.take_login_changes().changes, revoked);
    assert_eq!(
        machine.apply_one(login("u", revision, None)).outcome,
        Err(Rejected::AuthNotEnabled)
    );
}

#[test]
fn only_internal_commands_need_no_caller() {
    let mut machine = StateMachine::with_users(&[("u", vec![permission(2, "k", "")])]);
    let put = || Command::Put(Put { key: b("k"), ..Put::default() });
    let stale_caller = user("u", machine.auth_revision() - 1);
    let caller = machine.caller("u");
    let cases = [
        (put(), Err(Rejected::UserEmpty)),
        (as_caller(&Caller::Anonymous, put()), Err(Rejected::UserEmpty)),
        (as_caller(&Caller::InvalidToken, put()), Err(Rejected::InvalidAuthToken)),
        (as_caller(&stale_caller, put()), Err(Rejected::AuthOldRevision)),
        (as_caller(&user("nobody", u64::MAX), put()), Err(Rejected::PermissionDenied)),
        (as_caller(&caller, put()), Ok(())),
        (as_caller(&caller, as_caller(&Caller::System, put())), Err(Rejected::PermissionDenied)),
        (as_caller(&caller, Command::Auth(AuthChange::Disable)), Err(Rejected::PermissionDenied)),
        (as_caller(&caller, Command::Compact(Default::default())), Err(Rejected::PermissionDenied)),
        (Command::Noop, Ok(())),
        (Command::LeaseCheckpoint { remaining_s: vec![], term: 1 }, Ok(())),
        (as_caller(&caller, Command::Noop), Err(Rejected::PermissionDenied)),
        (
            as_caller(&Caller::System, Command::LeaseExpire { id: 1, term: 1 }),
            Err(Rejected::PermissionDenied),
        ),
        (Command::LeaseExpire { id: 1, term: 1 }, Err(Rejected::LeaseNotFound)),
    ];
    for (command, want) in cases {
        let outcome = machine.apply_one(command.clone()).outcome.map(drop);
        assert_eq!(outcome, want, "{command:?}");
    }
}

/// CVE-2026-44283: a put in a transaction could attach keys to other users' leases.
#[test]
fn lease_access_requires_permission_on_attached_keys() {
    let all = vec![permission(2, "\0", "\0")];
    let mut machine = StateMachine::with_users(&[
        ("all", all),
        ("w", vec![permission(1, "w", "")]),
        ("r", vec![permission(0, "k", "l")]),
    ]);
    let (all, w, r) = (machine.caller("all"), machine.caller("w"), machine.caller("r"));
    let put = |key: &str| Command::Put(Put { key: b(key), lease: 1, ..Put::default() });
    machine.apply_one(as_caller(&w, Command::LeaseGrant { id: 1, ttl_s: 10 })).outcome.unwrap();
    assert!(machine.authorize(&w, &AccessRequest::LeaseRenew(1)).is_ok(), "no keys are attached");
    machine.apply_one(as_caller(&w, put("w"))).outcome.unwrap();
    machine.apply_one(as_caller(&all, put("k"))).outcome.unwrap();
    let denied = Err(Rejected::PermissionDenied);
    assert_eq!(
        machine.apply_one(as_caller(&w, put("w"))).outcome,
        denied,
        "k is attached to the lease"
    );
    let nested = Txn { success: vec![TxnOp::Txn(Txn::default())], ..Txn::default() };
    let mut hidden = nested.clone();
    hidden.success = vec![TxnOp::Txn(Txn {
        failure: vec![TxnOp::Put(Put { key: b("w"), lease: 1, ..Put::default() })],
        ..Txn::default()
    })];
    assert_eq!(
        machine.apply_one(as_caller(&w, Command::Txn(hidden))).outcome,
        denied,
        "in a txn too"
    );
    assert!(machine.apply_one(as_caller(&w, Command::Txn(nested))).outcome.is_ok());
    assert_eq!(machine.apply_one(as_caller(&w, Command::LeaseRevoke { id: 1 })).outcome, denied);
    assert!(machine.authorize(&w, &AccessRequest::LeaseRenew(1)).is_err());
    assert!(machine.authorize(&r, &AccessRequest::LeaseKeys(1)).is_err());
    assert!(machine.authorize(&r, &AccessRequest::LeaseList).is_err());
    assert!(
        machine.authorize(&r, &AccessRequest::LeaseKeys(2)).is_ok(),
        "a missing lease has no keys to protect"
    );
    assert!(machine.authorize(&all, &AccessRequest::LeaseList).is_ok());
    machine.apply_one(as_caller(&all, Command::LeaseRevoke { id: 1 })).outcome.unwrap();
}

/// CVE-2026-33343 and Consul CVE-2021-38698: nesting must not bypass permission checks.
#[test]
fn authorizes_nested_txns_and_limits_depth() {
    let machine = StateMachine::with_users(&[("u", vec![permission(2, "k", "")])]);
    let mut txn = Txn {
        failure: vec![TxnOp::Put(Put { key: b("secret"), ..Put::default() })],
        ..Txn::default()
    };
    let caller = machine.caller("u");
    for _ in 1..TXN_DEPTH_MAX {
        let command = Command::Txn(txn.clone());
        let result = machine.authorize(&caller, &AccessRequest::Command(&command));
        assert_eq!(result, Err(Rejected::PermissionDenied));
        txn = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
    }
    for _ in 0..2 {
        txn = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
    }
    assert_eq!(machine.authorize(&caller, &AccessRequest::Txn(&txn)), Err(Rejected::TooManyOps));
}

/// CVE-2021-28235, GHSA-528j: passwords leaked into logs. Commands carry only a hash, which is
/// redacted.
#[test]
fn secrets_are_not_in_debug_output() {
    let change = AuthChange::UserAdd {
        name: "u".into(),
        password: Some(PasswordHash::new("$2b$10$secret")),
    };
    let output = format!("{:?}", as_caller(&Caller::System, Command::Auth(change)));
    assert!(!output.contains("secret"), "{output}");
}

#[test]
fn tables_survive_a_restart_and_a_snapshot() {
    let engine: std::sync::Arc<dyn Engine> = std::sync::Arc::new(MemoryEngine::default());
    let options = crate::apply::tests::options();
    let mut machine = StateMachine::open(engine.clone(), options.clone()).unwrap();
    for change in [
        user_add(ROOT),
        grant_role(ROOT, ROOT),
        user_add("u"),
        user_add("gone"),
        role_add("r"),
        grant("r", permission(0, "a", "c")),
        grant_role("u", "r"),
        AuthChange::Enable,
        AuthChange::UserDelete { name: "gone".into() },
    ] {
        machine.auth_change(change).unwrap();
    }
    let flush = machine.begin_flush().unwrap();
    flush.write(&*engine).unwrap();
    machine.end_flush(flush);
    let restarted = StateMachine::open(engine, options.clone()).unwrap();

    let copy: std::sync::Arc<dyn Engine> = std::sync::Arc::new(MemoryEngine::default());
    let mut importer = Importer::new(copy.clone()).unwrap();
    let mut export = machine.export();
    while let Some(chunk) = export.next_chunk(&machine).unwrap() {
        importer.add_chunk(&chunk).unwrap();
    }
    importer.finish().unwrap();
    // Installing a snapshot updates the existing flag.
    let mut installed = self::machine();
    let flag = installed.auth_enabled_flag();
    assert!(!flag.load(std::sync::atomic::Ordering::Acquire));
    let new = StateMachine::open(copy.clone(), options.clone()).unwrap();
    installed.replace(new, copy);
    assert!(flag.load(std::sync::atomic::Ordering::Acquire));

    for mut other in [restarted, installed] {
        assert!(other.is_auth_enabled());
        assert_eq!(other.auth_revision(), machine.auth_revision());
        assert_eq!(other.auth_hash(), machine.auth_hash());
        assert_eq!(other.users(), ["root", "u"]);
        assert_eq!(other.role_permissions("r"), machine.role_permissions("r"));
        assert_eq!(other.password_hash("u"), Ok(PasswordHash::new("hash")));
        let u = other.caller("u");
        let range = |key: &str| Range { key: b(key), ..Range::default() };
        assert!(
            other.authorize(&u, &AccessRequest::Range(&range("b"))).is_ok(),
            "spans are rebuilt"
        );
        assert!(other.authorize(&u, &AccessRequest::Range(&range("c"))).is_err());
        assert!(other.take_login_changes().gap, "earlier tokens are unknown");
    }
}

// Reference implementation that checks individual keys instead of merged spans.

fn contains(permission: &Permission, key: &[u8]) -> bool {
    match &permission.range_end[..] {
        [] => permission.key == key,
        [0] => &permission.key[..] <= key,
        end => &permission.key[..] <= key && key < end,
    }
}

fn is_permitted(permissions: &[Permission], kinds: [i32; 2], key: &[u8], range_end: &[u8]) -> bool {
    let granted: Vec<_> = permissions.iter().filter(|p| kinds.contains(&p.kind)).collect();
    let requested =
        Permission { kind: 0, key: key.to_vec().into(), range_end: range_end.to_vec().into() };
    if !range_end.is_empty() && range_end != [0] && range_end <= key {
        // An empty range exposes nothing and is checked by its start key.
        return granted.iter().any(|p| contains(p, key));
    }
    // Coverage can only change at the start key and at the bounds of a permission.
    let mut points = vec![key.to_vec()];
    for p in &granted {
        points.push(p.key.to_vec());
        points.push([&p.key[..], &[0]].concat());
        points.push(p.range_end.to_vec());
    }
    points.retain(|point| contains(&requested, point));
    // An unbounded range also needs an unbounded permission.
    let open = range_end != [0] || granted.iter().any(|p| p.range_end[..] == [0]);
    open && points.iter().all(|point| granted.iter().any(|p| contains(p, point)))
}

fn can_read(permissions: &[Permission], key: &[u8], range_end: &[u8]) -> bool {
    is_permitted(permissions, [0, 2], key, range_end)
}

fn can_write(permissions: &[Permission], key: &[u8], range_end: &[u8]) -> bool {
    is_permitted(permissions, [1, 2], key, range_end)
}

/// Leases and their keys in the transaction tests. No other leases exist.
const LEASED: [(LeaseId, &[&str]); 3] = [(1, &["a", "ca"]), (2, &["e"]), (3, &[])];

/// Returns true if all keys attached to the lease are writable, which attaching another key
/// requires.
fn can_write_lease(permissions: &[Permission], lease: LeaseId) -> bool {
    let keys = LEASED.iter().find(|(id, _)| *id == lease).map_or(&[][..], |(_, keys)| *keys);
    keys.iter().all(|key| can_write(permissions, key.as_bytes(), b""))
}

fn can_run_txn(permissions: &[Permission], txn: &Txn) -> bool {
    txn.compare.iter().all(|c| can_read(permissions, &c.key, &c.range_end))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            TxnOp::Range(range) => can_read(permissions, &range.key, &range.range_end),
            TxnOp::Put(put) => {
                can_write(permissions, &put.key, b"")
                    && (!put.prev_kv || can_read(permissions, &put.key, b""))
                    && can_write_lease(permissions, put.lease)
            }
            TxnOp::DeleteRange(delete) => {
                can_write(permissions, &delete.key, &delete.range_end)
                    && (!delete.prev_kv || can_read(permissions, &delete.key, &delete.range_end))
            }
            TxnOp::Txn(child) => can_run_txn(permissions, child),
            TxnOp::Empty => true,
        })
}

fn any_key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["a", "a\0", "b", "c", "ca", "d", "e"]).prop_map(b)
}

/// Generates a range end: bounded, empty or unbounded.
fn any_end() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["", "", "\0", "a\0", "b", "c", "ca", "d", "e", "f"]).prop_map(b)
}

fn any_permissions() -> impl Strategy<Value = Vec<Permission>> {
    let permission = (0..4_i32, any_key(), any_end())
        .prop_map(|(kind, key, range_end)| Permission { kind, key, range_end });
    prop::collection::vec(permission, 0..6)
        .prop_map(|all| all.into_iter().filter(|permission| !permission.is_empty()).collect())
}

fn any_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    (any_key(), any_end())
}

fn any_op() -> impl Strategy<Value = TxnOp> {
    prop_oneof![
        any_range().prop_map(|(key, range_end)| TxnOp::Range(Range {
            key,
            range_end,
            ..Range::default()
        })),
        // Half of the puts have no lease, and some use a nonexistent one.
        (any_key(), any::<bool>(), prop::sample::select(vec![0, 0, 0, 0, 1, 2, 3, 4])).prop_map(
            |(key, prev_kv, lease)| TxnOp::Put(Put { key, prev_kv, lease, ..Put::default() })
        ),
        (any_range(), any::<bool>()).prop_map(|((key, range_end), prev_kv)| {
            TxnOp::DeleteRange(DeleteRange { key, range_end, prev_kv })
        }),
    ]
}

fn any_compares() -> impl Strategy<Value = Vec<Compare>> {
    let compare = any_range().prop_map(|(key, range_end)| Compare {
        result: 1,
        target: CompareTarget::Version(0),
        key,
        range_end,
    });
    prop::collection::vec(compare, 0..2)
}

fn any_txn_with(op: impl Strategy<Value = TxnOp> + Clone + 'static) -> impl Strategy<Value = Txn> {
    let ops = prop::collection::vec(op, 0..3);
    (any_compares(), ops.clone(), ops).prop_map(|(compare, success, failure)| Txn {
        compare,
        success,
        failure,
    })
}

fn any_txn() -> impl Strategy<Value = Txn> {
    any_txn_with(any_op().boxed()).prop_recursive(4, 24, 4, |inner| {
        any_txn_with(prop_oneof![any_op(), inner.prop_map(TxnOp::Txn)].boxed())
    })
}

/// Creates a state machine whose user has one role per permission.
fn machine_for(permissions: &[Permission]) -> StateMachine {
    let mut machine = StateMachine::with_users(&[("u", vec![])]);
    let mut change = |change| machine.auth_change(change).map(drop).unwrap();
    for (number, permission) in permissions.iter().enumerate() {
        let role = format!("r{number}");
        change(role_add(&role));
        change(grant(&role, permission.clone()));
        change(grant_role("u", &role));
    }
    for (id, keys) in LEASED {
        let command = Command::LeaseGrant { id, ttl_s: 60 };
        machine.apply_one(as_caller(&Caller::System, command)).outcome.unwrap();
        for key in keys {
            let put = Put { key: b(key), lease: id, ..Put::default() };
            machine.apply_one(as_caller(&Caller::System, Command::Put(put))).outcome.unwrap();
        }
    }
    machine
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// CVE-2026-33343, CVE-2026-44283: nested operations, `prev_kv` and put leases in transactions
    /// were not authorized. Consul CVE-2021-38698: one operation type was not authorized.
    #[test]
    fn authorization_matches_reference(
        permissions in any_permissions(),
        txn in any_txn(),
        (key, range_end) in any_range(),
    ) {
        let mut machine = machine_for(&permissions);
        let caller = machine.caller("u");
        let range = Range { key: key.clone(), range_end: range_end.clone(), ..Range::default() };
        let is_readable = can_read(&permissions, &key, &range_end);
        prop_assert_eq!(machine.authorize(&caller, &AccessRequest::Range(&range)).is_ok(), is_readable);
        let is_allowed = can_run_txn(&permissions, &txn);
        let result = machine.authorize(&caller, &AccessRequest::Txn(&txn));
        prop_assert_eq!(result.is_ok(), is_allowed, "read-only transaction path");
        let before = machine.revision();
        let outcome = machine.apply_one(as_caller(&caller, Command::Txn(txn))).outcome;
        prop_assert_eq!(outcome != Err(Rejected::PermissionDenied), is_allowed);
        prop_assert!(is_allowed || machine.revision() == before, "a rejected transaction changes nothing");
    }

    /// GHSA-xg4h-6gfc-h4m8 (also cited as CVE-2026-73499): permission on one key allowed watching
    /// all later keys.
    #[test]
    fn watch_covers_only_readable_keys(
        permissions in any_permissions(),
        key in any_key(),
        range_end in any_end(),
    ) {
        let machine = machine_for(&permissions);
        let caller = machine.caller("u");
        let watch = AccessRequest::Watch { key: &key, range_end: &range_end };
        if machine.authorize(&caller, &watch).is_ok() {
            let watched = Permission { kind: 0, key: key.clone(), range_end: range_end.clone() };
            for name in ["a", "a\0", "aa", "b", "c", "ca", "cb", "d", "e", "zz", "\u{7f}"] {
                if contains(&watched, name.as_bytes()) {
                    let get = Range { key: b(name), ..Range::default() };
                    prop_assert!(machine.authorize(&caller, &AccessRequest::Range(&get)).is_ok(), "{}", name);
                }
            }
            prop_assert!(
                range_end[..] != [0] || permissions.iter().any(|p| p.range_end[..] == [0]),
                "an unbounded watch needs an unbounded permission"
            );
        }
    }
}
