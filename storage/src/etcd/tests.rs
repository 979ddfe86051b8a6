use std::{io::Cursor, sync::Arc};

use super::*;
use crate::{
    apply::{
        LastApplied, StateMachine,
        tests::{machine, options, put},
    },
    auth::{AuthChange, PasswordHash},
    bbolt::{Reader, Writer},
    command::{AlarmAction, AlarmKind, Command, Compact, DeleteRange, Put, Range},
    engine::{Engine, MemoryEngine},
    history::ChangeRef,
    types::Rev,
};

fn last_applied() -> LastApplied {
    LastApplied { index: 0, payload: bytes::Bytes::from_static(b"mark") }
}

fn metadata() -> BackupMetadata {
    let member = BackupMember { id: 7, peer_urls: vec!["http://a:1".into()], is_learner: false };
    BackupMetadata {
        cluster_id: 5,
        term: 3,
        cluster_version: "3.5.0".into(),
        members: vec![member],
    }
}

fn delete(key: &str) -> Command {
    Command::DeleteRange(DeleteRange { key: key.to_owned().into(), ..DeleteRange::default() })
}

/// Creates a state machine with every kind of data that a backend stores.
fn populated_machine() -> StateMachine {
    let mut machine = machine();
    machine.apply_one(Command::LeaseGrant { id: -3, ttl_s: 60 });
    machine.apply_one(Command::LeaseGrant { id: 9, ttl_s: 100 });
    machine.apply_one(Command::LeaseCheckpoint { remaining_s: vec![(9, 40)], term: 1 });
    for i in 0..900 {
        machine.apply_one(Command::Put(put(&format!("key{}", i % 300), &format!("value {i}"))));
    }
    machine.apply_one(delete("key7"));
    let leased = Put { key: "leased".into(), value: "x".into(), lease: -3, ..Put::default() };
    machine.apply_one(Command::Put(leased));
    machine.apply_one(Command::Compact(Compact { revision: 500 }));
    machine.apply_one(delete("key8"));
    let permission = crate::auth::Permission { kind: 0, key: "a".into(), range_end: "b".into() };
    for change in [
        AuthChange::RoleAdd { name: "reader".into() },
        AuthChange::RoleGrantPermission { name: "reader".into(), permission: Some(permission) },
        AuthChange::UserAdd { name: "ann".into(), password: Some(PasswordHash::new("$2a$x")) },
        AuthChange::UserAdd { name: "bob".into(), password: None },
        AuthChange::UserGrantRole { user: "ann".into(), role: "reader".into() },
    ] {
        machine.apply_one(Command::Auth(change));
    }
    machine.apply_one(Command::Alarm {
        action: AlarmAction::Activate,
        member_id: 7,
        alarm: AlarmKind::NoSpace,
    });
    machine
}

pub(crate) fn backup_bytes(machine: &mut StateMachine) -> Vec<u8> {
    let mut backup = machine.backup();
    let mut writer = BackupWriter::begin(Cursor::new(Vec::new()), &backup, &metadata()).unwrap();
    while let Some(page) = backup.next_page(machine).unwrap() {
        writer.write_page(&page).unwrap();
    }
    writer.finish(&backup, &metadata()).unwrap().0.into_inner()
}

fn import_bytes(
    bytes: Vec<u8>,
    bump: Option<RevisionBump>,
) -> Result<(StateMachine, ImportSummary), String> {
    let reader = Reader::open(bytes).map_err(|error| error.to_string())?;
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let summary =
        import(&reader, &engine, &last_applied(), bump).map_err(|error| error.to_string())?;
    Ok((StateMachine::open(engine, options()).map_err(|error| error.to_string())?, summary))
}

fn range_at(machine: &StateMachine, revision: i64) -> Vec<crate::KeyValue> {
    let range = Range { key: "\0".into(), range_end: "\0".into(), revision, ..Range::default() };
    machine.range(&range).unwrap().unwrap().kvs
}

#[test]
fn state_round_trips_through_backend() {
    let mut machine = populated_machine();
    let bytes = backup_bytes(&mut machine);
    assert_eq!(bytes.len() % 4096, 0);
    let (copy, summary) = import_bytes(bytes, None).unwrap();
    assert_eq!((summary.revision, summary.compact_revision), (machine.revision(), 500));
    assert_eq!((summary.leases, summary.orphans), (2, 0));
    for revision in [500, 501, 700, machine.revision()] {
        assert_eq!(range_at(&copy, revision), range_at(&machine, revision), "at {revision}");
        assert_eq!(copy.hash_kv(revision).unwrap(), machine.hash_kv(revision).unwrap());
    }
    assert_eq!(copy.leases(), machine.leases());
    assert_eq!(copy.lease_keys(-3), machine.lease_keys(-3));
    assert_eq!(copy.alarms(), machine.alarms());
    assert_eq!(copy.auth_hash(), machine.auth_hash());
    assert_eq!(copy.user_roles("ann").unwrap(), ["reader"]);
    assert_eq!(copy.auth_revision(), machine.auth_revision());
    assert_eq!(copy.last_applied(), Some(&last_applied()));
}

#[test]
fn backup_ignores_concurrent_changes() {
    let mut machine = populated_machine();
    let want = backup_bytes(&mut machine);
    let mut backup = machine.backup();
    let mut writer = BackupWriter::begin(Cursor::new(Vec::new()), &backup, &metadata()).unwrap();
    let mut i = 0;
    loop {
        // Write, compact and prune while the backup runs.
        machine.apply_one(Command::Put(put("key1", &format!("later {i}"))));
        if i == 1 {
            let revision = machine.revision();
            machine.apply_one(Command::Compact(Compact { revision }));
        }
        machine.compact_step(usize::MAX).unwrap();
        i += 1;
        let Some(page) = backup.next_page(&machine).unwrap() else { break };
        writer.write_page(&page).unwrap();
    }
    let got = writer.finish(&backup, &metadata()).unwrap().0.into_inner();
    assert!(got == want, "the backup contains later changes");
}

#[test]
fn revision_bump_compacts_history() {
    let mut machine = populated_machine();
    let revision = machine.revision();
    let (copy, summary) =
        import_bytes(backup_bytes(&mut machine), Some(RevisionBump { amount: 1000 })).unwrap();
    assert_eq!(summary.revision, revision + 1000);
    assert_eq!((copy.revision(), copy.compact_revision()), (revision + 1000, revision + 1000));
    assert_eq!(range_at(&copy, 0), range_at(&machine, 0));
    assert!(copy.range(&Range { key: "a".into(), revision, ..Range::default() }).unwrap().is_err());
    assert!(
        import_bytes(backup_bytes(&mut machine), Some(RevisionBump { amount: u64::MAX })).is_err()
    );
}

#[test]
fn detaches_key_from_missing_lease() {
    let mut machine = populated_machine();
    let bytes = backup_bytes(&mut machine);
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    let reader = Reader::open(bytes).unwrap();
    let mut in_leases = false;
    reader
        .walk(|item| {
            match item {
                crate::bbolt::Item::Bucket(name) => {
                    in_leases = name == crate::etcd_wire::bucket::LEASE;
                    writer.bucket(name)?;
                }
                crate::bbolt::Item::Pair(key, value) if !in_leases => writer.put(key, value)?,
                crate::bbolt::Item::Pair(..) => {}
            }
            Ok::<_, crate::bbolt::Error>(true)
        })
        .unwrap();
    let bytes = writer.finish().unwrap().0.into_inner();
    let (copy, summary) = import_bytes(bytes, None).unwrap();
    assert_eq!((summary.leases, summary.orphans), (0, 1));
    let kv = copy.version_at(b"leased", copy.revision()).unwrap().unwrap();
    assert_eq!((kv.lease, &kv.value[..]), (0, &b"x"[..]));
}

/// For example, etcd 3.6 added `storageVersion` to `meta`.
#[test]
fn ignores_unknown_buckets_keys_and_fields() {
    let mut machine = populated_machine();
    let reader = Reader::open(backup_bytes(&mut machine)).unwrap();
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    let mut added = Vec::new();
    reader
        .walk(|item| {
            match item {
                crate::bbolt::Item::Bucket(name) => {
                    // Buckets must be written in name order.
                    if *name > b"later"[..] && added.is_empty() {
                        writer.bucket(b"later")?;
                        writer.put(b"what", b"ever")?;
                        added.push("bucket");
                    }
                    writer.bucket(name)?;
                }
                crate::bbolt::Item::Pair(key, value) => {
                    if key == b"term" {
                        writer.put(b"sum", b"of something")?;
                        added.push("sum");
                    }
                    // Append an unknown field to a lease.
                    let is_lease = key == 9_i64.to_be_bytes();
                    let extra: &[u8] = if is_lease { b"\xf2\x07\x03new" } else { b"" };
                    added.extend(is_lease.then_some("field"));
                    writer.put(key, &[value, extra].concat())?;
                }
            }
            Ok::<_, crate::bbolt::Error>(true)
        })
        .unwrap();
    added.sort_unstable();
    assert_eq!(added, ["bucket", "field", "sum"]);
    let (copy, _) = import_bytes(writer.finish().unwrap().0.into_inner(), None).unwrap();
    assert_eq!(range_at(&copy, 0), range_at(&machine, 0));
    assert_eq!(copy.leases(), machine.leases());
}

#[test]
fn rejects_malformed_rows() {
    type Case<'a> = (&'a str, &'a [u8], &'a [u8], &'a [u8]);
    let cases: [Case<'_>; 6] = [
        ("no revision", b"key", b"short", b""),
        ("a revision of 0", b"key", &[0; 17], b""),
        ("no message", b"key", b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", b"\xff"),
        ("a lease without id", b"lease", b"x", b""),
        ("a lease with another id", b"lease", b"\0\0\0\0\0\0\0\x02", b"\x08\x03\x10\x3c"),
        ("a truncated user", b"authUsers", b"u", b"\x0a\x09u"),
    ];
    for (name, bucket, key, value) in cases {
        let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
        for other in [&b"authUsers"[..], b"key", b"lease"] {
            writer.bucket(other).unwrap();
            if other == bucket {
                writer.put(key, value).unwrap();
            }
        }
        let bytes = writer.finish().unwrap().0.into_inner();
        let error = import_bytes(bytes, None).err();
        assert!(error.is_some_and(|text| text.contains("invalid etcd data")), "{name}");
    }
    let bytes = Writer::new(Cursor::new(Vec::new())).unwrap().finish().unwrap().0.into_inner();
    assert!(import_bytes(bytes, None).is_err(), "no buckets at all");
}

#[test]
fn accepts_compaction_at_0_and_rejects_duplicate_revision() {
    let change = ChangeRef { key: b"k", create_revision: 2, version: 1, ..ChangeRef::default() };
    let mut value = Vec::new();
    crate::etcd_wire::put_change(&mut value, &ChangeRef { rev: Rev { main: 2, sub: 0 }, ..change });
    let rev = b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0";
    let import = |keys: &[&[u8]]| {
        let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
        writer.bucket(b"key").unwrap();
        keys.iter().for_each(|key| writer.put(key, &value).unwrap());
        writer.bucket(b"meta").unwrap();
        writer.put(b"scheduledCompactRev", b"\0\0\0\0\0\0\0\0_\0\0\0\0\0\0\0\0").unwrap();
        import_bytes(writer.finish().unwrap().0.into_inner(), None).map(|(machine, _)| machine)
    };
    assert_eq!(range_at(&import(&[rev]).unwrap(), 0).len(), 1);
    // The same revision as a write and as a delete.
    let error = import(&[rev, &[&rev[..], b"t"].concat()]).unwrap_err();
    assert!(error.contains("out of order"), "{error}");
}

#[test]
fn open_detects_interrupted_import() {
    let mut machine = populated_machine();
    let mut bytes = backup_bytes(&mut machine);
    // Corrupt a page in the middle, so that the import fails partway.
    let offset = bytes.len() / 8192 * 4096;
    bytes[offset..offset + 16].fill(0xff);
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let reader = Reader::open(bytes).unwrap();
    assert!(import(&reader, &engine, &last_applied(), None).is_err());
    assert!(StateMachine::open(engine, options()).is_err());
}

#[test]
fn users_and_roles_round_trip_exactly() {
    // Bytes written by etcd 3.5.1.
    let role = b"\n\x02r1\x12\x08\x08\x02\x12\x01k\x1a\x01l";
    assert_eq!(Role::decode(role).unwrap().encode(), role);
    let user = b"\n\x02u1\x12\x04hash\x1a\x02r1\"\x00";
    assert_eq!(User::decode(user).unwrap().encode(), user);
    let mut no_password_user = User::decode(user).unwrap();
    no_password_user.no_password = true;
    assert_eq!(User::decode(&no_password_user.encode()).unwrap(), no_password_user);
    assert!(!format!("{no_password_user:?}").contains("hash\""));
}

#[test]
fn status_matches_file_contents() {
    let mut machine = populated_machine();
    let revision = machine.revision();
    let bytes = backup_bytes(&mut machine);
    let reader = Reader::open(bytes.clone()).unwrap();
    let status = file_status(&reader).unwrap();
    assert_eq!((status.revision, status.total_bytes), (revision, bytes.len() as u64));
    assert!(status.total_keys > 300 && status.hash != 0);
    assert_eq!(status.version, "3.6.0");
}

#[test]
fn live_pairs_are_read_in_key_order_within_any_memory_limit() {
    let mut machine = populated_machine();
    let reader = Reader::open(backup_bytes(&mut machine)).unwrap();
    let mut want = range_at(&machine, 0);
    want.retain(|pair| pair.key.starts_with(b"key"));
    for bytes_max in [0, 5000, usize::MAX] {
        let (mut got, mut start) = (Vec::new(), Some(bytes::Bytes::from_static(b"key")));
        while let Some(from) = start {
            let (pairs, next) = read_pairs(&reader, &from, b"kez", bytes_max).unwrap();
            assert!(pairs.len() <= 1 + bytes_max / 256);
            got.extend(pairs);
            start = next;
        }
        assert_eq!(got, want, "{bytes_max}");
    }
}
