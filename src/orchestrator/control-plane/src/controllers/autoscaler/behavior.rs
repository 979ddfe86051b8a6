//! Applies an autoscaler's `behavior` and bounds to a recommended replica count.
//!
//! Source: <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/>,
//! "Configurable scaling behavior". The reasons and messages are those of Kubernetes.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerSpec};

/// The stabilization window for scaling down if the spec has none, in seconds.
const SCALE_DOWN_WINDOW_DEFAULT_S: i32 = 300;
/// The longest period that a policy may have.
const PERIOD_MAX: Duration = Duration::from_secs(1800);

/// The type, status, reason and message of a condition.
pub(super) type Condition<'a> = [&'a str; 4];

/// An autoscaler's recent recommendations and rescales, with times on the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct History {
    /// When each replica count was last recommended.
    recommended: BTreeMap<i32, Duration>,
    /// The time of each rescale, and the number of replicas that it added.
    rescales: Vec<(Duration, i64)>,
}

fn seconds(count: i32) -> Duration {
    Duration::from_secs(count.max(0).unsigned_abs().into())
}

/// Returns the rules for scaling up and down.
pub(super) fn rules(spec: &HorizontalPodAutoscalerSpec) -> [Option<&HPAScalingRules>; 2] {
    let behavior = spec.behavior.as_ref();
    behavior.map_or([None; 2], |rules| [rules.scale_up.as_ref(), rules.scale_down.as_ref()])
}

impl History {
    /// Starts a history. The current size counts as a recommendation, so a new leader waits for a
    /// whole stabilization window.
    pub(super) fn new(current: i32, now: Duration) -> Self {
        Self { recommended: [(current, now)].into(), rescales: Vec::new() }
    }

    pub(super) fn record_rescale(&mut self, from: i32, to: i32, now: Duration) {
        self.rescales.retain(|(at, _)| now.saturating_sub(*at) < PERIOD_MAX);
        self.rescales.push((now, i64::from(to) - i64::from(from)));
    }

    /// Records a recommendation. Returns the size closest to `current` that the recommendations
    /// within the stabilization windows agree on, and the `AbleToScale` condition.
    pub(super) fn stabilize(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        recommended: i32,
        now: Duration,
    ) -> (i32, Condition<'static>) {
        let [up, down] = rules(spec).map(|rules| rules?.stabilization_window_seconds);
        let (up, down) = (up.unwrap_or(0), down.unwrap_or(SCALE_DOWN_WINDOW_DEFAULT_S));
        self.recommended.retain(|_, at| now.saturating_sub(*at) < seconds(up.max(down)));
        let within = |window_s: i32| {
            let entries = self.recommended.iter();
            let recent =
                entries.filter(move |(_, at)| now.saturating_sub(**at) < seconds(window_s));
            recent.map(|(count, _)| *count)
        };
        let lowest = within(up).fold(recommended, i32::min);
        let highest = within(down).fold(recommended, i32::max);
        self.recommended.insert(recommended, now);
        let size = current.clamp(lowest, highest);
        let (reason, message) = match size.cmp(&recommended) {
            std::cmp::Ordering::Equal => {
                ("ReadyForNewScale", "recommended size matches current size")
            }
            std::cmp::Ordering::Less => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
            std::cmp::Ordering::Greater => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
        };
        (size, ["AbleToScale", "True", reason, message])
    }

    /// Returns how many replicas the policies allow to be added (`sign` 1) or removed (-1) now.
    fn allowed_change(
        &self,
        rules: &HPAScalingRules,
        sign: i64,
        current: i64,
        now: Duration,
    ) -> i64 {
        let changes = rules.policies.iter().flatten().map(|policy| {
            let is_recent = |at: Duration| now.saturating_sub(at) < seconds(policy.period_seconds);
            let recent = self.rescales.iter().filter(|(at, _)| is_recent(*at));
            let added: i64 = recent.map(|(_, added)| added).sum();
            let step = match policy.type_.as_str() {
                "Percent" => {
                    let at_start = (current - added).max(0);
                    at_start.saturating_mul(policy.value.into()).saturating_add(99) / 100
                }
                _ => policy.value.into(),
            };
            step - sign * added
        });
        let allowed = match rules.select_policy.as_deref() {
            Some("Disabled") => Some(0),
            Some("Min") => changes.min(),
            _ => changes.max(),
        };
        allowed.unwrap_or(i32::MAX.into()).max(0)
    }

    /// Limits `desired` by the policies and the bounds, within which `current` must be. Also
    /// returns the `ScalingLimited` condition.
    pub(super) fn limit(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        desired: i32,
        now: Duration,
    ) -> (i32, Condition<'static>) {
        let ([up, down], size) = (rules(spec), i64::from(current));
        let ceiling =
            up.map_or((2 * size).max(4), |rules| size + self.allowed_change(rules, 1, size, now));
        let floor = down.map_or(0, |rules| size - self.allowed_change(rules, -1, size, now));
        let (ceiling, floor) =
            (ceiling.try_into().unwrap_or(i32::MAX), floor.try_into().unwrap_or(0));
        let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
        let (limited, reason, message) = if desired > ceiling && ceiling < max {
            let message =
                "the desired replica count is increasing faster than the maximum scale rate";
            (ceiling, "ScaleUpLimit", message)
        } else if desired > max {
            (
                max,
                "TooManyReplicas",
                "the desired replica count is more than the maximum replica count",
            )
        } else if desired < floor && floor > min {
            let message =
                "the desired replica count is decreasing faster than the maximum scale rate";
            (floor, "ScaleDownLimit", message)
        } else if desired < min {
            (
                min,
                "TooFewReplicas",
                "the desired replica count is less than the minimum replica count",
            )
        } else {
            (desired, "DesiredWithinRange", "the desired count is within the acceptable range")
        };
        let status = if limited == desired { "False" } else { "True" };
        (limited, ["ScalingLimited", status, reason, message])
    }
}
