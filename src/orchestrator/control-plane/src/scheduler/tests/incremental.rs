//! Compares the incremental cluster state with one that is rebuilt from scratch.

use std::{collections::BTreeMap, sync::Arc};

use proptest::prelude::*;
use serde_json::{Value, json};
use tripod_kube_api::kinds::Resource;

use super::{REQUIRED, node, pod};
use crate::{
    object::{Key, Object, ZONE_LABEL},
    resources::{namespaces, nodes, pods},
    runtime::controller::Write,
    scheduler::{cluster::Cluster, pending::PendingPod, search::Search},
    strategy::Subresource,
    testing::TestCluster,
};

const NAMESPACES: [&str; 2] = ["x", "y"];

#[derive(Clone, Debug)]
enum Step {
    /// Sets or removes a node.
    Node(usize, Option<Value>),
    /// Places a pod on a node, which need not exist, and makes it terminating or not.
    Place(usize, Value, usize, bool),
    Remove(usize),
    /// Sets the `team` label of a namespace.
    Namespace(usize, bool),
}

/// Generates a pod that may also have a controller, soft rules or rules across namespaces.
fn any_pod() -> impl Strategy<Value = Value> {
    (pod(), 0..8_usize, 0..3_usize).prop_map(|(mut pod, extra, owner)| {
        let selector = json!({ "matchExpressions": [{ "key": "app", "operator": "In", "values": ["a", "c"] }] });
        let term = |namespaces: Value| {
            json!({ "labelSelector": selector, "topologyKey": "zone", "namespaceSelector": namespaces })
        };
        let team = json!({ "matchLabels": { "team": "true" } });
        let spec = &mut pod["spec"];
        match extra {
            0 => spec["affinity"]["podAntiAffinity"][REQUIRED] = json!([term(team)]),
            1 => {
                spec["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
                    json!([{ "weight": 7, "podAffinityTerm": term(json!({})) }]);
            }
            2 => {
                spec["topologySpreadConstraints"] = json!([{
                    "maxSkew": 1, "topologyKey": "name", "whenUnsatisfiable": "DoNotSchedule",
                    "labelSelector": selector, "nodeTaintsPolicy": "Honor", "minDomains": 2,
                }]);
            }
            _ => {}
        }
        if owner > 0 {
            pod["metadata"]["ownerReferences"] = json!([{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": owner.to_string(),
                "controller": true,
            }]);
        }
        pod
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..4_usize, prop::option::weighted(0.8, node())).prop_map(|(id, node)| Step::Node(id, node)),
        5 => (0..8_usize, any_pod(), 0..4_usize, prop::bool::weighted(0.2))
            .prop_map(|(id, pod, node, is_terminating)| Step::Place(id, pod, node, is_terminating)),
        1 => (0..8_usize).prop_map(Step::Remove),
        1 => (0..2_usize, any::<bool>()).prop_map(|(id, is_team)| Step::Namespace(id, is_team)),
    ]
}

/// Creates or replaces an object, keeping its UID.
fn put(store: &mut TestCluster, resource: &Resource, key: &Key, mut value: Value) -> Arc<Object> {
    value["metadata"]["name"] = (*key.name).into();
    match store.snapshot.get(resource, key).map(|old| old.value()) {
        None => drop(store.create(resource, &key.namespace, value)),
        Some(mut object) => {
            for field in ["labels", "ownerReferences"] {
                object["metadata"][field] = value["metadata"][field].take();
            }
            // Only the metadata of a pod can change.
            if resource.is(nodes()) {
                (object["spec"], object["status"]) = (value["spec"].take(), value["status"].take());
            }
            let (resource, subresource) = (resource.clone(), Subresource::All);
            store.write(Write::Update { resource, subresource, object }).unwrap();
        }
    }
    Arc::clone(store.snapshot.get(resource, key).unwrap())
}

/// Returns everything that the scheduler would conclude about `pod`.
fn verdict(cluster: &mut Cluster, pod: &PendingPod) -> String {
    let located = cluster.prepare(&pod.rules);
    let search = Search::new(cluster, pod, &located);
    let ranks: BTreeMap<_, _> = (cluster.nodes().map(|(node, _)| &node.name))
        .map(|name| (name, search.rank(cluster.node_id(name).unwrap())))
        .collect();
    let selected = search.select().map(|id| &cluster.node(id).name);
    let best = ranks.iter().filter(|(_, rank)| rank.is_some()).max_by_key(|(_, rank)| **rank);
    assert_eq!(selected, best.map(|(name, _)| *name), "the indexes must not hide a node");
    let counts: Vec<_> =
        located.iter().map(|rule| (cluster.counts(*rule), rule.domain_count)).collect();
    format!("{ranks:?} {counts:?} {} {:?}", search.diagnose(), cluster.lowest_priority())
}

fn pod_key(id: usize) -> Key {
    Key::new(NAMESPACES[id % 2], &format!("pod-{id}"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn incremental_state_equals_rebuilt_state(
        steps in prop::collection::vec(step(), 1..30), probes in prop::collection::vec(any_pod(), 4),
    ) {
        let (mut store, mut cluster) = (TestCluster::new(Vec::new()), Cluster::default());
        let probes: Vec<PendingPod> = (probes.into_iter().enumerate())
            .map(|(id, probe)| PendingPod::new(&put(&mut store, pods(), &pod_key(100 + id), probe)).unwrap())
            .collect();
        let (mut all_nodes, mut placed) = (BTreeMap::new(), BTreeMap::new());
        for step in steps {
            match step {
                Step::Node(id, value) => {
                    let name = format!("node-{id}");
                    let node = value.map(|mut value| {
                        let labels = &mut value["metadata"]["labels"];
                        labels["name"] = name.clone().into();
                        labels[ZONE_LABEL] = labels["disk"].clone();
                        put(&mut store, nodes(), &Key::new("", &name), value)
                    });
                    cluster.set_node(&name, node.as_ref());
                    all_nodes.insert(name, node);
                }
                Step::Place(id, value, node, is_terminating) => {
                    let mut pod = put(&mut store, pods(), &pod_key(id), value);
                    Arc::make_mut(&mut pod).is_terminating = is_terminating;
                    cluster.place(&pod, &format!("node-{node}"));
                    placed.insert(id, (pod, format!("node-{node}")));
                }
                Step::Remove(id) => {
                    cluster.remove(&pod_key(id));
                    placed.remove(&id);
                }
                Step::Namespace(id, is_team) => {
                    let key = Key::new("", NAMESPACES[id]);
                    let value = json!({ "metadata": { "labels": { "team": is_team.to_string() } } });
                    cluster.set_namespace(&key.name, Some(&put(&mut store, namespaces(), &key, value)));
                }
            }
            let mut rebuilt = Cluster::default();
            for namespace in store.snapshot.all(namespaces()) {
                rebuilt.set_namespace(&namespace.key.name, Some(namespace));
            }
            all_nodes.iter().for_each(|(name, node)| _ = rebuilt.set_node(name, node.as_ref()));
            placed.values().for_each(|(pod, node)| _ = rebuilt.place(pod, node));
            for probe in &probes {
                prop_assert_eq!(verdict(&mut cluster, probe), verdict(&mut rebuilt, probe));
            }
        }
        all_nodes.keys().for_each(|name| _ = cluster.set_node(name, None));
        placed.keys().for_each(|id| _ = cluster.remove(&pod_key(*id)));
        prop_assert!(cluster.is_empty(), "{:?}", cluster);
    }
}
