//! Applies [encryption at rest](crate::encryption) to a member.
//!
//! Invariants:
//! - a value is encrypted before it is proposed, so no log, store or snapshot sees its plaintext;
//! - every write of a Secret or private key is conditional on the write key record, so none uses an
//!   earlier key, or no key, once the record has changed;
//! - a new cluster writes that record before its CA;
//! - a value that cannot be decrypted is an error. It is never absent, and never overwritten.

mod rotation;
mod store;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

pub(super) use store::{Decryptor, Failure, range, txn};
use tokio::time::Instant;
use tripod_control_plane::ca;
use tripod_storage::command::Put;

use super::{Join, StartError};
use crate::{
    config::{Config, ConfigError, Orchestrator},
    encryption::{KeyFile, ValueError, WriteKey, records},
    service::{Error, Service},
};

/// The prefix of the cluster's private keys and of the encryption records.
const CLUSTER_PREFIX: &str = "/registry/tripod.io/";
/// The key file of a single member, in its data directory.
const GENERATED_FILE: &str = "encryption.keys";
/// Delay between attempts to get ready.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Interval between reminders of why the Kubernetes API is not starting.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the key file that the member generates, if it needs one. A manifest decides by itself.
fn generated_file(config: &Config) -> Option<PathBuf> {
    let Orchestrator { listen, encryption, encryption_key_file, .. } = &config.orchestrator;
    let is_needed = *encryption && !listen.is_empty() && config.center_members.is_empty();
    (is_needed && !is_set(encryption_key_file)).then(|| config.data_dir.join(GENERATED_FILE))
}

/// Fails if a generated key would not reach those who need it.
fn check_generated(config: &Config, is_alone: bool) -> Result<(), StartError> {
    let generated = generated_file(config).filter(|_| !is_alone || config.backup.is_enabled());
    let Some(generated) = generated else { return Ok(()) };
    let need = match is_alone {
        true => "its backups need a key that outlives this disk",
        false => "all members need the same key",
    };
    let (source, alternative) = match generated.exists() {
        true => (format!("move {} out of the data directory", generated.display()), ""),
        false => (
            "create one with 'tripod encryption generate-key FILE'".to_owned(),
            "; or store them in plaintext with --encryption=false",
        ),
    };
    Err(StartError::Config(ConfigError::Orchestrator(format!(
        "the Kubernetes API encrypts Secrets, and {need}: {source}, and pass it to every member \
         in --encryption-key-file{alternative}"
    ))))
}

/// Rejects a key file that would be copied or stolen together with the data.
pub(super) fn check_config(config: &Config, join: &Join) -> Result<(), StartError> {
    check_generated(
        config,
        config.initial_cluster.len() == 1 && !matches!(join, Join::Through(_)),
    )?;
    let file = &config.orchestrator.encryption_key_file;
    let mut dirs = [config.data_dir.as_path()].into_iter().chain(config.separate_wal_dir());
    match dirs.find(|dir| is_set(file) && resolve(file).starts_with(resolve(dir))) {
        Some(dir) => Err(StartError::Config(ConfigError::Orchestrator(format!(
            "--encryption-key-file {} is inside {}, so a copy of the data would include its key; \
             move the file elsewhere",
            file.display(),
            dir.display()
        )))),
        None => Ok(()),
    }
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

/// Returns the absolute path, with the links in its existing part resolved.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |base: &Path| Some(base.canonicalize().ok()?.join(path.strip_prefix(base).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

/// Starts to follow the key file. With the Kubernetes API, also waits until this member can read the
/// cluster's private keys and write with the right key. The store serves in the meantime.
pub(super) async fn start(
    client: &Service,
    config: &Config,
    progress: &tokio::sync::watch::Sender<super::State>,
) -> Result<(), StartError> {
    let (client, generated) = (client.internal(), generated_file(config));
    // A restored store needs the key that it was written with.
    let has_key = async || client.get(records::WRITE_KEY).await.is_ok_and(|it| it.is_some());
    if let Some(path) = generated.as_deref().filter(|path| !path.exists())
        && !has_key().await
    {
        check_generated(config, client.node().status().members.len() == 1)?;
        KeyFile::generate(path).map_err(|error| StartError::Kubernetes {
            action: "encrypt Secrets".to_owned(),
            reason: error.to_string(),
        })?;
    }
    let file = generated.as_ref().unwrap_or(&config.orchestrator.encryption_key_file);
    if is_set(file) {
        rotation::spawn(&client, file)?;
    }
    if config.orchestrator.listen.is_empty() {
        return Ok(());
    }
    let (state, mut reminded) = (client.encryption(), Instant::now());
    loop {
        match prepare(&client, is_set(file)).await {
            Ok(true) => break,
            Ok(false) => continue,
            Err(Failure::Store(Error::Stopped)) => return Err(StartError::Stopped),
            Err(Failure::Store(error)) if reminded.elapsed() >= REMINDER_INTERVAL => {
                reminded = Instant::now();
                tracing::warn!(%error, "waiting for the store to start the Kubernetes API");
            }
            Err(Failure::Store(_)) => {}
            Err(Failure::Encryption(reason)) => {
                progress
                    .send_replace(super::State::WaitingForEncryptionKey { reason: reason.clone() });
                let previous = state.startup_error.lock().replace(reason.clone());
                if previous.as_ref() != Some(&reason) || reminded.elapsed() >= REMINDER_INTERVAL {
                    reminded = Instant::now();
                    tracing::error!(
                        reason,
                        "cannot start the Kubernetes API; serving only the store"
                    );
                }
            }
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    *state.startup_error.lock() = None;
    Ok(())
}

/// Returns `true` if the Kubernetes API can start, or `false` after a step toward that.
async fn prepare(client: &Service, has_file: bool) -> Result<bool, Failure> {
    let (state, mut kvs) = (client.encryption(), client.list(CLUSTER_PREFIX).await?.kvs);
    let (write_key, report, keys) = (WriteKey::find(&kvs), state.report(), state.keys());
    *state.write_key.lock() = write_key;
    let own_report = records::member_key(client.identity().member_id);
    if !has_file && kvs.iter().any(|kv| kv.key == own_report) {
        // Otherwise, the leader would count on keys that this member no longer has.
        client.delete(own_report).await?;
    }
    let is_new = write_key.revision == 0 && !kvs.iter().any(|kv| kv.key == ca::STORAGE_KEY);
    if has_file && is_new {
        let reason = report.error.unwrap_or_default();
        let id = report.keys.last().ok_or(Failure::Encryption(reason))?;
        client.put_if(Put::new(records::WRITE_KEY, id.to_string()), 0).await?;
        return Ok(false);
    }
    if let Some(id) = write_key.id.filter(|id| keys.iter().all(|key| key.id() != *id)) {
        let missing = ValueError::MissingKey(id).to_string();
        return Err(Failure::Encryption(match report.error.filter(|_| report.keys.is_empty()) {
            Some(cause) => format!("{missing} ({cause})"),
            None => missing,
        }));
    }
    store::decrypt_all(&keys, &mut kvs).map(|()| true)
}
