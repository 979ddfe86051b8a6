//! Idle outbound connections.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    thread::{self, ThreadId},
    time::Duration,
};

use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Body, Endpoint, Tls};

/// Maximum number of pooled connections. The least recently used one is closed first.
const CONNECTIONS_MAX: usize = 128;
/// Time after which an unused connection is no longer reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a connection may be reused for.
#[derive(Debug)]
pub(super) struct PoolKey {
    address: SocketAddr,
    node: String,
    tls: Option<Tls>,
    /// The thread that drives the connection. A busy thread must not delay another one's requests.
    thread: ThreadId,
    opened_at: Instant,
}

impl PoolKey {
    pub(super) fn new(endpoint: &Endpoint, tls: Option<&Tls>) -> Self {
        let (address, node) = (endpoint.address, endpoint.node.clone());
        Self {
            address,
            node,
            tls: tls.cloned(),
            thread: thread::current().id(),
            opened_at: Instant::now(),
        }
    }
}

#[derive(Debug)]
struct Entry {
    key: PoolKey,
    sender: SendRequest<Body>,
    last_used: Instant,
}

/// Connections in the order of their last use.
#[derive(Debug, Default)]
pub(super) struct Pool {
    entries: Mutex<VecDeque<Entry>>,
    /// When the client certificates were last replaced.
    renewed_at: Mutex<Option<Instant>>,
}

impl Pool {
    /// Stops reusing the connections that have presented a client certificate so far.
    pub(super) fn expire_certificates(&self) {
        *self.renewed_at.lock() = Some(Instant::now());
    }

    /// Removes and returns the most recently used idle connection to one of `endpoints`.
    pub(super) fn take(
        &self,
        endpoints: &[Endpoint],
        tls: Option<&Tls>,
    ) -> Option<(PoolKey, SendRequest<Body>)> {
        let (now, thread) = (Instant::now(), thread::current().id());
        let renewed_at = *self.renewed_at.lock();
        let mut entries = self.entries.lock();
        entries.retain(|entry| {
            let has_identity = entry.key.tls.as_ref().is_some_and(|tls| tls.identity.is_some());
            let is_stale = has_identity && Some(entry.key.opened_at) < renewed_at;
            !is_stale
                && !entry.sender.is_closed()
                && now.duration_since(entry.last_used) < IDLE_TIMEOUT
        });
        let index = entries.iter().rposition(|Entry { key, sender, .. }| {
            let is_same = |other: &Endpoint| other.address == key.address && other.node == key.node;
            key.thread == thread
                && sender.is_ready()
                && endpoints.iter().any(is_same)
                && key.tls.as_ref() == tls
        })?;
        entries.remove(index).map(|entry| (entry.key, entry.sender))
    }

    /// Adds a connection. Evicting one does not interrupt the response that it is receiving.
    pub(super) fn put(&self, key: PoolKey, sender: SendRequest<Body>) {
        let mut entries = self.entries.lock();
        if entries.len() >= CONNECTIONS_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry { key, sender, last_used: Instant::now() });
    }
}
