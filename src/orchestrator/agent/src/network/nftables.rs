//! Applies rules to the kernel through `nft --json`.
//!
//! Only what has changed is sent, so that an update costs little and keeps the contents of dynamic
//! sets. Callers must build all names from parsed values, never from user input.

pub(super) mod rule;
mod ruleset;
#[cfg(test)]
mod tests;

use std::{process::Stdio, time::Duration};

use ipnet::Ipv4Net;
use nftables::{
    schema::{self, NfCmd, NfListObject},
    types::NfFamily,
};
use serde::Deserialize;
use tokio::{io::AsyncWriteExt as _, process::Command, time::timeout};

pub(super) use self::ruleset::{ChainSpec, Key, Ruleset, SetKind};
use self::{
    rule::{ACCEPT, Rule, daddr, is, saddr},
    ruleset::Batch,
};

/// Timeout for one run of `nft`.
const NFT_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest message of `nft` that is passed on, in characters. It has a line for each failed command.
const ERROR_CHARS_MAX: usize = 1024;

/// Runs a batch as one transaction, and returns its output.
///
/// The helpers of the `nftables` crate would leave `nft` running after a timeout, where it could
/// overwrite a later update, and they do not capture its error message.
async fn nft(batch: Batch) -> Result<Vec<u8>, String> {
    let Some(input) = batch.finish() else { return Ok(Vec::new()) };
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
    let run = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = timeout(NFT_TIMEOUT, run).await.map_err(|_| "nft timed out")?;
    let output = output.map_err(|error| format!("failed to run nft: {error}"))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message: String = message.trim().chars().take(ERROR_CHARS_MAX).collect();
    Err(format!("nft failed ({}): {message}", output.status))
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
#[derive(Debug)]
pub(super) struct Table<C = Vec<Rule>> {
    family: NfFamily,
    name: &'static str,
    /// `None` if the contents are unknown.
    applied: Option<Ruleset<C>>,
}

impl<C: ChainSpec> Table<C> {
    pub(super) fn new(family: NfFamily, name: &'static str) -> Self {
        Self { family, name, applied: None }
    }

    /// Gives the table these contents atomically. An empty ruleset deletes it. `is_resync` also
    /// repairs a table that something else has deleted or flushed.
    ///
    /// # Errors
    /// Returns the message of `nft`. The table is then unchanged.
    pub(super) async fn apply(
        &mut self,
        ruleset: Ruleset<C>,
        is_resync: bool,
    ) -> Result<(), String> {
        let (family, name) = (self.family, self.name);
        let is_updated = match self.applied.take() {
            Some(old) if old.is_empty() || ruleset.is_empty() => old == ruleset,
            Some(old) if !is_resync || self.has_rules(old.sample_chain()).await => {
                let mut batch = Batch::new(family, name);
                ruleset.update(&old, is_resync, &mut batch);
                let warn = |error: &String| {
                    tracing::warn!(error, table = name, "failed to update nftables; reloading");
                };
                nft(batch).await.inspect_err(warn).is_ok()
            }
            _ => false,
        };
        if !is_updated {
            let mut batch = Batch::new(family, name);
            // Adding it first makes the deletion succeed if there is no table.
            batch.push(&NfCmd::Add(batch.table()));
            batch.push(&NfCmd::Delete(batch.table()));
            if !ruleset.is_empty() {
                batch.push(&NfCmd::Add(batch.table()));
                ruleset.update(&Ruleset::default(), false, &mut batch);
            }
            nft(batch).await?;
        }
        self.applied = Some(ruleset);
        Ok(())
    }

    /// Returns whether a chain that should have rules still has some.
    async fn has_rules(&self, chain: Option<&str>) -> bool {
        let Some(chain) = chain else { return true };
        list_rules(self.family, self.name, chain).await.is_some_and(|rules| !rules.is_empty())
    }
}
