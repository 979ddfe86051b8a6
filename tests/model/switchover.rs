//! A switchover that may be reverted, and a promotion of either site at any time.
//!
//! There is one log, and every entry is committed. The leader may be any member that has all of it, and
//! acts on its own record of the primary site. `confirmation` covers competing leaders.

use stateright::{Model, Property};
use tripod::centers::{
    protocol::{MemberReport, Primary},
    rules::{durability::next_ack_set, promotion::Sites, switchover::may_promote_primary},
};
use tripod_raft::LogSummary;

use crate::{
    check::{Checkable, assert_safe, assert_violates},
    members::{Id, Members},
    reports,
};

const MEMBERS: usize = 4;
const SITES: [&str; 2] = ["east", "west"];
const ENTRIES_MAX: usize = 2;
/// Enough to announce a switchover, change the site, change it back and finish.
const GENERATION_MAX: u32 = 4;
const KEEPS_WRITES: &str = "a promotion keeps every site write";
const CAN_PROMOTE: &str = "a whole site can be promoted while the other may have the quorum";
const FINISHES: &str = "a switchover finishes";
const REVERTS: &str = "a switchover is reverted after the ack set has moved";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Every member learns of the switchover before any takes the other site for the primary one.
    Announce,
    /// A promotion needs all members of its site meanwhile.
    FenceAll,
    /// It finishes only once every member has the new ack set.
    AwaitAckSet,
}

struct Switchover {
    /// The members of the manifest's primary site.
    east: Members,
    without: Option<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The ack set after each entry, from the initial one. Each entry also counts as a write.
    log: Vec<Members>,
    /// How many entries after the initial one each member has.
    lengths: [usize; MEMBERS],
    confirmed: usize,
    records: [Primary; MEMBERS],
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    /// By the command, or from a peer's report.
    Record(Id, Primary),
    Append(Id, Members),
    Replicate(Id),
    Confirm,
}

fn site_in(record: &Primary) -> &str {
    record.site.as_deref().unwrap_or(SITES[0])
}

impl Switchover {
    fn site(&self, name: &str) -> Members {
        Members::first(MEMBERS).filter(|id| self.east.contains(id) == (name == SITES[0]))
    }

    fn remote(&self, record: &Primary) -> Members {
        Members::first(MEMBERS).filter(|id| !self.site(site_in(record)).contains(id))
    }

    /// Returns the length of the log that a promotion with the members `fenced` continues.
    fn promote(&self, state: &State, site: usize, fenced: Members) -> Option<usize> {
        let report = |id: Id| MemberReport {
            site: SITES[site].to_owned(),
            primary: Some(state.records[id].clone()),
            log: Some(LogSummary {
                is_ack_set_applied: true,
                ack_sets: vec![state.log[state.lengths[id]].to_ids()],
                ..reports::summarize(std::iter::repeat_n(1, state.lengths[id]), state.lengths[id])
            }),
            ..reports::report(id, true)
        };
        let mut fenced: Vec<_> = fenced.iter().map(report).collect();
        if site_in(&Primary::newest(&fenced)) == SITES[site]
            && !may_promote_primary(SITES[site], &fenced)
        {
            return None;
        }
        if self.without == Some(Rule::FenceAll) {
            fenced.iter_mut().for_each(|member| member.primary = None);
        }
        let sites =
            Sites { primary: SITES[1 - site], remote_members: self.site(SITES[site]).len() };
        reports::promote(sites, 1, &fenced)?.fork.index.try_into().ok()
    }
}

impl Checkable for Switchover {}

impl Model for Switchover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let log = vec![self.site(SITES[1])];
        vec![State { log, lengths: [0; MEMBERS], confirmed: 0, records: Default::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let (last, newest) = (state.log.len() - 1, &state.records[0]);
        let (ack_set, current) =
            (state.log[last], Members::first(MEMBERS).filter(|id| state.lengths[id] == last));
        for id in 0..MEMBERS {
            actions.push(Action::Record(id, newest.clone()));
            if !current.contains(id) {
                actions.push(Action::Replicate(id));
            } else if last < ENTRIES_MAX {
                let (remote, ids) = (self.remote(&state.records[id]).to_ids(), current.to_ids());
                let next =
                    next_ack_set(&ack_set.to_ids(), &remote, remote.len(), |id| ids.contains(&id));
                actions.extend(next.map(|ids| Action::Append(id, Members::from_ids(ids))));
                actions.push(Action::Append(id, ack_set));
            }
        }
        let is_in = |site| !self.site(site).filter(|id| current.contains(id)).is_empty();
        if current.is_majority_of(ack_set) && SITES.into_iter().all(is_in) {
            actions.push(Action::Confirm);
        }
        let is_known = state.records.iter().all(|record| record == newest);
        if newest.generation < GENERATION_MAX && (is_known || self.without == Some(Rule::Announce))
        {
            actions.extend(
                SITES.iter().filter_map(|site| Some(Action::Record(0, newest.toward(site)?))),
            );
            let has_moved = ack_set == self.remote(newest) && current.len() == MEMBERS;
            if newest.is_switching && (has_moved || self.without == Some(Rule::AwaitAckSet)) {
                actions.push(Action::Record(0, newest.finished()));
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Record(id, record) => {
                next.records[id] = Some(record).filter(|it| state.records[id].accepts(it))?;
            }
            Action::Append(id, ack_set) => {
                next.log.push(ack_set);
                next.lengths[id] += 1;
            }
            Action::Replicate(id) => next.lengths[id] += 1,
            Action::Confirm => next.confirmed = state.log.len() - 1,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn is_settled(state: &State, site: &str) -> bool {
            state.records.iter().all(|it| !it.is_switching && site_in(it) == site)
        }
        vec![
            Property::always(KEEPS_WRITES, |model: &Self, state: &State| {
                (0..2).all(|site| {
                    let kept = model
                        .site(SITES[site])
                        .subsets()
                        .filter_map(|it| model.promote(state, site, it));
                    kept.min().is_none_or(|length| length >= state.confirmed)
                })
            }),
            Property::always(CAN_PROMOTE, |model: &Self, state: &State| {
                (0..2).all(|site| {
                    let has_quorum = |it: &Primary| !it.is_switching && site_in(it) == SITES[site];
                    state.records.iter().any(has_quorum)
                        || model.promote(state, site, model.site(SITES[site])).is_some()
                })
            }),
            Property::sometimes(FINISHES, |_, state: &State| is_settled(state, SITES[1])),
            Property::sometimes(REVERTS, |model: &Self, state: &State| {
                is_settled(state, SITES[0]) && state.log.contains(&model.east)
            }),
        ]
    }
}

#[test]
fn no_step_of_a_switchover_loses_a_site_write() {
    for east in [1, 3] {
        assert_safe(Switchover { east: Members::first(east), without: None }, &[FINISHES, REVERTS]);
    }
}

#[test]
fn each_rule_is_necessary() {
    for rule in [Rule::Announce, Rule::FenceAll, Rule::AwaitAckSet] {
        assert_violates(Switchover { east: Members::first(1), without: Some(rule) }, KEEPS_WRITES);
    }
}
