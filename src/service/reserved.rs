//! Protects the orchestrator's keys. Anonymous callers may neither write nor read them. The
//! development cluster and `--allow-anonymous-admin` let them read those that hold no secrets.
//!
//! A range that overlaps protected keys is rejected entirely, because silently omitting keys would
//! corrupt backups and mirrors. Counts and hashes are allowed: a 32-bit hash over objects with
//! random UIDs reveals nothing. Only the development cluster, where newcomers list all keys, answers
//! such a read [without the secrets](read_without_secrets). A mirror still fails there, at its watch.
//!
//! `policy` also reserves changes of members and users, because a new member or user could read
//! these keys.
//! Certificate roles replace these rules with stricter ones (see `policy`).

use tripod_storage::{
    LeaseId,
    auth::{AccessRequest, Caller},
    command::{Command, Compare, DeleteRange, Range, RangeResponse, Txn, TxnOp},
    prefix_end,
};

/// Key prefix of Kubernetes Secrets.
const SECRETS: &str = "/registry/secrets/";
/// Key prefix of all Kubernetes objects.
pub(super) const ROOT: &str = "/registry/";
/// Key that holds the cluster CA and the token signing key.
const CA_KEY: &str = "/registry/tripod.io/authority";
/// Key that holds the front-proxy CA, whose certificates may speak for any user.
const FRONT_PROXY_CA_KEY: &str = "/registry/tripod.io/front-proxy-authority";
/// The prefixes of all secrets.
pub(super) const SECRET_PREFIXES: [&str; 3] = [SECRETS, CA_KEY, FRONT_PROXY_CA_KEY];

/// Why the development cluster refuses a caller without a certificate, after `prefix`.
macro_rules! owner_only {
    ($prefix:literal) => {
        concat!(
            $prefix,
            "etcdserver: permission denied: in the development cluster, only its owner may read \
             Kubernetes secrets, write under /registry/, take snapshots, or change members, users \
             and quotas; connect with https and the certificate in its data directory, by default: \
             --cacert=tripod-data/dev-certs/ca.crt --cert=tripod-data/dev-certs/root.crt \
             --key=tripod-data/dev-certs/root.key"
        )
    };
}
/// The text of [`Error::OwnerOnly`](super::Error::OwnerOnly).
pub(super) const OWNER_ONLY: &str = owner_only!("");
/// The same as the reason of a canceled watch.
pub(super) const OWNER_ONLY_WATCH: &str = owner_only!("rpc error: code = PermissionDenied desc = ");

/// Returns whether the caller is authenticated. Authorization is checked separately.
pub(super) fn is_authenticated(caller: &Caller) -> bool {
    matches!(caller, Caller::System | Caller::User { .. })
}

/// Returns whether `access` writes a reserved key, or reads one with a `hidden` prefix.
/// `lease_has_prefix` reports whether a lease has a key with the given prefix.
pub(super) fn is_restricted(
    access: &AccessRequest<'_>,
    hidden: &[&str],
    lease_has_prefix: &dyn Fn(LeaseId, &str) -> bool,
) -> bool {
    match access {
        AccessRequest::Command(command) => is_restricted_command(command, hidden, lease_has_prefix),
        AccessRequest::Range(range) => reads_hidden(range, hidden),
        AccessRequest::Txn(txn) => is_restricted_txn(txn, hidden),
        AccessRequest::Watch { key, range_end } => is_hidden(key, range_end, hidden),
        AccessRequest::LeaseKeys(id) => hidden.iter().any(|prefix| lease_has_prefix(*id, prefix)),
        _ => false,
    }
}

fn is_restricted_command(
    command: &Command,
    hidden: &[&str],
    lease_has_prefix: &dyn Fn(LeaseId, &str) -> bool,
) -> bool {
    match command {
        Command::As { command, .. } | Command::InTerm { command, .. } => {
            is_restricted_command(command, hidden, lease_has_prefix)
        }
        Command::Put(put) => put.key.starts_with(ROOT.as_bytes()),
        Command::DeleteRange(delete) => deletes_reserved(delete),
        Command::Txn(txn) => is_restricted_txn(txn, hidden),
        Command::LeaseRevoke { id } => lease_has_prefix(*id, ROOT),
        _ => false,
    }
}

/// Returns whether the etcd-style range contains any reserved key.
pub(super) fn is_reserved(key: &[u8], range_end: &[u8]) -> bool {
    overlaps(key, range_end, ROOT.as_bytes())
}

fn deletes_reserved(delete: &DeleteRange) -> bool {
    is_reserved(&delete.key, &delete.range_end)
}

fn reads_hidden(range: &Range, hidden: &[&str]) -> bool {
    !range.count_only && is_hidden(&range.key, &range.range_end, hidden)
}

/// Recursion is safe because validation limits transaction nesting.
fn is_restricted_txn(txn: &Txn, hidden: &[&str]) -> bool {
    let compares_hidden = |compare: &Compare| is_hidden(&compare.key, &compare.range_end, hidden);
    txn.compare.iter().any(compares_hidden)
        || txn.success.iter().chain(&txn.failure).any(|operation| match operation {
            TxnOp::Range(range) => reads_hidden(range, hidden),
            TxnOp::Put(put) => put.key.starts_with(ROOT.as_bytes()),
            TxnOp::DeleteRange(delete) => deletes_reserved(delete),
            TxnOp::Txn(nested) => is_restricted_txn(nested, hidden),
            TxnOp::Empty => false,
        })
}

/// Returns whether the value of `key` is a Secret or a private key of the cluster.
pub(crate) fn is_secret_key(key: &[u8]) -> bool {
    is_hidden(key, &[], &SECRET_PREFIXES)
}

fn is_hidden(key: &[u8], range_end: &[u8], hidden: &[&str]) -> bool {
    // `tripod encryption status` reads these key IDs.
    let public = crate::encryption::records::PREFIX.as_bytes();
    let is_public =
        key.starts_with(public) && range_end != [0] && *range_end <= *prefix_end(public);
    !is_public && hidden.iter().any(|prefix| overlaps(key, range_end, prefix.as_bytes()))
}

/// Returns the requests that count the secrets in `range`. There are none if it starts at a secret:
/// that caller asks for secrets, and needs an error rather than an empty answer.
pub(super) fn secrets_within(range: &Range) -> impl Iterator<Item = Range> {
    let Range { key, range_end, revision, .. } = range;
    let prefixes = SECRET_PREFIXES.into_iter().map(str::as_bytes);
    prefixes.filter(|prefix| !is_secret_key(key) && overlaps(key, range_end, prefix)).map(
        |prefix| {
            let end = prefix_end(prefix);
            let range_end = if range_end[..] == [0] { end } else { end.min(range_end.clone()) };
            let (key, revision) = (prefix.into(), *revision);
            Range { key, range_end, revision, count_only: true, ..Range::default() }
        },
    )
}

/// Answers `range` as if the store had no secrets. All calls of `read` must see the same state.
///
/// # Errors
/// Those of `read`.
pub(super) fn read_without_secrets<E>(
    range: &Range,
    read: impl Fn(&Range) -> Result<RangeResponse, E>,
) -> Result<RangeResponse, E> {
    let counts = secrets_within(range).map(|secrets| Ok(read(&secrets)?.count));
    let secrets = counts.sum::<Result<i64, E>>()?;
    let limit = if range.limit > 0 { range.limit.saturating_add(secrets) } else { 0 };
    let mut response = read(&Range { limit, ..range.clone() })?;
    response.count -= secrets;
    response.kvs.retain(|kv| !is_secret_key(&kv.key));
    if let Ok(limit @ 1..) = usize::try_from(range.limit) {
        response.more |= response.kvs.len() > limit;
        response.kvs.truncate(limit);
    }
    Ok(response)
}

/// Returns whether the etcd-style range contains any key that starts with `prefix`.
fn overlaps(key: &[u8], range_end: &[u8], prefix: &[u8]) -> bool {
    match range_end {
        [] => key.starts_with(prefix),
        // The range must start at or before the last prefixed key, and end after the first.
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

    fn is_denied(access: &AccessRequest<'_>) -> bool {
        is_restricted(access, &SECRET_PREFIXES, &|id, prefix| {
            id == 7 && "/registry/events/a".starts_with(prefix)
        })
    }

    #[test]
    fn denies_reads_of_secrets_only() {
        for (key, end, denied) in [
            ("/registry/secrets/default/a", "", true),
            ("/registry/secrets/", "/registry/secrets0", true),
            ("/registry/", "/registry0", true),
            ("\0", "\0", true),
            ("/registry/secrets/x", "\0", true),
            ("/registry/tripod.io/authority", "", true),
            ("/registry/tripod.io/front-proxy-authority", "", true),
            ("/registry/tripod.io/", "/registry/tripod.io0", true),
            ("/registry/pods/", "/registry/pods0", false),
            ("/registry/pods/default/a", "", false),
            ("/registry/secrets", "", false),
            ("/registry/secretsx", "/registry/secretsy", false),
            ("foo", "fop", false),
            ("foo", "\0", false),
            ("z", "a", false),
        ] {
            let request = range(key, end);
            assert_eq!(is_denied(&AccessRequest::Range(&request)), denied, "get {key:?} {end:?}");
            let watch = AccessRequest::Watch { key: key.as_bytes(), range_end: end.as_bytes() };
            assert_eq!(is_denied(&watch), denied, "watch {key:?} {end:?}");
            let count = Range { count_only: true, ..request };
            assert!(!is_denied(&AccessRequest::Range(&count)), "counts are always allowed");
        }
    }

    #[test]
    fn denies_all_writes_to_reserved_keys() {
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
        for (command, denied) in [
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
            assert_eq!(is_denied(&AccessRequest::Command(&command)), denied, "{command:?}");
        }
    }

    proptest! {
        /// Compares `overlaps` with an enumeration of the keys in the range.
        #[test]
        fn overlaps_matches_brute_force(
            key in "[abc]{1,3}", end in prop_oneof![Just(String::new()), Just("\0".to_owned()), "[abc]{1,3}"],
        ) {
            let prefix = "ab";
            // Enumerate all keys of up to four letters.
            let letters = ["a", "b", "c"];
            let mut keys = vec![String::new()];
            for _ in 0..4 {
                let longer: Vec<String> =
                    keys.iter().flat_map(|key| letters.map(|letter| format!("{key}{letter}"))).collect();
                keys.extend(longer);
            }
            let in_range = |candidate: &&String| match &*end {
                "" => **candidate == key,
                "\0" => **candidate >= key,
                end => **candidate >= key && candidate.as_str() < end,
            };
            let expected = keys.iter().filter(in_range).any(|candidate| candidate.starts_with(prefix));
            prop_assert_eq!(overlaps(key.as_bytes(), end.as_bytes(), prefix.as_bytes()), expected);
        }
    }

    #[cfg(feature = "kubernetes")]
    #[test]
    fn reserved_keys_match_the_control_plane() {
        assert_eq!(ROOT, tripod_control_plane::store::ROOT);
        assert_eq!(CA_KEY, tripod_control_plane::ca::STORAGE_KEY);
        assert_eq!(FRONT_PROXY_CA_KEY, tripod_control_plane::ca::FRONT_PROXY_STORAGE_KEY);
    }
}
