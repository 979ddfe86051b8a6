//! Talks to the recovery API of a rendered deployment's members.
//!
//! `promote` and `failback` keep no state of their own. They derive each step from the members'
//! reports, so running them again resumes them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tripod::{
    centers::{
        planning::{
            deploy,
            manifest::{CLIENT_DIR, Manifest},
            promotion::Sites,
        },
        recovery::{Action, ActionResult, MemberReport, Phase, RecoveryClient, RequestError},
    },
    config::CenterMember,
    net::tls::{Connector, Settings, Trust},
};

use super::render;
use crate::output;

/// Timeout for a member's report.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one attempt at an action. Hashing a large store takes the longest.
const ACTION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a member may be unresponsive. Its port closes briefly whenever its phase changes.
pub(super) const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to retry an action on the leader, which may be changing.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member may take to load or fetch its data.
const DATA_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Interval between polls and retries.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between progress messages during a wait.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A directory from `render` or `up`, and the operator's credentials in it.
pub(super) struct Deployment {
    pub(super) manifest: Manifest,
    pub(super) members: Vec<CenterMember>,
    pub(super) dir: PathBuf,
    tls: Option<Arc<Connector>>,
    /// The origin of the times in progress messages.
    pub(super) started: Instant,
}

/// The responses of the members that were queried.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) reports: Vec<MemberReport>,
    /// The name of each member that did not respond, and the error.
    pub(super) unreachable: Vec<(String, String)>,
}

impl Survey {
    /// Returns the leader of the newest epoch and term. If `--accept-data-loss` has led to two
    /// clusters in one epoch, it is that of the larger one.
    pub(super) fn leader(&self) -> Option<&MemberReport> {
        let leaders = self.reports.iter().filter(|member| member.is_leader());
        leaders.max_by_key(|leader| {
            let size = self.reports.iter().filter(|member| member.cluster_id == leader.cluster_id);
            (leader.epoch, size.count(), leader.raft.as_ref().map(|raft| raft.term))
        })
    }

    /// Lists the unreachable members with their errors, one per line.
    pub(super) fn describe_unreachable(&self) -> String {
        self.unreachable.iter().map(|(name, error)| format!("\n  {name}: {error}")).collect()
    }
}

impl Deployment {
    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        // Explains a wrong directory.
        render::read_client_env(dir)?;
        let manifest = render::load_manifest(dir)?;
        let client_dir = dir.join(CLIENT_DIR);
        let connector = || {
            let settings = Settings {
                cert_file: client_dir.join(deploy::CERT_FILE),
                key_file: client_dir.join(deploy::KEY_FILE),
                ..Settings::default()
            };
            Connector::new(settings, Trust::File(client_dir.join(deploy::CA_FILE))).map(Arc::new)
        };
        let tls = manifest.tls.then(connector).transpose()?;
        let members = deploy::center_members(&manifest);
        Ok(Self { manifest, members, dir: dir.to_owned(), tls, started: Instant::now() })
    }

    pub(super) fn sites(&self) -> Sites<'_> {
        let preferred = self.manifest.preference().first().copied().unwrap_or_default();
        let member = self.members.iter().find(|member| member.center == preferred);
        let primary = member.map_or("", |member| &member.site);
        let remote = self.members.iter().filter(|member| member.site != primary);
        Sites { primary, remote_members: remote.count() }
    }

    /// Returns whether the manifest makes member `name` a voter.
    pub(super) fn is_voter(&self, name: &str) -> bool {
        self.manifest.members().any(|(_, member)| member.name == name && !member.learner)
    }

    pub(super) fn progress(&self, message: &str) {
        output::print_line(&format!("[{:5.1} s] {message}", self.started.elapsed().as_secs_f64()));
    }

    pub(super) fn client(&self, name: &str) -> anyhow::Result<RecoveryClient> {
        let member = self.members.iter().find(|member| member.name == name);
        let member = member.with_context(|| format!("member {name} is not in the manifest"))?;
        Ok(RecoveryClient::new(member.client_url.clone(), self.tls.clone()))
    }

    /// Queries each member for which `timeout` returns one.
    ///
    /// # Errors
    /// Fails if an address answers as another member or cluster.
    pub(super) async fn survey(
        &self,
        timeout: impl Fn(&CenterMember) -> Option<Duration>,
    ) -> anyhow::Result<Survey> {
        let query = async |(member, timeout): (&CenterMember, Duration)| {
            let mut client = RecoveryClient::new(member.client_url.clone(), self.tls.clone());
            let started = Instant::now();
            let mut report = client.report(timeout).await;
            // Do not mistake a change of phase for an outage.
            while report.is_err() && started.elapsed() < timeout / 6 {
                sleep(POLL_INTERVAL).await;
                report = client.report(timeout.saturating_sub(started.elapsed())).await;
            }
            (member.clone(), report)
        };
        let queried = self.members.iter().filter_map(|member| Some((member, timeout(member)?)));
        let mut survey = Survey::default();
        for (member, report) in join_all(queried.map(query)).await {
            match report {
                Ok(report) => {
                    self.check_identity(&member, &report)?;
                    survey.reports.push(report);
                }
                Err(error) => survey.unreachable.push((member.name, error.to_string())),
            }
        }
        Ok(survey)
    }

    fn check_identity(&self, member: &CenterMember, report: &MemberReport) -> anyhow::Result<()> {
        let cluster = &self.manifest.cluster.value;
        ensure!(
            (&report.cluster, &report.name, &report.site) == (cluster, &member.name, &member.site),
            "{} is member {} of cluster {} in site {}, but {} describes member {} of cluster \
             {cluster} in site {}; check --dir",
            member.client_url,
            report.name,
            report.cluster,
            report.site,
            self.dir.display(),
            member.name,
            member.site,
        );
        Ok(())
    }

    /// Performs `action` on member `name`, retrying while the member is unavailable.
    pub(super) async fn act(&self, name: &str, action: &Action) -> Result<(), RequestError> {
        let client = self.client(name);
        let mut client = client.map_err(|error| RequestError::Unreachable(error.to_string()))?;
        let deadline = Instant::now() + MEMBER_TIMEOUT;
        loop {
            match client.act(action, MEMBER_TIMEOUT).await {
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                result => return result.map(drop),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls member `name` until its report satisfies `is_done`, and returns that report.
    ///
    /// # Errors
    /// Fails if the member stops responding or takes too long.
    pub(super) async fn wait_for(
        &self,
        name: &str,
        goal: &str,
        is_done: impl Fn(&MemberReport) -> anyhow::Result<bool>,
    ) -> anyhow::Result<MemberReport> {
        let mut client = self.client(name)?;
        let started = Instant::now();
        let (mut responded, mut reported, mut cause) = (started, started, None);
        while started.elapsed() < DATA_TIMEOUT {
            match client.report(REPORT_TIMEOUT).await {
                Ok(report) if is_done(&report)? => return Ok(report),
                Ok(report) => (responded, cause) = (Instant::now(), report.error),
                Err(error) if responded.elapsed() > MEMBER_TIMEOUT => {
                    bail!("member {name} stopped responding before it could {goal}: {error}")
                }
                Err(_) => {}
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                let cause = cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
                self.progress(&format!("waiting for {name} to {goal}{cause}"));
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("timed out waiting for member {name} to {goal}; check its log")
    }

    /// Waits until a fenced member has stopped and read its log, if it has one.
    pub(super) async fn wait_until_stopped(&self, name: &str) -> anyhow::Result<MemberReport> {
        let is_stopped = |member: &MemberReport| {
            Ok(member.log.is_some() || member.error.is_some() || member.member_id == 0)
        };
        self.wait_for(name, "stop and read its log", is_stopped).await
    }
}

/// The running cluster of one epoch, addressed through its current leader.
pub(super) struct Cluster<'a> {
    deployment: &'a Deployment,
    /// The leader's last report.
    pub(super) leader: MemberReport,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(deployment: &'a Deployment, leader: &MemberReport) -> Self {
        Self { deployment, leader: leader.clone() }
    }

    /// Returns whether `member` must discard its data to take part in this cluster.
    pub(super) fn is_stale(&self, member: &MemberReport) -> bool {
        member.is_fenced() || member.cluster_id != self.leader.cluster_id
    }

    /// Fails if `member` runs in another cluster and no newer epoch will fence it.
    pub(super) fn check_not_foreign(&self, member: &MemberReport) -> anyhow::Result<()> {
        let is_stopping =
            member.is_fenced() || member.member_id == 0 || member.epoch < self.leader.epoch;
        ensure!(
            is_stopping || !self.is_stale(member),
            "{} belongs to another cluster ({:x}) than the leader {}, because it was restored, \
             reinstalled or promoted separately. To give up that cluster, save a snapshot of it, \
             stop the member, move its data directory aside and start it again.",
            member.name,
            member.cluster_id,
            self.leader.name
        );
        Ok(())
    }

    /// Finds the current leader, if there is one, and updates its report.
    pub(super) async fn refresh(&mut self) -> anyhow::Result<()> {
        let ask = |member: &CenterMember| {
            let is_up = member.name == self.leader.name || self.leader.reaches(&member.name);
            is_up.then_some(REPORT_TIMEOUT)
        };
        let mut survey = self.deployment.survey(ask).await?;
        survey.reports.retain(|member| member.cluster_id == self.leader.cluster_id);
        if let Some(leader) = survey.leader() {
            self.leader = leader.clone();
        } else if let Some(former) = survey.reports.iter().find(|it| it.name == self.leader.name) {
            // Its successor may be a member that it had not reached yet.
            self.leader.peers.clone_from(&former.peers);
        }
        Ok(())
    }

    /// Performs `action` on the leader. `step` describes it, after "failed to".
    pub(super) async fn act(&mut self, step: &str, action: Action) -> anyhow::Result<ActionResult> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.deployment.client(&self.leader.name)?.act(&action, ACTION_TIMEOUT).await {
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                result => return result.with_context(|| format!("failed to {step}")),
            }
            sleep(POLL_INTERVAL).await;
            self.refresh().await?;
        }
    }

    /// Has the `stale` members set their data aside and join as learners. Returns once they serve.
    pub(super) async fn rejoin(&mut self, stale: &[&MemberReport]) -> anyhow::Result<()> {
        let (deployment, epoch, cluster_id) =
            (self.deployment, self.leader.epoch, self.leader.cluster_id);
        for MemberReport { name, member_id, peer_urls, center, site, .. } in stale {
            let (peer_urls, center, site) = (peer_urls.clone(), center.clone(), site.clone());
            let add = Action::AddLearner { previous_id: *member_id, peer_urls, center, site };
            let added = self.act(&format!("add {name} as a learner"), add).await?;
            let ActionResult::MemberId(member_id) = added else { bail!("unexpected {added:?}") };
            let rejoin = Action::Rejoin { epoch, cluster_id, member_id };
            deployment
                .act(name, &rejoin)
                .await
                .with_context(|| format!("failed to make {name} rejoin"))?;
            deployment.progress(&format!("{name} is rejoining as a learner"));
        }
        for member in stale {
            self.wait_until_serving(&member.name).await?;
            deployment.progress(&format!("{} has caught up", member.name));
        }
        Ok(())
    }

    /// Waits until member `name` serves in this cluster, and returns its report.
    pub(super) async fn wait_until_serving(&self, name: &str) -> anyhow::Result<MemberReport> {
        let is_serving = |member: &MemberReport| {
            ensure!(!member.is_fenced(), "{name} was fenced by epoch {}", member.fenced_epoch);
            Ok(member.phase == Phase::Serving && !self.is_stale(member))
        };
        self.deployment.wait_for(name, "catch up", is_serving).await
    }
}
