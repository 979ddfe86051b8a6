//! How close a member is to the limits that grow with its stored state and its clients.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tripod_raft::RaftNode;
use tripod_storage::auth::AUTH_BYTES_MAX;

use super::Limits;
use crate::centers::protocol::USAGE_PERCENT_MAX;

/// For how long a count of the file descriptors is reused. Linux before 6.2 must list them all.
const DESCRIPTORS_AGE_MAX: Duration = Duration::from_secs(4);

/// The limits of one member. Unlike a client, it does not keep the member alive.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    limits: Limits,
    /// The open client connections.
    pub(crate) connections: Arc<AtomicUsize>,
    /// The memory of all watchers, and its limit.
    watcher_bytes: (Arc<AtomicUsize>, usize),
    /// The percentage of the file descriptors in use, and when that was.
    descriptors: Mutex<Option<(u64, Instant)>>,
}

fn percent(used: usize, max: usize) -> u64 {
    (100 * used as u64).checked_div(max as u64).unwrap_or(0)
}

impl Usage {
    pub(super) fn new(limits: Limits, watcher_bytes: (Arc<AtomicUsize>, usize)) -> Self {
        Self { limits, watcher_bytes, ..Self::default() }
    }

    /// Returns the label of each limit but the quota, and the percentage that is in use.
    /// Cost: O(users, grants and permissions).
    pub(crate) fn percentages(&self, node: &RaftNode) -> [(&'static str, u64); 4] {
        let (state, (watcher_bytes, watcher_bytes_max)) =
            (node.state().read(), &self.watcher_bytes);
        [
            ("auth_size", percent(state.auth_bytes(), AUTH_BYTES_MAX)),
            (
                "connections",
                percent(self.connections.load(Ordering::Relaxed), self.limits.connections_max),
            ),
            ("lease_count", percent(state.leases_count(), self.limits.leases_max)),
            ("watcher_memory", percent(watcher_bytes.load(Ordering::Relaxed), *watcher_bytes_max)),
        ]
    }

    /// Returns those that call for a warning, including `file_descriptors`.
    pub(crate) fn near_limits(&self, node: &RaftNode) -> Vec<(String, u64)> {
        let all =
            self.percentages(node).into_iter().chain([("file_descriptors", self.descriptors())]);
        all.filter(|it| it.1 >= USAGE_PERCENT_MAX).map(|it| (it.0.to_owned(), it.1)).collect()
    }

    fn descriptors(&self) -> u64 {
        let count = || {
            let open = match fs::metadata("/proc/self/fd").ok()?.len() {
                0 => fs::read_dir("/proc/self/fd").ok()?.count() as u64,
                open => open,
            };
            (100 * open).checked_div(getrlimit(Resource::Nofile).current?)
        };
        let mut last = self.descriptors.lock();
        last.take_if(|(_, at)| at.elapsed() > DESCRIPTORS_AGE_MAX);
        last.get_or_insert_with(|| (count().unwrap_or(0), Instant::now())).0
    }
}

impl super::Service {
    pub(crate) fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// Returns [`Usage::near_limits`], and the quota if it is nearly full.
    pub(crate) fn near_limits(&self) -> Vec<(String, u64)> {
        let used = self.node.state().read().size_in_use_bytes().saturating_mul(100);
        let quota = used.checked_div(self.limits.quota_bytes.unsigned_abs());
        let quota = quota.filter(|it| *it >= USAGE_PERCENT_MAX).map(|it| ("quota".to_owned(), it));
        quota.into_iter().chain(self.usage.near_limits(&self.node)).collect()
    }
}
