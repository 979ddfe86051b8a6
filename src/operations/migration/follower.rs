//! Copies the source's revisions to the target: from a snapshot if it is far behind, else from a watch.

use std::{fs::File, time::Duration};

use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};
use tripod_proto::mvccpb::event::EventType;
use tripod_storage::{
    KeyValue, Revision,
    bbolt::Reader,
    etcd::{
        Batcher, RetainedKeys, check_snapshot, plan, read_auth, read_bump, read_compact_revision,
    },
    migration::Step,
};

use super::{
    Migration,
    error::{Context, Error, Result, WithContext as _, transient},
    progress::Progress,
    sides::{Feed, Member as _, Source, State, Target},
};

/// With a lag of more revisions, a snapshot is quicker than a watch, and cheaper for etcd.
const LAG_MAX: Revision = 100_000;
/// Interval between checks of the source's revision, and of both clusters' health.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a watch may stay silent while the source has newer revisions.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const MEGABYTE: u64 = 1_000_000;
const NO_COMPACTION: Revision = -1;

/// One connection to the source, and how far the target has got.
pub(super) struct Follower<'a, S: Source, T> {
    migration: &'a Migration<S, T>,
    pub(super) source: S::Member,
    feed: Feed,
    pub(super) state: State,
}

impl<'a, S: Source, T: Target> Follower<'a, S, T> {
    /// Begins or continues the migration. Loads a snapshot if a watch cannot continue it.
    pub(super) async fn connect(migration: &'a Migration<S, T>) -> Result<Self> {
        let source = migration.source.connect().await?;
        let source_id = source.header().await?.cluster_id;
        let begin = Step::Begin { source_id };
        let state = migration.target.state().await?;
        if state.source_id == 0 && state.revision() == 1 {
            let mut follower = Self { migration, feed: source.watch(0).await?, source, state };
            let (reader, quota_bytes) =
                (follower.download().await?, migration.target.quota_bytes().await?);
            let (verdict, reader) =
                spawn_blocking(move || (check_snapshot(&reader, quota_bytes), reader)).await?;
            verdict.context(Context::ReadSnapshot)?.context(Context::NothingCopied)?;
            follower.apply(&begin).await?;
            follower.load(reader).await?;
            return Ok(follower);
        }
        let state = migration.target.apply(&begin).await?;
        let (revision, latest) = (state.revision(), source.header().await?.revision);
        if state.opened_at().is_some() {
            return Ok(Self { migration, feed: source.watch(0).await?, source, state });
        }
        if revision > latest {
            return Err(Error::SourceRestored { latest, copied: revision });
        }
        let is_far = revision == 1
            || latest - revision > LAG_MAX
            || source.compacted_past(revision).await?.is_some();
        // The watch repeats a revision, because older releases of etcd drop the deletes at the compact
        // revision.
        let feed = source.watch(if is_far { 0 } else { revision }).await?;
        let mut follower = Self { migration, source, feed, state };
        if is_far {
            follower.load(follower.download().await?).await?;
        }
        Ok(follower)
    }

    async fn download(&self) -> Result<Reader<File>> {
        let progress = |bytes, total: u64| {
            let (megabytes, total) = (bytes / MEGABYTE, total.div_ceil(MEGABYTE));
            self.migration.report(Progress::Downloading { megabytes, total });
        };
        let file = self.source.snapshot(&self.migration.temp_dir, progress).await?;
        Reader::open(file).context(Context::ReadSnapshot)
    }

    async fn apply(&mut self, step: &Step) -> Result<()> {
        self.state = self.migration.target.apply(step).await?;
        Ok(())
    }

    /// Copies the users and roles from a snapshot.
    async fn load_users(&mut self, reader: &Reader<File>) -> Result<()> {
        let tables = read_auth(reader).context(Context::ReadSnapshot)?;
        let (is_enabled, revision) = (tables.enabled, tables.revision);
        self.apply(&Step::Users(tables)).await?;
        // Without any change, etcd's revision is 0 or 1, and the target's 1 or 2.
        if self.state.auth_enabled == is_enabled
            && self.state.auth_revision.max(2) == revision.max(2)
        {
            Ok(())
        } else {
            Err(transient("the users were not copied"))
        }
    }

    /// Copies the users and roles if they may have changed. Only a snapshot has their passwords.
    pub(super) async fn sync_users(&mut self) -> Result<()> {
        let is_same = match self.source.auth_status().await? {
            Some(source) => source == (self.state.auth_enabled, self.state.auth_revision),
            None => self.state.auth_revision == 1 && !self.source.has_users_or_roles().await?,
        };
        if !is_same {
            self.load_users(&self.download().await?).await?;
        }
        Ok(())
    }

    /// Copies the users and roles from a new snapshot, and returns its [bump](read_bump).
    pub(super) async fn reload_users(&mut self) -> Result<Revision> {
        let reader = self.download().await?;
        self.load_users(&reader).await?;
        spawn_blocking(move || read_bump(&reader)).await?.context(Context::ReadSnapshot)
    }

    async fn load(&mut self, mut reader: Reader<File>) -> Result<()> {
        let after = self.state.revision();
        let latest = self.source.header().await?.revision;
        // First, so that the keys are never less protected than at the source.
        self.load_users(&reader).await?;
        let mut stale = Vec::new();
        if after > 1 && read_compact_revision(&reader).context(Context::ReadSnapshot)? > after {
            self.migration.report(Progress::StartingOver { revision: after });
            let retained;
            (retained, reader) = spawn_blocking(|| (RetainedKeys::read(&reader), reader)).await?;
            stale =
                self.migration.target.stale_keys(&retained.context(Context::ReadSnapshot)?).await?;
        }
        let (sender, mut steps) = mpsc::channel(1);
        let emit = move |step| sender.blocking_send(step).is_ok();
        let planner = spawn_blocking(move || plan(&reader, after, stale, emit));
        while let Some(step) = steps.recv().await {
            let Step::Changes { after, changes, compact_revision } = &step else { continue };
            let last = changes.last().map_or(*after, |change| change.kv.mod_revision);
            self.apply(&step).await?;
            if self.state.revision() != last.max(*compact_revision) {
                return Err(transient("another 'tripod migrate' is copying too"));
            }
            self.migration.report(Progress::Loading { revision: last, latest });
        }
        planner.await?.context(Context::ReadSnapshot)
    }

    /// Copies the revisions that have arrived, or that do by `deadline`. Returns false if there were none.
    async fn copy(&mut self, deadline: Instant) -> Result<bool> {
        let Ok(first) = timeout_at(deadline, self.feed.responses.recv()).await else {
            return Ok(false);
        };
        let mut next = Some(first.ok_or_else(|| transient("etcd has closed the watch"))?);
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while let Some((events, permit)) = next {
            pairs.extend(events?.into_iter().map(|event| {
                let is_delete = event.r#type() == EventType::Delete;
                let kv = event.kv.unwrap_or_default();
                KeyValue {
                    key: kv.key,
                    value: kv.value,
                    create_revision: kv.create_revision,
                    mod_revision: kv.mod_revision,
                    version: if is_delete { 0 } else { kv.version },
                    lease: kv.lease,
                }
            }));
            bytes += permit.num_permits() as u64;
            next = if bytes < MEGABYTE { self.feed.responses.try_recv().ok() } else { None };
        }
        self.append(&pairs).await.map(|()| true)
    }

    /// Sends those of `pairs` that the target lacks. A second command may be sending them too.
    async fn append(&mut self, pairs: &[KeyValue]) -> Result<()> {
        while self.state.opened_at().is_none() {
            let after = self.state.revision();
            let mut batcher = Batcher::new(after);
            for pair in &pairs[pairs.partition_point(|pair| pair.mod_revision <= after)..] {
                match pair.mod_revision - batcher.revision() {
                    1 if batcher.is_full() => break,
                    0 | 1 => batcher.push(pair.clone(), None),
                    _ => return Err(transient("etcd's watch has skipped a revision")),
                }
            }
            if batcher.revision() == after {
                break;
            }
            self.apply(&batcher.take(NO_COMPACTION)).await?;
            if self.state.revision() == after {
                return Err(transient("another 'tripod migrate' is copying too"));
            }
        }
        Ok(())
    }

    /// Compacts the target at a `revision` that it has.
    pub(super) async fn compact(&mut self, compact_revision: Revision) -> Result<()> {
        let after = self.state.revision();
        if (self.state.compact_revision + 1..=after).contains(&compact_revision) {
            self.apply(&Step::Changes { after, changes: Vec::new(), compact_revision }).await?;
        }
        Ok(())
    }

    /// Copies the source's last compaction.
    pub(super) async fn sync_compaction(&mut self) -> Result<()> {
        let compacted = self.source.compacted_past(self.state.compact_revision).await?;
        self.compact(compacted.unwrap_or(NO_COMPACTION)).await
    }

    /// Copies all revisions that the source has now, and returns the last one.
    pub(super) async fn catch_up(&mut self) -> Result<Revision> {
        let latest = self.source.header().await?.revision;
        let mut heard_at = Instant::now();
        while self.state.revision() < latest && self.state.opened_at().is_none() {
            if self.copy(Instant::now() + CHECK_INTERVAL).await? {
                heard_at = Instant::now();
            } else if self.source.header().await.map(|_| heard_at.elapsed())? > SILENCE_MAX {
                return Err(transient("etcd's watch has stalled"));
            }
            let lag = latest - self.state.revision();
            if lag > LAG_MAX && self.feed.responses.is_empty() {
                return Err(transient(format!("etcd's watch is {lag} revisions behind")));
            } else if lag > 0 && heard_at.elapsed() >= CHECK_INTERVAL {
                self.migration.report(Progress::Waiting { lag });
            }
        }
        Ok(latest)
    }

    /// Follows the source for a second or more, and reports the lag.
    pub(super) async fn follow(&mut self) -> Result<()> {
        let deadline = Instant::now() + CHECK_INTERVAL;
        while Instant::now() < deadline && self.copy(deadline).await? {}
        self.state = self.migration.target.state().await?;
        if self.state.opened_at().is_some() {
            return Ok(());
        }
        let (latest, revision) = (self.source.header().await?.revision, self.state.revision());
        let alarms = self.source.alarms().await?;
        self.migration.report(match alarms.iter().any(|it| self.state.has_raised(it)) {
            true => Progress::Paused,
            false => Progress::Following { revision, lag: latest - revision },
        });
        self.catch_up().await?;
        self.sync_compaction().await
    }
}
