//! `tripod diff` and `tripod undo`: compare keys with an earlier state, and return to it.
//!
//! The decisions are in [`tripod::undo`]. This module reads the keys and prints the results.

mod apply;
mod cursor;
mod report;
mod token;

use std::{collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStrExt as _, process::ExitCode};

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use clap::{Args, CommandFactory as _, Parser};
use tripod::undo::{
    Decision, Options, Versions, decide,
    kubernetes::{self, Planner},
};
use tripod_proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use tripod_storage::{LeaseId, Revision};

use self::{
    cursor::{Cursor, Merge},
    report::Report,
    token::Token,
};
use crate::{
    backup::{LocalBackup, SourceArgs},
    ctl::go,
    remote::{
        client::{Client, Retry},
        discover,
        flags::GlobalFlags,
        run,
    },
};

/// Maximum number of leases whose state is remembered.
const LEASES_CACHED_MAX: usize = 100_000;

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

/// The cluster, and the earlier state of the selected keys.
struct Context {
    client: Client,
    prefix: Bytes,
    namespace: Option<String>,
    backup: Option<LocalBackup>,
    /// The earlier revision, or that of the backup.
    then: Revision,
    /// The revision when the command started.
    now: Revision,
    cluster_id: String,
}

impl Context {
    async fn open(selection: Selection) -> anyhow::Result<(Self, Report)> {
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
        let client = Client::new(&global)?;
        let prefix = prefix.map_or(kubernetes::ROOT.into(), |text| text.as_bytes().to_vec().into());
        let backup = if source.is_set() { Some(Box::pin(source.fetch(None)).await?) } else { None };
        let request = RangeRequest { key: cursor::first_key(&prefix), ..RangeRequest::default() };
        let response = client.call(Retry::Allowed, &request).await;
        let header = response.context("cannot read from the cluster")?.header.unwrap_or_default();
        let then = backup.as_ref().map(|backup| backup.revision).or(revision).unwrap_or_default();
        let (now, cluster_id) = (header.revision, format!("{:x}", header.cluster_id));
        Ok((Self { client, prefix, namespace, backup, then, now, cluster_id }, report))
    }

    /// Pairs the earlier state of the keys under `prefix` with that at `revision`.
    fn merge(&self, prefix: &Bytes, revision: Revision) -> anyhow::Result<Merge<'_>> {
        let then = match &self.backup {
            Some(backup) => Cursor::file(&backup.path, prefix)?,
            None => {
                let advice = "use --backup with a backup from before the mistake (see 'tripod \
                              backup list')";
                Cursor::cluster(&self.client, prefix, self.then, advice)
            }
        };
        Ok(Merge::new(then, Cursor::cluster(&self.client, prefix, revision, "preview again")))
    }

    fn is_selected(&self, key: &[u8]) -> bool {
        let is_in = |namespace: &String| kubernetes::is_in_namespace(key, namespace);
        key.starts_with(&self.prefix) && self.namespace.as_ref().is_none_or(is_in)
    }

    /// Fails if no key is selected in either state, which usually means a typo.
    async fn check_selection(&self) -> anyhow::Result<()> {
        let mut merge = self.merge(&self.prefix, self.now)?;
        while let Some(versions) = merge.next().await? {
            if self.is_selected(&versions.key) {
                return Ok(());
            }
        }
        let subject = match &self.namespace {
            Some(namespace) => format!("namespace {namespace}"),
            None => format!("prefix {}", go::quote(&self.prefix)),
        };
        Err(anyhow!(
            "no key matches {subject}, at revision {} or now; check the spelling",
            self.then
        ))
    }

    fn is_kubernetes(&self) -> bool {
        self.prefix.starts_with(kubernetes::ROOT.as_bytes())
    }

    /// Returns the plan for the preview at `revision`.
    async fn plan(&self, revision: Revision, options: Options) -> anyhow::Result<Plan<'_>> {
        if !self.is_kubernetes() {
            let merge = Box::new(self.merge(&self.prefix, revision)?);
            return Ok(Plan::Keys {
                merge,
                client: &self.client,
                options,
                leases: BTreeMap::new(),
            });
        }
        let (mut merge, mut planner) =
            (self.merge(&kubernetes::ROOT.into(), revision)?, Planner::default());
        while let Some(versions) = merge.next().await? {
            let is_selected = self.is_selected(&versions.key);
            planner.observe(versions, is_selected)?;
        }
        Ok(Plan::Objects(planner.plan(options, crate::kubernetes::allocation_keys()?)?.into_iter()))
    }
}

/// The decisions about the changed keys, in the order in which they are applied.
enum Plan<'a> {
    /// Computed page by page.
    Keys {
        merge: Box<Merge<'a>>,
        client: &'a Client,
        options: Options,
        leases: BTreeMap<LeaseId, bool>,
    },
    Objects(std::vec::IntoIter<(Versions, Decision)>),
}

impl Plan<'_> {
    async fn next(&mut self) -> anyhow::Result<Option<(Versions, Decision)>> {
        let (merge, client, options, leases) = match self {
            Self::Objects(decisions) => return Ok(decisions.next()),
            Self::Keys { merge, client, options, leases } => (merge, client, *options, leases),
        };
        while let Some(versions) = merge.next().await? {
            let then = versions.then.as_ref().filter(|_| versions.change().is_some());
            let id = then.map_or(0, |then| then.lease);
            if id != 0 && !leases.contains_key(&id) {
                if leases.len() >= LEASES_CACHED_MAX {
                    leases.clear();
                }
                let request = LeaseTimeToLiveRequest { id, keys: false };
                let lease = client.call(Retry::Allowed, &request).await;
                leases.insert(
                    id,
                    lease.with_context(|| format!("cannot read lease {id:x}"))?.ttl >= 0,
                );
            }
            if let Some(decision) = decide(&versions, leases.get(&id) == Some(&true), options) {
                return Ok(Some((versions, decision)));
            }
        }
        Ok(None)
    }
}

async fn diff(selection: Selection) -> anyhow::Result<()> {
    let (context, mut report) = Context::open(selection).await?;
    let mut merge = context.merge(&context.prefix, context.now)?;
    while let Some(versions) = merge.next().await? {
        if context.is_selected(&versions.key) {
            report.change(&versions)?;
        }
    }
    if report.is_empty() {
        Box::pin(context.check_selection()).await?;
    }
    report.summarize(&["added", "changed", "deleted"], (context.then, context.now), None)
}

/// Returns the exit code. `words` are the arguments as given.
async fn undo(args: UndoArgs, words: &[OsString]) -> anyhow::Result<u8> {
    let UndoArgs { keep_added, detach_leases, old_encryption_keys, .. } = args;
    let options = Options { keep_added, detach_leases, old_encryption_keys };
    let (context, mut report) = Context::open(args.selection).await?;
    ensure!(
        !(args.skip_conflicts && context.is_kubernetes()),
        "--skip-conflicts cannot be used for Kubernetes objects, because others may depend on a \
         skipped one; preview again without it"
    );
    let Context { then, now, .. } = &context;
    if let Some(token) = args.apply {
        let preview = token.revision;
        ensure!(
            token == Token::new(&context, preview, options)?,
            "--apply {token} is from a preview with another cluster, prefix, namespace, revision, \
             backup or flags, so nothing was written; run the command that it printed, or preview \
             again"
        );
        let (skip_conflicts, ops_max) = (args.skip_conflicts, args.max_txn_ops);
        let run = apply::Run { context: &context, preview, options, skip_conflicts, ops_max };
        return Box::pin(run.execute(report)).await;
    }
    let (mut plan, mut has_steps) = (context.plan(*now, options).await?, false);
    while let Some((versions, decision)) = plan.next().await? {
        has_steps |= matches!(decision, Decision::Undo(_));
        report.decision(&versions, &decision)?;
    }
    if report.is_empty() {
        Box::pin(context.check_selection()).await?;
    }
    let backup = context.backup.as_ref().map(|backup| backup.name.as_str());
    let token = Token::new(&context, *now, options)?.to_string();
    let command = has_steps.then(|| report::apply_command(words, backup, &token));
    report.summarize(&["restore", "revert", "delete", "skip"], (*then, *now), command)?;
    Ok(0)
}
