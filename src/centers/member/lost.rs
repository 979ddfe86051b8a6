//! Detects lost centers on the leader. A center is lost only if no member reaches it.
//!
//! The leader's own links are not enough: if only the link between two centers fails, both still
//! serve, and their nodes keep running pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::{sync::watch, time::Instant};
use tripod_raft::{RaftNode, Status};
use tripod_storage::codec;

/// ID of the member call that returns the IDs of the callee and of the peers that it reaches.
const CALL_REACHABLE_MEMBERS: u8 = 10;
/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one call, and the age at which a member's last acknowledgment stops counting.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long no member must have reached a center. Its nodes take longer to time out.
const LOST_TIMEOUT: Duration = Duration::from_secs(10);

/// Registers the handler that answers the leader's question.
pub(crate) fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_member_call(CALL_REACHABLE_MEMBERS, move |_| {
        let reachable = weak.upgrade().map_or_else(Vec::new, |node| {
            let peers = node.metrics_snapshot().peers.into_iter().filter(|peer| peer.reachable);
            peers.map(|peer| peer.id).chain([node.status().node_id]).collect::<Vec<u64>>()
        });
        Box::pin(std::future::ready(Bytes::from(codec::encode(&reachable))))
    });
}

/// Publishes the lost centers until dropped. Run it only while this member is the leader. It sends
/// nothing while the leader reaches every center.
pub(crate) async fn monitor(node: &RaftNode, lost: &watch::Sender<BTreeSet<String>>) {
    let mut tracker = Tracker::default();
    loop {
        let status = node.status();
        let mut reached = reached_by_leader(&status);
        if !unreached_centers(&status, &reached).is_empty() {
            let peers = status.members.keys().filter(|id| **id != status.node_id);
            let ask =
                |id: &u64| node.call_member(*id, CALL_REACHABLE_MEMBERS, &[], CONTACT_TIMEOUT);
            for response in join_all(peers.map(ask)).await.into_iter().flatten() {
                reached.extend(codec::decode::<Vec<u64>>(&response).unwrap_or_default());
            }
        }
        let current = tracker.observe(&unreached_centers(&status, &reached), Instant::now());
        let previous = lost.send_replace(current.clone());
        for center in current.difference(&previous) {
            tracing::warn!(center, "center is lost: no member reaches it");
        }
        for center in previous.difference(&current) {
            tracing::info!(center, "center is reachable again");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the leader and the members that recently acknowledged it.
fn reached_by_leader(status: &Status) -> BTreeSet<u64> {
    let members = status.members.iter();
    let responsive = members
        .filter(|(_, member)| member.since_last_ack.is_some_and(|ago| ago < CONTACT_TIMEOUT));
    responsive.map(|(id, _)| *id).chain([status.node_id]).collect()
}

/// Returns the centers that have members, none of which is in `reached`.
fn unreached_centers<'a>(status: &'a Status, reached: &BTreeSet<u64>) -> BTreeSet<&'a str> {
    let centers = |is_reached: bool| -> BTreeSet<&str> {
        let members = status.members.iter().filter(|(id, _)| reached.contains(id) == is_reached);
        members.map(|(_, member)| member.peer.center.as_str()).collect()
    };
    let reached = centers(true);
    centers(false).into_iter().filter(|name| !name.is_empty() && !reached.contains(name)).collect()
}

/// Since when each center has been unreached.
#[derive(Debug, Default)]
struct Tracker(BTreeMap<String, Instant>);

impl Tracker {
    /// Records the centers that no member reaches now, and returns those that are lost.
    fn observe(&mut self, unreached: &BTreeSet<&str>, now: Instant) -> BTreeSet<String> {
        self.0.retain(|center, _| unreached.contains(center.as_str()));
        for center in unreached {
            self.0.entry((*center).to_owned()).or_insert(now);
        }
        let lost = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= LOST_TIMEOUT);
        lost.map(|(center, _)| center.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

    #[test]
    fn center_is_unreached_only_if_all_members_are() {
        let member = |center: &str, ack_age_s: Option<u64>| MemberStatus {
            peer: Peer { center: center.to_owned(), ..Peer::default() },
            since_last_ack: ack_age_s.map(Duration::from_secs),
            ..MemberStatus::default()
        };
        let members = [
            (1, member("here", None)),
            (2, member("half", Some(60))),
            (3, member("half", Some(0))),
            (4, member("lost", Some(60))),
            (5, member("lost", None)),
            (6, member("", None)),
        ];
        let status = Status { node_id: 1, members: members.into(), ..Status::default() };
        let mut reached = reached_by_leader(&status);
        assert_eq!(unreached_centers(&status, &reached), ["lost"].into());
        reached.insert(5);
        assert_eq!(unreached_centers(&status, &reached), [].into(), "a follower reaches it");
    }

    #[test]
    fn any_contact_restarts_the_timeout() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let mut is_lost = |is_unreached: bool, now_s| {
            let unreached = is_unreached.then_some("a").into_iter().collect();
            !tracker.observe(&unreached, start + Duration::from_secs(now_s)).is_empty()
        };
        assert!(!is_lost(true, 0) && !is_lost(true, 9) && is_lost(true, 10));
        assert!(!is_lost(false, 11) && !is_lost(true, 12) && is_lost(true, 22));
    }
}
