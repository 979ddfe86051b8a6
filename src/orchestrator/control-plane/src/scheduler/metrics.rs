//! The scheduler's metrics, named as in kube-scheduler.

use super::SCHEDULER_NAME;
use crate::metrics::{Counter, Family, Gauge, Histogram, Metrics};

const PENDING: Family<1> =
    Family::new("scheduler_pending_pods", "Number of pending pods by queue.", ["queue"]);
const ATTEMPTS: Family<2> = Family::new(
    "scheduler_schedule_attempts_total",
    "Number of attempts to schedule pods, by result.",
    ["profile", "result"],
);
const PREEMPTIONS: Family<0> =
    Family::new("scheduler_preemption_attempts_total", "Number of searches for victims.", []);
const LATENCY: Family<0> = Family::new(
    "scheduler_pod_scheduling_sli_duration_seconds",
    "Time from observing a pending pod until observing its binding.",
    [],
);

#[derive(Clone, Debug, Default)]
pub(super) struct SchedulerMetrics {
    pending: [Gauge; 4],
    pub(super) scheduled: Counter,
    pub(super) unschedulable: Counter,
    pub(super) errors: Counter,
    pub(super) preemption_attempts: Counter,
    pub(super) latency: Histogram,
}

impl SchedulerMetrics {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let attempts = |result| metrics.counter(&ATTEMPTS, [SCHEDULER_NAME, result]);
        Self {
            pending: ["active", "backoff", "unschedulable", "gated"]
                .map(|queue| metrics.gauge(&PENDING, [queue])),
            scheduled: attempts("scheduled"),
            unschedulable: attempts("unschedulable"),
            errors: attempts("error"),
            preemption_attempts: metrics.counter(&PREEMPTIONS, []),
            latency: metrics.histogram(&LATENCY, []),
        }
    }

    /// Sets the numbers of active, backoff, unschedulable and gated pods.
    pub(super) fn set_pending(&self, lengths: [i64; 4]) {
        self.pending.iter().zip(lengths).for_each(|(gauge, length)| gauge.set(length));
    }
}
