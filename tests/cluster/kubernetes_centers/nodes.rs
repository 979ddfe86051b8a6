//! Pods leave a lost center or site. The test stands in for the node agents.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{deployment::Deployment, kube::Kube, wait::eventually};

use super::{CENTERS, TIMEOUT, api_address, placement, start, workload};

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Interval between the heartbeats that the test sends while it waits.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until `app` has the `expected` [`placement`], while the `alive` nodes send heartbeats.
async fn wait_for_placement(
    kube: &Kube,
    api: SocketAddr,
    alive: &[&str],
    app: &str,
    expected: &[&str],
) -> Result<()> {
    eventually(&format!("{app} runs on {expected:?}"), TIMEOUT, || async {
        let actual = placement(kube, api, app).await?;
        if actual != expected {
            for node in alive {
                kube.heartbeat(api, node).await?;
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        ensure!(actual == expected, "{actual:?}");
        Ok(())
    })
    .await
}

/// Starts a cluster with the StatefulSet `db` in production and `web` in every center.
async fn start_with_workloads() -> Result<(Deployment, Kube)> {
    let (deployment, kube) = start("quorum").await?;
    let (api, apps) = (api_address(&deployment, "remote"), "/apis/apps/v1/namespaces/default");
    kube.register_node(api, "production", "east").await?;
    let db = workload("StatefulSet", "db", 1);
    kube.call_at(api, "POST", &format!("{apps}/statefulsets"), &db).await?;
    wait_for_placement(&kube, api, &["production"], "db", &["production"]).await?;
    for (center, site, _) in &CENTERS[1..] {
        kube.register_node(api, center, site).await?;
    }
    eventually("all nodes are schedulable", TIMEOUT, || async {
        for (center, ..) in CENTERS {
            ensure!(kube.taints(api, center).await?.is_empty());
        }
        Ok(())
    })
    .await?;
    let web = workload("Deployment", "web", 3);
    kube.call_at(api, "POST", &format!("{apps}/deployments"), &web).await?;
    let all = CENTERS.map(|(center, ..)| center);
    wait_for_placement(&kube, api, &all, "web", &all).await?;
    Ok((deployment, kube))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stateful_pod_leaves_a_lost_center_once_it_is_fenced() -> Result<()> {
    let (mut deployment, kube) = start_with_workloads().await?;
    let api = api_address(&deployment, "remote");
    let refusal = |deployment: &Deployment| {
        let error = deployment.stdout("center fence production").err();
        error.map(|error| format!("{error:#}")).context("a live center was fenced")
    };
    ensure!(refusal(&deployment)?.contains("member production accepts connections"));
    let kubeconfig = deployment.stdout("kubeconfig --data-dir tripod-centers/remote/data")?;
    std::fs::write(deployment.path("client/kubeconfig"), kubeconfig)?;
    kube.heartbeat(api, "production").await?;
    deployment.kill(&["production"])?;
    eventually("the node counts as alive", TIMEOUT, || async {
        let reason = refusal(&deployment)?;
        ensure!(reason.contains("node production has sent a heartbeat"), "{reason}");
        Ok(())
    })
    .await?;

    // Without an agent to confirm that they stopped, evicted pods stay terminating.
    let alive = ["recovery", "remote"];
    wait_for_placement(&kube, api, &alive, "db", &["production!"]).await?;
    let cordon = json!({ "spec": { "unschedulable": true } });
    kube.call_at(api, "PATCH", "/api/v1/nodes/remote", &cordon).await?;
    deployment.stdout("center fence production")?;
    wait_for_placement(&kube, api, &alive, "db", &["recovery"]).await?;

    kube.heartbeat(api, "production").await?;
    let wait_for_taints = async |expected: &[&str]| {
        eventually("the node's taints", TIMEOUT, || async {
            let taints = kube.taints(api, "production").await?;
            ensure!(taints == expected, "{taints:?}");
            Ok(())
        })
        .await
    };
    wait_for_taints(&[OUT_OF_SERVICE]).await?;
    deployment.stdout("center fence production --undo")?;
    wait_for_taints(&[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_moves_all_pods_and_nodes_return_to_service() -> Result<()> {
    let (mut deployment, kube) = start_with_workloads().await?;
    let api = api_address(&deployment, "remote");
    let secrets = "/api/v1/namespaces/default/secrets";
    let create_secret = async |member: &str, name: &str, deployment: &Deployment| {
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name } });
        let site = [("Tripod-Durability", "site")];
        kube.request(api_address(deployment, member), "POST", secrets, &site, &secret).await
    };
    eventually("a site-durable Secret", TIMEOUT, || async {
        let response = create_secret("production", "confirmed", &deployment).await?;
        ensure!([201, 409].contains(&response.status), "{}", response.text());
        Ok(())
    })
    .await?;
    deployment.kill(&["production"])?;
    deployment.kill(&["recovery"])?;
    deployment.wait_promotable(&["remote"])?;
    deployment.stdout("center promote remote --confirm west")?;

    // Nothing but the promotion fences these nodes, or makes a StatefulSet pod move.
    let promoted_at = std::time::Instant::now();
    wait_for_placement(&kube, api, &["remote"], "db", &["remote"]).await?;
    wait_for_placement(&kube, api, &["remote"], "web", &["remote"; 3]).await?;
    eprintln!("pods were rescheduled {:?} after the promotion", promoted_at.elapsed());
    kube.call_at(api, "GET", &format!("{secrets}/confirmed"), &Value::Null).await?;
    let refusal = create_secret("remote", "refused", &deployment).await?;
    ensure!(refusal.status == 503 && refusal.text().contains("PROMOTED"), "{}", refusal.text());

    ensure!(kube.taints(api, "production").await?.iter().any(|key| key == OUT_OF_SERVICE));
    eventually("the returning node is schedulable", TIMEOUT, || async {
        kube.heartbeat(api, "production").await?;
        ensure!(kube.taints(api, "production").await?.is_empty());
        Ok(())
    })
    .await?;
    ensure!(kube.taints(api, "recovery").await?.iter().any(|key| key == OUT_OF_SERVICE));
    Ok(())
}
