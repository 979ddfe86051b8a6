//! Runs the coordinator against members in memory, with a fault at each of its actions in turn.
//!
//! The members keep real [`Promise`]s. Raft is reduced to one membership that changes at once.

use std::collections::BTreeMap;

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tripod_raft::{LogPosition, LogSummary};
use tripod_storage::apply::Promotion;

use super::*;
use crate::centers::{
    deploy::manifest::tests::EXAMPLE,
    protocol::{
        ActionResult, Archive, DivergenceLine, DivergenceRequest, DivergenceSummary, LostWrite,
        MembershipEntry, PeerContact, Phase, RaftReport,
    },
    rules::{
        promotion::Promise,
        proof::{Doubt, Proof},
    },
};

const PRIMARY: [&str; 4] = ["p1", "p2", "d1", "d2"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    LoseRequest,
    LoseResponse,
    /// The coordinator is dropped after the action took effect.
    Kill,
}

#[derive(Clone, Debug)]
struct Machine {
    member: CenterMember,
    id: u64,
    is_up: bool,
    promise: Promise,
    last_index: u64,
    archives: Vec<Archive>,
}

#[derive(Debug, Default)]
struct World {
    machines: Vec<Machine>,
    /// The newest epoch that has started, and whether each of its members votes.
    epoch: u64,
    membership: BTreeMap<u64, bool>,
    leader: u64,
    promotions: Vec<Promotion>,
    /// The learner that was added for each set of peer URLs.
    added: BTreeMap<Vec<String>, u64>,
    actions: usize,
    fault: Option<(usize, Fault)>,
    /// The member whose peer port is blocked.
    blocked: Option<String>,
    /// How many more reports name no leader, as during a handover.
    leaderless_reports: usize,
    /// The durability settings of every member.
    settings: Vec<String>,
    /// Whether no member has served since its process started.
    has_restarted: bool,
    /// Whether every member has applied that the cluster goes on alone.
    is_alone: bool,
}

impl World {
    fn runs(&self, machine: &Machine) -> bool {
        machine.is_up && !machine.promise.is_fenced() && machine.promise.epoch == self.epoch
    }

    fn live_leader(&self) -> Option<u64> {
        let runs = |id: u64| self.machines.iter().any(|it| it.id == id && self.runs(it));
        let voters = || self.membership.iter().filter(|(_, votes)| **votes);
        let has_quorum = voters().filter(|(id, _)| runs(**id)).count() * 2 > voters().count();
        (has_quorum && runs(self.leader)).then_some(self.leader)
    }

    fn report(&self, machine: &Machine) -> MemberReport {
        let Machine { member, id, promise, last_index, .. } = machine.clone();
        let remote = self.machines.iter().filter(|it| !PRIMARY.contains(&&*it.member.name));
        let ack_set: Vec<u64> = remote.map(|it| it.id).collect();
        let entry = |(id, votes): (&u64, &bool)| MembershipEntry {
            peer_urls: Vec::new(),
            id: *id,
            name: String::new(),
            is_learner: !votes,
        };
        let is_blocked = self.blocked.as_ref() == Some(&member.name);
        let raft = self.runs(machine).then(|| RaftReport {
            leader: self.live_leader().filter(|_| self.leaderless_reports == 0),
            last_log_index: last_index,
            ack_set: ack_set.clone(),
            alarms: self.is_alone.then(|| "ALONE".to_owned()).into_iter().collect(),
            promotions: self.promotions.clone(),
            members: self.membership.iter().map(entry).collect(),
            unreachable_peers: self.blocked.iter().filter(|_| !is_blocked).cloned().collect(),
            ..RaftReport::default()
        });
        let last = LogPosition { term: 1, index: last_index };
        let log = promise.is_fenced().then(|| LogSummary {
            last,
            term: 1,
            ack_sets: vec![ack_set],
            is_ack_set_applied: true,
            voters: (1..=5).collect(),
            is_alone: self.is_alone,
            ..LogSummary::default()
        });
        let contact = |other: &Machine| PeerContact {
            name: other.member.name.clone(),
            is_reachable: other.is_up,
            ..PeerContact::default()
        };
        let is_serving = raft.is_some() && self.live_leader().is_some() && !is_blocked;
        MemberReport {
            cluster: "city".to_owned(),
            peer_urls: vec![member.name.clone()],
            name: member.name,
            center: member.center,
            site: member.site,
            phase: if is_serving { Phase::Serving } else { Phase::Starting },
            cluster_id: promise.epoch + 1,
            member_id: id,
            has_data: true,
            has_served: !self.has_restarted,
            durability_settings: self.settings.clone(),
            epoch: promise.epoch,
            fenced_epoch: promise.fenced_epoch,
            newest_epoch: promise.newest_epoch,
            decision: promise.decision.filter(|_| !is_serving),
            raft,
            log,
            archives: machine.archives.clone(),
            peers: self.machines.iter().map(contact).collect(),
            ..MemberReport::default()
        }
    }

    fn perform(&mut self, at: usize, action: &Action) -> Result<ActionResult, RequestError> {
        let conflict = |it: crate::centers::rules::promotion::Conflict| RequestError::Rejected {
            status: 409,
            message: it.to_string(),
        };
        let (before, leader) = (self.report(&self.machines[at]), self.live_leader());
        let machine = &mut self.machines[at];
        match action {
            Action::Fence { epoch, .. } => machine.promise.fence(*epoch).map_err(conflict)?,
            Action::Decide(decision) => machine.promise.accept(decision).map_err(conflict)?,
            Action::Activate { epoch } => {
                let decision = machine.promise.decision_for(*epoch).map_err(conflict)?.clone();
                machine.promise.epoch = *epoch;
                machine.promise.learn(*epoch);
                if self.epoch < *epoch {
                    (self.epoch, self.leader) = (*epoch, decision.seed);
                    self.membership = decision.voters.iter().map(|it| (it.id, true)).collect();
                    self.promotions.push(Promotion { epoch: *epoch, ..Promotion::default() });
                }
            }
            Action::Rejoin { member_id, .. } if machine.id == *member_id => {}
            Action::Rejoin { epoch, member_id, .. } => {
                machine.promise.rejoin(*epoch, false).map_err(conflict)?;
                let old_id = std::mem::replace(&mut machine.id, *member_id);
                let (dir, log) = (String::new(), before.log);
                machine.archives.push(Archive {
                    dir,
                    member_id: old_id,
                    rejoined_epoch: *epoch,
                    log,
                });
            }
            _ if leader != Some(machine.id) => {
                return Err(RequestError::Rejected { status: 503, message: "not leader".into() });
            }
            Action::AddLearner { previous_id, peer_urls, .. } => {
                self.membership.remove(previous_id);
                // The leader's strict reconfiguration check.
                let voters = self.voters();
                let is_active = |it: &&Machine| self.runs(it) && voters.contains(&it.member.name);
                if self.machines.iter().filter(is_active).count() * 2 <= voters.len() + 1 {
                    return Err(RequestError::Rejected {
                        status: 409,
                        message: "unhealthy".into(),
                    });
                }
                let next = 100 + self.added.len() as u64;
                let id = *self.added.entry(peer_urls.clone()).or_insert(next);
                self.membership.entry(id).or_insert(false);
                return Ok(ActionResult::MemberId(id));
            }
            Action::PromoteLearner(id) => drop(self.membership.insert(*id, true)),
            Action::DemoteVoter(id) => drop(self.membership.insert(*id, false)),
            Action::TransferLeader(id) => self.leader = *id,
            Action::Hash => {
                let hashes = self.membership.keys().map(|id| (*id, 7)).collect();
                return Ok(ActionResult::Hashes { revision: 1, hashes });
            }
            Action::CompleteFailback { .. } => {
                self.promotions.iter_mut().for_each(|it| it.is_failed_back = true);
            }
            _ => unreachable!("{action:?}"),
        }
        Ok(ActionResult::Done)
    }

    fn set_up(&mut self, names: &[&str], is_up: bool) {
        for machine in self.machines.iter_mut().filter(|it| names.contains(&&*it.member.name)) {
            machine.is_up = is_up;
            machine.promise.learn(self.epoch);
        }
    }

    fn voters(&self) -> Vec<String> {
        let voters = self.machines.iter().filter(|it| self.membership.get(&it.id) == Some(&true));
        voters.map(|it| it.member.name.clone()).collect()
    }

    fn find(&self, member: &CenterMember) -> Result<usize, RequestError> {
        let at = self.machines.iter().position(|it| it.member == *member && it.is_up);
        at.ok_or_else(|| RequestError::Unreachable("connection refused".to_owned()))
    }
}

#[derive(Clone, Default)]
struct Fake {
    world: Arc<Mutex<World>>,
    killed: Arc<Notify>,
}

impl Members for Fake {
    fn report<'a>(
        &'a self,
        member: &'a CenterMember,
        _: Duration,
    ) -> BoxFuture<'a, Result<MemberReport, RequestError>> {
        let mut world = self.world.lock();
        let report = world.find(member).map(|at| world.report(&world.machines[at]));
        world.leaderless_reports = world.leaderless_reports.saturating_sub(1);
        std::future::ready(report).boxed()
    }

    fn act<'a>(
        &'a self,
        member: &'a CenterMember,
        action: &'a Action,
        _: Duration,
    ) -> BoxFuture<'a, Result<ActionResult, RequestError>> {
        let mut world = self.world.lock();
        world.actions += 1;
        let (actions, lost) = (world.actions, Err(RequestError::Unreachable("reset".to_owned())));
        let fault = world
            .fault
            .filter(|(at, fault)| *at == actions || *at < actions && *fault == Fault::Kill);
        let mut perform = || world.find(member).and_then(|at| world.perform(at, action));
        std::future::ready(match fault {
            None => perform(),
            Some((_, Fault::LoseRequest)) => lost,
            Some((_, Fault::LoseResponse)) => perform().and(lost),
            Some((at, Fault::Kill)) => {
                if at == actions {
                    drop(perform());
                    self.killed.notify_one();
                }
                return std::future::pending().boxed();
            }
        })
        .boxed()
    }

    fn divergence<'a>(
        &'a self,
        member: &'a CenterMember,
        _: &'a DivergenceRequest,
    ) -> BoxFuture<'a, Result<DivergenceLines, RequestError>> {
        let write = LostWrite { key: format!("on {}", member.name), ..LostWrite::default() };
        let lines =
            [DivergenceLine::Write(write), DivergenceLine::Summary(DivergenceSummary::default())];
        std::future::ready(Ok(stream::iter(lines.map(Ok)).boxed())).boxed()
    }
}

impl Fake {
    /// The example deployment, in which p2 has the longest log and r2 the longest remote one.
    fn start() -> (Self, Coordinator) {
        Self::start_with("")
    }

    /// The same, with more `lines` in the manifest.
    fn start_with(lines: &str) -> (Self, Coordinator) {
        let fake = Self::default();
        let manifest = Manifest::parse(&format!("{EXAMPLE}{lines}\n")).unwrap();
        let machine = |(id, member): (u64, CenterMember)| {
            let last_index = [0, 8, 9, 8, 8, 5, 6, 5][usize::try_from(id).unwrap()];
            let (promise, archives) = Default::default();
            Machine { member, id, is_up: true, promise, last_index, archives }
        };
        *fake.world.lock() = World {
            machines: (1..).zip(rendered::center_members(&manifest)).map(machine).collect(),
            membership: (1..=7).map(|id| (id, id <= 5)).collect(),
            leader: 1,
            settings: rendered::durability_settings(&manifest),
            ..World::default()
        };
        (fake.clone(), Coordinator::new(&manifest, fake))
    }

    /// Runs `operation`, and runs it again if it is killed.
    async fn complete<T>(&self, operation: impl AsyncFn() -> Result<T, RecoveryError>) -> T {
        let result = tokio::select! {
            result = operation() => result,
            () = self.killed.notified() => {
                self.world.lock().fault = None;
                operation().await
            }
        };
        result.unwrap_or_else(|error| panic!("{error}\n{:?}", self.world.lock()))
    }
}

/// Promotes and fails back, checks both results, and returns the number of actions.
async fn lose_and_recover(fault: Option<(usize, Fault)>) -> usize {
    let (fake, coordinator) = Fake::start();
    fake.world.lock().fault = fault;
    fake.world.lock().set_up(&PRIMARY, false);
    let promote =
        async || coordinator.plan_promotion("remote", DataLoss::PrimaryIsDown).await?.run().await;
    let promoted = fake.complete(promote).await;
    assert_eq!((promoted.epoch, &*promoted.leader), (1, "r2"), "{fault:?}");
    assert_eq!(fake.world.lock().voters(), ["r1", "r2", "r3"], "{fault:?}");

    fake.world.lock().set_up(&PRIMARY, true);
    let fail_back = async || {
        let (plan, mut lost) = (coordinator.plan_failback(&[]).await?, Vec::new());
        let visit = |write: LostWrite| {
            lost.push(write.key);
            Ok(())
        };
        let summary = plan.lost_writes(Values::Omit, visit).await.unwrap();
        assert_eq!((lost, summary.incomplete), (vec!["on p2".to_owned()], vec![]), "{fault:?}");
        plan.run().await
    };
    fake.complete(fail_back).await;
    let world = fake.world.lock();
    assert_eq!(world.voters(), ["p1", "p2", "d1", "d2", "r1"], "{fault:?}");
    assert_eq!((world.membership.len(), world.leader), (7, world.machines[0].id), "{fault:?}");
    assert!(world.promotions.iter().all(|it| it.is_failed_back), "{fault:?}");
    assert!(world.machines.iter().all(|it| world.runs(it) && it.archives.len() < 2), "{fault:?}");
    world.actions
}

#[tokio::test]
async fn promotion_and_failback_survive_a_fault_at_every_action() {
    let actions = lose_and_recover(None).await;
    assert!(actions > 25, "{actions}");
    let faults = [Fault::LoseRequest, Fault::LoseResponse, Fault::Kill];
    let cases = (1..=actions).flat_map(|at| faults.map(|fault| Some((at, fault))));
    join_all(cases.map(lose_and_recover)).await;
}

#[tokio::test]
async fn failback_replaces_a_fenced_voter_before_it_adds_members() {
    let (fake, coordinator) = Fake::start();
    fake.world.lock().set_up(&PRIMARY, false);
    coordinator
        .plan_promotion("remote", DataLoss::PrimaryIsDown)
        .await
        .unwrap()
        .run()
        .await
        .unwrap();
    // A second promotion is abandoned after it has fenced r1.
    fake.world.lock().machines[4].promise.fence(2).unwrap();
    fake.world.lock().set_up(&PRIMARY, true);
    coordinator.plan_failback(&[]).await.unwrap().run().await.unwrap();
    assert_eq!(fake.world.lock().voters(), ["p1", "p2", "d1", "d2", "r1"]);
}

#[tokio::test]
async fn failback_names_the_links_that_it_waits_for() {
    let (fake, coordinator) = Fake::start();
    fake.world.lock().set_up(&PRIMARY, false);
    coordinator
        .plan_promotion("remote", DataLoss::PrimaryIsDown)
        .await
        .unwrap()
        .run()
        .await
        .unwrap();
    fake.world.lock().set_up(&PRIMARY, true);
    fake.world.lock().blocked = Some("d1".to_owned());
    let world = Arc::clone(&fake.world);
    let coordinator = coordinator.on_progress(move |step| {
        if matches!(step, Progress::Waiting { .. }) {
            let line = step.to_string();
            assert!(line.contains("from r2 to d1") && !line.contains("from d1"), "{line}");
            world.lock().blocked = None;
        }
    });
    coordinator.plan_failback(&[]).await.unwrap().run().await.unwrap();
    assert_eq!(fake.world.lock().blocked, None);
}

#[tokio::test]
async fn survivor_is_fenced_only_if_the_promotion_can_finish() {
    let check = async |lost: usize| {
        let (fake, coordinator) = Fake::start();
        fake.world.lock().set_up(&["p1", "d1", "d2"], false);
        let plan = coordinator.plan_promotion("remote", DataLoss::PrimaryIsDown).await.unwrap();
        fake.world.lock().set_up(&["r1", "r2", "r3"][..lost], false);
        let result = plan.run().await;
        let is_fenced = fake.world.lock().machines[1].promise.fenced_epoch > 0;
        assert_eq!((result.is_ok(), is_fenced), (lost < 2, lost < 2), "{lost}: {result:?}");
    };
    join_all((0..=3).map(check)).await;
}

#[tokio::test]
async fn refusals_are_typed_and_change_nothing() {
    let check = async |down: &[&str], center: &str, is_expected: fn(&Cause) -> bool| {
        let (fake, coordinator) = Fake::start();
        fake.world.lock().set_up(down, false);
        let error = coordinator.plan_promotion(center, DataLoss::Refuse).await.unwrap_err();
        assert!(error.is_refusal() && is_expected(error.reason()), "{error}");
        let error = coordinator.plan_failback(&["x"]).await.unwrap_err();
        assert_eq!(error.reason(), &Cause::UnknownMember("x".to_owned()));
        assert_eq!(fake.world.lock().actions, 0);
    };
    let all_but_r3 = ["p1", "p2", "d1", "d2", "r1", "r2"];
    tokio::join!(
        check(&[], "remote", |cause| matches!(cause, Cause::HasLeader(_))),
        check(&PRIMARY, "recovery", |cause| matches!(cause, Cause::NotRemote { .. })),
        check(&all_but_r3, "beijing", |cause| matches!(cause, Cause::Shortfall(_))),
    );
    let (fake, coordinator) = Fake::start();
    assert!(coordinator.plan_failback(&[]).await.is_ok(), "its members have had other IDs");
    {
        let World { machines, membership, leader, .. } = &mut *fake.world.lock();
        for machine in &mut *machines {
            let votes = membership.remove(&machine.id).unwrap();
            machine.id =
                crate::config::member_id::initial_member_id(&[&machine.member.name], "city");
            membership.insert(machine.id, votes);
        }
        *leader = machines[0].id;
    }
    assert_eq!(coordinator.plan_failback(&[]).await.unwrap_err().reason(), &Cause::NotPromoted);
}

#[tokio::test]
async fn promotion_needs_a_proof_or_a_consent_that_covers_the_doubt() {
    use DataLoss::{Accept, PrimaryIsDown, Refuse};
    type Case = (&'static str, fn(&mut World), Result<Proof, Doubt>, &'static [DataLoss]);
    let cases: [Case; 6] = [
        ("durability: quorum", |it| it.has_restarted = true, Ok(Proof::NotPromised), &[]),
        ("durability: site", |_| {}, Ok(Proof::NeverAlone), &[]),
        ("durability: site", |it| it.has_restarted = true, Err(Doubt::Restarted), &[Refuse]),
        ("durability: site", |it| it.settings.clear(), Err(Doubt::Settings), &[Refuse]),
        ("", |_| {}, Err(Doubt::MayBeAlone), &[Refuse]),
        ("", |it| it.is_alone = true, Err(Doubt::WasAlone), &[Refuse, PrimaryIsDown]),
    ];
    let check = async |((lines, change, proof, refused), data_loss): (Case, DataLoss)| {
        let (fake, coordinator) = Fake::start_with(lines);
        fake.world.lock().set_up(&PRIMARY, false);
        change(&mut fake.world.lock());
        let planned = coordinator.plan_promotion("remote", data_loss).await;
        if refused.contains(&data_loss) {
            assert_eq!(planned.unwrap_err().reason(), &Cause::Unproven(proof.unwrap_err()));
            assert_eq!(fake.world.lock().actions, 0);
        } else {
            let plan = planned.unwrap();
            assert_eq!(plan.proof(), proof, "{data_loss:?}");
            assert_eq!(plan.run().await.unwrap().epoch, 1, "{proof:?} {data_loss:?}");
        }
    };
    let consents = |case: Case| [Refuse, PrimaryIsDown, Accept].map(|it| (case.clone(), it));
    join_all(cases.into_iter().flat_map(consents).map(check)).await;
}

#[tokio::test]
async fn old_plan_is_checked_again() {
    let (fake, coordinator) = Fake::start();
    fake.world.lock().set_up(&PRIMARY, false);
    let run = async move {
        let plan = coordinator.plan_promotion("remote", DataLoss::Accept).await?;
        fake.world.lock().set_up(&PRIMARY, true);
        sleep(Duration::from_millis(250)).await;
        let result = plan.run().await;
        assert_eq!(fake.world.lock().actions, 0);
        let failback = coordinator.plan_failback(&[]).await;
        if let Ok(plan) = failback {
            plan.lost_writes(Values::Omit, |_| Ok(())).await.unwrap();
            plan.run().await?;
        }
        coordinator.status().await;
        coordinator.start_without_remote().await.unwrap_err();
        result
    };
    // Spawned, to show that an application can run all of these on a multi-threaded runtime.
    let error = tokio::spawn(run).await.unwrap().unwrap_err();
    assert!(error.is_refusal() && matches!(error.reason(), Cause::HasLeader(_)), "{error}");
}

#[tokio::test]
async fn status_and_switchover_wait_for_a_handover_but_not_forever() {
    for (reports, leader) in [(7, Some("p1")), (usize::MAX, None)] {
        let (fake, coordinator) = Fake::start();
        fake.world.lock().leaderless_reports = reports;
        assert_eq!(coordinator.status().await.leader.as_deref(), leader);
        fake.world.lock().leaderless_reports = reports;
        match coordinator.plan_switchover("remote").await {
            Ok(_) => assert!(leader.is_some(), "planned without a leader"),
            Err(error) => {
                assert!(leader.is_none() && error.to_string().contains("no leader"), "{error}");
            }
        }
    }
}
