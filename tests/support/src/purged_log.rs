//! Populates members until they purge their logs, so that startup depends on the store.

use anyhow::Result;

use crate::{client::Client, cluster::Options};

/// Enough puts to purge the log several times.
const PUTS: usize = 900;

/// Returns options that purge the log frequently.
pub fn options(size: usize) -> Result<Options> {
    Ok(Options::candidate(size)?.flag("--snapshot-count=50").flag("--snapshot-catchup-entries=20"))
}

pub async fn fill(client: &Client) -> Result<i64> {
    for number in 0..PUTS {
        client
            .put(format!("key/{:02}", number % 60), format!("{number} {}", "x".repeat(700)))
            .await?;
    }
    client.revision().await
}

/// Returns the KV hash and event count, which cover all client-visible state and history.
pub async fn fingerprint(client: &Client, revision: i64) -> Result<(u32, usize)> {
    let hash = client.hash_kv(revision).await?.hash;
    Ok((hash, client.events(2, revision).await?.len()))
}
