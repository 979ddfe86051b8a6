//! Reads a range in chunks at one revision, so that its size does not matter.

use std::collections::VecDeque;

use bytes::Bytes;
use tripod_storage::{
    KeyValue, Revision,
    command::{Range, RangeResponse},
    types::KeyRange,
};

use super::{ClientResult, Error, Service};

/// A chunk ends with the pair that takes it past this size.
const CHUNK_BYTES: usize = 64 << 10;
/// Size counted for a pair, in addition to its key and value.
const PAIR_OVERHEAD_BYTES: usize = 32;
/// Pairs read at a time. Their sizes are not known in advance.
const READ_PAIRS: usize = 8;

/// The pairs of a range, in key order.
#[derive(Debug)]
pub(crate) struct RangeStream<'a> {
    client: &'a Service,
    range: KeyRange,
    revision: Revision,
    keys_only: bool,
    omits_secrets: bool,
    /// The first key that has not been read, if any.
    next: Option<Bytes>,
    read: VecDeque<KeyValue>,
    /// Pairs that have not been returned.
    remaining: i64,
    /// The response without its pairs.
    pub(crate) summary: RangeResponse,
}

impl Service {
    /// Starts reading `range`, ignoring its order and filters.
    ///
    /// # Errors
    /// Same as [`Service::range`].
    pub(crate) async fn range_stream(
        &self,
        range: Range,
        serializable: bool,
    ) -> ClientResult<RangeStream<'_>> {
        let (header, mut summary) =
            self.range(Range { count_only: true, ..range.clone() }, serializable).await?;
        // A policy may allow counting keys, but not reading them.
        let omits_secrets = self.policy.omits_secrets(&self.caller, &range);
        if !omits_secrets {
            self.check_permission(&tripod_storage::auth::AccessRequest::Range(&range))?;
        }
        let limit = if range.limit > 0 { range.limit } else { i64::MAX };
        let remaining = if range.count_only { 0 } else { summary.count.min(limit) };
        summary.more = !range.count_only && summary.count > limit;
        let stream = RangeStream {
            client: self,
            revision: if range.revision > 0 { range.revision } else { summary.revision },
            keys_only: range.keys_only,
            omits_secrets,
            next: Some(range.key.clone()),
            range: KeyRange { key: range.key, end: range.range_end },
            read: VecDeque::new(),
            remaining,
            summary,
        };
        Ok((header, stream))
    }
}

impl RangeStream<'_> {
    /// Returns the next chunk, and whether it is the last one.
    ///
    /// # Errors
    /// Fails if the revision has been compacted meanwhile, or the member has stopped.
    pub(crate) fn next_chunk(&mut self) -> Result<(Vec<KeyValue>, bool), Error> {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while self.remaining > 0 && bytes < CHUNK_BYTES {
            if let Some(mut pair) = self.read.pop_front() {
                bytes += pair.key.len() + pair.value.len() + PAIR_OVERHEAD_BYTES;
                pair.value = if self.keys_only { Bytes::new() } else { pair.value };
                chunk.push(pair);
                self.remaining -= 1;
                continue;
            }
            let Some(from) = self.next.take() else { return Ok((chunk, true)) };
            let node = &self.client.node;
            if node.is_installing_snapshot() {
                return Err(Error::Timeout);
            }
            let page =
                node.state().read().range_page(&self.range, self.revision, &from, READ_PAIRS);
            let page = page.inspect_err(|error| node.fail(error)).map_err(|_| Error::Stopped)??;
            (self.read, self.next) = (page.kvs.into(), page.next);
            self.read.retain(|pair| !(self.omits_secrets && super::is_secret_key(&pair.key)));
        }
        Ok((chunk, self.remaining == 0))
    }
}
