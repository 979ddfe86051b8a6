//! Tests for the Ingress controller.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::{
    ingress::{DEFAULT_CLASS_ANNOTATION, NODE_PORTS_ANNOTATION},
    meta::{items, text},
};

use super::{
    super::ingress::IngressController,
    misc::drain_events,
    workload_cost::{assert_flat, cost},
    workloads::get,
};
use crate::{
    object::Key,
    resources::{ingress_classes, ingresses, nodes},
    testing::TestCluster,
};

fn cluster() -> TestCluster {
    TestCluster::new(vec![Box::new(IngressController::default())])
}

fn node(cluster: &mut TestCluster, address: &str, ports: Option<&str>, ready: &str) {
    let annotations = ports.map_or(json!({}), |ports| json!({ NODE_PORTS_ANNOTATION: ports }));
    let status = json!({
        "addresses": [{ "type": "InternalIP", "address": address }],
        "conditions": [{ "type": "Ready", "status": ready }],
    });
    let metadata = json!({ "name": address, "annotations": annotations });
    cluster.create(nodes(), "", json!({ "metadata": metadata, "status": status }));
}

fn addresses(cluster: &mut TestCluster, key: &Key) -> Vec<String> {
    cluster.run_until_idle();
    let ingress = get(cluster, ingresses(), key);
    items(&ingress, "status.loadBalancer.ingress").map(|it| text(it, "ip").to_owned()).collect()
}

#[test]
fn class_appears_with_the_first_proxy_and_displaces_no_default() {
    for (other_is_default, expected) in [("false", json!("true")), ("true", Value::Null)] {
        let mut cluster = cluster();
        let annotations = json!({ DEFAULT_CLASS_ANNOTATION: other_is_default });
        let metadata = json!({ "name": "other", "annotations": annotations });
        let other = json!({ "metadata": metadata, "spec": { "controller": "a.test/b" } });
        cluster.create(ingress_classes(), "", other);
        node(&mut cluster, "192.0.2.1", None, "True");
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.count(ingress_classes()), 1);
        node(&mut cluster, "192.0.2.2", Some(""), "True");
        cluster.run_until_idle();
        let class = get(&cluster, ingress_classes(), &Key::new("", "tripod"));
        assert_eq!(class["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION], expected);
    }
}

#[test]
fn addresses_follow_listening_nodes_and_host_ownership() {
    let mut cluster = cluster();
    node(&mut cluster, "192.0.2.1", Some("80,443"), "True");
    node(&mut cluster, "192.0.2.2", Some(""), "True");
    node(&mut cluster, "192.0.2.3", Some("80,443"), "Unknown");
    let spec = json!({ "rules": [{ "host": "a.test" }] });
    let ingress = json!({ "metadata": { "name": "i" }, "spec": spec });
    let older = cluster.create(ingresses(), "z", ingress.clone());
    cluster.advance(Duration::from_secs(1));
    let newer = cluster.create(ingresses(), "a", ingress);
    assert!(drain_events(&mut cluster).contains("HostConflict"));
    cluster.restart();
    assert_eq!(addresses(&mut cluster, &older), ["192.0.2.1"]);
    assert!(addresses(&mut cluster, &newer).is_empty());
    cluster.edit(ingresses(), &older, |it| it["spec"]["ingressClassName"] = "other".into());
    assert!(addresses(&mut cluster, &older).is_empty());
    assert_eq!(addresses(&mut cluster, &newer), ["192.0.2.1"]);
}

#[test]
fn service_is_read_once_however_many_paths_name_it() {
    assert_flat(|paths| {
        let mut cluster = cluster();
        node(&mut cluster, "192.0.2.1", Some("80,443"), "True");
        cluster.run_until_idle();
        let path = |port| {
            let backend = json!({ "service": { "name": "a", "port": { "number": port } } });
            json!({ "path": "/", "pathType": "Prefix", "backend": backend })
        };
        let rule = json!({ "http": { "paths": (1..=paths).map(path).collect::<Value>() } });
        let ingress = json!({ "metadata": { "name": "a" }, "spec": { "rules": [rule] } });
        [cost(&mut cluster, |cluster| drop(cluster.create(ingresses(), "a", ingress)))]
    });
}
