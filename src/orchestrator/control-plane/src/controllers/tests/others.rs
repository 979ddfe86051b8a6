//! Smaller controllers, each with what it is there for.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::meta::items;

use super::{
    super::{
        daemon_set::DaemonSets, garbage::Garbage, mirror::Mirror, nodes::Nodes, pods::Pods,
        replicas::Replicas, roles::Roles, stateful_set::StatefulSets,
    },
    Key, Memory, Scheduler, delete_set, finish, node, template,
};
use crate::{
    resources::{
        claims, daemon_sets, endpoint_slices, endpoints, jobs, kind, leases, nodes, pods,
        replica_sets, services, stateful_sets,
    },
    runtime::controller::Controller,
};

/// Everything that is said until all controllers are content.
fn told(memory: &mut Memory) -> String {
    let mut told = String::new();
    while let Some((_, plan)) = memory.decide(0) {
        told += &format!("{:?}", plan.happenings);
        plan.writes.into_iter().for_each(|write| _ = memory.write(write));
    }
    told
}

#[test]
fn claims_go_with_their_pod_or_their_set_if_it_says_so() {
    for (when_deleted, when_scaled, scaled, deleted) in [
        ("Retain", "Retain", 2, 2),
        ("Retain", "Delete", 1, 1),
        ("Delete", "Retain", 2, 0),
        ("Delete", "Delete", 1, 0),
    ] {
        let mut memory = Memory::new(vec![Box::new(StatefulSets), Box::new(Garbage)]);
        let claim = json!({ "metadata": { "name": "data" }, "spec": {} });
        let policy = json!({ "whenDeleted": when_deleted, "whenScaled": when_scaled });
        let key = memory.create(
            stateful_sets(),
            "default",
            json!({ "metadata": { "name": "s" }, "spec": {
            "replicas": 2, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
            "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": policy,
        } }),
        );
        assert!(
            told(&mut memory).contains("create Claim data-s-0 Pod s-0 in StatefulSet s success")
        );
        finish(&mut memory);
        memory.edit(stateful_sets(), &key, |set| set["spec"]["replicas"] = 1.into());
        assert!(told(&mut memory).contains("delete Pod s-1 in StatefulSet s successful"));
        finish(&mut memory);
        let count = |memory: &Memory| memory.world.all(claims()).count();
        assert_eq!(count(&memory), scaled, "{when_deleted} {when_scaled}, scaled");
        delete_set(&mut memory, stateful_sets(), "Background");
        finish(&mut memory);
        assert_eq!(count(&memory), deleted, "{when_deleted} {when_scaled}, deleted");
    }
}

/// The life of nodes, where every center answers.
fn nothing_is_lost() -> Box<dyn Controller> {
    Box::new(Nodes(Box::new(|_| false)))
}

/// A heartbeat of a node.
fn beat(memory: &mut Memory, name: &str) {
    let key = Key::new("kube-node-lease", name);
    if memory.world.get(leases(), &key).is_none() {
        memory.create(leases(), "kube-node-lease", json!({ "metadata": { "name": name } }));
    }
    let moment = memory.now.seconds;
    memory.edit(leases(), &key, |lease| lease["spec"]["renewTime"] = moment.into());
    memory.settle();
}

/// A pod that is bound to a node, with the patience that all pods are given.
fn guest(memory: &mut Memory, name: &str, node: &str) -> Key {
    let patience = ["not-ready", "unreachable"].map(|key| {
        let key = format!("node.kubernetes.io/{key}");
        json!({ "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 })
    });
    let spec = json!({ "nodeName": node, "containers": [], "tolerations": patience });
    memory.create(pods(), "default", json!({ "metadata": { "name": name }, "spec": spec }))
}

#[test]
fn neither_a_new_leader_nor_a_night_asleep_makes_a_node_dead() {
    let mut memory = Memory::new(vec![nothing_is_lost()]);
    let key = node(&mut memory, "a", json!([]));
    beat(&mut memory, "a");
    let is_silent = |memory: &Memory| {
        let node = memory.world.get(nodes(), &key).unwrap().value();
        items(&node, "spec.taints").any(|one| one["key"] == "node.kubernetes.io/unreachable")
    };
    // The wall clock has moved on, this process has not: the machine slept.
    memory.now.seconds += 8 * 3600;
    memory.restart();
    memory.settle();
    assert!(!is_silent(&memory));
    // Whoever leads now has seen the last heartbeat, too, and counts from there.
    memory.wait(Duration::from_secs(30));
    memory.restart();
    memory.settle();
    assert!(!is_silent(&memory));
    let pod = guest(&mut memory, "p", "a");
    memory.set_ready(&pod, true);
    let is_ready = |memory: &Memory| memory.world.get(pods(), &pod).unwrap().pod().is_ready;
    memory.settle();
    assert!(is_ready(&memory));
    memory.wait(Duration::from_secs(11));
    memory.settle();
    assert!(is_silent(&memory));
    assert!(!is_ready(&memory), "services do not wait until it is evicted");
}

#[test]
fn nobody_waits_for_the_nodes_of_a_lost_center() {
    let is_lost = Nodes(Box::new(|center| center == "lost"));
    let mut memory = Memory::new(vec![Box::new(is_lost)]);
    for name in ["lost", "well"] {
        node_in(&mut memory, name, name);
        guest(&mut memory, name, name);
    }
    let leaving = |memory: &Memory| {
        let all = memory.pods().into_iter().filter(|pod| pod.is_terminating);
        all.map(|pod| pod.key.name.to_string()).collect::<Vec<_>>()
    };
    memory.wait(Duration::from_secs(39));
    memory.settle();
    assert!(leaving(&memory).is_empty(), "heartbeats are lost now and then");
    memory.wait(Duration::from_secs(2));
    memory.settle();
    assert_eq!(leaving(&memory), ["lost"]);
    memory.wait(Duration::from_secs(301));
    memory.settle();
    assert_eq!(leaving(&memory), ["lost", "well"]);
}

/// A node in a center.
fn node_in(memory: &mut Memory, name: &str, center: &str) {
    let key = node(memory, name, json!([]));
    memory.edit(nodes(), &key, |node| {
        node["metadata"]["labels"]["topology.kubernetes.io/zone"] = center.into();
    });
    beat(memory, name);
}

#[test]
fn what_a_lost_center_ran_comes_back_by_priority_where_there_is_room() {
    let is_lost = Nodes(Box::new(|center| center == "lost"));
    let mut memory =
        Memory::new(vec![Box::new(is_lost), Box::new(Replicas::of_sets()), Box::new(Scheduler)]);
    for name in ["a", "b"] {
        node_in(&mut memory, name, "lost");
    }
    for (name, priority) in [("low", 0), ("high", 10)] {
        let mut template = template(0);
        template["metadata"]["labels"] = json!({ "app": name });
        template["spec"]["priority"] = priority.into();
        template["spec"]["containers"][0]["resources"] = json!({ "requests": { "cpu": "3" } });
        let selector = json!({ "matchLabels": { "app": name } });
        let spec = json!({ "replicas": 1, "selector": selector, "template": template });
        let set = json!({ "metadata": { "name": name }, "spec": spec });
        memory.create(replica_sets(), "default", set);
    }
    finish(&mut memory);
    node_in(&mut memory, "c", "well");
    memory.wait(Duration::from_secs(39));
    beat(&mut memory, "c");
    memory.wait(Duration::from_secs(2));
    memory.settle();
    let placed = |app: &str| {
        let all = memory.pods().into_iter().filter(|pod| !pod.is_terminating);
        all.filter(|pod| pod.label("app") == Some(app))
            .map(|pod| pod.pod().node.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!((placed("high"), placed("low")), (vec!["c".to_owned()], vec![String::new()]));
}

#[test]
fn pods_of_a_node_that_was_deleted_go_with_it() {
    let mut memory = Memory::new(vec![Box::new(Pods)]);
    for name in ["gone", "there"] {
        node(&mut memory, name, json!([]));
        guest(&mut memory, name, name);
    }
    memory.settle();
    memory.wait(Duration::from_secs(60));
    delete_set(&mut memory, nodes(), "Background");
    memory.settle();
    let left: Vec<String> = memory.pods().iter().map(|pod| pod.key.name.to_string()).collect();
    assert_eq!(left, ["there"]);
}

#[test]
fn pods_are_told_why_they_leave_a_node() {
    let mut memory = Memory::new(vec![nothing_is_lost(), Box::new(Scheduler)]);
    node(&mut memory, "a", json!([]));
    let pod = json!({ "metadata": { "name": "p" }, "spec": { "containers": [] } });
    memory.create(pods(), "default", pod);
    memory.settle();
    let taint = json!([{ "key": "ill", "effect": "NoExecute" }]);
    memory.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    assert!(told(&mut memory).contains("Marking for deletion Pod default/p"));
}

#[test]
fn an_update_replaces_one_numbered_pod_after_the_other_though_they_start_together() {
    let mut memory = Memory::new(vec![Box::new(StatefulSets)]);
    let spec = json!({
        "replicas": 3, "podManagementPolicy": "Parallel", "updateStrategy": { "type": "RollingUpdate" },
        "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
    });
    let set = json!({ "metadata": { "name": "s" }, "spec": spec });
    let key = memory.create(stateful_sets(), "default", set);
    finish(&mut memory);
    memory.edit(stateful_sets(), &key, |set| set["spec"]["template"] = template(1));
    for _ in 0..20 {
        memory.settle();
        let ready = super::ready(&memory);
        assert!(ready >= 2, "{ready} are left");
        let Some(pod) = memory.pods().into_iter().find(|pod| pod.is_terminating) else {
            let Some(new) = memory.pods().into_iter().find(|pod| !pod.pod().is_ready) else {
                break;
            };
            super::run(&mut memory, &new, true);
            continue;
        };
        memory.bury(&pod.key);
    }
    let image = |pod: &std::sync::Arc<crate::object::Object>| {
        pod.value()["spec"]["containers"][0]["image"].take()
    };
    assert!(memory.pods().iter().all(|pod| image(pod) == "image:1"));
}

#[test]
fn a_node_is_never_without_its_pod_where_new_ones_may_come_first() {
    let mut memory = Memory::new(vec![Box::new(DaemonSets), Box::new(Scheduler)]);
    for name in ["a", "b"] {
        node(&mut memory, name, json!([]));
    }
    let rolling = json!({ "maxSurge": 1, "maxUnavailable": 0 });
    let spec = json!({
        "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": rolling },
        "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
    });
    let set = json!({ "metadata": { "name": "s" }, "spec": spec });
    let key = memory.create(daemon_sets(), "default", set);
    finish(&mut memory);
    memory.edit(daemon_sets(), &key, |set| set["spec"]["template"] = template(1));
    for _ in 0..20 {
        memory.settle();
        assert!(super::ready(&memory) >= 2 && super::active(&memory).len() <= 3);
        let open =
            |pod: &std::sync::Arc<crate::object::Object>| pod.is_terminating || !pod.pod().is_ready;
        let Some(pod) = memory.pods().into_iter().find(open) else { break };
        if pod.is_terminating { memory.bury(&pod.key) } else { super::run(&mut memory, &pod, true) }
    }
    let images: Vec<Value> = memory
        .pods()
        .iter()
        .map(|pod| pod.value()["spec"]["containers"][0]["image"].take())
        .collect();
    assert_eq!(images, ["image:1", "image:1"]);
}

#[test]
fn fields_are_found_by_the_names_that_selectors_use() {
    let mut memory = Memory::new(Vec::new());
    let of = |memory: &mut Memory, status: Value| {
        let job = memory.create(
            jobs(),
            "default",
            json!({ "metadata": { "generateName": "j" }, "spec": {}, "status": status }),
        );
        memory.world.get(jobs(), &job).unwrap().field("status.successful").map(str::to_owned)
    };
    assert_eq!(of(&mut memory, json!({})).as_deref(), Some("0"));
}

#[test]
fn a_role_gathers_the_rules_of_others() {
    let mut memory = Memory::new(vec![Box::new(Roles)]);
    let roles = kind("rbac.authorization.k8s.io/v1", "ClusterRole");
    let rule = |name: &str| json!({ "verbs": ["get"], "apiGroups": [""], "resources": [name] });
    let selector = json!({ "matchLabels": { "to": "all" } });
    let all = memory.create(roles, "", json!({
        "metadata": { "name": "all" }, "aggregationRule": { "clusterRoleSelectors": [selector] }, "rules": [rule("old")],
    }));
    for (name, to) in [("a", "all"), ("b", "none"), ("c", "all")] {
        let meta = json!({ "name": name, "labels": { "to": to } });
        memory.create(roles, "", json!({ "metadata": meta, "rules": [rule(name)] }));
    }
    memory.settle();
    let found = memory.world.get(roles, &all).unwrap().value()["rules"].take();
    assert_eq!(found, json!([rule("a"), rule("c")]));
}

#[test]
fn endpoints_made_by_hand_are_in_slices_too() {
    let mut memory = Memory::new(vec![Box::new(Mirror)]);
    let key = memory.create(endpoints(), "default", json!({ "metadata": { "name": "db" }, "subsets": [{
        "addresses": [{ "ip": "192.0.2.1" }], "notReadyAddresses": [{ "ip": "192.0.2.2" }], "ports": [{ "port": 5432 }],
    }] }));
    let slices = |memory: &mut Memory| -> Vec<Value> {
        memory.settle();
        memory.world.all(endpoint_slices()).map(|slice| slice.value()).collect()
    };
    assert_eq!(slices(&mut memory).len(), 0, "there is no such service");
    memory.create(services(), "default", json!({ "metadata": { "name": "db" }, "spec": {} }));
    let found = slices(&mut memory);
    assert_eq!(found[0]["metadata"]["labels"]["kubernetes.io/service-name"], "db");
    assert_eq!(found[0]["ports"][0]["port"], 5432);
    let ready: Vec<_> =
        items(&found[0], "endpoints").map(|one| &one["conditions"]["ready"]).collect();
    assert_eq!(ready, [true, false]);
    memory.edit(endpoints(), &key, |one| one["subsets"] = json!([]));
    assert_eq!(slices(&mut memory).len(), 0);
}
