//! The peer wire protocol: a handshake followed by checksummed, length-prefixed frames.
//!
//! Layouts, with sizes in bytes and little-endian integers:
//! - hello (40): magic (8), lowest version (2), lane (1), number of higher versions (1), cluster ID
//!   (8), sender (8), intended receiver (8), CRC-32C of the preceding bytes (4);
//! - welcome (24): magic (8), lowest version (2), status (1), number of higher versions (1),
//!   receiver ID (8), CRC-32C (4);
//! - frame: body length (4), CRC-32C of the rest (4), kind (1), request ID (8), body.
//!
//! The lane or status also has the bit [`HELD_BACK`].
//!
//! Decoders never allocate based on an untrusted length and never panic.

mod raft;
mod reader;

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tripod_storage::{codec, version::PEER_VERSION_MIN};

pub(crate) use self::{
    raft::{AppendReply, Candidacy},
    reader::{FrameBudget, FrameReader, transfer_time},
};
use crate::{
    error::{CallError, ReadError},
    log::record,
    transport::Lane,
    types::{Entry, LogId, NodeId, TypeConfig, Vote},
    versions::VersionRange,
};

/// First bytes of a connection.
const MAGIC: [u8; 8] = *b"TRIPODp\n";

/// Set if the sender's versions end below [`PEER_VERSION_MIN`] because of `cluster-version-max`. Without
/// it, such a range comes from a build that is too old.
const HELD_BACK: u8 = 0x80;

/// Size of the handshake request.
pub(crate) const HELLO_BYTES: usize = 40;
/// Size of the handshake response.
pub(crate) const WELCOME_BYTES: usize = 24;
/// Size of a frame header.
pub(crate) const FRAME_HEADER_BYTES: usize = 17;

/// Maximum size of a frame body: the largest batch plus its envelope.
pub(crate) const FRAME_BYTES_MAX: usize = crate::types::BATCH_BYTES_LIMIT + (8 << 20);

/// The handshake request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) versions: VersionRange,
    pub(crate) lane: Lane,
    pub(crate) cluster_id: u64,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

/// The handshake response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    pub(crate) versions: VersionRange,
    pub(crate) status: Status,
    /// The receiver's ID.
    pub(crate) id: NodeId,
}

/// The result of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Accepted,
    WrongCluster,
    WrongMember,
    WrongVersion,
    Removed,
    Busy,
    Unknown,
}

impl Status {
    const ALL: [(u8, Self); 6] = [
        (0, Self::Accepted),
        (1, Self::WrongCluster),
        (2, Self::WrongMember),
        (3, Self::WrongVersion),
        (4, Self::Removed),
        (5, Self::Busy),
    ];
}

/// Returns the error for a `hello` that was rejected.
pub(crate) fn rejection_error(hello: &Hello, welcome: &Welcome) -> io::Error {
    let Welcome { versions: theirs, status, id } = *welcome;
    let ours = hello.versions;
    let reason = match status {
        Status::WrongCluster => {
            "it belongs to another cluster. Either the members were started with different \
             --initial-cluster or --initial-cluster-token, or this member should join the \
             cluster: restart it with --initial-cluster-state=existing and an empty data \
             directory"
        }
        Status::WrongMember => "another member was expected at this address",
        Status::WrongVersion if theirs.max < ours.min => {
            &format!("it supports {theirs}, but the cluster requires {ours}: upgrade that member")
        }
        Status::WrongVersion => {
            &format!("it requires {theirs}, but this member supports {ours}: upgrade this member")
        }
        Status::Removed => "this member was removed from the cluster",
        Status::Busy => "it has too many peer connections",
        Status::Accepted | Status::Unknown => "no reason given",
    };
    io::Error::new(
        io::ErrorKind::ConnectionRefused,
        format!("member {id:x} rejected the connection: {reason}"),
    )
}

/// A protocol violation.
#[derive(Debug, thiserror::Error)]
#[error("malformed peer message: {0}")]
pub(crate) struct Malformed(&'static str);

impl From<Malformed> for io::Error {
    fn from(error: Malformed) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

impl Hello {
    pub(crate) fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut out = [0; HELLO_BYTES];
        let mut cursor = &mut out[..];
        cursor.put_slice(&MAGIC);
        put_versions(&mut cursor, self.versions, self.lane.to_byte());
        cursor.put_u64_le(self.cluster_id);
        cursor.put_u64_le(self.from);
        cursor.put_u64_le(self.to);
        write_checksum(&mut out);
        out
    }

    pub(crate) fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Self, Malformed> {
        let mut cursor = verify_handshake(bytes)?;
        let (versions, lane) = get_versions(&mut cursor)?;
        Ok(Self {
            versions,
            lane: Lane::from_byte(lane).ok_or(Malformed("unknown lane"))?,
            cluster_id: cursor.get_u64_le(),
            from: cursor.get_u64_le(),
            to: cursor.get_u64_le(),
        })
    }
}

impl Welcome {
    pub(crate) fn encode(&self) -> [u8; WELCOME_BYTES] {
        let mut out = [0; WELCOME_BYTES];
        let mut cursor = &mut out[..];
        cursor.put_slice(&MAGIC);
        let status = Status::ALL.iter().find(|(_, status)| *status == self.status);
        put_versions(&mut cursor, self.versions, status.map_or(u8::MAX, |(byte, _)| *byte));
        cursor.put_u64_le(self.id);
        write_checksum(&mut out);
        out
    }

    pub(crate) fn decode(bytes: &[u8; WELCOME_BYTES]) -> Result<Self, Malformed> {
        let mut cursor = verify_handshake(bytes)?;
        let (versions, byte) = get_versions(&mut cursor)?;
        let status = Status::ALL.iter().find(|(other, _)| *other == byte);
        let status = status.map_or(Status::Unknown, |(_, status)| *status);
        Ok(Self { versions, status, id: cursor.get_u64_le() })
    }
}

/// Writes a version range and the lane or status byte that lies between its two fields.
fn put_versions(cursor: &mut &mut [u8], versions: VersionRange, between: u8) {
    cursor.put_u16_le(versions.min);
    cursor.put_u8(if versions.max < PEER_VERSION_MIN { between | HELD_BACK } else { between });
    cursor.put_u8(u8::try_from(versions.max.saturating_sub(versions.min)).unwrap_or(u8::MAX));
}

/// Reads what [`put_versions`] writes.
fn get_versions(cursor: &mut &[u8]) -> Result<(VersionRange, u8), Malformed> {
    let (min, between, higher) = (cursor.get_u16_le(), cursor.get_u8(), cursor.get_u8());
    let versions = VersionRange { min, max: min.saturating_add(higher.into()) };
    if versions.max < PEER_VERSION_MIN && between & HELD_BACK == 0 {
        return Err(Malformed(OLD_PEER_ERROR));
    }
    Ok((versions, between & !HELD_BACK))
}

const OLD_PEER_ERROR: &str = "the peer's format version is too old for a rolling upgrade: stop all \
    members, then start them with this build";

/// An etcd member responds to the handshake with HTTP.
const HTTP_PEER_ERROR: &str = "the peer is an HTTP server, such as etcd; etcd and Tripod members cannot form a cluster: \
 migrate with a snapshot";

/// Puts the checksum into the last four bytes.
fn write_checksum(out: &mut [u8]) {
    let end = out.len() - 4;
    let crc = crc32c::crc32c(&out[..end]);
    out[end..].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies the magic and checksum, and returns the bytes between them.
fn verify_handshake(bytes: &[u8]) -> Result<&[u8], Malformed> {
    let (body, mut crc) = bytes.split_at(bytes.len() - 4);
    if !body.starts_with(&MAGIC) {
        let is_http = body.starts_with(b"HTTP/");
        return Err(Malformed(if is_http { HTTP_PEER_ERROR } else { "not a peer connection" }));
    }
    if crc32c::crc32c(body) != crc.get_u32_le() {
        return Err(Malformed("handshake checksum mismatch"));
    }
    Ok(&body[MAGIC.len()..])
}

/// One message.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) id: u64,
    pub(crate) body: Bytes,
}

/// Kinds of frames. Numbers are never reused.
pub(crate) mod kind {
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const VOTE: u8 = 2;
    pub(crate) const PRE_VOTE: u8 = 3;
    pub(crate) const TRANSFER: u8 = 4;
    pub(crate) const FORWARD: u8 = 5;
    pub(crate) const READ_INDEX: u8 = 6;
    pub(crate) const CALL: u8 = 7;
    pub(crate) const SNAPSHOT_BEGIN: u8 = 8;
    pub(crate) const SNAPSHOT_CHUNK: u8 = 9;
    pub(crate) const SNAPSHOT_END: u8 = 10;
    pub(crate) const MEMBER: u8 = 11;
    pub(crate) const CALL_MEMBER: u8 = 12;
    /// A liveness and latency probe.
    pub(crate) const PROBE: u8 = 13;
    /// A leading part of a snapshot chunk. The next [`SNAPSHOT_CHUNK`] completes it.
    pub(crate) const SNAPSHOT_PART: u8 = 14;
    /// What a member that fetches a snapshot already has.
    pub(crate) const SNAPSHOT_PROGRESS: u8 = 15;
    /// A request to become a member, which may follow the cluster information.
    pub(crate) const JOIN: u8 = 16;
    /// A response. Its type depends on the request with the same ID.
    pub(crate) const REPLY: u8 = 128;
}

/// Encodes a frame, copying `parts` once.
///
/// # Errors
/// [`Malformed`] if the body is over [`FRAME_BYTES_MAX`].
pub(crate) fn encode_frame(kind: u8, id: u64, parts: &[&[u8]]) -> Result<BytesMut, Malformed> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    if len > FRAME_BYTES_MAX {
        return Err(Malformed("frame is too long"));
    }
    let mut out = BytesMut::with_capacity(FRAME_HEADER_BYTES + len);
    out.put_u32_le(u32::try_from(len).expect("checked above"));
    out.put_u32_le(0);
    out.put_u8(kind);
    out.put_u64_le(id);
    for part in parts {
        out.put_slice(part);
    }
    let crc = crc32c::crc32c(&out[8..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    Ok(out)
}

/// Returns the kind and body of each frame that carries a snapshot chunk, in parts of `part_bytes`.
pub(crate) fn chunk_frames(chunk: &[u8], part_bytes: usize) -> Vec<(u8, &[u8])> {
    let parts = chunk.chunks(part_bytes.min(FRAME_BYTES_MAX));
    let mut frames: Vec<_> = parts.map(|part| (kind::SNAPSHOT_PART, part)).collect();
    frames.last_mut().into_iter().for_each(|last| last.0 = kind::SNAPSHOT_CHUNK);
    frames
}

/// Removes a complete frame from the front of `buffer`. Returns `None` if more bytes are needed.
pub(crate) fn take_frame(buffer: &mut BytesMut) -> Result<Option<Frame>, Malformed> {
    let Some(mut header) = buffer.first_chunk::<FRAME_HEADER_BYTES>().map(|h| &h[..]) else {
        return Ok(None);
    };
    let len = header.get_u32_le() as usize;
    if len > FRAME_BYTES_MAX {
        return Err(Malformed("frame is too long"));
    }
    let crc = header.get_u32_le();
    let (kind, id) = (header.get_u8(), header.get_u64_le());
    if buffer.len() < FRAME_HEADER_BYTES + len {
        return Ok(None);
    }
    let frame = buffer.split_to(FRAME_HEADER_BYTES + len).freeze();
    if crc32c::crc32c(&frame[8..]) != crc {
        return Err(Malformed("frame checksum mismatch"));
    }
    Ok(Some(Frame { kind, id, body: frame.slice(FRAME_HEADER_BYTES..) }))
}

/// The header of an AppendEntries frame. The records follow it.
#[derive(Debug, Serialize, Deserialize)]
struct AppendHeader {
    vote: Vote,
    prev_log_id: Option<LogId>,
    leader_commit: Option<LogId>,
    /// Length of each record.
    record_lens: Vec<u32>,
}

pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;

/// Encodes an AppendEntries request.
pub(crate) fn encode_append(id: u64, request: &AppendRequest) -> Result<BytesMut, Malformed> {
    let records: Vec<_> = request.entries.iter().map(record::encode).collect();
    let lens = records
        .iter()
        .map(|record| u32::try_from(record.len()).map_err(|_| Malformed("entry is too long")))
        .collect::<Result<_, _>>()?;
    let header = codec::encode(&AppendHeader {
        vote: request.vote,
        prev_log_id: request.prev_log_id,
        leader_commit: request.leader_commit,
        record_lens: lens,
    });
    let header_len = u32::try_from(header.len()).map_err(|_| Malformed("too many entries"))?;
    let header_len = header_len.to_le_bytes();
    let mut parts: Vec<&[u8]> = Vec::with_capacity(2 + 2 * records.len());
    parts.extend([&header_len[..], &header[..]]);
    for record in &records {
        parts.extend([&record.header[..], &record.payload[..]]);
    }
    encode_frame(kind::APPEND, id, &parts)
}

/// Reads an AppendEntries request; entries share the frame's memory.
pub(crate) fn decode_append(mut body: Bytes) -> Result<AppendRequest, Malformed> {
    if body.len() < 4 {
        return Err(Malformed("truncated append request"));
    }
    let header_len = body.get_u32_le() as usize;
    if header_len > body.len() {
        return Err(Malformed("truncated append request"));
    }
    let header: AppendHeader = codec::decode(&body.split_to(header_len))
        .map_err(|_| Malformed("invalid append header"))?;
    let mut entries: Vec<Entry> = Vec::with_capacity(header.record_lens.len());
    check_bounds(Some(&header.vote), [header.prev_log_id, header.leader_commit])?;
    let first = header.prev_log_id.map_or(0, |log_id| log_id.index + 1);
    for (index, len) in (first..).zip(header.record_lens) {
        let len = len as usize;
        if len > body.len() {
            return Err(Malformed("truncated append request"));
        }
        let entry =
            record::decode(body.split_to(len)).map_err(|_| Malformed("invalid log entry"))?;
        if entry.log_id.index != index {
            return Err(Malformed("entries out of order"));
        }
        check_bounds(None, [Some(entry.log_id)])?;
        entries.push(entry);
    }
    if !body.is_empty() {
        return Err(Malformed("trailing bytes"));
    }
    Ok(AppendRequest {
        vote: header.vote,
        prev_log_id: header.prev_log_id,
        leader_commit: header.leader_commit,
        entries,
    })
}

/// Upper bound for terms and indexes. It is unreachable in practice, and leaves headroom for Raft's
/// arithmetic.
const TERM_OR_INDEX_MAX: u64 = u64::MAX / 4;

/// Rejects terms and indexes that could overflow.
pub(crate) fn check_bounds(
    vote: Option<&Vote>,
    log_ids: impl IntoIterator<Item = Option<LogId>>,
) -> Result<(), Malformed> {
    let mut numbers = log_ids.into_iter().flatten().flat_map(|id| [id.leader_id.term, id.index]);
    let term = vote.map_or(0, |vote| vote.leader_id.term);
    if term > TERM_OR_INDEX_MAX || numbers.any(|number| number > TERM_OR_INDEX_MAX) {
        return Err(Malformed("term or index out of range"));
    }
    Ok(())
}

/// Reads a vote or pre-vote request.
pub(crate) fn decode_vote(body: &[u8]) -> Result<Candidacy, Malformed> {
    let request: Candidacy = codec::decode(body).map_err(|_| Malformed("invalid vote request"))?;
    check_bounds(Some(&request.vote), [request.last_log_id])?;
    Ok(request)
}

/// Reads a leadership transfer request.
pub(crate) fn decode_transfer(body: &[u8]) -> Result<TransferLeaderRequest<TypeConfig>, Malformed> {
    let request: TransferLeaderRequest<TypeConfig> =
        codec::decode(body).map_err(|_| Malformed("invalid transfer request"))?;
    check_bounds(Some(request.from_leader()), [request.last_log_id().copied()])?;
    Ok(request)
}

/// The outcome of a forwarded batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForwardReply {
    /// Applied on the leader, at this index.
    Applied(u64),
    /// The receiver is not the leader; nothing was appended.
    NotLeader,
    /// Appended, then leadership was lost; it may still be applied.
    LeaderLost,
    /// The batch is malformed; nothing was appended.
    Invalid,
    /// The receiver is stopping; the batch may still be applied.
    Stopped,
}

/// The response to a ReadIndex request: the index that a linearizable read must wait for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    Index(u64),
    NotLeader,
    Failed,
}

impl From<Result<u64, ReadError>> for ReadIndexReply {
    fn from(result: Result<u64, ReadError>) -> Self {
        match result {
            Ok(index) => Self::Index(index),
            Err(ReadError::NoLeader) => Self::NotLeader,
            Err(_) => Self::Failed,
        }
    }
}

/// The response to a generic call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallReply {
    Response(Bytes),
    NotLeader,
    UnknownKind,
    TooLarge,
    Stopped,
}

impl CallReply {
    /// Returns `Ok(None)` if the receiver is not the leader.
    pub(crate) fn into_result(self, kind: u8) -> Result<Option<Bytes>, CallError> {
        match self {
            Self::Response(bytes) => Ok(Some(bytes)),
            Self::NotLeader => Ok(None),
            Self::UnknownKind => Err(CallError::UnknownKind(kind)),
            Self::TooLarge => Err(CallError::TooLarge),
            Self::Stopped => Err(CallError::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tripod_storage::command::Command;

    use super::*;
    use crate::{
        fuzz::decode_untrusted,
        types::{Batch, Payload, log_id},
    };

    fn request() -> AppendRequest {
        AppendRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(log_id(1, 4)),
            leader_commit: Some(log_id(1, 4)),
            entries: vec![
                Entry { log_id: log_id(2, 5), payload: Payload::Blank },
                Entry {
                    log_id: log_id(2, 6),
                    payload: Payload::Normal(Batch::from_commands(vec![Command::Noop])),
                },
            ],
        }
    }

    #[test]
    fn handshake_round_trips() {
        let versions = VersionRange { min: 2, max: 5 };
        let hello = Hello { versions, lane: Lane::Forward, cluster_id: 9, from: 1, to: 2 };
        assert_eq!(Hello::decode(&hello.encode()).unwrap(), hello);
        let welcome = Welcome { versions, status: Status::Removed, id: 7 };
        assert_eq!(Welcome::decode(&welcome.encode()).unwrap(), welcome);
    }

    #[test]
    fn handshake_refuses_only_builds_before_the_oldest_peer_version() {
        let hello = |max| Hello {
            versions: VersionRange::up_to(max),
            lane: Lane::Forward,
            cluster_id: 9,
            from: 1,
            to: 2,
        };
        let lane = Lane::Forward.to_byte();
        assert_eq!(hello(6).encode()[8..12], [1, 0, lane, 5]);
        for max in 1..PEER_VERSION_MIN {
            let mut bytes = hello(max).encode();
            assert_eq!(Hello::decode(&bytes).unwrap(), hello(max));
            bytes[10] = lane;
            write_checksum(&mut bytes);
            assert_eq!(Hello::decode(&bytes).unwrap_err().0, OLD_PEER_ERROR);
        }
    }

    #[tokio::test]
    async fn append_decodes_when_split_at_any_offset() {
        let bytes = encode_append(3, &request()).unwrap();
        for split in 0..bytes.len() {
            let (mut client, server) = tokio::io::duplex(16);
            let bytes = bytes.clone();
            let writer = tokio::spawn(async move {
                use tokio::io::AsyncWriteExt;
                client.write_all(&bytes[..split]).await.unwrap();
                client.write_all(&bytes[split..]).await.unwrap();
            });
            let frame = FrameReader::new(server).next().await.unwrap().unwrap();
            assert_eq!((frame.kind, frame.id), (kind::APPEND, 3));
            let decoded = decode_append(frame.body).unwrap();
            assert_eq!(decoded.entries, request().entries);
            writer.await.unwrap();
        }
    }

    /// The peer protocol equivalent of CVE-2020-15106.
    #[tokio::test]
    async fn rejects_forged_length_without_allocating() {
        let mut forged = BytesMut::new();
        forged.put_u32_le(u32::MAX);
        forged.put_bytes(0, 64);
        let error = FrameReader::new(&forged[..]).next().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);

        let mut long = BytesMut::new();
        long.put_u32_le(u32::try_from(FRAME_BYTES_MAX).unwrap());
        long.put_bytes(0, 64);
        let mut reader = FrameReader::new(&long[..]);
        let error = reader.next().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert!(reader.buffer.capacity() < 1 << 20, "{}", reader.buffer.capacity());
    }

    #[test]
    fn detects_flipped_bit() {
        let bytes = encode_append(3, &request()).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(take_frame(&mut flipped), Ok(Some(_))), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            decode_untrusted(&bytes);
        }

        #[test]
        fn corrupt_append_never_panics(index in 0usize..200, byte in any::<u8>()) {
            let mut bytes = encode_append(3, &request()).unwrap()[FRAME_HEADER_BYTES..].to_vec();
            let index = index % bytes.len();
            bytes[index] = byte;
            decode_untrusted(&bytes);
        }
    }
}
