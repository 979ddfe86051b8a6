//! `make-mirror`: copies a prefix to another cluster and then replicates its changes.
//!
//! Invariants:
//! - the changes of one revision are applied atomically, unless they exceed the transaction limit;
//! - an interrupted watch resumes after the last received revision;
//! - destination writes are idempotent, so they are retried if their outcome is unknown.
//!
//! Leases are not mirrored. Source: observed behavior of etcdctl 3.5.1 and 3.6.

use std::{cell::Cell, time::Duration};

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::time::sleep;
use tripod::service::prefix_end;
use tripod_proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
        WatchRequest, WatchResponse, request_op::Request, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::{Event, event::EventType},
};

use super::{
    Session,
    args::MirrorArgs,
    exit::{Exit, FAILED, INTERRUPTED},
    kv::FROM_KEY,
};
use crate::remote::{
    client::{Client, Retry},
    error::{Error, ErrorKind},
    flags::GlobalFlags,
};

/// Page size of the initial copy.
const PAGE_KEYS: i64 = 256;
/// Maximum payload per transaction in the initial copy, well below the server's request limit.
const TXN_BYTES: usize = 512 << 10;
/// Interval between progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before reopening a failed stream.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// The source, destination and progress of a mirror.
struct Mirror<'a> {
    source: &'a Client,
    target: Client,
    prefix: Bytes,
    /// Replaces the prefix.
    target_prefix: Bytes,
    ops_max: usize,
    /// Number of puts so far.
    put_count: Cell<u64>,
}

/// Runs until interrupted.
pub(super) async fn run(
    session: &Session,
    global: &GlobalFlags,
    args: MirrorArgs,
) -> Result<(), Exit> {
    let [destination] = args.destination.args.as_slice() else {
        return Err(Exit::bad_args("make-mirror takes one destination argument"));
    };
    if args.no_dest_prefix && !args.dest_prefix.is_empty() {
        return Err(Exit::bad_args(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let mut target_flags = GlobalFlags {
        endpoints: vec![destination.clone()],
        user: args.dest_user.clone(),
        password: args.dest_password.clone(),
        cacert: args.dest_cacert.clone(),
        cert: args.dest_cert.clone(),
        key: args.dest_key.clone(),
        insecure_transport: args.dest_insecure_transport,
        ..global.clone()
    };
    target_flags.prompt_for_password()?;
    let prefix = Bytes::from(args.prefix.into_bytes());
    let target_prefix = match (args.no_dest_prefix, args.dest_prefix.is_empty()) {
        (true, _) => Bytes::new(),
        (false, true) => prefix.clone(),
        (false, false) => args.dest_prefix.into_bytes().into(),
    };
    let mirror = Mirror {
        source: &session.client,
        target: target_flags.client()?,
        prefix,
        target_prefix,
        ops_max: usize::try_from(args.max_txn_ops).unwrap_or(usize::MAX).max(1),
        put_count: Cell::new(0),
    };
    tokio::select! {
        result = mirror.run(args.rev) => result,
        result = mirror.report() => result,
    }
}

impl Mirror<'_> {
    async fn run(&self, start_revision: i64) -> Result<(), Exit> {
        let mut next_revision =
            if start_revision > 1 { start_revision } else { self.copy().await? + 1 };
        loop {
            match self.watch_changes(&mut next_revision).await {
                Ok(reason) => {
                    self.source.fail_over(reason);
                    sleep(RETRY_BACKOFF).await;
                }
                Err(exit) => return Err(exit),
            }
        }
    }

    /// Periodically prints the number of mirrored puts.
    async fn report(&self) -> Result<(), Exit> {
        loop {
            sleep(REPORT_INTERVAL).await;
            super::write(format!("{}\n", self.put_count.get()).as_bytes())?;
        }
    }

    /// Returns the start and end of the mirrored range.
    fn range(&self) -> (Bytes, Bytes) {
        if self.prefix.is_empty() {
            (Bytes::from_static(FROM_KEY), Bytes::from_static(FROM_KEY))
        } else {
            (self.prefix.clone(), prefix_end(&self.prefix))
        }
    }

    /// Copies the current keys and returns the revision at which they were read.
    async fn copy(&self) -> Result<i64, Exit> {
        let (mut key, range_end) = self.range();
        let mut revision = 0;
        loop {
            let request = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                limit: PAGE_KEYS,
                revision,
                ..RangeRequest::default()
            };
            let page = self.source.call(Retry::Allowed, &request);
            let page = page.await?;
            if revision == 0 {
                revision = page.header.map(|header| header.revision).unwrap_or_default();
            }
            let last = page.kvs.last().map(|kv| kv.key.clone());
            let (mut ops, mut bytes) = (Vec::new(), 0);
            for kv in page.kvs {
                let size = kv.key.len() + kv.value.len();
                let is_full = ops.len() >= self.ops_max || bytes + size > TXN_BYTES;
                if is_full && !ops.is_empty() {
                    self.commit(std::mem::take(&mut ops)).await?;
                    bytes = 0;
                }
                bytes += size;
                ops.push(self.put(&kv.key, kv.value));
            }
            if !ops.is_empty() {
                self.commit(ops).await?;
            }
            let Some(last) = last.filter(|_| page.more) else { return Ok(revision) };
            key = [&last[..], &[0]].concat().into();
        }
    }

    /// Mirrors changes starting at `next_revision` until the stream fails, and returns the reason.
    async fn watch_changes(&self, next_revision: &mut i64) -> Result<String, Exit> {
        let connection = match self.source.dial().await {
            Err(error) if error.kind == ErrorKind::Timeout => return Ok(error.message),
            connection => connection?,
        };
        let (key, range_end) = self.range();
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: *next_revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // Send one request, then keep the stream open.
        let requests = futures::stream::iter([request]).chain(futures::stream::pending());
        let mut client = WatchClient::new(connection).max_decoding_message_size(usize::MAX);
        let opened = client.watch(requests).await.map_err(Error::from);
        let mut responses = match opened {
            Ok(responses) => responses.into_inner(),
            Err(error) if error.is_unavailable() => return Ok(error.message),
            Err(error) => return Err(error.into()),
        };
        loop {
            match responses.message().await.map_err(Error::from) {
                Ok(Some(response)) => self.apply(response, next_revision).await?,
                Ok(None) => return Ok("the server ended the stream".to_owned()),
                Err(error) if error.is_unavailable() => return Ok(error.message),
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn apply(&self, response: WatchResponse, next_revision: &mut i64) -> Result<(), Exit> {
        if response.compact_revision != 0 {
            let text =
                "etcdserver: mvcc: required revision has been compacted; restart without --rev";
            return Err(Exit::new(INTERRUPTED, text));
        }
        if response.canceled {
            return Err(Exit::new(INTERRUPTED, "watch is canceled by the server"));
        }
        let mut ops = Vec::new();
        for event in response.events {
            let revision = event.kv.as_ref().map(|kv| kv.mod_revision).unwrap_or_default();
            if revision >= *next_revision && !ops.is_empty() || ops.len() >= self.ops_max {
                self.commit(std::mem::take(&mut ops)).await?;
            }
            ops.extend(self.operation(event));
            *next_revision = revision + 1;
        }
        if ops.is_empty() { Ok(()) } else { self.commit(ops).await }
    }

    fn operation(&self, event: Event) -> Option<RequestOp> {
        let is_delete = event.r#type() == EventType::Delete;
        let kv = event.kv?;
        if is_delete {
            let delete = DeleteRangeRequest {
                key: self.target_key(&kv.key),
                ..DeleteRangeRequest::default()
            };
            return Some(RequestOp { request: Some(Request::RequestDeleteRange(delete)) });
        }
        Some(self.put(&kv.key, kv.value))
    }

    fn put(&self, key: &[u8], value: Bytes) -> RequestOp {
        self.put_count.set(self.put_count.get() + 1);
        let put = PutRequest { key: self.target_key(key), value, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn target_key(&self, key: &[u8]) -> Bytes {
        replace_prefix(key, &self.prefix, &self.target_prefix)
    }

    async fn commit(&self, success: Vec<RequestOp>) -> Result<(), Exit> {
        let request = TxnRequest { success, ..TxnRequest::default() };
        // The mirror is the only writer, so the transaction is safe to retry.
        let committed = self.target.call(Retry::Allowed, &request);
        committed
            .await
            .map(drop)
            .map_err(|error| Exit::new(FAILED, format!("cannot write to the destination: {error}")))
    }
}

/// Replaces `prefix` in `key` with `target`.
fn replace_prefix(key: &[u8], prefix: &[u8], target: &[u8]) -> Bytes {
    let rest = key.strip_prefix(prefix).unwrap_or(key);
    [target, rest].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_leading_prefix() {
        let cases: [(&str, &str, &str, &str); 4] = [
            ("a/b/a/", "a/", "x/", "x/b/a/"),
            ("a/b", "a/", "a/", "a/b"),
            ("a/b", "a/", "", "b"),
            ("b", "", "z", "zb"),
        ];
        for (key, prefix, target, want) in cases {
            assert_eq!(replace_prefix(key.as_bytes(), prefix.as_bytes(), target.as_bytes()), want);
        }
    }
}
