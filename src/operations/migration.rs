//! Copies a running etcd into a new cluster, and switches over to it.
//!
//! | module | contents |
//! |---|---|
//! | `follower` | copies revisions |
//! | `cutover` | the switch, during which at most one side accepts writes |
//! | `sides` | what those ask of the two clusters |
//! | `etcd`, `cluster` | the two sides, over gRPC |
//!
//! A migration keeps no state. The target's revision says where to continue, and
//! [`tripod_storage::migration`] makes each step safe to repeat.

mod cluster;
mod cutover;
mod error;
mod etcd;
mod follower;
mod progress;
mod sides;
#[cfg(test)]
mod tests;

use std::{io, path::PathBuf, time::Duration};

use tripod_proto::etcdserverpb::AlarmType;
use tripod_storage::Rejected;

use self::{
    cluster::Cluster,
    error::{Result, WithContext as _},
    etcd::Etcd,
    follower::Follower,
    sides::{Member as _, Source, Target},
};
pub use self::{
    error::{Context, Error},
    progress::{Outcome, Progress},
};
use super::{
    display_chain,
    remote::{client::Client, error::ErrorKind},
};

/// Delay before connecting again.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// What to do.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Copy the source until another command cuts over, and then watch it until it is shut down.
    Follow,
    /// Stop the source's writes for at most `pause_timeout`, copy the rest, and open the target.
    CutOver { pause_timeout: Duration },
    /// Resume the source's writes after a cutover was killed.
    Cancel,
}

/// One command of a migration.
pub struct Plan {
    pub action: Action,
    /// The new cluster: as the user with which the migration began, and as the one of `source`.
    pub target: [Client; 2],
    /// etcd, as its root user.
    pub source: Client,
    /// A directory with room for a snapshot.
    pub temp_dir: PathBuf,
    /// Whether etcd's v2 keys may be left behind.
    pub without_v2: bool,
}

impl Plan {
    /// Runs the command. It may be dropped or killed at any point, and run again.
    ///
    /// A cutover calls `listen` just before it stops the source. It is undone if the future from that
    /// call completes, with the name of a signal.
    pub async fn run<F: Future<Output = &'static str>>(
        self,
        on_progress: impl Fn(Progress) + 'static,
        listen: impl FnOnce() -> io::Result<F>,
    ) -> Result<Outcome> {
        let migration = Migration {
            source: Etcd(self.source),
            target: Cluster::new(self.target),
            temp_dir: self.temp_dir,
            without_v2: self.without_v2,
            retry_backoff: RETRY_BACKOFF,
            on_progress: Box::new(on_progress),
        };
        match self.action {
            Action::Follow => Box::pin(migration.follow()).await,
            Action::CutOver { pause_timeout } => {
                Box::pin(migration.cut_over(pause_timeout, listen)).await
            }
            Action::Cancel => Box::pin(migration.cancel()).await,
        }
    }
}

/// The two clusters.
struct Migration<S, T> {
    source: S,
    target: T,
    temp_dir: PathBuf,
    without_v2: bool,
    retry_backoff: Duration,
    on_progress: Box<dyn Fn(Progress)>,
}

impl<S: Source, T: Target> Migration<S, T> {
    /// Checks, once and without changing anything, that both clusters respond and belong together.
    /// Returns the revision of the cutover if it has happened.
    async fn check(&self) -> Result<Option<i64>> {
        let state = self.target.state().await.context(Context::CheckTarget)?;
        let header = async {
            let source = self.source.connect().await?;
            source.check_root().await?;
            source.header().await
        };
        let source_id = header.await.context(Context::CheckSource)?.cluster_id;
        if self.source.cluster_ids().await.iter().any(|id| *id != source_id) {
            return Err(Error::SeveralSources);
        }
        tempfile::tempfile_in(&self.temp_dir)
            .context(Context::CheckTempDir(self.temp_dir.clone()))?;
        if source_id == state.cluster_id() {
            return Err(Error::SameCluster);
        }
        if ![0, source_id].contains(&state.source_id) {
            return Err(Error::OtherSource { copied: state.source_id, named: source_id });
        }
        Ok(state.opened_at())
    }

    /// Fails if the source has something that would be lost or doubtful in the copy.
    async fn check_portable(&self) -> Result<()> {
        let (alarms, state) =
            (self.source.connect().await?.alarms().await?, self.target.state().await?);
        if alarms.iter().any(|it| it.alarm() == AlarmType::Corrupt && !state.has_raised(it)) {
            return Err(Error::SourceCorrupt);
        }
        if !self.without_v2 && self.source.serves_v2().await.context(Context::CheckV2)? {
            return Err(Error::V2Keys);
        }
        Ok(())
    }

    /// Follows the source until the cutover, and then until it is stopped.
    async fn follow(&self) -> Result<Outcome> {
        if self.check().await?.is_none() {
            self.check_portable().await?;
        }
        let members = self.source.with_all_members().await.ok();
        let follow = async || {
            // etcd may have been stopped since.
            if let Some(revision) = self.target.state().await?.opened_at() {
                return Ok(revision);
            }
            let mut follower = Follower::connect(self).await?;
            while follower.state.opened_at().is_none() {
                follower.follow().await?;
            }
            Ok(follower.state.opened_at)
        };
        let revision = self.retry(follow).await?;
        self.guard_source(revision, members).await
    }

    /// Repeats `attempt` after each error that may pass, and says so.
    async fn retry<R>(&self, mut attempt: impl AsyncFnMut() -> Result<R>) -> Result<R> {
        loop {
            match attempt().await {
                Err(error) if self.may_pass(&error) => {
                    self.report(Progress::Retrying { cause: display_chain(&error) });
                    self.source.fail_over(error.to_string());
                    tokio::time::sleep(self.retry_backoff).await;
                }
                Err(error) if is_about_login(&error) => {
                    return Err(error).context(Context::LoginChanged);
                }
                result => return result,
            }
        }
    }

    /// Returns whether `error` is a server's or a connection's, and needs no operator.
    fn may_pass(&self, error: &Error) -> bool {
        let lasting = [
            Rejected::Migration { reason: String::new() }.to_string(),
            Rejected::PermissionDenied.to_string(),
            Rejected::AuthFailed.to_string(),
            Rejected::NoSpace.to_string(),
            crate::service::Error::TooLarge.to_string(),
        ];
        error.request().is_some_and(|error| {
            let lacks_user = error.kind == ErrorKind::Token && !self.source.has_user();
            !lacks_user && !lasting.iter().any(|text| error.message.starts_with(text))
        })
    }

    fn report(&self, progress: Progress) {
        (self.on_progress)(progress);
    }
}

fn is_about_login(error: &Error) -> bool {
    error.request().is_some_and(|error| matches!(error.kind, ErrorKind::Token | ErrorKind::Login))
}
