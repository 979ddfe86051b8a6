//! Jobs: done as often as wanted, or given up.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use serde_json::{Value, json};
use tripod_kube_api::meta::{is_true, items, text};

use super::{
    super::{cron_job::CronJobs, job::Jobs},
    ROUNDS, active, run,
};
use crate::{
    object::{Key, Object},
    resources::{cron_jobs, jobs, pods},
    runtime::controller::Write,
    strategy::{Deletion, Part},
    testing::Memory,
};

#[derive(Clone, Debug)]
enum Work {
    Decide(usize),
    Done(usize),
    Failed(usize),
    /// Somebody deletes a pod, whatever has become of it.
    Deleted(usize),
    Wait(u64),
    Restart,
}

fn work() -> impl Strategy<Value = Work> {
    let any = || 0..1000_usize;
    prop_oneof![
        10 => any().prop_map(Work::Decide),
        4 => any().prop_map(Work::Done),
        1 => any().prop_map(Work::Failed),
        2 => any().prop_map(Work::Deleted),
        2 => (0..60_u64).prop_map(Work::Wait),
        1 => Just(Work::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn a_job_is_done_as_often_as_wanted_or_given_up(
        completions in 1..6_usize, parallelism in 1..4_usize, limit in 0..4_usize,
        steps in prop::collection::vec(work(), 0..200),
    ) {
        let mut memory = Memory::new(vec![Box::new(Jobs)]);
        let key = memory.create(jobs(), "default", json!({
            "metadata": { "name": "j" },
            "spec": { "completions": completions, "parallelism": parallelism, "backoffLimit": limit, "template": {
                "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
            } },
        }));
        // By uid, whether it succeeded. Pods that are deleted are remembered.
        let mut ended = BTreeMap::<String, bool>::new();
        let count = |ended: &BTreeMap<String, bool>, fate| ended.values().filter(|one| **one == fate).count();
        for step in steps {
            let running = active(&memory);
            let chosen = |chance: usize| running.get(chance % running.len().max(1)).cloned();
            match step {
                Work::Decide(chance) => {
                    let Some((_, plan)) = memory.decide(chance) else { continue };
                    for write in plan.writes {
                        let _ = memory.write(write);
                        let (running, done) = (active(&memory).len(), count(&ended, true));
                        prop_assert!(running <= parallelism, "{running} run at once");
                        prop_assert!(running == 0 || running + done <= completions, "{running} run, {done} are done");
                    }
                }
                Work::Done(chance) => if let Some(pod) = chosen(chance) {
                    ended.insert(pod.uid.to_string(), true);
                    memory.end(&pod.key, "Succeeded");
                },
                Work::Failed(chance) => if let Some(pod) = chosen(chance) {
                    ended.insert(pod.uid.to_string(), false);
                    memory.end(&pod.key, "Failed");
                },
                Work::Deleted(chance) => {
                    let all = memory.pods();
                    let Some(pod) = all.get(chance % all.len().max(1)) else { continue };
                    ended.entry(pod.uid.to_string()).or_insert(false);
                    memory.bury(&pod.key);
                }
                Work::Wait(seconds) => memory.wait(Duration::from_secs(seconds)),
                Work::Restart => memory.restart(),
            }
        }
        for _ in 0..ROUNDS {
            memory.settle();
            for pod in active(&memory) {
                ended.insert(pod.uid.to_string(), true);
                memory.end(&pod.key, "Succeeded");
            }
            memory.wait(Duration::from_secs(600));
        }
        let job = memory.world.get(jobs(), &key).unwrap().value();
        let (done, failed) = (count(&ended, true), count(&ended, false));
        prop_assert_eq!(is_true(&job, "Complete"), done == completions, "{}", job);
        prop_assert_eq!(is_true(&job, "Failed"), failed > limit && done < completions, "{}", job);
        prop_assert_eq!(job["status"]["succeeded"].as_u64().unwrap_or(0), u64::try_from(done).unwrap());
        prop_assert!(memory.pods().iter().all(|pod| pod.finalizers.is_empty()));
    }
}

#[test]
fn fewer_at_once_end_some_and_blame_nobody() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let key = memory.create(
        jobs(),
        "default",
        json!({
            "metadata": { "name": "j" },
            "spec": { "completions": 8, "parallelism": 4, "backoffLimit": 0, "template": {
                "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
            } },
        }),
    );
    memory.settle();
    assert_eq!(active(&memory).len(), 4);
    memory.edit(jobs(), &key, |job| job["spec"]["parallelism"] = 1.into());
    memory.settle();
    assert_eq!(active(&memory).len(), 1);
    for pod in memory.pods().iter().filter(|pod| pod.is_terminating) {
        memory.bury(&pod.key);
    }
    memory.settle();
    let status = memory.world.get(jobs(), &key).unwrap().value()["status"].take();
    assert_eq!((&status["active"], &status["failed"]), (&1.into(), &Value::Null), "{status}");
}

#[test]
fn a_job_says_how_it_goes_and_numbers_its_pods() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": "Indexed", "suspend": true,
        "template": { "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] } },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    // The events of the next decision.
    let told = |memory: &mut Memory| {
        let (_, plan) = memory.decide(0).unwrap();
        plan.writes.into_iter().for_each(|write| memory.write(write).unwrap());
        format!("{:?}", plan.happenings)
    };
    assert!(told(&mut memory).contains("Job suspended"));
    memory.settle();
    memory.edit(jobs(), &key, |job| job["spec"]["suspend"] = false.into());
    assert!(told(&mut memory).contains("Job resumed"));
    memory.settle();
    let mut names: Vec<_> =
        memory.pods().iter().map(|pod| pod.value()["spec"]["hostname"].take()).collect();
    names.sort_by_key(Value::to_string);
    assert_eq!(names, ["j-0", "j-1"]);
    let last = memory.pods()[0].clone();
    run(&mut memory, &last, true);
    memory.edit(jobs(), &key, |job| job["spec"]["activeDeadlineSeconds"] = 5.into());
    memory.wait(Duration::from_secs(6));
    memory.settle();
    let types = |memory: &Memory| -> Vec<String> {
        let job = memory.world.get(jobs(), &key).unwrap().value();
        items(&job, "status.conditions").map(|one| text(one, "type").to_owned()).collect()
    };
    assert_eq!(types(&memory), ["Suspended", "FailureTarget"], "a pod is on its way out");
    memory.bury(&last.key);
    memory.settle();
    assert_eq!(types(&memory), ["Suspended", "FailureTarget", "Failed"]);
}

#[test]
fn a_cron_job_tells_that_a_job_is_over() {
    let mut memory = Memory::new(vec![Box::new(CronJobs), Box::new(Jobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    memory.create(
        cron_jobs(),
        "default",
        json!({ "metadata": { "name": "j" }, "spec": {
        "schedule": "* * * * *", "jobTemplate": { "spec": { "template": { "spec": pod } } },
    } }),
    );
    memory.settle();
    memory.wait(Duration::from_secs(60));
    memory.settle();
    let pod = memory.pods()[0].key.clone();
    memory.end(&pod, "Succeeded");
    let mut told = String::new();
    while let Some((_, plan)) = memory.decide(0) {
        told += &format!("{:?}", plan.happenings);
        plan.writes.into_iter().for_each(|write| _ = memory.write(write));
    }
    assert!(told.contains("Saw completed job: j-") && told.contains(", condition: Complete"));
}

fn job(memory: &mut Memory, mode: &str) -> Key {
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": mode, "template": { "spec": pod },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    memory.settle();
    key
}

#[test]
fn an_index_counts_once_though_a_pod_that_was_sent_away_succeeds_too() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let key = job(&mut memory, "Indexed");
    let index = |pod: &Object| pod.label("batch.kubernetes.io/job-completion-index") == Some("0");
    let first = memory.pods().into_iter().find(|pod| index(pod)).unwrap();
    run(&mut memory, &first, true);
    let how = Deletion { grace_s: Some(30), propagation: None };
    let (key_of, uid) = (first.key.clone(), first.uid.to_string());
    memory.write(Write::Delete { resource: pods(), key: key_of, uid, how }).unwrap();
    memory.settle();
    let second = active(&memory).into_iter().find(|pod| index(pod)).unwrap();
    memory.end(&first.key, "Succeeded");
    memory.end(&second.key, "Succeeded");
    memory.settle();
    let state = |memory: &Memory| memory.world.get(jobs(), &key).unwrap().value();
    assert!(!is_true(&state(&memory), "Complete"), "the other index is not done");
    let last = active(&memory)[0].key.clone();
    memory.end(&last, "Succeeded");
    memory.settle();
    assert!(is_true(&state(&memory), "Complete"));
    assert_eq!(state(&memory)["status"]["completedIndexes"], "0-1");
    assert_eq!(state(&memory)["status"]["succeeded"], 2);
}

#[test]
fn a_job_from_before_pods_were_tracked_is_done_once() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let key = job(&mut memory, "NonIndexed");
    for pod in memory.pods() {
        memory.edit(pods(), &pod.key, |pod| pod["metadata"]["finalizers"] = json!([]));
    }
    let mut old = memory.world.get(jobs(), &key).unwrap().value();
    old["status"] = json!({ "active": 2, "startTime": old["status"]["startTime"] });
    memory.write(Write::Update { resource: jobs(), part: Part::Status, object: old }).unwrap();
    let both = memory.pods();
    // It ends while the new leader begins.
    memory.end(&both[0].key, "Succeeded");
    memory.settle();
    memory.end(&both[1].key, "Succeeded");
    memory.settle();
    let job = memory.world.get(jobs(), &key).unwrap().value();
    assert!(is_true(&job, "Complete") && job["status"]["succeeded"] == 2, "{job}");
    assert_eq!(memory.pods().len(), 2, "nothing was done again");
}

/// Ends a pod with the exit code of its only container.
fn exit(memory: &mut Memory, key: &Key, code: i64) {
    let mut pod = memory.world.get(pods(), key).unwrap().value();
    let ended = json!({ "name": "c", "state": { "terminated": { "exitCode": code } } });
    pod["status"]["containerStatuses"] = json!([ended]);
    pod["status"]["phase"] = "Failed".into();
    memory.write(Write::Update { resource: pods(), part: Part::Status, object: pod }).unwrap();
    memory.settle();
}

#[test]
fn a_policy_decides_what_a_failed_pod_means() {
    let exits = |action: &str, code: i64| json!({ "action": action, "onExitCodes": { "operator": "In", "values": [code] } });
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let rules = json!([exits("Ignore", 3), exits("FailJob", 42)]);
    let spec = json!({
        "backoffLimit": 1, "podFailurePolicy": { "rules": rules }, "template": { "spec": pod },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    memory.settle();
    for _ in 0..3 {
        let pod = active(&memory)[0].key.clone();
        exit(&mut memory, &pod, 3);
        assert_eq!(active(&memory).len(), 0, "not at once");
        memory.wait(Duration::from_secs(600));
        memory.settle();
    }
    let state = |memory: &Memory| memory.world.get(jobs(), &key).unwrap().value();
    assert_eq!(state(&memory)["status"]["failed"], Value::Null, "nobody is blamed");
    let pod = active(&memory)[0].key.clone();
    exit(&mut memory, &pod, 42);
    let job = state(&memory);
    let failed = items(&job, "status.conditions").find(|one| one["type"] == "Failed").unwrap();
    let why = format!(
        "Container c for pod {pod} failed with exit code 42 matching FailJob rule at index 1"
    );
    assert_eq!((text(failed, "reason"), text(failed, "message")), ("PodFailurePolicy", &*why));
}

#[test]
fn an_index_that_fails_too_often_ends_alone() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1,
        "template": { "spec": pod },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    memory.settle();
    let of = |memory: &Memory, index: &str| {
        let label = "batch.kubernetes.io/job-completion-index";
        active(memory)
            .into_iter()
            .find(|pod| pod.label(label) == Some(index))
            .map(|pod| pod.key.clone())
    };
    for _ in 0..2 {
        let pod = of(&memory, "1").unwrap();
        exit(&mut memory, &pod, 1);
        assert_eq!(of(&memory, "1"), None, "not at once");
        memory.wait(Duration::from_secs(600));
        memory.settle();
    }
    assert_eq!((of(&memory, "1"), active(&memory).len()), (None, 2));
    for index in ["0", "2"] {
        let pod = of(&memory, index).unwrap();
        memory.end(&pod, "Succeeded");
        memory.settle();
    }
    let job = memory.world.get(jobs(), &key).unwrap().value();
    let status = &job["status"];
    assert_eq!((text(status, "completedIndexes"), text(status, "failedIndexes")), ("0,2", "1"));
    let failed = items(&job, "status.conditions").find(|one| one["type"] == "Failed").unwrap();
    assert_eq!(text(failed, "reason"), "FailedIndexes");
}

#[test]
fn a_pause_blames_no_index() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": "Indexed", "backoffLimitPerIndex": 0,
        "template": { "spec": pod },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    memory.settle();
    for pod in active(&memory) {
        let (key, uid) = (pod.key.clone(), pod.uid.to_string());
        memory.write(Write::Bind { key, uid, node: "n".to_owned() }).unwrap();
    }
    for suspend in [true, false] {
        memory.edit(jobs(), &key, |job| job["spec"]["suspend"] = suspend.into());
        memory.settle();
    }
    let left = memory.pods();
    assert!(left.iter().any(|pod| pod.is_terminating), "they take their time");
    left.iter().filter(|pod| pod.is_terminating).for_each(|pod| memory.bury(&pod.key));
    memory.settle();
    let job = memory.world.get(jobs(), &key).unwrap().value();
    assert_eq!((text(&job, "status.failedIndexes"), active(&memory).len()), ("", 2));
}

#[test]
fn a_job_may_succeed_before_all_of_it_is_done() {
    let mut memory = Memory::new(vec![Box::new(Jobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 3, "parallelism": 3, "completionMode": "Indexed", "template": { "spec": pod },
        "successPolicy": { "rules": [{ "succeededIndexes": "0" }] },
    });
    let key =
        memory.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    memory.settle();
    let label = "batch.kubernetes.io/job-completion-index";
    let first = active(&memory).into_iter().find(|pod| pod.label(label) == Some("0")).unwrap();
    memory.end(&first.key, "Succeeded");
    for _ in 0..3 {
        memory.settle();
        memory.pods().iter().filter(|pod| pod.is_terminating).for_each(|pod| memory.bury(&pod.key));
    }
    let job = memory.world.get(jobs(), &key).unwrap().value();
    assert!(is_true(&job, "Complete"), "{job}");
    let met = items(&job, "status.conditions").find(|one| one["type"] == "SuccessCriteriaMet");
    assert_eq!(text(met.unwrap(), "reason"), "SuccessPolicy");
}

#[test]
fn what_somebody_began_by_hand_is_not_replaced() {
    let mut memory = Memory::new(vec![Box::new(CronJobs)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let template = json!({ "spec": { "template": { "spec": pod } } });
    let key = memory.create(
        cron_jobs(),
        "default",
        json!({ "metadata": { "name": "c" }, "spec": {
        "schedule": "* * * * *", "concurrencyPolicy": "Replace", "jobTemplate": template,
    } }),
    );
    let owner = memory.world.get(cron_jobs(), &key).unwrap();
    let owner = json!({ "apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": *owner.uid, "controller": true });
    let by_hand = json!({
        "name": "c-test", "annotations": { "cronjob.kubernetes.io/instantiate": "manual" }, "ownerReferences": [owner],
    });
    memory.create(jobs(), "default", json!({ "metadata": by_hand, "spec": template["spec"] }));
    memory.settle();
    memory.wait(Duration::from_secs(60));
    memory.settle();
    let left: Vec<_> = memory.world.all(jobs()).filter(|job| !job.is_terminating).collect();
    assert_eq!(left.len(), 2);
}
