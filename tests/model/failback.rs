//! The divergence report, and the return of the first site's members.
//!
//! The old epoch runs Raft on explicit voters, because the report depends on which of them hold a
//! committed write. It keeps running after the promotion until its members are fenced, one by one.
//! `failback` keeps no state of its own, so a repeated [`Action::Report`] is a run after a kill.

use stateright::{Model, Property};

use crate::{
    check::Checkable,
    members::{Id, Members},
};

const LOST_WRITES_REPORTED: &str = "the report lists every lost write, or says it is incomplete";
const NO_LOST_WRITE_SERVED: &str = "no member of the new epoch serves a write that it lacks";
const MEMBERS_AGREE: &str = "all members have the same data after failback";
const COMPLETE_REPORT: &str = "failback completes with a complete report of a lost write";
const INCOMPLETE_REPORT: &str = "an incomplete report misses a lost write";
const SEED_TAIL_REPLACED: &str = "the old epoch commits another write at a revision of the seed";

/// Members 0 to 2 are in the first site.
const FIRST_SITE: usize = 3;
/// The remote member whose log is promoted.
const SEED: Id = 3;

/// A safety rule that a test can remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Only fenced members are read.
    ReadFencedMembers,
    /// The most up-to-date log is read.
    ReadMostAdvanced,
    /// Its unapplied entries are replayed.
    ReplayLogTail,
    /// Unless that log matches the seed's, the report starts at the seed's applied revision.
    ForkByLogId,
    /// The report is incomplete without a majority of the old voters.
    NeedMajority,
    /// The report is incomplete if the old epoch compacted past the fork.
    FlagCompaction,
    /// A member sets its data aside before it rejoins.
    SetDataAside,
    /// Failback completes only if all hashes are equal.
    CompareHashes,
}

/// The bounds of one check.
#[derive(Clone, Debug)]
struct Failback {
    voters: Members,
    term_max: u8,
    writes_max: u8,
    /// Lost disks, compactions and corrupt copies, together.
    faults_max: u8,
    /// Whether to go on after the report.
    has_rejoin: bool,
    without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    /// The number of the write, or `None` for a leader's first entry.
    write: Option<Id>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    /// The old epoch's log, which stays readable after the member has rejoined.
    log: Vec<Entry>,
    applied: usize,
    term: u8,
    is_leader: bool,
    is_fenced: bool,
    is_wiped: bool,
    /// Whether the history of the applied writes is gone.
    is_compacted: bool,
    /// The writes that it serves in the new epoch, once it has rejoined.
    rejoined: Option<Members>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Report {
    writes: Members,
    is_complete: bool,
}

/// Sets of writes are [`Members`] of write numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    members: [Member; 4],
    acknowledged: Members,
    report: Option<Report>,
    is_complete: bool,
    writes: u8,
    faults: u8,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Elect {
        candidate: Id,
        voter: Id,
    },
    Write {
        leader: Id,
    },
    Replicate {
        leader: Id,
        to: Id,
    },
    /// Fencing the seed is the promotion.
    Fence(Id),
    Wipe(Id),
    Compact(Id),
    Report,
    Rejoin {
        member: Id,
        is_corrupt: bool,
    },
    Complete,
}

/// Returns the writes of `log` in revision order.
fn writes(log: &[Entry]) -> impl Iterator<Item = Id> {
    log.iter().filter_map(|entry| entry.write)
}

impl Member {
    fn last(&self) -> (u8, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    fn revision(&self) -> usize {
        writes(&self.log[..self.applied]).count()
    }
}

impl State {
    fn is_promoted(&self) -> bool {
        self.members[SEED].is_fenced
    }

    fn promoted_writes(&self) -> Members {
        writes(&self.members[SEED].log).collect()
    }

    fn lost_writes(&self) -> Members {
        let promoted = self.promoted_writes();
        self.acknowledged.filter(|write| self.is_promoted() && !promoted.contains(write))
    }

    fn lists_lost_writes(&self, report: Report) -> bool {
        self.lost_writes().iter().all(|write| report.writes.contains(write))
    }

    fn elect(&mut self, candidate: Id, voter: Id, term: u8) {
        (self.members[voter].term, self.members[voter].is_leader) = (term, false);
        let leader = &mut self.members[candidate];
        (leader.term, leader.is_leader) = (term, true);
        leader.log.push(Entry { term, write: None });
    }

    /// Sends the whole log. With three voters, the leader and any other one are a quorum.
    fn replicate(&mut self, leader: Id, to: Id, is_voter: bool) {
        let Member { log, applied, term, .. } = self.members[leader].clone();
        if is_voter {
            self.members[leader].applied = log.len();
            self.acknowledged = self.acknowledged.iter().chain(writes(&log)).collect();
        }
        let follower = &mut self.members[to];
        (follower.term, follower.is_leader) = (term, false);
        (follower.log, follower.applied) = (log, applied.max(follower.applied));
    }
}

impl Failback {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn report(&self, state: &State) -> Report {
        let is_source = |id: Id| {
            let member = &state.members[id];
            !member.is_wiped && (member.is_fenced || !self.has(Rule::ReadFencedMembers))
        };
        let sources = Members::first(FIRST_SITE).filter(is_source);
        let has_majority = sources.with(SEED).is_majority_of(self.voters);
        let mut is_complete = has_majority || !self.has(Rule::NeedMajority);
        let rank = |member: &&Member| self.has(Rule::ReadMostAdvanced).then(|| member.last());
        let Some(source) = sources.iter().map(|id| &state.members[id]).max_by_key(rank) else {
            return Report { writes: Members::default(), is_complete: false };
        };
        let seed = &state.members[SEED];
        let (fork_term, fork_index) = seed.last();
        let at_fork = fork_index.checked_sub(1).and_then(|offset| source.log.get(offset));
        let matches =
            source.last().0 == fork_term || at_fork.is_some_and(|entry| entry.term == fork_term);
        let is_exact = matches || !self.has(Rule::ForkByLogId);
        let mut common = if is_exact { writes(&seed.log).count() } else { seed.revision() };
        if source.is_compacted && source.revision() > common {
            is_complete &= !self.has(Rule::FlagCompaction);
            common = source.revision();
        }
        let read = if self.has(Rule::ReplayLogTail) { source.log.len() } else { source.applied };
        Report { writes: writes(&source.log[..read]).skip(common).collect(), is_complete }
    }

    fn raft_actions(&self, state: &State, actions: &mut Vec<Action>) {
        let members = &state.members;
        let running = Members::first(members.len()).filter(|id| !members[id].is_fenced);
        let term = members.iter().map(|member| member.term).max().unwrap_or(0);
        for (from, to) in running.iter().flat_map(|from| running.iter().map(move |to| (from, to))) {
            let (sender, receiver) = (&members[from], &members[to]);
            if from == to {
                if sender.is_leader && state.writes < self.writes_max {
                    actions.push(Action::Write { leader: from });
                }
                continue;
            }
            if sender.is_leader && receiver.term <= sender.term {
                actions.push(Action::Replicate { leader: from, to });
            }
            let are_voters = self.voters.contains(from) && self.voters.contains(to);
            if are_voters && term < self.term_max && sender.last() >= receiver.last() {
                actions.push(Action::Elect { candidate: from, voter: to });
            }
        }
    }

    fn failback_actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_fail = state.faults < self.faults_max;
        actions.push(Action::Report);
        for (id, member) in state.members.iter().enumerate().take(FIRST_SITE) {
            if !member.is_fenced {
                actions.push(Action::Fence(id));
            } else if self.has_rejoin && state.report.is_some() && member.rejoined.is_none() {
                let copies = [false, true].into_iter().filter(|is_corrupt| may_fail || !is_corrupt);
                actions.extend(copies.map(|is_corrupt| Action::Rejoin { member: id, is_corrupt }));
            }
            if may_fail && !member.is_fenced {
                actions.extend([Action::Wipe(id), Action::Compact(id)]);
            }
        }
        let is_ready = |member: &Member| {
            let is_equal = |writes| writes == state.promoted_writes();
            member.rejoined.is_some_and(|writes| is_equal(writes) || !self.has(Rule::CompareHashes))
        };
        if state.members[..FIRST_SITE].iter().all(is_ready) {
            actions.push(Action::Complete);
        }
    }
}

impl Checkable for Failback {}

impl Model for Failback {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.members[0].is_leader = true;
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.raft_actions(state, actions);
        if state.is_promoted() {
            self.failback_actions(state, actions);
        } else {
            actions.push(Action::Fence(SEED));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Elect { candidate, voter } => {
                let term = state.members.iter().map(|member| member.term).max()?;
                next.elect(candidate, voter, term + 1);
            }
            Action::Write { leader } => {
                let leader = &mut next.members[leader];
                leader.log.push(Entry { term: leader.term, write: Some(state.writes.into()) });
                next.writes += 1;
            }
            Action::Replicate { leader, to } => {
                next.replicate(leader, to, self.voters.contains(to))
            }
            Action::Fence(id) => next.members[id].is_fenced = true,
            Action::Wipe(id) => {
                let term = state.members[id].term;
                next.members[id] =
                    Member { term, is_fenced: true, is_wiped: true, ..Member::default() };
                next.faults += 1;
            }
            Action::Compact(id) => {
                next.members[id].is_compacted = true;
                next.faults += 1;
            }
            Action::Report => next.report = Some(self.report(state)),
            Action::Rejoin { member, is_corrupt } => {
                let old = &state.members[member];
                let kept = if self.has(Rule::SetDataAside) { 0 } else { old.applied };
                let copied = state.promoted_writes().filter(|_| !is_corrupt);
                next.members[member].rejoined =
                    Some(writes(&old.log[..kept]).chain(copied.iter()).collect());
                next.faults += u8::from(is_corrupt);
            }
            Action::Complete => next.is_complete = true,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(LOST_WRITES_REPORTED, |_, state| {
                state
                    .report
                    .is_none_or(|report| !report.is_complete || state.lists_lost_writes(report))
            }),
            Property::<Self>::always(NO_LOST_WRITE_SERVED, |_, state| {
                let served = state.members.iter().filter_map(|member| member.rejoined);
                served.flat_map(Members::iter).all(|write| state.promoted_writes().contains(write))
            }),
            Property::<Self>::always(MEMBERS_AGREE, |_, state| {
                let agrees = |member: &Member| member.rejoined == Some(state.promoted_writes());
                !state.is_complete || state.members[..FIRST_SITE].iter().all(agrees)
            }),
            Property::<Self>::sometimes(COMPLETE_REPORT, |_, state| {
                let is_complete = state.report.is_some_and(|report| report.is_complete);
                state.is_complete && is_complete && !state.lost_writes().is_empty()
            }),
            Property::<Self>::sometimes(INCOMPLETE_REPORT, |_, state| {
                state.report.is_some_and(|report| !state.lists_lost_writes(report))
            }),
            Property::<Self>::sometimes(SEED_TAIL_REPLACED, |_, state| {
                let is_uncommitted = |write| !state.acknowledged.contains(write);
                !state.lost_writes().is_empty()
                    && state.promoted_writes().iter().any(is_uncommitted)
            }),
        ]
    }
}

mod tests {
    use super::*;
    use crate::check::{assert_safe, assert_violates};

    /// The old leader changes before or after the promotion of a learner.
    fn leader_change() -> Failback {
        let voters = Members::first(FIRST_SITE);
        Failback {
            voters,
            term_max: 1,
            writes_max: 2,
            faults_max: 0,
            has_rejoin: false,
            without: None,
        }
    }

    fn faults() -> Failback {
        Failback { term_max: 0, faults_max: 2, has_rejoin: true, ..leader_change() }
    }

    #[test]
    fn report_covers_a_leader_change() {
        assert_safe(leader_change(), &[SEED_TAIL_REPLACED, INCOMPLETE_REPORT]);
    }

    #[test]
    fn report_counts_a_seed_that_was_a_voter() {
        let model = Failback { voters: Members::of(&[0, 1, SEED]), ..leader_change() };
        assert_safe(model, &[INCOMPLETE_REPORT]);
    }

    #[test]
    fn failback_survives_lost_disks_compaction_and_corruption() {
        assert_safe(faults(), &[COMPLETE_REPORT, INCOMPLETE_REPORT]);
    }

    macro_rules! counterexamples {
        ($($name:ident: $rule:ident in $model:ident breaks $property:ident;)*) => {$(
            #[test]
            fn $name() {
                assert_violates(Failback { without: Some(Rule::$rule), ..$model() }, $property);
            }
        )*};
    }

    counterexamples! {
        sources_must_be_fenced: ReadFencedMembers in faults breaks LOST_WRITES_REPORTED;
        source_must_be_the_most_advanced: ReadMostAdvanced in faults breaks LOST_WRITES_REPORTED;
        report_must_replay_the_log: ReplayLogTail in faults breaks LOST_WRITES_REPORTED;
        fork_must_be_a_common_entry: ForkByLogId in leader_change breaks LOST_WRITES_REPORTED;
        complete_report_needs_a_majority: NeedMajority in faults breaks LOST_WRITES_REPORTED;
        report_must_flag_compaction: FlagCompaction in faults breaks LOST_WRITES_REPORTED;
        old_data_must_be_set_aside: SetDataAside in faults breaks NO_LOST_WRITE_SERVED;
        hashes_must_be_compared: CompareHashes in faults breaks MEMBERS_AGREE;
    }
}
