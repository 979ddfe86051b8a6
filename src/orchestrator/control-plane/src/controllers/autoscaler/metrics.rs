//! Evaluates all metrics of an autoscaler.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, HorizontalPodAutoscalerSpec, MetricSpec, MetricStatus,
    ResourceMetricStatus,
};

use super::{
    behavior::rules,
    replicas::{Metric, Replica, Tolerance, milli, propose},
};

/// The tolerance if the spec has none, in thousandths.
const TOLERANCE_DEFAULT: i128 = 100;
/// Maximum number of metrics of an autoscaler. Each is computed over all pods in every sync.
const METRICS_MAX: usize = 32;

/// Why no replica count could be computed.
#[derive(Debug)]
pub(super) struct Failure {
    /// The reason of the `ScalingActive` condition and of the Event.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(reason: &'static str, cause: &str) -> Self {
        let message = format!("the HPA was unable to compute the replica count: {cause}");
        Self { reason, message }
    }
}

/// The largest replica count that a metric asks for.
#[derive(Debug)]
pub(super) struct Recommendation {
    pub(super) replicas: i32,
    /// Describes that metric, such as `cpu resource`.
    pub(super) metric: String,
}

/// Returns the recommendation, and the status of each metric in the order of the spec. A metric
/// that fails prevents scaling down, but not up.
pub(super) fn recommend(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: &[Replica<'_>],
    current: i32,
    now: i64,
) -> (Result<Recommendation, Failure>, Vec<MetricStatus>) {
    let [up, down] = rules(spec).map(|rules| milli(&rules?.tolerance.as_ref()?.0));
    let [up, down] = [up, down].map(|tolerance| tolerance.unwrap_or(TOLERANCE_DEFAULT));
    let metrics = spec.metrics.as_deref().unwrap_or_default();
    let invalid = |cause: &str| Failure::new("InvalidMetricSourceType", cause);
    if metrics.len() > METRICS_MAX {
        return (Err(invalid(&format!("at most {METRICS_MAX} metrics are supported"))), Vec::new());
    }
    let (mut best, mut failure, mut statuses) = (None::<Recommendation>, None, Vec::new());
    for metric in metrics {
        match evaluate(metric, replicas, current, Tolerance { down, up }, now) {
            Ok((recommendation, status)) => {
                statuses.push(status);
                if best.as_ref().is_none_or(|best| recommendation.replicas > best.replicas) {
                    best = Some(recommendation);
                }
            }
            Err(cause) => {
                statuses.push(MetricStatus::default());
                let reason = match metric.type_.as_str() {
                    "Resource" => "FailedGetResourceMetric",
                    "ContainerResource" => "FailedGetContainerResourceMetric",
                    "Pods" => "FailedGetPodsMetric",
                    "Object" => "FailedGetObjectMetric",
                    _ => "FailedGetExternalMetric",
                };
                failure.get_or_insert_with(|| Failure::new(reason, &cause));
            }
        }
    }
    let best = best.filter(|best| failure.is_none() || best.replicas >= current);
    (best.ok_or_else(|| failure.unwrap_or_else(|| invalid("it has no metrics"))), statuses)
}

fn evaluate(
    spec: &MetricSpec,
    replicas: &[Replica<'_>],
    size: i32,
    tolerance: Tolerance,
    now: i64,
) -> Result<(Recommendation, MetricStatus), String> {
    let metric = match (&spec.resource, &spec.container_resource) {
        (Some(source), _) => {
            Metric { resource: &source.name, container: None, target: &source.target }
        }
        (_, Some(source)) => {
            let container = Some(source.container.as_str());
            Metric { resource: &source.name, container, target: &source.target }
        }
        _ => return Err("only Resource and ContainerResource metrics are supported".to_owned()),
    };
    let (name, is_utilization) =
        (metric.resource.to_owned(), metric.target.average_value.is_none());
    let (count, current) = propose(metric, replicas, size, tolerance, now).map_err(|cause| {
        let measure = if is_utilization { "utilization" } else { "usage" };
        format!("failed to get {name} {measure}: {cause}")
    })?;
    let scope = if metric.container.is_some() { " container" } else { "" };
    let unit = if is_utilization { " utilization (percentage of request)" } else { "" };
    let description = format!("{name}{scope} resource{unit}");
    let mut status = MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() };
    match metric.container.map(str::to_owned) {
        Some(container) => {
            status.container_resource =
                Some(ContainerResourceMetricStatus { container, current, name });
        }
        None => status.resource = Some(ResourceMetricStatus { current, name }),
    }
    Ok((Recommendation { replicas: count, metric: description }, status))
}
