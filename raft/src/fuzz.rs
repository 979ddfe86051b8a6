//! Fuzzing entry point and seed corpus for the peer protocol decoders.

use bytes::{Bytes, BytesMut};
use openraft::raft::TransferLeaderRequest;
use tripod_storage::{
    codec,
    command::{Command, DeleteRange, Put},
};

use crate::{
    apply::snapshot,
    peer::info::ClusterInfo,
    transport::Lane,
    types::{Batch, Entry, Payload, SnapshotMeta, TypeConfig, Vote, log_id},
    versions::VersionRange,
    wire::{
        self, AppendRequest, CallReply, ForwardReply, HELLO_BYTES, Hello, ReadIndexReply, Status,
        WELCOME_BYTES, Welcome, encode_append, encode_frame, kind,
    },
};

/// Returns valid handshakes, bodies and frames of every kind. Bodies are also included unframed,
/// because a mutated frame rarely passes its checksum.
#[must_use]
pub fn sample_frames() -> Vec<Vec<u8>> {
    let vote = Vote::new_committed(2, 1);
    let commands = vec![
        Command::Put(Put { key: "key".into(), value: "value".into(), ..Put::default() }),
        Command::DeleteRange(DeleteRange { key: "key".into(), ..DeleteRange::default() }),
        Command::LeaseGrant { id: 7, ttl_s: 60 },
        Command::Noop,
    ];
    let batch = Batch::from_commands(commands);
    let append = AppendRequest {
        vote,
        prev_log_id: Some(log_id(1, 4)),
        leader_commit: Some(log_id(1, 4)),
        entries: vec![
            Entry { log_id: log_id(2, 5), payload: Payload::Blank },
            Entry { log_id: log_id(2, 6), payload: Payload::Normal(batch.clone()) },
        ],
    };
    let vote_request =
        wire::Candidacy { vote, last_log_id: Some(log_id(1, 9)), is_transfer: false };
    let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 2, Some(log_id(1, 9)));
    let begin = snapshot::SnapshotBegin { vote, meta: SnapshotMeta::default() };
    let bodies = [
        (kind::VOTE, codec::encode(&vote_request)),
        (kind::TRANSFER, codec::encode(&transfer)),
        (kind::SNAPSHOT_BEGIN, codec::encode(&begin)),
        (kind::REPLY, codec::encode(&snapshot::Reply::Done(vote))),
        (kind::REPLY, codec::encode(&ForwardReply::Applied(5))),
        (kind::REPLY, codec::encode(&ReadIndexReply::Index(9))),
        (kind::REPLY, codec::encode(&CallReply::Response(Bytes::from_static(b"answer")))),
        (kind::REPLY, codec::encode(&ClusterInfo::default())),
    ];
    let versions = VersionRange::up_to(2);
    let welcome = Welcome { versions, status: Status::Accepted, id: 7 };
    let hello = Hello { versions, lane: Lane::Append, cluster_id: 9, from: 1, to: 2 };
    let mut samples = vec![hello.encode().to_vec(), welcome.encode().to_vec()];
    let frames = bodies.iter().map(|(kind, body)| encode_frame(*kind, 3, &[body]));
    for frame in frames.chain([encode_append(3, &append)]).flatten() {
        samples.push(frame.get(wire::FRAME_HEADER_BYTES..).unwrap_or_default().to_vec());
        samples.push(frame.to_vec());
    }
    samples.push(batch.bytes().to_vec());
    samples
}

/// Feeds `bytes` to every network-facing decoder. Must not panic or allocate much more than the
/// input size.
pub fn decode_untrusted(bytes: &[u8]) {
    if let Some(hello) = bytes.first_chunk::<HELLO_BYTES>() {
        let _ = Hello::decode(hello);
    }
    if let Some(welcome) = bytes.first_chunk::<WELCOME_BYTES>() {
        let _ = Welcome::decode(welcome);
    }
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = wire::take_frame(&mut buffer) {
        decode_body(&frame.body);
    }
    // Also bypass the checksum, which a fuzzer rarely gets right.
    decode_body(&Bytes::copy_from_slice(bytes));
}

fn decode_body(body: &Bytes) {
    if let Ok(request) = wire::decode_append(body.clone()) {
        for entry in request.entries {
            if let Payload::Normal(batch) = entry.payload {
                let _ = batch.take_commands();
            }
        }
    }
    let _ = wire::decode_vote(body);
    let _ = wire::decode_transfer(body);
    let _ = codec::decode::<snapshot::SnapshotBegin>(body);
    let _ = codec::decode::<snapshot::Reply>(body);
    let _ = codec::decode::<wire::AppendReply>(body);
    let _ = codec::decode::<ForwardReply>(body);
    let _ = codec::decode::<ReadIndexReply>(body);
    let _ = codec::decode::<CallReply>(body);
    let _ = codec::decode::<ClusterInfo>(body);
    let _ = Batch::from_bytes(body.clone()).take_commands();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_bodies_decode() {
        let samples = sample_frames();
        // Two handshake messages, two samples per body, and one batch.
        assert_eq!(samples.len(), 2 + 2 * 9 + 1);
        let body = |index: usize| Bytes::copy_from_slice(&samples[2 + 2 * index]);
        assert!(wire::decode_vote(&body(0)).is_ok());
        assert!(wire::decode_transfer(&body(1)).is_ok());
        assert!(codec::decode::<snapshot::SnapshotBegin>(&body(2)).is_ok());
        assert_eq!(wire::decode_append(body(8)).map(|request| request.entries.len()).ok(), Some(2));
    }
}
