//! Takes the steps that [`crate::centers::deploy::apply`] plans.

use std::{collections::BTreeSet, fmt, time::Duration};

use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep};

use super::{
    Cause, Coordinator, DATA_TIMEOUT, MEMBER_TIMEOUT, Operation::Apply, PROGRESS_INTERVAL,
    Progress, REPORT_TIMEOUT, RecoveryError,
};
use crate::{
    centers::{
        deploy::{
            apply::{Installed, Machine, MachineState, Observed, Step, StepKind},
            rendered,
        },
        protocol::{Action, ActionResult, MemberReport, Phase, RequestError},
    },
    config::{CENTER_MEMBERS_MAX, CenterMember},
};

/// How long a step may be blocked, unless a member is loading or receiving data.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before the machines are observed again, while a step is blocked.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often one step is taken, if it keeps returning to the plan.
const REPEATS_MAX: usize = 3;
/// How long a plan, or a step that takes a member away, waits for an election in a running cluster.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// Access to the machines of a deployment. Errors are sentences for the operator.
///
/// An implementation must keep other operators out from its first inspection of a machine, and
/// every call must end in bounded time.
pub trait Machines: Send + Sync {
    /// Compares the machine at the address of `member` with the files that it should have.
    fn inspect<'a>(
        &'a self,
        member: &'a CenterMember,
    ) -> BoxFuture<'a, Result<MachineState, String>>;

    /// Does the slow part of an installation, such as copying the binary, without affecting the
    /// member. Returns whether there was any, after which the cluster is observed again.
    fn prepare<'a>(&'a self, member: &'a CenterMember) -> BoxFuture<'a, Result<bool, String>>;

    /// Installs the files of `member`, with `config` as its configuration file. Then restarts the
    /// member, or reloads it if `kind` is [`StepKind::Reload`]. Does not wait until it serves.
    fn install<'a>(
        &'a self,
        member: &'a CenterMember,
        config: String,
        kind: StepKind,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// See [`StepKind::Uninstall`].
    fn uninstall<'a>(&'a self, member: &'a CenterMember) -> BoxFuture<'a, Result<(), String>>;
}

/// Whether a plan may have steps during which writes fail, such as the restart of a sole voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Downtime {
    /// Refuse such a plan.
    Refuse,
    /// Take those steps.
    Accept,
}

/// The steps to a manifest, which have passed their checks. It holds no connection, so that
/// certificates can be issued between the plan and [`Coordinator::apply`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens until the plan is applied"]
pub struct ApplyPlan {
    /// The steps, in their order.
    pub steps: Vec<Step>,
    /// The former machines that cannot be reached, and so keep their data and keys.
    pub abandoned: Vec<CenterMember>,
    /// What it means that the steps make `site` the default durability, if they do.
    pub durability_change: Option<String>,
    former: Vec<CenterMember>,
    downtime: Downtime,
}

impl ApplyPlan {
    /// Returns whether the operator has agreed to `step`, or need not be asked.
    fn covers(&self, step: &Step, has_leader: bool) -> bool {
        let needs_consent = step.kind.is_disruptive()
            || matches!(step.kind, StepKind::Bootstrap | StepKind::Uninstall);
        // A member that was behind at the time of the plan may be needed by now.
        let is_affordable =
            step.downtime.is_none() || has_leader && self.downtime == Downtime::Accept;
        !needs_consent
            || self.steps.iter().any(|agreed| {
                agreed.is_like(step) && (is_affordable || agreed.downtime.is_some())
                    // It has started by itself, with its old files.
                    || (agreed.kind, step.kind) == (StepKind::Start, StepKind::Restart)
                        && agreed.host == step.host
                        && (step.downtime.is_none() || self.downtime == Downtime::Accept)
            })
    }
}

/// Why a step has not been taken.
enum Setback {
    /// Its preparation has taken so long that the reports may be outdated.
    Prepared,
    /// It may be possible soon.
    Blocked(String),
    Failed(String),
}

impl From<RequestError> for Setback {
    fn from(error: RequestError) -> Self {
        if error.is_transient() {
            Self::Blocked(error.to_string())
        } else {
            Self::Failed(error.to_string())
        }
    }
}

fn failed(step: &dyn fmt::Display, reason: String) -> RecoveryError {
    Apply.incomplete(Cause::Step { step: step.to_string(), reason })
}

/// Returns one of `members` for each address that has not been observed.
fn unknown(observed: &Observed<'_>, mut members: Vec<CenterMember>) -> Vec<CenterMember> {
    let known = observed.all().flat_map(|it| [it.member.clone(), it.running_member()]);
    let mut hosts: BTreeSet<_> = known.map(|it| it.client_url.host().to_owned()).collect();
    members.retain(|member| hosts.insert(member.client_url.host().to_owned()));
    members.truncate(CENTER_MEMBERS_MAX.saturating_sub(observed.former.len()));
    members
}

impl Coordinator {
    /// Compares the manifest with `machines`. `previous` lists the members of the manifest that was
    /// applied last, in case that no machine of this one knows of them.
    ///
    /// # Errors
    /// Refuses if a machine is unreachable or unfit, or if a step needs downtime that is not accepted.
    #[doc(hidden)]
    pub async fn plan_apply(
        &self,
        machines: &dyn Machines,
        previous: &[CenterMember],
        downtime: Downtime,
    ) -> Result<ApplyPlan, RecoveryError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let mut observed = self.observe(machines, previous, &[]).await;
        let abandoned = observed.former.iter().filter(|machine| machine.state.is_err());
        let abandoned: Vec<_> = abandoned.map(|machine| machine.member.clone()).collect();
        while observed.leader().is_none()
            && observed.all().any(|it| it.state.as_ref().is_ok_and(|state| state.is_running))
            && Instant::now() < deadline
        {
            sleep(RETRY_INTERVAL).await;
            observed = self.observe(machines, previous, &abandoned).await;
        }
        let steps = observed.plan().map_err(|reasons| Apply.refused(Cause::Unfit(reasons)))?;
        let costly = steps.iter().find_map(|step| Some((step.to_string(), step.downtime?)));
        if let Some((step, reason)) = costly.filter(|_| downtime == Downtime::Refuse) {
            return Err(Apply.refused(Cause::Downtime { step, reason }));
        }
        let durability_change = (observed.machines.iter())
            .find_map(|it| it.installed.as_ref()?.durability_change(self.manifest()));
        let former = observed.former.into_iter().map(|machine| machine.member).collect();
        Ok(ApplyPlan { steps, abandoned, durability_change, former, downtime })
    }

    /// Takes steps until the cluster matches the manifest, and its members have caught up.
    ///
    /// # Errors
    /// Fails if a step fails or stays blocked, or if one becomes necessary that takes a member away
    /// and is not in `plan`. Plan and apply again to resume.
    #[doc(hidden)]
    pub async fn apply(
        &self,
        machines: &dyn Machines,
        plan: &ApplyPlan,
    ) -> Result<(), RecoveryError> {
        // A machine that cannot run the binary must show that before a member makes way for it.
        let prepared = join_all(self.expected.iter().map(|member| machines.prepare(member))).await;
        for (member, result) in self.expected.iter().zip(prepared) {
            result.map_err(|reason| failed(&format!("prepare {}", member.name), reason))?;
        }
        let (mut taken, mut progressed, mut reported) =
            (Vec::new(), Instant::now(), Instant::now());
        let (mut loading_at, mut leaderless_since) = (progressed, None);
        let mut preparations_left = REPEATS_MAX * self.expected.len();
        loop {
            let observed = self.observe(machines, &plan.former, &plan.abandoned).await;
            leaderless_since =
                observed.leader().is_none().then(|| leaderless_since.unwrap_or_else(Instant::now));
            let may_elect = leaderless_since.is_some_and(|at| at.elapsed() < ELECTION_TIMEOUT);
            let (goal, setback) = match observed.plan().map(|steps| steps.into_iter().next()) {
                Ok(None) => match observed.straggler() {
                    None => return Ok(()),
                    Some(reason) => ("finish".to_owned(), Setback::Blocked(reason)),
                },
                // Only a leader's report shows what the cluster can spare, and a handover hides it.
                Ok(Some(step)) if step.kind.is_disruptive() && may_elect => {
                    (step.to_string(), Setback::Blocked("the cluster has no leader".to_owned()))
                }
                Ok(Some(step)) => {
                    match self.attempt(machines, plan, &observed, &step, &taken).await {
                        Ok(()) => {
                            taken.push(step.clone());
                            self.progress(&Progress::Applied(step));
                            (progressed, reported) = (Instant::now(), Instant::now());
                            leaderless_since = None;
                            continue;
                        }
                        Err(setback) => (step.to_string(), setback),
                    }
                }
                Err(reasons) => ("continue".to_owned(), Setback::Blocked(reasons.join("; "))),
            };
            let is_loading = observed.all().filter_map(|it| it.report.as_ref()).any(|it| {
                it.phase == Phase::Starting
                    && it.member_id != 0
                    && (it.raft.is_none() || it.leader().is_some())
            });
            if is_loading && progressed.elapsed() < DATA_TIMEOUT {
                loading_at = Instant::now();
            }
            let reason = match setback {
                // A machine loses its copy of the binary with each connection.
                Setback::Prepared if preparations_left == 0 => {
                    let reason = "the binary had to be copied too often; check the SSH connection";
                    return Err(failed(&goal, reason.to_owned()));
                }
                Setback::Prepared => {
                    preparations_left -= 1;
                    progressed = Instant::now();
                    continue;
                }
                Setback::Blocked(reason)
                    if progressed.max(loading_at).elapsed() < BLOCKED_TIMEOUT =>
                {
                    reason
                }
                Setback::Blocked(reason) | Setback::Failed(reason) => {
                    return Err(failed(&goal, reason));
                }
            };
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                self.progress(&Progress::Blocked { goal, reason });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Inspects the manifest's machines, and the former ones that they, `previous` or the Raft
    /// membership name.
    async fn observe(
        &self,
        access: &dyn Machines,
        previous: &[CenterMember],
        abandoned: &[CenterMember],
    ) -> Observed<'_> {
        let inspect = async |member: &CenterMember| {
            let state = match abandoned.contains(member) {
                true => Err("it is unreachable".to_owned()),
                false => access.inspect(member).await,
            };
            Machine::new(member.clone(), state)
        };
        let machines = join_all(self.expected.iter().map(inspect)).await;
        let installed = machines.iter().filter_map(|machine| machine.installed.as_ref());
        let own = installed.filter(|installed| installed.cluster() == self.manifest().name());
        let listed = own.flat_map(Installed::members).chain(previous.iter().cloned()).collect();
        let (manifest, former) = (self.manifest(), Vec::new());
        let mut observed = Observed { manifest, layout: manifest, machines, former };
        observed.former = join_all(unknown(&observed, listed).iter().map(inspect)).await;
        self.fetch_reports(&mut observed).await;
        let unlisted = unknown(&observed, observed.unlisted());
        if !unlisted.is_empty() {
            observed.former.extend(join_all(unlisted.iter().map(inspect)).await);
            self.fetch_reports(&mut observed).await;
        }
        observed
    }

    /// The reports come after the inspections, because a step depends on their being recent.
    async fn fetch_reports<'a>(&'a self, observed: &mut Observed<'a>) {
        let machines = observed.machines.iter_mut().chain(&mut observed.former);
        join_all(machines.map(|it| self.fetch_report(it))).await;
        let layout = self.current(observed.all().filter_map(|it| it.report.as_ref()));
        observed.layout = layout.manifest();
    }

    async fn fetch_report(&self, machine: &mut Machine) {
        (machine.report, machine.error) = Default::default();
        if machine.state.as_ref().is_ok_and(|state| !state.is_running) {
            return;
        }
        match self.query(&machine.running_member(), REPORT_TIMEOUT).await {
            Ok(report) if report.cluster == self.manifest().name() => {
                // See `Observed::unlisted`.
                if machine.member.site.is_empty() {
                    machine.member.site.clone_from(&report.site);
                    machine.member.center.clone_from(&report.center);
                }
                machine.report = Some(report);
            }
            Ok(report) => machine.error = format!("it answers for cluster {}", report.cluster),
            Err(error) => machine.error = error.to_string(),
        }
    }

    async fn attempt(
        &self,
        machines: &dyn Machines,
        plan: &ApplyPlan,
        observed: &Observed<'_>,
        step: &Step,
        taken: &[Step],
    ) -> Result<(), Setback> {
        if !plan.covers(step, observed.leader().is_some()) {
            return Err(match observed.leader() {
                None => Setback::Blocked("the cluster has no leader".to_owned()),
                Some(_) => Setback::Failed("the plan did not have this step".to_owned()),
            });
        }
        observed.blocker(step).map_or(Ok(()), |reason| Err(Setback::Blocked(reason)))?;
        let machine = observed.machine(step);
        if taken.iter().filter(|earlier| earlier.is_like(step)).count() >= REPEATS_MAX {
            let state = machine.map_or(step.member.clone(), Machine::describe);
            return Err(Setback::Failed(format!("that has had no lasting effect on {state}")));
        }
        let leads = observed.leader().is_some_and(|(_, leader)| leader.member_id == step.id);
        let action = match (step.kind, machine) {
            (StepKind::Demote | StepKind::Remove, _) if leads => {
                if let Some(id) = observed.successor() {
                    self.ask_leader(observed, Action::TransferLeader(id)).await?;
                }
                return Err(Setback::Blocked(
                    "another voter must take over as the leader".to_owned(),
                ));
            }
            (StepKind::Promote, _) => Action::PromoteLearner(step.id),
            (StepKind::Demote, _) => Action::DemoteVoter(step.id),
            (StepKind::Remove, _) => Action::Remove(step.id),
            (_, None) => unreachable!("only a removal needs no machine"),
            (StepKind::Add, Some(machine)) => return self.add(observed, machine).await,
            (StepKind::Uninstall, Some(machine)) => {
                return machines.uninstall(&machine.member).await.map_err(Setback::Failed);
            }
            (kind, Some(machine)) => {
                if machines.prepare(&machine.member).await.map_err(Setback::Failed)? {
                    return Err(Setback::Prepared);
                }
                if kind == StepKind::Move {
                    let peer_urls = self.peer_urls(machine);
                    self.ask_leader(observed, Action::Move { id: step.id, peer_urls }).await?;
                }
                let installed = machines.install(&machine.member, observed.config(machine), kind);
                return installed.await.map_err(Setback::Failed);
            }
        };
        self.ask_leader(observed, action).await.map(drop)
    }

    async fn add(&self, observed: &Observed<'_>, machine: &Machine) -> Result<(), Setback> {
        let CenterMember { center, site, .. } = machine.member.clone();
        // A member that has lost its data must not vote under its old ID.
        let previous = observed.entry(machine).filter(|entry| !entry.name.is_empty());
        let (previous_id, peer_urls) = (previous.map_or(0, |it| it.id), self.peer_urls(machine));
        let add = Action::AddLearner { previous_id, peer_urls, center, site };
        let (ActionResult::MemberId(member_id), &MemberReport { epoch, cluster_id, .. }) =
            self.ask_leader(observed, add).await?
        else {
            return Err(Setback::Failed("the leader has returned no member ID".to_owned()));
        };
        Ok(self.act(&machine.member, &Action::Rejoin { epoch, cluster_id, member_id }).await?)
    }

    /// Makes one attempt, because a later one would rest on outdated reports. Also returns the
    /// leader's report.
    async fn ask_leader<'a>(
        &self,
        observed: &'a Observed<'_>,
        action: Action,
    ) -> Result<(ActionResult, &'a MemberReport), Setback> {
        let leader = observed.leader();
        let (machine, report) =
            leader.ok_or(Setback::Blocked("the cluster has no leader".into()))?;
        Ok((self.members.act(&machine.running_member(), &action, MEMBER_TIMEOUT).await?, report))
    }

    fn peer_urls(&self, machine: &Machine) -> Vec<String> {
        let own = self.manifest().members().filter(|(_, member)| member.name == machine.name());
        own.map(|(_, member)| rendered::url(self.manifest(), member, rendered::PEER_PORT)).collect()
    }
}
