//! What is left behind, held back or shared when something goes.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    super::{
        claims::Claims, endpoints::Endpoints, garbage::Garbage, job::Jobs, pods::Pods,
        protection::Protection, stateful_set::StatefulSets,
    },
    Key, Memory, delete_set, finish, node, template,
};
use crate::{
    object::{CLAIM_IN_USE, VOLUME_IN_USE},
    resources::{
        claims, config_maps, controller_revisions, endpoints, jobs, nodes, pods, services,
        stateful_sets, volumes,
    },
};

/// The usual way to change what cannot be changed in a set.
#[test]
fn a_set_that_is_made_anew_takes_over_what_the_old_one_left() {
    let mut memory = Memory::new(vec![Box::new(StatefulSets), Box::new(Garbage)]);
    let set = |replicas: i64| {
        json!({ "metadata": { "name": "s" }, "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
        } })
    };
    memory.create(stateful_sets(), "default", set(2));
    finish(&mut memory);
    let uids = |memory: &Memory| -> Vec<String> {
        memory.pods().iter().map(|pod| pod.uid.to_string()).collect()
    };
    let before = uids(&memory);
    delete_set(&mut memory, stateful_sets(), "Orphan");
    memory.settle();
    assert!(memory.pods().iter().all(|pod| pod.controller().is_none()));
    // It has the labels, and is none of the set's.
    let other = json!({ "metadata": { "name": "other", "labels": { "app": "a" } }, "spec": { "containers": [] } });
    let other = memory.create(pods(), "default", other);
    let key = memory.create(stateful_sets(), "default", set(3));
    finish(&mut memory);
    let new = memory.world.get(stateful_sets(), &key).unwrap().uid.clone();
    let all = memory.pods();
    let is_own = |uid: &str| {
        let pod = all.iter().find(|pod| *pod.uid == *uid).unwrap();
        pod.controller().is_some_and(|owner| owner.uid == new)
    };
    assert!(before.iter().all(|uid| is_own(uid)), "the same pods go on");
    assert_eq!(all.len(), 4, "a third one was made");
    assert!(memory.world.get(pods(), &other).unwrap().controller().is_none());
    assert_eq!(memory.world.all(controller_revisions()).count(), 1);
}

#[test]
fn what_two_own_stays_when_one_of_them_goes() {
    for how in ["Foreground", "Background"] {
        let mut memory = Memory::new(vec![Box::new(Garbage)]);
        let owners: Vec<Value> = ["a", "b"]
            .map(|name| {
                let key = memory.create(services(), "default", json!({ "metadata": { "name": name }, "spec": {} }));
                let uid = memory.world.get(services(), &key).unwrap().uid.to_string();
                json!({ "apiVersion": "v1", "kind": "Service", "name": name, "uid": uid, "blockOwnerDeletion": true })
            })
            .into();
        let meta = json!({ "name": "shared", "ownerReferences": owners });
        let shared = memory.create(config_maps(), "default", json!({ "metadata": meta }));
        delete_set(&mut memory, services(), how);
        memory.settle();
        assert_eq!(memory.world.all(services()).count(), 1, "{how}");
        assert!(memory.world.get(config_maps(), &shared).is_some_and(|one| !one.is_terminating));
        delete_set(&mut memory, services(), how);
        memory.settle();
        assert_eq!(memory.world.all(services()).count(), 0, "{how}");
        assert!(memory.world.get(config_maps(), &shared).is_none(), "{how}: nobody needs it");
    }
}

#[test]
fn a_finalizer_holds_a_pod_of_a_lost_node_and_nobody_is_busy_with_it() {
    let mut memory = Memory::new(vec![Box::new(Pods)]);
    node(&mut memory, "a", json!([]));
    let meta = json!({ "name": "p", "finalizers": ["example.com/mine"] });
    let pod = json!({ "metadata": meta, "spec": { "nodeName": "a", "containers": [] } });
    let key = memory.create(pods(), "default", pod);
    memory.settle();
    memory.wait(Duration::from_secs(60));
    delete_set(&mut memory, nodes(), "Background");
    // Without end it would panic.
    memory.settle();
    assert!(memory.world.get(pods(), &key).unwrap().is_terminating);
    memory.edit(pods(), &key, |pod| pod["metadata"]["finalizers"] = json!([]));
    assert!(memory.pods().is_empty());
}

#[test]
fn endpoints_may_be_written_before_their_service() {
    let mut memory = Memory::new(vec![Box::new(Endpoints)]);
    let own = json!({ "metadata": { "name": "db" }, "subsets": [{ "addresses": [{ "ip": "192.0.2.1" }] }] });
    let key = memory.create(endpoints(), "default", own);
    memory.restart();
    memory.settle();
    assert!(memory.world.get(endpoints(), &key).is_some());
    memory.create(services(), "default", json!({ "metadata": { "name": "db" }, "spec": {} }));
    memory.settle();
    let found = memory.world.get(endpoints(), &key).unwrap().value();
    assert_eq!(found["subsets"][0]["addresses"][0]["ip"], "192.0.2.1");
    delete_set(&mut memory, services(), "Background");
    memory.settle();
    assert!(memory.world.get(endpoints(), &key).is_none(), "they go with it");
}

#[test]
fn pods_do_not_wait_for_a_job_that_is_gone() {
    for how in ["Background", "Foreground", "Orphan"] {
        let mut memory = Memory::new(vec![Box::new(Jobs), Box::new(Garbage)]);
        let spec = json!({ "completions": 2, "parallelism": 2, "template": {
            "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
        } });
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
        memory.settle();
        let ended = memory.pods()[0].key.clone();
        memory.end(&ended, "Succeeded");
        delete_set(&mut memory, jobs(), how);
        memory.settle();
        let left = memory.pods();
        assert_eq!(left.len(), if how == "Orphan" { 2 } else { 0 }, "{how}");
        assert!(left.iter().all(|pod| pod.finalizers.is_empty()), "{how}");
        assert!(memory.world.get(jobs(), &Key::new("default", "j")).is_none(), "{how}");
    }
}

#[test]
fn what_pods_use_stays_until_they_are_gone() {
    let mut memory = Memory::new(vec![Box::new(Protection), Box::new(Claims)]);
    let held = |name: &str, finalizer: &str| json!({ "name": name, "finalizers": [finalizer] });
    let reference = json!({ "namespace": "default", "name": "c" });
    let volume = json!({ "metadata": held("v", VOLUME_IN_USE), "spec": { "claimRef": reference } });
    memory.create(volumes(), "", volume);
    let spec = json!({ "volumeName": "v" });
    memory.create(
        claims(),
        "default",
        json!({ "metadata": held("c", CLAIM_IN_USE), "spec": spec }),
    );
    let mounted = json!({ "name": "d", "persistentVolumeClaim": { "claimName": "c" } });
    let pod =
        json!({ "metadata": { "name": "p" }, "spec": { "containers": [], "volumes": [mounted] } });
    let pod = memory.create(pods(), "default", pod);
    memory.settle();
    for resource in [volumes(), claims()] {
        delete_set(&mut memory, resource, "Background");
    }
    memory.settle();
    let left = |memory: &Memory| [volumes(), claims()].map(|kind| memory.world.all(kind).count());
    assert_eq!(left(&memory), [1, 1]);
    // Who comes after the deletion holds nothing.
    memory.now.seconds += 10;
    let later = json!({ "metadata": { "name": "later" }, "spec": { "containers": [], "volumes": [mounted] } });
    memory.create(pods(), "default", later);
    memory.bury(&pod);
    memory.settle();
    assert_eq!(left(&memory), [0, 0]);
}

#[test]
fn a_volume_that_is_only_reserved_goes_at_once() {
    let mut memory = Memory::new(vec![Box::new(Protection)]);
    let reference = json!({ "namespace": "default", "name": "c" });
    let meta = json!({ "name": "v", "finalizers": [VOLUME_IN_USE] });
    memory.create(volumes(), "", json!({ "metadata": meta, "spec": { "claimRef": reference } }));
    memory.create(claims(), "default", json!({ "metadata": { "name": "c" }, "spec": {} }));
    delete_set(&mut memory, volumes(), "Background");
    memory.settle();
    assert_eq!(memory.world.all(volumes()).count(), 0);
}

#[test]
fn a_numbered_pod_gets_a_new_claim_when_both_were_deleted() {
    let mut memory = Memory::new(vec![Box::new(StatefulSets), Box::new(Protection)]);
    let claim = json!({ "metadata": { "name": "data" }, "spec": {} });
    let set = json!({ "metadata": { "name": "web" }, "spec": {
        "replicas": 1, "selector": { "matchLabels": { "app": "a" } },
        "template": { "metadata": { "labels": { "app": "a" } }, "spec": { "containers": [] } },
        "volumeClaimTemplates": [claim],
    } });
    memory.create(stateful_sets(), "default", set);
    memory.settle();
    let key = Key::new("default", "data-web-0");
    memory.edit(claims(), &key, |claim| {
        claim["metadata"]["finalizers"] = json!([CLAIM_IN_USE]);
    });
    let old = memory.world.get(claims(), &key).unwrap().uid.clone();
    delete_set(&mut memory, claims(), "Background");
    memory.settle();
    memory.bury(&Key::new("default", "web-0"));
    memory.settle();
    memory.wait(Duration::from_secs(2));
    memory.settle();
    assert_ne!(memory.world.get(claims(), &key).unwrap().uid, old);
    assert_eq!(memory.pods().len(), 1);
}
