//! Encrypts the control plane's writes, and decrypts its reads and watch events.

use std::sync::Arc;

use tokio::sync::watch;
use tripod_control_plane::{store::WatchEvent, unreadable};
use tripod_storage::{
    KeyValue, Revision,
    command::{
        Compare, CompareResult, CompareTarget, EventKind, Range, RangeResponse, Txn, TxnOp,
        TxnOpResponse, TxnResponse,
    },
};

use crate::{
    encryption::{Encryption, Key, KeyId, Stored, ValueError, WriteKey, decrypt, encrypt, records},
    service::{Error, Service, is_secret_key},
};

/// Maximum attempts of a write during which the write key changes.
const ATTEMPTS_MAX: usize = 3;
/// Maximum number of undecryptable values that are logged per list or batch of events.
const LOGGED_MAX: usize = 10;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum Failure {
    #[error(transparent)]
    Store(#[from] Error),
    #[error("{0}")]
    Encryption(String),
}

fn failure(action: &str, key: &[u8], cause: impl std::fmt::Display) -> Failure {
    Failure::Encryption(format!("cannot {action} {}: {cause}", String::from_utf8_lossy(key)))
}

/// Reads a range. Fails if any value in it cannot be decrypted.
pub(in crate::server) async fn range(
    client: &Service,
    range: Range,
    linearizable: bool,
) -> Result<(Revision, RangeResponse), Failure> {
    let (header, mut response) = client.range(range, !linearizable).await?;
    if response.kvs.iter().any(|kv| is_secret_key(&kv.key)) {
        decrypt_all(&client.encryption().keys(), &mut response.kvs)?;
    }
    Ok((header.revision, response))
}

/// Runs a transaction, fenced by `term` if that is set.
pub(in crate::server) async fn txn(
    client: &Service,
    txn: Txn,
    term: Option<u64>,
) -> Result<(Revision, TxnResponse), Failure> {
    let state = client.encryption();
    let (revision, mut response) = if needs_encryption(&txn)? {
        Box::pin(submit_encrypted(client, &txn, term)).await?
    } else {
        submit(client, txn, term).await?
    };
    decrypt_response(&state.keys(), &mut response)?;
    Ok((revision, response))
}

async fn submit(
    client: &Service,
    txn: Txn,
    term: Option<u64>,
) -> Result<(Revision, TxnResponse), Error> {
    let (header, response) = match term {
        Some(term) => client.txn_in_term(txn, term).await?,
        None => client.txn(txn).await?,
    };
    Ok((header.revision, response))
}

/// Nests `txn` in a transaction that checks that the write key is still the one that it used.
async fn submit_encrypted(
    client: &Service,
    txn: &Txn,
    term: Option<u64>,
) -> Result<(Revision, TxnResponse), Failure> {
    let state = client.encryption();
    let mut write_key = *state.write_key.lock();
    for _ in 0..ATTEMPTS_MAX {
        let mut inner = txn.clone();
        if write_key.revision != 0 {
            let invalid = || failure("parse", records::WRITE_KEY.as_bytes(), "it is not a key ID");
            encrypt_puts(&state.keys(), write_key.id.ok_or_else(invalid)?, &mut inner)?;
        }
        let unchanged = CompareTarget::Mod(write_key.revision);
        let outer = Txn::default()
            .when(Compare::new(records::WRITE_KEY, CompareResult::Equal, unchanged))
            .and_then(inner)
            .or_else(Range::key(records::WRITE_KEY));
        let (revision, mut response) = submit(client, outer, term).await?;
        match response.responses.pop() {
            Some(TxnOpResponse::Txn(response)) => return Ok((revision, response)),
            Some(TxnOpResponse::Range(found)) => write_key = WriteKey::find(&found.kvs),
            _ => break,
        }
        *state.write_key.lock() = write_key;
    }
    Err(Failure::Encryption("the encryption key changed during the write; retry it".to_owned()))
}

/// Returns whether `txn` may put a Secret or private key. Rejects a comparison with the value of
/// one, which no ciphertext would ever match.
fn needs_encryption(txn: &Txn) -> Result<bool, Failure> {
    let is_on_secret = |compare: &&Compare| {
        matches!(compare.target, CompareTarget::Value(_)) && is_secret_key(&compare.key)
    };
    if let Some(compare) = txn.compare.iter().find(is_on_secret) {
        return Err(failure("compare the value of", &compare.key, "compare its revision instead"));
    }
    txn.success.iter().chain(&txn.failure).try_fold(false, |found, op| match op {
        TxnOp::Put(put) => Ok(found || is_secret_key(&put.key)),
        TxnOp::Txn(nested) => Ok(needs_encryption(nested)? || found),
        _ => Ok(found),
    })
}

fn encrypt_puts(keys: &[Key], id: KeyId, txn: &mut Txn) -> Result<(), Failure> {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            TxnOp::Put(put) if is_secret_key(&put.key) && !put.ignore_value => {
                let key = keys.iter().find(|key| key.id() == id).ok_or(ValueError::MissingKey(id));
                let value = key.and_then(|key| encrypt(key, &put.key, &put.value));
                put.value = value.map_err(|cause| failure("encrypt", &put.key, cause))?;
            }
            TxnOp::Txn(nested) => encrypt_puts(keys, id, nested)?,
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn decrypt_all(keys: &[Key], kvs: &mut [KeyValue]) -> Result<(), Failure> {
    for kv in kvs.iter_mut().filter(|kv| is_secret_key(&kv.key)) {
        let value = decrypt(keys, &kv.key, &kv.value);
        kv.value = value.map_err(|cause| failure("decrypt", &kv.key, cause))?;
    }
    Ok(())
}

fn decrypt_response(keys: &[Key], response: &mut TxnResponse) -> Result<(), Failure> {
    response.responses.iter_mut().try_for_each(|response| match response {
        TxnOpResponse::Range(range) => decrypt_all(keys, &mut range.kvs),
        TxnOpResponse::Put(put) => decrypt_all(keys, put.prev_kv.as_mut_slice()),
        TxnOpResponse::DeleteRange(delete) => decrypt_all(keys, &mut delete.prev_kvs),
        TxnOpResponse::Txn(nested) => decrypt_response(keys, nested),
    })
}

/// Decrypts the updates that feed the watch cache, and keeps the member's inventory.
pub(in crate::server) struct Decryptor {
    state: Arc<Encryption>,
    keys: watch::Receiver<Arc<[Key]>>,
    /// Whether a key was missing for any value since the last list.
    lacked_key: bool,
}

impl Decryptor {
    pub(in crate::server) fn new(client: &Service) -> Self {
        let state = Arc::clone(client.encryption());
        Self { keys: state.watch_keys(), state, lacked_key: false }
    }

    /// Waits until a new list may yield values that were unreadable. Cancel safe.
    pub(in crate::server) async fn relist_needed(&mut self) {
        if !self.lacked_key || self.keys.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Decrypts the values of `event`, and replaces the unreadable ones with placeholders.
    pub(in crate::server) fn decrypt(&mut self, event: &mut WatchEvent) {
        let is_list = matches!(event, WatchEvent::List { .. });
        let changes: Vec<(EventKind, &mut KeyValue)> = match event {
            WatchEvent::List { kvs, .. } => kvs.iter_mut().map(|kv| (EventKind::Put, kv)).collect(),
            WatchEvent::Events(events) => {
                // The cache has its own copy of the previous state.
                events.iter_mut().for_each(|event| event.prev_kv = None);
                events.iter_mut().map(|event| (event.kind, &mut event.kv)).collect()
            }
            WatchEvent::Progress(_) => return,
        };
        if is_list {
            self.keys.mark_unchanged();
            self.lacked_key = false;
        }
        let (keys, mut found, mut write_key, mut errors) = (self.state.keys(), Vec::new(), None, 0);
        for (kind, kv) in changes {
            if kv.key == records::WRITE_KEY {
                write_key = Some(records::parse_write_key(&kv.value));
            } else if is_secret_key(&kv.key) {
                let mut stored = Stored::of(&kv.value);
                kv.value = decrypt(&keys, &kv.key, &kv.value).unwrap_or_else(|cause| {
                    match cause {
                        ValueError::MissingKey(_) => self.lacked_key = true,
                        _ => stored = Stored::Corrupt,
                    }
                    let error = failure("decrypt", &kv.key, cause).to_string();
                    errors += 1;
                    if errors <= LOGGED_MAX {
                        tracing::error!(error, "stored value is unreadable");
                    }
                    unreadable::placeholder(&kv.key, &error)
                });
                found.push((kv.key.clone(), (kind == EventKind::Put).then_some(stored)));
            }
        }
        let mut inventory = self.state.inventory.lock();
        inventory.take_if(|_| is_list);
        let inventory = inventory.get_or_insert_default();
        inventory.write_key = write_key.unwrap_or(inventory.write_key);
        found.into_iter().for_each(|(key, stored)| inventory.record(&key, stored));
    }
}
