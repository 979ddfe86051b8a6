//! Runs a member of a deployment through self-repair, fencing, promotion and failback.
//!
//! The supervisor outlives the [`Member`], which it stops when the member is fenced and starts again
//! in a new epoch. While no member serves, a standby front end answers the
//! [recovery API](crate::centers::protocol) on the client port.
//!
//! ```text
//! waiting --> starting --> serving
//!    ^  \         |           |
//!    |   +--------+-----------+--> fenced
//!    +------ activate or rejoin -----+
//! ```
//!
//! Invariants:
//! - a promise is on disk before it is acknowledged;
//! - a log summary is published only while Raft is stopped and the member is fenced;
//! - a change of the data directory is journaled first, and completed before the next start.

mod actions;
mod api;
mod data;
mod disk;
mod divergence;
mod leader;
mod peers;
mod repair;
mod served;
mod state;
mod stored;
#[cfg(feature = "centers")]
mod takeover;

use std::{sync::Arc, time::Duration};

pub(super) use api::with_recovery_api;
use parking_lot::RwLock;
pub(super) use served::now_us;
pub(super) use state::Recovery;
pub(super) use stored::{check_not_fenced, record_restore};
use tokio::task::JoinSet;
use tripod_net::frontend::FrontendHandle;
use tripod_raft::LogSummary;
use tripod_storage::{apply::StateMachine, engine::Engine};

use super::{Dependencies, Member, StartError, State, security};
use crate::{
    centers::{
        protocol::{MemberReport, Phase},
        rules::{
            promotion::{Sites, may_start},
            repair::is_outdated,
        },
    },
    config::Config,
};

/// Interval between checks of the conditions that the supervisor waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between reminders of why the member is not starting.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before an empty member tries again to join.
const JOIN_BACKOFF: Duration = Duration::from_secs(2);
/// Delay before a fenced member tries again to read its data. Its disk may have recovered.
const READ_BACKOFF_MIN: Duration = Duration::from_secs(5);
/// That delay grows with the duration of the read, for which a rejoin or a shutdown must wait.
const READ_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long the threads of a stopped member may take to release its store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The supervisor of one member. Dropping it closes the standby front end.
pub(super) struct Supervisor {
    dependencies: Dependencies,
    pub(super) recovery: Arc<Recovery>,
    standby: Option<FrontendHandle>,
    /// `--force-new-cluster`, which applies only to the first start.
    force_new_cluster: bool,
    _polling: JoinSet<()>,
}

impl Supervisor {
    /// Loads the member's promises and starts polling the other `center_members`. `config` must be
    /// completed and validated.
    ///
    /// # Errors
    /// Fails if the data directory or the certificates cannot be used.
    pub(super) fn new(config: Config, dependencies: Dependencies) -> Result<Self, StartError> {
        super::check_format_version(&config)?;
        let force_new_cluster = config.force_new_cluster;
        let recovery = Recovery::load(config, &dependencies)?;
        let tls = security::client_connector(&recovery.config, &recovery.certificates.inventory)?;
        let mut polling = peers::poll(&recovery, tls.clone(), dependencies.reload.subscribe());
        if let Some(tiebreaker) = &recovery.tiebreaker {
            polling.spawn(Arc::clone(tiebreaker).poll());
            #[cfg(feature = "centers")]
            polling.spawn(takeover::run(Arc::clone(&recovery), tls));
        }
        polling.spawn(disk::monitor(Arc::clone(&recovery)));
        polling.spawn(repair::replace_lost_members(Arc::clone(&recovery)));
        Ok(Self { dependencies, recovery, standby: None, force_new_cluster, _polling: polling })
    }

    /// Returns a serving member. Waits for as long as the member is fenced or has no quorum.
    ///
    /// # Errors
    /// See [`Member::start`].
    pub(super) async fn start(&mut self) -> Result<Member, StartError> {
        loop {
            if self.standby.is_none() {
                self.standby = Some(api::serve_standby(&self.recovery)?);
            }
            self.release().await?;
            self.wait_until_startable().await?;
            self.recovery.blocking(Recovery::begin_start).await?;
            let force_new_cluster = std::mem::take(&mut self.force_new_cluster);
            let config = Config { force_new_cluster, ..self.recovery.reloaded.lock().clone() };
            match Member::launch(config, self.dependencies.clone(), Some(self)).await {
                Ok(member) => {
                    self.recovery.blocking(Recovery::finish_start).await?;
                    return Ok(member);
                }
                Err(StartError::Fenced { .. }) => {}
                // Stay reachable, so that a failback can add this member again.
                Err(StartError::Join(error)) => {
                    tracing::error!(%error, "failed to join the cluster; retrying");
                    *self.recovery.join_error.lock() = Some(error.to_string());
                    self.report(State::WaitingToJoin { reason: error.to_string() });
                    let _ = tokio::time::timeout(JOIN_BACKOFF, self.fenced()).await;
                }
                // Raft may find out before the polls that a first start was not the first.
                Err(error @ StartError::Failed(_))
                    if self.recovery.state().stored.is_catching_up =>
                {
                    let found = tokio::time::timeout(self.recovery.poll_timeout(), self.fenced());
                    found.await.map_err(|_| error)?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Resolves with the fencing epoch once the member must be [aborted](Member::abort) and started
    /// again.
    pub(super) async fn fenced(&self) -> u64 {
        self.recovery.interrupted().await;
        self.recovery.state().stored.promise.fenced_epoch
    }

    fn report(&self, state: State) {
        self.dependencies.state.send_if_modified(|old| std::mem::replace(old, state) != *old);
    }

    /// Closes the client port, and waits for any work on the files of the stopped member.
    pub(super) async fn close(&mut self) {
        self.close_standby().await;
        let wait = |recovery: &Recovery| {
            *recovery.files.lock() = None;
            Ok::<_, StartError>(())
        };
        let _ = self.recovery.blocking(wait).await;
    }

    /// Frees the client port for the member.
    pub(super) async fn close_standby(&mut self) {
        if let Some(standby) = self.standby.take() {
            standby.abort();
            // A panic has already been printed, and the port is closed either way.
            let _ = tokio::task::spawn_blocking(move || standby.join()).await;
        }
    }

    /// Closes the store of a stopped member. A fenced one keeps it instead, and summarizes its log,
    /// so that a promotion takes no longer with a large store.
    async fn release(&self) -> Result<(), StartError> {
        let Some(state::Running { node, engine }) = self.recovery.detach() else { return Ok(()) };
        // An interrupted installation leaves the state in memory behind the one on disk.
        let is_current = !node.is_installing_snapshot();
        let is_flushed = !node.has_failed();
        let state = node.state_handle();
        drop(node);
        wait_until_unique(&state).await?;
        let summarize = move |recovery: &Recovery| {
            let state = Arc::into_inner(state).map(RwLock::into_inner);
            let mut state = state.filter(|_| is_current && recovery.needs_summary());
            if state.is_some() {
                recovery.set_summary(data::summarize(recovery, &mut state));
            }
            Ok::<_, StartError>(state.filter(|_| is_flushed))
        };
        let kept = self.recovery.blocking(summarize).await?;
        let engine = kept.is_none().then_some(engine);
        if let Some(engine) = engine.as_ref().or(kept.as_ref().map(StateMachine::engine)) {
            wait_until_unique::<dyn Engine>(engine).await?;
        }
        let close = move |recovery: &Recovery| {
            drop(engine);
            // If this fails, the next start loads the store, and reports any lasting fault.
            *recovery.files.lock() = kept.and_then(StateMachine::reopen);
            Ok(())
        };
        self.recovery.blocking(close).await
    }

    /// Completes journaled changes, and waits while the member is fenced or must not start.
    async fn wait_until_startable(&self) -> Result<(), StartError> {
        let recovery = &self.recovery;
        let mut reminded = tokio::time::Instant::now();
        let mut read_at = reminded + READ_BACKOFF_MIN;
        let (mut has_logged_fence, mut has_checked_history) = (false, false);
        let mut logged_reason = None;
        loop {
            let has_polled_all = recovery.has_polled_all();
            let state = recovery.state();
            if state.stored.pending.is_some() {
                recovery.blocking(data::complete_pending).await?;
                continue;
            }
            // Before `rejoin`, which must see every poll that these have seen.
            let may_start = !state.stored.promise.is_fenced() && self.may_start(has_polled_all);
            let founding = may_start.then(|| repair::first_start(recovery)).flatten();
            let rejoining = repair::rejoin(recovery).await.or(founding);
            if rejoining.is_none() && logged_reason.take().is_some() {
                *recovery.join_error.lock() = None;
            }
            if recovery.state() != state {
                continue;
            }
            if state.stored.promise.is_fenced() {
                let has_failed = matches!(state.summary, Some(Err(_)));
                let now = tokio::time::Instant::now();
                if recovery.needs_summary() || has_failed && now >= read_at {
                    recovery.blocking(data::load_summary).await?;
                    let backoff = (10 * now.elapsed()).clamp(READ_BACKOFF_MIN, READ_BACKOFF_MAX);
                    read_at = tokio::time::Instant::now() + backoff;
                }
            }
            if let Some(reason) = &rejoining {
                *recovery.join_error.lock() = Some(reason.clone());
                self.report(State::WaitingToJoin { reason: reason.clone() });
                if logged_reason.replace(reason.clone()).as_ref() != Some(reason)
                    || reminded.elapsed() >= REMINDER_INTERVAL
                {
                    reminded = tokio::time::Instant::now();
                    tracing::warn!("{reason}");
                }
            } else if state.stored.promise.is_fenced() {
                self.report(State::Fenced { epoch: state.stored.promise.fenced_epoch });
                if !std::mem::replace(&mut has_logged_fence, true) {
                    tracing::warn!(
                        epoch = state.stored.promise.epoch,
                        fenced_epoch = state.stored.promise.fenced_epoch,
                        "member is fenced by a promotion; keeping its data and not serving until \
                         'tripod center promote' or 'tripod center failback' includes it"
                    );
                }
            } else if may_start {
                return Ok(());
            } else if !has_checked_history && has_polled_all {
                // Otherwise `status` would advise a start that is bound to fail. The polls come
                // first, because a fenced member must stay up for `failback`.
                has_checked_history = true;
                recovery.blocking(data::check_history).await?;
                continue;
            } else if has_polled_all && recovery.layout.get().remote_members > 0 {
                self.report(State::WaitingForRemoteSite);
                if reminded.elapsed() >= REMINDER_INTERVAL {
                    reminded = tokio::time::Instant::now();
                    tracing::warn!(
                        "waiting for the remote site to confirm that it has not been promoted; if it \
                         is down and was not promoted, run 'tripod center start --without-remote'"
                    );
                }
            }
            recovery.changed(&state).await;
        }
    }

    fn may_start(&self, has_polled_all: bool) -> bool {
        let recovery = &self.recovery;
        let (local, peers) = (recovery.report(), recovery.reachable_peers());
        debug_assert_ne!(local.phase, Phase::Serving);
        // A member may have lost its directory or have an older one, so it first polls its peers. It
        // also gives an outdated peer the time to find out.
        let is_outdated = |peer: &MemberReport| peer.raft.is_some() && is_outdated(peer, &local);
        let is_informed = local.member_id != 0 && peers.iter().any(|peer| peer.leader().is_some())
            || has_polled_all && !(local.has_just_started && peers.iter().any(is_outdated));
        let layout = recovery.layout.get();
        // During a switchover, either site may have the quorum while the other is promoted.
        let is_open =
            local.has_data && local.primary.iter().any(|it| it.is_switching && it.generation > 0);
        let primary = if is_open { &local.site } else { &layout.primary_site };
        let remote =
            layout.members.iter().filter(|member| !layout.is_spread && member.site != *primary);
        let sites = Sites { primary, remote_members: remote.count() };
        self.force_new_cluster
            || recovery.state().start_without_remote
            || is_informed && may_start(sites, &local, &peers)
    }
}

/// The outcome of reading a fenced member's log. `None` means that it has no data directory.
type Summary = Result<Option<LogSummary>, String>;

/// Waits until the other holders of `value` have dropped it.
async fn wait_until_unique<T: ?Sized>(value: &Arc<T>) -> Result<(), StartError> {
    let released = async {
        while Arc::strong_count(value) > 1 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(RELEASE_TIMEOUT, released).await.map_err(|_| {
        StartError::fault("timed out closing the store after fencing; restart the member")
    })
}
