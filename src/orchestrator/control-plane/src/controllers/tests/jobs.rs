//! Tests for the Job and CronJob controllers.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use serde_json::{Value, json};
use tripod_kube_api::meta::{is_condition_true, items, text};

use super::{
    super::{cron_job::CronJobController, job::JobController},
    ROUNDS_MAX, active, run_pod,
};
use crate::{
    object::{Key, Object},
    resources::{cron_jobs, jobs, pods},
    runtime::controller::Write,
    strategy::{DeleteOptions, Subresource},
    testing::TestCluster,
};

#[derive(Clone, Debug)]
enum Step {
    Reconcile(usize),
    Succeeded(usize),
    Failed(usize),
    /// Deletes a pod in any phase.
    Deleted(usize),
    Wait(u64),
    Restart,
}

fn any_step() -> impl Strategy<Value = Step> {
    let any = || 0..1000_usize;
    prop_oneof![
        10 => any().prop_map(Step::Reconcile),
        4 => any().prop_map(Step::Succeeded),
        1 => any().prop_map(Step::Failed),
        2 => any().prop_map(Step::Deleted),
        2 => (0..60_u64).prop_map(Step::Wait),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn job_completes_or_hits_backoff_limit(
        completions in 1..6_usize, parallelism in 1..4_usize, limit in 0..4_usize,
        steps in prop::collection::vec(any_step(), 0..200),
    ) {
        let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
        let key = cluster.create(jobs(), "default", json!({
            "metadata": { "name": "j" },
            "spec": { "completions": completions, "parallelism": parallelism, "backoffLimit": limit, "template": {
                "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
            } },
        }));
        // Whether each finished pod succeeded, by UID. Includes deleted pods.
        let mut finished = BTreeMap::<String, bool>::new();
        let count = |finished: &BTreeMap<String, bool>, outcome| finished.values().filter(|entry| **entry == outcome).count();
        for step in steps {
            let running = active(&cluster);
            let pick = |choice: usize| running.get(choice % running.len().max(1)).cloned();
            match step {
                Step::Reconcile(choice) => {
                    let Some((_, plan)) = cluster.reconcile_next(choice) else { continue };
                    for write in plan.writes {
                        let _ = cluster.write(write);
                        let (running, done) = (active(&cluster).len(), count(&finished, true));
                        prop_assert!(running <= parallelism, "{running} active pods exceed parallelism");
                        prop_assert!(running == 0 || running + done <= completions, "{running} active and {done} succeeded pods exceed completions");
                    }
                }
                Step::Succeeded(choice) => if let Some(pod) = pick(choice) {
                    finished.insert(pod.uid.to_string(), true);
                    cluster.finish_pod(&pod.key, "Succeeded");
                },
                Step::Failed(choice) => if let Some(pod) = pick(choice) {
                    finished.insert(pod.uid.to_string(), false);
                    cluster.finish_pod(&pod.key, "Failed");
                },
                Step::Deleted(choice) => {
                    let all_pods = cluster.pods();
                    let Some(pod) = all_pods.get(choice % all_pods.len().max(1)) else { continue };
                    finished.entry(pod.uid.to_string()).or_insert(false);
                    cluster.force_delete_pod(&pod.key);
                }
                Step::Wait(seconds) => cluster.advance(Duration::from_secs(seconds)),
                Step::Restart => cluster.restart(),
            }
        }
        for _ in 0..ROUNDS_MAX {
            cluster.run_until_idle();
            for pod in active(&cluster) {
                finished.insert(pod.uid.to_string(), true);
                cluster.finish_pod(&pod.key, "Succeeded");
            }
            cluster.advance(Duration::from_secs(600));
        }
        let job = cluster.snapshot.get(jobs(), &key).unwrap().value();
        let (done, failed) = (count(&finished, true), count(&finished, false));
        prop_assert_eq!(is_condition_true(&job, "Complete"), done == completions, "{}", job);
        prop_assert_eq!(is_condition_true(&job, "Failed"), failed > limit && done < completions, "{}", job);
        prop_assert_eq!(job["status"]["succeeded"].as_u64().unwrap_or(0), u64::try_from(done).unwrap());
        prop_assert!(cluster.pods().iter().all(|pod| pod.finalizers.is_empty()));
    }
}

#[test]
fn reducing_parallelism_counts_no_failures() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let key = cluster.create(
        jobs(),
        "default",
        json!({
            "metadata": { "name": "j" },
            "spec": { "completions": 8, "parallelism": 4, "backoffLimit": 0, "template": {
                "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
            } },
        }),
    );
    cluster.run_until_idle();
    assert_eq!(active(&cluster).len(), 4);
    cluster.edit(jobs(), &key, |job| job["spec"]["parallelism"] = 1.into());
    cluster.run_until_idle();
    assert_eq!(active(&cluster).len(), 1);
    for pod in cluster.pods().iter().filter(|pod| pod.is_terminating) {
        cluster.force_delete_pod(&pod.key);
    }
    cluster.run_until_idle();
    let status = cluster.snapshot.get(jobs(), &key).unwrap().value()["status"].take();
    assert_eq!((&status["active"], &status["failed"]), (&1.into(), &Value::Null), "{status}");
}

#[test]
fn indexed_job_sets_hostnames_and_reports_progress() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": "Indexed", "suspend": true,
        "template": { "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] } },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    // Runs one reconcile and returns its Events.
    let next_events = |cluster: &mut TestCluster| {
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
        format!("{:?}", plan.events)
    };
    assert!(next_events(&mut cluster).contains("Job suspended"));
    cluster.run_until_idle();
    cluster.edit(jobs(), &key, |job| job["spec"]["suspend"] = false.into());
    assert!(next_events(&mut cluster).contains("Job resumed"));
    cluster.run_until_idle();
    let mut names: Vec<_> =
        cluster.pods().iter().map(|pod| pod.value()["spec"]["hostname"].take()).collect();
    names.sort_by_key(Value::to_string);
    assert_eq!(names, ["j-0", "j-1"]);
    let last = cluster.pods()[0].clone();
    run_pod(&mut cluster, &last, true);
    cluster.edit(jobs(), &key, |job| job["spec"]["activeDeadlineSeconds"] = 5.into());
    cluster.advance(Duration::from_secs(6));
    cluster.run_until_idle();
    let types = |cluster: &TestCluster| -> Vec<String> {
        let job = cluster.snapshot.get(jobs(), &key).unwrap().value();
        items(&job, "status.conditions").map(|entry| text(entry, "type").to_owned()).collect()
    };
    assert_eq!(types(&cluster), ["Suspended", "FailureTarget"], "a pod is still terminating");
    cluster.force_delete_pod(&last.key);
    cluster.run_until_idle();
    assert_eq!(types(&cluster), ["Suspended", "FailureTarget", "Failed"]);
}

#[test]
fn cron_job_records_completed_job_event() {
    let mut cluster =
        TestCluster::new(vec![Box::new(CronJobController), Box::new(JobController::default())]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    cluster.create(
        cron_jobs(),
        "default",
        json!({ "metadata": { "name": "j" }, "spec": {
        "schedule": "* * * * *", "jobTemplate": { "spec": { "template": { "spec": pod } } },
    } }),
    );
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(60));
    cluster.run_until_idle();
    let pod = cluster.pods()[0].key.clone();
    cluster.finish_pod(&pod, "Succeeded");
    let mut events = String::new();
    while let Some((_, plan)) = cluster.reconcile_next(0) {
        events += &format!("{:?}", plan.events);
        plan.writes.into_iter().for_each(|write| _ = cluster.write(write));
    }
    assert!(events.contains("Saw completed job: j-") && events.contains(", condition: Complete"));
}

fn create_job(cluster: &mut TestCluster, mode: &str) -> Key {
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": mode, "template": { "spec": pod },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    key
}

#[test]
fn index_counts_once_when_deleted_pod_also_succeeds() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let key = create_job(&mut cluster, "Indexed");
    let is_index_zero =
        |pod: &Object| pod.label("batch.kubernetes.io/job-completion-index") == Some("0");
    let first = cluster.pods().into_iter().find(|pod| is_index_zero(pod)).unwrap();
    run_pod(&mut cluster, &first, true);
    let options = DeleteOptions { grace_s: Some(30), propagation: None };
    cluster.write(Write::delete_with(&first, options)).unwrap();
    cluster.run_until_idle();
    let second = active(&cluster).into_iter().find(|pod| is_index_zero(pod)).unwrap();
    cluster.finish_pod(&first.key, "Succeeded");
    cluster.finish_pod(&second.key, "Succeeded");
    cluster.run_until_idle();
    let state = |cluster: &TestCluster| cluster.snapshot.get(jobs(), &key).unwrap().value();
    assert!(!is_condition_true(&state(&cluster), "Complete"), "the other index is not done");
    let last = active(&cluster)[0].key.clone();
    cluster.finish_pod(&last, "Succeeded");
    cluster.run_until_idle();
    assert!(is_condition_true(&state(&cluster), "Complete"));
    assert_eq!(state(&cluster)["status"]["completedIndexes"], "0-1");
    assert_eq!(state(&cluster)["status"]["succeeded"], 2);
}

/// Fails a pod with the given exit code in its only container.
fn fail_pod(cluster: &mut TestCluster, key: &Key, code: i64) {
    let mut pod = cluster.snapshot.get(pods(), key).unwrap().value();
    let finished = json!({ "name": "c", "state": { "terminated": { "exitCode": code } } });
    pod["status"]["containerStatuses"] = json!([finished]);
    pod["status"]["phase"] = "Failed".into();
    cluster
        .write(Write::Update {
            resource: pods().clone(),
            subresource: Subresource::Status,
            object: pod,
        })
        .unwrap();
    cluster.run_until_idle();
}

#[test]
fn applies_pod_failure_policy() {
    let exit_rule = |action: &str, code: i64| json!({ "action": action, "onExitCodes": { "operator": "In", "values": [code] } });
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let rules = json!([exit_rule("Ignore", 3), exit_rule("FailJob", 42)]);
    let spec = json!({
        "backoffLimit": 1, "podFailurePolicy": { "rules": rules }, "template": { "spec": pod },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    for _ in 0..3 {
        let pod = active(&cluster)[0].key.clone();
        fail_pod(&mut cluster, &pod, 3);
        assert_eq!(active(&cluster).len(), 0, "backs off");
        cluster.advance(Duration::from_secs(600));
        cluster.run_until_idle();
    }
    let state = |cluster: &TestCluster| cluster.snapshot.get(jobs(), &key).unwrap().value();
    assert_eq!(
        state(&cluster)["status"]["failed"],
        Value::Null,
        "ignored failures are not counted"
    );
    let pod = active(&cluster)[0].key.clone();
    fail_pod(&mut cluster, &pod, 42);
    let job = state(&cluster);
    let failed = items(&job, "status.conditions").find(|entry| entry["type"] == "Failed").unwrap();
    let expected = format!(
        "Container c for pod {pod} failed with exit code 42 matching FailJob rule at index 1"
    );
    assert_eq!((text(failed, "reason"), text(failed, "message")), ("PodFailurePolicy", &*expected));
}

#[test]
fn backoff_limit_per_index_fails_only_that_index() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1,
        "template": { "spec": pod },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    let pod_at = |cluster: &TestCluster, index: &str| {
        let label = "batch.kubernetes.io/job-completion-index";
        active(cluster)
            .into_iter()
            .find(|pod| pod.label(label) == Some(index))
            .map(|pod| pod.key.clone())
    };
    for _ in 0..2 {
        let pod = pod_at(&cluster, "1").unwrap();
        fail_pod(&mut cluster, &pod, 1);
        assert_eq!(pod_at(&cluster, "1"), None, "backs off");
        cluster.advance(Duration::from_secs(600));
        cluster.run_until_idle();
    }
    assert_eq!((pod_at(&cluster, "1"), active(&cluster).len()), (None, 2));
    for index in ["0", "2"] {
        let pod = pod_at(&cluster, index).unwrap();
        cluster.finish_pod(&pod, "Succeeded");
        cluster.run_until_idle();
    }
    let job = cluster.snapshot.get(jobs(), &key).unwrap().value();
    let status = &job["status"];
    assert_eq!((text(status, "completedIndexes"), text(status, "failedIndexes")), ("0,2", "1"));
    let failed = items(&job, "status.conditions").find(|entry| entry["type"] == "Failed").unwrap();
    assert_eq!(text(failed, "reason"), "FailedIndexes");
}

#[test]
fn suspend_fails_no_index() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 2, "parallelism": 2, "completionMode": "Indexed", "backoffLimitPerIndex": 0,
        "template": { "spec": pod },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    for pod in active(&cluster) {
        let (key, uid) = (pod.key.clone(), pod.uid.to_string());
        cluster.write(Write::Bind { key, uid, node: "n".to_owned() }).unwrap();
    }
    for suspend in [true, false] {
        cluster.edit(jobs(), &key, |job| job["spec"]["suspend"] = suspend.into());
        cluster.run_until_idle();
    }
    let remaining = cluster.pods();
    assert!(remaining.iter().any(|pod| pod.is_terminating), "pods terminate gracefully");
    remaining
        .iter()
        .filter(|pod| pod.is_terminating)
        .for_each(|pod| cluster.force_delete_pod(&pod.key));
    cluster.run_until_idle();
    let job = cluster.snapshot.get(jobs(), &key).unwrap().value();
    assert_eq!((text(&job, "status.failedIndexes"), active(&cluster).len()), ("", 2));
}

#[test]
fn success_policy_completes_job_early() {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let spec = json!({
        "completions": 3, "parallelism": 3, "completionMode": "Indexed", "template": { "spec": pod },
        "successPolicy": { "rules": [{ "succeededIndexes": "0" }] },
    });
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    let label = "batch.kubernetes.io/job-completion-index";
    let first = active(&cluster).into_iter().find(|pod| pod.label(label) == Some("0")).unwrap();
    cluster.finish_pod(&first.key, "Succeeded");
    for _ in 0..3 {
        cluster.run_until_idle();
        cluster
            .pods()
            .iter()
            .filter(|pod| pod.is_terminating)
            .for_each(|pod| cluster.force_delete_pod(&pod.key));
    }
    let job = cluster.snapshot.get(jobs(), &key).unwrap().value();
    assert!(is_condition_true(&job, "Complete"), "{job}");
    let met = items(&job, "status.conditions").find(|entry| entry["type"] == "SuccessCriteriaMet");
    assert_eq!(text(met.unwrap(), "reason"), "SuccessPolicy");
}

#[test]
fn replace_policy_ignores_manual_jobs() {
    let mut cluster = TestCluster::new(vec![Box::new(CronJobController)]);
    let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] });
    let template = json!({ "spec": { "template": { "spec": pod } } });
    let key = cluster.create(
        cron_jobs(),
        "default",
        json!({ "metadata": { "name": "c" }, "spec": {
        "schedule": "* * * * *", "concurrencyPolicy": "Replace", "jobTemplate": template,
    } }),
    );
    let owner = cluster.snapshot.get(cron_jobs(), &key).unwrap();
    let owner = json!({ "apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": *owner.uid, "controller": true });
    let manual = json!({
        "name": "c-test", "annotations": { "cronjob.kubernetes.io/instantiate": "manual" }, "ownerReferences": [owner],
    });
    cluster.create(jobs(), "default", json!({ "metadata": manual, "spec": template["spec"] }));
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(60));
    cluster.run_until_idle();
    let remaining: Vec<_> =
        cluster.snapshot.all(jobs()).filter(|job| !job.is_terminating).collect();
    assert_eq!(remaining.len(), 2);
}
