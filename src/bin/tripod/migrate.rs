//! `tripod migrate`: copies a running etcd into a new cluster, and switches over to it.
//!
//! The command keeps no state. The target's revision says where to continue, and
//! [`tripod_storage::migration`] makes each step safe to repeat.

mod cutover;
mod follower;
mod source;
mod target;

use std::{
    cell::RefCell,
    ffi::OsString,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};
use futures::future::join_all;
use tokio::time::timeout;
use tripod::config::duration;
use tripod_proto::etcdserverpb::AlarmType;
use tripod_storage::Rejected;

use self::{follower::Follower, source::Source, target::Target};
use crate::{
    output::print_progress,
    remote::{
        self,
        client::Client,
        discover,
        error::{Error, ErrorKind},
        flags::GlobalFlags,
    },
};

/// Minimum interval between lines of progress, and the one at which an unchanged line is repeated.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// How long each endpoint of the source gets to name its cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before connecting again.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Copy a running etcd into a new cluster, and keep following it
///
/// The new cluster rejects clients until 'tripod migrate cutover'. Any of these commands can be
/// interrupted and run again. See docs/runbooks/migration.md.
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct MigrateArgs {
    /// What to do instead of following
    action: Option<Action>,
    /// Comma-separated client endpoints of etcd
    #[arg(long, required = true, value_delimiter = ',', value_name = "ENDPOINTS")]
    from: Vec<String>,
    /// CA bundle for verifying etcd [default: --cacert]
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<String>,
    /// Client certificate for etcd [default: --cert]
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<String>,
    /// Private key for --from-cert
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<String>,
    /// etcd's root user as NAME:PASSWORD, if the password has changed since the migration began
    /// [default: --user]
    #[arg(long, value_name = "USER")]
    from_user: Option<String>,
    /// Directory with room for a snapshot of etcd, which is deleted after use
    #[arg(long, default_value = ".", value_name = "DIR")]
    temp_dir: PathBuf,
    /// How long a cutover may stop etcd's writes before it gives up and resumes them
    #[arg(long, default_value = "30s", value_parser = duration::parse, value_name = "TIME")]
    pause_timeout: Duration,
    /// Leave etcd's v2 keys behind, which cannot be copied with their indexes
    #[arg(long)]
    without_v2: bool,
    #[command(
        flatten,
        next_help_heading = "The new cluster (also from ETCDCTL_* variables); --user is etcd's root user"
    )]
    global: GlobalFlags,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Stop etcd's writes, copy the rest, compare both, and open the new cluster
    Cutover,
    /// Resume etcd's writes after a cutover was killed
    Cancel,
}

/// Runs `tripod migrate` with the arguments after it.
pub(crate) fn run(args: &[OsString]) -> ExitCode {
    remote::run("tripod migrate", args, async |args: MigrateArgs| {
        let (action, pause_timeout) = (args.action, args.pause_timeout);
        let migration = Migration::new(args).await?;
        match action {
            None => migration.follow().await?,
            Some(Action::Cutover) => migration.cut_over(pause_timeout).await?,
            Some(Action::Cancel) => migration.cancel().await?,
        }
        Ok(0)
    })
}

/// Returns the command, for shell completion.
pub(crate) fn command() -> clap::Command {
    <MigrateArgs as clap::CommandFactory>::command().name("migrate")
}

/// The two clusters.
struct Migration {
    source: Client,
    source_flags: GlobalFlags,
    target: Target,
    temp_dir: PathBuf,
    without_v2: bool,
    /// The last line of progress, and its time.
    reported: RefCell<Option<(String, Instant)>>,
}

impl Migration {
    async fn new(args: MigrateArgs) -> Result<Self> {
        let MigrateArgs {
            from,
            from_cacert,
            from_cert,
            from_key,
            from_user,
            temp_dir,
            without_v2,
            mut global,
            ..
        } = args;
        global.normalize_endpoints();
        Box::pin(discover::endpoints(&mut global)).await?;
        global.prompt_for_password()?;
        let mut later = global.clone();
        if let Some(user) = from_user {
            (later.user, later.password) = (user, String::new());
            later.prompt_for_password()?;
        }
        let target = Target::new([Client::new(&global)?, Client::new(&later)?]);
        let mut source_flags = GlobalFlags {
            endpoints: from,
            cacert: from_cacert.unwrap_or(global.cacert),
            cert: from_cert.unwrap_or(global.cert),
            key: from_key.unwrap_or(global.key),
            discovery_srv: String::new(),
            durability: String::new(),
            ..later
        };
        source_flags.normalize_endpoints();
        let source = Client::new(&source_flags)?;
        Ok(Self {
            source,
            source_flags,
            target,
            temp_dir,
            without_v2,
            reported: RefCell::default(),
        })
    }

    /// Returns the cluster IDs of the source's endpoints that respond at once.
    async fn source_ids(&self) -> Vec<u64> {
        let id = async |endpoint: &String| {
            let client = self.source.for_endpoint(&self.source_flags, endpoint).ok()?;
            let header = async { Source::connect(&client).await?.header().await };
            Some(timeout(PROBE_TIMEOUT, header).await.ok()?.ok()?.cluster_id)
        };
        join_all(self.source_flags.endpoints.iter().map(id)).await.into_iter().flatten().collect()
    }

    /// Checks, once and without changing anything, that both clusters respond and belong together.
    /// Returns the revision of the cutover if it has happened.
    async fn check(&self) -> Result<Option<i64>> {
        let state = self.target.state().await.context(
            "cannot use the new cluster; check that --endpoints or ETCDCTL_ENDPOINTS names Tripod, \
             and that --user or --cert is its root user",
        )?;
        let head = async { Source::connect(&self.source).await?.check_root().await }.await.context(
            "cannot read from etcd; check --from, the certificates, and that --user is its root user",
        )?;
        ensure!(
            self.source_ids().await.iter().all(|id| *id == head.cluster_id),
            "--from names members of several clusters; list those of one"
        );
        tempfile::tempfile_in(&self.temp_dir).with_context(|| {
            format!("cannot write to {}; choose another --temp-dir", self.temp_dir.display())
        })?;
        ensure!(
            head.cluster_id != state.cluster_id(),
            "--from and --endpoints name the same cluster, or two with the same ID; check both, or \
             create the new cluster with another --initial-cluster-token"
        );
        ensure!(
            [0, head.cluster_id].contains(&state.source_id),
            "the new cluster has the data of etcd cluster {:x}, but --from names {:x}; check --from, \
             or start another cluster",
            state.source_id,
            head.cluster_id
        );
        Ok(state.opened_at())
    }

    /// Fails if the source has something that would be lost or doubtful in the copy.
    async fn check_portable(&self) -> Result<()> {
        let (alarms, state) =
            (Source::connect(&self.source).await?.alarms().await?, self.target.state().await?);
        ensure!(
            alarms.iter().all(|it| it.alarm() != AlarmType::Corrupt || state.has_raised(it)),
            "etcd has the alarm CORRUPT; resolve it, and run this again"
        );
        if self.without_v2 {
            return Ok(());
        }
        let flags = &self.source_flags;
        // Each member has its own --enable-v2.
        let answers = join_all(flags.endpoints.iter().map(|it| source::serves_v2(it, flags))).await;
        ensure!(
            !answers.iter().any(|it| matches!(it, Ok(true))),
            "etcd serves v2 keys, which are not copied, and of which it lists only some; move them yourself (docs/runbooks/migration.md#v2-keys), \
             and run this with --without-v2"
        );
        let answer = answers.into_iter().reduce(Result::or).expect("--from is required");
        answer.map(drop).context(
            "cannot ask etcd for v2 keys, which are not copied; if it has none, add --without-v2",
        )
    }

    /// Follows the source until the cutover, and then until it is stopped.
    async fn follow(&self) -> Result<()> {
        if self.check().await?.is_none() {
            self.check_portable().await?;
        }
        let members = self.source_members().await.ok();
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
    async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        loop {
            match attempt().await {
                Err(error) if self.may_pass(&error) => {
                    self.report(format!("warning: {error:#}; trying again"));
                    self.source.fail_over(error.to_string());
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                Err(error) if error.downcast_ref().is_some_and(is_about_login) => {
                    return Err(error.context(
                        "authentication has changed; run this again with --user or --from-user",
                    ));
                }
                result => return result,
            }
        }
    }

    /// Returns whether `error` is a server's or a connection's, and needs no operator.
    fn may_pass(&self, error: &anyhow::Error) -> bool {
        let lasting = [
            Rejected::Migration { reason: String::new() }.to_string(),
            Rejected::PermissionDenied.to_string(),
            Rejected::AuthFailed.to_string(),
            Rejected::NoSpace.to_string(),
            tripod::service::Error::TooLarge.to_string(),
        ];
        error.downcast_ref::<Error>().is_some_and(|error| {
            let lacks_user = error.kind == ErrorKind::Token && self.source_flags.user.is_empty();
            !lacks_user && !lasting.iter().any(|text| error.message.starts_with(text))
        })
    }

    /// Prints a line of progress, unless one of its kind was printed recently.
    fn report(&self, line: String) {
        let is_due = self.reported.borrow().as_ref().is_none_or(|(last, at)| {
            let interval = if *last == line { REMINDER_INTERVAL } else { REPORT_INTERVAL };
            last.split(' ').next() != line.split(' ').next() || at.elapsed() >= interval
        });
        if is_due {
            print_progress(&line);
            self.reported.replace(Some((line, Instant::now())));
        }
    }
}

/// Returns an error after which the migration connects again.
fn transient(message: impl Into<String>) -> anyhow::Error {
    Error::new(ErrorKind::Unavailable, message).into()
}

fn is_about_login(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Token | ErrorKind::Login)
}
