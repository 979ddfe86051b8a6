//! Lets a stream wait for memory without holding its events.

use std::sync::atomic::Ordering;

use tripod_storage::KeyValue;

use super::{Message, Position, Session};

/// An upper bound on the encoding of a response, or of a pair, without keys and values.
const OVERHEAD_BYTES: usize = 96;

impl Message {
    /// Returns the number of events in the leading revisions that fit in `bytes_max`, and an upper
    /// bound on their encoded size. The first revision is always included.
    pub(crate) fn measure(&self, bytes_max: usize) -> Option<(usize, usize)> {
        let Self::Events { events, prev_kvs, .. } = self else { return None };
        let size = |kv: &KeyValue| OVERHEAD_BYTES + kv.key.len() + kv.value.len();
        let (mut count, mut bytes) = (0, OVERHEAD_BYTES);
        for revision in events.chunk_by(|a, b| a.event.kv.mod_revision == b.event.kv.mod_revision) {
            let previous = prev_kvs.iter().skip(count).take(revision.len()).flatten();
            let more: usize =
                revision.iter().map(|it| &it.event.kv).chain(previous).map(size).sum();
            if count > 0 && bytes + more > bytes_max {
                break;
            }
            (count, bytes) = (count + revision.len(), bytes + more);
        }
        Some((count, bytes))
    }

    fn event_count(&self) -> u64 {
        if let Self::Events { events, .. } = self { events.len() as u64 } else { 0 }
    }
}

impl Session {
    /// Adds the events of `message` to the metric, which must not count postponed ones twice.
    pub(super) fn count_sent(&mut self, message: &Message) {
        let repeated = message.event_count().min(self.counted_early);
        self.counted_early -= repeated;
        self.dispatcher
            .counts()
            .sent
            .fetch_add(message.event_count() - repeated, Ordering::Relaxed);
    }

    /// Drops the events of `message`, which [`Session::next`] has just returned. After `wait`, reads at
    /// most the first `count` again from history; the others follow later. The new message is a
    /// cancellation if they were compacted meanwhile.
    pub(crate) async fn postpone<T>(
        &mut self,
        message: Message,
        count: usize,
        wait: impl Future<Output = T>,
    ) -> Option<(Message, T)> {
        let Message::Events { watch_id, ref events, .. } = message else {
            return Some((message, wait.await));
        };
        // A queued progress notification would claim that the events were sent.
        debug_assert!(self.outbox.is_empty());
        let next = events.first()?.event.kv.mod_revision;
        let counted = message.event_count();
        drop(message);
        let position = &mut self.watchers.get_mut(&watch_id)?.position;
        if let Position::Live { key, .. } = std::mem::replace(position, Position::History { next })
        {
            self.dispatcher.unregister(key);
        }
        let output = wait.await;
        self.read_history(watch_id, next, count);
        let message = self.outbox.pop_front()?;
        self.counted_early += counted.saturating_sub(message.event_count());
        Some((message, output))
    }
}
