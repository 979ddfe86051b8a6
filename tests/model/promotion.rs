//! Concurrent, interrupted and repeated promotions, and the first site's return.
//!
//! The commands keep no state of their own, so the model lets any step of any promotion happen at
//! any later time. That covers commands that run concurrently, stall, or are killed and run again.
//! Members answer through the real `Promise`, and the real rules make every decision.
//!
//! Each epoch has one log, which its leader appends to. An old epoch never stops on its own, like a
//! site that is partitioned but still running.

mod state;
mod tests;

use std::sync::Arc;

use stateright::{Model, Property};
use tripod::centers::{
    protocol::{Decision, MemberReport},
    rules::{
        promotion::{may_start, next_epoch},
        repair::check_epoch,
    },
};

use self::state::{Cluster, Member, Payload, REMOTE_MEMBERS, SURVIVOR, State};
use crate::{
    check::Checkable,
    members::{Id, Members},
    reports,
};

const NO_SITE_WRITE_LOST: &str = "every later epoch has every acknowledged site write";
const NO_SITE_WRITE_AFTER_FENCE: &str =
    "a site write that starts after a fence is not acknowledged";
const ONE_HISTORY_PER_EPOCH: &str = "at most one cluster starts in each epoch";
const NO_EPOCH_LOST: &str = "every later epoch continues every committed promotion";
const MEMBERS_AGREE: &str = "every member has applied a prefix of its cluster's log";
const COLD_START_WAITS: &str = "a cold-started first site does not serve after a promotion";
const PROMOTED: &str = "an epoch commits its promotion after a site write";
const PROMOTED_TWICE: &str = "two promotions start";
const RIVAL_DECISIONS: &str = "members accept different decisions for one epoch";
const SURVIVOR_IS_SEED: &str = "a first-site survivor starts an epoch";
const COLD_START_SERVES: &str = "a cold-started first site serves";
const REJOINED: &str = "a member serves with a new ID";
const SITE_WRITE_AFTER_FAILBACK: &str = "a site write is acknowledged after failback";

/// A safety rule that a test can remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A fenced member stops Raft.
    FenceStopsRaft,
    /// A majority of the remote members accepts a decision before it is activated.
    MajorityAccepts,
    /// A member accepts one decision per epoch.
    OneDecisionPerEpoch,
    /// A member is told to activate only the decision that it accepted.
    ActivateOwnDecision,
    /// A member does not activate an epoch below the one that it has promised.
    PromiseBlocksOlderEpochs,
    /// Logs are compared by epoch before term.
    SeedByEpoch,
    /// That epoch is the log's, not the member's.
    SeedByLogEpoch,
    /// A member campaigns only once its log has the promotion.
    CampaignAfterPromotion,
    /// The fence intersects every quorum of an epoch that is decided but in no fenced log.
    FenceDecidedVoters,
    /// A member that lost its disk returns only with a new ID.
    WipedMemberGetsNewId,
    /// A wiped member rejoins by itself only if every remote member responds.
    RepairAsksWholeSite,
    /// It does not if one of them is fenced.
    RepairNeedsUnfenced,
    /// Failback completes only once a majority of the remote members has applied the ack set.
    FailbackAfterAckSet,
    /// A cold start needs enough remote members to intersect every majority, not just one.
    GateIntersectsMajorities,
    /// A cold start does not count remote members without data.
    GateNeedsData,
    /// A cold start does not count remote members that are fenced.
    GateNeedsUnfenced,
}

/// The bounds of one check.
#[derive(Clone, Debug, Default)]
struct Promotion {
    /// The steps that lead to the initial state.
    prologue: Vec<Action>,
    /// The only cluster that runs Raft after the prologue, if not all do.
    only_cluster: Option<usize>,
    epoch_max: u64,
    decisions_max: usize,
    writes_max: u8,
    elections_max: u8,
    wipes_max: u8,
    rejoins_max: u8,
    has_failback: bool,
    has_survivor: bool,
    /// Whether wiped members rejoin by the rule of self-repair, instead of by an operator's command.
    has_self_repair: bool,
    without: Option<Rule>,
}

/// Members are named by their machine, and clusters by the order of their decisions.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Write {
        cluster: usize,
    },
    Elect {
        cluster: usize,
    },
    Replicate {
        cluster: usize,
        to: Id,
    },
    Fence {
        member: Id,
        epoch: u64,
    },
    Decide {
        fenced: Members,
        epoch: u64,
    },
    Accept {
        cluster: usize,
        member: Id,
    },
    Activate {
        cluster: usize,
        member: Id,
    },
    /// The member wins an election in its new cluster, under its previous membership.
    Campaign {
        member: Id,
    },
    Wipe {
        member: Id,
    },
    /// A wiped member starts under its original ID.
    Bootstrap {
        member: Id,
    },
    Rejoin {
        cluster: usize,
        member: Id,
    },
    SetAckSet {
        cluster: usize,
        ids: Members,
    },
    CompleteFailback {
        cluster: usize,
    },
}

impl Promotion {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn machines(&self) -> Members {
        Members::first(REMOTE_MEMBERS + usize::from(self.has_survivor))
    }

    /// Returns a member's report, without whatever the removed rule would look at.
    fn fenced_report(&self, state: &State, machine: Id) -> MemberReport {
        let member = &state.members[machine];
        let (mut report, mut log) = (member.report(machine), member.summarize());
        match self.without {
            Some(Rule::SeedByEpoch) => log.epoch = 0,
            Some(Rule::SeedByLogEpoch) => log.epoch = report.epoch,
            Some(Rule::FenceDecidedVoters) => report.decision = None,
            _ => {}
        }
        MemberReport { log: Some(log), ..report }
    }

    fn decide(&self, state: &mut State, fenced: Members, epoch: u64) -> Option<()> {
        let members: Vec<_> = fenced.iter().map(|id| self.fenced_report(state, id)).collect();
        let decision = Arc::new(reports::promote(reports::sites(REMOTE_MEMBERS), epoch, &members)?);
        if state.clusters.iter().any(|cluster| cluster.decision.as_ref() == Some(&decision)) {
            return None;
        }
        for older in state.clusters.iter_mut().filter(|cluster| cluster.epoch() < epoch) {
            let older = Arc::make_mut(older);
            older.fenced_at.get_or_insert(older.log.len());
        }
        state.clusters.push(Arc::new(Cluster { decision: Some(decision), ..Cluster::default() }));
        Some(())
    }

    fn accept(&self, state: &mut State, cluster: usize, machine: Id) -> Option<()> {
        let decision = state.clusters[cluster].decision.clone()?;
        let member = state.member_mut(machine);
        if !self.has(Rule::OneDecisionPerEpoch) {
            member.promise.decision = None;
        }
        member.promise.accept(&decision).ok()?;
        if member.has_data {
            let acceptors = &mut state.cluster_mut(cluster).acceptors;
            *acceptors = acceptors.with(machine);
        }
        Some(())
    }

    /// Sends the activation of `cluster`, which names only the epoch.
    fn activate(&self, state: &mut State, cluster: usize, machine: Id) -> Option<()> {
        let (sent, member) = (&state.clusters[cluster], &state.members[machine]);
        let epoch = sent.epoch();
        let mut promise = member.promise.clone();
        if !self.has(Rule::PromiseBlocksOlderEpochs) {
            promise.fenced_epoch = promise.fenced_epoch.min(epoch);
        }
        let decision = promise.decision_for(epoch).ok()?.clone();
        let is_decision = |cluster: &Arc<Cluster>| cluster.decision.as_deref() == Some(&decision);
        let accepted = state.clusters.iter().position(is_decision)?;
        let is_voter = sent.voters().contains(member.id)
            && state.clusters[accepted].voters().contains(member.id);
        if promise.epoch == epoch
            || !is_voter
            || !member.fits(&decision)
            || self.has(Rule::ActivateOwnDecision) && accepted != cluster
        {
            return None;
        }
        promise.epoch = epoch;
        promise.learn(epoch);
        state.enter(machine, accepted, promise);
        Some(())
    }

    fn may_complete_failback(&self, state: &State, cluster: usize) -> bool {
        let knows_ack_set = |machine: Id| {
            let member = &state.members[machine];
            member.cluster == Some(cluster) && member.summarize().is_ack_set_applied
        };
        let remote = Members::first(REMOTE_MEMBERS);
        remote.filter(knows_ack_set).is_majority_of(remote) || !self.has(Rule::FailbackAfterAckSet)
    }

    /// Returns whether a restarted first-site member of `cluster` may start, if it reaches exactly
    /// the remote members that would not fence it.
    fn is_gate_open(&self, state: &State, cluster: &Cluster) -> bool {
        let epoch = cluster.epoch();
        let local = MemberReport { epoch, ..reports::report(SURVIVOR, false) };
        let report = |machine: Id| {
            let mut peer = state.members[machine].report(machine);
            peer.has_data |= !self.has(Rule::GateNeedsData);
            if !self.has(Rule::GateNeedsUnfenced) {
                peer.fenced_epoch = peer.epoch;
            }
            peer
        };
        let peers = (0..REMOTE_MEMBERS).map(report).filter(|peer| peer.newest_epoch <= epoch);
        let remote = if self.has(Rule::GateIntersectsMajorities) { REMOTE_MEMBERS } else { 1 };
        may_start(reports::sites(remote), &local, &peers.collect::<Vec<_>>())
    }

    /// Returns whether any leader of `cluster` may add the wiped `machine`, whomever it reaches.
    fn may_repair(&self, state: &State, cluster: &Cluster, machine: Id) -> bool {
        let report = |machine: Id| {
            let peer = state.members[machine].report(machine);
            let is_hidden = !self.has(Rule::RepairNeedsUnfenced);
            MemberReport { fenced_epoch: if is_hidden { 0 } else { peer.fenced_epoch }, ..peer }
        };
        let remote = if self.has(Rule::RepairAsksWholeSite) { REMOTE_MEMBERS } else { 2 };
        self.machines().filter(|other| other != machine).subsets().any(|reached| {
            let others: Vec<_> = reached.iter().map(report).collect();
            check_epoch(reports::sites(remote), cluster.epoch(), &report(machine), &others).is_ok()
        })
    }

    fn raft_actions(&self, state: &State, cluster: usize, actions: &mut Vec<Action>) {
        let current = &state.clusters[cluster];
        let runs = |member: &Member| {
            let is_stopped = member.promise.is_fenced() && self.has(Rule::FenceStopsRaft);
            member.cluster == Some(cluster) && !is_stopped
        };
        let running = self.machines().filter(|machine| runs(&state.members[machine]));
        actions.extend(running.iter().map(|to| Action::Replicate { cluster, to }));
        if !current.is_established() {
            return;
        }
        if state.elections < self.elections_max {
            actions.push(Action::Elect { cluster });
        }
        if !current.is_promoted() && state.writes < self.writes_max {
            actions.push(Action::Write { cluster });
        }
        let is_newest = state.clusters.iter().all(|other| other.epoch() <= current.epoch());
        if state.rejoins < self.rejoins_max {
            // A wiped member cannot tell an old epoch from the newest, so the operator must.
            let may_join = |id: &Id| match state.members[*id].cluster {
                Some(_) => !self.has_self_repair,
                None if self.has_self_repair => self.may_repair(state, current, *id),
                None => is_newest,
            };
            let members = (0..REMOTE_MEMBERS).filter(may_join);
            actions.extend(members.map(|member| Action::Rejoin { cluster, member }));
        }
        if !self.has_failback || !current.is_promoted() {
            return;
        }
        if current.ack_set().is_empty() {
            let remote = running.iter().filter(|machine| *machine != SURVIVOR);
            let ids: Members = remote.map(|machine| state.members[machine].id).collect();
            // The members are symmetric, so one set of each size is enough.
            let sets = (1..=ids.len()).map(|size| ids.iter().take(size).collect());
            actions.extend(sets.map(|ids| Action::SetAckSet { cluster, ids }));
        } else if self.may_complete_failback(state, cluster) {
            actions.push(Action::CompleteFailback { cluster });
        }
    }

    fn promotion_actions(&self, state: &State, actions: &mut Vec<Action>) {
        let machines = self.machines();
        let members: Vec<_> = machines.iter().map(|id| state.members[id].report(id)).collect();
        // A command that is slow, or sees only some members, uses a lower epoch.
        for epoch in 1..=next_epoch(&members).min(self.epoch_max) {
            let unfenced = machines.filter(|id| members[id].fenced_epoch < epoch);
            actions.extend(unfenced.iter().map(|member| Action::Fence { member, epoch }));
            if state.clusters.len() <= self.decisions_max {
                let fenced = machines
                    .filter(|id| members[id].is_fenced() && members[id].fenced_epoch == epoch);
                actions.extend(fenced.subsets().map(|fenced| Action::Decide { fenced, epoch }));
            }
        }
        for (cluster, current) in state.clusters.iter().enumerate().skip(1) {
            for member in machines.iter() {
                actions.push(Action::Accept { cluster, member });
                if current.is_chosen() || !self.has(Rule::MajorityAccepts) {
                    actions.push(Action::Activate { cluster, member });
                }
            }
        }
    }

    fn fault_actions(&self, state: &State, actions: &mut Vec<Action>) {
        for member in 0..REMOTE_MEMBERS {
            if state.wipes < self.wipes_max {
                actions.push(Action::Wipe { member });
            }
            if !self.has(Rule::WipedMemberGetsNewId) && state.members[member].cluster.is_none() {
                actions.push(Action::Bootstrap { member });
            }
            if !self.has(Rule::CampaignAfterPromotion) {
                actions.push(Action::Campaign { member });
            }
        }
    }
}

impl Checkable for Promotion {}

impl Model for Promotion {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let step = |state: State, action: &Action| {
            let next = self.next_state(&state, action.clone());
            next.unwrap_or_else(|| panic!("the prologue's {action:?} is refused"))
        };
        vec![self.prologue.iter().fold(State::new(), step)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (cluster, current) in state.clusters.iter().enumerate() {
            if current.is_started() && self.only_cluster.is_none_or(|only| only == cluster) {
                self.raft_actions(state, cluster, actions);
            }
        }
        self.promotion_actions(state, actions);
        self.fault_actions(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Write { cluster } => {
                state.writes += 1;
                state.append(cluster, Payload::Write);
            }
            Action::Elect { cluster } => state.elect(cluster),
            Action::Replicate { cluster, to } => state.replicate(cluster, to),
            Action::Fence { member, epoch } => {
                state.member_mut(member).promise.fence(epoch).ok()?
            }
            Action::Decide { fenced, epoch } => self.decide(&mut state, fenced, epoch)?,
            Action::Accept { cluster, member } => self.accept(&mut state, cluster, member)?,
            Action::Activate { cluster, member } => self.activate(&mut state, cluster, member)?,
            Action::Campaign { member } => state.campaign(member)?,
            Action::Wipe { member } => {
                state.wipes += 1;
                *state.member_mut(member) = Member { id: member, ..Member::default() };
            }
            Action::Bootstrap { member } => state.member_mut(member).cluster = Some(0),
            Action::Rejoin { cluster, member } => state.rejoin(cluster, member)?,
            Action::SetAckSet { cluster, ids } => state.append(cluster, Payload::AckSet(ids)),
            Action::CompleteFailback { cluster } => state.append(cluster, Payload::Failback),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NO_SITE_WRITE_LOST, |_, state| {
                state.started_pairs().all(|(old, new)| {
                    old.epoch() == new.epoch() || new.log.starts_with(&old.log[..old.confirmed])
                })
            }),
            Property::<Self>::always(NO_SITE_WRITE_AFTER_FENCE, |_, state| {
                state.clusters.iter().all(|old| old.fenced_at.is_none_or(|at| old.confirmed <= at))
            }),
            Property::<Self>::always(ONE_HISTORY_PER_EPOCH, |_, state| {
                state.started_pairs().all(|(old, new)| old.epoch() != new.epoch())
            }),
            Property::<Self>::always(NO_EPOCH_LOST, |_, state| {
                state.started_pairs().all(|(old, new)| {
                    !old.is_established() || new.log.starts_with(old.log_up_to_promotion())
                })
            }),
            Property::<Self>::always(MEMBERS_AGREE, |_, state| {
                state.members.iter().all(|member| {
                    let cluster = member.cluster.map(|cluster| &state.clusters[cluster]);
                    let cluster = cluster.filter(|cluster| cluster.is_started());
                    cluster.is_none_or(|cluster| cluster.log.starts_with(&member.applied))
                })
            }),
            Property::<Self>::always(COLD_START_WAITS, |model, state| {
                let chosen = state.clusters.iter().filter(|cluster| cluster.is_chosen());
                let newest = chosen.map(|cluster| cluster.epoch()).max().unwrap_or(0);
                let mut older = state.clusters.iter().filter(|cluster| cluster.epoch() < newest);
                !older.any(|cluster| cluster.is_established() && model.is_gate_open(state, cluster))
            }),
            Property::<Self>::sometimes(COLD_START_SERVES, |model, state| {
                state.clusters.len() == 1 && model.is_gate_open(state, &state.clusters[0])
            }),
            Property::<Self>::sometimes(PROMOTED, |_, state| {
                state.started_pairs().any(|(old, new)| old.confirmed > 0 && new.is_established())
            }),
            Property::<Self>::sometimes(PROMOTED_TWICE, |_, state| {
                state.clusters.iter().filter(|cluster| cluster.is_started()).count() > 2
            }),
            Property::<Self>::sometimes(RIVAL_DECISIONS, |_, state| {
                let accepted =
                    || state.members.iter().filter_map(|member| member.promise.decision.as_ref());
                let are_rivals = |a: &Decision, b: &Decision| a.epoch == b.epoch && a != b;
                accepted().any(|a| accepted().any(|b| are_rivals(a, b)))
            }),
            Property::<Self>::sometimes(SURVIVOR_IS_SEED, |_, state| {
                let mut established = state.clusters.iter().filter(|new| new.is_established());
                established.any(|new| new.decision.iter().any(|new| new.seed == SURVIVOR as u64))
            }),
            Property::<Self>::sometimes(REJOINED, |_, state| {
                state.members.iter().any(|member| member.id > SURVIVOR && member.has_data)
            }),
            Property::<Self>::sometimes(SITE_WRITE_AFTER_FAILBACK, |_, state| {
                state.clusters.iter().any(|cluster| cluster.epoch() > 0 && cluster.confirmed > 0)
            }),
        ]
    }
}
