//! Plans `tripod center apply`: the steps from what the machines run to what a manifest says.
//!
//! The command takes only the first step of a plan, and then observes and plans again. It therefore
//! keeps no state, and an interrupted run needs no special handling. The order is:
//!
//! 1. whatever brings back a member that is down, and the removal of those that stay down;
//! 2. new members, each as a learner first;
//! 3. demotions and removals, so that the quorum never depends on fewer members than necessary;
//! 4. restarts and reloads, with the leader last.
//!
//! The tiebreaker is no member, and has [a plan of its own](TiebreakerPlan).

mod checks;
mod facts;
mod machine;
mod step;
#[cfg(test)]
mod tests;
mod tiebreaker;

pub use self::{
    facts::{Expected, Facts, digest, installed_files},
    machine::{Installed, Machine, MachineState},
    step::{Step, StepKind},
    tiebreaker::TiebreakerPlan,
};
use super::{manifest::Manifest, rendered};
use crate::{
    centers::protocol::{MemberReport, MembershipEntry, Phase, RaftReport},
    config::{CenterMember, ClusterState, Url},
};

/// Maximum lag of a member that has caught up. The reports of a busy cluster differ in age.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Everything that a plan depends on.
#[derive(Clone, Debug)]
pub struct Observed<'a> {
    /// The manifest as it is written, from which the files are rendered.
    pub manifest: &'a Manifest,
    /// The same with the roles and voters of the current primary site.
    pub layout: &'a Manifest,
    /// The manifest's machines, in its order.
    pub machines: Vec<Machine>,
    /// The machines that an earlier manifest had, and this one lacks.
    pub former: Vec<Machine>,
}

impl Observed<'_> {
    /// Returns the remaining steps. Without a leader, the membership is unknown, so they end with
    /// [`StepKind::Elect`].
    ///
    /// # Errors
    /// Returns every reason that the manifest cannot be applied to these machines.
    pub fn plan(&self) -> Result<Vec<Step>, Vec<String>> {
        let refusals = self.refusals();
        if !refusals.is_empty() {
            return Err(refusals);
        }
        let mut steps = match self.raft() {
            None => self.plan_start(),
            // A failback restores the membership, and needs only that the machines run.
            Some(raft) if raft.promoted_site().is_some() => {
                self.in_order().into_iter().filter_map(|it| self.update(it)).collect()
            }
            Some(raft) => self.plan_changes(raft),
        };
        for step in &mut steps {
            step.downtime = self.downtime(step);
        }
        Ok(steps)
    }

    fn plan_start(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for machine in self.in_order() {
            let Some(step) = self.update(machine) else { continue };
            match step.kind {
                StepKind::Start if self.is_bootstrapping() => {
                    steps.push(Step { kind: StepKind::Bootstrap, ..step });
                }
                // The installed lists of members name the machines that are still to be removed.
                StepKind::Reload
                    if machine.state().outdated.iter().all(|it| it == rendered::MANIFEST_FILE) => {}
                _ => steps.push(step),
            }
        }
        steps.push(Step::new(StepKind::Elect, "", ""));
        steps
    }

    fn plan_changes(&self, raft: &RaftReport) -> Vec<Step> {
        let (mut repairs, mut additions, mut replacements) = (Vec::new(), Vec::new(), Vec::new());
        let (mut removals, mut updates) = (Vec::new(), Vec::new());
        for entry in raft.members.iter().filter(|entry| self.machine_of(entry.id).is_none()) {
            let id = format!("{:x}", entry.id);
            let name = if entry.name.is_empty() { &id } else { &entry.name };
            let step = Step { id: entry.id, ..Step::new(StepKind::Remove, name, "") };
            repairs.push(step);
        }
        for former in &self.former {
            let has_successor = self.machines.iter().any(|it| it.name() == former.name());
            match self.is_caught_up(former) {
                false => repairs.extend(self.retire(former)),
                true if has_successor => {}
                true => removals.extend(self.retire(former)),
            }
        }
        let mut machines = self.in_order();
        // The leader adds no member while too many voters are down, and one without data is.
        machines.sort_by_key(|machine| self.entry(machine).is_none());
        for machine in machines {
            let (update, is_new) = (self.update(machine), machine.is_empty());
            let votes = !is_new && self.entry(machine).is_some_and(|entry| !entry.is_learner);
            let add = is_new.then(|| self.step(StepKind::Add, machine));
            let promote =
                (self.is_voter(machine) && !votes).then(|| self.step(StepKind::Promote, machine));
            // Two members must not have one name, which is also that of their node.
            let mut former = self.former.iter().filter(|it| it.name() == machine.name());
            if let Some(former) = former.find(|former| self.is_caught_up(former)) {
                replacements.extend(self.retire(former).chain(update).chain(add).chain(promote));
                continue;
            }
            match self.is_caught_up(machine) {
                true => updates.extend(update),
                false => repairs.extend(update),
            }
            additions.extend(add.into_iter().chain(promote));
            if votes && !self.is_voter(machine) {
                removals.push(self.step(StepKind::Demote, machine));
            }
        }
        [repairs, additions, replacements, removals, updates].concat()
    }

    /// Returns the step that gives a machine of the manifest its files, unless it runs with them.
    fn update(&self, machine: &Machine) -> Option<Step> {
        let entry = self.entry(machine);
        if entry.is_some_and(|it| machine.has_moved(it)) {
            return Some(self.step(StepKind::Move, machine));
        }
        Some(Step { id: entry.map_or(0, |it| it.id), ..machine.update(&self.config(machine))? })
    }

    fn retire(&self, former: &Machine) -> impl Iterator<Item = Step> {
        let remove = self.entry(former).map(|_| self.step(StepKind::Remove, former));
        let is_installed = former.installed.as_ref().is_some_and(|installed| {
            installed.cluster() == self.manifest.name() && installed.is(&former.member)
        });
        remove.into_iter().chain(is_installed.then(|| self.step(StepKind::Uninstall, former)))
    }

    fn step(&self, kind: StepKind, machine: &Machine) -> Step {
        let id = self.entry(machine).map_or(0, |entry| entry.id);
        Step { id, ..Step::new(kind, machine.name(), machine.host()) }
    }

    /// Returns the configuration file of a machine of the manifest. Once the cluster has started, it
    /// keeps a machine without data from starting another one.
    #[must_use]
    pub fn config(&self, machine: &Machine) -> String {
        let member = self.manifest.members().find(|(_, member)| member.name == machine.name());
        let state =
            if self.is_bootstrapping() { ClusterState::New } else { ClusterState::Existing };
        let config =
            member.map(|(center, member)| rendered::config(self.manifest, center, member, state));
        config.unwrap_or_default()
    }

    /// Returns whether nothing shows that a cluster has served, or was begun with other voters.
    fn is_bootstrapping(&self) -> bool {
        let voters = rendered::peers(self.manifest, false);
        self.all().all(|machine| {
            let is_founder = |installed: &Installed| {
                installed.text("initial-cluster-state") != "existing"
                    && (machine.is_empty() || installed.text("initial-cluster") == voters)
            };
            machine.state.is_ok()
                && machine.installed.iter().all(is_founder)
                && machine.report.iter().all(|it| !it.has_data && it.leader().is_none())
        })
    }

    /// Returns the manifest's machines: first those that are down, of which those with data come
    /// first; then learners, followers and the leader. The remote site precedes the primary one.
    fn in_order(&self) -> Vec<&Machine> {
        let mut machines: Vec<_> = self.machines.iter().collect();
        machines.sort_by_key(|it| {
            let leads = it.report.as_ref().is_some_and(MemberReport::is_leader);
            let is_up = (self.is_caught_up(it), it.report.is_some());
            (is_up, it.is_empty(), leads, self.is_voter(it), !self.is_remote(it))
        });
        machines
    }

    /// Returns the current and the former machines.
    pub fn all(&self) -> impl Iterator<Item = &Machine> + Clone {
        self.machines.iter().chain(&self.former)
    }

    /// Returns the members of the Raft membership whose machines are unknown, without a center or site.
    /// A run that has installed files while there was no leader may have replaced every list of them.
    #[must_use]
    pub fn unlisted(&self) -> Vec<CenterMember> {
        let reports = self.all().filter_map(|machine| machine.report.as_ref());
        let views = reports.clone().filter_map(|report| report.raft.as_ref());
        let views: Vec<_> = self.raft().map_or_else(|| views.collect(), |raft| vec![raft]);
        let is_unlisted = |entry: &&MembershipEntry| {
            // One without a name has never served.
            !entry.name.is_empty()
                && reports.clone().all(|report| report.member_id != entry.id)
                && self.all().all(|machine| !machine.hosts(entry))
        };
        let member = |entry: &MembershipEntry| {
            let address = entry.peer_urls.first()?.parse::<Url>().ok()?.host().parse().ok()?;
            let client_url = rendered::url_at(self.manifest, address, rendered::CLIENT_PORT);
            let (name, (site, center)) = (entry.name.clone(), Default::default());
            Some(CenterMember { name, site, center, client_url: client_url.parse().ok()? })
        };
        views.iter().flat_map(|raft| &raft.members).filter(is_unlisted).filter_map(member).collect()
    }

    /// Returns the machine that `step` concerns, if it is known.
    #[must_use]
    pub fn machine(&self, step: &Step) -> Option<&Machine> {
        self.all().find(|machine| machine.host() == step.host)
    }

    /// Returns the leader of the newest epoch and term.
    #[must_use]
    pub fn leader(&self) -> Option<(&Machine, &MemberReport)> {
        let reports = self.all().filter_map(|machine| Some((machine, machine.report.as_ref()?)));
        let leaders = reports.filter(|(_, report)| report.is_leader());
        leaders.max_by_key(|(_, it)| (it.epoch, it.raft.as_ref().map(|raft| raft.term)))
    }

    /// Returns the ID of the best voter to take over from a leader that loses its vote.
    #[must_use]
    pub fn successor(&self) -> Option<u64> {
        let (order, leader) = (self.layout.preference(), self.leader()?.1.member_id);
        let voters = self.all().filter(|machine| self.is_caught_up(machine));
        let voters = voters.filter_map(|machine| Some((machine, self.entry(machine)?)));
        let others = voters.filter(|(_, entry)| !entry.is_learner && entry.id != leader);
        let best = others.min_by_key(|(machine, _)| {
            (!self.is_voter(machine), order.iter().position(|it| *it == machine.member.center))
        });
        best.map(|(_, entry)| entry.id)
    }

    fn raft(&self) -> Option<&RaftReport> {
        self.leader()?.1.raft.as_ref()
    }

    /// Returns the member that runs on `machine`, or is expected to.
    #[must_use]
    pub fn entry(&self, machine: &Machine) -> Option<&MembershipEntry> {
        let reports =
            |it: &Machine, id| it.report.as_ref().is_some_and(|report| report.member_id == id);
        let entries = self.raft()?.members.iter();
        let mut silent =
            entries.clone().filter(|entry| !self.all().any(|it| reports(it, entry.id)));
        let own = entries.clone().find(|entry| reports(machine, entry.id));
        own.or_else(|| silent.find(|entry| machine.hosts(entry)))
    }

    fn machine_of(&self, id: u64) -> Option<&Machine> {
        self.all().find(|machine| self.entry(machine).is_some_and(|entry| entry.id == id))
    }

    fn is_voter(&self, machine: &Machine) -> bool {
        let mut voters = self.layout.members().filter(|(_, member)| !member.learner);
        voters.any(|(_, member)| member.address.to_string() == machine.host())
    }

    fn is_remote(&self, machine: &Machine) -> bool {
        machine.member.site != self.layout.primary_site()
    }

    fn is_caught_up(&self, machine: &Machine) -> bool {
        let (Some(report), Some(leader)) = (&machine.report, self.raft()) else { return false };
        let follows = |raft: &RaftReport| {
            raft.leader == leader.leader
                && raft.applied_index + LAG_ENTRIES_MAX >= leader.applied_index
        };
        report.phase == Phase::Serving
            && report.raft.as_ref().is_some_and(follows)
            && !leader.lagging.contains(&report.member_id)
            && leader.members.iter().any(|entry| entry.id == report.member_id)
    }
}
