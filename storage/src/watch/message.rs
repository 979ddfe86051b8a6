//! Event filters, sizes and fragmentation for watch responses.

use std::ops::Range;

use crate::{
    KeyValue,
    command::{Event, EventKind},
};

/// The event types that a watcher excludes (etcd `WatchCreateRequest.FilterType`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// NOPUT.
    pub no_put: bool,
    /// NODELETE.
    pub no_delete: bool,
}

impl Filters {
    /// Returns true if events of this kind are delivered.
    #[must_use]
    pub fn allows(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// Splits events into index ranges whose messages are smaller than `bytes_max`, with at least one
/// event each. `sizes` are the encoded event sizes and `overhead` is the size of an empty message.
///
/// Returns a single range if everything fits. The caller marks all but the last as fragments.
///
/// Source: etcd `WatchCreateRequest.fragment`.
#[must_use]
pub fn fragments(sizes: &[usize], overhead: usize, bytes_max: usize) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let (mut start, mut bytes) = (0, overhead);
    for (i, &size) in sizes.iter().enumerate() {
        if i > start && bytes + size >= bytes_max {
            ranges.push(start..i);
            (start, bytes) = (i, overhead);
        }
        bytes += size;
    }
    ranges.push(start..sizes.len());
    ranges
}

/// Returns the encoded size of an event within a `WatchResponse`.
#[must_use]
pub fn encoded_event_bytes(event: &Event, with_prev_kv: bool) -> usize {
    let kind = match event.kind {
        EventKind::Put => 0,
        EventKind::Delete => 2,
    };
    let prev = event.prev_kv.as_ref().filter(|_| with_prev_kv);
    message_bytes(
        kind + message_bytes(kv_bytes(&event.kv))
            + prev.map_or(0, |kv| message_bytes(kv_bytes(kv))),
    )
}

fn kv_bytes(kv: &KeyValue) -> usize {
    let bytes = |len: usize| if len == 0 { 0 } else { message_bytes(len) };
    let number = |value: i64| if value == 0 { 0 } else { 1 + varint_bytes(value.cast_unsigned()) };
    bytes(kv.key.len())
        + bytes(kv.value.len())
        + number(kv.create_revision)
        + number(kv.mod_revision)
        + number(kv.version)
        + number(kv.lease)
}

/// Returns the size of a length-delimited field: tag, length and body.
fn message_bytes(len: usize) -> usize {
    1 + varint_bytes(len as u64) + len
}

fn varint_bytes(value: u64) -> usize {
    // Seven bits per byte, and at least one byte.
    let bits = (u64::BITS - (value | 1).leading_zeros()) as usize;
    bits.div_ceil(7)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn fragments_stay_below_the_limit_and_hold_at_least_one_event() {
        // (name, event sizes, expected end of each fragment)
        let cases: [(&str, &[usize], &[usize]); 5] = [
            ("no events give one message", &[], &[0]),
            ("all fit", &[10, 10], &[2]),
            ("the limit is exclusive", &[40, 40], &[1, 2]),
            ("an oversized event gets its own message", &[500, 10], &[1, 2]),
            ("greedy", &[30, 30, 30, 30], &[2, 4]),
        ];
        for (name, sizes, want) in cases {
            let ranges = fragments(sizes, 20, 100);
            assert_eq!(ranges.iter().map(|range| range.end).collect::<Vec<_>>(), want, "{name}");
            assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].start), "{name}");
        }
    }

    #[test]
    fn encoded_sizes_match_protobuf() {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            value: Bytes::from(vec![0; 200]),
            create_revision: 1,
            mod_revision: 128,
            version: 1,
            lease: -1,
        };
        // 3 + (1+2+200) + 2 + 3 + 2 + 11 = 224 for the pair.
        let event = Event { kind: EventKind::Put, kv: kv.clone(), prev_kv: Some(kv) };
        assert_eq!(encoded_event_bytes(&event, false), 1 + 2 + (1 + 2 + 224));
        assert_eq!(encoded_event_bytes(&event, true), 1 + 2 + 2 * (1 + 2 + 224));
    }
}
