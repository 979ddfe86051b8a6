//! Tests for the load balancer controller.

use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    load_balancer::{Mode, NODE_POOL_ANNOTATION, POOLS_ANNOTATION, Pool},
    meta::{items, text},
};

use super::{super::load_balancer::LoadBalancerController, misc::drain_events, workloads::get};
use crate::{
    object::Key,
    resources::{leases, nodes, services},
    runtime::controller::Write,
    testing::TestCluster,
};

/// Returns a cluster in which `north` has 192.0.2.0 to 3, and `south` 198.51.100.1 to 200.
fn cluster() -> TestCluster {
    let pool = |center: &str, first: [u8; 4], last: [u8; 4]| Pool {
        center: center.to_owned(),
        mode: Mode::L2,
        ranges: vec![(Ipv4Addr::from(first), Ipv4Addr::from(last))],
    };
    TestCluster::new(vec![Box::new(LoadBalancerController::new(vec![
        pool("north", [192, 0, 2, 0], [192, 0, 2, 3]),
        pool("south", [198, 51, 100, 1], [198, 51, 100, 200]),
    ]))])
}

fn add(cluster: &mut TestCluster, name: &str, mut service: Value) -> Key {
    service["metadata"]["name"] = name.into();
    service["spec"]["type"] = "LoadBalancer".into();
    cluster.advance(Duration::from_secs(1));
    cluster.create(services(), "ns", service)
}

fn with_status(ip: &str) -> Value {
    json!({ "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } } })
}

fn addresses(cluster: &mut TestCluster, key: &Key) -> Vec<String> {
    cluster.run_until_idle();
    let service = get(cluster, services(), key);
    items(&service, "status.loadBalancer.ingress").map(|it| text(it, "ip").to_owned()).collect()
}

#[test]
fn exhaustion_is_reported_and_ends_when_an_address_is_freed() {
    let mut cluster = cluster();
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| add(&mut cluster, name, json!({})));
    assert!(drain_events(&mut cluster).contains("the pool of north is exhausted"));
    assert_eq!(addresses(&mut cluster, &a), ["192.0.2.1", "198.51.100.1"]);
    assert_eq!(addresses(&mut cluster, &d), ["198.51.100.4"]);
    let deleted = cluster.snapshot.get(services(), &b).unwrap().clone();
    cluster.write(Write::delete(&deleted)).unwrap();
    assert_eq!(addresses(&mut cluster, &d), ["192.0.2.2", "198.51.100.4"]);
    cluster.edit(services(), &a, |it| {
        it["metadata"]["annotations"][POOLS_ANNOTATION] = "south".into()
    });
    assert_eq!(addresses(&mut cluster, &a), ["198.51.100.1"]);
    // A new leader moves nothing to the lower addresses that are now free.
    cluster.restart();
    assert_eq!(addresses(&mut cluster, &c), ["192.0.2.3", "198.51.100.3"]);
}

#[test]
fn writes_in_flight_never_share_an_address() {
    let mut cluster = cluster();
    let keys: Vec<Key> = (0..20).map(|n| add(&mut cluster, &format!("s{n}"), json!({}))).collect();
    // Every key is planned twice, as after a timeout, before any write arrives.
    let plans = (0..40).filter_map(|choice| cluster.reconcile_next(choice));
    let writes: Vec<Write> = plans.flat_map(|(_, plan)| plan.writes).collect();
    let mut all = Vec::new();
    writes.into_iter().rev().for_each(|write| _ = cluster.write(write));
    for key in &keys {
        let service = get(&cluster, services(), key);
        all.extend(items(&service, "status.loadBalancer.ingress").map(|it| it["ip"].to_string()));
    }
    assert_eq!((all.len(), BTreeSet::from_iter(&all).len()), (23, 23));
}

#[test]
fn requested_address_is_honored_and_a_bad_request_changes_nothing() {
    let mut cluster = cluster();
    let a = add(&mut cluster, "a", json!({}));
    let b = add(&mut cluster, "b", json!({ "spec": { "loadBalancerIP": "192.0.2.1" } }));
    assert_eq!(addresses(&mut cluster, &b), ["192.0.2.1", "198.51.100.2"]);
    let request = |ip: &str| json!({ "spec": { "loadBalancerIP": ip } });
    for (change, cause) in [
        (request("203.0.113.1"), "is in none of the Service's pools"),
        (json!({ "metadata": { "annotations": { POOLS_ANNOTATION: "west" } } }), "has no pool"),
        (request("192.0.2.1"), "192.0.2.1 is in use"),
    ] {
        cluster.edit(services(), &a, |it| {
            it["metadata"]["annotations"] = change["metadata"]["annotations"].clone();
            it["spec"]["loadBalancerIP"] = change["spec"]["loadBalancerIP"].clone();
        });
        assert!(drain_events(&mut cluster).contains(cause), "{cause}");
        assert_eq!(addresses(&mut cluster, &a), ["192.0.2.2", "198.51.100.1"]);
    }
    cluster.edit(services(), &b, |it| it["spec"]["loadBalancerIP"] = "192.0.2.3".into());
    assert_eq!(addresses(&mut cluster, &a), ["192.0.2.1", "198.51.100.1"]);
}

#[test]
fn service_of_another_type_reserves_no_address() {
    let mut cluster = cluster();
    let spec = json!({ "type": "ClusterIP", "loadBalancerIP": "192.0.2.1" });
    cluster.create(services(), "ns", json!({ "metadata": { "name": "other" }, "spec": spec }));
    let service = add(&mut cluster, "a", json!({}));
    assert_eq!(addresses(&mut cluster, &service), ["192.0.2.1", "198.51.100.1"]);
}

#[test]
fn addresses_of_machines_and_other_services_are_skipped() {
    let mut cluster = cluster();
    let status = json!({ "addresses": [{ "type": "InternalIP", "address": "192.0.2.1" }] });
    let metadata = json!({ "name": "n", "labels": { "topology.kubernetes.io/zone": "south" } });
    let node = cluster.create(nodes(), "", json!({ "metadata": metadata, "status": status }));
    let annotations = json!({ "tripod.io/address": "192.0.2.2:6443" });
    let lease = json!({ "metadata": { "name": "apiserver-m", "annotations": annotations } });
    cluster.create(leases(), "kube-system", lease);
    let mut foreign = with_status("198.51.100.1");
    foreign["spec"] = json!({ "loadBalancerClass": "a.test/b", "externalIPs": ["198.51.100.2"] });
    let foreign = add(&mut cluster, "foreign", foreign);
    let duplicate = add(&mut cluster, "duplicate", with_status("198.51.100.1"));
    assert!(drain_events(&mut cluster).contains("AddressInPool"));
    assert_eq!(addresses(&mut cluster, &duplicate), ["192.0.2.3", "198.51.100.3"]);
    assert_eq!(addresses(&mut cluster, &foreign), ["198.51.100.1"]);
    let node = get(&cluster, nodes(), &node);
    let pool = node["metadata"]["annotations"][NODE_POOL_ANNOTATION].as_str().unwrap();
    assert_eq!(serde_json::from_str::<Pool>(pool).unwrap().center, "south");
}

#[test]
fn without_pools_services_are_left_to_another_controller() {
    let mut cluster = TestCluster::new(vec![Box::new(LoadBalancerController::default())]);
    let metadata = json!({ "name": "n", "annotations": { NODE_POOL_ANNOTATION: "{}" } });
    let node = cluster.create(nodes(), "", json!({ "metadata": metadata }));
    let service = add(&mut cluster, "a", with_status("192.0.2.1"));
    assert_eq!(addresses(&mut cluster, &service), ["192.0.2.1"]);
    assert!(
        get(&cluster, nodes(), &node)["metadata"]["annotations"][NODE_POOL_ANNOTATION].is_null()
    );
}

#[test]
fn cost_of_a_new_service_does_not_depend_on_the_others() {
    let work = |others: usize| {
        let mut cluster = cluster();
        (0..others).for_each(|n| _ = add(&mut cluster, &format!("s{n}"), json!({})));
        cluster.run_until_idle();
        let before = cluster.work();
        add(&mut cluster, "new", json!({}));
        cluster.run_until_idle();
        cluster.work() - before
    };
    assert_eq!(work(10), work(100));
}
