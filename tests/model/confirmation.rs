//! Confirmation of `site` writes within one epoch, and the fence and seed that must preserve them.
//!
//! The first site is abstracted to what Raft guarantees: a new leader starts from any earlier log
//! that has the committed entries, and only the newest leader commits. Deposed leaders keep
//! replicating and confirming. Remote members are explicit.
//!
//! A fenced member is one that receives no more entries, which the model allows at any time. So
//! [`Action::Promote`] can read all fenced members in one step, and still covers the writes that
//! the first site confirms during and after the fence.

mod tests;

use stateright::{Model, Property};
use tripod::centers::{protocol::MemberReport, rules::durability::next_ack_set};

use crate::{
    check::Checkable,
    members::{Id, Members},
    reports,
};

const NO_SITE_WRITE_LOST: &str = "the seed has every acknowledged site write";
const VOTERS_CAN_FOLLOW: &str = "the seed has every entry that a new voter has applied";
const PROMOTED_WITHOUT_MEMBER: &str = "a site write is promoted without some remote member";
const SURVIVOR_IS_SEED: &str = "a first-site survivor is the seed";
const QUORUM_WRITE_LOST: &str = "a promotion loses a committed write that was not confirmed";
const MEMBER_LEFT_OUT: &str = "a fenced member does not become a voter";
const FIGURE_8: &str = "a remote log ends in a later term than a committed entry that it lacks";
const ACK_SET_CHANGED_TWICE: &str = "a write is confirmed after two changes of the ack set";
const WIPED_MEMBER_COUNTS: &str = "a member has caught up after losing its disk";

/// The ID of the first-site member that may survive.
const SURVIVOR: Id = 7;

/// A safety rule that a test can remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A confirmation needs a majority of the ack set, not just one member.
    ConfirmOnMajority,
    /// A confirmation waits for an index at or after the leader's first entry of its own term.
    ConfirmInOwnTerm,
    /// The ack set changes by one member at a time.
    ChangeOneMember,
    /// The ack set changes only once the leader has applied every earlier change in its log.
    ChangeAfterApply,
    /// The ack set changes only once a majority of it has the entry that made it current.
    ChangeAfterReplication,
    /// A member that was removed from the cluster never answers a fence. This rule is up to the
    /// operator.
    RetireRemovedMembers,
    /// The fence needs a majority of the ack set, not only of the remote members.
    FenceAckSet,
    /// The fence also covers the ack sets in unapplied entries.
    FenceLogTail,
    /// The fence needs every remote member unless one has applied an ack set.
    FenceAllWithoutAckSet,
    /// A member that lost its disk counts only once it has caught up.
    CountOnlyCaughtUp,
    /// Logs are compared by last term before length.
    SeedByTerm,
    /// The new epoch keeps the seed's unapplied entries.
    KeepLogTail,
    /// A member keeps its data only if the seed has everything that it has applied.
    SeedHasApplied,
}

/// The bounds of one check.
#[derive(Clone, Debug)]
struct Confirmation {
    remote: Members,
    /// The ack set at the start, which every member has applied. May be empty.
    ack_set: Members,
    /// The remote memberships toward which a leader may move the ack set.
    targets: Vec<Members>,
    terms_max: usize,
    writes_max: u8,
    changes_max: u8,
    wipes_max: u8,
    has_survivor: bool,
    without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Payload {
    /// A leader's first entry.
    Blank,
    Write,
    /// A change of the ack set. An entry is a batch, so it also stands for a write.
    AckSet(Members),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    payload: Payload,
}

/// Indexes start at 1, so an index is also the length of the log up to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    log: Vec<Entry>,
    applied: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Leader {
    replica: Replica,
    /// The index of its first entry, or 0 for the first leader, whose entry precedes the model.
    first_index: usize,
    commit_index: usize,
    match_index: [u8; 5],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Remote {
    replica: Replica,
    term: u8,
    is_catching_up: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Cluster {
    /// The leader of each term, starting with term 0.
    leaders: Vec<Leader>,
    remotes: Vec<Remote>,
    /// The highest index of a write that was acknowledged with `site` durability.
    confirmed: usize,
    /// Members that were removed and shut down for good.
    retired: Members,
    writes: u8,
    changes: u8,
    wipes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    Running(Cluster),
    Promoted(Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Outcome {
    can_voters_follow: bool,
    does_everyone_vote: bool,
    has_site_writes: bool,
    has_quorum_writes: bool,
    is_any_confirmed: bool,
    is_everyone_fenced: bool,
    is_survivor_seed: bool,
}

/// A prefix of the log of the leader of `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Prefix {
    term: u8,
    len: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Elect(Prefix),
    Write { term: u8 },
    ChangeAckSet { term: u8, next: Members, retire: Members },
    Replicate { term: u8, to: Id },
    Apply { term: u8 },
    Wipe(Id),
    Promote { fenced: Members, survivor: Option<Prefix> },
}

fn common_prefix(left: &[Entry], right: &[Entry]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

/// Returns the ack set changes in `log`, with their indexes.
fn changes(log: &[Entry]) -> impl DoubleEndedIterator<Item = (usize, Members)> {
    log.iter().enumerate().filter_map(|(offset, entry)| match entry.payload {
        Payload::AckSet(members) => Some((offset + 1, members)),
        Payload::Blank | Payload::Write => None,
    })
}

/// Returns the index of the last entry in `log` that carries a write.
fn last_write(log: &[Entry]) -> usize {
    log.iter().rposition(|entry| entry.payload != Payload::Blank).map_or(0, |offset| offset + 1)
}

impl Leader {
    /// Returns the members of `set` that have acknowledged `index`.
    fn holders(&self, set: Members, index: usize) -> Members {
        set.filter(|id| usize::from(self.match_index[id]) >= index)
    }
}

impl Cluster {
    fn newest_term(&self) -> u8 {
        u8::try_from(self.leaders.len() - 1).expect("terms are bounded")
    }

    fn committed(&self) -> &[Entry] {
        let newest = &self.leaders[self.leaders.len() - 1];
        &newest.replica.log[..newest.commit_index]
    }

    /// Returns every log that a first-site member can have, once each.
    fn prefixes(&self) -> impl Iterator<Item = Prefix> {
        (0..).zip(&self.leaders).flat_map(|(term, leader)| {
            (leader.first_index..=leader.replica.log.len()).map(move |len| Prefix { term, len })
        })
    }

    fn log(&self, prefix: Prefix) -> &[Entry] {
        &self.leaders[usize::from(prefix.term)].replica.log[..prefix.len]
    }

    fn elect(&mut self, prefix: Prefix) {
        let blank = Entry { term: self.newest_term() + 1, payload: Payload::Blank };
        let log = [self.log(prefix), &[blank]].concat();
        let commit_index = self.committed().len();
        // The new leader may not have applied the last committed entry yet.
        let replica = Replica { log, applied: commit_index.saturating_sub(1) };
        let first_index = prefix.len + 1;
        self.leaders.push(Leader { replica, first_index, commit_index, ..Leader::default() });
    }

    fn append(&mut self, term: u8, payload: Payload) {
        self.leaders[usize::from(term)].replica.log.push(Entry { term, payload });
    }

    /// Sends one entry, or a heartbeat, and receives the response.
    fn replicate(&mut self, term: u8, to: Id) {
        let is_newest = term == self.newest_term();
        let (leader, remote) = (&mut self.leaders[usize::from(term)], &mut self.remotes[to]);
        let (log, replica) = (&leader.replica.log, &mut remote.replica);
        let common = common_prefix(log, &replica.log);
        let matched = log.len().min(common + 1);
        if matched > common {
            replica.log = log[..matched].to_vec();
        }
        replica.applied = replica.applied.max(matched.min(leader.commit_index));
        leader.match_index[to] = u8::try_from(matched).expect("logs are bounded");
        remote.term = term;
        // A member starts to serve after a quorum round, which only the newest leader completes.
        if is_newest && replica.applied >= leader.commit_index.max(leader.first_index) {
            remote.is_catching_up = false;
        }
    }

    /// Applies one entry, after committing it if necessary.
    fn apply(&mut self, term: u8) {
        let leader = &mut self.leaders[usize::from(term)];
        leader.replica.applied += 1;
        if leader.replica.applied > leader.commit_index {
            leader.commit_index = leader.replica.applied.max(leader.first_index);
        }
    }
}

impl Confirmation {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn running(&self, cluster: &Cluster) -> Members {
        self.remote.filter(|id| !cluster.retired.contains(id))
    }

    fn applied_ack_set(&self, replica: &Replica) -> Members {
        changes(&replica.log[..replica.applied]).next_back().map_or(self.ack_set, |(_, set)| set)
    }

    /// Acknowledges every write that some leader may confirm.
    fn confirm(&self, cluster: &mut Cluster) {
        for leader in &cluster.leaders {
            let set = self.applied_ack_set(&leader.replica);
            let floor = if self.has(Rule::ConfirmInOwnTerm) { leader.first_index } else { 0 };
            for index in cluster.confirmed + 1..=leader.replica.applied {
                let holders = leader.holders(set, index.max(floor));
                let is_enough = holders.is_majority_of(set)
                    || !self.has(Rule::ConfirmOnMajority) && !holders.is_empty();
                if is_enough && leader.replica.log[index - 1].payload != Payload::Blank {
                    cluster.confirmed = index;
                }
            }
        }
    }

    /// Returns the ack set that `leader` may propose to move toward `target`.
    fn next_ack_set(&self, leader: &Leader, target: Members) -> Option<Members> {
        let Replica { log, applied } = &leader.replica;
        let last_change = changes(log).next_back().map_or(0, |(index, _)| index);
        let baseline = last_change.max(leader.first_index);
        if self.has(Rule::ChangeAfterApply) && *applied < baseline {
            return None;
        }
        let current = self.applied_ack_set(&leader.replica);
        let caught_up = leader.holders(self.remote, baseline);
        if !self.has(Rule::ChangeOneMember) {
            return (target != current && caught_up.is_majority_of(target)).then_some(target);
        }
        let caught_up =
            if self.has(Rule::ChangeAfterReplication) { caught_up } else { self.remote };
        let caught_up = caught_up.to_ids();
        let is_caught_up = |id| caught_up.contains(&id);
        let next = next_ack_set(&current.to_ids(), &target.to_ids(), 0, is_caught_up);
        next.map(Members::from_ids)
    }

    fn leader_actions(&self, cluster: &Cluster, term: u8, actions: &mut Vec<Action>) {
        let leader = &cluster.leaders[usize::from(term)];
        let is_newest = term == cluster.newest_term();
        // Entries that a deposed leader appends could as well have been appended earlier.
        if is_newest && cluster.writes < self.writes_max {
            actions.push(Action::Write { term });
        }
        if cluster.changes < self.changes_max {
            let current = self.applied_ack_set(&leader.replica);
            for &target in &self.targets {
                let Some(next) = self.next_ack_set(leader, target) else { continue };
                let retire = current
                    .filter(|id| !target.contains(id) && self.has(Rule::RetireRemovedMembers));
                actions.push(Action::ChangeAckSet { term, next, retire });
            }
        }
        let limit = if is_newest { leader.replica.log.len() } else { leader.commit_index };
        if leader.replica.applied < limit {
            actions.push(Action::Apply { term });
        }
        let followers = self.running(cluster).filter(|id| cluster.remotes[id].term <= term);
        actions.extend(followers.iter().map(|to| Action::Replicate { term, to }));
    }

    /// Returns the report of a fenced member, without whatever the removed rule would look at.
    fn report(&self, cluster: &Cluster, id: Id, replica: &Replica) -> MemberReport {
        let Replica { log, applied } = replica;
        let terms = log.iter().map(|entry| if self.has(Rule::SeedByTerm) { entry.term } else { 0 });
        let mut summary = reports::summarize(terms, *applied);
        let ack_set = Some(self.applied_ack_set(replica)).filter(|set| !set.is_empty());
        let tail = changes(&log[*applied..]).filter(|_| self.has(Rule::FenceLogTail));
        let sets = ack_set.into_iter().chain(tail.map(|(_, set)| set));
        summary.ack_sets = sets.map(Members::to_ids).collect();
        summary.is_ack_set_applied = ack_set.is_some();
        match self.without {
            Some(Rule::FenceAckSet) => summary.ack_sets.clear(),
            Some(Rule::FenceAllWithoutAckSet) => {
                summary.is_ack_set_applied = !summary.ack_sets.is_empty();
            }
            Some(Rule::SeedHasApplied) => summary.committed = Default::default(),
            _ => {}
        }
        let is_catching_up = cluster.remotes.get(id).is_some_and(|remote| remote.is_catching_up);
        let has_data = !is_catching_up || !self.has(Rule::CountOnlyCaughtUp);
        MemberReport { has_data, log: Some(summary), ..reports::report(id, id != SURVIVOR) }
    }

    fn promote(&self, cluster: &Cluster, fenced: Members, log: Option<Prefix>) -> Option<Outcome> {
        let survivor = log.map(|prefix| {
            let log = cluster.log(prefix);
            Replica { log: log.to_vec(), applied: common_prefix(log, cluster.committed()) }
        });
        let replica =
            |id: Id| cluster.remotes.get(id).map(|remote| &remote.replica).or(survivor.as_ref());
        let report = |id| Some(self.report(cluster, id, replica(id)?));
        let members: Vec<_> = fenced.with(SURVIVOR).iter().filter_map(report).collect();
        let decision = reports::promote(reports::sites(self.remote.len()), 1, &members)?;
        let voters = Members::from_ids(decision.voters.iter().map(|voter| voter.id));
        let seed_id = Id::try_from(decision.seed).ok()?;
        let seed = replica(seed_id)?;
        let kept = if self.has(Rule::KeepLogTail) { seed.log.len() } else { seed.applied };
        let kept = common_prefix(&seed.log[..kept], cluster.committed());
        let can_follow = |voter: &Replica| seed.log.starts_with(&voter.log[..voter.applied]);
        Some(Outcome {
            can_voters_follow: voters.iter().filter_map(replica).all(can_follow),
            does_everyone_vote: fenced.iter().all(|id| voters.contains(id)),
            has_site_writes: kept >= cluster.confirmed,
            has_quorum_writes: kept >= last_write(cluster.committed()),
            is_any_confirmed: cluster.confirmed > 0,
            is_everyone_fenced: fenced == self.remote,
            is_survivor_seed: seed_id == SURVIVOR,
        })
    }
}

impl State {
    fn outcome(&self) -> Option<Outcome> {
        if let Self::Promoted(outcome) = self { Some(*outcome) } else { None }
    }

    fn is_running_and(&self, condition: impl Fn(&Cluster) -> bool) -> bool {
        matches!(self, Self::Running(cluster) if condition(cluster))
    }
}

fn is_figure_8(cluster: &Cluster) -> bool {
    cluster.remotes.iter().any(|remote| {
        let (log, committed) = (&remote.replica.log, cluster.committed());
        let missing = committed.get(common_prefix(log, committed));
        missing.zip(log.last()).is_some_and(|(missing, last)| last.term > missing.term)
    })
}

impl Checkable for Confirmation {}

impl Model for Confirmation {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let remotes = vec![Remote::default(); self.remote.len()];
        let leaders = vec![Leader::default()];
        vec![State::Running(Cluster { leaders, remotes, ..Cluster::default() })]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let State::Running(cluster) = state else { return };
        for term in 0..=cluster.newest_term() {
            self.leader_actions(cluster, term, actions);
        }
        if cluster.leaders.len() < self.terms_max {
            let can_win = |prefix: &Prefix| cluster.log(*prefix).starts_with(cluster.committed());
            actions.extend(cluster.prefixes().filter(can_win).map(Action::Elect));
        }
        if cluster.wipes < self.wipes_max {
            actions.extend(self.remote.iter().map(Action::Wipe));
        }
        // The real rules refuse smaller sets; skipping them here only saves time.
        let majorities =
            self.running(cluster).subsets().filter(|set| set.is_majority_of(self.remote));
        for fenced in majorities {
            let survivors = cluster.prefixes().filter(|_| self.has_survivor).map(Some);
            actions.extend(
                survivors.chain([None]).map(|survivor| Action::Promote { fenced, survivor }),
            );
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let State::Running(cluster) = state else { return None };
        if let Action::Promote { fenced, survivor } = action {
            return self.promote(cluster, fenced, survivor).map(State::Promoted);
        }
        let mut cluster = cluster.clone();
        match action {
            Action::Elect(prefix) => cluster.elect(prefix),
            Action::Write { term } => {
                cluster.writes += 1;
                cluster.append(term, Payload::Write);
            }
            Action::ChangeAckSet { term, next, retire } => {
                cluster.retired = cluster.retired.iter().chain(retire.iter()).collect();
                cluster.changes += 1;
                cluster.append(term, Payload::AckSet(next));
            }
            Action::Replicate { term, to } => cluster.replicate(term, to),
            Action::Apply { term } => cluster.apply(term),
            Action::Wipe(id) => {
                cluster.wipes += 1;
                cluster.remotes[id] = Remote { is_catching_up: true, ..Remote::default() };
            }
            Action::Promote { .. } => return None,
        }
        self.confirm(&mut cluster);
        Some(State::Running(cluster))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NO_SITE_WRITE_LOST, |_, state| {
                state.outcome().is_none_or(|outcome| outcome.has_site_writes)
            }),
            Property::<Self>::always(VOTERS_CAN_FOLLOW, |_, state| {
                state.outcome().is_none_or(|outcome| outcome.can_voters_follow)
            }),
            Property::<Self>::sometimes(MEMBER_LEFT_OUT, |_, state| {
                state.outcome().is_some_and(|outcome| !outcome.does_everyone_vote)
            }),
            Property::<Self>::sometimes(PROMOTED_WITHOUT_MEMBER, |_, state| {
                state
                    .outcome()
                    .is_some_and(|outcome| outcome.is_any_confirmed && !outcome.is_everyone_fenced)
            }),
            Property::<Self>::sometimes(SURVIVOR_IS_SEED, |_, state| {
                state.outcome().is_some_and(|outcome| outcome.is_survivor_seed)
            }),
            Property::<Self>::sometimes(QUORUM_WRITE_LOST, |_, state| {
                state.outcome().is_some_and(|outcome| !outcome.has_quorum_writes)
            }),
            Property::<Self>::sometimes(FIGURE_8, |_, state| state.is_running_and(is_figure_8)),
            Property::<Self>::sometimes(ACK_SET_CHANGED_TWICE, |_, state| {
                state.is_running_and(|cluster| {
                    changes(&cluster.committed()[..cluster.confirmed]).count() >= 2
                })
            }),
            Property::<Self>::sometimes(WIPED_MEMBER_COUNTS, |_, state| {
                state.is_running_and(|cluster| {
                    let is_caught_up = |remote: &Remote| !remote.is_catching_up;
                    cluster.wipes > 0 && cluster.remotes.iter().all(is_caught_up)
                })
            }),
        ]
    }
}
