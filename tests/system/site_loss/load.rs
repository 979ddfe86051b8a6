//! Writers that put unique keys through every member and record each acknowledgment.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{client::Client, wait::eventually};

use super::{TIMEOUT, deployment::Deployment};

/// The durability that a writer requests, if any, and its pause between puts.
pub(super) type Writer = (Option<&'static str>, Duration);

/// Pause after a failed put.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// An acknowledged put. Its value is its key.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: String,
    /// Index of the member that it was sent to.
    pub(super) member: usize,
    /// Whether it requested `site` durability.
    pub(super) is_site: bool,
    /// Identifies the epoch that acknowledged it.
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) sent: Instant,
    pub(super) acknowledged: Instant,
}

/// The same writers on every member. They stop on drop.
pub(super) struct Load {
    writes: Arc<Mutex<Vec<Write>>>,
    writers: JoinSet<()>,
}

impl Load {
    /// Starts to write keys under `prefix`.
    pub(super) fn start(deployment: &Deployment, prefix: &str, writers: &[Writer]) -> Self {
        let mut load = Self { writes: Arc::default(), writers: JoinSet::new() };
        for (member, machine) in deployment.machines.iter().enumerate() {
            for &(level, pause) in writers {
                let prefix = format!("{prefix}{}/{}/", machine.name, level.unwrap_or("default"));
                let (client, writes) = (machine.client.clone(), Arc::clone(&load.writes));
                load.writers.spawn(async move {
                    for number in 0_u64.. {
                        let result = put(&client, member, format!("{prefix}{number}"), level).await;
                        let pause = if result.is_ok() { pause } else { RETRY_BACKOFF };
                        // A failed put may or may not take effect, so nothing is expected of it.
                        writes.lock().extend(result);
                        tokio::time::sleep(pause).await;
                    }
                });
            }
        }
        load
    }

    /// Returns the first acknowledged write that satisfies `condition`, once there is one.
    pub(super) async fn wait_for(
        &self,
        description: &str,
        condition: impl Fn(&Write) -> bool,
    ) -> Result<Write> {
        let find = || self.writes.lock().iter().find(|write| condition(write)).cloned();
        eventually(description, TIMEOUT, || async { find().context("none was acknowledged") }).await
    }

    /// Stops the writers and returns their writes in order of acknowledgment.
    pub(super) async fn finish(mut self) -> Vec<Write> {
        self.writers.shutdown().await;
        let mut writes = std::mem::take(&mut *self.writes.lock());
        writes.sort_by_key(|write| write.acknowledged);
        writes
    }
}

async fn put(client: &Client, member: usize, key: String, level: Option<&str>) -> Result<Write> {
    let put =
        pb::PutRequest { key: key.clone().into(), value: key.clone().into(), ..Default::default() };
    let mut request = tonic::Request::new(put);
    if let Some(level) = level {
        request.metadata_mut().insert("tripod-durability", level.parse()?);
    }
    let sent = Instant::now();
    let header = client.kv().put(request).await?.into_inner().header.context("missing header")?;
    let pb::ResponseHeader { cluster_id, revision, .. } = header;
    let is_site = level == Some("site");
    Ok(Write { key, member, is_site, cluster_id, revision, sent, acknowledged: Instant::now() })
}
