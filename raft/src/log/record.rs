//! Log entry encoding, shared by the write-ahead log and replication.
//!
//! Layout: format (1 byte), kind (1), term (8) and index (8), all little endian, followed by the
//! payload. The payload is empty for a blank entry, the raw bytes for a batch, and codec-encoded
//! for a membership.

use bytes::Bytes;
use tripod_storage::codec;

use crate::types::{Batch, Entry, LogId, Membership, Payload, log_id};

/// Size of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 18;

const RECORD_FORMAT: u8 = 1;
const KIND_BLANK: u8 = 0;
const KIND_BATCH: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// An encoded entry. The header is separate so that batch bytes are not copied.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) header: [u8; RECORD_HEADER_BYTES],
    pub(crate) payload: Bytes,
}

impl Record {
    /// Returns the total encoded size.
    pub(crate) fn len(&self) -> usize {
        RECORD_HEADER_BYTES + self.payload.len()
    }
}

/// A record that failed to decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed log entry: {0}")]
pub(crate) struct MalformedRecord(String);

/// Encodes `entry`. O(1) for a batch, whose bytes are shared.
pub(crate) fn encode(entry: &Entry) -> Record {
    let (kind, payload) = match &entry.payload {
        Payload::Blank => (KIND_BLANK, Bytes::new()),
        Payload::Normal(batch) => (KIND_BATCH, batch.bytes().clone()),
        Payload::Membership(membership) => (KIND_MEMBERSHIP, codec::encode(membership).into()),
    };
    let mut header = [0; RECORD_HEADER_BYTES];
    header[0] = RECORD_FORMAT;
    header[1] = kind;
    header[2..10].copy_from_slice(&entry.log_id.leader_id.term.to_le_bytes());
    header[10..18].copy_from_slice(&entry.log_id.index.to_le_bytes());
    Record { header, payload }
}

/// Decodes the log ID from a record's header.
///
/// # Errors
/// Fails if the header is truncated or has an unknown format.
pub(crate) fn decode_log_id(record: &[u8]) -> Result<LogId, MalformedRecord> {
    let header = record
        .first_chunk::<RECORD_HEADER_BYTES>()
        .ok_or(MalformedRecord("truncated header".into()))?;
    if header[0] != RECORD_FORMAT {
        return Err(MalformedRecord(format!("unknown format {}", header[0])));
    }
    let read_u64 = |offset: usize| {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&header[offset..offset + 8]);
        u64::from_le_bytes(bytes)
    };
    Ok(log_id(read_u64(2), read_u64(10)))
}

/// Decodes a record without copying batch bytes.
///
/// # Errors
/// Fails if the header or payload is invalid.
pub(crate) fn decode(record: Bytes) -> Result<Entry, MalformedRecord> {
    let log_id = decode_log_id(&record)?;
    let kind = record[1];
    let body = record.slice(RECORD_HEADER_BYTES..);
    let payload = match kind {
        KIND_BLANK if body.is_empty() => Payload::Blank,
        KIND_BATCH => Payload::Normal(Batch::from_bytes(body)),
        KIND_MEMBERSHIP => {
            let membership: Membership =
                codec::decode(&body).map_err(|error| MalformedRecord(error.to_string()))?;
            Payload::Membership(membership)
        }
        _ => return Err(MalformedRecord(format!("unknown kind {kind}"))),
    };
    Ok(Entry { log_id, payload })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use tripod_storage::command::Command;

    use super::*;
    use crate::types::Peer;

    fn to_bytes(record: &Record) -> Bytes {
        [&record.header[..], &record.payload[..]].concat().into()
    }

    #[test]
    fn all_entry_kinds_round_trip() {
        let nodes =
            BTreeMap::from([(1, Peer::from_url("http://a:1")), (2, Peer::from_url("http://b:1"))]);
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap();
        for payload in [
            Payload::Blank,
            Payload::Normal(Batch::from_commands(vec![Command::Noop])),
            Payload::Membership(membership),
        ] {
            let entry = Entry { log_id: log_id(3, 9), payload };
            let record = encode(&entry);
            assert_eq!(decode(to_bytes(&record)).unwrap(), entry);
            assert_eq!(decode_log_id(&record.header).unwrap(), log_id(3, 9));
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(bytes.into());
        }
    }
}
