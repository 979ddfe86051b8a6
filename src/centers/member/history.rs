//! The last minutes of write rate, commit latency and replication lag, for the charts of `/ui`.
//!
//! Only the leader knows these figures, so each member samples them from it. A member without a
//! leader records a gap, and keeps the samples that led up to it.

use std::{collections::VecDeque, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tripod_raft::RaftNode;
use tripod_storage::codec;

/// ID of the leader call that returns its [`Reading`].
const CALL_READING: u8 = 17;
/// Interval between samples, and the timeout for taking one.
const INTERVAL: Duration = Duration::from_secs(2);
/// Five minutes of samples.
const SAMPLES_MAX: usize = 150;

/// The leader's counters at one instant.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Reading {
    leader: u64,
    revision: i64,
    /// Number of batches that this leader has committed, and the total time that took.
    commits: u64,
    commit_ns: u64,
    lag_entries: u64,
}

/// One point of the charts. `None` is a gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sample {
    /// Time since the sample was taken.
    age_ms: u128,
    /// Revisions per second.
    write_rate: Option<f64>,
    /// Mean time from proposing a batch on the leader to applying it there.
    commit_ms: Option<f64>,
    /// Log entries that the slowest member lacks.
    lag_entries: Option<u64>,
}

/// A member's most recent samples. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct History(Arc<Mutex<VecDeque<(Instant, Sample)>>>);

impl History {
    /// Returns the samples, oldest first.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        let aged = |(taken, sample): &(Instant, Sample)| Sample {
            age_ms: taken.elapsed().as_millis(),
            ..*sample
        };
        self.0.lock().iter().map(aged).collect()
    }

    /// Takes samples until the member stops.
    pub(crate) async fn record(self, node: RaftNode) {
        let mut tick = tokio::time::interval(INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous: Option<(Instant, Reading)> = None;
        while !node.is_stopped() {
            tick.tick().await;
            let response = timeout(INTERVAL, node.call_leader(CALL_READING, Bytes::new())).await;
            let reading = response.ok().and_then(|response| codec::decode(&response.ok()?).ok());
            let now = Instant::now();
            let before = previous.map(|(taken, before)| (now - taken, before));
            self.push(now, reading.map(|reading| sample(before, reading)).unwrap_or_default());
            previous = reading.map(|reading| (now, reading));
        }
    }

    fn push(&self, now: Instant, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((now, sample));
    }
}

/// Compares `reading` with the previous one, which comes with its age.
fn sample(previous: Option<(Duration, Reading)>, reading: Reading) -> Sample {
    let sample = Sample { lag_entries: Some(reading.lag_entries), ..Sample::default() };
    // Another leader has its own counters, and a promotion makes the revision jump.
    let Some((elapsed, before)) = previous.filter(|(_, before)| before.leader == reading.leader)
    else {
        return sample;
    };
    let commits = reading.commits.saturating_sub(before.commits);
    let commit_ns = reading.commit_ns.saturating_sub(before.commit_ns);
    Sample {
        write_rate: Some(
            (reading.revision - before.revision).max(0) as f64 / elapsed.as_secs_f64(),
        ),
        commit_ms: commit_ns.checked_div(commits).map(|mean_ns| mean_ns as f64 / 1e6),
        ..sample
    }
}

/// Registers the leader's handler. An isolated leader responds with nothing, which is a gap.
pub(crate) fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_call(CALL_READING, move |_| {
        let node = weak.upgrade().filter(|node| node.live_leader().is_some());
        let reading = node.map(|node| codec::encode(&read(&node)));
        Box::pin(ready(reading.unwrap_or_default().into()))
    });
}

fn read(node: &RaftNode) -> Reading {
    let (status, commit) = (node.status(), node.metrics_snapshot().commit);
    let others = status.members.iter().filter(|(id, _)| **id != status.node_id);
    // A member that has not responded to this leader has no known position.
    let slowest = others.filter_map(|(_, member)| member.match_index).min();
    Reading {
        leader: status.node_id,
        revision: node.state().read().revision(),
        commits: commit.count(),
        commit_ns: commit.sum,
        lag_entries: slowest.map_or(0, |index| status.last_log_index.saturating_sub(index)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_come_from_two_readings_of_one_leader() {
        let before = Reading { leader: 1, revision: 10, commits: 5, ..Reading::default() };
        let after =
            Reading { leader: 1, revision: 50, commits: 7, commit_ns: 6_000_000, lag_entries: 4 };
        let values = |previous: Reading| {
            let sample = sample(Some((INTERVAL, previous)), after);
            (sample.write_rate, sample.commit_ms, sample.lag_entries)
        };
        assert_eq!(values(before), (Some(20.0), Some(3.0), Some(4)));
        assert_eq!(values(after), (Some(0.0), None, Some(4)), "idle");
        assert_eq!(values(Reading { leader: 2, ..before }), (None, None, Some(4)));
    }

    #[test]
    fn keeps_only_the_newest_samples() {
        let history = History::default();
        for lag in 0..SAMPLES_MAX as u64 + 3 {
            history.push(Instant::now(), Sample { lag_entries: Some(lag), ..Sample::default() });
        }
        let samples = history.samples();
        assert_eq!((samples.len(), samples[0].lag_entries), (SAMPLES_MAX, Some(3)));
    }
}
