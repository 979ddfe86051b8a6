//! The other site: which of its members confirm writes, and an alarm while they do not. They are told how far
//! the home site is.
//!
//! `tripod-centers` says how the list may change; here is what the leader sees, and the changes in the log.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::Instant;
use tripod_raft::{Node, Status};
use tripod_storage::{
    auth::Caller,
    command::{AlarmAction, AlarmKind, Command},
};

use crate::centers::{
    durability::{PATIENCE, SitePolicy, remote, standing},
    planning::durability::{elsewhere, needed, next_list},
    watermark::{INTERVAL, Told, tell},
};

/// The alarm is of the whole cluster.
const NOBODY: u64 = 0;

/// Runs until the member stops. Costs next to nothing in a single site.
pub(super) async fn keep(node: Node, sites: Arc<SitePolicy>) {
    let mut seen = Seen::default();
    while !sites.order.is_empty() && !node.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        let status = node.status();
        if status.leader != Some(status.node_id) {
            seen = Seen::default();
            continue;
        }
        let (list, is_raised) = {
            let state = node.state().read();
            let is_raised = state.alarms().iter().any(|(_, alarm)| *alarm == AlarmKind::Remote);
            (state.remote_members().to_vec(), is_raised)
        };
        let remote = remote(&status, &sites.order);
        let (before, now) = (seen.end.replace(status.last_log_index), status.last_log_index);
        let added = node.lack(before.unwrap_or(now), now).writes;
        tell_all(&node, &status, &remote, added);
        if let Some(next) = seen.next_list(&list, &remote, &status) {
            let ids: Vec<String> = next.iter().map(|id| format!("{id:x}")).collect();
            tracing::info!(
                members = ids.join(" "),
                "these members confirm writes for the other site"
            );
            propose(&node, decided(status.term, Command::RemoteMembers { ids: next })).await;
        }
        // Where there is no other site any more nobody waits for it.
        let confirms =
            remote.is_empty() || confirms(&list, &status, node.config().election_timeout());
        let is_silent = seen.is_silent(confirms, Instant::now());
        // A leader that is new has seen little, and leaves an alarm alone until the other site answers.
        let is_lost = if is_raised {
            !confirms
        } else {
            is_silent && sites.is_asked_for.load(Ordering::Relaxed)
        };
        if is_lost == is_raised {
            continue;
        }
        let action = if is_lost { AlarmAction::Activate } else { AlarmAction::Deactivate };
        if is_lost {
            tracing::warn!("the other site confirms no writes: raised the alarm REMOTE");
        } else {
            tracing::info!("the other site confirms writes again");
        }
        let alarm = Command::Alarm { action, member_id: NOBODY, alarm: AlarmKind::Remote };
        // Clients may raise alarms, too, so this one says who it is from.
        let command = Box::new(decided(status.term, alarm));
        propose(&node, Command::As { caller: Caller::System, command }).await;
    }
}

/// Tells the members `remote` how far this one is, and how far they are behind.
fn tell_all(node: &Node, status: &Status, remote: &[u64], added: u64) {
    let own = status.members.get(&status.node_id);
    let site = own.map(|member| member.peer.site.clone()).unwrap_or_default();
    let last_log_index = status.last_log_index;
    for &id in remote.iter().filter(|id| **id != status.node_id) {
        let has = status.members.get(&id).and_then(|member| member.match_index).unwrap_or(0);
        let missing = node.lack(has, last_log_index).writes;
        tell(node, id, &Told { site: site.clone(), last_log_index, missing, added });
    }
}

async fn propose(node: &Node, command: Command) {
    if let Err(error) = node.propose(command).await {
        tracing::info!(%error, "not written, trying again soon");
    }
}

/// What a leader has decided on what it saw: one that was frozen since must not change what its successor relies on.
fn decided(term: u64, command: Command) -> Command {
    Command::InTerm { term, command: Box::new(command) }
}

/// What a leader remembers between two looks.
#[derive(Debug, Default)]
struct Seen {
    /// The list and the members there are for it, and the end of the log when both were first seen: who has that, has all
    /// that was committed before.
    began: Option<([Vec<u64>; 2], u64)>,
    /// Since when the other site confirms nothing.
    silent: Option<Instant>,
    /// The end of the log at the last look.
    end: Option<u64>,
}

impl Seen {
    fn next_list(&mut self, list: &[u64], remote: &[u64], status: &Status) -> Option<Vec<u64>> {
        let now = [list.to_vec(), remote.to_vec()];
        if self.began.as_ref().is_none_or(|(known, _)| *known != now) {
            self.began = Some((now, status.last_log_index));
        }
        let began = self.began.as_ref().map_or(u64::MAX, |(_, index)| *index);
        let has_all = |id| {
            let member = status.members.get(&id);
            id == status.node_id
                || member.and_then(|member| member.match_index).is_some_and(|has| has >= began)
        };
        next_list(list, remote, has_all)
    }

    /// The other site has confirmed nothing for as long as a write waits.
    fn is_silent(&mut self, confirms: bool, now: Instant) -> bool {
        if confirms {
            self.silent = None;
            return false;
        }
        now.duration_since(*self.silent.get_or_insert(now)) >= PATIENCE
    }
}

/// As many of the list answer as have to have a write, and somebody outside this member's site does.
fn confirms(list: &[u64], status: &Status, election_timeout: Duration) -> bool {
    let answers = |id: u64| {
        let ago = status.members.get(&id).and_then(|member| member.acknowledged_ago);
        id == status.node_id || ago.is_some_and(|ago| ago < election_timeout)
    };
    let there = list.iter().filter(|id| answers(**id)).count();
    let others = elsewhere(status.node_id, &standing(status));
    list.is_empty() || there >= needed(list.len()) && others.into_iter().any(answers)
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

    #[test]
    fn a_site_confirms_while_most_of_it_answers_and_home_does() {
        let second = Duration::from_secs(1);
        let status = |node_id, silent_s: [Option<u64>; 4]| {
            let member = |(id, silent): (u64, Option<u64>)| {
                let site = if id == 4 { "home" } else { "away" }.to_owned();
                let peer = Peer { site, ..Peer::default() };
                let acknowledged_ago = silent.map(Duration::from_secs);
                (id, MemberStatus { peer, acknowledged_ago, ..MemberStatus::default() })
            };
            let members = (1..).zip(silent_s).map(member).collect();
            Status { node_id, members, ..Status::default() }
        };
        let confirms =
            |node_id, silent_s| super::confirms(&[1, 2, 3], &status(node_id, silent_s), second);
        assert!(confirms(4, [Some(0), Some(0), None, None]), "two of three are enough");
        assert!(!confirms(4, [Some(0), Some(5), None, None]));
        assert!(!confirms(1, [None, Some(0), Some(0), None]), "all that is left is one site");
        assert!(confirms(1, [None, Some(0), None, Some(0)]));
    }

    #[test]
    fn silence_counts_after_the_time_that_writes_wait() {
        let (mut seen, start) = (Seen::default(), Instant::now());
        let mut look = |confirms, at_s| seen.is_silent(confirms, start + Duration::from_secs(at_s));
        assert!(!look(true, 0) && !look(false, 1) && look(false, 5));
        assert!(!look(true, 6), "it is back");
        assert!(!look(false, 7), "its time begins anew");
    }
}
