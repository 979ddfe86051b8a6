//! `tripod diff` and `tripod undo`: compare keys with an earlier state, and return to it.

mod report;

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, process::ExitCode};

use anyhow::{bail, ensure};
use clap::{Args, CommandFactory as _, Parser};
use tripod::operations::undo::{
    self, Apply, Comparison, Decision, Earlier, Options, Outcome, Progress, Token,
};
use tripod_storage::Revision;

use self::report::Report;
use crate::{
    backup::SourceArgs,
    ctl::go,
    output::note,
    remote::{discover, flags::GlobalFlags, run},
};

/// Keys changed since the preview, and nothing was written.
const EXIT_CONFLICT: u8 = 3;
/// Some keys may have been written.
const EXIT_INCOMPLETE: u8 = 4;

/// The keys and the earlier state.
#[derive(Debug, Args)]
struct Selection {
    /// Key prefix
    #[arg(required_unless_present = "namespace", conflicts_with = "namespace")]
    prefix: Option<OsString>,
    /// A Kubernetes namespace and all objects in it, instead of a prefix
    #[arg(short, long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// The earlier revision
    #[arg(long, alias = "rev", value_parser = clap::value_parser!(i64).range(1..),
          required_unless_present_any = ["backup", "target"], conflicts_with_all = ["backup", "target"])]
    revision: Option<Revision>,
    #[command(flatten)]
    source: SourceArgs,
    /// Print the values, except those of Secrets and private keys
    #[arg(long)]
    values: bool,
    /// With --values, also print Secrets and private keys, as they are stored
    #[arg(long)]
    show_secrets: bool,
    /// Print one JSON object per key, then a summary
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Connection (also from ETCDCTL_* variables)")]
    global: GlobalFlags,
}

/// Show the keys that were added, changed or deleted since a revision or a backup
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct DiffArgs {
    #[command(flatten)]
    selection: Selection,
}

/// Return keys to their state at a revision or in a backup. Only previews, unless --apply is given
#[derive(Debug, Parser)]
#[command(
    args_override_self = true,
    after_help = "Exit codes: 0 success; 1 error, nothing written; 2 invalid arguments; 3 keys \
                  changed since the preview, nothing written; 4 stopped midway, run it again."
)]
struct UndoArgs {
    /// Apply the preview that printed this token
    #[arg(long, value_name = "TOKEN")]
    apply: Option<Token>,
    /// Leave the keys that changed since the preview and undo the others, instead of refusing.
    /// Not for Kubernetes objects
    #[arg(long)]
    skip_conflicts: bool,
    /// Keep the keys that were created since, instead of deleting them
    #[arg(long)]
    keep_added: bool,
    /// Restore keys whose lease is gone without a lease, instead of skipping them
    #[arg(long)]
    detach_leases: bool,
    /// Also restore Secrets that are unencrypted or whose key is no longer in use. The members
    /// must still have that key
    #[arg(long)]
    old_encryption_keys: bool,
    /// Maximum number of operations per transaction, at most the server's --max-txn-ops
    #[arg(long, default_value_t = 128)]
    max_txn_ops: usize,
    #[command(flatten)]
    selection: Selection,
}

/// Returns the commands `diff` and `undo`, for completion.
pub(crate) fn commands() -> [clap::Command; 2] {
    [DiffArgs::command().name("diff"), UndoArgs::command().name("undo")]
}

/// Runs `tripod diff` with the arguments after it.
pub(crate) fn run_diff(args: &[OsString]) -> ExitCode {
    run("tripod diff", args, async |parsed: DiffArgs| diff(parsed.selection).await.map(|()| 0))
}

/// Runs `tripod undo` with the arguments after it.
pub(crate) fn run_undo(args: &[OsString]) -> ExitCode {
    run("tripod undo", args, async |parsed: UndoArgs| undo(parsed, args).await)
}

async fn open(selection: Selection) -> anyhow::Result<(Comparison, Report)> {
    let Selection { prefix, namespace, revision, source, mut global, .. } = selection;
    let format = global.write_out.as_str();
    ensure!(matches!(format, "simple" | "json"), "--write-out must be simple or json");
    ensure!(selection.values || !selection.show_secrets, "--show-secrets needs --values");
    ensure!(
        !(source.is_set() && source.needs_deployment()),
        "--backup does not name a file; add --target with the location of the backups"
    );
    let is_json = selection.json || format == "json";
    let report = Report::new(is_json, selection.values, selection.show_secrets);
    global.normalize_endpoints();
    global.prompt_for_password()?;
    Box::pin(discover::endpoints(&mut global)).await?;
    let client = global.client()?;
    let keys = match namespace {
        Some(name) => undo::Selection::Namespace(name),
        None => undo::Selection::Prefix(prefix.unwrap_or_default().into_vec().into()),
    };
    let earlier = if source.is_set() {
        Earlier::Backup(Box::pin(source.fetch(None)).await?)
    } else {
        Earlier::Revision(revision.unwrap_or_default())
    };
    let allocation_keys = crate::kubernetes::allocation_keys().map_err(|it| format!("{it:#}"));
    Ok((Comparison::open(client, keys, earlier, allocation_keys).await?, report))
}

/// Fails if no key is selected in either state, which usually means a typo.
async fn check_selection(comparison: &Comparison) -> anyhow::Result<()> {
    if comparison.has_keys().await? {
        return Ok(());
    }
    let subject = match &comparison.namespace {
        Some(namespace) => format!("namespace {namespace}"),
        None => format!("prefix {}", go::quote(&comparison.prefix)),
    };
    bail!("no key matches {subject}, at revision {} or now; check the spelling", comparison.then)
}

async fn diff(selection: Selection) -> anyhow::Result<()> {
    let (comparison, mut report) = open(selection).await?;
    let mut merge = comparison.keys()?;
    while let Some(versions) = merge.next().await? {
        if comparison.is_selected(&versions.key) {
            report.change(&versions)?;
        }
    }
    if report.is_empty() {
        Box::pin(check_selection(&comparison)).await?;
    }
    Ok(report.summarize(
        &["added", "changed", "deleted"],
        (comparison.then, comparison.now),
        None,
    )?)
}

/// Returns the exit code. `words` are the arguments as given.
async fn undo(args: UndoArgs, words: &[OsString]) -> anyhow::Result<u8> {
    let UndoArgs { keep_added, detach_leases, old_encryption_keys, .. } = args;
    let options = Options { keep_added, detach_leases, old_encryption_keys };
    let (comparison, mut report) = open(args.selection).await?;
    ensure!(
        !(args.skip_conflicts && comparison.is_kubernetes()),
        "--skip-conflicts cannot be used for Kubernetes objects, because others may depend on a \
         skipped one; preview again without it"
    );
    let Comparison { then, now, .. } = &comparison;
    if let Some(token) = args.apply {
        let (skip_conflicts, ops_max) = (args.skip_conflicts, args.max_txn_ops);
        let run = Apply { comparison: &comparison, token, options, skip_conflicts, ops_max };
        return Box::pin(apply(run, report)).await;
    }
    let (mut plan, mut has_steps) = (comparison.plan(*now, options).await?, false);
    while let Some((versions, decision)) = plan.next().await? {
        has_steps |= matches!(decision, Decision::Undo(_));
        report.decision(&versions, &decision)?;
    }
    if report.is_empty() {
        Box::pin(check_selection(&comparison)).await?;
    }
    let backup = comparison.backup.as_ref().map(|backup| backup.name.as_str());
    let token = Token::new(&comparison, *now, options)?.to_string();
    let command = has_steps.then(|| report::apply_command(words, backup, &token));
    report.summarize(&["restore", "revert", "delete", "skip"], (*then, *now), command)?;
    Ok(0)
}

/// Returns the exit code. An error means that nothing was written.
async fn apply(run: Apply<'_>, mut report: Report) -> anyhow::Result<u8> {
    let mut bar = tripod_bench::Progress::hidden();
    let outcome = run.run(|progress| {
        match progress {
            Progress::PassStarted { total } => bar = tripod_bench::Progress::new(total),
            Progress::Checked { ready } => bar.set(ready, ready, || "keys checked".to_owned()),
            Progress::Left(versions, decision) => report.decision(versions, decision)?,
            Progress::Done => report.add("done", 1),
            Progress::Conflict { versions, changed } => report.conflict(versions, changed)?,
            Progress::Written { written, total } => {
                bar.set(written, total, || "keys written".to_owned())
            }
            Progress::PassEnded => bar.finish(),
        }
        Ok(())
    });
    let outcome = outcome.await?;
    drop(bar);
    let (code, written) = match outcome {
        Outcome::Complete { written } => (0, written),
        Outcome::Conflicts(conflicts) => {
            let alternative = if run.comparison.is_kubernetes() {
                ""
            } else {
                ", or add --skip-conflicts to leave them as they are"
            };
            note!(
                "Error: {conflicts} keys changed since the preview, so nothing was written; \
                 preview again{alternative}"
            );
            (EXIT_CONFLICT, 0)
        }
        Outcome::Incomplete { written, total, error } => {
            note!(
                "Error: stopped after {written} of {total} keys: {:#}; run the same command again \
                 to continue",
                anyhow::Error::from(error)
            );
            (EXIT_INCOMPLETE, written)
        }
    };
    report.add("written", written);
    let counts = ["written", "done", "conflict", "skip"];
    // A closed pipe must not turn into the exit code for "nothing written".
    let _ = report.summarize(&counts, (run.comparison.then, run.token.revision), None);
    Ok(code)
}
