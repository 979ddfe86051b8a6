//! Tests gang scheduling.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    REQUIRED,
    fixture::{Fixture, HOSTNAME, app_pod, with_controller},
};
use crate::{object::Key, resources::pods};

/// Returns a member that needs a whole node.
fn member(group: &str, min: &str) -> Value {
    let mut pod = with_controller(app_pod(group, "1"), group);
    pod["metadata"]["labels"]["scheduling.x-k8s.io/pod-group"] = group.into();
    pod["metadata"]["labels"]["pod-group.scheduling.sigs.k8s.io/min-available"] = min.into();
    pod
}

fn revisions(fixture: &Fixture, keys: &[Key]) -> usize {
    let revision = |key| fixture.cluster.snapshot.get(pods(), key).unwrap().revision;
    keys.iter().map(revision).collect::<BTreeSet<_>>().len()
}

#[test]
fn a_group_waits_for_its_members_and_for_room_without_holding_any() {
    let mut fixture = Fixture::new(2);
    let mut keys = fixture.run(2, &member("g", "3"));
    assert_eq!(fixture.message(&keys[0]), "pod group g is waiting for 3 schedulable members");
    keys.extend(fixture.run(1, &member("g", "3")));
    let message = "pod group g needs 3 pods bound together, but only 2 fit: 0/2 nodes are \
                   available: 2 Insufficient cpu.";
    assert!(
        keys.iter().all(|key| fixture.message(key) == message),
        "{}",
        fixture.message(&keys[0])
    );
    let other = fixture.run(1, &app_pod("other", "1"));
    assert_eq!(fixture.nodes_of(&other).len(), 1);
    fixture.add_node("extra", "z0");
    fixture.cluster.run_until_idle();
    assert!(fixture.nodes_of(&keys).is_empty());
    fixture.cluster.force_delete_pod(&other[0]);
    fixture.cluster.run_until_idle();
    assert_eq!((fixture.nodes_of(&keys).len(), revisions(&fixture, &keys)), (3, 1));
}

#[test]
fn interleaved_groups_do_not_deadlock() {
    let mut fixture = Fixture::new(4);
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        first.extend(fixture.run(1, &member("first", "3")));
        second.extend(fixture.run(1, &member("second", "3")));
    }
    assert_eq!((fixture.nodes_of(&first).len(), fixture.nodes_of(&second).len()), (3, 0));
    first.iter().for_each(|key| fixture.cluster.finish_pod(key, "Succeeded"));
    fixture.cluster.run_until_idle();
    assert_eq!((fixture.nodes_of(&second).len(), revisions(&fixture, &second)), (3, 1));
}

#[test]
fn members_beyond_the_minimum_and_replacements_are_bound_alone() {
    let mut fixture = Fixture::new(3);
    let mut keys = fixture.run(4, &member("g", "3"));
    assert_eq!(fixture.nodes_of(&keys).len(), 3);
    keys.sort_by_key(|key| fixture.nodes_of(std::slice::from_ref(key)).is_empty());
    assert!(fixture.message(&keys[3]).starts_with("0/3 nodes are available"));
    fixture.cluster.finish_pod(&keys[0], "Failed");
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.nodes_of(&keys[3..]).len(), 1);
    // Finished members of the same Job count, also for a new leader.
    fixture.cluster.finish_pod(&keys[1], "Succeeded");
    fixture.cluster.finish_pod(&keys[2], "Succeeded");
    fixture.cluster.finish_pod(&keys[3], "Failed");
    fixture.cluster.restart();
    let replacement = fixture.run(1, &member("g", "3"));
    assert_eq!(fixture.nodes_of(&replacement).len(), 1);
    fixture.cluster.finish_pod(&replacement[0], "Succeeded");
    let next_run = fixture.run(1, &with_controller(member("g", "3"), "next"));
    assert!(fixture.nodes_of(&next_run).is_empty());
}

#[test]
fn a_member_deleted_before_the_write_cancels_the_binding() {
    let mut fixture = Fixture::new(3);
    let keys = fixture.add_pods("default", 3, &member("g", "3"));
    fixture.cluster.reconcile_next(0);
    assert_eq!(fixture.scheduler.borrow().bindings.len(), 1);
    fixture.cluster.force_delete_pod(&keys[1]);
    let others = fixture.run(3, &app_pod("other", "1"));
    assert!(fixture.nodes_of(&[keys[0].clone(), keys[2].clone()]).is_empty());
    assert_eq!(fixture.nodes_of(&others).len(), 3);
}

#[test]
fn a_member_may_have_affinity_to_a_later_one() {
    let mut fixture = Fixture::new(3);
    let mut follower = member("g", "2");
    follower["metadata"]["labels"]["app"] = "follower".into();
    follower["spec"]["containers"] = json!([{ "name": "c" }]);
    follower["spec"]["affinity"]["podAffinity"][REQUIRED] =
        json!([{ "topologyKey": HOSTNAME, "labelSelector": { "matchLabels": { "app": "g" } } }]);
    let mut keys = fixture.add_pods("default", 1, &follower);
    keys.extend(fixture.run(1, &member("g", "2")));
    let nodes = fixture.nodes_of(&keys);
    assert_eq!((&nodes[0], revisions(&fixture, &keys)), (&nodes[1], 1));
}

#[test]
fn invalid_and_oversized_groups_are_reported() {
    let mut fixture = Fixture::new(3);
    for min in ["", "0", "257", "two"] {
        let keys = fixture.run(1, &member("invalid", min));
        assert!(fixture.message(&keys[0]).ends_with("with a number from 1 to 256"), "{min}");
    }
    let mut large = member("large", "3");
    large["spec"]["containers"][0]["args"] = json!(["a".repeat(400_000)]);
    let keys = fixture.run(3, &large);
    assert!(keys.iter().all(|key| fixture.message(key).ends_with("one transaction can bind")));
}
