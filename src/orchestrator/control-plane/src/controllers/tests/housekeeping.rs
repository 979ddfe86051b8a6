//! Tests for the controllers that serve every namespace: garbage collection, namespace deletion,
//! default objects, quota and expiry. Also checks cold starts and that their cost is flat.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{condition, items},
    time,
};

use super::{
    Key, ROOT_CA, TestCluster, converge, node, object_controllers,
    services::{backend, service},
    template,
};
use crate::{
    registry::ROOT_CA_CONFIG_MAP,
    resources::{
        config_maps, cron_jobs, daemon_sets, deployments, disruption_budgets, endpoint_slices,
        endpoints, events, jobs, kind, namespaces, nodes, pods, quotas, service_accounts, services,
        stateful_sets,
    },
    runtime::controller::{Controller, Write},
    settings::Settings,
    strategy::DeleteOptions,
};

fn all_controllers() -> Vec<Box<dyn Controller>> {
    object_controllers(&Settings::default(), "10.0.0.1:6443".parse().ok())
}

/// Returns a bootstrapped cluster with all controllers, the node `n` and the namespace `team`.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(all_controllers());
    node(&mut cluster, "n", json!([]));
    cluster.create(namespaces(), "", named("team"));
    cluster.run_until_idle();
    cluster
}

fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

fn value(cluster: &TestCluster, resource: &Resource, key: &Key) -> Value {
    cluster.snapshot.get(resource, key).map(|object| object.value()).unwrap_or_default()
}

fn delete(cluster: &mut TestCluster, resource: &Resource, key: &Key, policy: &str) {
    let options = DeleteOptions { grace_s: None, propagation: Some(policy.to_owned()) };
    let write = Write::delete_with(cluster.snapshot.get(resource, key).unwrap(), options);
    cluster.write(write).unwrap();
}

/// Adds a blocking owner reference from one ConfigMap to another.
fn add_owner(cluster: &mut TestCluster, dependent: &Key, owner: &Key) {
    let uid = value(cluster, config_maps(), owner)["metadata"]["uid"].take();
    let reference = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "name": *owner.name, "uid": uid, "blockOwnerDeletion": true,
    });
    cluster.edit(config_maps(), dependent, |object| {
        let owners: Value =
            items(object, "metadata.ownerReferences").chain([&reference]).cloned().collect();
        object["metadata"]["ownerReferences"] = owners;
    });
}

#[test]
fn foreground_deletion_ends_despite_a_dependency_cycle() {
    for (length, deleted) in [(1, 1), (2, 2), (3, 1), (3, 3)] {
        let mut cluster = cluster();
        let keys: Vec<Key> = (0..length)
            .map(|number| cluster.create(config_maps(), "team", named(&format!("c{number}"))))
            .collect();
        for number in 0..length {
            add_owner(&mut cluster, &keys[number], &keys[(number + 1) % length]);
        }
        for key in &keys[..deleted] {
            delete(&mut cluster, config_maps(), key, "Foreground");
        }
        cluster.run_until_idle();
        let remaining =
            keys.iter().filter(|key| cluster.snapshot.get(config_maps(), key).is_some());
        assert_eq!(remaining.count(), 0, "{deleted} of a cycle of {length} deleted");
    }
}

#[test]
fn reference_from_another_namespace_does_not_block_deletion() {
    let mut cluster = cluster();
    let owner = cluster.create(config_maps(), "default", named("owner"));
    let pinned = json!({ "metadata": { "name": "intruder", "finalizers": ["example.com/keep"] } });
    let intruder = cluster.create(config_maps(), "team", pinned);
    add_owner(&mut cluster, &intruder, &owner);
    delete(&mut cluster, config_maps(), &owner, "Foreground");
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(config_maps(), &owner).is_none());
}

#[test]
fn owner_is_resolved_by_group_and_kind() {
    let mut cluster = cluster();
    for (name, api_version, survives) in [("a", "v1", false), ("b", "serving.knative.dev/v1", true)]
    {
        let owners =
            json!([{ "apiVersion": api_version, "kind": "Service", "name": "s", "uid": "gone" }]);
        let object = json!({ "metadata": { "name": name, "ownerReferences": owners } });
        let key = cluster.create(config_maps(), "team", object);
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.get(config_maps(), &key).is_some(), survives, "{api_version}");
    }
}

#[test]
fn namespace_deletion_removes_pods_first_and_reports_what_remains() {
    let (mut cluster, team) = (cluster(), Key::new("", "team"));
    let pod = cluster.create(pods(), "team", backend("web", 0));
    let pinned = json!({ "metadata": { "name": "c", "finalizers": ["example.com/keep"] } });
    let config_map = cluster.create(config_maps(), "team", pinned);
    let neighbor = cluster.create(config_maps(), "team2", named("c"));
    delete(&mut cluster, namespaces(), &team, "Background");
    cluster.run_until_idle();
    assert!(!cluster.snapshot.get(config_maps(), &config_map).unwrap().is_terminating);
    cluster.force_delete_pod(&pod);
    cluster.run_until_idle();
    let namespace = value(&cluster, namespaces(), &team);
    assert_eq!(
        condition(&namespace, "NamespaceContentRemaining").unwrap()["message"],
        "Some resources are remaining: configmaps. has 1 resource instances"
    );
    cluster.edit(config_maps(), &config_map, |object| object["metadata"]["finalizers"] = json!([]));
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(namespaces(), &team).is_none());
    assert!(cluster.snapshot.get(config_maps(), &neighbor).is_some());
}

#[test]
fn root_ca_is_restored_from_the_cluster_and_never_from_another_namespace() {
    let (mut cluster, key) = (cluster(), Key::new("team", ROOT_CA_CONFIG_MAP));
    let forge = |object: &mut Value| object["data"]["ca.crt"] = "forged".into();
    let steps: [&dyn Fn(&mut TestCluster); 3] = [
        &|cluster| cluster.edit(config_maps(), &key, forge),
        &|cluster| {
            cluster.edit(config_maps(), &key, |object| {
                forge(object);
                object["immutable"] = true.into();
            });
        },
        &|cluster| {
            delete(cluster, config_maps(), &key, "Background");
            cluster.edit(config_maps(), &Key::new("default", ROOT_CA_CONFIG_MAP), forge);
        },
    ];
    for step in steps {
        step(&mut cluster);
        cluster.run_until_idle();
        assert_eq!(value(&cluster, config_maps(), &key)["data"], json!({ "ca.crt": ROOT_CA }));
    }
}

#[test]
fn default_roles_regain_missing_rules_unless_they_opt_out() {
    let roles = kind("rbac.authorization.k8s.io/v1", "ClusterRole");
    let custom = json!({ "verbs": ["get"], "apiGroups": ["x"], "resources": ["y"] });
    for (autoupdate, is_restored) in [("true", true), ("false", false)] {
        let (mut cluster, key) = (cluster(), Key::new("", "cluster-admin"));
        let default_count = items(&value(&cluster, roles, &key), "rules").count();
        cluster.edit(roles, &key, |role| {
            role["rules"] = json!([custom]);
            role["metadata"]["annotations"]["rbac.authorization.kubernetes.io/autoupdate"] =
                autoupdate.into();
        });
        cluster.restart();
        cluster.run_until_idle();
        let role = value(&cluster, roles, &key);
        assert_eq!(role["rules"][0], custom);
        assert_eq!(items(&role, "rules").count(), 1 + if is_restored { default_count } else { 0 });
    }
}

fn quota() -> Value {
    json!({ "metadata": { "name": "q" }, "spec": { "hard": { "pods": "999", "count/services": "999" } } })
}

#[test]
fn quota_usage_follows_changes_and_new_limits() {
    let mut cluster = cluster();
    let first = cluster.create(pods(), "team", backend("web", 0));
    let key = cluster.create(quotas(), "team", quota());
    let used = |cluster: &mut TestCluster| {
        cluster.run_until_idle();
        value(cluster, quotas(), &key)["status"]["used"].take()
    };
    assert_eq!(used(&mut cluster), json!({ "pods": "1", "count/services": "0" }));
    let second = cluster.create(pods(), "team", backend("web", 1));
    cluster.create(pods(), "default", backend("web", 2));
    cluster.create(services(), "team", service("web"));
    assert_eq!(used(&mut cluster), json!({ "pods": "2", "count/services": "1" }));
    cluster.finish_pod(&first, "Succeeded");
    assert_eq!(used(&mut cluster)["pods"], "1");
    cluster.force_delete_pod(&first);
    cluster.restart();
    assert_eq!(used(&mut cluster)["pods"], "1");
    cluster.force_delete_pod(&second);
    cluster.edit(quotas(), &key, |quota| {
        quota["spec"]["hard"] = json!({ "pods": "1", "configmaps": "9" })
    });
    assert_eq!(used(&mut cluster), json!({ "pods": "0", "configmaps": "1" }));
}

#[test]
fn event_expires_an_hour_after_its_last_write_whatever_time_it_claims() {
    let mut cluster = cluster();
    let event = |name: &str, last: &str| json!({ "metadata": { "name": name }, "involvedObject": {}, "lastTimestamp": last });
    let repeated =
        cluster.create(events(), "team", event("repeated", &time::format(cluster.now.seconds)));
    cluster.create(events(), "team", event("future", "9999-12-31T23:59:59Z"));
    let remaining_after = |cluster: &mut TestCluster, minutes: u64| {
        cluster.run_until_idle();
        cluster.advance(Duration::from_secs(60 * minutes));
        cluster.run_until_idle();
        cluster.snapshot.count(events())
    };
    assert_eq!(remaining_after(&mut cluster, 50), 2);
    let now = time::format(cluster.now.seconds);
    cluster.edit(events(), &repeated, |event| event["lastTimestamp"] = now.into());
    assert_eq!(remaining_after(&mut cluster, 20), 1);
    assert_eq!(remaining_after(&mut cluster, 41), 0);
}

#[test]
fn unscheduled_pod_with_a_finalizer_fails_when_it_is_deleted() {
    let mut cluster = cluster();
    let mut pod = template(0);
    pod["metadata"] = json!({ "name": "p", "finalizers": ["example.com/keep"] });
    let key = cluster.create(pods(), "team", pod);
    delete(&mut cluster, pods(), &key, "Background");
    cluster.run_until_idle();
    assert_eq!(value(&cluster, pods(), &key)["status"]["phase"], "Failed");
}

/// A new leader sees only the objects, not the changes that led to them.
#[test]
fn every_controller_catches_up_after_a_cold_start() {
    let mut cluster = TestCluster::new(all_controllers());
    let node = node(&mut cluster, "n", json!([]));
    let workload = |name: &str| {
        let mut pod = template(0);
        pod["metadata"]["labels"] = json!({ "app": name });
        json!({ "metadata": { "name": name }, "spec": { "selector": { "matchLabels": { "app": name } }, "template": pod } })
    };
    let mut job = json!({ "template": template(0) });
    job["template"]["spec"]["restartPolicy"] = "Never".into();
    let dangling = json!([{ "apiVersion": "v1", "kind": "Service", "name": "s", "uid": "gone" }]);
    let mut stranded = backend("stranded", 0);
    stranded["spec"]["nodeName"] = "deleted".into();
    for (resource, object) in [
        (deployments(), workload("deployment")),
        (stateful_sets(), workload("stateful")),
        (daemon_sets(), workload("daemon")),
        (jobs(), json!({ "metadata": { "name": "job" }, "spec": job })),
        (
            cron_jobs(),
            json!({ "metadata": { "name": "cron" }, "spec": { "schedule": "30 1 * * *", "jobTemplate": { "spec": job } } }),
        ),
        (
            disruption_budgets(),
            json!({ "metadata": { "name": "web" }, "spec": { "minAvailable": 0, "selector": { "matchLabels": { "app": "web" } } } }),
        ),
        (pods(), backend("web", 0)),
        (pods(), stranded),
        (services(), service("web")),
        (services(), json!({ "metadata": { "name": "manual" }, "spec": {} })),
        (
            endpoints(),
            json!({ "metadata": { "name": "manual" }, "subsets": [{ "addresses": [{ "ip": "192.0.2.1" }] }] }),
        ),
        (quotas(), quota()),
        (events(), json!({ "metadata": { "name": "old" }, "involvedObject": {} })),
        (config_maps(), json!({ "metadata": { "name": "garbage", "ownerReferences": dangling } })),
    ] {
        cluster.create(resource, "team", object);
    }
    cluster.create(namespaces(), "", named("team"));
    let doomed = cluster.create(namespaces(), "", named("doomed"));
    cluster.create(config_maps(), "doomed", named("c"));
    delete(&mut cluster, namespaces(), &doomed, "Background");

    cluster.restart();
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(2 * 3600));
    converge(&mut cluster);

    let in_team =
        |resource: &Resource, name: &str| value(&cluster, resource, &Key::new("team", name));
    let count = |resource: &Resource| cluster.snapshot.in_namespace(resource, "team").count();
    assert_eq!(in_team(deployments(), "deployment")["status"]["readyReplicas"], 1);
    assert_eq!(in_team(stateful_sets(), "stateful")["status"]["readyReplicas"], 1);
    assert_eq!(in_team(daemon_sets(), "daemon")["status"]["numberReady"], 1);
    assert_eq!(in_team(jobs(), "job")["status"]["active"], 1);
    assert_eq!(in_team(disruption_budgets(), "web")["status"]["currentHealthy"], 1);
    assert_eq!(in_team(quotas(), "q")["status"]["used"]["pods"], "6");
    assert_eq!([count(jobs()), count(endpoint_slices()), count(service_accounts())], [2, 2, 1]);
    assert_eq!([count(events()), count(config_maps())], [0, 1]);
    assert!(in_team(pods(), "stranded-0000").is_null());
    assert!(cluster.snapshot.get(namespaces(), &doomed).is_none());
    assert!(cluster.snapshot.get(services(), &Key::new("default", "kubernetes")).is_some());
    assert!(value(&cluster, nodes(), &node)["spec"]["podCIDR"].is_string());
}

/// Returns the work that each of several changes causes beside `size` Services, pods and Events.
fn work_per_change(size: usize) -> Vec<u64> {
    let mut cluster = cluster();
    cluster.create(quotas(), "team", quota());
    for number in 0..size {
        let app = format!("app{number}");
        cluster.create(services(), "team", service(&app));
        cluster.create(pods(), "team", backend(&app, number));
        cluster.create(
            events(),
            "team",
            json!({ "metadata": { "name": app }, "involvedObject": {} }),
        );
        cluster.run_until_idle();
    }
    // The garbage collector works in the order of UIDs, which must be the same at every size.
    cluster.reseed(1_000_000);
    let steps: [&dyn Fn(&mut TestCluster); 7] = [
        &|cluster| drop(cluster.create(services(), "team", service("web"))),
        &|cluster| drop(cluster.create(pods(), "team", backend("web", 0))),
        &|cluster| cluster.force_delete_pod(&Key::new("team", "web-0000")),
        &|cluster| delete(cluster, services(), &Key::new("team", "web"), "Foreground"),
        &|cluster| {
            cluster.edit(nodes(), &Key::new("", "n"), |node| {
                node["metadata"]["annotations"] = json!({ "a": "b" })
            })
        },
        &|cluster| drop(cluster.create(namespaces(), "", named("short-lived"))),
        &|cluster| delete(cluster, namespaces(), &Key::new("", "short-lived"), "Background"),
    ];
    let measure = |step: &dyn Fn(&mut TestCluster)| {
        let before = cluster.work();
        step(&mut cluster);
        cluster.run_until_idle();
        cluster.work() - before
    };
    steps.into_iter().map(measure).collect()
}

#[test]
fn work_per_change_does_not_grow_with_the_cluster() {
    assert_eq!(work_per_change(10), work_per_change(100));
}
