//! Connection admission: a global limit and a limit per source address.
//!
//! See Consul CVE-2020-7219 (unbounded unauthenticated connections).

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CONNECTIONS_MAX_DEFAULT, FILES_RESERVED};

/// Minimum interval between log lines about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The part of the memory limit that allows one connection. It may buffer a quarter of that.
const CONNECTION_BYTES: usize = 256 << 10;

/// Returns the connection limit for each of the `frontends` of a process that may use
/// `memory_bytes`. Together they leave [`FILES_RESERVED`] descriptors of `RLIMIT_NOFILE` to the store.
pub fn connections_max(frontends: usize, memory_bytes: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    limit_for_open_files(files.unwrap_or(usize::MAX) / frontends)
        .min(memory_bytes / CONNECTION_BYTES)
}

/// Returns the connection limit that reserves [`FILES_RESERVED`] descriptors, but at most half of
/// `files`.
fn limit_for_open_files(files: usize) -> usize {
    let available = files.saturating_sub(FILES_RESERVED).max(files / 2);
    available.clamp(1, CONNECTIONS_MAX_DEFAULT)
}

/// Connection limits and current counts, shared by all accept loops.
pub(super) struct Admission {
    permits: Arc<Semaphore>,
    per_source_max: usize,
    sources: Mutex<Sources>,
}

#[derive(Default)]
struct Sources {
    open: HashMap<IpAddr, usize>,
    rejected: u64,
    last_logged: Option<Instant>,
}

/// Permit for one connection, released on drop.
pub(super) struct ConnectionPermit {
    admission: Arc<Admission>,
    source: IpAddr,
    _permit: OwnedSemaphorePermit,
}

/// Holds a per-source slot while waiting for a global permit.
struct SourceReservation<'a> {
    admission: &'a Arc<Admission>,
    source: IpAddr,
    committed: bool,
}

impl Admission {
    pub(super) fn new(connections_max: usize, per_source_max: usize) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        Arc::new(Self { permits, per_source_max, sources: Mutex::default() })
    }

    /// Waits for a permit. Returns `None` immediately if the source is at its limit.
    pub(super) async fn admit(self: &Arc<Self>, remote: SocketAddr) -> Option<ConnectionPermit> {
        let source = source_key(remote.ip());
        if !self.sources.lock().try_acquire(source, self.per_source_max, remote) {
            return None;
        }
        let mut reservation = SourceReservation { admission: self, source, committed: false };
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        reservation.committed = true;
        Some(ConnectionPermit { admission: Arc::clone(self), source, _permit: permit })
    }
}

impl Sources {
    /// Counts a connection. Returns `false` if the source already has `max`.
    fn try_acquire(&mut self, source: IpAddr, max: usize, remote: SocketAddr) -> bool {
        let open = self.open.entry(source).or_default();
        if *open < max {
            *open += 1;
            return true;
        }
        self.rejected += 1;
        let now = Instant::now();
        if self
            .last_logged
            .is_none_or(|last_logged| now.duration_since(last_logged) >= LOG_INTERVAL)
        {
            self.last_logged = Some(now);
            let count = std::mem::take(&mut self.rejected);
            tracing::warn!(%remote, max, count, "rejected client connections: per-source limit reached");
        }
        false
    }

    fn release(&mut self, source: IpAddr) {
        if let Some(open) = self.open.get_mut(&source) {
            *open -= 1;
            if *open == 0 {
                self.open.remove(&source);
            }
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.admission.sources.lock().release(self.source);
    }
}

impl Drop for SourceReservation<'_> {
    fn drop(&mut self) {
        if !self.committed {
            self.admission.sources.lock().release(self.source);
        }
    }
}

/// Returns the key for the per-source limit: the IPv4 address or the IPv6 /64 prefix.
fn source_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(text: &str) -> SocketAddr {
        SocketAddr::new(text.parse().expect("valid IP address"), 1)
    }

    #[test]
    fn reserves_file_descriptors() {
        let cases = [(0, 1), (2, 1), (256, 128), (1024, 512), (20_000, 19_488), (1 << 20, 65_536)];
        for (files, want) in cases {
            assert_eq!(limit_for_open_files(files), want, "{files}");
        }
    }

    #[tokio::test]
    async fn enforces_per_source_limit() {
        let admission = Admission::new(10, 2);
        let flood = remote("10.0.0.1");
        let first = admission.admit(flood).await;
        let second = admission.admit(flood).await;
        assert!(first.is_some() && second.is_some());
        assert!(admission.admit(flood).await.is_none());
        assert!(admission.admit(remote("10.0.0.2")).await.is_some());
        // The IPv4-mapped form of the same address, then hosts in the same /64.
        assert!(admission.admit(remote("::ffff:10.0.0.1")).await.is_none());
        let v6 = [
            admission.admit(remote("2001:db8::1")).await,
            admission.admit(remote("2001:db8::2")).await,
        ];
        assert!(v6.iter().all(Option::is_some));
        assert!(admission.admit(remote("2001:db8::3")).await.is_none());
        assert!(admission.admit(remote("2001:db8:0:1::3")).await.is_some());
        drop(first);
        assert!(admission.admit(flood).await.is_some());
        drop((second, v6));
        assert!(admission.sources.lock().open.is_empty());
    }

    #[tokio::test]
    async fn canceled_wait_releases_reservation() {
        let admission = Admission::new(1, 5);
        let permit = admission.admit(remote("10.0.0.1")).await;
        {
            let waiting = admission.admit(remote("10.0.0.2"));
            assert!(futures::FutureExt::now_or_never(waiting).is_none());
        }
        drop(permit);
        assert!(admission.sources.lock().open.is_empty());
    }
}
