//! `tripod migrate`: copies a running etcd into a new cluster, and switches over to it.

use std::{
    cell::RefCell,
    ffi::OsString,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum};
use tripod::{
    config::duration,
    operations::migration::{self, Plan, Progress},
};

use crate::{
    output::{print_line, print_progress},
    remote::{self, discover, flags::GlobalFlags},
    signals::StopSignals,
};

/// Minimum interval between lines of progress, and the one at which an unchanged line is repeated.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Copy a running etcd into a new cluster, and keep following it
///
/// The new cluster rejects clients until 'tripod migrate cutover'. Any of these commands can be
/// interrupted and run again.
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
        let (plan, printer) = (plan(args).await?, Printer::default());
        let listen = || StopSignals::new().map(|mut signals| async move { signals.wait().await });
        print_line(&plan.run(move |progress| printer.print(&progress), listen).await?.to_string());
        Ok(0)
    })
}

/// Returns the command, for shell completion.
pub(crate) fn command() -> clap::Command {
    <MigrateArgs as clap::CommandFactory>::command().name("migrate")
}

async fn plan(args: MigrateArgs) -> anyhow::Result<Plan> {
    let mut global = args.global;
    global.normalize_endpoints();
    Box::pin(discover::endpoints(&mut global)).await?;
    global.prompt_for_password()?;
    let mut later = global.clone();
    if let Some(user) = args.from_user {
        (later.user, later.password) = (user, String::new());
        later.prompt_for_password()?;
    }
    let target = [global.client()?, later.client()?];
    let mut source = GlobalFlags {
        endpoints: args.from,
        cacert: args.from_cacert.unwrap_or(global.cacert),
        cert: args.from_cert.unwrap_or(global.cert),
        key: args.from_key.unwrap_or(global.key),
        discovery_srv: String::new(),
        durability: String::new(),
        ..later
    };
    source.normalize_endpoints();
    Ok(Plan {
        action: match args.action {
            None => migration::Action::Follow,
            Some(Action::Cutover) => {
                migration::Action::CutOver { pause_timeout: args.pause_timeout }
            }
            Some(Action::Cancel) => migration::Action::Cancel,
        },
        target,
        source: source.client()?,
        temp_dir: args.temp_dir,
        without_v2: args.without_v2,
    })
}

/// Remembers the last frequent line of progress, and its time.
#[derive(Default)]
struct Printer(RefCell<Option<(String, Instant)>>);

impl Printer {
    /// Prints a line of progress, unless one of its kind was printed recently.
    fn print(&self, progress: &Progress) {
        let line = progress.to_string();
        let is_due = self.0.borrow().as_ref().is_none_or(|(last, at)| {
            let interval = if *last == line { REMINDER_INTERVAL } else { REPORT_INTERVAL };
            last.split(' ').next() != line.split(' ').next() || at.elapsed() >= interval
        });
        if !progress.is_frequent() {
            print_progress(&line);
        } else if is_due {
            print_progress(&line);
            self.0.replace(Some((line, Instant::now())));
        }
    }
}
