//! Applies rules to the kernel through `nft --json`.
//!
//! Only what has changed is sent, so that an update costs little and keeps the contents of dynamic
//! sets. Callers must build all names from parsed values, never from user input.
//!
//! The memory of `nft` grows with a transaction, so a large update takes several. Each run also reads
//! the chains, sets and address ranges of all tables, whose numbers callers must therefore bound.

pub(super) mod rule;
mod ruleset;
#[cfg(test)]
mod tests;

use std::{iter, process::Stdio, time::Duration};

use ipnet::Ipv4Net;
use nftables::{
    schema::{self, NfCmd, NfListObject},
    types::NfFamily,
};
use serde::Deserialize;
use tokio::{io::AsyncWriteExt as _, process::Command, sync::Mutex, time::timeout};

pub(super) use self::ruleset::{ChainSpec, Key, Ruleset, SetKind};
use self::{
    rule::{ACCEPT, Rule, daddr, is, saddr},
    ruleset::{Batch, Batches, transactions},
};
use super::nfnetlink;

/// Timeout for one run of `nft`.
const NFT_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest message of `nft` that is passed on, in characters. It has a line for each failed command.
const ERROR_CHARS_MAX: usize = 1024;

/// Runs a batch as one transaction, and returns its output.
///
/// The helpers of the `nftables` crate would leave `nft` running after a timeout, where it could
/// overwrite a later update, and they do not capture its error message.
async fn nft(batch: Batch) -> Result<Vec<u8>, String> {
    // Concurrent runs would add up their memory, and make each other read the tables again.
    static RUNNING: Mutex<()> = Mutex::const_new(());
    let Some(input) = batch.finish() else { return Ok(Vec::new()) };
    let _running = RUNNING.lock().await;
    let mut child = Command::new("nft")
        .args(["--json", "--file", "-"])
        .kill_on_drop(true)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("failed to run nft: {error}"))?;
    let stdin = child.stdin.take();
    let feed = async move {
        if let Some(mut stdin) = stdin {
            // If nft exits early, its status and message say why.
            let _ = stdin.write_all(&input).await;
        }
    };
    let exit = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = timeout(NFT_TIMEOUT, exit).await.map_err(|_| "nft timed out")?;
    let output = output.map_err(|error| format!("failed to run nft: {error}"))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message: String = message.trim().chars().take(ERROR_CHARS_MAX).collect();
    Err(format!("nft failed ({}): {message}", output.status))
}

/// Runs steps in order, until one fails.
async fn run(steps: Batches<'_>) -> Result<(), String> {
    for batch in transactions(steps) {
        nft(batch).await?;
    }
    Ok(())
}

/// What is read of a listed rule. Its statements are skipped, because other programs and newer
/// versions of `nft` use some that [`schema::Rule`] cannot decode.
#[derive(Debug, Deserialize)]
struct ListedRule {
    comment: Option<String>,
}

/// Returns the rules of a chain, or `None` if it cannot be listed.
async fn list_rules(family: NfFamily, table: &'static str, chain: &str) -> Option<Vec<ListedRule>> {
    #[derive(Deserialize)]
    struct Listing {
        nftables: Vec<Object>,
    }
    #[derive(Deserialize)]
    struct Object {
        rule: Option<ListedRule>,
    }
    let mut batch = Batch::new(family, table);
    batch.push(&NfCmd::List(NfListObject::Chain(batch.chain(chain))));
    let listing: Listing = serde_json::from_slice(&nft(batch).await.ok()?).ok()?;
    Some(listing.nftables.into_iter().filter_map(|object| object.rule).collect())
}

/// Accepts pod traffic in the FORWARD chain, which Docker and others set to drop by default.
pub(super) async fn allow_forwarding(cluster_cidr: Ipv4Net) {
    let (family, table, chain) = (NfFamily::IP, "filter", "FORWARD");
    let Some(rules) = list_rules(family, table, chain).await else { return };
    let mut batch = Batch::new(family, table);
    for (address, comment) in [(saddr(), "tripod-out"), (daddr(), "tripod-in")] {
        if !rules.iter().any(|rule| rule.comment.as_deref() == Some(comment)) {
            let rule = batch.rule(chain, vec![is(address, cluster_cidr), ACCEPT]);
            let rule = schema::Rule { comment: Some(comment.into()), ..rule };
            batch.push(&NfCmd::Insert(NfListObject::Rule(rule)));
        }
    }
    if let Err(error) = nft(batch).await {
        tracing::warn!(
            error,
            "failed to allow pod traffic in the FORWARD chain; cross-node traffic may be dropped"
        );
    }
}

/// A table in the kernel that the agent owns.
///
/// Contents that need several transactions are loaded beside the table that is in force, and then
/// replace it. Such a table alternates between its name and that with the suffix `-alt`.
#[derive(Debug)]
pub(super) struct Table<C = Vec<Rule>> {
    family: NfFamily,
    name: &'static str,
    is_alternate: bool,
    /// `None` if the contents are unknown.
    applied: Option<Ruleset<C>>,
}

impl<C: ChainSpec> Table<C> {
    pub(super) fn new(family: NfFamily, name: &'static str) -> Self {
        Self { family, name, is_alternate: false, applied: None }
    }

    fn name(&self, is_alternate: bool) -> String {
        format!("{}{}", self.name, if is_alternate { "-alt" } else { "" })
    }

    /// Gives the table these contents, each chain atomically. An empty ruleset deletes it.
    /// `is_resync` also repairs a table that something else has deleted or flushed.
    ///
    /// # Errors
    /// Returns the message of `nft`. Some chains may have been updated by then.
    pub(super) async fn apply(
        &mut self,
        ruleset: Ruleset<C>,
        is_resync: bool,
    ) -> Result<(), String> {
        let name = self.name(self.is_alternate);
        let is_updated = match self.applied.take() {
            Some(old) if old.is_empty() || ruleset.is_empty() => old == ruleset,
            Some(old) if !is_resync || self.is_in_force(&name, &old).await == Ok(true) => {
                let steps = ruleset.update(&old, is_resync, Batch::new(self.family, name.clone()));
                let warn = |error: &String| {
                    tracing::warn!(error, table = name, "failed to update nftables; reloading");
                };
                run(steps).await.inspect_err(warn).is_ok()
            }
            _ => false,
        };
        if !is_updated {
            let empty = Ruleset::default();
            let is_large = transactions(self.reload(&empty, &ruleset, false)).nth(1).is_some();
            self.is_alternate = is_large && self.is_in_force(self.name, &ruleset).await?;
            run(self.reload(&empty, &ruleset, self.is_alternate)).await?;
        }
        self.applied = Some(ruleset);
        Ok(())
    }

    /// Returns the steps that create the table under one name. The last deletes that of the other.
    fn reload<'a>(
        &self,
        empty: &'a Ruleset<C>,
        ruleset: &'a Ruleset<C>,
        is_alternate: bool,
    ) -> Batches<'a> {
        let name = self.name(is_alternate);
        let [mut first, mut last] = [(); 2].map(|()| Batch::new(self.family, name.clone()));
        first.delete_table(&name);
        last.delete_table(&self.name(!is_alternate));
        if ruleset.is_empty() {
            return Box::new([first, last].into_iter());
        }
        first.push(&NfCmd::Add(first.table()));
        Box::new(iter::once(first).chain(ruleset.update(empty, false, last)))
    }

    /// Returns whether the table `name` has rules in a base chain in which `ruleset` has some.
    async fn is_in_force(&self, name: &str, ruleset: &Ruleset<C>) -> Result<bool, String> {
        let Some(chain) = ruleset.sample_chain() else { return Ok(true) };
        let (family, table, chain) = (self.family, name.to_owned(), chain.to_owned());
        let task =
            tokio::task::spawn_blocking(move || nfnetlink::has_rules(family, &table, &chain));
        let result = task.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| format!("failed to read the nftables table {name}: {error}"))
    }
}
