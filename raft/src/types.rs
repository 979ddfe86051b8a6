//! The openraft type configuration and the log's payload types: peers and batches.
//!
//! Invariants:
//! - a batch is encoded once by its proposer, and the same bytes go to the write-ahead log and to
//!   every follower;
//! - the leader reuses the decoded commands, while other members decode the bytes at apply time. A
//!   decoding failure is fatal;
//! - a leader is identified by its term (standard Raft: at most one leader per term).

use std::{collections::BTreeSet, fmt, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tripod_storage::{codec, command::Command};

/// Identity of a member. Never reused after a removal (openraft FAQ "reuse node id": a member
/// that lost its log but kept its id can split the cluster).
pub type NodeId = u64;

/// A member's entry in the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// URLs that other members connect to, in order of preference.
    pub peer_urls: Vec<String>,
    /// The member's data center, or empty if not configured.
    #[serde(default)]
    pub center: String,
    /// The site (city) of that center, or empty if not configured.
    #[serde(default)]
    pub site: String,
    /// Whether the member is promoted automatically when it is a caught-up learner.
    #[serde(default)]
    pub promote: bool,
}

impl Peer {
    /// Creates a peer with one URL and no location.
    pub fn from_url(url: impl Into<String>) -> Self {
        Self { peer_urls: vec![url.into()], ..Self::default() }
    }
}

openraft::declare_raft_types!(
    /// Tripod's openraft type configuration.
    pub TypeConfig:
        D = Batch,
        R = (),
        NodeId = NodeId,
        Node = Peer,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
);

pub(crate) type CommittedLeaderId = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<Batch, Membership>;
pub(crate) type Membership = openraft::Membership<NodeId, Peer>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// The term and index of a log entry. Ordered as in Raft's election restriction (section 5.4.1).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LogPosition {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index.
    pub index: u64,
}

impl From<LogId> for LogPosition {
    fn from(log_id: LogId) -> Self {
        Self { term: log_id.leader_id.term, index: log_id.index }
    }
}

/// Returns the log ID for `term` and `index`.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// Returns the voters of all configurations in `membership`.
pub(crate) fn voters(membership: &Membership) -> BTreeSet<NodeId> {
    membership.voter_ids().collect()
}

/// Returns the effective members, without one whose addition is not known to be committed. The next
/// leader may discard that, so no process must start with its ID. Founders need no commit.
pub(crate) fn added_members(
    metrics: &openraft::RaftMetrics<TypeConfig>,
) -> impl Iterator<Item = (&NodeId, &Peer)> {
    let committed = metrics.committed_membership_config.membership();
    let is_first = committed.nodes().next().is_none();
    let members = metrics.membership_config.nodes();
    members
        .filter(move |(id, _)| is_first || **id == metrics.id || committed.get_node(id).is_some())
}

/// Identifies a batch, so that the proposing member can find its callers at apply time.
///
/// `incarnation` is random for each start, so entries replayed after a restart match no caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct BatchId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) sequence: u64,
}

/// Size of the batch header: format, batch ID and command count.
pub(crate) const BATCH_HEADER_BYTES: usize = 1 + 3 * 8 + 4;

/// First byte of a batch.
const BATCH_FORMAT: u8 = 1;

/// Maximum size of a batch from a peer or the log. The queue closes batches at its own, lower
/// limit, which one request may exceed.
pub const BATCH_BYTES_LIMIT: usize = 16 << 20;

/// Maximum buffer capacity that a writer retains for reuse.
const WRITER_CAPACITY_MAX: usize = 256 << 10;

/// A batch that failed to decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed batch: {0}")]
pub struct MalformedBatch(String);

/// The application payload of a log entry: an encoded sequence of commands.
///
/// Clones share the bytes and the cached decoded form.
#[derive(Clone)]
pub struct Batch {
    inner: Arc<BatchInner>,
}

struct BatchInner {
    bytes: Bytes,
    /// The decoded commands, if available and not yet applied.
    commands: Mutex<Option<Vec<Command>>>,
}

impl Batch {
    /// Creates a batch from its commands and their encoding from [`BatchWriter::finish`].
    pub(crate) fn decoded(bytes: Bytes, commands: Vec<Command>) -> Self {
        Self { inner: Arc::new(BatchInner { bytes, commands: Mutex::new(Some(commands)) }) }
    }

    /// Wraps bytes from the log or a peer. They are decoded at apply time.
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self { inner: Arc::new(BatchInner { bytes, commands: Mutex::new(None) }) }
    }

    /// Creates a batch with no waiting callers, for tests and tools.
    pub fn from_commands(commands: Vec<Command>) -> Self {
        Self::encode(BatchId::default(), commands)
    }

    /// Returns this batch, or a new one with the same ID if `edit` returns true because it changed
    /// the commands.
    pub(crate) fn edited(&self, edit: impl FnOnce(&mut [Command]) -> bool) -> Self {
        if let (Some(id), Ok(mut commands)) = (self.id(), self.take_commands()) {
            if edit(&mut commands) {
                return Self::encode(id, commands);
            }
            *self.inner.commands.lock() = Some(commands);
        }
        self.clone()
    }

    fn encode(id: BatchId, commands: Vec<Command>) -> Self {
        let mut writer = BatchWriter::default();
        for command in &commands {
            writer.push(&codec::encode(command));
        }
        Self::decoded(writer.finish(id), commands)
    }

    /// Returns the encoded form.
    pub fn bytes(&self) -> &Bytes {
        &self.inner.bytes
    }

    /// Takes the cached commands, or decodes them if there are none.
    ///
    /// # Errors
    /// [`MalformedBatch`] if the bytes are not a batch.
    pub fn take_commands(&self) -> Result<Vec<Command>, MalformedBatch> {
        if let Some(commands) = self.inner.commands.lock().take() {
            return Ok(commands);
        }
        decode(&self.inner.bytes)
    }

    /// Returns the batch ID, or `None` if the header is malformed.
    pub(crate) fn id(&self) -> Option<BatchId> {
        header(&self.inner.bytes).map(|(id, _)| id)
    }

    /// Returns the number of commands, or 0 if the header is malformed.
    pub(crate) fn len(&self) -> usize {
        header(&self.inner.bytes).map_or(0, |(_, count)| count)
    }
}

/// Parses the batch ID and command count.
fn header(bytes: &[u8]) -> Option<(BatchId, usize)> {
    if bytes.len() < BATCH_HEADER_BYTES || bytes[0] != BATCH_FORMAT {
        return None;
    }
    let read_u64 =
        |offset: usize| Some(u64::from_le_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?));
    let id = BatchId { node: read_u64(1)?, incarnation: read_u64(9)?, sequence: read_u64(17)? };
    let count = u32::from_le_bytes(bytes.get(25..29)?.try_into().ok()?);
    Some((id, usize::try_from(count).ok()?))
}

/// Decodes a batch. Allocation is bounded by the input size.
///
/// # Errors
/// Fails if the batch is malformed.
fn decode(bytes: &[u8]) -> Result<Vec<Command>, MalformedBatch> {
    let malformed = |reason: &str| MalformedBatch(reason.to_string());
    let (_, count) = header(bytes).ok_or_else(|| malformed("no header"))?;
    let mut rest = &bytes[BATCH_HEADER_BYTES..];
    // Each command takes at least its length prefix, so a forged count cannot over-allocate.
    if count > rest.len() / 4 {
        return Err(malformed("more commands than bytes"));
    }
    let mut commands = Vec::with_capacity(count);
    for _ in 0..count {
        let (len, after) = rest.split_first_chunk::<4>().ok_or_else(|| malformed("truncated"))?;
        let len = u32::from_le_bytes(*len) as usize;
        let body = after.get(..len).ok_or_else(|| malformed("truncated"))?;
        commands.push(codec::decode(body).map_err(|error| MalformedBatch(error.to_string()))?);
        rest = &after[len..];
    }
    if !rest.is_empty() {
        return Err(malformed("trailing bytes"));
    }
    Ok(commands)
}

/// Collects encoded commands into the bytes of one batch.
#[derive(Debug)]
pub(crate) struct BatchWriter {
    bytes: BytesMut,
    count: u32,
}

impl Default for BatchWriter {
    fn default() -> Self {
        let mut bytes = BytesMut::with_capacity(512);
        bytes.put_bytes(0, BATCH_HEADER_BYTES);
        Self { bytes, count: 0 }
    }
}

impl BatchWriter {
    /// Adds one command, encoded by the storage codec.
    pub(crate) fn push(&mut self, encoded: &[u8]) {
        let len = u32::try_from(encoded.len()).expect("requests are bounded far below 4 GiB");
        self.bytes.put_u32_le(len);
        self.bytes.put_slice(encoded);
        self.count += 1;
    }

    /// Returns the encoded size so far.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the batch in an exact-size allocation, since the log cache retains it.
    pub(crate) fn finish(&mut self, id: BatchId) -> Bytes {
        let mut header = &mut self.bytes[..BATCH_HEADER_BYTES];
        header.put_u8(BATCH_FORMAT);
        header.put_u64_le(id.node);
        header.put_u64_le(id.incarnation);
        header.put_u64_le(id.sequence);
        header.put_u32_le(self.count);
        Bytes::copy_from_slice(&self.bytes)
    }

    /// Clears the writer for reuse, or returns `None` if its buffer is too large to keep.
    pub(crate) fn recycle(mut self) -> Option<Self> {
        self.bytes.truncate(BATCH_HEADER_BYTES);
        self.count = 0;
        (self.bytes.capacity() <= WRITER_CAPACITY_MAX).then_some(self)
    }
}

impl fmt::Debug for Batch {
    /// Counts only: keys and values stay out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} commands, {} bytes)", self.len(), self.inner.bytes.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PartialEq for Batch {
    fn eq(&self, other: &Self) -> bool {
        self.inner.bytes == other.inner.bytes
    }
}

/// Required by openraft's `serde` bounds. Entries are actually encoded by the `record` module.
impl Serialize for Batch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.bytes.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Batch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_bytes(Bytes::deserialize(deserializer)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tripod_storage::command::Put;

    use super::*;

    fn put(key: &'static str) -> Command {
        Command::Put(Put { key: key.into(), value: "v".into(), ..Put::default() })
    }

    #[test]
    fn commands_round_trip() {
        let commands = vec![put("a"), Command::Noop, put("b")];
        let batch = Batch::from_commands(commands.clone());
        assert_eq!(batch.len(), 3);
        let copy = Batch::from_bytes(batch.bytes().clone());
        assert_eq!(copy.take_commands().unwrap(), commands);
        assert_eq!(batch.take_commands().unwrap(), commands, "the decoded form");
        assert_eq!(batch.take_commands().unwrap(), commands, "decoded again from bytes");
    }

    #[test]
    fn batch_id_round_trips() {
        let id = BatchId { node: 7, incarnation: u64::MAX, sequence: 3 };
        let batch = Batch::from_bytes(BatchWriter::default().finish(id));
        assert_eq!(batch.id(), Some(id));
        assert_eq!(batch.take_commands().unwrap(), vec![]);
    }

    #[test]
    fn recycled_writer_starts_empty() {
        let (first, second) = (vec![put("a"), put("b")], vec![put("c")]);
        let mut writer = BatchWriter::default();
        let mut encode_batch = |commands: &[Command]| {
            commands.iter().for_each(|command| writer.push(&codec::encode(command)));
            let bytes = writer.finish(BatchId::default());
            writer = std::mem::take(&mut writer).recycle().expect("buffer is small");
            Batch::from_bytes(bytes)
        };
        let batches = [encode_batch(&first), encode_batch(&second)];
        assert_eq!(batches[0].take_commands().unwrap(), first);
        assert_eq!(batches[1].take_commands().unwrap(), second);
        writer.push(&vec![0; WRITER_CAPACITY_MAX]);
        assert!(writer.recycle().is_none());
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Batch::from_bytes(bytes.into()).take_commands();
        }

        #[test]
        fn corrupt_byte_never_panics(index in 0usize..80, byte in any::<u8>()) {
            let mut bytes = Batch::from_commands(vec![put("a"), put("b")]).bytes().to_vec();
            let index = index % bytes.len();
            bytes[index] = byte;
            let _ = Batch::from_bytes(bytes.into()).take_commands();
        }
    }
}
