//! The rules by which a member that has lost its data rejoins without an operator.
//!
//! 1. A member whose directory is damaged, or [older](is_outdated) than one that a peer has seen it
//!    serve from, sets it aside. It is then as empty as after the loss of its disk.
//! 2. The leader [replaces](lost_entry) its ID with a new one, which votes only once it has caught up.
//! 3. The member [finds that ID](new_entry) in the leader's report, and joins with it.
//!
//! See `docs/design.md#repair` for the arguments.

use super::promotion::Sites;
use crate::centers::protocol::{MemberReport, MembershipEntry, Phase, Primary};

/// Why a member without data cannot rejoin by itself. It displays as what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The others cannot change the membership.
    #[error(
        "it rejoins once the other members have a quorum; start them or, if most have lost their \
         data, restore a snapshot or a backup with 'tripod backup restore'"
    )]
    NoQuorum,
    /// The leader's epoch may have ended.
    #[error("a promotion has begun; follow the advice of 'tripod status'")]
    Promotion,
    /// Either site may be promoted.
    #[error("a switchover has not finished; run 'tripod center failback', and then finish it")]
    Switchover,
    /// The member may have forgotten a promotion that only those members know of.
    #[error(
        "it rejoins once every member of its site confirms that there was no promotion; start \
         them, or take lost ones out of the manifest and apply it"
    )]
    RemoteSite,
    /// The member was removed, or is new.
    #[error(
        "the cluster has no member at its address; run 'tripod center apply', or 'failback' after a promotion"
    )]
    NotListed,
}

/// Returns whether `peer` has seen `member` serve later than its directory records. The directory
/// then lacks whatever the member has voted for and acknowledged since.
///
/// That no longer matters once the member serves, because it has caught up or has caused a conflict
/// that Raft reports. The data of a fenced member is left to `promote` and `failback`.
#[must_use]
pub fn is_outdated(member: &MemberReport, peer: &MemberReport) -> bool {
    let Some((id, served_us)) = peer.saw_serving(&member.name) else { return false };
    let is_replaced =
        || peer.leader().is_some() && entries(member, peer).map(|entry| entry.id).eq([id]);
    let is_older = match (member.has_data, member.served_us) {
        // It was empty, and has taken its original ID while no peer responded.
        (false, 0) => id == member.member_id,
        (true, 0) => false,
        (_, own_us) => own_us < served_us && (id == member.member_id || is_replaced()),
    };
    is_older
        && matches!(member.phase, Phase::Waiting | Phase::Starting)
        && member.cluster_id == peer.cluster_id
}

/// Returns whether `peer` knows that `member` has served, under any ID.
#[must_use]
pub fn has_served(member: &MemberReport, peer: &MemberReport) -> bool {
    peer.saw_serving(&member.name).is_some() || entries(member, peer).any(|it| !it.name.is_empty())
}

fn entries<'a>(
    member: &MemberReport,
    peer: &'a MemberReport,
) -> impl Iterator<Item = &'a MembershipEntry> {
    let listed = peer.raft.iter().flat_map(|raft| &raft.members);
    listed.filter(|entry| entry.peer_urls.iter().any(|url| member.peer_urls.contains(url)))
}

/// Returns the entry in the membership of `peer` whose data is gone, if `member` has none. The
/// report of `member` must be the newer one, or it may have joined in between.
#[must_use]
pub fn lost_entry<'a>(
    member: &MemberReport,
    peer: &'a MemberReport,
) -> Option<&'a MembershipEntry> {
    // A voter has no name if it has missed a restore, for example.
    let is_lost = |entry: &&MembershipEntry| {
        !entry.name.is_empty() || member.has_lost_data && !entry.is_learner
    };
    entries(member, peer).find(is_lost).filter(|_| member.member_id == 0)
}

/// Returns the ID that `leader` has for the empty `member`, once the old one is gone. It has never
/// voted, and none of the `peers` has seen it serve.
#[must_use]
pub fn new_entry(
    member: &MemberReport,
    leader: &MemberReport,
    peers: &[MemberReport],
) -> Option<u64> {
    let [entry] = entries(member, leader).collect::<Vec<_>>()[..] else { return None };
    let mut known = peers.iter().flat_map(|peer| entries(member, peer));
    known.all(|it| it.id != entry.id || it.is_learner && it.name.is_empty()).then_some(entry.id)
}

/// Checks that the empty `member` may join a cluster in `epoch`. `others` are the reports of all other
/// members that respond, from after the loss.
///
/// A remote member may have forgotten that it accepted a promotion. If it returned to the old epoch,
/// it would testify that there was none. But a promotion needs a majority, so another one knows.
///
/// # Errors
/// Returns the [`Obstacle`].
pub fn check_epoch(
    sites: Sites<'_>,
    epoch: u64,
    member: &MemberReport,
    others: &[MemberReport],
) -> Result<(), Obstacle> {
    // Epochs start again at a restore.
    let restored_us = others.iter().filter_map(|it| it.restored_us).max();
    let current = others.iter().filter(|it| it.restored_us >= restored_us).chain([member]);
    if current.clone().any(|it| it.fenced_epoch > epoch) {
        return Err(Obstacle::Promotion);
    }
    if Primary::newest(current.clone()).is_switching {
        return Err(Obstacle::Switchover);
    }
    let remote = current.filter(|it| sites.is_remote(it)).count();
    if sites.is_remote(member) && remote < sites.remote_members {
        return Err(Obstacle::RemoteSite);
    }
    Ok(())
}

/// Returns the leader that the empty `member` rejoins, among the reports of the `others`.
///
/// # Errors
/// Returns the [`Obstacle`].
pub fn check<'a>(
    sites: Sites<'_>,
    member: &MemberReport,
    others: &'a [MemberReport],
) -> Result<&'a MemberReport, Obstacle> {
    let leaders = others.iter().filter(|it| it.is_leader());
    let leader =
        leaders.max_by_key(|it| (it.restored_us, it.epoch, it.raft.as_ref().map(|it| it.term)));
    let leader =
        leader.filter(|it| it.restored_us >= member.restored_us).ok_or(Obstacle::NoQuorum)?;
    check_epoch(sites, leader.epoch, member, others)?;
    entries(member, leader).next().map(|_| leader).ok_or(Obstacle::NotListed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::protocol::{PeerContact, RaftReport};

    /// Members 1 and 2 are remote.
    fn member(id: u64) -> MemberReport {
        let (name, site) = (id.to_string(), if id <= 2 { "west" } else { "east" }.to_owned());
        MemberReport {
            peer_urls: vec![name.clone()],
            name,
            site,
            member_id: id,
            ..Default::default()
        }
    }

    /// Returns the leader, which lists these IDs, names and roles at the address of member 1.
    fn leader(listed: &[(u64, &str, bool)]) -> MemberReport {
        let entry = |&(id, name, is_learner): &(u64, &str, bool)| MembershipEntry {
            id,
            name: name.to_owned(),
            is_learner,
            peer_urls: member(1).peer_urls,
        };
        let members = listed.iter().map(entry).collect();
        MemberReport {
            raft: Some(RaftReport { leader: Some(3), members, ..Default::default() }),
            ..member(3)
        }
    }

    #[test]
    fn directory_is_outdated_only_if_a_peer_has_seen_a_later_one() {
        let contact = PeerContact { name: "1".into(), served: Some((1, 5)), ..Default::default() };
        let peer = MemberReport { peers: vec![contact], ..leader(&[(1, "1", false)]) };
        let old = MemberReport { served_us: 4, has_data: true, ..member(1) };
        for (own, want) in [
            (old.clone(), true),
            (MemberReport { member_id: 8, ..old.clone() }, true),
            (MemberReport { has_data: false, served_us: 0, ..old.clone() }, true),
            (MemberReport { has_data: false, served_us: 0, member_id: 8, ..old.clone() }, false),
            (MemberReport { has_data: false, served_us: 5, ..old.clone() }, false),
            (MemberReport { served_us: 5, ..old.clone() }, false),
            (MemberReport { served_us: 0, ..old.clone() }, false),
            (MemberReport { phase: Phase::Serving, ..old.clone() }, false),
            (MemberReport { phase: Phase::Fenced, ..old.clone() }, false),
            (MemberReport { cluster_id: 9, ..old.clone() }, false),
        ] {
            assert_eq!(is_outdated(&own, &peer), want, "{own:?}");
        }
        let returning = MemberReport { raft: None, ..peer };
        assert!(!is_outdated(&MemberReport { member_id: 8, ..old }, &returning), "its ID is newer");
    }

    #[test]
    fn empty_member_takes_only_an_id_without_a_past() {
        let empty = MemberReport { member_id: 0, ..member(1) };
        let (old, new) = ((1, "1", false), (9, "", true));
        let id =
            |own: &[_], other: &[_]| new_entry(&empty, &leader(own), &[leader(own), leader(other)]);
        assert_eq!(id(&[new], &[old]), Some(9));
        assert_eq!(id(&[old], &[]), None);
        assert_eq!(id(&[new, old], &[]), None, "the configuration is joint");
        assert_eq!(id(&[(9, "", false)], &[]), None, "it may have voted");
        assert_eq!(id(&[new], &[(9, "1", true)]), None, "the leader's report is older");
    }

    #[test]
    fn each_obstacle_is_named() {
        let sites = Sites { primary: "east", remote_members: 2 };
        let (empty, listing) =
            (MemberReport { member_id: 0, ..member(1) }, leader(&[(1, "1", false)]));
        let obstacle = |others: &[_]| check(sites, &empty, others).err();
        let primary = Some(Primary { is_switching: true, ..Primary::default() });
        for (other, want) in [
            (member(2), None),
            (member(4), Some(Obstacle::RemoteSite)),
            (MemberReport { fenced_epoch: 1, ..member(2) }, Some(Obstacle::Promotion)),
            (MemberReport { primary, ..member(2) }, Some(Obstacle::Switchover)),
        ] {
            assert_eq!(obstacle(&[listing.clone(), other]), want);
        }
        assert_eq!(obstacle(&[member(2), member(3)]), Some(Obstacle::NoQuorum));
        assert_eq!(obstacle(&[member(2), leader(&[])]), Some(Obstacle::NotListed));
    }
}
