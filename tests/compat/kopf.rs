//! Runs an unmodified kopf operator with a CRD and both kinds of admission webhook. The operator is
//! `tests/compat/clients/kopf_operator.py`.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tripod_control_plane::ca::{ClusterCa, Subject};
use tripod_test_support::{
    binary::{repository, tool_path},
    cluster::{Cluster, Options},
    kube::Kube,
    port::Port,
    wait::eventually,
};

const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
/// Timeout for each step. The first includes starting Python on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn definition() -> Value {
    let fields =
        json!({ "size": { "type": "integer", "default": 1 }, "color": { "type": "string" } });
    let schema = json!({ "type": "object", "properties": {
        "spec": { "type": "object", "properties": fields },
        "status": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
    } });
    json!({ "metadata": { "name": "widgets.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "kind": "Widget", "plural": "widgets" },
        "versions": [{
            "name": "v1", "served": true, "storage": true, "subresources": { "status": {} },
            "schema": { "openAPIV3Schema": schema },
        }],
    } })
}

fn widget(spec: Value) -> Value {
    json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": { "name": "w" }, "spec": spec })
}

/// Starts the operator in `dir`. It logs to the test's output.
fn start_operator(dir: &Path, kubeconfig: &Path) -> Result<Child> {
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs().try_into()?;
    let (ca, hosts) = (ClusterCa::generate(now)?, vec!["127.0.0.1".to_owned()]);
    let issued =
        ca.issue(&Subject { name: "webhook".to_owned(), groups: Vec::new(), hosts }, now)?;
    for (name, pem) in [
        ("ca.crt", ca.certificate),
        ("webhook.crt", issued.certificate),
        ("webhook.key", issued.key),
    ] {
        fs::write(dir.join(name), pem)?;
    }
    Command::new(tool_path("kopf/bin/python")?)
        .args(["-B", "-m", "kopf", "run", "--all-namespaces"])
        .arg(repository().join("tests/compat/clients/kopf_operator.py"))
        .env("KUBECONFIG", kubeconfig)
        .current_dir(dir)
        .kill_on_drop(true)
        .spawn()
        .context("failed to start kopf")
}

#[tokio::test]
async fn operator_with_crd_and_webhooks_works() -> Result<()> {
    let (port, dir) = (Port::claim()?, tempfile::tempdir()?);
    let api = SocketAddr::from(([127, 0, 0, 1], port.number));
    let cluster =
        Cluster::start(Options::candidate(1)?.flag(format!("--orchestrator-listen={api}"))).await?;
    let data_dir = &cluster.members[0].data_dir;
    let kube =
        eventually("a kubeconfig", TIMEOUT, || async { Kube::from_data_dir(data_dir) }).await?;
    let wait_for = async |path: &str, is_done: &dyn Fn(&Value) -> bool| {
        eventually(path, TIMEOUT, || async {
            let object = kube.call_at(api, "GET", path, &Value::Null).await?;
            ensure!(is_done(&object), "{object}");
            Ok(object)
        })
        .await
    };
    wait_for("/api/v1/namespaces/default", &|_| true).await?;
    kube.call_at(
        api,
        "POST",
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &definition(),
    )
    .await?;
    wait_for(WIDGETS, &|_| true).await?;
    let _operator = start_operator(dir.path(), &data_dir.join("kubernetes/admin.kubeconfig"))?;

    let dry_run = format!("{WIDGETS}?dryRun=All");
    eventually("both webhooks apply", TIMEOUT, || async {
        let denied =
            kube.request(api, "POST", &dry_run, &[], &widget(json!({ "size": 11 }))).await?;
        ensure!(
            denied.status == 403 && denied.text().contains("the widget is too large"),
            "{}",
            denied.text()
        );
        let mutated = kube.call_at(api, "POST", &dry_run, &widget(json!({}))).await?;
        ensure!(mutated["spec"] == json!({ "size": 1, "color": "blue" }), "{mutated}");
        Ok(())
    })
    .await?;
    let created = kube.call_at(api, "POST", WIDGETS, &widget(json!({}))).await?;
    ensure!(created["metadata"]["annotations"]["example.com/creator"].is_string(), "{created}");
    let path = format!("{WIDGETS}/w");
    let is_handled = |widget: &Value| {
        widget["status"]["summary"] == "blue 1"
            && widget["metadata"]["annotations"]["kopf.zalando.org/last-handled-configuration"]
                .is_string()
    };
    let handled = wait_for(&path, &is_handled).await?;
    ensure!(handled["metadata"]["finalizers"][0].is_string(), "{handled}");

    let resize = async |size: u32| {
        kube.request(api, "PATCH", &path, &[], &json!({ "spec": { "size": size } })).await
    };
    ensure!(resize(11).await?.status == 403);
    let resized = resize(10).await?;
    ensure!(
        resized
            .headers
            .iter()
            .any(|(name, value)| name == "warning" && value.contains("at its limit"))
    );
    wait_for(&path, &|widget| widget["status"]["summary"] == "blue 10").await?;

    kube.call_at(api, "DELETE", &path, &Value::Null).await?;
    wait_for(WIDGETS, &|list| list["items"] == json!([])).await?;
    let released = "/api/v1/namespaces/default/events?fieldSelector=reason=Released";
    wait_for(released, &|events| events["items"][0]["involvedObject"]["kind"] == "Widget")
        .await
        .map(drop)
}
