//! The members and clusters of the promotion model, and Raft within each cluster.

use std::sync::Arc;

use tripod::centers::{
    protocol::{Decision, MemberReport},
    rules::promotion::Promise,
};
use tripod_raft::LogSummary;

use crate::{
    members::{Id, Members},
    reports,
};

/// The remote members are on machines 0 to 2.
pub(super) const REMOTE_MEMBERS: usize = 3;
/// The machine of the first-site member that may survive.
pub(super) const SURVIVOR: Id = 3;
/// A member that rejoins adds this to its machine's number to get its new ID.
const NEW_ID_OFFSET: Id = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Payload {
    Blank,
    Write,
    Promote { epoch: u64 },
    AckSet(Members),
    Failback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    term: u8,
    /// The cluster that created it. Raft cannot see this, and matches entries by term alone.
    cluster: usize,
    payload: Payload,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    pub(super) id: Id,
    pub(super) promise: Promise,
    /// `None` after the loss of its disk.
    pub(super) cluster: Option<usize>,
    pub(super) has_data: bool,
    pub(super) term: u8,
    pub(super) log: Vec<Entry>,
    /// The state machine. Unlike the log, it cannot be truncated.
    pub(super) applied: Vec<Entry>,
}

/// The original cluster, or one that a decision describes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Cluster {
    pub(super) decision: Option<Arc<Decision>>,
    /// The machines with data that have accepted the decision.
    pub(super) acceptors: Members,
    /// The leader's log. Empty until the seed is activated.
    pub(super) log: Vec<Entry>,
    pub(super) term: u8,
    /// By member ID.
    pub(super) match_index: [u8; 8],
    /// The index of the last write that this cluster acknowledged with `site` durability.
    pub(super) confirmed: usize,
    /// The length of the log when the fence of a later epoch was complete.
    pub(super) fenced_at: Option<usize>,
}

/// States share the members and clusters that a step leaves unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) members: [Arc<Member>; 4],
    pub(super) clusters: Vec<Arc<Cluster>>,
    pub(super) writes: u8,
    pub(super) elections: u8,
    pub(super) wipes: u8,
    pub(super) rejoins: u8,
}

/// Summarizes `log`, of which `applied` entries are applied.
fn summarize(log: &[Entry], applied: usize) -> LogSummary {
    let mut summary = reports::summarize(log.iter().map(|entry| entry.term), applied);
    summary.ack_sets.push(Members::first(REMOTE_MEMBERS).to_ids());
    summary.is_ack_set_applied = true;
    for (offset, entry) in log.iter().enumerate() {
        match entry.payload {
            Payload::Promote { epoch } => {
                (summary.epoch, summary.is_promoted) = (epoch, true);
                (summary.ack_sets, summary.is_ack_set_applied) = (Vec::new(), false);
            }
            Payload::AckSet(ids) => {
                summary.ack_sets.push(ids.to_ids());
                summary.is_ack_set_applied = offset < applied;
            }
            Payload::Failback => summary.is_promoted = false,
            Payload::Blank | Payload::Write => {}
        }
    }
    summary
}

fn narrow(number: impl TryInto<u8>) -> u8 {
    number.try_into().ok().expect("terms and indexes are bounded")
}

impl Member {
    pub(super) fn report(&self, machine: Id) -> MemberReport {
        let Promise { epoch, fenced_epoch, newest_epoch, decision } = self.promise.clone();
        let report = reports::report(self.id, machine != SURVIVOR);
        MemberReport {
            has_data: self.has_data,
            epoch,
            fenced_epoch,
            newest_epoch,
            decision,
            ..report
        }
    }

    pub(super) fn summarize(&self) -> LogSummary {
        LogSummary { term: self.term.into(), ..summarize(&self.log, self.applied.len()) }
    }

    /// Returns whether the member's log is still the one that `decision` was based on.
    pub(super) fn fits(&self, decision: &Decision) -> bool {
        let is_seed = self.id as u64 == decision.seed;
        self.has_data
            && u64::from(self.term) < decision.term
            && (!is_seed || self.summarize().last == decision.fork)
    }
}

impl Cluster {
    pub(super) fn epoch(&self) -> u64 {
        self.decision.as_ref().map_or(0, |decision| decision.epoch)
    }

    pub(super) fn voters(&self) -> Members {
        let voters = self.decision.iter().flat_map(|decision| &decision.voters);
        Members::from_ids(voters.map(|voter| voter.id))
    }

    pub(super) fn is_chosen(&self) -> bool {
        self.acceptors.is_majority_of(Members::first(REMOTE_MEMBERS))
    }

    pub(super) fn is_started(&self) -> bool {
        self.decision.is_none() || !self.log.is_empty()
    }

    /// Returns whether the promotion is committed. From then on, the leader is assumed to commit
    /// without any remote member, as it can once the first site has rejoined.
    pub(super) fn is_established(&self) -> bool {
        self.decision.as_ref().is_none_or(|decision| {
            self.holders(self.voters(), narrow(decision.fork.index + 1).into())
                .is_majority_of(self.voters())
        })
    }

    /// Returns the payloads of this epoch, newest first.
    fn payloads(&self) -> impl Iterator<Item = Payload> {
        let payloads = self.log.iter().rev().map(|entry| entry.payload);
        payloads.take_while(|payload| !matches!(payload, Payload::Promote { .. }))
    }

    /// Returns the entries up to and including this epoch's promotion.
    pub(super) fn log_up_to_promotion(&self) -> &[Entry] {
        &self.log[..self.log.len() - self.payloads().count()]
    }

    pub(super) fn is_promoted(&self) -> bool {
        self.decision.is_some() && !self.payloads().any(|payload| payload == Payload::Failback)
    }

    pub(super) fn ack_set(&self) -> Members {
        if self.decision.is_none() {
            return Members::first(REMOTE_MEMBERS);
        }
        let ids = |payload| if let Payload::AckSet(ids) = payload { Some(ids) } else { None };
        self.payloads().find_map(ids).unwrap_or_default()
    }

    fn holders(&self, ids: Members, index: usize) -> Members {
        ids.filter(|id| usize::from(self.match_index[id]) >= index)
    }

    /// Acknowledges the writes of this epoch that a majority of the ack set has.
    fn confirm(&mut self) {
        let (ack_set, first) = (self.ack_set(), self.log_up_to_promotion().len() + 1);
        for index in first.max(self.confirmed + 1)..=self.log.len() {
            if self.log[index - 1].payload == Payload::Write
                && self.holders(ack_set, index).is_majority_of(ack_set)
            {
                self.confirmed = index;
            }
        }
    }
}

impl State {
    pub(super) fn new() -> Self {
        let member =
            |id| Arc::new(Member { id, cluster: Some(0), has_data: true, ..Member::default() });
        Self {
            members: std::array::from_fn(member),
            clusters: vec![Arc::default()],
            ..Self::default()
        }
    }

    pub(super) fn member_mut(&mut self, machine: Id) -> &mut Member {
        Arc::make_mut(&mut self.members[machine])
    }

    pub(super) fn cluster_mut(&mut self, cluster: usize) -> &mut Cluster {
        Arc::make_mut(&mut self.clusters[cluster])
    }

    /// Returns the pairs of started clusters, each with the lower epoch first.
    pub(super) fn started_pairs(&self) -> impl Iterator<Item = (&Cluster, &Cluster)> {
        let started = || self.clusters.iter().filter(|cluster| cluster.is_started());
        let pairs = started().flat_map(move |old| started().map(move |new| (old, new)));
        let pairs = pairs.filter(|(old, new)| !Arc::ptr_eq(old, new) && old.epoch() <= new.epoch());
        pairs.map(|(old, new)| (&**old, &**new))
    }

    pub(super) fn append(&mut self, cluster: usize, payload: Payload) {
        let leader = self.cluster_mut(cluster);
        leader.log.push(Entry { term: leader.term, cluster, payload });
    }

    /// Elects a new leader after a few failed attempts.
    pub(super) fn elect(&mut self, cluster: usize) {
        self.elections += 1;
        self.cluster_mut(cluster).term += 2;
        self.append(cluster, Payload::Blank);
    }

    /// Sends one entry, or a heartbeat, and receives the response.
    pub(super) fn replicate(&mut self, cluster: usize, to: Id) {
        let (leader, member) =
            (Arc::make_mut(&mut self.clusters[cluster]), Arc::make_mut(&mut self.members[to]));
        let mut pairs = leader.log.iter().zip(&member.log);
        let common = pairs.rposition(|(a, b)| a.term == b.term).map_or(0, |offset| offset + 1);
        let matched = leader.log.len().min(common + 1);
        if matched > common {
            member.log.truncate(common);
            member.log.push(leader.log[common]);
        }
        member.term = leader.term;
        leader.match_index[member.id] = leader.match_index[member.id].max(narrow(matched));
        leader.confirm();
        if !leader.is_established() {
            return;
        }
        let unapplied = member.log.get(member.applied.len()..matched).unwrap_or_default();
        member.applied.extend_from_slice(unapplied);
        if matched == leader.log.len() {
            // The member serves.
            member.has_data = true;
            member.promise.decision.take_if(|decision| decision.epoch <= leader.epoch());
        }
    }

    /// Moves a voter into `cluster`. The seed appends the promotion and leads.
    pub(super) fn enter(&mut self, machine: Id, cluster: usize, promise: Promise) {
        let Some(decision) = self.clusters[cluster].decision.clone() else { return };
        let term = narrow(decision.term);
        let member = self.member_mut(machine);
        (member.promise, member.cluster, member.term) = (promise, Some(cluster), term);
        if member.id as u64 == decision.seed {
            let payload = Payload::Promote { epoch: decision.epoch };
            member.log.push(Entry { term, cluster, payload });
            let (id, log) = (member.id, member.log.clone());
            let leader = self.cluster_mut(cluster);
            leader.match_index[id] = narrow(log.len());
            (leader.term, leader.log) = (term, log);
        }
    }

    /// Starts a rival of the member's cluster, if the members that lack its promotion are a
    /// majority of the voters in their logs.
    pub(super) fn campaign(&mut self, machine: Id) -> Option<()> {
        let candidate = &self.members[machine];
        let cluster = candidate.cluster?;
        let is_promotion = |entry: &&Entry| matches!(entry.payload, Payload::Promote { .. });
        let previous = candidate.log.iter().rfind(is_promotion)?.cluster;
        let grants =
            |member: &&Arc<Member>| member.cluster == Some(cluster) && member.log == candidate.log;
        let votes: Members = self.members.iter().filter(grants).map(|member| member.id).collect();
        if previous == cluster || !votes.is_majority_of(self.clusters[previous].voters()) {
            return None;
        }
        let decision = self.clusters[cluster].decision.clone();
        self.clusters.push(Arc::new(Cluster {
            decision,
            log: candidate.log.clone(),
            ..Cluster::default()
        }));
        self.member_mut(machine).cluster = Some(self.clusters.len() - 1);
        Some(())
    }

    /// Sets a member's data aside, and adds it to `cluster` as a learner with a new ID.
    pub(super) fn rejoin(&mut self, cluster: usize, machine: Id) -> Option<()> {
        let epoch = self.clusters[cluster].epoch();
        let member = self.member_mut(machine);
        let mut promise = member.promise.clone();
        promise.learn(epoch);
        promise.rejoin(epoch, member.cluster.is_none()).ok()?;
        let id = machine + NEW_ID_OFFSET;
        *member = Member { id, promise, cluster: Some(cluster), ..Member::default() };
        self.rejoins += 1;
        Some(())
    }
}
