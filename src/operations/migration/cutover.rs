//! Switches from the source to the target.
//!
//! Invariant: at most one of them accepts writes. Each attempt has a fence at the target, and an alarm
//! of its own that stops the source. An alarm is cleared only once its attempt cannot open the target.

use std::{
    io,
    pin::pin,
    time::{Duration, Instant},
};

use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};
use tripod_proto::etcdserverpb::AlarmType;
use tripod_storage::{Revision, migration::Step};

use super::{
    Migration,
    error::{Context, Error, Result, WithContext as _, transient},
    follower::Follower,
    progress::{Outcome, Progress},
    sides::{Member as _, Source, State, Target},
};
use crate::operations::display_chain;

/// Writes are stopped only once a round of catching up takes no longer than this.
const ROUND_TIME_MAX: Duration = Duration::from_millis(500);
/// How long each cluster may take to respond when a cutover is undone.
const UNDO_TIMEOUT: Duration = Duration::from_secs(15);
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks of the source after the cutover, and how many it must refuse in a row
/// to count as stopped.
const GUARD_INTERVAL: Duration = Duration::from_secs(1);
const GUARD_REFUSALS_MIN: u32 = 5;

/// What a cutover has done so far.
struct Cutover<'a, S: Source, T> {
    /// `None` after an error.
    follower: Option<Follower<'a, S, T>>,
    /// The target's state after the fence.
    fenced: State,
    /// The revision to which a restore has last bumped the source, or 0.
    bump: Revision,
    has_sent_open: bool,
    /// The requests to stop the source that have not been answered, and so may still arrive.
    unanswered: u32,
}

impl<S: Source, T: Target> Migration<S, T> {
    /// Runs the cutover. If that fails, is interrupted or takes longer than `pause_timeout`, resumes
    /// the source.
    pub(super) async fn cut_over<F: Future<Output = &'static str>>(
        &self,
        pause_timeout: Duration,
        listen: impl FnOnce() -> io::Result<F>,
    ) -> Result<Outcome> {
        if let Some(revision) = self.check().await? {
            self.check_source(revision).await?;
            return Ok(Outcome::AlreadyCutOver { revision });
        }
        self.check_portable().await?;
        let mut bump = None;
        let mut cutover = self.retry(async || self.prepare(&mut bump).await).await?;
        let mut interruption = pin!(listen()?);
        self.report(Progress::StoppingWrites);
        let started = Instant::now();
        let result = tokio::select! {
            result = timeout(pause_timeout, self.retry(async || self.switch(&mut cutover).await)) => {
                result.unwrap_or(Err(Error::PauseTooLong))
            }
            signal = &mut interruption => Err(Error::Interrupted(signal)),
        };
        let revision = match result {
            Ok(revision) => revision,
            Err(error) => {
                self.report(Progress::Undoing { cause: display_chain(&error) });
                match self.undo(Some(cutover.fenced).filter(|_| !cutover.has_sent_open)).await? {
                    // Only the response was lost.
                    Some(revision) => revision,
                    None if cutover.unanswered > 0 => return Err(Error::UndoneUnanswered),
                    None => return Err(Error::Undone),
                }
            }
        };
        Ok(Outcome::CutOver { revision, pause: started.elapsed() })
    }

    /// Does all that is possible while the source accepts writes.
    async fn prepare(&self, known_bump: &mut Option<Revision>) -> Result<Cutover<'_, S, T>> {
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
            self.report(Progress::CatchingUp { revision });
        }
        let fenced = self.fence().await?;
        Ok(Cutover { follower: Some(follower), fenced, bump, has_sent_open: false, unanswered: 0 })
    }

    /// Raises the target's fence, to a number that no other command gets.
    pub(super) async fn fence(&self) -> Result<State> {
        let before = self.target.state().await?.fence;
        let state = self.target.apply(&Step::Fence).await?;
        // The response may include a later fence.
        let is_own = state.fence == before + 1 || state.opened_at().is_some();
        is_own.then_some(state).ok_or_else(|| transient("another command is cutting over too"))
    }

    /// Stops the source, copies the rest, compares, and opens the target. Returns the revision.
    async fn switch<'a>(&'a self, cutover: &mut Cutover<'a, S, T>) -> Result<Revision> {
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
        self.report(Progress::Comparing { revision });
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
        if head.revision != revision || !follower.source.is_stopped().await? {
            return Err(Error::NotStopped);
        }
        let (hash, compact_revision) = (target.hash, target.compact_revision);
        if (source.hash, source.compact_revision) != (hash, compact_revision) {
            return Err(Error::DataDiffers { etcd: Box::new(source), hash, compact_revision });
        }
        let open = Step::Open { fence, revision, auth, term: head.raft_term, leases };
        cutover.has_sent_open = true;
        let state = self.target.apply(&open).await?;
        state.opened_at().ok_or_else(|| transient("the new cluster has not opened"))
    }

    /// Resumes the source's writes, unless the target has opened. Returns its revision in that case.
    /// `closed` is its state after a fence since which this command has not tried to open it.
    async fn undo(&self, closed: Option<State>) -> Result<Option<Revision>> {
        let fence = self.retry(async || self.fence().await);
        // With `closed`, no earlier attempt can open it either, so the fence is optional.
        let limit = if closed.is_some() { FENCE_TIMEOUT } else { UNDO_TIMEOUT };
        let state = timeout(limit, fence).await.map_err(Error::from).flatten();
        let state = state.or_else(|error| closed.ok_or(error)).context(Context::StaysStopped)?;
        if state.opened_at().is_none() {
            let resume = timeout(UNDO_TIMEOUT, self.retry(async || self.resume(&state).await));
            resume.await.map_err(Error::from).flatten().context(Context::MayBeStopped)?;
        }
        Ok(state.opened_at())
    }

    /// Clears the alarms of the cutovers up to the fence of `state`. A later one may still open the target.
    pub(super) async fn resume(&self, state: &State) -> Result<()> {
        let source = self.source.connect().await?;
        for alarm in source.alarms().await?.iter().filter(|alarm| state.has_raised(alarm)) {
            source.set_stopped(alarm.member_id, false).await?;
        }
        let is_stopped = source.alarms().await?.iter().any(|it| it.alarm() == AlarmType::Corrupt);
        if is_stopped { Err(Error::OtherAlarm) } else { Ok(()) }
    }

    /// Undoes a cutover that was killed.
    pub(super) async fn cancel(&self) -> Result<Outcome> {
        if self.check().await?.is_none() && self.target.state().await?.source_id == 0 {
            return Err(Error::NotBegun);
        }
        match self.undo(None).await? {
            Some(revision) => Err(Error::AlreadyOpen(revision)),
            None => Ok(Outcome::Canceled),
        }
    }

    /// Fails if the source has accepted a write since the cutover at `revision`, or would. Returns the
    /// state of its users, which no alarm protects.
    async fn check_source(&self, revision: Revision) -> Result<Option<(bool, u64)>> {
        let source = self.source.connect().await?;
        let (is_stopped, latest) = (source.is_stopped().await?, source.header().await?.revision);
        if latest != revision {
            return Err(Error::LateWrites { first: revision + 1, last: latest });
        }
        if !is_stopped {
            return Err(Error::AlarmsChanged);
        }
        source.auth_status().await
    }

    /// Watches over the source after the cutover at `revision`, until it is stopped. One that is
    /// merely unreachable may still serve other clients.
    pub(super) async fn guard_source(
        &self,
        revision: Revision,
        mut members: Option<S>,
    ) -> Result<Outcome> {
        self.report(Progress::Guarding { revision });
        let (mut refusals, mut first_users) = (0, None);
        while refusals < GUARD_REFUSALS_MIN {
            match self.check_source(revision).await {
                Ok(users) if *first_users.get_or_insert(users) != users => {
                    return Err(Error::UsersChanged);
                }
                Ok(_) => {
                    (refusals, members) = (0, self.source.with_all_members().await.ok().or(members))
                }
                Err(error) if self.may_pass(&error) => {
                    self.source.fail_over(error.to_string());
                    let is_refused =
                        OptionFuture::from(members.as_ref().map(S::is_refused_by_all)).await;
                    refusals = if is_refused == Some(true) { refusals + 1 } else { 0 };
                    self.report(Progress::Unguarded { cause: display_chain(&error) });
                }
                Err(error) => return Err(error),
            }
            sleep(GUARD_INTERVAL).await;
        }
        Ok(Outcome::SourceGone)
    }
}
