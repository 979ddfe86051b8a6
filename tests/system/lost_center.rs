//! A center's pods are evicted early only if no member reaches it.

use std::{net::SocketAddr, process::Command, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    kube::Kube,
    namespaces::{self, NetNs, PacketLoss},
    process,
    wait::eventually,
};

const CENTERS: [&str; 3] = ["production", "recovery", "remote"];
const PODS: &str = "/api/v1/namespaces/default/pods";
/// Timeout for a node to time out on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between the heartbeats of the production node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a pod on the recovery node that tolerates its unreachability for `toleration_s`.
fn pod(name: &str, toleration_s: u32) -> Value {
    let toleration = json!({
        "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": toleration_s,
    });
    let container = json!({ "name": "main", "image": "busybox" });
    let spec =
        json!({ "nodeName": "recovery", "containers": [container], "tolerations": [toleration] });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_link_to_the_leader_does_not_lose_a_center() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let namespaces = (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<_>>()?;
    let options = Options::candidate(3)?.flag("--leader-preference=production");
    let mut cluster = Cluster::prepare(Options { namespaces, ..options })?;
    let mut addresses = Vec::new();
    for (member, center) in cluster.members.iter_mut().zip(CENTERS) {
        let address = member.netns()?.address();
        member.add_flag(format!("--center={center}"));
        member.serve_kubernetes(format!("{address}:6443"))?;
        addresses.push(address.to_string());
    }
    cluster.start_stopped().await?;
    let api: SocketAddr = format!("{}:6443", addresses[0]).parse()?;
    let kube = eventually("production leads", START_TIMEOUT, || async {
        ensure!(cluster.leader().await? == 0);
        let kube = Kube::from_data_dir(&cluster.members[0].data_dir)?;
        kube.call_at(api, "GET", "/api/v1/namespaces/kube-node-lease", &Value::Null).await?;
        Ok(kube)
    })
    .await?;
    for center in &CENTERS[..2] {
        kube.register_node(api, center, "east").await?;
    }
    for pod in [pod("impatient", 5), pod("patient", 300)] {
        kube.call_at(api, "POST", PODS, &pod).await?;
    }
    let is_evicted = async |name: &str| {
        let pod = kube.call_at(api, "GET", &format!("{PODS}/{name}"), &Value::Null).await?;
        anyhow::Ok(pod["metadata"]["deletionTimestamp"].is_string())
    };
    let wait_for_eviction = async |name: &str| {
        eventually(name, TIMEOUT, || async {
            kube.heartbeat(api, "production").await?;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            ensure!(is_evicted(name).await?, "not evicted");
            Ok(())
        })
        .await
    };

    for (from, to) in [(&addresses[0], &addresses[1]), (&addresses[1], &addresses[0])] {
        process::run(Command::new("ip").args([
            "rule",
            "add",
            "from",
            from,
            "to",
            to,
            "blackhole",
        ]))?;
    }
    wait_for_eviction("impatient").await?;
    ensure!(!is_evicted("patient").await?, "the remote member still reaches the center");
    cluster.members[1].netns()?.drop_packets(PacketLoss::All)?;
    wait_for_eviction("patient").await?;
    cluster.close()
}
