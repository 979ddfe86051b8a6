//! Derives member and cluster IDs the same way as etcd.
//!
//! An ID is the first eight bytes (big-endian) of a SHA-1 hash. A member ID hashes the
//! concatenation of the sorted peer URLs and a suffix: the cluster token for an initial member, or
//! the decimal Unix time in seconds for a member added later. The cluster ID hashes the sorted IDs
//! of the initial members, each as eight big-endian bytes.
//!
//! The derivation is deterministic, so members that start from the same `--initial-cluster` agree
//! without coordination.
//!
//! Source: observed on etcd 3.5.1 (`member list -w json`); the tests pin those values.

use sha1::{Digest, Sha1};

/// Returns the ID of an initial member. The order of `peer_urls` does not matter.
#[must_use]
pub(crate) fn initial_member_id<S: AsRef<str>>(peer_urls: &[S], cluster_token: &str) -> u64 {
    member_id(peer_urls, cluster_token)
}

/// Returns the ID of a member added at Unix time `added_unix_s`. The same URLs give a different ID
/// each second, so the ID of a removed member is not reused.
#[must_use]
pub(crate) fn added_member_id<S: AsRef<str>>(peer_urls: &[S], added_unix_s: u64) -> u64 {
    member_id(peer_urls, &added_unix_s.to_string())
}

/// Returns the ID of the cluster with these initial members, in any order.
#[must_use]
pub(crate) fn cluster_id(member_ids: &[u64]) -> u64 {
    let mut sorted = member_ids.to_vec();
    sorted.sort_unstable();
    let mut hash = Sha1::new();
    for id in sorted {
        hash.update(id.to_be_bytes());
    }
    first_eight_bytes(hash)
}

/// Returns the ID of a restored cluster: [`cluster_id`] hashed with `fingerprint`, which identifies
/// the snapshot file and the restore options.
#[must_use]
pub(crate) fn restored_cluster_id(member_ids: &[u64], fingerprint: &[u8]) -> u64 {
    let mut hash = Sha1::new();
    hash.update(cluster_id(member_ids).to_be_bytes());
    hash.update(fingerprint);
    first_eight_bytes(hash)
}

/// The default of `--initial-cluster-token`.
pub(super) const DEFAULT_TOKEN: &str = "etcd-cluster";

/// Returns the form in which members compare their cluster tokens, or 0 for the default.
#[must_use]
pub(crate) fn token_digest(cluster_token: &str) -> u64 {
    if cluster_token == DEFAULT_TOKEN { 0 } else { member_id::<&str>(&[], cluster_token) }
}

fn member_id<S: AsRef<str>>(peer_urls: &[S], suffix: &str) -> u64 {
    let mut sorted: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
    sorted.sort_unstable();
    let mut hash = Sha1::new();
    for url in sorted {
        hash.update(url);
    }
    hash.update(suffix);
    first_eight_bytes(hash)
}

fn first_eight_bytes(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    digest.iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values printed by etcd 3.5.1 for the same flags.
    #[test]
    fn initial_ids_match_etcd() {
        type Case<'a> = (&'a str, &'a [&'a [&'a str]], &'a [u64], u64);
        let cases: [Case; 3] = [
            (
                "etcd-cluster",
                &[&["http://localhost:2380"]],
                &[10_276_657_743_932_975_437],
                14_841_639_068_965_178_418,
            ),
            (
                "tok-3",
                &[
                    &["http://127.0.0.1:21380"],
                    &["http://127.0.0.1:22380"],
                    &["http://127.0.0.1:23380"],
                ],
                &[12_412_879_916_498_735_891, 9_195_358_431_067_167_678, 4_786_647_403_897_601_070],
                8_819_954_437_484_502_651,
            ),
            (
                "etcd-cluster",
                &[&["http://127.0.0.1:29380", "http://127.0.0.1:21380"]],
                &[11_978_717_781_231_062_516],
                17_816_163_648_034_123_222,
            ),
        ];
        for (token, members, want_members, want_cluster) in cases {
            let ids: Vec<u64> = members.iter().map(|urls| initial_member_id(urls, token)).collect();
            assert_eq!(ids, want_members, "{token}");
            assert_eq!(cluster_id(&ids), want_cluster, "{token}");
        }
    }

    /// The expected ID comes from `member add` on etcd 3.5.1 with cluster token `add`.
    #[test]
    fn added_member_id_depends_on_time_not_url_order() {
        let urls = ["http://127.0.0.1:24380", "http://127.0.0.1:14380"];
        let id = added_member_id(&urls, 1_795_501_756);
        assert_eq!(id, 15_040_829_328_774_557_471);
        assert_ne!(id, added_member_id(&urls, 1_795_501_757));
        assert_ne!(id, initial_member_id(&urls, "add"));
    }
}
