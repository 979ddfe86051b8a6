//! Tests for HorizontalPodAutoscalers with metrics.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{condition, text},
    time,
    usage::{Usage, UsageReport},
};

use super::{
    super::autoscaler::HpaController,
    misc::drain_events,
    template,
    workloads::{create, get, wait},
};
use crate::{
    object::Key,
    resources::{autoscalers, deployments, pods},
    runtime::controller::Write,
    testing::TestCluster,
    usage::UsageStore,
};

/// A Deployment whose pods the test creates, each with requests of 100 millicores and 100 MiB.
struct Test {
    cluster: TestCluster,
    usage: UsageStore,
    target: Key,
    hpa: Key,
}

fn cpu_target(percent: i32) -> Value {
    let target = json!({ "type": "Utilization", "averageUtilization": percent });
    json!({ "type": "Resource", "resource": { "name": "cpu", "target": target } })
}

fn immediate() -> Value {
    json!({ "scaleDown": { "stabilizationWindowSeconds": 0 } })
}

impl Test {
    fn new(replicas: usize, metrics: &Value, behavior: &Value) -> Self {
        let usage = UsageStore::default();
        let mut cluster = TestCluster::new(vec![Box::new(HpaController::new(usage.clone()))]);
        let target = create(&mut cluster, deployments(), json!({ "replicas": replicas }));
        let reference = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "w" });
        let mut spec =
            json!({ "scaleTargetRef": reference, "maxReplicas": 20, "metrics": metrics });
        if behavior.is_object() {
            spec["behavior"] = behavior.clone();
        }
        let hpa = json!({ "metadata": { "name": "h" }, "spec": spec });
        let hpa = cluster.create(autoscalers(), "default", hpa);
        Self { cluster, usage, target, hpa }
    }

    /// Reports the millicores of each pod, or nothing for a negative number. Each uses 50 MiB.
    /// Missing pods are created as ready since the epoch.
    fn report_from(&mut self, node: &str, millicores: &[i64]) {
        let mut all = BTreeMap::new();
        for (index, amount) in millicores.iter().enumerate() {
            let key = Key::new("default", &format!("p{index}"));
            if self.cluster.snapshot.get(pods(), &key).is_none() {
                let mut pod = template(0);
                pod["metadata"]["name"] = (&*key.name).into();
                pod["spec"]["nodeName"] = "n".into();
                pod["spec"]["containers"][0]["resources"] =
                    json!({ "requests": { "cpu": "100m", "memory": "100Mi" } });
                self.cluster.create(pods(), "default", pod);
                self.set_ready_since(index, 0);
            }
            let Ok(amount) = u64::try_from(*amount) else { continue };
            let usage = Usage {
                cpu_total_ns: 0,
                cpu_nanocores: amount * 1_000_000,
                memory_bytes: 50 << 20,
            };
            let uid = self.cluster.snapshot.get(pods(), &key).unwrap().uid.to_string();
            all.insert(uid, [("c".to_owned(), usage)].into());
        }
        let now = self.cluster.now.seconds;
        let timestamp_s = now.try_into().unwrap();
        let report =
            UsageReport { timestamp_s, window_ms: 5000, node: Usage::default(), pods: all };
        self.usage.insert(node, &serde_json::to_vec(&report).unwrap(), now);
    }

    fn set_ready_since(&mut self, index: usize, since: i64) {
        let key = Key::new("default", &format!("p{index}"));
        let object = self.cluster.snapshot.get(pods(), &key).unwrap().clone();
        let (mut pod, since) = (object.value(), time::format(since));
        let ready = json!({ "type": "Ready", "status": "True", "lastTransitionTime": since });
        pod["status"] = json!({ "phase": "Running", "startTime": since, "conditions": [ready] });
        self.cluster.write(Write::status(&object, pod)).unwrap();
    }

    /// Keeps up a load for a multiple of five seconds, and returns the target's size.
    fn run(&mut self, seconds: u64, millicores: &[i64]) -> i64 {
        for _ in 0..seconds / 5 {
            self.report_from("n", millicores);
            wait(&mut self.cluster, 5);
        }
        get(&self.cluster, deployments(), &self.target)["spec"]["replicas"].as_i64().unwrap()
    }

    fn hpa(&self) -> Value {
        get(&self.cluster, autoscalers(), &self.hpa)
    }

    fn reason(&self, type_: &str) -> String {
        text(condition(&self.hpa(), type_).unwrap(), "reason").to_owned()
    }
}

#[test]
fn replica_count_follows_the_ratio_and_distrusts_missing_metrics() {
    let cases: [(&str, &[i64], i64); 8] = [
        ("twice the target", &[100, 100], 4),
        ("rounded up", &[60, 60, 60], 4),
        ("within the tolerance above", &[55, 55], 2),
        ("within the tolerance below", &[45; 10], 10),
        ("half the target", &[25; 4], 2),
        ("a missing pod counts as idle when scaling up", &[150, 100, -1], 5),
        ("which may reverse the decision", &[80, -1, -1], 3),
        ("and as fully used when scaling down", &[0, 0, 0, -1], 2),
    ];
    for (name, load, expected) in cases {
        let mut test = Test::new(load.len(), &json!([cpu_target(50)]), &immediate());
        assert_eq!(test.run(5, load), expected, "{name}");
    }
}

#[test]
fn reports_metrics_conditions_and_the_reason_for_a_rescale() {
    let mut test = Test::new(1, &json!([cpu_target(50)]), &Value::Null);
    test.report_from("n", &[900]);
    let events = drain_events(&mut test.cluster);
    let reason =
        "New size: 4; reason: cpu resource utilization (percentage of request) above target";
    assert_eq!(events.matches(reason).count(), 1, "{events}");
    let current = json!({ "averageUtilization": 900, "averageValue": "900m" });
    assert_eq!(test.hpa()["status"]["currentMetrics"][0]["resource"]["current"], current);
    let reasons =
        ["AbleToScale", "ScalingActive", "ScalingLimited"].map(|type_| test.reason(type_));
    assert_eq!(reasons, ["SucceededRescale", "ValidMetricFound", "ScaleUpLimit"]);
    assert_eq!(test.run(10, &[900; 4]), 4, "rescales are 15 s apart");
    assert_eq!(test.run(5, &[900; 4]), 8);
    assert_eq!((test.run(60, &[900; 4]), &*test.reason("ScalingLimited")), (20, "TooManyReplicas"));
}

#[test]
fn scales_down_only_after_the_stabilization_window() {
    let mut test = Test::new(4, &json!([cpu_target(50)]), &Value::Null);
    assert_eq!(test.run(200, &[0; 4]), 4, "a new leader knows no earlier recommendation");
    assert_eq!(test.run(5, &[50; 4]), 4);
    assert_eq!((test.run(295, &[0; 4]), &*test.reason("AbleToScale")), (4, "ScaleDownStabilized"));
    assert_eq!((test.run(5, &[0; 4]), &*test.reason("ScalingLimited")), (1, "TooFewReplicas"));
}

#[test]
fn policies_limit_the_change_in_each_period() {
    let policies = json!([
        { "type": "Pods", "value": 1, "periodSeconds": 60 },
        { "type": "Percent", "value": 25, "periodSeconds": 60 },
    ]);
    for (direction, select, load, expected) in [
        ("scaleUp", "Max", 500, [13, 13, 17]),
        ("scaleUp", "Min", 500, [11, 11, 12]),
        ("scaleUp", "Disabled", 500, [10; 3]),
        ("scaleDown", "Max", 0, [7, 7, 5]),
        ("scaleDown", "Min", 0, [9, 9, 8]),
    ] {
        let rules = json!({ "policies": policies, "selectPolicy": select, "stabilizationWindowSeconds": 0 });
        let mut test = Test::new(10, &json!([cpu_target(50)]), &json!({ direction: rules }));
        let sizes = [5, 55, 5].map(|seconds| test.run(seconds, &[load; 10]));
        assert_eq!(sizes, expected, "{direction} {select}");
    }
}

#[test]
fn scale_up_window_and_tolerance_are_configurable() {
    let behavior = json!({ "scaleUp": { "stabilizationWindowSeconds": 30, "tolerance": "10m" } });
    let mut test = Test::new(2, &json!([cpu_target(50)]), &behavior);
    assert_eq!((test.run(30, &[52; 2]), &*test.reason("AbleToScale")), (2, "ScaleUpStabilized"));
    assert_eq!(test.run(5, &[52; 2]), 3);
}

#[test]
fn largest_recommendation_wins_and_a_failed_metric_blocks_only_scaling_down() {
    let target = json!({ "type": "AverageValue", "averageValue": "20Mi" });
    let source = json!({ "name": "memory", "container": "c", "target": target });
    let memory = json!({ "type": "ContainerResource", "containerResource": source });
    let mut test = Test::new(2, &json!([cpu_target(50), memory]), &immediate());
    assert_eq!(test.run(5, &[0; 2]), 5);

    let source = json!({ "metric": { "name": "queue" }, "target": target });
    let external = json!({ "type": "External", "external": source });
    let mut test = Test::new(2, &json!([external, cpu_target(50)]), &immediate());
    assert_eq!(
        (test.run(5, &[0; 2]), &*test.reason("ScalingActive")),
        (2, "FailedGetExternalMetric")
    );
    assert_eq!(test.run(5, &[100; 2]), 4);
}

#[test]
fn ignores_startup_load_other_nodes_and_expired_reports() {
    let mut test = Test::new(2, &json!([cpu_target(50)]), &immediate());
    test.report_from("impostor", &[900; 2]);
    assert_eq!(drain_events(&mut test.cluster).matches("FailedGetResourceMetric").count(), 1);
    test.set_ready_since(1, test.cluster.now.seconds);
    assert_eq!((test.run(5, &[50, 900]), &*test.reason("ScalingActive")), (2, "ValidMetricFound"));
    wait(&mut test.cluster, 30);
    assert_eq!(test.reason("ScalingActive"), "FailedGetResourceMetric");
}

#[test]
fn fluctuating_usage_is_stored_at_most_every_15_seconds() {
    let mut test = Test::new(2, &json!([cpu_target(50)]), &Value::Null);
    let stored = [50, 51, 52, 53].map(|load| {
        test.run(5, &[load; 2]);
        test.hpa()["status"]["currentMetrics"][0]["resource"]["current"]["averageUtilization"]
            .take()
    });
    assert_eq!(stored, [50, 50, 50, 53]);
}

#[test]
fn two_autoscalers_do_not_fight_over_one_target() {
    let mut test = Test::new(2, &json!([cpu_target(50)]), &immediate());
    let second = json!({ "metadata": { "name": "second" }, "spec": test.hpa()["spec"] });
    test.cluster.create(autoscalers(), "default", second);
    assert_eq!((test.run(5, &[900; 2]), &*test.reason("ScalingActive")), (2, "AmbiguousSelector"));
}
