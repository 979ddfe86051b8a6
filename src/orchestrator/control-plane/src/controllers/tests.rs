//! Controllers at work in a cluster in memory, one decision at a time: in any order, with leaders that are replaced and
//! users who change their minds.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use proptest::prelude::*;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{condition, text},
    status::Status,
};

use super::{
    daemon_set::DaemonSets, deployment::Deployments, garbage::Garbage, replicas::Replicas,
};
use crate::{
    object::{Key, Object},
    resources::{daemon_sets, deployments, nodes, pods, replica_sets},
    runtime::controller::{Controller, Plan, Write},
    scheduler::Scheduler,
    strategy::Deletion,
    testing::Memory,
};

mod jobs;
mod left;
mod others;
mod running;

/// Rounds after which everything has found its place.
const ROUNDS: usize = 100;

fn template(image: usize) -> Value {
    json!({
        "metadata": { "labels": { "app": "a" } },
        "spec": { "containers": [{ "name": "c", "image": format!("image:{image}") }] },
    })
}

/// Pods that are neither gone nor going.
fn active(memory: &Memory) -> Vec<Arc<Object>> {
    memory
        .pods()
        .into_iter()
        .filter(|pod| !pod.is_terminating && !pod.pod().phase.has_ended())
        .collect()
}

fn ready(memory: &Memory) -> i64 {
    i64::try_from(active(memory).iter().filter(|pod| pod.pod().is_ready).count()).unwrap()
}

/// An agent takes the pod, and says whether it is ready.
fn run(memory: &mut Memory, pod: &Object, is_ready: bool) {
    if pod.pod().node.is_empty() {
        let (key, uid, node) = (pod.key.clone(), pod.uid.to_string(), "n".to_owned());
        memory.write(Write::Bind { key, uid, node }).unwrap();
    }
    memory.set_ready(&pod.key, is_ready);
}

/// All agents do what they should until nothing changes.
fn finish(memory: &mut Memory) {
    for _ in 0..ROUNDS {
        memory.settle();
        let open: Vec<_> = memory
            .pods()
            .into_iter()
            .filter(|pod| pod.is_terminating || !pod.pod().is_ready && !pod.pod().phase.has_ended())
            .collect();
        if open.is_empty() {
            return;
        }
        for pod in open {
            if pod.is_terminating { memory.bury(&pod.key) } else { run(memory, &pod, true) }
        }
    }
    panic!("it finds no rest");
}

#[derive(Clone, Debug)]
enum Step {
    /// The next decision, and how many of its writes are made before the leader is lost.
    Decide(usize, Option<usize>),
    Ready(usize),
    Unready(usize),
    Bury(usize),
    Image(usize),
    Scale(i64),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let any = || 0..1000_usize;
    prop_oneof![
        30 => any().prop_map(|one| Step::Decide(one, None)),
        2 => (any(), 0..4_usize).prop_map(|(one, made)| Step::Decide(one, Some(made))),
        15 => any().prop_map(Step::Ready),
        2 => any().prop_map(Step::Unready),
        8 => any().prop_map(Step::Bury),
        1 => (0..3_usize).prop_map(Step::Image),
        1 => (0..8_i64).prop_map(Step::Scale),
        1 => Just(Step::Restart),
    ]
}

/// Its set has more pods than it wants.
fn is_surplus(memory: &Memory, pod: &Object) -> bool {
    let Some(set) = pod.controller().and_then(|owner| memory.world.of_uid(&owner.uid)) else {
        return true;
    };
    let of_set = |one: &&Arc<Object>| one.controller().is_some_and(|owner| owner.uid == set.uid);
    let present = active(memory).iter().filter(of_set).count();
    set.value()["spec"]["replicas"].as_u64() < u64::try_from(present).ok()
}

/// A Deployment under test, with the bounds that hold for it.
struct Rollout {
    memory: Memory,
    key: Key,
    surge: i64,
    unavailable: i64,
    /// Most pods, and fewest ready ones, by any wish that may still be under way.
    bounds: (i64, i64),
    /// Pods that have failed since, which no decision under way could know.
    lost: i64,
}

impl Rollout {
    fn new(replicas: i64, surge: i64, unavailable: i64) -> Self {
        let all: Vec<Box<dyn Controller>> =
            vec![Box::new(Deployments), Box::new(Replicas::of_sets()), Box::new(Garbage)];
        let mut memory = Memory::new(all);
        let rolling = json!({ "maxSurge": surge, "maxUnavailable": unavailable });
        let key = memory.create(
            deployments(),
            "default",
            json!({
                "metadata": { "name": "d" },
                "spec": {
                    "replicas": replicas, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
                    "strategy": { "type": "RollingUpdate", "rollingUpdate": rolling },
                },
            }),
        );
        Self { memory, key, surge, unavailable, bounds: (i64::MIN, i64::MAX), lost: 0 }
    }

    fn replicas(&self) -> i64 {
        self.memory.world.get(deployments(), &self.key).unwrap().value()["spec"]["replicas"]
            .as_i64()
            .unwrap()
    }

    /// One decision, each write of it judged: none may make too many pods, none may take one that is needed.
    fn decide(&mut self, chance: usize, made: usize) {
        let Some((_, plan)) = self.memory.decide(chance) else { return };
        let wanted = self.replicas();
        let now = (wanted + self.surge, wanted - self.unavailable);
        let (most, least) = (self.bounds.0.max(now.0), self.bounds.1.min(now.1));
        self.bounds = (most, least);
        for write in plan.writes.into_iter().take(made) {
            let is_new_pod =
                matches!(&write, Write::Create { resource, .. } if resource.kind == "Pod");
            let before = ready(&self.memory);
            let _ = self.memory.write(write);
            let (after, all) = (ready(&self.memory), active(&self.memory).len());
            assert!(
                !is_new_pod || i64::try_from(all).unwrap() <= most,
                "{all} pods, {most} are allowed"
            );
            assert!(
                after == before || after >= least - self.lost,
                "{after} are ready, {least} must be"
            );
        }
        if self.is_up_to_date() {
            (self.bounds, self.lost) = (now, 0);
        }
    }

    /// Everybody knows what is wanted now, and has done what was wanted before.
    fn is_up_to_date(&self) -> bool {
        let world = &self.memory.world;
        let deployment = world.get(deployments(), &self.key).unwrap().value();
        let is_done = |set: &Arc<Object>| {
            let present = active(&self.memory)
                .iter()
                .filter(|pod| pod.controller().is_some_and(|one| one.uid == set.uid))
                .count();
            set.value()["spec"]["replicas"].as_u64() == u64::try_from(present).ok()
        };
        deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"]
            && world.all(replica_sets()).all(is_done)
    }

    fn take(&mut self, step: Step) {
        let memory = &mut self.memory;
        let chosen =
            |from: Vec<Arc<Object>>, chance: usize| from.get(chance % from.len().max(1)).cloned();
        match step {
            Step::Decide(chance, None) => self.decide(chance, usize::MAX),
            Step::Decide(chance, Some(made)) => {
                self.decide(chance, made);
                self.memory.restart();
            }
            Step::Ready(chance) => {
                // Pods that were given up while they were of no use go, even if they become ready after all.
                let pod = chosen(active(memory), chance);
                if let Some(pod) = pod.filter(|pod| !is_surplus(memory, pod)) {
                    run(memory, &pod, true);
                }
            }
            Step::Unready(chance) => {
                if let Some(pod) = chosen(active(memory), chance) {
                    self.lost += i64::from(pod.pod().is_ready);
                    run(memory, &pod, false);
                }
            }
            Step::Bury(chance) => {
                let going = memory.pods().into_iter().filter(|pod| pod.is_terminating).collect();
                if let Some(pod) = chosen(going, chance) {
                    memory.bury(&pod.key);
                }
            }
            Step::Image(image) => memory
                .edit(deployments(), &self.key, |one| one["spec"]["template"] = template(image)),
            Step::Scale(to) => {
                memory.edit(deployments(), &self.key, |one| one["spec"]["replicas"] = to.into())
            }
            Step::Restart => memory.restart(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn a_rollout_keeps_its_bounds_and_arrives(
        replicas in 0..7_i64, surge in 0..4_i64, unavailable in 0..4_i64, steps in prop::collection::vec(step(), 0..400),
    ) {
        // Both zero is refused by the API.
        let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
        let mut rollout = Rollout::new(replicas, surge, unavailable);
        for step in steps {
            rollout.take(step);
        }
        finish(&mut rollout.memory);
        let deployment = rollout.memory.world.get(deployments(), &rollout.key).unwrap().value();
        let image = &deployment["spec"]["template"]["spec"]["containers"][0]["image"];
        let all = rollout.memory.pods();
        prop_assert_eq!(i64::try_from(all.len()).unwrap(), rollout.replicas());
        prop_assert!(all.iter().all(|pod| pod.value()["spec"]["containers"][0]["image"] == *image));
        let status = &deployment["status"];
        prop_assert_eq!(status["availableReplicas"].as_i64().unwrap_or(0), rollout.replicas(), "{}", status);
        prop_assert_eq!(status["updatedReplicas"].as_i64().unwrap_or(0), rollout.replicas(), "{}", status);
        prop_assert_eq!(&status["observedGeneration"], &deployment["metadata"]["generation"]);
    }
}

#[test]
fn recreating_never_runs_two_templates_at_once() {
    let mut rollout = Rollout::new(3, 0, 3);
    let memory = &mut rollout.memory;
    memory.edit(deployments(), &rollout.key, |one| {
        one["spec"]["strategy"] = json!({ "type": "Recreate" })
    });
    finish(memory);
    memory.edit(deployments(), &rollout.key, |one| one["spec"]["template"] = template(1));
    for _ in 0..ROUNDS {
        memory.settle();
        let images: BTreeSet<String> = memory
            .pods()
            .iter()
            .map(|pod| pod.value()["spec"]["containers"][0]["image"].to_string())
            .collect();
        assert!(images.len() <= 1, "{images:?}");
        let Some(pod) = memory.pods().into_iter().find(|pod| pod.is_terminating) else { break };
        memory.bury(&pod.key);
    }
    assert_eq!(active(memory).len(), 3);
}

fn delete(memory: &mut Memory, how: &str) {
    delete_set(memory, deployments(), how);
}

/// Deletes the first object of a kind.
fn delete_set(memory: &mut Memory, resource: &'static Resource, how: &str) {
    let object = memory.world.all(resource).next().unwrap().clone();
    let (key, uid) = (object.key.clone(), object.uid.to_string());
    let how = Deletion { grace_s: None, propagation: Some(how.to_owned()) };
    memory.write(Write::Delete { resource, key, uid, how }).unwrap();
}

#[test]
fn what_an_owner_leaves_goes_with_it_before_it_or_not_at_all() {
    let counts = |memory: &Memory| {
        (
            memory.world.all(deployments()).count(),
            memory.world.all(replica_sets()).count(),
            active(memory).len(),
        )
    };
    for (how, at_once, in_the_end) in [
        ("Background", (0, 0, 0), (0, 0, 0)),
        ("Foreground", (1, 1, 0), (0, 0, 0)),
        ("Orphan", (0, 1, 2), (0, 1, 2)),
    ] {
        let mut rollout = Rollout::new(2, 1, 0);
        let memory = &mut rollout.memory;
        finish(memory);
        delete(memory, how);
        memory.settle();
        memory.wait(Duration::from_secs(3));
        memory.settle();
        assert_eq!(counts(memory), at_once, "{how}, while pods end");
        finish(memory);
        memory.wait(Duration::from_secs(3));
        memory.settle();
        assert_eq!(counts(memory), in_the_end, "{how}, afterwards");
    }
}

#[test]
fn a_deployment_takes_the_set_that_another_left_and_makes_way_for_strangers() {
    let names = |memory: &Memory| -> Vec<String> {
        memory.world.all(replica_sets()).map(|set| set.key.name.to_string()).collect()
    };
    let status = |rollout: &Rollout| {
        rollout.memory.world.get(deployments(), &rollout.key).unwrap().value()["status"].take()
    };
    let mut rollout = Rollout::new(2, 1, 0);
    finish(&mut rollout.memory);
    let before = names(&rollout.memory);
    let again = rollout.memory.world.get(deployments(), &rollout.key).unwrap().value();
    delete(&mut rollout.memory, "Orphan");
    finish(&mut rollout.memory);
    rollout.memory.create(deployments(), "default", again.clone());
    finish(&mut rollout.memory);
    assert_eq!(names(&rollout.memory), before, "it is taken in");
    assert_eq!(
        (&status(&rollout)["availableReplicas"], active(&rollout.memory).len()),
        (&json!(2), 2)
    );

    // Now the set has other labels: it is let go, and its name is no longer free.
    let left = Key::new("default", &before[0]);
    rollout
        .memory
        .edit(replica_sets(), &left, |set| set["metadata"]["labels"] = json!({ "app": "b" }));
    finish(&mut rollout.memory);
    assert!(rollout.memory.world.get(replica_sets(), &left).unwrap().controller().is_none());
    assert_eq!((names(&rollout.memory).len(), &status(&rollout)["collisionCount"]), (2, &json!(1)));
    assert_eq!(status(&rollout)["availableReplicas"], 2);
}

impl Rollout {
    /// What the Deployment says by a condition: status, reason, message.
    fn says(&self, of_type: &str) -> Option<[String; 3]> {
        let deployment = self.memory.world.get(deployments(), &self.key).unwrap().value();
        let found = condition(&deployment, of_type)?;
        Some(["status", "reason", "message"].map(|field| text(found, field).to_owned()))
    }

    /// The first controller's next decision, which is the Deployment's.
    fn decide_first(&mut self) {
        let (_, plan) = self.memory.decide(0).unwrap();
        plan.writes.into_iter().for_each(|write| self.memory.write(write).unwrap());
    }
}

#[test]
fn refused_pods_are_told_until_they_are_there() {
    let mut rollout = Rollout::new(2, 1, 0);
    finish(&mut rollout.memory);
    let set = rollout.memory.world.all(replica_sets()).next().unwrap().key.clone();
    let why = Status::forbidden(pods(), "d-x-1", "exceeded quota: q");
    let refused = |rollout: &Rollout, why: &Status| {
        let memory = &rollout.memory;
        Replicas::of_sets().refused(&set, &memory.world, memory.now, why)
    };
    let plan = refused(&rollout, &why);
    let said = format!("{:?}", plan.happenings);
    let wanted = r#"Error creating: pods \"d-x-1\" is forbidden: exceeded quota: q"#;
    assert!(said.contains(wanted) && said.contains("FailedCreate"), "{said}");
    plan.writes.into_iter().for_each(|write| rollout.memory.write(write).unwrap());
    assert_eq!(refused(&rollout, &why).writes, [], "it is said once");
    assert_eq!(refused(&rollout, &Status::timeout("late")), Plan::default());
    rollout.decide_first();
    let [status, reason, message] = rollout.says("ReplicaFailure").unwrap();
    assert_eq!([status.as_str(), &reason, &message], ["True", "FailedCreate", &why.message]);
    finish(&mut rollout.memory);
    assert_eq!(rollout.says("ReplicaFailure"), None);
}

#[test]
fn a_deployment_says_that_it_is_paused_and_goes_on() {
    let mut rollout = Rollout::new(1, 1, 0);
    rollout.decide_first();
    let set = rollout.memory.world.all(replica_sets()).next().unwrap().key.name.clone();
    let made = format!("Created new replica set \"{set}\"");
    assert_eq!(rollout.says("Progressing").unwrap()[1..], ["NewReplicaSetCreated", &made]);
    let key = rollout.key.clone();
    for (is_paused, reason, message) in [
        (true, "DeploymentPaused", "Deployment is paused"),
        (false, "DeploymentResumed", "Deployment is resumed"),
    ] {
        finish(&mut rollout.memory);
        rollout.memory.edit(deployments(), &key, |one| one["spec"]["paused"] = is_paused.into());
        rollout.decide_first();
        assert_eq!(rollout.says("Progressing").unwrap(), ["Unknown", reason, message]);
    }
    finish(&mut rollout.memory);
    assert_eq!(rollout.says("Progressing").unwrap()[1], "NewReplicaSetAvailable");
}

#[test]
fn sets_grow_in_proportion_while_a_rollout_stands() {
    // The example of Kubernetes' documentation: from 10 to 15, with 3 more and 2 fewer allowed.
    let mut rollout = Rollout::new(10, 3, 2);
    let key = rollout.key.clone();
    finish(&mut rollout.memory);
    rollout.memory.edit(deployments(), &key, |one| one["spec"]["template"] = template(1));
    let sizes = |memory: &mut Memory| {
        for _ in 0..ROUNDS {
            memory.settle();
            let going = memory.pods().into_iter().filter(|pod| pod.is_terminating);
            going.for_each(|pod| memory.bury(&pod.key));
        }
        let sets =
            memory.world.all(replica_sets()).map(|set| set.value()["spec"]["replicas"].take());
        let mut sizes: Vec<i64> = sets.filter_map(|size| size.as_i64()).collect();
        sizes.sort_unstable();
        sizes
    };
    assert_eq!(sizes(&mut rollout.memory), [5, 8]);
    rollout.memory.edit(deployments(), &key, |one| one["spec"]["replicas"] = 15.into());
    assert_eq!(sizes(&mut rollout.memory), [7, 11]);
}

fn node(memory: &mut Memory, name: &str, taints: Value) -> Key {
    memory.create(
        nodes(),
        "",
        json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } }, "spec": { "taints": taints },
            "status": {
                "allocatable": { "cpu": "4", "memory": "8Gi", "pods": "110" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        }),
    )
}

#[test]
fn a_daemon_set_has_one_pod_on_every_node_that_comes() {
    let mut memory = Memory::new(vec![Box::new(DaemonSets), Box::new(Scheduler)]);
    node(&mut memory, "a", json!([]));
    memory.create(daemon_sets(), "default", json!({
        "metadata": { "name": "s" }, "spec": { "selector": { "matchLabels": { "app": "a" } }, "template": template(0) },
    }));
    let places = |memory: &Memory| -> Vec<String> {
        let mut places: Vec<String> =
            active(memory).iter().map(|pod| pod.pod().node.to_string()).collect();
        places.sort();
        places
    };
    memory.settle();
    assert_eq!(places(&memory), ["a"]);
    node(&mut memory, "b", json!([]));
    node(&mut memory, "c", json!([{ "key": "dedicated", "effect": "NoSchedule" }]));
    memory.settle();
    assert_eq!(places(&memory), ["a", "b"], "not where a taint keeps it away");
    let b = Key::new("", "b");
    memory.edit(nodes(), &b, |node| node["spec"]["unschedulable"] = true.into());
    let lost = active(&memory).into_iter().find(|pod| &*pod.pod().node == "b").unwrap();
    memory.bury(&lost.key);
    memory.settle();
    assert_eq!(places(&memory), ["a", "b"], "a cordon is none for it");
    assert!(memory.world.get(pods(), &lost.key).is_none());
    let set = memory.world.all(daemon_sets()).next().unwrap().value();
    assert_eq!(
        (text(&set, "metadata.name"), &set["status"]["desiredNumberScheduled"]),
        ("s", &json!(2))
    );
    let taint = json!([{ "key": "dedicated", "effect": "NoSchedule" }]);
    memory.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    memory.settle();
    assert_eq!(places(&memory), ["a", "b"], "who is there stays");
    let set = memory.world.all(daemon_sets()).next().unwrap().value();
    assert_eq!(set["status"]["numberMisscheduled"], 1);
    let taint = json!([{ "key": "dedicated", "effect": "NoExecute" }]);
    memory.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    memory.settle();
    assert_eq!(places(&memory), ["b"]);
}
