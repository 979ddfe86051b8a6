//! Tests for Endpoints and EndpointSlices.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::{super::endpoints::EndpointsController, Key, TestCluster, node};
use crate::{
    object::ZONE_LABEL,
    resources::{endpoint_slices, endpoints, nodes, pods, services},
};

/// Returns a ready pod with an address that is derived from `number`.
pub(super) fn backend(app: &str, number: usize) -> Value {
    let ports = json!([{ "name": "http", "containerPort": 8080 }]);
    json!({
        "metadata": { "name": format!("{app}-{number:04}"), "labels": { "app": app, "team": "shop" } },
        "spec": { "nodeName": "n", "containers": [{ "name": "c", "image": "i", "ports": ports }] },
        "status": {
            "phase": "Running", "podIP": format!("10.244.{}.{}", number / 200, 1 + number % 200),
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    })
}

pub(super) fn service(app: &str) -> Value {
    let ports = json!([{ "port": 80, "targetPort": "http" }]);
    json!({ "metadata": { "name": app }, "spec": { "selector": { "team": "shop", "app": app }, "ports": ports } })
}

fn cluster_with_backends(count: usize) -> (TestCluster, Key) {
    let mut cluster = TestCluster::new(vec![Box::new(EndpointsController)]);
    for number in 0..count {
        cluster.create(pods(), "default", backend("web", number));
    }
    let key = cluster.create(services(), "default", service("web"));
    cluster.run_until_idle();
    (cluster, key)
}

/// Runs the controller and returns the slices by name.
fn slices(cluster: &mut TestCluster) -> BTreeMap<String, Value> {
    cluster.run_until_idle();
    let slices = cluster.snapshot.all(endpoint_slices());
    slices.map(|slice| (slice.key.name.to_string(), slice.value())).collect()
}

fn legacy(cluster: &TestCluster, key: &Key) -> Value {
    cluster.snapshot.get(endpoints(), key).unwrap().value()
}

#[test]
fn replacing_a_pod_rewrites_one_slice_and_large_endpoints_are_truncated() {
    let (mut cluster, key) = cluster_with_backends(1001);
    let before = slices(&mut cluster);
    assert_eq!(before.len(), 11);
    let annotation = |cluster: &TestCluster| {
        legacy(cluster, &key)["metadata"]["annotations"]["endpoints.kubernetes.io/over-capacity"]
            .take()
    };
    assert_eq!(annotation(&cluster), "truncated");
    assert_eq!(items(&legacy(&cluster, &key)["subsets"][0], "addresses").count(), 1000);

    cluster.force_delete_pod(&Key::new("default", "web-0000"));
    cluster.create(pods(), "default", backend("web", 2000));
    let after = slices(&mut cluster);
    assert_eq!(after.iter().filter(|(name, slice)| before.get(*name) != Some(slice)).count(), 1);
    assert_eq!(after.values().flat_map(|slice| items(slice, "endpoints")).count(), 1001);

    cluster.force_delete_pod(&Key::new("default", "web-0001"));
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(1));
    cluster.run_until_idle();
    assert_eq!(annotation(&cluster), Value::Null);
}

#[test]
fn slices_follow_ports_zones_and_host_names() {
    let (mut cluster, key) = cluster_with_backends(1);
    let mut other = backend("web", 1);
    other["spec"]["containers"][0]["ports"][0]["containerPort"] = 9090.into();
    (other["spec"]["hostname"], other["spec"]["subdomain"]) = ("db-0".into(), "web".into());
    cluster.create(pods(), "default", other);
    let node = node(&mut cluster, "n", json!([]));
    cluster.run_until_idle();
    cluster.edit(nodes(), &node, |node| node["metadata"]["labels"][ZONE_LABEL] = "a".into());
    let summary = |cluster: &mut TestCluster| {
        let describe = |slice: &Value| {
            let endpoint = &slice["endpoints"][0];
            let count = items(slice, "endpoints").count();
            let (zone, host) = (text(endpoint, "zone"), text(endpoint, "hostname"));
            format!("{} {count} {zone} {host}", slice["ports"][0]["port"])
        };
        let mut lines: Vec<String> = slices(cluster).values().map(describe).collect();
        lines.sort();
        lines
    };
    assert_eq!(summary(&mut cluster), ["8080 1 a ", "9090 1 a db-0"]);
    assert_eq!(items(&legacy(&cluster, &key), "subsets").count(), 2);

    let before = slices(&mut cluster);
    cluster.edit(services(), &key, |service| service["spec"]["ports"][0]["targetPort"] = 81.into());
    assert_eq!(summary(&mut cluster), ["81 2 a "]);
    assert!(slices(&mut cluster).keys().all(|name| before.contains_key(name)), "a slice is reused");

    cluster.edit(services(), &key, |service| service["spec"]["selector"]["app"] = "none".into());
    assert_eq!(summary(&mut cluster), ["null 0  "]);
    cluster.edit(services(), &key, |service| service["spec"]["selector"] = json!({}));
    assert!(summary(&mut cluster).is_empty());
}

#[test]
fn headless_label_follows_the_cluster_ip_and_other_labels_are_copied() {
    const HEADLESS: &str = "service.kubernetes.io/headless";
    const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
    for (cluster_ip, expected) in [("None", json!("")), ("10.96.0.9", Value::Null)] {
        let mut cluster = TestCluster::new(vec![Box::new(EndpointsController)]);
        let mut service = service("web");
        service["spec"]["clusterIP"] = cluster_ip.into();
        service["metadata"]["labels"] = json!({ HEADLESS: "x", PROXY_NAME: "mesh" });
        let key = cluster.create(services(), "default", service);
        let slice = slices(&mut cluster).pop_first().unwrap().1;
        for object in [slice, legacy(&cluster, &key)] {
            let labels = &object["metadata"]["labels"];
            assert_eq!((&labels[HEADLESS], &labels[PROXY_NAME]), (&expected, &json!("mesh")));
        }
    }
}
