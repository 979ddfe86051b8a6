//! Computes the replica count that one resource metric asks for.
//!
//! Source: <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/>, "Algorithm
//! details". The messages are those of Kubernetes.

use std::{cmp::Ordering, collections::BTreeMap};

use k8s_openapi::{
    api::autoscaling::v2::{MetricTarget, MetricValueStatus},
    apimachinery::pkg::api::resource::Quantity as QuantityText,
};
use serde::Deserialize;
use tripod_kube_api::{quantity::Quantity, time, usage::Usage};

use crate::{
    object::{Object, Phase},
    usage::PodSample,
};

/// Seconds after a pod's start in which its CPU usage counts only if measured while it was ready.
const CPU_INITIALIZATION_PERIOD_S: i64 = 300;
/// A pod that became unready within this many seconds of its start has never been ready.
const INITIAL_READINESS_DELAY_S: i64 = 30;
/// Bound of all amounts in milli-units (a million TB), so that their sums and products fit.
const AMOUNT_MAX: i128 = 10_i128.pow(21);

/// The fields of a pod that matter here. Decoding whole pods in every sync would be too slow.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodFields {
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    resources: Resources,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    name: String,
    restart_policy: String,
    resources: Resources,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Resources {
    requests: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    start_time: Option<String>,
    conditions: Vec<Condition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    r#type: String,
    status: String,
    last_transition_time: Option<String>,
}

/// A pod of the target, and its usage if that is known.
#[derive(Debug)]
pub(super) struct Replica<'a> {
    pod: &'a Object,
    fields: PodFields,
    sample: Option<PodSample>,
}

/// A resource of whole pods, or of one of their containers, and its target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Metric<'a> {
    pub(super) resource: &'a str,
    pub(super) container: Option<&'a str>,
    pub(super) target: &'a MetricTarget,
}

/// How far usage may be below and above its target without a rescale, in thousandths.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    pub(super) down: i128,
    pub(super) up: i128,
}

/// Parses a quantity into milli-units.
pub(super) fn milli(text: &str) -> Option<i128> {
    Quantity::parse(text).map(|amount| amount.milli().max(0).into())
}

impl<'a> Replica<'a> {
    pub(super) fn new(pod: &'a Object, sample: Option<PodSample>) -> Self {
        Self { pod, fields: serde_json::from_slice(&pod.raw).unwrap_or_default(), sample }
    }

    /// Returns the usage in milli-units.
    fn usage(&self, metric: Metric<'_>) -> Option<i128> {
        let containers = &self.sample.as_ref()?.containers;
        let usage: Usage = match metric.container {
            Some(name) => *containers.get(name)?,
            None => containers.values().copied().sum(),
        };
        match metric.resource {
            "cpu" => Some(usage.cpu_nanocores.div_ceil(1_000_000).into()),
            "memory" => Some((i128::from(usage.memory_bytes) * 1000).min(AMOUNT_MAX)),
            _ => None,
        }
    }

    /// Returns the request in milli-units: that of the pod, or the sum over containers and sidecars.
    fn request(&self, metric: Metric<'_>) -> Result<i128, String> {
        let (spec, resource, pod) = (&self.fields.spec, metric.resource, &self.pod.key.name);
        let amount = |resources: &Resources| milli(resources.requests.get(resource)?);
        if let Some(whole) = amount(&spec.resources).filter(|_| metric.container.is_none()) {
            return Ok(whole);
        }
        let sidecars = spec.init_containers.iter().filter(|init| init.restart_policy == "Always");
        let counted = (spec.containers.iter().chain(sidecars))
            .filter(|container| metric.container.is_none_or(|name| container.name == name));
        let requests = counted.map(|Container { name, resources, .. }| {
            amount(resources).ok_or_else(|| {
                format!("missing request for {resource} in container {name} of Pod {pod}")
            })
        });
        requests.sum::<Result<i128, String>>().map(|sum| sum.min(AMOUNT_MAX))
    }

    /// Returns whether the pod's CPU usage may still be that of its startup.
    fn is_starting(&self, now: i64) -> bool {
        let status = &self.fields.status;
        let ready = status.conditions.iter().find(|condition| condition.r#type == "Ready");
        let started = status.start_time.as_deref().and_then(time::parse);
        let (Some(ready), Some(started), Some(sample)) = (ready, started, &self.sample) else {
            return true;
        };
        let since = ready.last_transition_time.as_deref().and_then(time::parse).unwrap_or(0);
        let is_unready = ready.status == "False";
        if now < started + CPU_INITIALIZATION_PERIOD_S {
            is_unready || i64::from(sample.timestamp_s) < since + i64::from(sample.window_ms / 1000)
        } else {
            is_unready && since < started + INITIAL_READINESS_DELAY_S
        }
    }
}

/// Sums over a group of pods, in milli-units.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    pods: i128,
    usage: i128,
    requests: i128,
}

impl Totals {
    fn plus(self, other: Self) -> Self {
        Self {
            pods: self.pods + other.pods,
            usage: self.usage + other.usage,
            requests: self.requests + other.requests,
        }
    }
}

/// Returns the totals of the pods that were measured, that are starting, and that have no sample.
fn group(metric: Metric<'_>, replicas: &[Replica<'_>], now: i64) -> Result<[Totals; 3], String> {
    if replicas.iter().all(|replica| replica.usage(metric).is_none()) {
        return Err(format!(
            "unable to get metrics for resource {}: no metrics returned from resource metrics API",
            metric.resource
        ));
    }
    let [mut measured, mut starting, mut missing] = [Totals::default(); 3];
    for replica in replicas {
        let phase = replica.pod.pod().phase;
        if replica.pod.is_terminating || phase == Phase::Failed {
            continue;
        }
        let (totals, usage) = match replica.usage(metric) {
            _ if phase == Phase::Pending => (&mut starting, 0),
            None => (&mut missing, 0),
            Some(_) if metric.resource == "cpu" && replica.is_starting(now) => (&mut starting, 0),
            Some(usage) => (&mut measured, usage),
        };
        let needs_request = metric.target.average_value.is_none();
        let requests = if needs_request { replica.request(metric)? } else { 0 };
        *totals = totals.plus(Totals { pods: 1, usage, requests });
    }
    if measured.pods == 0 {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }
    Ok([measured, starting, missing])
}

/// Returns the replica count that `metric` asks for, and its current value. `now` is in Unix
/// seconds.
///
/// # Errors
/// Returns the cause if no pod has usable metrics, or if a utilization target lacks a request.
pub(super) fn propose(
    metric: Metric<'_>,
    replicas: &[Replica<'_>],
    current: i32,
    tolerance: Tolerance,
    now: i64,
) -> Result<(i32, MetricValueStatus), String> {
    let average_target = metric.target.average_value.as_ref().and_then(|value| milli(&value.0));
    let is_utilization = average_target.is_none();
    let target = average_target.or(metric.target.average_utilization.map(i128::from));
    let target = target.filter(|target| *target > 0).ok_or("the metric has no valid target")?;
    let [measured, starting, mut missing] = group(metric, replicas, now)?;
    if is_utilization && measured.requests == 0 {
        return Err("no metrics returned matched known pods".to_owned());
    }
    let level = |totals: Totals| {
        if is_utilization {
            totals.usage * 100 / totals.requests
        } else {
            totals.usage / totals.pods
        }
    };
    // Pods without usable metrics are assumed to argue against the change.
    let direction = level(measured).cmp(&target);
    let assumed = match direction {
        Ordering::Greater => measured.plus(starting).plus(missing),
        Ordering::Equal => measured,
        Ordering::Less => {
            let full = || missing.requests.saturating_mul(target.max(100)) / 100;
            let usage = if is_utilization { full() } else { missing.pods * target };
            missing.usage = usage.min(AMOUNT_MAX * missing.pods);
            measured.plus(missing)
        }
    };
    let assumed_level = level(assumed);
    let bound = |thousandths: i128| target.saturating_mul(thousandths);
    let tolerated = bound(1000 - tolerance.down)..=bound(1000 + tolerance.up);
    let count = assumed_level.saturating_mul(assumed.pods).saturating_add(target - 1) / target;
    let count = i32::try_from(count).unwrap_or(i32::MAX);
    let is_reversed = assumed.pods > measured.pods
        && (assumed_level.cmp(&target) != direction || count.cmp(&current) == direction.reverse());
    let is_kept = is_reversed || tolerated.contains(&assumed_level.saturating_mul(1000));
    let average = Quantity::canonical(&format!("{}m", measured.usage / measured.pods));
    let value = MetricValueStatus {
        average_utilization: is_utilization.then(|| level(measured).try_into().unwrap_or(i32::MAX)),
        average_value: average.map(QuantityText),
        value: None,
    };
    Ok((if is_kept { current } else { count }, value))
}
