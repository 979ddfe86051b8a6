//! The audit log of a rendered member, and its runbook.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    deployment::{Deployment, center},
    runbook::Runbook,
    wait::eventually_blocking,
};

const PASSWORD: &str = "correct-horse";

/// One member with TLS and the Kubernetes API, and the operator's shell.
struct Audited {
    _deployment: Deployment,
    runbook: Runbook,
    logs: PathBuf,
}

impl Audited {
    fn start() -> Result<Self> {
        let manifest = json!({
            "cluster": "audit",
            "kubernetes": true,
            "centers": [center("a", "a", "production", &["m1"])],
            "audit-log": { "maxsize": 1, "maxbackup": 1 },
        });
        let mut deployment = Deployment::render_to("deploy", manifest)?;
        deployment.start(&["m1"])?;
        let (member, address) = (deployment.path("m1"), deployment.address("m1"));
        let mut runbook = deployment.runbook("audit")?;
        for (name, value) in deployment.client_env()? {
            runbook.set(&name, value);
        }
        runbook.replace("/var/lib/tripod", member.display());
        runbook.set("KUBECONFIG", "admin.kubeconfig").set("URL", format!("https://{address}:2379"));
        eventually_blocking("the API serves", START_TIMEOUT, || {
            runbook.sh("tripod kubeconfig --data-dir deploy/m1/data > admin.kubeconfig")?;
            runbook.sh("kubectl get namespace default")
        })?;
        Ok(Self { _deployment: deployment, runbook, logs: member.join("audit") })
    }

    /// Sends a request to the client port with the certificate in the directory `holder`.
    fn curl(&self, holder: &str, arguments: &str) -> Result<String> {
        self.runbook.sh(&format!(
            "cd deploy/{holder}; set -a; . ./env; curl -sS --noproxy '*' --cacert $ETCDCTL_CACERT \
             --cert $ETCDCTL_CERT --key $ETCDCTL_KEY {arguments}"
        ))
    }

    /// Waits for the newest event whose URI contains `part`.
    fn event(&self, part: &str) -> Result<Value> {
        eventually_blocking(part, START_TIMEOUT, || {
            let text = fs::read_to_string(self.logs.join("audit.log"))?;
            let events: Vec<Value> =
                text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
            let has_part =
                |event: &Value| event["requestURI"].as_str().is_some_and(|uri| uri.contains(part));
            events.into_iter().rfind(has_part).context("no such event")
        })
    }
}

#[test]
fn runbook_finds_deletes_denials_and_administrative_calls() -> Result<()> {
    let deployment = Audited::start()?;
    let runbook = &deployment.runbook;
    runbook.sh(&format!(
        "set -e; kubectl create secret generic one --from-literal=password={PASSWORD}
         kubectl delete secret one; if kubectl get secrets --as mallory; then exit 1; fi
         tripod ctl put not-audited value; tripod snapshot save snapshot.db"
    ))?;
    deployment.curl("application", r#"$URL/v3/cluster/member/remove -d '{"ID":"255"}'"#)?;
    deployment.curl("application", "-X DELETE $URL/%762/members/ee")?;
    deployment.curl("client", r#"$URL/tripod/action -d '"hash"'"#)?;
    runbook.sh(&format!(
        "set -e; tripod ctl user add root:{PASSWORD}; tripod ctl user add alice:{PASSWORD}
         tripod ctl user grant-role root root; tripod ctl user grant-role alice root
         tripod ctl auth enable; tripod ctl --user alice:{PASSWORD} auth disable"
    ))?;

    let disable = deployment.event("AuthDisable")?;
    assert_eq!(disable["user"]["username"], "alice", "{disable}");
    assert_eq!(disable["annotations"]["tripod.io/certificate"], "root", "{disable}");
    assert_eq!(deployment.event("UserGrantRole")?["annotations"]["tripod.io/request"], "role=root");
    let action = deployment.event("/tripod/action")?;
    assert_eq!(action["annotations"]["tripod.io/request"], "\"hash\"", "{action}");
    let remove = deployment.event("MemberRemove")?;
    assert_eq!(remove["user"]["groups"], json!(["tripod:applications"]), "{remove}");

    let deletes = runbook.run("jq -c 'select(.verb == \"delete\")")?;
    ensure!(deletes.contains(r#""kubernetes-admin","/api/v1/namespaces/default/secrets/one"#));
    let denied = runbook.run("jq -c 'select(.responseStatus.code == 403)")?;
    for uri in ["/default/secrets", "/MemberRemove", "/%762/members/ee"] {
        ensure!(denied.contains(uri), "{uri} is missing");
    }
    let calls = runbook.run("jq -c 'select(.objectRef.apiGroup")?;
    for call in
        [r#"Snapshot",null"#, r#"MemberRemove","ff""#, r#"UserAdd","alice""#, "Authenticate"]
    {
        ensure!(calls.contains(call), "{call} is missing");
    }
    let text = fs::read_to_string(deployment.logs.join("audit.log"))?;
    ensure!(!text.contains(PASSWORD) && !text.contains("KV/Put"), "{text}");
    Ok(())
}

#[test]
fn log_is_rotated_and_survives_a_failing_disk() -> Result<()> {
    let deployment = Audited::start()?;
    let flood = format!("-X POST \"$URL/tripod/{}[1-1500]\"", "x".repeat(1000));
    deployment.curl("application", &flood)?;
    deployment.runbook.sh("tripod ctl defrag")?;
    deployment.event("Defragment")?;
    let files = fs::read_dir(&deployment.logs)?.map(|entry| Ok(entry?.metadata()?.len()));
    let sizes = files.collect::<Result<Vec<_>>>()?;
    ensure!(sizes.len() == 2 && sizes.iter().all(|size| *size <= 1 << 20), "{sizes:?}");

    let has_dropped = || {
        let metrics = deployment.curl("client", "$URL/metrics")?;
        anyhow::Ok(!metrics.contains("\napiserver_audit_error_total 0\n"))
    };
    ensure!(!has_dropped()?);
    // A file in place of the directory makes every write fail.
    fs::remove_dir_all(&deployment.logs)?;
    fs::write(&deployment.logs, "")?;
    deployment.runbook.sh("kubectl create configmap while-failing")?;
    eventually_blocking("dropped events", START_TIMEOUT, || {
        has_dropped()?.then_some(()).context("none")
    })?;
    fs::remove_file(&deployment.logs)?;
    deployment.runbook.sh("kubectl delete configmap while-failing")?;
    deployment.event("while-failing").map(drop)
}
