//! Tests for the replacement, backoff and scheduling policies of Jobs and CronJobs.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{is_condition_true, text},
    time,
};

use super::{
    super::{cron_job::CronJobController, job::JobController},
    active,
    misc::drain_events,
    run_pod,
    workloads::{get, wait},
};
use crate::{
    object::Key,
    resources::{cron_jobs, jobs},
    runtime::controller::Write,
    testing::TestCluster,
};

fn pod_template(restart_policy: &str) -> Value {
    json!({ "spec": { "restartPolicy": restart_policy, "containers": [{ "name": "c", "image": "i" }] } })
}

fn start(mut spec: Value) -> (TestCluster, Key) {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    if spec["template"].is_null() {
        spec["template"] = pod_template("Never");
    }
    let key =
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
    cluster.run_until_idle();
    (cluster, key)
}

fn finish_one(cluster: &mut TestCluster, phase: &str) {
    cluster.finish_pod(&active(cluster)[0].key, phase);
    cluster.run_until_idle();
}

#[test]
fn replacement_policy_decides_when_a_deleted_pod_is_replaced() {
    for mode in ["NonIndexed", "Indexed"] {
        for (policy, replacements) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
            let spec =
                json!({ "completions": 1, "completionMode": mode, "podReplacementPolicy": policy });
            let (mut cluster, key) = start(spec);
            let pod = cluster.pods()[0].clone();
            run_pod(&mut cluster, &pod, true);
            cluster.write(Write::delete(&pod)).unwrap();
            cluster.run_until_idle();
            assert_eq!(active(&cluster).len(), replacements, "{mode} {policy}");
            assert_eq!(get(&cluster, jobs(), &key)["status"]["terminating"], 1);
            // The container exits with zero on SIGTERM.
            cluster.finish_pod(&pod.key, "Succeeded");
            cluster.run_until_idle();
            let is_complete = is_condition_true(&get(&cluster, jobs(), &key), "Complete");
            assert_eq!(is_complete, policy == "Failed", "{mode} {policy}");
        }
    }
}

#[test]
fn job_managed_by_another_controller_is_left_alone() {
    let (cluster, key) = start(json!({ "managedBy": "kueue.x-k8s.io/multikueue" }));
    assert!(
        cluster.pods().is_empty() && get(&cluster, jobs(), &key)["status"]["startTime"].is_null()
    );
    assert_eq!(start(json!({ "managedBy": "kubernetes.io/job-controller" })).0.pods().len(), 1);
}

#[test]
fn success_resets_the_backoff() {
    let (mut cluster, _) = start(json!({ "completions": 3 }));
    for (phase, delay_s) in [("Failed", 10), ("Failed", 20), ("Succeeded", 0), ("Failed", 10)] {
        finish_one(&mut cluster, phase);
        if delay_s > 0 {
            wait(&mut cluster, delay_s - 1);
            assert_eq!(active(&cluster).len(), 0);
            wait(&mut cluster, 1);
        }
        assert_eq!(active(&cluster).len(), 1);
    }
}

#[test]
fn init_container_restarts_count_toward_the_backoff_limit() {
    let (mut cluster, key) =
        start(json!({ "backoffLimit": 2, "template": pod_template("OnFailure") }));
    for restarts in [1, 2] {
        let pod = cluster.pods()[0].clone();
        let mut value = pod.value();
        value["status"]["initContainerStatuses"] =
            json!([{ "name": "i", "restartCount": restarts }]);
        cluster.write(Write::status(&pod, value)).unwrap();
        cluster.run_until_idle();
        assert_eq!(is_condition_true(&get(&cluster, jobs(), &key), "Failed"), restarts == 2);
    }
}

#[test]
fn index_failures_survive_the_deletion_of_failed_pods() {
    let spec = json!({ "completions": 1, "completionMode": "Indexed", "backoffLimitPerIndex": 1 });
    let (mut cluster, key) = start(spec);
    finish_one(&mut cluster, "Failed");
    cluster.force_delete_pod(&cluster.pods()[0].key);
    cluster.run_until_idle();
    wait(&mut cluster, 10);
    assert_eq!(cluster.pods().len(), 1, "the failed pod is gone once it is replaced");
    finish_one(&mut cluster, "Failed");
    let job = get(&cluster, jobs(), &key);
    assert!(is_condition_true(&job, "Failed") && job["status"]["failed"] == 2, "{job}");
}

#[test]
fn shrinking_an_indexed_job_removes_the_highest_indexes() {
    let spec = json!({ "completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimit": 0 });
    let (mut cluster, key) = start(spec);
    finish_one(&mut cluster, "Succeeded");
    cluster.edit(jobs(), &key, |job| {
        (job["spec"]["completions"], job["spec"]["parallelism"]) = (2.into(), 2.into());
    });
    cluster.run_until_idle();
    finish_one(&mut cluster, "Succeeded");
    let job = get(&cluster, jobs(), &key);
    assert!(
        is_condition_true(&job, "Complete") && job["status"]["completedIndexes"] == "0-1",
        "{job}"
    );
}

#[test]
fn job_never_completes_before_it_started() {
    let (mut cluster, key) = start(json!({}));
    // The next leader's clock is behind.
    cluster.now.seconds -= 5;
    finish_one(&mut cluster, "Succeeded");
    let status = get(&cluster, jobs(), &key)["status"].take();
    assert_eq!(status["completionTime"], status["startTime"]);
}

fn start_cron_job(now: &str, mut spec: Value) -> (TestCluster, Key) {
    let mut cluster = TestCluster::new(vec![Box::new(CronJobController)]);
    cluster.now.seconds = time::parse(now).unwrap();
    spec["jobTemplate"] = json!({ "spec": { "template": pod_template("Never") } });
    let key = cluster.create(
        cron_jobs(),
        "default",
        json!({ "metadata": { "name": "c" }, "spec": spec }),
    );
    cluster.run_until_idle();
    (cluster, key)
}

#[test]
fn cron_job_runs_in_its_time_zone_across_daylight_saving() {
    let spec = json!({ "schedule": "0 9 * * *", "timeZone": "Europe/Berlin" });
    let (mut cluster, _) = start_cron_job("2026-03-28T00:00:00Z", spec);
    for (hours, expected) in [(8, "2026-03-28T09:00:00+01:00"), (23, "2026-03-29T09:00:00+02:00")] {
        let before = cluster.snapshot.all(jobs()).count();
        wait(&mut cluster, hours * 3600 - 1);
        assert_eq!(cluster.snapshot.all(jobs()).count(), before);
        wait(&mut cluster, 1);
        let job = cluster.snapshot.all(jobs()).last().unwrap().value();
        assert_eq!(
            job["metadata"]["annotations"]["batch.kubernetes.io/cronjob-scheduled-timestamp"],
            expected
        );
    }
}

#[test]
fn cron_job_reports_a_missing_job() {
    let spec = json!({ "schedule": "* * * * *", "concurrencyPolicy": "Forbid" });
    let (mut cluster, key) = start_cron_job("2026-01-01T00:00:00Z", spec);
    wait(&mut cluster, 60);
    let job = cluster.snapshot.all(jobs()).next().unwrap().clone();
    cluster.write(Write::delete(&job)).unwrap();
    let events = drain_events(&mut cluster);
    assert!(events.contains("MissingJob") && events.contains(&*job.key.name), "{events}");
    assert!(get(&cluster, cron_jobs(), &key)["status"]["active"].is_null());
}

#[test]
fn replaced_job_is_not_reported_as_missing() {
    for finalizers in [json!([]), json!(["example.com/slow"])] {
        let spec = json!({ "schedule": "* * * * *", "concurrencyPolicy": "Replace" });
        let (mut cluster, key) = start_cron_job("2026-01-01T00:00:00Z", spec);
        wait(&mut cluster, 60);
        let old = cluster.snapshot.all(jobs()).next().unwrap().key.clone();
        cluster.edit(jobs(), &old, |job| job["metadata"]["finalizers"] = finalizers);
        cluster.advance(std::time::Duration::from_secs(60));
        let mut events = drain_events(&mut cluster);
        if cluster.snapshot.get(jobs(), &old).is_some() {
            cluster.edit(jobs(), &old, |job| job["metadata"]["finalizers"] = json!([]));
            events += &drain_events(&mut cluster);
        }
        assert!(events.contains("SuccessfulDelete") && !events.contains("MissingJob"), "{events}");
        let names: Vec<_> = cluster.snapshot.all(jobs()).map(|job| &*job.key.name).collect();
        assert!(names.len() == 1 && names[0] != &*old.name, "{names:?}");
        assert_eq!(get(&cluster, cron_jobs(), &key)["status"]["active"][0]["name"], names[0]);
    }
}

#[test]
fn missed_deadline_is_not_recorded_as_a_run() {
    let spec = json!({ "schedule": "0 * * * *", "startingDeadlineSeconds": 10 });
    let (mut cluster, key) = start_cron_job("2026-01-01T00:00:00Z", spec);
    for (delay_s, expected) in [(3611, ""), (3589, "2026-01-01T02:00:00Z")] {
        wait(&mut cluster, delay_s);
        assert_eq!(text(&get(&cluster, cron_jobs(), &key), "status.lastScheduleTime"), expected);
    }
}
