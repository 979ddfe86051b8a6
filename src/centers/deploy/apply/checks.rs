//! What prevents a plan, what a step must wait for, and what it costs.

use tripod_storage::{command::Command, version::FORMAT_VERSION_MAX};

use super::{Machine, Observed, Step, StepKind};
use crate::{
    centers::{
        protocol::{MemberReport, Phase, Primary, RaftReport},
        rules::{durability::majority, outage},
    },
    config::DEFAULT_QUOTA_BYTES,
};

impl Observed<'_> {
    pub(super) fn refusals(&self) -> Vec<String> {
        let of_machines = self.machines.iter().flat_map(|machine| {
            let faults = self.refusal_of(machine).into_iter().chain(machine.state().faults);
            faults.map(|fault| format!("{} at {}: {fault}", machine.name(), machine.host()))
        });
        let refusals: Vec<_> = of_machines.collect();
        if refusals.is_empty() { self.refusal_of_cluster().into_iter().collect() } else { refusals }
    }

    fn refusal_of(&self, machine: &Machine) -> Option<String> {
        if let Err(error) = &machine.state {
            return Some(error.clone());
        }
        let Some(installed) = &machine.installed else {
            let reason = "it has data, but no configuration; move /var/lib/tripod aside";
            return machine.state().has_data.then(|| reason.to_owned());
        };
        let (name, cluster) = (installed.text("name"), installed.cluster());
        if (name, cluster) != (machine.name(), self.manifest.name()) {
            return Some(format!(
                "it holds member {name:?} of cluster {cluster:?}; check the address. If that member \
                 no longer runs there, move /var/lib/tripod aside"
            ));
        }
        let running = machine.running_member();
        if running.client_url.scheme() != machine.member.client_url.scheme() {
            return Some("'tls' cannot be changed for an existing cluster".to_owned());
        }
        if machine.is_empty() {
            return None;
        }
        let primary = self.primary().site.or_else(|| installed.primary_site());
        if (Some(running.site) != primary) != self.is_remote(machine) {
            let reason = "the manifest moves it into or out of the primary site; use 'tripod center \
                          switchover', or remove the member and add it again";
            return Some(reason.to_owned());
        }
        let (_, leader) = self.leader()?;
        if self.raft()?.promoted_site().is_some() {
            return None;
        }
        if machine.report.as_ref().is_some_and(|it| it.is_fenced() || it.epoch > leader.epoch) {
            return Some(
                "a promotion has not been completed; see 'tripod center status'".to_owned(),
            );
        }
        if self.entry(machine).is_some_and(|it| it.peer_urls.is_empty() && machine.has_moved(it)) {
            return Some(
                "the leader's build cannot move it; first apply its old address".to_owned(),
            );
        }
        let is_foreign =
            machine.report.iter().any(|it| ![0, leader.cluster_id].contains(&it.cluster_id));
        let reason = "the cluster has removed it, or its data is another cluster's; stop it, and move \
                      /var/lib/tripod/data aside";
        (is_foreign || self.entry(machine).is_none()).then(|| reason.to_owned())
    }

    fn refusal_of_cluster(&self) -> Option<String> {
        if !self.is_bootstrapping() && self.all().all(Machine::is_empty) {
            let reason = "the cluster has run before, but no reachable machine has its data; start its \
                          machines or restore a backup. For a new cluster, delete /var/lib/tripod \
                          everywhere and use another --dir";
            return Some(reason.to_owned());
        }
        let raft = self.raft()?;
        let quota = self
            .manifest
            .quota_backend_bytes
            .as_ref()
            .map_or(DEFAULT_QUOTA_BYTES, |it| it.value.get());
        if let Some(bytes) = raft.store_bytes.filter(|bytes| quota < raft.quota_bytes.min(*bytes)) {
            return Some(format!(
                "the store holds {bytes} bytes, so a quota-backend-bytes of {quota} would stop all writes"
            ));
        }
        let (version, max) = (raft.cluster_version, self.manifest.cluster_version_max.as_ref());
        if version > max.map_or(FORMAT_VERSION_MAX, |max| max.value) {
            return Some(format!(
                "the cluster has version {version}, which never decreases; use a newer build, or \
                 raise cluster-version-max"
            ));
        }
        let primary =
            self.primary().site.or_else(|| self.leader()?.0.installed.as_ref()?.primary_site());
        let had_sites =
            self.all().any(|it| Some(it.running_member().site) != primary && !it.is_empty());
        let sites = self.layout.sites();
        let has_sites = had_sites || sites.len() > 1;
        if let Some(site) = primary.filter(|site| has_sites && site != self.layout.primary_site()) {
            let remedy = match self.layout.centers().any(|center| center.site == site) {
                true => "first run 'tripod center switchover'",
                false => "keep that name in the manifest",
            };
            return Some(format!("{site} is the primary site; {remedy}"));
        }
        let voters = raft.members.iter().filter(|entry| !entry.is_learner).count();
        let (leader, _) = self.leader()?;
        let mut wanted = self.machines.iter().filter(|machine| self.is_voter(machine));
        (voters == 1 && wanted.all(|it| it.name() == leader.name() && it.host() != leader.host()))
            .then(|| {
                format!(
                    "{} is the only voter; give the member that replaces it another name",
                    leader.name()
                )
            })
    }

    fn primary(&self) -> Primary {
        Primary::newest(self.all().filter_map(|machine| machine.report.as_ref()))
    }

    /// Returns why writes fail during `step`, although all other members are well.
    pub(super) fn downtime(&self, step: &Step) -> Option<&'static str> {
        let machine =
            self.machine(step).filter(|it| step.kind.is_disruptive() && !it.is_empty())?;
        if self.leader().is_none() {
            return Some("no leader can be seen, so the cluster may depend on that member");
        }
        let is_restart = matches!(step.kind, StepKind::Restart | StepKind::Move);
        let is_promoted = self.raft()?.promoted_site().is_some();
        let votes = |machine: &Machine| match is_promoted {
            true => self.entry(machine).is_some_and(|entry| !entry.is_learner),
            false => self.is_voter(machine),
        };
        let voters = self.machines.iter().filter(|machine| votes(machine)).count();
        let remote = self.machines.iter().filter(|machine| self.is_remote(machine));
        let others = remote.filter(|other| other.name() != machine.name()).count();
        let confirms = self.is_remote(machine) && self.needs_remote_majority();
        if self.has_failed(machine) || step.kind == StepKind::Demote {
            None
        } else if is_restart && votes(machine) && voters - 1 < majority(voters) {
            Some("the other voters are not a quorum")
        } else {
            let needed = if is_restart { majority(others + 1) } else { 1 };
            (confirms && others < needed).then_some("too few remote members remain to confirm them")
        }
    }

    /// Returns whether writes fail, and do not just pause, without a majority of the remote members.
    fn needs_remote_majority(&self) -> bool {
        let (Some((leader, report)), Some(raft)) = (self.leader(), self.raft()) else {
            return false;
        };
        let is_set = |key, value| leader.installed.as_ref().is_some_and(|it| it.text(key) == value);
        // In earlier versions, writes time out before they fall back.
        let goes_alone = is_set("when-site-lost", "fall-back")
            && raft.cluster_version >= Command::Alone(true).min_cluster_version()
            && report.tiebreaker.iter().all(|it| it.error.is_none() && it.grant.is_some());
        is_set("default-durability", "site") && !goes_alone && !self.layout.is_spread()
    }

    /// Returns what `step`, the first one of the plan, must wait for.
    #[must_use]
    pub fn blocker(&self, step: &Step) -> Option<String> {
        let (machine, all) = (self.machine(step), self.all());
        let is_silent = |it: &&Machine| it.state().is_running && it.report.is_none();
        let no_answer =
            |it: &Machine| format!("{} does not answer on its client port", it.describe());
        match step.kind {
            // Its report may show that the cluster is not new.
            StepKind::Bootstrap => all.filter(|it| !it.is_empty()).find(is_silent).map(no_answer),
            StepKind::Elect => {
                Some(all.clone().find(is_silent).map_or_else(|| self.why_leaderless(), no_answer))
            }
            StepKind::Add => {
                let Some(report) = &machine?.report else { return machine.map(no_answer) };
                let is_awaited = self.entry(machine?).is_some_and(|entry| entry.name.is_empty());
                // A founder that waits for its peers may start under its first ID at any moment.
                let is_founding = report.phase == Phase::Waiting && !report.has_lost_data;
                let wait = report.join_error.as_ref().map(|reason| format!(": {reason}"));
                (is_awaited && (wait.is_none() || is_founding) && !report.is_fenced())
                    .then(|| format!("{} is joining{}", step.member, wait.unwrap_or_default()))
            }
            StepKind::Promote => machine.filter(|it| !self.is_caught_up(it)).map(behind),
            // The signal would end a process that has only just started.
            StepKind::Reload if machine?.state().status.is_empty() => {
                machine.filter(is_silent).map(no_answer)
            }
            kind if kind.is_disruptive() => match self.raft() {
                Some(raft) => self.blocker_of_outage(step, raft),
                // The cluster may be working behind a firewall.
                None => all.filter(|it| it.host() != step.host).find(is_silent).map(no_answer),
            },
            _ => None,
        }
    }

    fn why_leaderless(&self) -> String {
        // A remote member with data never waits, so these are in the primary site.
        let waits = |report: &MemberReport| report.phase == Phase::Waiting && report.has_data;
        let waiting = self.all().filter(|it| it.report.as_ref().is_some_and(waits));
        let waiting: Vec<_> = waiting.map(Machine::name).collect();
        let states = self.all().map(Machine::describe).collect::<Vec<_>>().join(", ");
        if waiting.is_empty() {
            return format!("none of these leads: {states}");
        }
        format!(
            "the remote site has not confirmed to {} that it was not promoted. If it is lost or new, \
             and you are certain of that, run 'tripod center start --without-remote'. The members are {states}",
            waiting.join(", ")
        )
    }

    /// Returns a member of the cluster that has not caught up, if there is one.
    #[must_use]
    pub fn straggler(&self) -> Option<String> {
        self.machines
            .iter()
            .find(|it| self.entry(it).is_some() && !self.is_caught_up(it))
            .map(behind)
    }

    /// Returns whether the cluster already works without the member on `machine`. Reports are not
    /// simultaneous, so one that is in contact with the leader may only have missed an election.
    fn has_failed(&self, machine: &Machine) -> bool {
        let (Some(report), Some((_, leader))) = (&machine.report, self.leader()) else {
            return true;
        };
        let reaches = |from: &MemberReport, to: &MemberReport| {
            from.reaches(&to.name)
                && from.raft.as_ref().is_some_and(|raft| {
                    !raft.unreachable_peers.contains(&to.name)
                        && !raft.lagging.contains(&to.member_id)
                })
        };
        let is_in_contact =
            report.phase == Phase::Serving && reaches(report, leader) && reaches(leader, report);
        !is_in_contact && !self.is_caught_up(machine)
    }

    fn blocker_of_outage(&self, step: &Step, raft: &RaftReport) -> Option<String> {
        let is_up = |id| self.machine_of(id).is_some_and(|machine| self.is_caught_up(machine));
        let mut others = raft.members.iter().filter(|entry| entry.id != step.id);
        // Members that have failed need not wait for each other. But this one may only look so.
        if self.machine_of(step.id).is_none_or(|machine| self.has_failed(machine)) {
            let voters = raft.members.iter().filter(|entry| !entry.is_learner).count();
            let left = others.filter(|entry| !entry.is_learner && is_up(entry.id)).count();
            return (left < majority(voters)).then(|| {
                format!("only {left} of {voters} voters have caught up, which is no quorum")
            });
        }
        if let Some(entry) = others.find(|entry| !is_up(entry.id)) {
            return Some(
                self.machine_of(entry.id).map_or(format!("{:x} is down", entry.id), behind),
            );
        }
        let reports = self.all().filter(|it| self.is_caught_up(it)).flat_map(|it| &it.report);
        // Failed polls and slow members are ignored, because later steps may bring the new addresses and
        // the longer timeouts that they need.
        let remaining = reports.filter(|report| report.member_id != step.id);
        let remaining: Vec<_> =
            remaining.map(|it| MemberReport { peers: Vec::new(), ..it.clone() }).collect();
        if let Some(obstacle) = outage::obstacle(raft, &Vec::from_iter(&remaining), &[]) {
            return Some(obstacle);
        }
        // The ack set follows the membership one change at a time, and must not be outrun.
        let remote = self.all().filter(|it| it.running_member().site != self.layout.primary_site());
        let remote: Vec<_> = remote.filter_map(|machine| Some(self.entry(machine)?.id)).collect();
        let is_settled = remote.is_empty()
            || raft.ack_set.is_empty()
            || raft.ack_set.len() == remote.len()
                && remote.iter().all(|id| raft.ack_set.contains(id));
        (!is_settled).then(|| "the members that confirm site writes are still changing".to_owned())
    }
}

fn behind(machine: &Machine) -> String {
    format!("{} has not caught up", machine.describe())
}
