//! A primary site that may go on alone, a tiebreaker, and promotions that need a proof.
//!
//! There is one log, and every entry is committed. The remote site is one member with a prefix of it.
//! `confirmation` and `promotion` cover ack sets, competing logs and competing promotions. Any step may
//! be delayed forever, which stands for every lost link and site.
//!
//! No two records are equal, so a write of the record fails every swap that has read an earlier one.
//! The model ends those steps at once, and needs no nonces. For the same reason, a claim is one action.

mod tests;

use std::time::Duration;

use stateright::{Model, Property};
use tripod::{
    Durability, WhenSiteLost,
    centers::{
        protocol::{Grant, MemberReport, Record},
        rules::{
            proof::{Doubt, Expected, prove},
            tiebreaker::{Link, Step, Timing, claim, may_go_alone, next_step},
        },
    },
};
use tripod_raft::LogSummary;

use crate::{
    check::{Checkable, assert_safe, assert_violates},
    members::Id,
    reports,
};

const SITE: &str = "remote";
/// Enough to go on alone, resume, and go on alone again.
const SWITCHES_MAX: usize = 3;
const TIMING: Timing = Timing(Duration::from_secs(1));
/// Half of the lease, by the leader's clock. The clock of the promotion is faster by a tenth.
const TICK: Duration = Duration::from_millis(1750);

/// It includes a write that begins once the new epoch serves, which no promotion can have kept.
const KEEPS_WRITES: &str = "the new epoch has every write that the old one ever acknowledges";
const NO_READS: &str = "with a tiebreaker, the old epoch serves no read once the new one serves";
const NO_RENEWALS: &str = "the old epoch confirms no renewal once the new one serves";
const GOES_ALONE: &str = "a write is acknowledged without the remote site";
const RESUMES: &str = "the primary site waits for the remote site again";
const TAKES_OVER: &str = "the remote site takes over with an acknowledged write";
const TAKES_OVER_AFTER_RESUMING: &str = "the remote site takes over after the primary was alone";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// The leader swaps to `Alone` before it logs that.
    SwapBeforeAlone,
    /// It does so even if the record says `Alone`, which fails a delayed swap to `InSync`.
    SwapEvenIfAlone,
    /// It commits an entry after the read, since a deposed leader may wrongly take itself for alone.
    BarrierBeforeAlone,
    /// A void record lets it go on only if the log says that it is alone already.
    VoidForbidsAlone,
    /// `Alone(true)` takes effect only in the term of the swap.
    TermFence,
    /// The leader commits an entry between the read and an attestation.
    BarrierBeforeAttest,
    /// It attests only while it is not alone.
    NotAlone,
    /// The remote site confirms the log before an attestation.
    ConfirmLog,
    /// It also answers a new heartbeat.
    AttestHeartbeat,
    /// The record changes only if it is the one that was read.
    CompareAndSwap,
    /// A restart of the tiebreaker voids its record.
    Incarnation,
    /// A forced claim does not pass for a granted one.
    ForcedIsDistinct,
    /// A promotion claims again after its fence.
    SecondClaim,
    /// It has no proof if the remote log says that the primary site is alone.
    AloneInLog,
    /// It has none if the remote site has not caught up since it started.
    HasServed,
    /// With `fall-back` and no tiebreaker, it needs a majority of the voters.
    FallBackNeedsVoters,
    /// It waits for the read lease.
    LeaseWait,
    /// The leader serves reads only under that lease, or alone.
    ReadLease,
    /// A member judges whether it is alone after it has applied the write.
    AloneAfterApplying,
    /// It gets a read index before it confirms a renewal alone.
    RenewalReadIndex,
    /// Any other renewal needs the answer to a new heartbeat.
    RenewalHeartbeat,
}

struct Failover {
    expected: Expected,
    /// The record at the start.
    grant: Option<Grant>,
    /// Whether a second leader may be elected. Otherwise a swap may time out and still take effect.
    has_successor: bool,
    /// Whether an operator may run `go-alone`, while the remote site is down and not being promoted.
    has_operator: bool,
    without: Vec<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    Write,
    Alone(bool),
}

/// How far a leader is in `centers::member::alone::take`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Progress {
    #[default]
    Idle,
    Read(Step, Option<Grant>),
    PastBarrier(Step, Option<Grant>),
    /// Waits until the remote site has this many entries, and the barrier.
    Confirming(usize),
    AwaitingHeartbeat,
    Swapping(Grant),
    Granted,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Promotion {
    #[default]
    Idle,
    Claimed,
    Fenced,
    Proven,
    Serving,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// Barriers are left out, because they change nothing.
    log: Vec<Entry>,
    is_acknowledged: bool,
    /// The current leader, 0 or 1.
    leader: Id,
    /// How many entries the first leader has applied, once it is deposed.
    deposed_applied: usize,
    progress: [Progress; 2],
    /// A swap that has timed out.
    late_swap: Option<Grant>,
    /// What the record allows, unless it is missing or void.
    grant: Option<Grant>,
    remote_len: usize,
    has_served: bool,
    promotion: Promotion,
    /// Whether the promotion has fenced a majority of the voters, so that nothing more commits.
    is_stopped: bool,
    /// What remains after the fence of the leader's lease, and of the wait for it.
    lease: Duration,
    wait: Duration,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Write,
    AcknowledgeConfirmed,
    AcknowledgeAlone(Id),
    Replicate,
    Elect,
    DeposedApplies,
    Begin(Id, Step),
    /// The next part of the leader's step. It has the state before it, for readable counterexamples.
    Continue(Id, Progress),
    /// The current leader's step fails or times out.
    Abandon,
    LateSwap,
    OperatorGoesAlone,
    /// With this on its disk. It closes every connection.
    RestartTiebreaker(Option<Grant>),
    /// With this many entries and no fence on its disk. It ends the promotion.
    RestartRemote(usize),
    CatchUp,
    /// By a takeover, or by `promote` without flags.
    Claim,
    /// By a `promote` with flags that gets no further.
    ForceClaim,
    Fence,
    FenceVoters,
    Tick,
    Serve,
}

fn is_alone(log: &[Entry]) -> bool {
    log.iter().rfind(|entry| **entry != Entry::Write) == Some(&Entry::Alone(true))
}

impl State {
    fn applied(&self, id: Id) -> &[Entry] {
        if id == self.leader { &self.log } else { &self.log[..self.deposed_applied] }
    }

    fn remote_log(&self) -> &[Entry] {
        &self.log[..self.remote_len]
    }

    fn is_fenced(&self) -> bool {
        self.promotion >= Promotion::Fenced
    }

    fn is_serving(&self) -> bool {
        self.promotion == Promotion::Serving
    }

    fn can_commit(&self, id: Id) -> bool {
        id == self.leader && !self.is_stopped
    }

    /// Returns `None` if that changes nothing, cannot commit, or exceeds the bound.
    fn commit_alone(&mut self, value: bool) -> Option<()> {
        let switches = self.log.iter().filter(|entry| **entry != Entry::Write).count();
        let is_possible = !self.is_stopped && switches < SWITCHES_MAX;
        (is_possible && is_alone(&self.log) != value).then(|| self.log.push(Entry::Alone(value)))
    }

    /// Fails every step that has read the record and not yet replaced it.
    fn fail_swaps(&mut self) {
        self.late_swap = None;
        for progress in &mut self.progress {
            if *progress != Progress::Granted {
                *progress = Progress::Idle;
            }
        }
    }
}

impl Failover {
    fn has(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn has_tiebreaker(&self) -> bool {
        self.expected.policy.has_tiebreaker
    }

    fn has_barrier(&self, step: Step) -> bool {
        match step {
            Step::GoAlone => self.has(Rule::BarrierBeforeAlone),
            Step::Attest => self.has(Rule::BarrierBeforeAttest),
            Step::Resume => true,
        }
    }

    /// Returns whether the leader `id` may choose `step`. Its view of the link and the record may be old.
    fn may_begin(&self, state: &State, id: Id, step: Step) -> bool {
        let is_alone =
            is_alone(state.applied(id)) && (step != Step::Attest || self.has(Rule::NotAlone));
        let views = [(Link::Up, None), (Link::Lost, None), (Link::Lost, Some(Grant::InSync))];
        // Any other step would fail at its first commit.
        (id == state.leader || !self.has_barrier(step))
            && views.iter().any(|(link, grant)| {
                next_step(self.expected.policy, is_alone, *link, grant.as_ref()) == Some(step)
            })
    }

    fn swap(&self, state: &mut State, grant: Grant) {
        state.grant = Some(grant);
        if self.has(Rule::CompareAndSwap) {
            state.fail_swaps();
        }
    }

    /// Takes the part of the step of `id` that follows `progress`. Returns `None` if it has to wait.
    fn advance(&self, state: &mut State, id: Id, progress: Progress) -> Option<Progress> {
        let (applied, is_alone) = (state.applied(id).len(), is_alone(state.applied(id)));
        Some(match progress {
            Progress::Idle => return None,
            Progress::Read(step, _) if self.has_barrier(step) && !state.can_commit(id) => {
                Progress::Idle
            }
            Progress::Read(step, grant) => Progress::PastBarrier(step, grant),
            Progress::PastBarrier(Step::Attest, _) if is_alone && self.has(Rule::NotAlone) => {
                Progress::Idle
            }
            Progress::PastBarrier(Step::Attest, _) => Progress::Confirming(applied),
            Progress::PastBarrier(_, grant) => {
                let skips_swap = !self.has(Rule::SwapBeforeAlone)
                    || grant == Some(Grant::Alone) && !self.has(Rule::SwapEvenIfAlone);
                if !may_go_alone(grant.as_ref(), is_alone || !self.has(Rule::VoidForbidsAlone)) {
                    Progress::Idle
                } else if skips_swap {
                    Progress::Granted
                } else {
                    Progress::Swapping(Grant::Alone)
                }
            }
            Progress::Confirming(len) => {
                let lacks_barrier = self.has_barrier(Step::Attest) && state.is_fenced();
                if self.has(Rule::ConfirmLog) && (state.remote_len < len || lacks_barrier) {
                    return None;
                }
                Progress::AwaitingHeartbeat
            }
            Progress::AwaitingHeartbeat if state.is_fenced() && self.has(Rule::AttestHeartbeat) => {
                return None;
            }
            Progress::AwaitingHeartbeat => Progress::Swapping(Grant::InSync),
            Progress::Swapping(grant) => {
                let next = if grant == Grant::Alone { Progress::Granted } else { Progress::Idle };
                self.swap(state, grant);
                next
            }
            Progress::Granted => {
                if !is_alone && (id == state.leader || !self.has(Rule::TermFence)) {
                    state.commit_alone(true)?;
                }
                Progress::Idle
            }
        })
    }

    /// Runs `Coordinator::claim`, and returns whether there is a proof.
    fn claim(&self, state: &mut State) -> bool {
        let mut found = state.grant.clone();
        if state.is_fenced() && !self.has(Rule::SecondClaim) {
            found = Some(Grant::InSync);
        } else if let Some(grant) = claim(found.as_ref(), SITE, false) {
            self.swap(state, grant);
        }
        let log = LogSummary {
            ack_sets: vec![vec![0]],
            is_ack_set_applied: true,
            voters: vec![0, 1, 2],
            is_alone: is_alone(state.remote_log()) && self.has(Rule::AloneInLog),
            ..LogSummary::default()
        };
        let has_served = state.has_served || !self.has(Rule::HasServed);
        let mut members =
            vec![MemberReport { has_served, log: Some(log), ..reports::report(0, true) }];
        // A voter of the primary site may respond to the survey, and be gone before the fence.
        if state.is_stopped || !state.is_fenced() && !self.has_tiebreaker() {
            members.push(reports::report(1, false));
        }
        match prove(reports::sites(1), &self.expected, SITE, &members, &Ok(found)) {
            Ok(_) => true,
            Err(doubt) => doubt == Doubt::MayBeAlone && !self.has(Rule::FallBackNeedsVoters),
        }
    }

    /// Returns whether the old epoch would serve a linearizable read that begins now, after the fence.
    fn serves_read(&self, state: &State) -> bool {
        let has_lease = !state.lease.is_zero() || !self.has(Rule::ReadLease);
        !state.is_stopped && (is_alone(&state.log) || has_lease)
    }

    /// Returns whether the old epoch would confirm a renewal that begins now.
    fn confirms_renewal(&self, state: &State) -> bool {
        let is_alone_on = |id: Id| {
            is_alone(state.applied(id))
                && (!state.is_stopped && is_alone(&state.log) || !self.has(Rule::RenewalReadIndex))
        };
        let is_answered = !state.is_fenced() || !self.has(Rule::RenewalHeartbeat);
        (0..=state.leader).any(is_alone_on) || state.remote_len == state.log.len() && is_answered
    }

    fn primary_actions(&self, state: &State, actions: &mut Vec<Action>) {
        let is_written = state.log.contains(&Entry::Write);
        if !is_written && !state.is_stopped {
            actions.push(Action::Write);
        }
        if state.remote_log().contains(&Entry::Write) {
            actions.push(Action::AcknowledgeConfirmed);
        }
        for id in 0..=state.leader {
            let applied = state.applied(id);
            let may_judge = applied.contains(&Entry::Write) || !self.has(Rule::AloneAfterApplying);
            if is_written && may_judge && is_alone(applied) {
                actions.push(Action::AcknowledgeAlone(id));
            }
            if state.progress[id] == Progress::Idle {
                let steps = [Step::GoAlone, Step::Resume, Step::Attest].into_iter();
                let steps = steps.filter(|step| self.may_begin(state, id, *step));
                actions.extend(steps.map(|step| Action::Begin(id, step)));
            } else {
                actions.push(Action::Continue(id, state.progress[id].clone()));
            }
        }
        actions.extend([Action::Abandon, Action::LateSwap]);
        if self.has_successor && state.leader == 0 && !state.is_stopped {
            actions.push(Action::Elect);
        }
        if state.applied(0).len() < state.log.len() {
            actions.push(Action::DeposedApplies);
        }
        // The remote site is down only during a part of this time.
        if self.has_operator && !state.has_served && state.promotion == Promotion::Idle {
            actions.push(Action::OperatorGoesAlone);
        }
    }

    fn remote_actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !state.is_fenced() && state.remote_len < state.log.len() {
            actions.push(Action::Replicate);
        }
        if !state.is_fenced() && !state.has_served {
            actions.push(Action::CatchUp);
        }
        if !state.is_serving() && !state.is_stopped {
            actions.extend((0..=state.remote_len).map(Action::RestartRemote));
        }
        match state.promotion {
            Promotion::Idle => actions.push(Action::Claim),
            Promotion::Claimed => actions.push(Action::Fence),
            Promotion::Fenced if self.has_tiebreaker() => {
                actions.extend([Action::Claim, Action::Tick]);
            }
            Promotion::Fenced => actions.extend([Action::Claim, Action::FenceVoters]),
            Promotion::Proven if state.wait.is_zero() || !self.has(Rule::LeaseWait) => {
                actions.push(Action::Serve);
            }
            Promotion::Proven => actions.push(Action::Tick),
            Promotion::Serving => {}
        }
    }
}

impl Checkable for Failover {}

impl Model for Failover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { grant: self.grant.clone(), has_served: true, ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.primary_actions(state, actions);
        self.remote_actions(state, actions);
        if self.has_tiebreaker() {
            // Wiped, intact, or rolled back to the value that allows the most.
            let disks = [None, state.grant.clone(), Some(Grant::InSync)];
            actions.extend(disks.map(Action::RestartTiebreaker));
            actions.push(Action::ForceClaim);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Write => next.log.push(Entry::Write),
            Action::AcknowledgeConfirmed | Action::AcknowledgeAlone(_) => {
                next.is_acknowledged = true;
            }
            Action::Replicate => next.remote_len += 1,
            Action::Elect => (next.leader, next.deposed_applied) = (1, state.log.len()),
            Action::DeposedApplies => next.deposed_applied += 1,
            Action::Begin(_, Step::Resume) => next.commit_alone(false)?,
            Action::Begin(id, step) if self.has_tiebreaker() => {
                next.progress[id] = Progress::Read(step, state.grant.clone());
            }
            Action::Begin(id, _) => next.progress[id] = Progress::Granted,
            Action::Continue(id, progress) => {
                let progress = self.advance(&mut next, id, progress)?;
                next.progress[id] = progress;
            }
            Action::Abandon => {
                if let Progress::Swapping(grant) = std::mem::take(&mut next.progress[state.leader])
                    && !self.has_successor
                {
                    next.late_swap = Some(grant);
                }
            }
            Action::LateSwap => {
                let grant = next.late_swap.take()?;
                self.swap(&mut next, grant);
            }
            Action::OperatorGoesAlone => next.commit_alone(true)?,
            Action::RestartTiebreaker(disk) => {
                let record = disk.map(|grant| Record {
                    grant,
                    cluster_id: 1,
                    incarnation: (1, 1),
                    nonce: 0,
                });
                let term = if self.has(Rule::Incarnation) { 2 } else { 1 };
                next.grant = record.and_then(|record| record.grant_for(1, (1, term)).cloned());
                next.fail_swaps();
            }
            Action::RestartRemote(len) => {
                (next.remote_len, next.has_served, next.promotion) = (len, false, Promotion::Idle);
                (next.lease, next.wait) = (Duration::ZERO, Duration::ZERO);
            }
            Action::CatchUp => (next.remote_len, next.has_served) = (state.log.len(), true),
            Action::Claim => {
                if self.claim(&mut next) {
                    next.promotion =
                        if state.is_fenced() { Promotion::Proven } else { Promotion::Claimed };
                }
            }
            Action::ForceClaim => {
                let grant = match self.has(Rule::ForcedIsDistinct) {
                    true => claim(state.grant.as_ref(), SITE, true)?,
                    false => Grant::Promoted(SITE.to_owned()),
                };
                self.swap(&mut next, grant);
            }
            Action::Fence => {
                next.promotion = Promotion::Fenced;
                // At worst, the remote site has answered a heartbeat just before.
                if self.has_tiebreaker() {
                    (next.lease, next.wait) = (TIMING.lease(), TIMING.lease_wait());
                }
            }
            Action::FenceVoters => (next.is_stopped, next.remote_len) = (true, state.log.len()),
            Action::Tick => {
                next.lease = state.lease.saturating_sub(TICK);
                next.wait = state.wait.saturating_sub(TICK * 11 / 10);
            }
            Action::Serve => next.promotion = Promotion::Serving,
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn lacks_write(state: &State) -> bool {
            state.is_acknowledged && !state.remote_log().contains(&Entry::Write)
        }
        fn has_resumed(state: &State) -> bool {
            state.log.contains(&Entry::Alone(false))
        }
        vec![
            Property::always(KEEPS_WRITES, |_, state: &State| {
                !(state.is_serving() && lacks_write(state))
            }),
            Property::always(NO_READS, |model: &Self, state: &State| {
                !(state.is_serving() && model.has_tiebreaker() && model.serves_read(state))
            }),
            Property::always(NO_RENEWALS, |model: &Self, state: &State| {
                !(state.is_serving() && model.confirms_renewal(state))
            }),
            Property::sometimes(GOES_ALONE, |_, state: &State| {
                lacks_write(state) && is_alone(&state.log)
            }),
            Property::sometimes(RESUMES, |_, state: &State| has_resumed(state)),
            Property::sometimes(TAKES_OVER, |_, state: &State| {
                state.is_serving() && state.is_acknowledged
            }),
            Property::sometimes(TAKES_OVER_AFTER_RESUMING, |_, state: &State| {
                state.is_serving() && !state.is_stopped && has_resumed(state)
            }),
        ]
    }
}
