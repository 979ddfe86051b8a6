//! `etcdserverpb.Watch`: decodes control messages and encodes responses, fragmenting them on
//! request.

use std::{rc::Rc, sync::Arc};

use bytes::{Bytes, BytesMut};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint},
};
use tokio::sync::mpsc;
use tripod_net::transport::{
    service::{CallContext, OutboxWriter, Status},
    unsent::{Permit, Unsent},
};
use tripod_proto::{etcdserverpb::watch_request::RequestUnion, mvccpb};
use tripod_storage::{
    KeyValue,
    command::{Event, EventKind},
};

use super::{Shared, decode, encode, header, pb};
use crate::{
    etcd::convert,
    service::{
        HeaderFactory,
        watch::{
            dispatcher::Filters,
            mailbox::{DirectSender, EventBatch, SharedEvent},
            session::{Message, NO_WATCHER, Session, WatchRequest},
        },
    },
};

/// A response above this size is queued only after the client has received all earlier ones.
const LARGE_RESPONSE_BYTES: usize = 4 << 10;
/// Field number of `WatchResponse.watch_id`.
const WATCH_ID_FIELD: u32 = 2;
/// Field number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

const MAX_VARINT_BYTES: usize = 10;

/// Serves one watch stream until the client disconnects. Watchers survive a half-close, because
/// JSON gateway clients send one request and then only read.
pub(super) async fn run(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    // Clients retry a stream that is unavailable, but not a watch that is canceled.
    rpc.client.check_open().await?;
    let interval = rpc.options.watch_progress_interval;
    let mut session = rpc.shared_client(&context).watch_session(interval);
    if let Some(writer) = context.direct_writer.clone() {
        session.set_direct_sender(Box::new(OutboxSender {
            writer,
            headers: rpc.client.header_factory(),
        }));
    }
    let mut open = true;
    // Created outside the loop and reused for every delivery.
    let closed = responses.closed();
    tokio::pin!(closed);
    let mut encoded_responses = Vec::new();
    loop {
        tokio::select! {
            request = requests.recv(), if open && !session.is_backlogged() => match request {
                Some(request) => {
                    let mut caller = rpc.caller(&context).await;
                    if let Some(wait) = rpc.client.pace_request(&caller) {
                        Box::pin(tokio::time::sleep(wait)).await;
                        caller = rpc.caller(&context).await;
                    }
                    session.set_caller(caller);
                    handle_request(&mut session, decode(request)?);
                }
                None => open = false,
            },
            message = session.next() => {
                let admitted = admit(&mut session, message, &context.unsent).await;
                let Some((message, permit)) = admitted else { continue };
                encode_message(&rpc, message, &mut encoded_responses);
                if let (Some(permit), Some(last)) = (permit, encoded_responses.last_mut()) {
                    *last = permit.attach_to(std::mem::take(last));
                }
                for response in encoded_responses.drain(..) {
                    if !send(&responses, response).await {
                        return Ok(());
                    }
                }
            }
            () = &mut closed => return Ok(()),
        }
    }
}

/// Waits for memory to encode the events of `message`, if it has any. Returns what to send.
async fn admit(
    session: &mut Session,
    message: Message,
    unsent: &Unsent,
) -> Option<(Message, Option<Permit>)> {
    let Some((_, bytes)) = message.measure(usize::MAX) else { return Some((message, None)) };
    if let Some(permit) = unsent.try_reserve(bytes) {
        return Some((message, Some(permit)));
    }
    // A page of small events need not wait for other connections.
    let (count, bytes) = message.measure(unsent.free_bytes())?;
    let (message, permit) =
        Box::pin(session.postpone(message, count, unsent.reserve(bytes))).await?;
    Some((message, Some(permit)))
}

/// Sends a response and returns false if the client has disconnected. A large response waits for an
/// empty channel, so a stalled client holds at most three of them.
async fn send(responses: &mpsc::Sender<Bytes>, response: Bytes) -> bool {
    if response.len() <= LARGE_RESPONSE_BYTES {
        return match responses.try_send(response) {
            Ok(()) => true,
            Err(mpsc::error::TrySendError::Full(response)) => {
                responses.send(response).await.is_ok()
            }
            Err(mpsc::error::TrySendError::Closed(_)) => false,
        };
    }
    match responses.reserve_many(responses.max_capacity()).await {
        Ok(mut permits) => {
            if let Some(permit) = permits.next() {
                permit.send(response);
            }
            true
        }
        Err(_) => false,
    }
}

fn handle_request(session: &mut Session, request: pb::WatchRequest) {
    match request.request_union {
        Some(RequestUnion::CreateRequest(create)) => session.create(watch_request(create)),
        Some(RequestUnion::CancelRequest(cancel)) => session.cancel(cancel.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => session.request_progress(),
        None => {}
    }
}

fn watch_request(create: pb::WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        key: create.key,
        range_end: create.range_end,
        start_revision: create.start_revision,
        watch_id: create.watch_id,
        prev_kv: create.prev_kv,
        progress_notify: create.progress_notify,
        filters: Filters {
            no_put: create.filters.contains(&0),
            no_delete: create.filters.contains(&1),
        },
        fragment: create.fragment,
    }
}

/// Encodes a session message as one response or several fragments.
fn encode_message(rpc: &Shared, message: Message, encoded_responses: &mut Vec<Bytes>) {
    let head = |revision| header(rpc.client.header(revision));
    let response = match message {
        Message::Created { watch_id, revision } => pb::WatchResponse {
            header: head(revision),
            watch_id,
            created: true,
            ..Default::default()
        },
        Message::Rejected { revision, reason } => pb::WatchResponse {
            header: head(revision),
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.encode().to_owned(),
            ..Default::default()
        },
        Message::Canceled { watch_id, revision, compact_revision } => pb::WatchResponse {
            header: head(revision),
            watch_id,
            canceled: true,
            compact_revision,
            ..Default::default()
        },
        Message::Progress { watch_id, revision } => {
            pb::WatchResponse { header: head(revision), watch_id, ..Default::default() }
        }
        Message::Events { watch_id, revision, events, prev_kvs, fragment } => {
            let limit = if fragment { rpc.options.watch_fragment_bytes } else { usize::MAX };
            let envelope =
                pb::WatchResponse { header: head(revision), watch_id, ..Default::default() };
            return encode_fragments(envelope, &events, prev_kvs, limit, encoded_responses);
        }
    };
    encoded_responses.push(encode(&response));
}

/// Encodes `events` with `envelope` in fragments of at most `limit` event bytes. All but the last
/// have `fragment` set.
fn encode_fragments(
    mut envelope: pb::WatchResponse,
    events: &[Arc<SharedEvent>],
    prev_kvs: Vec<Option<KeyValue>>,
    limit: usize,
    encoded_responses: &mut Vec<Bytes>,
) {
    if let ([shared], []) = (events, prev_kvs.as_slice()) {
        return encoded_responses.push(encode_with_events(&envelope, &[shared_bytes(shared)]));
    }
    let with_prev_kv: Vec<Bytes> = (events.iter().zip(prev_kvs))
        .map(|(shared, prev_kv)| encode(&event(&shared.event, prev_kv)))
        .collect();
    let encoded: Vec<&Bytes> = if with_prev_kv.is_empty() {
        events.iter().map(|shared| shared_bytes(shared)).collect()
    } else {
        with_prev_kv.iter().collect()
    };
    let (mut start, mut size) = (0, 0);
    envelope.fragment = true;
    for (index, bytes) in encoded.iter().enumerate() {
        if index > start && size + bytes.len() > limit {
            encoded_responses.push(encode_with_events(&envelope, &encoded[start..index]));
            (start, size) = (index, 0);
        }
        size += bytes.len();
    }
    envelope.fragment = false;
    encoded_responses.push(encode_with_events(&envelope, &encoded[start..]));
}

/// Fast path that writes small events directly to the connection, bypassing the stream. Watchers of
/// the same key share the encoding, except for the watch ID.
#[derive(Debug)]
struct OutboxSender {
    writer: Arc<OutboxWriter>,
    headers: HeaderFactory,
}

impl DirectSender for OutboxSender {
    fn send(&self, watch_id: i64, batch: &EventBatch<'_>) -> bool {
        let (prefix, suffix) = batch.wire.get_or_init(|| {
            encode_shared_parts(header(self.headers.at_revision(batch.revision)), batch.events)
        });
        suffix.len() <= LARGE_RESPONSE_BYTES
            && self.writer.try_send(|out| put_response(watch_id, prefix, suffix, out))
    }
}

/// Encodes the parts of a response that precede and follow the watch ID.
fn encode_shared_parts(
    header: Option<pb::ResponseHeader>,
    events: &[Arc<SharedEvent>],
) -> (Bytes, Bytes) {
    let events: Vec<&Bytes> = events.iter().map(|shared| shared_bytes(shared)).collect();
    let prefix = pb::WatchResponse { header, ..Default::default() };
    (encode(&prefix), encode_with_events(&pb::WatchResponse::default(), &events))
}

/// Appends a complete response to `out`. A watch ID of 0 is omitted as the protobuf default.
fn put_response(watch_id: i64, prefix: &[u8], suffix: &[u8], out: &mut Vec<u8>) {
    out.reserve(prefix.len() + 1 + MAX_VARINT_BYTES + suffix.len());
    out.extend_from_slice(prefix);
    if watch_id != 0 {
        prost::encoding::int64::encode(WATCH_ID_FIELD, &watch_id, out);
    }
    out.extend_from_slice(suffix);
}

/// Returns the cached encoding of an event without `prev_kv`, computing it on first use.
fn shared_bytes(shared: &SharedEvent) -> &Bytes {
    shared.wire.get_or_init(|| encode(&event(&shared.event, None)))
}

/// Appends already encoded events to an encoded envelope: protobuf fields concatenate.
fn encode_with_events(envelope: &pb::WatchResponse, events: &[&Bytes]) -> Bytes {
    let event_bytes: usize =
        events.iter().map(|event| 1 + encoded_len_varint(event.len() as u64) + event.len()).sum();
    let mut out = BytesMut::with_capacity(envelope.encoded_len() + event_bytes);
    envelope.encode_raw(&mut out);
    for event in events {
        encode_key(EVENTS_FIELD, WireType::LengthDelimited, &mut out);
        encode_varint(event.len() as u64, &mut out);
        out.extend_from_slice(event);
    }
    out.freeze()
}

fn event(event: &Event, prev_kv: Option<KeyValue>) -> mvccpb::Event {
    mvccpb::Event {
        r#type: match event.kind {
            EventKind::Put => mvccpb::event::EventType::Put as i32,
            EventKind::Delete => mvccpb::event::EventType::Delete as i32,
        },
        kv: Some(convert::key_value(event.kv.clone())),
        prev_kv: prev_kv.map(convert::key_value),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key_value() -> impl Strategy<Value = KeyValue> {
        let bytes = prop::collection::vec(any::<u8>(), 0..40);
        (bytes.clone(), bytes, 0_i64..99, 0_i64..99).prop_map(|(key, value, version, lease)| {
            let (create_revision, mod_revision) = (version + 1, version + 7);
            let (key, value) = (key.into(), value.into());
            KeyValue { key, value, create_revision, mod_revision, version, lease }
        })
    }

    /// Builds the message that the separately encoded parts must equal.
    fn reference_response(
        envelope: &pb::WatchResponse,
        events: Vec<mvccpb::Event>,
    ) -> pb::WatchResponse {
        pb::WatchResponse { events, ..envelope.clone() }
    }

    proptest! {
        #[test]
        fn shared_encoding_matches_prost(
            kvs in prop::collection::vec((key_value(), any::<bool>()), 1..6),
            prev in prop::option::of(prop::option::of(key_value())),
            limit in prop::option::of(0_usize..300),
            watch_id in prop_oneof![0_i64..1000, any::<i64>()],
        ) {
            let events: Vec<Arc<SharedEvent>> = (kvs.into_iter())
                .map(|(kv, is_put)| {
                    let kind = if is_put { EventKind::Put } else { EventKind::Delete };
                    Arc::new(SharedEvent::from(Arc::new(Event { kind, kv, prev_kv: None })))
                })
                .collect();
            let prev_kvs = prev.map_or(vec![], |prev| vec![prev; events.len()]);
            let header = pb::ResponseHeader { cluster_id: 1, revision: 9, ..Default::default() };
            let envelope =
                pb::WatchResponse { header: Some(header), watch_id, ..Default::default() };
            let limit = limit.unwrap_or(usize::MAX);
            if prev_kvs.is_empty() {
                let (prefix, suffix) = encode_shared_parts(envelope.header, &events);
                let mut assembled = vec![];
                put_response(watch_id, &prefix, &suffix, &mut assembled);
                let all_events = events.iter().map(|shared| event(&shared.event, None)).collect();
                prop_assert_eq!(assembled, encode(&reference_response(&envelope, all_events)));
            }
            // The first iteration fills the cache and the second reads it.
            for _ in 0..2 {
                let mut encoded_responses = vec![];
                encode_fragments(envelope.clone(), &events, prev_kvs.clone(), limit, &mut encoded_responses);
                let mut expected = events.iter().enumerate().map(|(index, shared)| {
                    event(&shared.event, prev_kvs.get(index).cloned().flatten())
                }).peekable();
                let last = encoded_responses.len() - 1;
                for (index, response) in encoded_responses.into_iter().enumerate() {
                    let got = pb::WatchResponse::decode(response.clone()).unwrap();
                    let part: Vec<_> = expected.by_ref().take(got.events.len()).collect();
                    let bytes: usize = part.iter().map(prost::Message::encoded_len).sum();
                    prop_assert!(part.len() == 1 || bytes <= limit);
                    if let Some(next) = expected.peek() {
                        prop_assert!(bytes + next.encoded_len() > limit, "split too early");
                    }
                    let want = pb::WatchResponse { fragment: index < last, ..reference_response(&envelope, part) };
                    prop_assert_eq!(response, encode(&want));
                }
                prop_assert!(expected.next().is_none());
            }
        }
    }
}
