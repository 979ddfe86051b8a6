//! Switches from the source to the target.
//!
//! Invariant: at most one of them accepts writes. Each attempt has a fence at the target, and an alarm
//! of its own that stops the source. An alarm is cleared only once its attempt cannot open the target.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};
use tripod_storage::{Revision, migration::Step};

use super::{Migration, follower::Follower, source::Source, target::State, transient};
use crate::{
    output::{print_line, print_progress},
    remote::client::Client,
    signals::StopSignals,
};

/// Writes are stopped only once a round of catching up takes no longer than this.
const ROUND_TIME_MAX: Duration = Duration::from_millis(500);
/// How long each cluster may take to respond when a cutover is undone.
const UNDO_TIMEOUT: Duration = Duration::from_secs(15);
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks of the source after the cutover, and how many it must refuse in a row
/// to count as stopped.
const GUARD_INTERVAL: Duration = Duration::from_secs(1);
const GUARD_REFUSALS_MIN: u32 = 5;

const WAY_BACK: &str = "see docs/runbooks/migration.md#go-back";

/// What a cutover has done so far.
struct Cutover<'a> {
    /// `None` after an error.
    follower: Option<Follower<'a>>,
    /// The target's state after the fence.
    fenced: State,
    /// The revision to which a restore has last bumped the source, or 0.
    bump: Revision,
    has_sent_open: bool,
    /// The requests to stop the source that have not been answered, and so may still arrive.
    unanswered: u32,
}

impl Migration {
    /// Runs the cutover. If that fails or takes longer than `pause_timeout`, resumes the source.
    pub(super) async fn cut_over(&self, pause_timeout: Duration) -> Result<()> {
        if let Some(revision) = self.check().await? {
            self.check_source(revision).await?;
            print_line(&format!(
                "The cutover happened at revision {revision}. No write has reached etcd since."
            ));
            return Ok(());
        }
        self.check_portable().await?;
        let mut bump = None;
        let mut cutover = self.retry(async || self.prepare(&mut bump).await).await?;
        let mut signals = StopSignals::new()?;
        print_progress("stopping etcd's writes");
        let started = Instant::now();
        let result = tokio::select! {
            result = timeout(pause_timeout, self.retry(async || self.switch(&mut cutover).await)) => {
                result.unwrap_or_else(|_| Err(anyhow!("it has exceeded --pause-timeout")))
            }
            signal = signals.wait() => Err(anyhow!("received {signal}")),
        };
        let revision = match result {
            Ok(revision) => revision,
            Err(error) => {
                print_progress(&format!("the cutover has failed: {error:#}"));
                match self.undo(Some(cutover.fenced).filter(|_| !cutover.has_sent_open)).await? {
                    // Only the response was lost.
                    Some(revision) => revision,
                    None if cutover.unanswered > 0 => bail!(
                        "etcd accepts writes again, but its writes may still be stopped by a request \
                         that it has not answered; run 'tripod migrate cancel' in that case"
                    ),
                    None => bail!("nothing has changed, and etcd accepts writes again"),
                }
            }
        };
        print_line(&format!(
            "Cut over at revision {revision}, after a pause of {:.2} s. Redirect the \
             clients now, before their leases expire, and then stop etcd.",
            started.elapsed().as_secs_f64(),
        ));
        Ok(())
    }

    /// Does all that is possible while the source accepts writes.
    async fn prepare(&self, known_bump: &mut Option<Revision>) -> Result<Cutover<'_>> {
        let mut follower = Follower::connect(self).await?;
        // The snapshot also brings etcd's file into memory, which its hash would read page by page.
        // One in every attempt could make each of them fall behind.
        let bump = match *known_bump {
            None => *known_bump.insert(follower.reload_users().await?),
            Some(bump) => follower.sync_users().await.map(|()| bump)?,
        };
        loop {
            let started = Instant::now();
            let revision = follower.catch_up().await?;
            if started.elapsed() <= ROUND_TIME_MAX {
                break;
            }
            self.report(format!("catching up: revision {revision}"));
        }
        let fenced = self.target.fence().await?;
        Ok(Cutover { follower: Some(follower), fenced, bump, has_sent_open: false, unanswered: 0 })
    }

    /// Stops the source, copies the rest, compares, and opens the target. Returns the revision.
    async fn switch<'a>(&'a self, cutover: &mut Cutover<'a>) -> Result<Revision> {
        let mut follower = match cutover.follower.take() {
            Some(follower) => follower,
            None => Follower::connect(self).await?,
        };
        if let Some(revision) = follower.state.opened_at() {
            return Ok(revision);
        }
        let fence = cutover.fenced.fence;
        cutover.unanswered += 1;
        follower.source.set_stopped(cutover.fenced.alarm_id(), true).await?;
        cutover.unanswered -= 1;
        let revision = follower.catch_up().await?;
        follower.sync_users().await?;
        let auth = (follower.state.auth_revision, follower.state.auth_enabled);
        follower.sync_compaction().await?;
        print_progress(&format!("comparing the hashes at revision {revision}"));
        let (leases, source, mut target) = tokio::try_join!(
            follower.source.leases(),
            follower.source.hash(),
            self.target.hash(revision, cutover.bump)
        )?;
        if source.compact_revision > target.compact_revision {
            follower.compact(source.compact_revision).await?;
            target = self.target.hash(revision, cutover.bump).await?;
        }
        let head = follower.source.header().await?;
        ensure!(
            head.revision == revision && follower.source.is_stopped().await?,
            "etcd still accepts writes; do not change its alarms during a cutover"
        );
        ensure!(
            (source.hash, source.compact_revision) == (target.hash, target.compact_revision),
            "the data differs: etcd has hash {} at compact revision {}, and the new cluster {} at {}; \
             compare etcd's members with 'etcdctl endpoint hashkv --cluster', and migrate to a new cluster",
            source.hash,
            source.compact_revision,
            target.hash,
            target.compact_revision,
        );
        let open = Step::Open { fence, revision, auth, term: head.raft_term, leases };
        cutover.has_sent_open = true;
        let state = self.target.apply(&open).await?;
        state.opened_at().ok_or_else(|| transient("the new cluster has not opened"))
    }

    /// Resumes the source's writes, unless the target has opened. Returns its revision in that case.
    /// `closed` is its state after a fence since which this command has not tried to open it.
    async fn undo(&self, closed: Option<State>) -> Result<Option<Revision>> {
        let fence = self.retry(async || self.target.fence().await);
        // With `closed`, no earlier attempt can open it either, so the fence is optional.
        let limit = if closed.is_some() { FENCE_TIMEOUT } else { UNDO_TIMEOUT };
        let state = timeout(limit, fence).await.map_err(anyhow::Error::from).flatten();
        let state = state.or_else(|error| closed.ok_or(error)).context(
            "etcd's writes stay stopped, because the new cluster may have opened; run this again \
             when it responds, or stop all its members for good and run 'etcdctl alarm disarm'",
        )?;
        if state.opened_at().is_none() {
            let resume =
                self.retry(async || Source::connect(&self.source).await?.resume(&state).await);
            timeout(UNDO_TIMEOUT, resume).await.map_err(anyhow::Error::from).flatten().context(
                "etcd's writes may still be stopped; once the cause is gone, run 'tripod migrate cancel'",
            )?;
        }
        Ok(state.opened_at())
    }

    /// Undoes a cutover that was killed.
    pub(super) async fn cancel(&self) -> Result<()> {
        let is_begun = self.check().await?.is_some() || self.target.state().await?.source_id != 0;
        ensure!(is_begun, "no migration to this cluster has begun; check --endpoints");
        if let Some(revision) = self.undo(None).await? {
            bail!(
                "the cutover happened at revision {revision}, so it cannot be canceled; {WAY_BACK}"
            );
        }
        print_line("etcd accepts writes. The new cluster keeps its copy, and rejects clients.");
        Ok(())
    }

    /// Fails if the source has accepted a write since the cutover at `revision`, or would. Returns the
    /// state of its users, which no alarm protects.
    async fn check_source(&self, revision: Revision) -> Result<Option<(bool, u64)>> {
        let source = Source::connect(&self.source).await?;
        let (is_stopped, latest) = (source.is_stopped().await?, source.header().await?.revision);
        ensure!(
            latest == revision,
            "writes have reached etcd after the cutover, in revisions {} to {latest}, and the new \
             cluster lacks them; list them with 'etcdctl watch --prefix \"\" --rev {0}', and stop etcd",
            revision + 1
        );
        ensure!(
            is_stopped,
            "etcd's alarms have changed after the cutover, so it accepts writes; stop etcd"
        );
        source.auth_status().await
    }

    /// Returns a client for `--from` and for the URLs that the source's members advertise. The first
    /// may be a tunnel or a load balancer, or leave members out.
    pub(super) async fn source_members(&self) -> Result<Client> {
        let mut flags = self.source_flags.clone();
        flags.endpoints.extend(Source::connect(&self.source).await?.client_urls().await?);
        Ok(Client::new(&flags)?)
    }

    /// Watches over the source after the cutover at `revision`, until it is stopped. One that is
    /// merely unreachable may still serve other clients.
    pub(super) async fn guard_source(
        &self,
        revision: Revision,
        mut members: Option<Client>,
    ) -> Result<()> {
        print_progress(&format!(
            "cut over at revision {revision}; checking that no write reaches etcd, until it is stopped"
        ));
        let (mut refusals, mut first_users) = (0, None);
        while refusals < GUARD_REFUSALS_MIN {
            match self.check_source(revision).await {
                Ok(users) if *first_users.get_or_insert(users) != users => bail!(
                    "etcd's users or roles have changed after the cutover; repeat that change in the \
                     new cluster, and stop etcd"
                ),
                Ok(_) => (refusals, members) = (0, self.source_members().await.ok().or(members)),
                Err(error) if self.may_pass(&error) => {
                    self.source.fail_over(error.to_string());
                    let is_refused =
                        OptionFuture::from(members.as_ref().map(Client::is_refused_by_all)).await;
                    refusals = if is_refused == Some(true) { refusals + 1 } else { 0 };
                    self.report(format!(
                        "warning: cannot check etcd: {error:#}; trying again until all its members \
                         refuse connections; if they are off, press Ctrl-C"
                    ));
                }
                Err(error) => return Err(error),
            }
            sleep(GUARD_INTERVAL).await;
        }
        print_line(
            "All of etcd's members refuse connections. No write was seen to reach etcd after the cutover.",
        );
        Ok(())
    }
}
