//! Drives promotion, failback and switchover through the members' recovery API.
//!
//! The coordinator keeps no state of its own. It derives each step from the members' reports, so an
//! interrupted operation resumes when it is planned and run again, from any machine. The safety
//! rules are in [`crate::centers::rules::promotion`].
//!
//! It does not print or prompt, and reaches members only through [`Members`].

mod alone;
mod apply;
mod cluster;
mod divergence;
mod error;
mod failback;
mod members;
mod progress;
mod promote;
mod proof;
mod switchover;
#[cfg(test)]
mod tests;
mod voters;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tripod_net::tls::Connector;

pub use self::{
    apply::{ApplyPlan, Downtime, Machines},
    divergence::Values,
    error::{Cause, OpenError, Operation, RecoveryError},
    failback::FailbackPlan,
    members::{DivergenceLines, HttpMembers, Members},
    progress::{Goal, Progress},
    promote::{MemberPlan, Promoted, PromotionPlan, Unusable},
    proof::DataLoss,
    switchover::SwitchoverPlan,
};
use crate::{
    centers::{
        deploy::{manifest::Manifest, rendered},
        protocol::{Action, ActionResult, Build, MemberReport, Primary, RequestError},
        rules::{outage::failed_links, promotion::Sites, proof::Expected, tiebreaker::Timing},
        status::{Assessment, Observation, Observations, assess},
    },
    config::CenterMember,
};

/// Timeout for a member's report.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The largest store that `status` hashes. Larger ones are left to the periodic check.
const HASHED_BYTES_MAX: u64 = 256 << 20;
/// How long a leadership transfer may take to reach all members.
const HANDOVER_TIME: Duration = Duration::from_millis(500);
/// How long a member may be unresponsive. Its port closes briefly whenever its phase changes.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member may take to load or fetch its data.
const DATA_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Interval between polls and retries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a report that only explains a wait, which it must not prolong much.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between progress reports during a wait.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Promotes the remote site of a deployment, and fails back to the primary site.
///
/// It works alike on embedded members and on `tripod serve`, and need not run on a member's
/// machine. Dropping one of its futures is safe: plan and run the operation again to resume it.
///
/// # Examples
/// Here all three members run in one process. With the output of `tripod center render`, create the
/// coordinator with [`Coordinator::open`] instead.
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let [.., high, low] = std::process::id().to_be_bytes();
/// # let manifest = tripod::deployment::Manifest::parse(&"
/// # cluster: shop
/// # tls: false
/// # round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 200 }
/// # centers:
/// #   - { name: a, site: east, role: production, members: [{ name: p1, address: NET.1 }] }
/// #   - { name: b, site: east, role: local-recovery, members: [{ name: d1, address: NET.2 }] }
/// #   - { name: c, site: west, role: remote-recovery, members: [{ name: r1, address: NET.3 }] }
/// # ".replace("NET", &format!("127.{}.{low}", high | 0x80)))?;
/// # let (dir, timeout) = (tempfile::tempdir()?, std::time::Duration::from_secs(60));
/// # let start = async |name: &str| {
/// #     tripod::Builder::from_manifest(&manifest, name, dir.path().join(name))?.start().await
/// # };
/// use tripod::deployment::{Coordinator, DataLoss, HttpMembers, LostWrite, Values};
///
/// let coordinator = Coordinator::new(&manifest, HttpMembers::plaintext());
/// let coordinator = coordinator.on_progress(|step| println!("{step}"));
/// let (p1, d1, r1) = (start("p1").await?, start("d1").await?, start("r1").await?);
/// # let put = async |durability, key| tokio::time::timeout(timeout, async {
/// #     while p1.client().with_durability(durability).set(key, "open").await.is_err() {
/// #         tokio::time::sleep(std::time::Duration::from_millis(100)).await;
/// #     }
/// # }).await;
/// put(tripod::Durability::Site, "orders/1").await?;
///
/// // A write misses the remote site, and then the primary site is lost.
/// r1.shutdown().await?;
/// put(tripod::Durability::Quorum, "carts/7").await?;
/// p1.shutdown().await?;
/// d1.shutdown().await?;
/// let r1 = start("r1").await?;
/// // Without a tiebreaker, only the caller knows that the primary site is not merely cut off.
/// assert!(coordinator.plan_promotion("west", DataLoss::Refuse).await.is_err());
/// let plan = coordinator.plan_promotion("west", DataLoss::PrimaryIsDown).await?;
/// assert_eq!(plan.run().await?.epoch, 1);
///
/// // It is back.
/// let (p1, d1) = (start("p1").await?, start("d1").await?);
/// let (plan, mut lost) = (coordinator.plan_failback(&[]).await?, Vec::new());
/// let keep = |write: LostWrite| Ok(lost.push((write.exact_key(), write.value())));
/// plan.lost_writes(Values::Include, keep).await?;
/// assert!(lost.contains(&("carts/7".into(), Some("open".into()))));
/// plan.run().await?;
/// # for member in [r1, d1, p1] { member.shutdown().await?; }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Coordinator {
    /// `None` only within a member that promotes its own site, which needs just the fields below.
    manifest: Option<Manifest>,
    cluster: String,
    primary_site: String,
    expected: Vec<CenterMember>,
    durability: Expected,
    timing: Timing,
    members: Arc<dyn Members>,
    on_progress: Arc<dyn Fn(&Progress) + Send + Sync>,
    /// The same with [`Manifest::reversed`].
    reversed: Option<Box<Self>>,
}

impl fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinator").field("members", &self.expected).finish_non_exhaustive()
    }
}

/// The responses of the members that were queried.
#[derive(Clone, Debug, Default)]
struct Survey {
    reports: Vec<MemberReport>,
    /// The name of each member that did not respond, and the error.
    unreachable: Vec<(String, RequestError)>,
}

impl Survey {
    /// Returns the leader of the newest epoch and term. If accepted data loss has led to two
    /// clusters in one epoch, it is that of the larger one.
    fn leader(&self) -> Option<&MemberReport> {
        let leaders = self.reports.iter().filter(|member| member.is_leader());
        leaders.max_by_key(|leader| {
            let size = self.reports.iter().filter(|member| member.cluster_id == leader.cluster_id);
            (leader.epoch, size.count(), leader.raft.as_ref().map(|raft| raft.term))
        })
    }

    fn report(&self, name: &str) -> Option<&MemberReport> {
        self.reports.iter().find(|member| member.name == name)
    }
}

/// Returns whether `member` runs in a cluster that was promoted and has not failed back.
fn is_promoted(member: &MemberReport) -> bool {
    member.raft.as_ref().is_some_and(|raft| raft.promoted_site().is_some())
}

/// Observes all `members` at once. If they do not agree on a leader, it may be handing over, so those
/// that have responded are observed again, half a second after the first time.
#[doc(hidden)]
pub async fn observe_all<'a, M, F: Future<Output = Observation>>(
    members: &'a [M],
    observe: impl Fn(&'a M) -> F,
) -> Vec<Observation> {
    let started = Instant::now();
    let mut observed = join_all(members.iter().map(&observe)).await;
    let leaders: BTreeSet<_> =
        observed.iter().filter_map(|it| Some(it.report.as_ref()?.raft.as_ref()?.leader)).collect();
    if leaders.len() > 1 || leaders.contains(&None) {
        sleep_until(started + HANDOVER_TIME).await;
        let mut repeats = Vec::new();
        for (member, observed) in members.iter().zip(&mut observed) {
            if observed.report.is_some() {
                let observing = observe(member);
                repeats.push(async move { *observed = observing.await });
            }
        }
        join_all(repeats).await;
    }
    observed
}

impl Coordinator {
    /// Creates a coordinator that reaches the members of `manifest` through `members`.
    ///
    /// # Examples
    /// ```
    /// use tripod::deployment::{Coordinator, HttpMembers, Manifest};
    ///
    /// let text = std::fs::read_to_string("examples/three-center/city.yaml")?;
    /// let manifest = Manifest::parse(&text)?;
    /// let coordinator = Coordinator::new(&manifest, HttpMembers::plaintext());
    /// assert_eq!(coordinator.primary_site(), "shanghai");
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    pub fn new(manifest: &Manifest, members: impl Members + 'static) -> Self {
        let election_timeout = Duration::from_millis(rendered::election_timeout_ms(manifest));
        let written = Self {
            manifest: Some(manifest.clone()),
            cluster: manifest.name().to_owned(),
            primary_site: manifest.primary_site().to_owned(),
            expected: rendered::center_members(manifest),
            durability: rendered::expected_durability(manifest),
            timing: Timing(election_timeout),
            members: Arc::new(members),
            on_progress: Arc::new(|progress| tracing::info!("{progress}")),
            reversed: None,
        };
        let reversed = manifest.reversed().map(|manifest| Self {
            primary_site: manifest.primary_site().to_owned(),
            manifest: Some(manifest),
            ..written.clone()
        });
        Self { reversed: reversed.map(Box::new), ..written }
    }

    /// Creates the coordinator with which one of the `expected` members can [take over](Self::take_over).
    pub(crate) fn of_member(
        cluster: String,
        expected: Vec<CenterMember>,
        primary_site: String,
        (durability, timing): (Expected, Timing),
        tls: Option<Arc<Connector>>,
    ) -> Self {
        let members = Arc::new(HttpMembers::with_connector(tls));
        let on_progress = Arc::new(|progress: &Progress| tracing::warn!("taking over: {progress}"));
        let (manifest, reversed) = (None, None);
        Self {
            manifest,
            cluster,
            primary_site,
            expected,
            durability,
            timing,
            members,
            on_progress,
            reversed,
        }
    }

    /// Opens the output of `tripod center render`, or a copy of its `manifest.yaml` and `client`.
    ///
    /// # Errors
    /// Fails if the manifest or the operator's certificate cannot be read.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, OpenError> {
        let manifest = Manifest::read(dir.as_ref().join(rendered::MANIFEST_FILE))?;
        Ok(Self::new(&manifest, HttpMembers::rendered(&manifest, dir.as_ref())?))
    }

    /// Passes each step to `report`, which must not block. By default, steps are logged.
    #[must_use]
    pub fn on_progress(mut self, report: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(report);
        if let Some(reversed) = &mut self.reversed {
            reversed.on_progress = Arc::clone(&self.on_progress);
        }
        self
    }

    /// Returns the manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        self.manifest.as_ref().expect("a member's own coordinator only takes over")
    }

    /// Returns the site of the manifest's production center. After a switchover,
    /// [`Assessment::primary_site`] differs from it.
    #[must_use]
    pub fn primary_site(&self) -> &str {
        &self.primary_site
    }

    /// Returns the coordinator whose primary site is `site`, or else this one.
    fn with_primary(&self, site: Option<&str>) -> &Self {
        self.reversed.as_deref().filter(|it| Some(it.primary_site()) == site).unwrap_or(self)
    }

    /// Returns the coordinator for the primary site that `members` report.
    fn current<'a>(&self, members: impl IntoIterator<Item = &'a MemberReport>) -> &Self {
        let own = members.into_iter().filter(|member| member.cluster == self.cluster);
        self.with_primary(Primary::newest(own).site.as_deref())
    }

    /// Asks every member for its state, and returns the cluster's health, its problems and what to
    /// do next. Takes up to three seconds if a member is unreachable. Otherwise it also compares the
    /// hashes of their data, if that is at most 256 MiB. Members that disagree about the leader are
    /// asked a second time, since it may be handing over.
    ///
    /// This is `tripod center status`, except for the current RPO, which is in the leader's
    /// [`Client::status`](crate::Client::status).
    pub async fn status(&self) -> Assessment {
        let observe = |member: &CenterMember| {
            let (member, members) = (member.clone(), Arc::clone(&self.members));
            async move {
                let report = members.report(&member, REPORT_TIMEOUT).await;
                Observation::new(member, report.map_err(|error| error.to_string()))
            }
        };
        let time = jiff::Timestamp::now();
        assess(&self.observations(observe_all(&self.expected, observe).await, time).await)
    }

    /// Combines the observations of `members` at `time` with their hashes and the manifest.
    #[doc(hidden)]
    pub async fn observations(
        &self,
        members: Vec<Observation>,
        time: jiff::Timestamp,
    ) -> Observations {
        let version_max = self.manifest().cluster_version_max.as_ref().map(|max| max.value);
        let current = self.current(members.iter().filter_map(|member| member.report.as_ref()));
        let learners = current.manifest().members().filter(|(_, member)| member.learner);
        Observations {
            cluster: self.manifest().cluster.value.clone(),
            build: Some(Build::current()),
            format_version: version_max.or(Some(tripod_storage::version::FORMAT_VERSION_MAX)),
            primary_site: current.primary_site().to_owned(),
            learners: Some(learners.map(|(_, member)| member.name.clone()).collect()),
            durability: current.durability.clone(),
            election_timeout_ms: Some(rendered::election_timeout_ms(self.manifest())),
            hashes: self.hashes(&members).await.unwrap_or_default(),
            members,
            time,
            ..Observations::default()
        }
    }

    /// Has the leader hash every member's data, unless that would take long or wait for a member.
    async fn hashes(&self, members: &[Observation]) -> Option<BTreeMap<u64, u32>> {
        let reports =
            members.iter().map(|it| it.report.as_ref().filter(|it| it.leader().is_some()));
        let leader = reports.collect::<Option<Vec<_>>>()?.into_iter().find(|it| it.is_leader())?;
        leader.raft.as_ref()?.store_bytes.filter(|bytes| *bytes <= HASHED_BYTES_MAX)?;
        let member = self.member(&leader.name).ok()?;
        match self.members.act(member, &Action::Hash, REPORT_TIMEOUT).await.ok()? {
            ActionResult::Hashes { hashes, .. } => Some(hashes),
            _ => None,
        }
    }

    fn sites(&self) -> Sites<'_> {
        let primary = self.primary_site();
        let remote = self.expected.iter().filter(|member| member.site != primary);
        Sites { primary, remote_members: remote.count() }
    }

    /// Returns whether the manifest makes member `name` a voter.
    fn is_voter(&self, name: &str) -> bool {
        self.manifest().members().any(|(_, member)| member.name == name && !member.learner)
    }

    fn member(&self, name: &str) -> Result<&CenterMember, Cause> {
        let member = self.expected.iter().find(|member| member.name == name);
        member.ok_or_else(|| Cause::UnknownMember(name.to_owned()))
    }

    fn progress(&self, progress: &Progress) {
        (self.on_progress)(progress);
    }

    /// Queries each member for which `timeout` returns one. Fails if an address answers as another
    /// member or cluster.
    async fn survey(
        &self,
        timeout: &(dyn Fn(&CenterMember) -> Option<Duration> + Sync),
    ) -> Result<Survey, Cause> {
        let (mut queried, mut queries) = (Vec::new(), Vec::new());
        for member in &self.expected {
            if let Some(timeout) = timeout(member) {
                queried.push(member);
                queries.push(self.query(member, timeout));
            }
        }
        let (results, mut survey) = (join_all(queries).await, Survey::default());
        for (member, result) in queried.into_iter().zip(results) {
            match result {
                Ok(report) => {
                    self.check_identity(member, &report)?;
                    survey.reports.push(report);
                }
                Err(error) => survey.unreachable.push((member.name.clone(), error)),
            }
        }
        Ok(survey)
    }

    async fn query(
        &self,
        member: &CenterMember,
        timeout: Duration,
    ) -> Result<MemberReport, RequestError> {
        let started = Instant::now();
        let mut report = self.members.report(member, timeout).await;
        // Do not mistake a change of phase for an outage.
        while report.is_err() && started.elapsed() < timeout / 6 {
            sleep(POLL_INTERVAL).await;
            report = self.members.report(member, timeout.saturating_sub(started.elapsed())).await;
        }
        report
    }

    fn check_identity(&self, member: &CenterMember, report: &MemberReport) -> Result<(), Cause> {
        let describe = |name: &str, cluster: &str, site: &str| {
            format!("member {name} of cluster {cluster} in site {site}")
        };
        let expected = describe(&member.name, &self.cluster, &member.site);
        let found = describe(&report.name, &report.cluster, &report.site);
        if found == expected {
            return Ok(());
        }
        Err(Cause::WrongMember { url: member.client_url.to_string(), found, expected })
    }

    /// Performs `action` on `member`, retrying while it is unavailable.
    async fn act(&self, member: &CenterMember, action: &Action) -> Result<(), RequestError> {
        let deadline = Instant::now() + MEMBER_TIMEOUT;
        loop {
            match self.members.act(member, action, MEMBER_TIMEOUT).await {
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                result => return result.map(drop),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls member `name` until its report satisfies `is_done`, and returns that report. Fails if
    /// the member stops responding or takes too long.
    async fn wait_for(
        &self,
        name: &str,
        goal: Goal,
        is_done: &mut (dyn FnMut(&MemberReport) -> Result<bool, Cause> + Send),
    ) -> Result<MemberReport, Cause> {
        let (member, started) = (self.member(name)?, Instant::now());
        let (mut responded, mut reported, mut last) = (started, started, None);
        while started.elapsed() < DATA_TIMEOUT {
            match self.members.report(member, REPORT_TIMEOUT).await {
                Ok(report) if is_done(&report)? => return Ok(report),
                Ok(report) => (responded, last) = (Instant::now(), Some(report)),
                Err(error) if responded.elapsed() > MEMBER_TIMEOUT => {
                    return Err(Cause::StoppedResponding { member: name.to_owned(), goal, error });
                }
                Err(_) => {}
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                let cause = match &last {
                    Some(report) => self.cause_of_delay(report).await,
                    None => None,
                };
                self.progress(&Progress::Waiting { member: name.to_owned(), goal, cause });
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Cause::TimedOut { member: name.to_owned(), goal })
    }

    /// Returns the fault of `member`, or of its links to the rest of its cluster, if one is known.
    async fn cause_of_delay(&self, member: &MemberReport) -> Option<String> {
        let disk = member.disk_error.as_ref().map(|it| format!("its disk cannot be written: {it}"));
        let disk = disk.or_else(|| member.has_slow_disk().then(|| "its disk is slow".to_owned()));
        let own = member.error.clone().or(disk).or_else(|| member.join_error.clone());
        if own.is_some() || member.is_fenced() {
            return own;
        }
        // A member does not know that requests to it fail.
        let ask = |other: &CenterMember| (other.name != member.name).then_some(CAUSE_TIMEOUT);
        let others = self.survey(&ask).await.ok()?.reports;
        // Syncs delay probes on both sides, and that is not the link's fault.
        let others = others.iter().filter(|it| {
            it.cluster_id == member.cluster_id && it.disk_error.is_none() && !it.has_slow_disk()
        });
        let (others, member) = (others.collect::<Vec<_>>(), [member]);
        let failed = failed_links(&others, &member).chain(failed_links(&member, &others));
        let failed = failed.collect::<Vec<_>>().join(", ");
        (!failed.is_empty()).then(|| {
            format!("requests fail {failed}; check that the peer and client ports are open")
        })
    }

    /// Waits until a fenced member has stopped and read its log, if it has one.
    async fn wait_until_stopped(&self, name: &str) -> Result<MemberReport, Cause> {
        let mut is_stopped = |member: &MemberReport| {
            Ok(member.log.is_some() || member.error.is_some() || member.member_id == 0)
        };
        self.wait_for(name, Goal::Stop, &mut is_stopped).await
    }
}
