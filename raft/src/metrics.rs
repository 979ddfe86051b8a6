//! Lock-free histograms and per-peer metrics.
//!
//! An observation takes a few nanoseconds, so it is cheap enough for the fsync path. Reads are not
//! atomic across buckets: the sum may include an observation whose bucket count shows up only in
//! the next read.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};
use tripod_storage::version::FormatVersion;

use crate::{
    peer::{breaks::Breaks, pre_vote::PreVotes},
    transport::PeerStream,
    types::NodeId,
    versions::VersionRange,
};

/// Maximum number of buckets, excluding the overflow bucket.
const BUCKETS_MAX: usize = 20;

/// Maximum number of peers tracked, since the ID in a handshake is untrusted.
const PEERS_MAX: usize = 64;

/// A histogram with exponential (base 2) buckets.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bound of the first bucket, in the caller's unit.
    first: u64,
    buckets: usize,
    counts: [AtomicU64; BUCKETS_MAX + 1],
    sum: AtomicU64,
}

impl Histogram {
    /// Creates a histogram with `buckets` bounds (at most `BUCKETS_MAX`) that start at `first` and
    /// double.
    #[must_use]
    pub fn new(first: u64, buckets: usize) -> Self {
        let counts = [const { AtomicU64::new(0) }; BUCKETS_MAX + 1];
        Self { first: first.max(1), buckets: buckets.min(BUCKETS_MAX), counts, sum: 0.into() }
    }

    /// Creates a histogram of durations in nanoseconds.
    #[must_use]
    pub fn for_durations(first: Duration, buckets: usize) -> Self {
        Self::new(nanoseconds(first), buckets)
    }

    /// Records a value. Upper bounds are inclusive.
    pub fn observe(&self, value: u64) {
        let steps = value.div_ceil(self.first).max(1).checked_next_power_of_two();
        let bucket = steps.map_or(self.buckets, |steps| steps.trailing_zeros() as usize);
        self.counts[bucket.min(self.buckets)].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration.
    pub fn observe_time(&self, value: Duration) {
        self.observe(nanoseconds(value));
    }

    /// Returns the current counts.
    #[must_use]
    pub fn read(&self) -> Distribution {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let bound = |bucket: usize| self.first.saturating_mul(1 << bucket);
        Distribution {
            buckets: (0..self.buckets).map(|b| (bound(b), get(&self.counts[b]))).collect(),
            overflow: get(&self.counts[self.buckets]),
            sum: get(&self.sum),
        }
    }
}

fn nanoseconds(value: Duration) -> u64 {
    u64::try_from(value.as_nanos()).unwrap_or(u64::MAX)
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// Upper bound and non-cumulative count of each bucket, in ascending order.
    pub buckets: Vec<(u64, u64)>,
    /// Values above the last bound.
    pub overflow: u64,
    /// Sum of all values.
    pub sum: u64,
}

impl Distribution {
    /// Returns the number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum::<u64>() + self.overflow
    }
}

/// How long a measurement says something. An idle member must not stay marked as slow.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(30);

/// When an operation ended the last few times, and how long it took.
#[derive(Debug, Default)]
pub(crate) struct RecentTimes(Mutex<[Option<(Instant, Duration)>; 3]>);

impl RecentTimes {
    pub(crate) fn record(&self, time: Duration) {
        let mut recent = self.0.lock();
        *recent = [recent[1], recent[2], Some((Instant::now(), time))];
    }

    /// Returns whether an operation has ended in the last `age_max`.
    pub(crate) fn has_any_within(&self, age_max: Duration) -> bool {
        self.0.lock()[2].is_some_and(|(at, _)| at.elapsed() < age_max)
    }

    /// Returns the shortest time, so that one outlier does not count. It is `None` until there have
    /// been enough, and once the last one is older than [`MEASUREMENT_AGE_MAX`].
    pub(crate) fn shortest(&self) -> Option<Duration> {
        let recent = self.has_any_within(MEASUREMENT_AGE_MAX).then(|| *self.0.lock())?;
        recent.iter().map(|entry| entry.map(|(_, time)| time)).min().flatten()
    }

    /// Returns the longest time that is not older than [`MEASUREMENT_AGE_MAX`], or zero. A timeout
    /// must allow for it.
    pub(crate) fn longest(&self) -> Duration {
        let recent = self.0.lock().into_iter().flatten();
        let recent = recent.filter(|(at, _)| at.elapsed() < MEASUREMENT_AGE_MAX);
        recent.map(|(_, time)| time).max().unwrap_or_default()
    }
}

/// Whether something held in each of the last 16 samples. Only one task may record them.
#[derive(Debug, Default)]
pub(crate) struct RecentFlags(AtomicU16);

impl RecentFlags {
    pub(crate) fn record(&self, is_set: bool) {
        self.0.store(self.0.load(Ordering::Relaxed) << 1 | u16::from(is_set), Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    pub(crate) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed).count_ones()
    }
}

/// What a write would wait for if a member were the leader. The response to a probe.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Latencies {
    pub(crate) sync_time: Option<Duration>,
    pub(crate) quorum_round_trip: Option<Duration>,
    pub(crate) has_stepped_aside: bool,
}

/// Write-ahead log metrics.
#[derive(Debug)]
pub(crate) struct LogMetrics {
    pub(crate) sync: Histogram,
    /// Total size of the appended records.
    pub(crate) bytes: AtomicU64,
    /// The syncs that had entries to write.
    pub(crate) recent_syncs: RecentTimes,
}

impl Default for LogMetrics {
    fn default() -> Self {
        // Starts four buckets below etcd's first bound of 1 ms.
        Self {
            sync: Histogram::for_durations(Duration::from_nanos(62_500), 18),
            bytes: 0.into(),
            recent_syncs: RecentTimes::default(),
        }
    }
}

/// Metrics of one peer.
#[derive(Debug)]
pub(crate) struct PeerMetrics {
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    pub(crate) send_failures: AtomicU64,
    pub(crate) breaks: Breaks,
    pub(crate) pre_votes: PreVotes,
    /// Which of the heartbeats that it has answered took longer than a vote may.
    pub(crate) late_heartbeats: RecentFlags,
    /// When the last of those was noticed.
    pub(crate) late_heartbeat_at: Mutex<Option<Instant>>,
    /// When it last returned the result of a link test.
    pub(crate) tested_at: Mutex<Option<Instant>>,
    round_trip: Histogram,
    last_probe: AtomicU8,
    /// Round-trip time of the last successful probe.
    last_round_trip_us: AtomicU64,
    /// Time of the peer's last message as leader, in milliseconds since `created_at`; 0 if there
    /// was none.
    leader_contact_ms: AtomicU64,
    created_at: Instant,
    has_failed_twice: AtomicBool,
    pub(crate) failed_large_probes: RecentFlags,
    /// The highest format version in the peer's last handshake; 0 if there was none.
    format_version_max: AtomicU16,
    /// The peer's last response to a probe.
    pub(crate) latencies: Mutex<Latencies>,
    /// The term and index of the last entry that it acknowledged to the leader that created it.
    pub(crate) acknowledged: Mutex<Option<(u64, u64)>>,
}

/// A peer that answers neither probes nor heartbeats for this long is absent, not slow.
const SILENCE_MIN: Duration = Duration::from_secs(6);

/// Values of `last_probe`.
const NOT_PROBED: u8 = 0;
const PROBE_OK: u8 = 1;
const PROBE_FAILED: u8 = 2;

impl Default for PeerMetrics {
    fn default() -> Self {
        Self {
            sent_bytes: 0.into(),
            received_bytes: 0.into(),
            send_failures: 0.into(),
            breaks: Breaks::default(),
            pre_votes: PreVotes::default(),
            late_heartbeats: RecentFlags::default(),
            late_heartbeat_at: Mutex::default(),
            tested_at: Mutex::default(),
            // Same buckets as etcd.
            round_trip: Histogram::for_durations(Duration::from_micros(100), 14),
            last_probe: AtomicU8::new(NOT_PROBED),
            last_round_trip_us: 0.into(),
            leader_contact_ms: 0.into(),
            created_at: Instant::now(),
            has_failed_twice: false.into(),
            failed_large_probes: RecentFlags::default(),
            format_version_max: 0.into(),
            latencies: Mutex::default(),
            acknowledged: Mutex::default(),
        }
    }
}

impl PeerMetrics {
    pub(crate) fn record_versions(&self, versions: VersionRange) {
        self.format_version_max.store(versions.max, Ordering::Relaxed);
    }

    pub(crate) fn format_version_max(&self) -> Option<FormatVersion> {
        Some(self.format_version_max.load(Ordering::Relaxed)).filter(|version| *version != 0)
    }

    /// Records that this member accepted a message from the peer as leader.
    pub(crate) fn record_leader_contact(&self) {
        let now_ms = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.leader_contact_ms.store(now_ms.max(1), Ordering::Relaxed);
    }

    /// Returns whether the peer sent a message as leader within `timeout`. If it never has, returns
    /// `true` unless the last probe failed.
    pub(crate) fn is_live_leader(&self, timeout: Duration) -> bool {
        match self.leader_contact_ms.load(Ordering::Relaxed) {
            0 => self.last_probe.load(Ordering::Relaxed) != PROBE_FAILED,
            leader_contact_ms => {
                self.created_at.elapsed() <= Duration::from_millis(leader_contact_ms) + timeout
            }
        }
    }

    /// Returns the time since the peer's last message as leader, or since it became known.
    pub(crate) fn leader_silence(&self) -> Duration {
        let contact = Duration::from_millis(self.leader_contact_ms.load(Ordering::Relaxed));
        self.created_at.elapsed().saturating_sub(contact)
    }

    /// Returns whether the peer has acted as this member's leader since startup.
    pub(crate) fn has_led(&self) -> bool {
        self.leader_contact_ms.load(Ordering::Relaxed) != 0
    }

    /// Returns the round-trip time of the last successful probe, or zero if there was none.
    pub(crate) fn last_round_trip(&self) -> Duration {
        Duration::from_micros(self.last_round_trip_us.load(Ordering::Relaxed))
    }

    /// Returns whether the last probe succeeded.
    pub(crate) fn is_reachable(&self) -> bool {
        self.last_probe.load(Ordering::Relaxed) == PROBE_OK
    }

    /// Returns whether the last two probes failed. One stall on either side can fail one.
    pub(crate) fn fails_probes(&self) -> bool {
        self.has_failed_twice.load(Ordering::Relaxed)
    }

    /// Returns whether the last two large probes failed, although small ones got through.
    pub(crate) fn fails_large_probes(&self) -> bool {
        self.failed_large_probes.0.load(Ordering::Relaxed).trailing_ones() >= 2
    }

    /// Returns how many of its last 16 responses to heartbeats were late, or 0 once it has fallen silent.
    pub(crate) fn late_heartbeat_count(&self) -> u32 {
        // A very slow link also fails probes.
        let responds = self.late_heartbeat_at.lock().is_some_and(|at| at.elapsed() < SILENCE_MIN);
        if responds || !self.fails_probes() { self.late_heartbeats.count() } else { 0 }
    }

    /// Records a probe's round-trip time, or `None` for a failure. Returns whether reachability
    /// changed.
    pub(crate) fn record_probe(&self, round_trip: Option<Duration>) -> bool {
        let outcome = if round_trip.is_some() { PROBE_OK } else { PROBE_FAILED };
        let previous = self.last_probe.swap(outcome, Ordering::Relaxed);
        self.has_failed_twice.store([previous, outcome] == [PROBE_FAILED; 2], Ordering::Relaxed);
        if let Some(round_trip) = round_trip {
            self.round_trip.observe_time(round_trip);
            let micros = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX);
            self.last_round_trip_us.store(micros, Ordering::Relaxed);
        }
        previous != outcome && (previous, outcome) != (NOT_PROBED, PROBE_OK)
    }
}

/// Metrics by peer ID, created on first use.
#[derive(Debug, Default)]
pub(crate) struct Peers(RwLock<BTreeMap<NodeId, Arc<PeerMetrics>>>);

impl Peers {
    /// Returns the metrics of `id`. Beyond [`PEERS_MAX`] peers, returns an untracked instance.
    pub(crate) fn get(&self, id: NodeId) -> Arc<PeerMetrics> {
        if let Some(metrics) = self.0.read().get(&id) {
            return metrics.clone();
        }
        let mut peers = self.0.write();
        if peers.len() >= PEERS_MAX {
            return Arc::default();
        }
        peers.entry(id).or_default().clone()
    }

    pub(crate) fn read(&self, include: impl Fn(NodeId) -> bool) -> Vec<PeerStats> {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let read = |(&id, peer): (&NodeId, &Arc<PeerMetrics>)| PeerStats {
            id,
            sent_bytes: get(&peer.sent_bytes),
            received_bytes: get(&peer.received_bytes),
            send_failures: get(&peer.send_failures),
            round_trip: peer.round_trip.read(),
            reachable: peer.is_reachable(),
        };
        self.0.read().iter().filter(|(id, _)| include(**id)).map(read).collect()
    }
}

/// A point-in-time copy of one peer's metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStats {
    /// The peer's member ID.
    pub id: NodeId,
    /// Bytes sent to the peer on inbound and outbound connections, excluding TLS overhead.
    pub sent_bytes: u64,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Failed requests and connection attempts.
    pub send_failures: u64,
    /// Probe round-trip times in nanoseconds, including queueing on the peer's consensus thread.
    pub round_trip: Distribution,
    /// Whether the last probe succeeded.
    pub reachable: bool,
}

/// A point-in-time copy of a member's histograms and gauges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetricsSnapshot {
    /// Write-ahead log fsync latency, in nanoseconds.
    pub wal_sync: Distribution,
    /// Bytes appended to the write-ahead log, excluding record headers.
    pub wal_bytes: u64,
    /// Engine commit latency in nanoseconds, including the sync if there was one.
    pub engine_commit: Distribution,
    /// Engine sync latency, in nanoseconds.
    pub engine_sync: Distribution,
    /// Time from proposing a batch to applying it, in nanoseconds. Recorded only by the leader.
    pub commit: Distribution,
    /// Apply latency per log entry, in nanoseconds.
    pub apply: Distribution,
    /// Entries that took longer than [`Config::slow_apply`](crate::Config) to apply.
    pub slow_applies: u64,
    /// Commands per batch proposed by this member.
    pub batch_commands: Distribution,
    /// Proposals that are queued or in flight.
    pub proposals_pending: u64,
    /// Bytes applied but not yet flushed to the engine.
    pub flush_pending_bytes: u64,
    /// Entries applied but not yet durable in the engine.
    pub flush_lag_entries: u64,
    /// Linearizable reads that a sole voter served without a quorum check.
    pub sole_voter_reads: u64,
    /// ReadIndex attempts that failed or timed out.
    pub slow_reads: u64,
    /// Batches of reads that failed.
    pub failed_reads: u64,
    /// A snapshot from the leader is being installed.
    pub installing_snapshot: bool,
    /// The other members.
    pub peers: Vec<PeerStats>,
}

/// A peer connection whose bytes are counted.
pub(crate) struct MeteredStream {
    stream: Box<dyn PeerStream>,
    peer: Arc<PeerMetrics>,
}

impl MeteredStream {
    pub(crate) fn wrap(stream: Box<dyn PeerStream>, peer: Arc<PeerMetrics>) -> Box<dyn PeerStream> {
        Box::new(Self { stream, peer })
    }

    fn record_sent(&self, written: Poll<std::io::Result<usize>>) -> Poll<std::io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &written {
            self.peer.sent_bytes.fetch_add(*bytes as u64, Ordering::Relaxed);
        }
        written
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let bytes = buffer.filled().len() - before;
        self.peer.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        read
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_sent(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.record_sent(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_time_is_forgotten_while_idle() {
        let (syncs, slow) = (RecentTimes::default(), Duration::from_millis(800));
        (0..3).for_each(|_| syncs.record(slow));
        assert_eq!(syncs.shortest(), Some(slow));
        syncs.0.lock().iter_mut().flatten().for_each(|(at, _)| *at -= MEASUREMENT_AGE_MAX);
        assert_eq!(syncs.shortest(), None);
    }

    #[test]
    fn upper_bounds_are_inclusive() {
        let histogram = Histogram::new(10, 3); // Buckets: 10, 20, 40 and overflow.
        for value in [0, 1, 10, 11, 20, 21, 40, 41, u64::MAX / 2] {
            histogram.observe(value);
        }
        let read = histogram.read();
        assert_eq!(read.buckets, [(10, 3), (20, 2), (40, 2)]);
        assert_eq!((read.overflow, read.count()), (2, 9));
        assert_eq!(read.sum, 144 + u64::MAX / 2);
        histogram.observe(u64::MAX);
        assert_eq!(histogram.read().overflow, 3, "u64::MAX lands in the overflow bucket");
    }

    #[test]
    fn peer_table_is_bounded() {
        let peers = Peers::default();
        for id in 0..1_000 {
            peers.get(id).send_failures.fetch_add(1, Ordering::Relaxed);
        }
        assert_eq!(peers.read(|_| true).len(), PEERS_MAX);
        assert_eq!(peers.read(|id| id == 7)[0].send_failures, 1);
    }

    #[test]
    fn late_heartbeats_count_until_the_peer_falls_silent() {
        let peer = PeerMetrics::default();
        peer.late_heartbeats.record(true);
        assert_eq!(peer.late_heartbeat_count(), 1);
        peer.record_probe(None);
        peer.record_probe(None);
        for (age, want) in [(Duration::ZERO, 1), (SILENCE_MIN, 0)] {
            *peer.late_heartbeat_at.lock() = Instant::now().checked_sub(age);
            assert_eq!(peer.late_heartbeat_count(), want);
        }
    }
}
