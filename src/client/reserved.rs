//! Keys that belong to the orchestrator while it runs beside the store: who has shown neither certificate nor user may
//! not write any of them, nor see those that hold secrets.
//!
//! Pure: what is asked for in, yes or no out. A range that touches them is refused as a whole, since an answer with
//! silent gaps would be wrong for copies and mirrors. Counts are answered, and hashes too: 32 bits of objects that have
//! random uids in them tell nothing.
//!
//! Absent: members and users. Who may reach the store's port without proof can still add himself to either; networks
//! with strangers in them need certificates there.

use tripod_control_plane::{authority, store::ROOT};
use tripod_storage::{
    LeaseId,
    auth::{Ask, Caller},
    command::{Command, Compare, DeleteRange, Range, Txn, TxnOp},
};

/// Where Kubernetes' secrets lie.
const SECRETS: &str = "/registry/secrets/";

/// He has proven who he is; what he may is decided elsewhere.
pub(super) fn is_known(caller: &Caller) -> bool {
    matches!(caller, Caller::System | Caller::User { .. })
}

/// Whether `ask` would write one of the orchestrator's keys, or show a secret one. `holds` says whether a lease has a
/// key that begins so.
pub(super) fn touches(ask: &Ask<'_>, holds: &dyn Fn(LeaseId, &str) -> bool) -> bool {
    match ask {
        Ask::Command(command) => writes(command, holds),
        Ask::Range(range) => shows(range),
        Ask::Txn(txn) => in_txn(txn),
        Ask::Watch { key, range_end } => is_secret(key, range_end),
        Ask::LeaseKeys(id) => holds(*id, SECRETS),
        _ => false,
    }
}

fn writes(command: &Command, holds: &dyn Fn(LeaseId, &str) -> bool) -> bool {
    match command {
        Command::As { command, .. } | Command::InTerm { command, .. } => writes(command, holds),
        Command::Put(put) => put.key.starts_with(ROOT.as_bytes()),
        Command::DeleteRange(delete) => deletes(delete),
        Command::Txn(txn) => in_txn(txn),
        Command::LeaseRevoke { id } => holds(*id, ROOT),
        _ => false,
    }
}

fn deletes(delete: &DeleteRange) -> bool {
    overlaps(&delete.key, &delete.range_end, ROOT.as_bytes())
}

fn shows(range: &Range) -> bool {
    !range.count_only && is_secret(&range.key, &range.range_end)
}

/// Validation bounds how deep transactions are nested.
fn in_txn(txn: &Txn) -> bool {
    let compares = |compare: &Compare| is_secret(&compare.key, &compare.range_end);
    txn.compare.iter().any(compares)
        || txn.success.iter().chain(&txn.failure).any(|operation| match operation {
            TxnOp::Range(range) => shows(range),
            TxnOp::Put(put) => put.key.starts_with(ROOT.as_bytes()),
            TxnOp::DeleteRange(delete) => deletes(delete),
            TxnOp::Txn(nested) => in_txn(nested),
            TxnOp::Empty => false,
        })
}

fn is_secret(key: &[u8], range_end: &[u8]) -> bool {
    overlaps(key, range_end, SECRETS.as_bytes())
        || overlaps(key, range_end, authority::KEY.as_bytes())
}

/// Whether a range of etcd's convention has keys that begin with `prefix`.
fn overlaps(key: &[u8], range_end: &[u8], prefix: &[u8]) -> bool {
    match range_end {
        [] => key.starts_with(prefix),
        // It begins at or before the last key with the prefix, and ends behind the first.
        [0] => key <= prefix || key.starts_with(prefix),
        end => end > key && end > prefix && (key <= prefix || key.starts_with(prefix)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tripod_storage::command::{CompareTarget, Put};

    use super::*;

    fn range(key: &str, range_end: &str) -> Range {
        Range {
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
            ..Range::default()
        }
    }

    fn asks(ask: &Ask<'_>) -> bool {
        touches(ask, &|id, prefix| id == 7 && "/registry/events/a".starts_with(prefix))
    }

    #[test]
    fn secrets_are_not_shown_and_the_rest_is() {
        for (key, end, refused) in [
            ("/registry/secrets/default/a", "", true),
            ("/registry/secrets/", "/registry/secrets0", true),
            ("/registry/", "/registry0", true),
            ("\0", "\0", true),
            ("/registry/secrets/x", "\0", true),
            ("/registry/tripod.io/authority", "", true),
            ("/registry/tripod.io/", "/registry/tripod.io0", true),
            ("/registry/pods/", "/registry/pods0", false),
            ("/registry/pods/default/a", "", false),
            ("/registry/secrets", "", false),
            ("/registry/secretsx", "/registry/secretsy", false),
            ("foo", "fop", false),
            ("foo", "\0", false),
            ("z", "a", false),
        ] {
            let asked = range(key, end);
            assert_eq!(asks(&Ask::Range(&asked)), refused, "get {key:?} {end:?}");
            let watch = Ask::Watch { key: key.as_bytes(), range_end: end.as_bytes() };
            assert_eq!(asks(&watch), refused, "watch {key:?} {end:?}");
            let count = Range { count_only: true, ..asked };
            assert!(!asks(&Ask::Range(&count)), "counts tell nothing");
        }
    }

    #[test]
    fn nothing_of_the_orchestrator_is_written_on_any_way() {
        let put = |key: &str| Put { key: key.to_owned().into(), ..Put::default() };
        let delete = |key: &str, end: &str| DeleteRange {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..DeleteRange::default()
        };
        let txn = |success| Txn { success, ..Txn::default() };
        let nested = |operation| TxnOp::Txn(txn(vec![operation]));
        let compare = Compare {
            result: 0,
            target: CompareTarget::Version(1),
            key: "/registry/secrets/default/a".into(),
            range_end: "".into(),
        };
        for (command, refused) in [
            (Command::Put(put("/registry/pods/default/a")), true),
            (Command::Put(put("/registry")), false),
            (Command::Put(put("foo")), false),
            (Command::DeleteRange(delete("\0", "\0")), true),
            (Command::DeleteRange(delete("/registry/pods/", "/registry/pods0")), true),
            (Command::DeleteRange(delete("a", "b")), false),
            (Command::Txn(txn(vec![TxnOp::Put(put("foo")), TxnOp::Put(put("/registry/a"))])), true),
            (Command::Txn(txn(vec![nested(nested(TxnOp::DeleteRange(delete("/", "0"))))])), true),
            (
                Command::Txn(txn(vec![nested(TxnOp::Range(range("/registry/secrets/a/b", "")))])),
                true,
            ),
            (
                Command::Txn(Txn {
                    failure: vec![TxnOp::Put(put("/registry/a"))],
                    ..Txn::default()
                }),
                true,
            ),
            (Command::Txn(Txn { compare: vec![compare], ..Txn::default() }), true),
            (Command::Txn(txn(vec![TxnOp::Put(put("foo"))])), false),
            (Command::LeaseRevoke { id: 7 }, true),
            (Command::LeaseRevoke { id: 8 }, false),
        ] {
            assert_eq!(asks(&Ask::Command(&command)), refused, "{command:?}");
        }
    }

    proptest! {
        /// Against the definition: some key of the range begins with the prefix.
        #[test]
        fn a_range_overlaps_where_one_of_its_keys_has_the_prefix(
            key in "[abc]{1,3}", end in prop_oneof![Just(String::new()), Just("\0".to_owned()), "[abc]{1,3}"],
        ) {
            let prefix = "ab";
            // Enough keys: every one of up to four letters.
            let letters = ["a", "b", "c"];
            let mut keys = vec![String::new()];
            for _ in 0..4 {
                let longer: Vec<String> =
                    keys.iter().flat_map(|key| letters.map(|letter| format!("{key}{letter}"))).collect();
                keys.extend(longer);
            }
            let is_in = |one: &&String| match &*end {
                "" => **one == key,
                "\0" => **one >= key,
                end => **one >= key && one.as_str() < end,
            };
            let found = keys.iter().filter(is_in).any(|one| one.starts_with(prefix));
            prop_assert_eq!(overlaps(key.as_bytes(), end.as_bytes(), prefix.as_bytes()), found);
        }
    }
}
