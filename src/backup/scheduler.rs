//! Runs backups on a schedule. The leader polls all members and tells one of them to start.
//!
//! The schedule has no replicated state; only retention has. Each member lists its target when it starts, and the polls
//! spread the time of the newest backup, so it survives restarts and changes of leader. A member
//! that is cut off during a backup may finish it while another takes over, which is harmless.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{join, join_all, ready};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep},
};
use tripod_raft::{RaftNode, Status, WeakRaftNode};
use tripod_storage::{
    auth::Caller,
    command::{AlarmAction, AlarmKind, Command},
};

use super::{
    Entry, Error, Exported, Job, Name, Series, Target, Throttle,
    policy::{self, Candidate, LEDGER_LEN_MAX, Ledger},
};
use crate::{
    centers::member::{durability::remote_member_ids, layout::SharedLayout},
    config::{Backup, Config},
    service::snapshot,
};

/// ID of the member RPC that takes a [`Poll`] and returns a [`Report`], both as JSON.
const CALL_BACKUP: u8 = 40;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long the leader waits for a busy member that has stopped responding.
const TAKEOVER_DELAY: Duration = Duration::from_secs(5);
/// How long a backup may make no progress, as on a hung mount, before another member takes over.
/// Longer than all attempts of an S3 request.
const STALL_TIMEOUT: Duration = Duration::from_secs(240);
/// Bytes exported under one hold of the state lock, during which this member applies no writes.
const PAGE_BYTES: usize = 32 << 10;
/// The pseudo member whose client URLs are the [`Ledger`]. Every format version replicates it, and no
/// backup contains it.
const LEDGER_MEMBER_ID: u64 = u64::MAX - 1;

/// The leader's request.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Poll {
    /// The leader's time. It also dates the backup, so that the schedule depends on one clock.
    now_s: u64,
    newest_s: Option<u64>,
    start: bool,
}

/// A member's response.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    newest_s: Option<u64>,
    /// Set while the member is busy.
    since_progress: Option<Duration>,
    since_failure: Option<Duration>,
}

/// A member's backup metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// The start of the cluster's newest verified backup, in seconds since the Unix epoch.
    pub newest_s: Option<u64>,
    /// The age that raises the alarm. Zero if backups are disabled.
    pub max_age: Duration,
    /// Whether this member is taking a backup.
    pub is_running: bool,
    /// Backups that this member stored.
    pub successes: u64,
    /// Backups that this member failed to store.
    pub failures: u64,
    /// Times that this member failed to delete old or interrupted backups.
    pub cleanup_failures: u64,
    /// The size of this member's last backup.
    pub size_bytes: u64,
    /// How long this member's last backup took.
    pub duration: Duration,
}

#[derive(Debug, Default)]
struct State {
    stats: Stats,
    /// The time of the backup that the leader has asked for.
    requested_s: Option<u64>,
    /// Set while this member lists its target or takes a backup.
    progress_at: Option<Instant>,
    /// Set if this member has failed since the newest backup.
    failed_at: Option<Instant>,
    /// Whether this member has made no progress for [`STALL_TIMEOUT`].
    is_stalled: bool,
}

impl State {
    fn learn(&mut self, time_s: Option<u64>, now_s: u64) {
        let newest_s = policy::newest(self.stats.newest_s.into_iter().chain(time_s), now_s);
        if newest_s != self.stats.newest_s {
            (self.stats.newest_s, self.failed_at) = (newest_s, None);
        }
    }

    /// Reports a stall once. The worker cannot, because it is blocked in a system call.
    fn check_progress(&mut self, now: Instant) {
        let was_stalled = self.is_stalled;
        self.is_stalled = self.progress_at.is_some_and(|time| now - time >= STALL_TIMEOUT);
        if self.is_stalled && !was_stalled {
            let error = format!("the target has not responded for {STALL_TIMEOUT:?}");
            tracing::warn!(error, "backup failed");
            self.stats.failures += 1;
        }
    }
}

/// The state of a member's backups. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    state: Arc<Mutex<State>>,
    requested: Arc<Notify>,
}

impl Monitor {
    /// Returns the current metrics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.state.lock().stats
    }

    fn respond(&self, poll: Poll) -> Report {
        let mut state = self.state.lock();
        state.learn(poll.newest_s, poll.now_s);
        state.check_progress(Instant::now());
        if poll.start && state.progress_at.is_none() {
            (state.requested_s, state.progress_at) = (Some(poll.now_s), Some(Instant::now()));
            state.stats.is_running = true;
            self.requested.notify_one();
        }
        Report {
            newest_s: state.stats.newest_s,
            since_progress: state.progress_at.map(|time| time.elapsed()),
            since_failure: state.failed_at.map(|time| time.elapsed()),
        }
    }
}

/// A member's part in scheduled backups.
pub(crate) struct Scheduler {
    node: RaftNode,
    layout: SharedLayout,
    worker: Arc<Worker>,
}

impl Scheduler {
    pub(crate) fn new(
        node: &RaftNode,
        config: &Config,
        layout: SharedLayout,
        cluster_id: u64,
    ) -> Self {
        let settings = config.backup.clone();
        let series = Series { name: settings.name_or(&config.initial_cluster_token), cluster_id };
        let worker = Arc::new(Worker {
            node: node.downgrade(),
            settings,
            series,
            staging_dir: config.data_dir.clone(),
            monitor: Monitor::default(),
        });
        Self { node: node.clone(), layout, worker }
    }

    pub(crate) fn monitor(&self) -> Monitor {
        self.worker.monitor.clone()
    }

    /// Runs until it is dropped. Returns at once if backups are disabled.
    pub(crate) async fn run(self) {
        if !self.worker.settings.is_enabled() {
            return;
        }
        let monitor = self.monitor();
        {
            let mut state = monitor.state.lock();
            state.stats.max_age = self.worker.settings.effective_max_age();
            // Busy until the target is listed, so that a restart does not cause an early backup.
            state.progress_at = Some(Instant::now());
        }
        self.node.on_member_call(CALL_BACKUP, move |request| {
            let report = serde_json::from_slice(&request).map(|poll| monitor.respond(poll));
            let response = report.and_then(|report| serde_json::to_vec(&report));
            Box::pin(ready(Bytes::from(response.unwrap_or_default())))
        });
        join(Box::pin(self.work()), Box::pin(self.coordinate())).await;
    }

    fn now_s(&self) -> u64 {
        self.node.unix_time().as_secs()
    }

    /// Lists the target, and then takes a backup whenever the leader asks.
    async fn work(&self) {
        let (monitor, now_s) = (self.monitor(), self.now_s());
        let newest_s = self.on_thread(move |worker| worker.find_newest(now_s)).await;
        let newest_s = newest_s.unwrap_or_else(|error| {
            tracing::warn!(error = error.display_chain(), "failed to look for existing backups");
            None
        });
        {
            let mut state = monitor.state.lock();
            state.learn(newest_s, now_s);
            state.progress_at = None;
        }
        loop {
            monitor.requested.notified().await;
            let Some(time_s) = monitor.state.lock().requested_s.take() else { continue };
            let started = Instant::now();
            let result = self.back_up(time_s, started).await;
            let mut state = monitor.state.lock();
            (state.progress_at, state.stats.is_running) = (None, false);
            match result {
                Ok(Entry { name, size_bytes }) => {
                    tracing::info!(%name, size_bytes, "stored and verified a backup");
                    state.learn(Some(name.time_s), self.now_s().max(name.time_s));
                    state.stats.successes += 1;
                    (state.stats.size_bytes, state.stats.duration) =
                        (size_bytes, started.elapsed());
                }
                Err(error) => {
                    tracing::warn!(error = error.display_chain(), "backup failed");
                    state.stats.failures += 1;
                    state.failed_at = Some(Instant::now());
                }
            }
        }
    }

    async fn back_up(&self, time_s: u64, started: Instant) -> Result<Entry, Error> {
        // The backup then has every write that was acknowledged before it started.
        let caught_up = self.node.read_index().await.map_err(io::Error::other);
        caught_up.map_err(Error::io("catch up with the leader"))?;
        if let Some(alarm) =
            [AlarmKind::Corrupt, AlarmKind::Migrating].into_iter().find(|it| self.has_alarm(*it))
        {
            // Retention would replace good backups with doubtful or partial ones.
            let cause = io::Error::other(format!("the {} alarm is active", alarm.name()));
            return Err(Error::io("start a backup")(cause));
        }
        let ledger = self.ledger();
        let (entry, deleted) =
            self.on_thread(move |worker| worker.back_up(time_s, started, &ledger)).await?;
        self.worker.report_cleanup(self.record(&entry.name, &deleted).await);
        Ok(entry)
    }

    fn ledger(&self) -> Ledger {
        let state = self.node.state().read();
        Ledger(
            state
                .member_attributes(LEDGER_MEMBER_ID)
                .map(|it| it.client_urls.clone())
                .unwrap_or_default(),
        )
    }

    async fn record(&self, stored: &Name, deleted: &[Name]) -> Result<(), Error> {
        let (mut ledger, Backup { keep, keep_for, .. }) = (self.ledger(), &self.worker.settings);
        if ledger.record(stored, deleted) && (*keep > 0 || !keep_for.is_zero()) {
            tracing::warn!(
                "retention tracks only {LEDGER_LEN_MAX} backups; delete older ones by hand"
            );
        }
        let (member_id, name, client_urls) = (LEDGER_MEMBER_ID, String::new(), ledger.0);
        let proposed =
            self.node.propose(Command::MemberAttributes { member_id, name, client_urls }).await;
        let action = format!("record {stored}, which must therefore be deleted by hand");
        proposed.map(drop).map_err(io::Error::other).map_err(Error::io(action))
    }

    /// Uses a thread of its own, because shutdown waits for the blocking pool.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Worker) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let ((sender, receiver), worker) = (oneshot::channel(), Arc::clone(&self.worker));
        let work = Box::new(move || drop(sender.send(work(&worker))));
        let thread = self.node.config().platform.spawn("tripod-backup", work);
        thread.map_err(Error::io("start the backup thread"))?;
        receiver.await.map_err(io::Error::other).map_err(Error::io("finish the backup thread"))?
    }

    /// Starts backups and maintains the alarm while this member is the leader.
    async fn coordinate(&self) {
        let (settings, monitor) = (&self.worker.settings, self.monitor());
        let started_s = self.now_s();
        let mut last_busy: Option<(u64, Instant)> = None;
        loop {
            sleep((settings.interval / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
            if !self.node.is_leader() {
                continue;
            }
            let status = self.node.status();
            let reports = self.poll_all(&status).await;
            let now_s = self.now_s();
            let times_s = reports.iter().filter_map(|(_, report)| report.newest_s);
            monitor.state.lock().learn(policy::newest(times_s, now_s), now_s);
            let newest_s = monitor.stats().newest_s;
            self.update_alarm(status.term, newest_s, started_s).await;
            let is_busy =
                |report: &Report| report.since_progress.is_some_and(|t| t < STALL_TIMEOUT);
            if let Some((id, _)) = reports.iter().find(|(_, report)| is_busy(report)) {
                last_busy = Some((*id, Instant::now()));
                continue;
            }
            let may_be_busy = last_busy.is_some_and(|(busy, seen)| {
                seen.elapsed() < TAKEOVER_DELAY && reports.iter().all(|(id, _)| *id != busy)
            });
            let is_leader = self.node.is_leader() && self.node.term() == status.term;
            if is_leader
                && !may_be_busy
                && policy::is_due(settings, newest_s, now_s)
                && let Some(id) = policy::choose(settings, &self.candidates(&status, &reports))
            {
                // The next poll shows whether it has started.
                self.call(&status, id, Poll { now_s, newest_s, start: true }).await;
                last_busy = Some((id, Instant::now()));
            }
        }
    }

    /// Returns the reports of the members that respond and have backups enabled.
    async fn poll_all(&self, status: &Status) -> Vec<(u64, Report)> {
        let newest_s = self.worker.monitor.stats().newest_s;
        let poll = Poll { now_s: self.now_s(), newest_s, start: false };
        let call = async |id: &u64| Some((*id, self.call(status, *id, poll).await?));
        join_all(status.members.keys().map(call)).await.into_iter().flatten().collect()
    }

    async fn call(&self, status: &Status, id: u64, poll: Poll) -> Option<Report> {
        if id == status.node_id {
            return Some(self.worker.monitor.respond(poll));
        }
        let request = serde_json::to_vec(&poll).ok()?;
        let response = self.node.call_member(id, CALL_BACKUP, &request, CALL_TIMEOUT).await.ok()?;
        serde_json::from_slice(&response).ok()
    }

    fn candidates(&self, status: &Status, reports: &[(u64, Report)]) -> Vec<Candidate> {
        let remote = remote_member_ids(status, &self.layout.get().preference);
        let idle = reports.iter().filter(|(_, report)| report.since_progress.is_none());
        let candidate = |&(id, report): &(u64, Report)| Candidate {
            id,
            is_leader: id == status.node_id,
            is_remote: remote.contains(&id),
            is_learner: status.members.get(&id).is_some_and(|member| member.is_learner),
            since_failure: report.since_failure,
        };
        idle.map(candidate).collect()
    }

    fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.node.state().read().alarms().iter().any(|(_, alarm)| *alarm == kind)
    }

    async fn update_alarm(&self, term: u64, newest_s: Option<u64>, started_s: u64) {
        let is_raised = self.node.state().read().alarms().contains(&(0, AlarmKind::Backup));
        let settings = &self.worker.settings;
        let is_overdue = policy::is_overdue(settings, newest_s, started_s, is_raised, self.now_s());
        let action = if is_overdue { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let alarm = Command::Alarm { action, member_id: 0, alarm: AlarmKind::Backup };
        if is_overdue == is_raised || self.node.cluster_version() < alarm.min_cluster_version() {
            return;
        }
        let command = Box::new(Command::InTerm { term, command: Box::new(alarm) });
        match self.node.propose(Command::As { caller: Caller::System, command }).await {
            Ok(_) if is_overdue => tracing::warn!("no recent backup; raised the BACKUP alarm"),
            Ok(_) => tracing::info!("there is a recent backup; cleared the BACKUP alarm"),
            Err(error) => tracing::info!(%error, "failed to update the BACKUP alarm; retrying"),
        }
    }
}

/// The blocking half. It holds the node only while it exports, so that a slow target cannot keep a
/// stopped member's store open.
struct Worker {
    node: WeakRaftNode,
    settings: Backup,
    series: Series,
    staging_dir: PathBuf,
    monitor: Monitor,
}

impl Worker {
    fn job<'a>(&'a self, time_s: u64, throttle: &'a Throttle) -> Job<'a> {
        Job {
            series: &self.series,
            time_s,
            is_scheduled: true,
            staging_dir: &self.staging_dir,
            reserve_bytes: self.settings.reserve_bytes,
            throttle,
        }
    }

    fn throttle(&self) -> Throttle {
        let (node, monitor) = (self.node.clone(), self.monitor.clone());
        Throttle::new(self.settings.bytes_per_second, move |_| {
            monitor.state.lock().progress_at = Some(Instant::now());
            node.upgrade().is_some_and(|node| !node.is_stopped())
        })
    }

    /// Returns the time of this cluster's newest backup in the target.
    fn find_newest(&self, now_s: u64) -> Result<Option<u64>, Error> {
        let (target, throttle) = (Target::open(&self.settings)?, self.throttle());
        let entries = target.list()?;
        // Only this member can clean its local directory. Another one may be uploading right now.
        let job = Job { is_scheduled: false, ..self.job(now_s, &throttle) };
        self.report_cleanup(target.clean(&job, false));
        let names = entries.iter().map(|entry| &entry.name);
        let own = names.filter(|name| name.series == self.series);
        Ok(policy::newest(own.map(|name| name.time_s), now_s))
    }

    /// `time_s` is the leader's time at `started`. Also returns the backups that it has deleted.
    fn back_up(
        &self,
        time_s: u64,
        started: Instant,
        ledger: &Ledger,
    ) -> Result<(Entry, Vec<Name>), Error> {
        // Opened each time, so that new credentials need no restart.
        let (target, throttle) = (Target::open(&self.settings)?, self.throttle());
        let job = self.job(time_s, &throttle);
        // An unreachable target fails here, before the work of an export.
        let existing = target.list()?;
        self.check_not_behind(&existing)?;
        self.report_cleanup(target.clean(&job, false));
        let entry = target.store(&job, |output| {
            let node = self.node.upgrade().ok_or_else(|| io::Error::other("the member stopped"))?;
            // A slow target delays the export, and the name must not predate the writes that it has.
            let delay = started.elapsed();
            if delay >= STALL_TIMEOUT {
                // Another member has taken over, and this one may no longer be up to date.
                return Err(io::Error::other("the target responded too late"));
            }
            let revision = snapshot::export(&node, output, PAGE_BYTES, &AtomicBool::new(true))?;
            Ok(Exported { revision, time_s: time_s + delay.as_secs() })
        })?;
        self.report_cleanup(target.clean(&job, true));
        let names = existing.iter().map(|entry| &entry.name);
        let mut expired =
            policy::expired(&self.settings, ledger, names, &entry.name).into_iter().rev();
        let mut deleted = Vec::new();
        self.report_cleanup(
            expired.try_for_each(|name| target.delete(name).map(|()| deleted.push(name.clone()))),
        );
        Ok((entry, deleted))
    }

    /// Members that restart on empty disks get the same cluster ID. Their backups must not become
    /// the latest before the operator has had a chance to notice.
    fn check_not_behind(&self, existing: &[Entry]) -> Result<(), Error> {
        let Some(node) = self.node.upgrade() else { return Ok(()) };
        let revision = node.state().read().revision();
        let mut names = existing.iter().map(|entry| &entry.name);
        match names.rfind(|name| name.series == self.series && name.revision > revision) {
            Some(name) => Err(Error::Behind { name: name.to_string(), revision }),
            None => Ok(()),
        }
    }

    fn report_cleanup(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            tracing::warn!(error = error.display_chain(), "failed to clean up backups");
            self.monitor.state.lock().stats.cleanup_failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stall_counts_as_one_failure() {
        let (mut state, start) = (State::default(), Instant::now());
        for (progress_s, now_s, failures) in
            [(0, 239, 0), (0, 240, 1), (0, 900, 1), (900, 901, 1), (900, 1140, 2)]
        {
            state.progress_at = Some(start + Duration::from_secs(progress_s));
            state.check_progress(start + Duration::from_secs(now_s));
            assert_eq!(state.stats.failures, failures, "after {now_s} s");
        }
    }
}
