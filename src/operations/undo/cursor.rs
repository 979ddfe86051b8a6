//! Reads the keys under a prefix in order, one page at a time.

use std::{collections::VecDeque, fs::File, path::Path};

use bytes::Bytes;
use tripod_proto::{etcdserverpb::RangeRequest, mvccpb};
use tripod_storage::{KeyValue, Revision, bbolt::Reader, etcd::read_pairs};

use super::{
    Versions,
    error::{Error, Result},
};
use crate::{
    operations::remote::{
        client::{Client, Retry},
        error::ErrorKind,
    },
    service::prefix_end,
};

/// A range request is limited in keys, so the limit adapts to the largest pair of the last page.
const PAGE_BYTES_TARGET: usize = 16 << 20;
const PAGE_KEYS_FIRST: usize = 16;
/// Large, because the server counts the rest of the range for each page.
const PAGE_KEYS_MAX: usize = 32_768;
/// Memory for the pairs of a backup. Each page takes one pass over the file.
const FILE_PAGE_BYTES_MAX: usize = 128 << 20;

/// Returns the lowest key that can have `prefix`.
pub(super) fn first_key(prefix: &Bytes) -> Bytes {
    if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix.clone() }
}

pub(super) fn to_pair(pair: mvccpb::KeyValue) -> KeyValue {
    let mvccpb::KeyValue { key, value, create_revision, mod_revision, version, lease } = pair;
    KeyValue { key, value, create_revision, mod_revision, version, lease }
}

enum Origin<'a> {
    /// `advice` says what to do if the revision has been compacted.
    Cluster {
        client: &'a Client,
        revision: Revision,
        advice: &'static str,
        limit: usize,
    },
    File(Reader<File>),
}

/// A position in the keys of one revision or backup.
pub(super) struct Cursor<'a> {
    origin: Origin<'a>,
    page: VecDeque<KeyValue>,
    /// The start of the next page.
    next: Option<Bytes>,
    end: Bytes,
}

impl<'a> Cursor<'a> {
    fn new(origin: Origin<'a>, prefix: &Bytes) -> Self {
        let next = Some(first_key(prefix));
        Self { origin, page: VecDeque::new(), next, end: prefix_end(prefix) }
    }

    pub(super) fn cluster(
        client: &'a Client,
        prefix: &Bytes,
        revision: Revision,
        advice: &'static str,
    ) -> Self {
        Self::new(Origin::Cluster { client, revision, advice, limit: PAGE_KEYS_FIRST }, prefix)
    }

    pub(super) fn file(path: &Path, prefix: &Bytes) -> Result<Self> {
        let file = File::open(path).map_err(|error| Error::OpenBackup(path.to_owned(), error))?;
        Ok(Self::new(Origin::File(Reader::open(file)?), prefix))
    }

    /// Returns the next key without consuming it.
    async fn peek(&mut self) -> Result<Option<Bytes>> {
        while self.page.is_empty() {
            let Some(start) = self.next.clone() else { break };
            Box::pin(self.read_page(start)).await?;
        }
        Ok(self.page.front().map(|pair| pair.key.clone()))
    }

    /// Skips to `key` and returns its pair. Keys must be asked for in ascending order.
    pub(super) async fn take(&mut self, key: &Bytes) -> Result<Option<KeyValue>> {
        while self.peek().await?.is_some_and(|next| next < *key) {
            self.page.pop_front();
        }
        let is_present = self.page.front().is_some_and(|pair| pair.key == *key);
        Ok(if is_present { self.page.pop_front() } else { None })
    }

    async fn read_page(&mut self, start: Bytes) -> Result<()> {
        self.page = VecDeque::new();
        let (client, revision, advice, limit) = match &mut self.origin {
            Origin::Cluster { client, revision, advice, limit } => {
                (*client, *revision, *advice, limit)
            }
            Origin::File(reader) => {
                let (pairs, next) = read_pairs(reader, &start, &self.end, FILE_PAGE_BYTES_MAX)?;
                (self.page, self.next) = (pairs.into(), next);
                return Ok(());
            }
        };
        let request = RangeRequest {
            key: start,
            range_end: self.end.clone(),
            limit: i64::try_from(*limit).unwrap_or(i64::MAX),
            revision,
            ..RangeRequest::default()
        };
        let response = match client.call(Retry::Allowed, &request).await {
            Err(error) if error.kind == ErrorKind::Compacted => {
                return Err(Error::Compacted { revision, advice });
            }
            Err(error) if error.kind == ErrorKind::ResponseTooLarge && *limit > 1 => {
                *limit = limit.div_ceil(8);
                return Ok(());
            }
            response => response,
        };
        let response = response.map_err(|error| Error::ReadRevision(revision, error))?;
        let largest = response.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).max();
        let fitting = PAGE_BYTES_TARGET / largest.unwrap_or(0).max(1);
        *limit = fitting.min(*limit * 4).clamp(1, PAGE_KEYS_MAX);
        let last = response.kvs.last().filter(|_| response.more);
        self.next = last.map(|last| [&last.key[..], b"\0"].concat().into());
        self.page = response.kvs.into_iter().map(to_pair).collect();
        Ok(())
    }
}

/// The keys of two states, side by side.
pub struct Merge<'a> {
    then: Cursor<'a>,
    now: Cursor<'a>,
}

impl<'a> Merge<'a> {
    pub(super) fn new(then: Cursor<'a>, now: Cursor<'a>) -> Self {
        Self { then, now }
    }

    /// Returns the next key that either state has.
    pub async fn next(&mut self) -> Result<Option<Versions>> {
        let keys = [self.then.peek().await?, self.now.peek().await?];
        let Some(key) = keys.into_iter().flatten().min() else { return Ok(None) };
        let (then, now) = (self.then.take(&key).await?, self.now.take(&key).await?);
        Ok(Some(Versions { key, then, now }))
    }
}
