//! Gang scheduling through the API of a real member.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{cluster::START_TIMEOUT, wait};

use super::kubernetes_api::start;

const PODS: &str = "/api/v1/namespaces/default/pods";

/// Returns a member of a group of three. Each of the two nodes has 32 CPUs.
fn member(name: &str, cpu: &str) -> Value {
    let labels = json!({
        "scheduling.x-k8s.io/pod-group": "train",
        "pod-group.scheduling.sigs.k8s.io/min-available": "3",
    });
    let container =
        json!({ "name": "c", "image": "i", "resources": { "requests": { "cpu": cpu } } });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": labels },
        "spec": { "containers": [container] },
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_group_is_bound_in_one_transaction_or_not_at_all() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let (kube, port) = (&kube, &port);
    let get =
        |path: String| async move { kube.call(port.number, "GET", &path, &Value::Null).await };
    wait::eventually("the default service account", START_TIMEOUT, || {
        get("/api/v1/namespaces/default/serviceaccounts/default".to_owned())
    })
    .await?;
    for name in ["a", "b", "c"] {
        kube.call(port.number, "POST", PODS, &member(name, "20")).await?;
    }
    wait::eventually("an Event about the group", START_TIMEOUT, || async {
        let events = get("/api/v1/namespaces/default/events".to_owned()).await?.to_string();
        ensure!(events.contains("needs 3 pods bound together, but only 2 fit"), "{events}");
        Ok(())
    })
    .await?;
    let pods = get(PODS.to_owned()).await?;
    ensure!(!pods.to_string().contains("\"nodeName\""), "{pods}");

    kube.call(port.number, "DELETE", &format!("{PODS}/c"), &Value::Null).await?;
    kube.call(port.number, "POST", PODS, &member("d", "10")).await?;
    // The pods change again when they start, so a watch has to supply the versions that were bound.
    let from = pods["metadata"]["resourceVersion"].as_str().unwrap_or_default();
    let watch = format!(
        "{PODS}?watch=1&resourceVersion={from}&fieldSelector=spec.nodeName!%3D&timeoutSeconds=2"
    );
    let versions = wait::eventually("all members are bound", START_TIMEOUT, || async {
        let address = ([127, 0, 0, 1], port.number).into();
        let text = kube.request(address, "GET", &watch, &[], &Value::Null).await?.text();
        let events = text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let bound = events.iter().filter(|event| event["type"] == "ADDED");
        let versions: Vec<String> =
            bound.map(|event| event["object"]["metadata"]["resourceVersion"].to_string()).collect();
        ensure!(versions.len() == 3, "{text}");
        Ok(versions)
    })
    .await?;
    ensure!(versions.iter().collect::<BTreeSet<_>>().len() == 1, "{versions:?}");
    let addresses = wait::eventually("all members have IPs", START_TIMEOUT, || async {
        let pods = get(PODS.to_owned()).await?;
        let all = pods["items"].as_array().into_iter().flatten();
        let addresses: Vec<String> =
            all.filter_map(|pod| Some(pod["status"]["podIP"].as_str()?.to_owned())).collect();
        ensure!(addresses.len() == 3, "{pods}");
        Ok(addresses)
    })
    .await?;
    ensure!(addresses.iter().collect::<BTreeSet<_>>().len() == 3, "{addresses:?}");
    drop(cluster);
    Ok(())
}
