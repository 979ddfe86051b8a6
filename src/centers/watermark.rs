//! What the members of the other site know of the home site once it is silent: how far it was when they last heard of it.
//!
//! The leader tells them every half a second. Whoever has to go on without it learns so what is gone for good.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_raft::{Lack, Node, SiteLoss};
use tripod_storage::codec;

use super::durability::SitePolicy;

/// Number of this message among the members'.
const CALL_TELL: u8 = 5;
/// Time between two messages, and for one to arrive.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// How far the leader is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Told {
    /// The site that it speaks for.
    pub(crate) site: String,
    /// The end of its log.
    pub(crate) last_log_index: u64,
    /// Writes up to there that whoever is told has not confirmed.
    pub(crate) missing: u64,
    /// Writes since the last message.
    pub(crate) added: u64,
}

/// The last message, and when it came.
#[derive(Debug, Default)]
pub(crate) struct Heard(Mutex<Option<(Instant, Told)>>);

impl Heard {
    /// What a member whose log ends at `last_log_index` lacks of the silent site. What was written after the last
    /// message nobody here knows: as much as before it, at most.
    pub(crate) fn lack(&self, last_log_index: u64, now: Instant) -> Option<SiteLoss> {
        let (at, told) = self.0.lock().clone()?;
        let missing = if last_log_index < told.last_log_index { told.missing } else { 0 };
        let writes = missing + told.added;
        let lack = Lack { writes, bytes: 0, since: now.duration_since(at) };
        Some(SiteLoss { site: told.site, lack })
    }
}

/// Tells the member `id`, without waiting for it. On the consensus thread.
pub(crate) fn tell(node: &Node, id: u64, told: &Told) {
    let (node, told) = (node.clone(), codec::encode(told));
    // Who does not hear it hears the next one.
    tokio::task::spawn_local(async move {
        let _ = node.call_member(id, CALL_TELL, &told, INTERVAL).await;
    });
}

/// Hears what the leader tells.
pub(crate) fn listen(node: &Node, sites: Arc<SitePolicy>) {
    node.on_member_call(CALL_TELL, move |request| {
        if let Ok(told) = codec::decode(&request) {
            *sites.heard.0.lock() = Some((Instant::now(), told));
        }
        Box::pin(ready(Bytes::new()))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_what_was_told_and_what_may_have_come_since() {
        let (heard, now) = (Heard::default(), Instant::now());
        assert_eq!(heard.lack(5, now), None);
        let told = Told { site: "home".into(), last_log_index: 100, missing: 40, added: 7 };
        *heard.0.lock() = Some((now, told));
        let lack = |own| heard.lack(own, now + INTERVAL).map(|loss| loss.lack.writes);
        assert_eq!((lack(90), lack(100), lack(103)), (Some(47), Some(7), Some(7)));
    }
}
