//! Follows the key file and, on the leader, switches the write key and re-encrypts values.
//!
//! Every step is derived from the store, so a rotation resumes after a crash or a leader change.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::{task::LocalSet, time::Instant};
use tripod_storage::command::{Compare, CompareResult, CompareTarget, Put, Range, Txn};

use super::{Failure, store};
use crate::{
    encryption::{
        KeyFile, KeyId, Stored, WriteKey,
        records::{self, Records},
    },
    server::{StartError, thread_local_client},
    service::{Error, Service},
};

/// Interval between reads of the key file and the records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of values that are re-encrypted concurrently, each in its own transaction.
const BATCH_VALUES_MAX: usize = 16;
/// Pause between batches, which leaves the write path to clients.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// Minimum interval between writes of the usage record.
const USAGE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about failed steps.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Loads the key file, and starts a thread that follows it until the member stops.
pub(super) fn spawn(client: &Service, file: &Path) -> Result<(), StartError> {
    reload(client, file);
    let (client, file) = (client.clone(), file.to_owned());
    let run = async move || {
        let client = thread_local_client(&client);
        let mut leadership = client.leadership();
        let stopped = async { while leadership.next().await.is_some() {} };
        tokio::select! {
            () = Rotation { client, file, cursor: Bytes::new(), counted_at: None }.run() => {}
            () = stopped => {}
        }
    };
    let work = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => LocalSet::new().block_on(&runtime, run()),
        Err(error) => tracing::error!(%error, "failed to create the encryption runtime"),
    };
    let thread = std::thread::Builder::new().name("tripod-keys".to_owned()).spawn(work);
    let action = "start the thread tripod-keys".to_owned();
    thread.map(drop).map_err(|source| StartError::Io { action, source })
}

fn reload(client: &Service, path: &Path) {
    let Some(report) = client.encryption().load(KeyFile::read(path)) else { return };
    let file = path.display();
    if let Some(error) = report.error {
        tracing::error!(%file, error, "encryption key file is unusable; fix it before a restart");
        return;
    }
    let keys = report.keys.iter().map(KeyId::to_string).collect::<Vec<_>>().join(",");
    tracing::info!(%file, keys, "loaded encryption keys");
    if fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0) {
        tracing::warn!(%file, "encryption key file is accessible to other users; run chmod 600");
    }
}

struct Rotation {
    client: Service,
    file: PathBuf,
    /// The last key of the previous batch, so that a value that fails does not block the rest.
    cursor: Bytes,
    /// When this member last wrote the usage record.
    counted_at: Option<Instant>,
}

impl Rotation {
    async fn run(mut self) {
        let mut warned_at: Option<Instant> = None;
        loop {
            reload(&self.client, &self.file);
            let outcome = Box::pin(self.step()).await;
            if let Err(error) = &outcome
                && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            {
                warned_at = Some(Instant::now());
                tracing::warn!(%error, "failed to update encryption at rest; retrying");
            }
            let is_busy = matches!(outcome, Ok(true));
            tokio::time::sleep(if is_busy { BATCH_PAUSE } else { POLL_INTERVAL }).await;
        }
    }

    /// Returns whether there is more to do at once.
    async fn step(&mut self) -> Result<bool, Failure> {
        let client = self.client.clone();
        let range_end = crate::service::prefix_end(records::PREFIX.as_bytes());
        let range = Range { range_end, ..Range::key(records::PREFIX) };
        let kvs = client.range(range, true).await?.1.kvs;
        let records = Records::parse(kvs.iter().map(|kv| (&kv.key[..], &kv.value[..])));
        let (state, write_key) = (client.encryption(), WriteKey::find(&kvs));
        *state.write_key.lock() = write_key;
        let (status, report) = (client.node().status(), state.report());
        if records.members.get(&status.node_id) != Some(&report) {
            client.set(records::member_key(status.node_id), to_json(&report)).await?;
            return Ok(true);
        }
        if status.leader != Some(status.node_id) {
            return Ok(false);
        }
        let members: Vec<u64> = status.members.keys().copied().collect();
        for former in records.members.keys().filter(|id| !members.contains(id)) {
            client.delete(records::member_key(*former)).await?;
        }
        if let Some(id) = records.agreed_key(&members).filter(|id| Some(*id) != write_key.id) {
            tracing::info!(key = %id, "every member has the encryption key; switching to it");
            client.put_if(Put::new(records::WRITE_KEY, id.to_string()), write_key.revision).await?;
            return Ok(true);
        }
        if self.counted_at.is_none_or(|at| at.elapsed() >= USAGE_INTERVAL)
            && let Some(usage) = state.usage().filter(|usage| Some(usage) != records.usage.as_ref())
        {
            self.counted_at = Some(Instant::now());
            client.set(records::USAGE, to_json(&usage)).await?;
        }
        let Some(id) = write_key.id else { return Ok(false) };
        let batch = state.outdated(&self.cursor, BATCH_VALUES_MAX);
        self.cursor = batch.last().cloned().unwrap_or_default();
        let outcomes = join_all(batch.iter().map(|key| reencrypt(&client, key, id))).await;
        outcomes.into_iter().collect::<Result<(), _>>()?;
        Ok(!batch.is_empty())
    }
}

fn to_json(record: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("a record has only string keys")
}

/// Writes a value again unless it already uses key `id`. A concurrent write or delete wins.
async fn reencrypt(client: &Service, key: &Bytes, id: KeyId) -> Result<(), Failure> {
    let mut kvs = client.range(Range::key(key.clone()), true).await?.1.kvs;
    kvs.retain(|kv| Stored::of(&kv.value) != Stored::Encrypted(id));
    store::decrypt_all(&client.encryption().keys(), &mut kvs)?;
    let Some(kv) = kvs.pop() else { return Ok(()) };
    let unchanged = CompareTarget::Mod(kv.mod_revision);
    let txn = Txn::default()
        .when(Compare::new(key.clone(), CompareResult::Equal, unchanged))
        .and_then(Put { lease: kv.lease, ..Put::new(kv.key, kv.value) });
    match store::txn(client, txn, None).await {
        Err(Failure::Store(Error::TooLarge)) => Err(Failure::Encryption(format!(
            "cannot encrypt {}: it would exceed --max-request-bytes; raise that limit",
            String::from_utf8_lossy(key)
        ))),
        outcome => outcome.map(drop),
    }
}
