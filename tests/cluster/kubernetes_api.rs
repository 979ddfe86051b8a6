//! Robustness of the Kubernetes API: malicious objects, thousands of watches, and an agent using
//! another node's certificate.

use std::{
    net::TcpListener,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::{Request, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::JoinSet,
};
use tripod_control_plane::ca;
use tripod_proto::etcdserverpb::MemberAddRequest;
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    kube::Kube,
    latency,
    port::Port,
    target::{mib, resident_bytes},
    wait,
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// Total number of watches, spread over `CONNECTIONS` connections.
const WATCHES: usize = 3_000;
const CONNECTIONS: usize = 10;
/// Timeout for a change to reach all watchers on a busy machine.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn start() -> Result<(Cluster, Port, Kube)> {
    let port = Port::claim()?;
    let options = Options::candidate(1)?
        .flag("--sim-nodes=2")
        .flag("--allow-anonymous-admin")
        .flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
    let cluster = Cluster::start(options).await?;
    let dir = cluster.members[0].data_dir.clone();
    let kube =
        wait::eventually("a kubeconfig", START_TIMEOUT, || async { Kube::from_data_dir(&dir) })
            .await?;
    wait::eventually("default namespace exists", START_TIMEOUT, || {
        kube.call(port.number, "GET", "/api/v1/namespaces/default", &Value::Null)
    })
    .await?;
    Ok((cluster, port, kube))
}

fn config_map(name: &str, data: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": data })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_malicious_objects() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let mut deep = json!("x");
    for _ in 0..100 {
        deep = json!({ "a": deep });
    }
    let labels = |count: usize| -> Value {
        (0..count)
            .map(|index| (format!("l{index}"), Value::from("x")))
            .collect::<serde_json::Map<_, _>>()
            .into()
    };
    let mut with_annotation = config_map("a", json!({}));
    with_annotation["metadata"]["annotations"] = json!({ "a": "x".repeat(300 << 10) });
    let mut with_owner = config_map("a", json!({}));
    with_owner["metadata"]["ownerReferences"] = json!([{ "name": "a" }]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "p" },
        "spec": { "containers": [{ "name": "c", "image": "i", "resources": { "requests": { "cpu": "9e999999" } } }] },
    });
    let selects_all = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": { "name": "r" },
        "spec": { "selector": {}, "template": { "metadata": { "labels": labels(3) }, "spec": { "containers": [] } } },
    });
    for (path, body, want) in [
        (CONFIG_MAPS, config_map("../up", json!({})), "422"),
        (CONFIG_MAPS, config_map("a", json!({ "a": "x".repeat((1 << 20) + 1) })), "422"),
        (CONFIG_MAPS, config_map("a", json!({ "a": "x".repeat(4 << 20) })), "413"),
        (CONFIG_MAPS, config_map("a", json!({ "a": deep })), "400"),
        (CONFIG_MAPS, with_annotation, "422"),
        (CONFIG_MAPS, with_owner, "422"),
        (CONFIG_MAPS, json!([]), "400"),
        (
            CONFIG_MAPS,
            json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "a" } }),
            "400",
        ),
        ("/api/v1/namespaces/default/pods", pod, "4"),
        ("/apis/apps/v1/namespaces/default/replicasets", selects_all, "422"),
        ("/api/v1/namespaces/none/configmaps", config_map("a", json!({})), "404"),
    ] {
        let result = kube.call(port.number, "POST", path, &body).await;
        let error = result
            .err()
            .with_context(|| format!("{path} accepted the object, expected {want}"))?
            .to_string();
        let excerpt: String = error.chars().take(300).collect();
        ensure!(error.contains(&format!(": {want}")), "expected {want}, got: {excerpt}");
        ensure!(error.contains("\"kind\":\"Status\""), "no Status: {excerpt}");
    }
    let remaining = kube.call(port.number, "GET", CONFIG_MAPS, &Value::Null).await?;
    let names: Vec<&Value> = remaining["items"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| &item["metadata"]["name"])
        .collect();
    ensure!(names == ["kube-root-ca.crt"], "{names:?}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_reaches_thousands_of_watches() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let mut watches = JoinSet::new();
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let stream = kube.connect(port.number, &[b"h2"]).await?;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        connections.push(tokio::spawn(connection));
        for _ in 0..WATCHES / CONNECTIONS {
            let uri = format!(
                "https://127.0.0.1{CONFIG_MAPS}?watch=1&fieldSelector=metadata.name%3Dnews"
            );
            let mut sender = sender.clone();
            let response =
                sender.send_request(Request::get(uri).body(Empty::<Bytes>::new())?).await?;
            ensure!(response.status() == 200, "{}", response.status());
            let mut body = response.into_body();
            watches.spawn(async move {
                let frame = body.frame().await.context("the watch ended")??;
                let data = frame.into_data().ok().context("not a data frame")?;
                ensure!(data.starts_with(b"{\"type\":\"ADDED\""), "{data:?}");
                Ok(())
            });
        }
    }
    let started = Instant::now();
    kube.call(port.number, "POST", CONFIG_MAPS, &config_map("news", json!({ "a": "b" }))).await?;
    let deliveries = tokio::time::timeout(DELIVERY_TIMEOUT, watches.join_all()).await;
    for received in deliveries.context("some watches missed the change")? {
        received?;
    }
    latency::report("delivery", started.elapsed());
    cluster.close()
}

/// Watches that are never read, and the writes they miss. The total far exceeds what the member may
/// buffer.
const UNREAD_WATCHES: usize = 50;
const UNREAD_WRITES: usize = 100;
const UNREAD_BYTES: usize = 200 << 10;
/// Allowed memory growth, including history, the objects and in-flight data.
const UNREAD_BYTES_MAX: u64 = 200 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_use_bounded_memory() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let mut unread = Vec::new();
    for _ in 0..UNREAD_WATCHES {
        let mut stream = kube.connect(port.number, &[]).await?;
        let request = format!("GET {CONFIG_MAPS}?watch=1 HTTP/1.1\r\nhost: a\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        unread.push(stream);
    }
    let pid = cluster.members[0].pid()?;
    let before = resident_bytes(pid)?;
    kube.call(port.number, "POST", CONFIG_MAPS, &config_map("long", json!({}))).await?;
    for number in 0..UNREAD_WRITES {
        let text = format!("{number}").repeat(UNREAD_BYTES);
        let change = json!({ "data": { "a": text[..UNREAD_BYTES] } });
        kube.call(port.number, "PATCH", &format!("{CONFIG_MAPS}/long"), &change).await?;
    }
    let growth = resident_bytes(pid)?.saturating_sub(before);
    let sent = UNREAD_WATCHES * UNREAD_WRITES * UNREAD_BYTES;
    eprintln!("{} MB for watchers that read none of {} MB", mib(growth), sent >> 20);
    ensure!(growth < UNREAD_BYTES_MAX, "{} MB", mib(growth));
    // A client that resumes reading gets an expiry error and can relist.
    let mut received = String::new();
    let mut slow_watch = unread.swap_remove(0);
    let read = async {
        let mut chunk = vec![0; 1 << 20];
        while !received.contains("too old resource version") {
            let length = slow_watch.read(&mut chunk).await?;
            ensure!(length > 0, "watch ended without an error");
            received = String::from_utf8_lossy(&chunk[..length]).into_owned();
        }
        Ok(())
    };
    tokio::time::timeout(DELIVERY_TIMEOUT, read).await??;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selectors_may_match_everything() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let match_all = json!({});
    let budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "all" },
        "spec": { "minAvailable": "100%", "selector": match_all },
    });
    kube.call(
        port.number,
        "POST",
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets",
        &budget,
    )
    .await?;
    let affinity_term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": match_all, "namespaceSelector": match_all });
    let spread = json!({
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": match_all,
    });
    let spec = json!({
        "containers": [{ "name": "c", "image": "i" }], "topologySpreadConstraints": [spread],
        "affinity": { "podAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 9, "podAffinityTerm": affinity_term }] } },
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
        "spec": {
            "replicas": 40, "selector": { "matchLabels": { "app": "web" } },
            "template": { "metadata": { "labels": { "app": "web" } }, "spec": spec },
        },
    });
    let path = "/apis/apps/v1/namespaces/default/deployments";
    kube.call(port.number, "POST", path, &deployment).await?;
    wait::eventually("all pods run, half of them on each node", START_TIMEOUT, || async {
        let pods = kube.call(port.number, "GET", PODS, &Value::Null).await?;
        let items = pods["items"].as_array().context("missing items")?;
        let running = items.iter().filter(|pod| pod["status"]["phase"] == "Running");
        let on_first_node =
            running.clone().filter(|pod| pod["spec"]["nodeName"] == "simulated-0001");
        let counts = (running.count(), on_first_node.count());
        ensure!(counts == (40, 20), "{counts:?}");
        Ok(())
    })
    .await?;
    let status_path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/all/status";
    wait::eventually("disruption budget counts the pods", START_TIMEOUT, || async {
        let budget = kube.call(port.number, "GET", status_path, &Value::Null).await?;
        ensure!(budget["status"]["currentHealthy"] == 40, "{budget}");
        ensure!(budget["status"]["disruptionsAllowed"] == 0, "{budget}");
        Ok(())
    })
    .await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_port_conflict_does_not_stop_store() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let options = Options::candidate(1)?.flag(format!("--orchestrator-listen={address}"));
    let cluster = Cluster::start(options).await?;
    cluster.members[0].client().put("kept", "x").await?;
    wait::eventually("port conflict is logged", START_TIMEOUT, || async {
        let output = cluster.members[0].log();
        ensure!(output.contains("failed to bind the Kubernetes API port"), "{output}");
        ensure!(output.contains(&address.to_string()), "{output}");
        Ok(())
    })
    .await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_serves_api_and_forwards_writes() -> Result<()> {
    let (mut cluster, voter_port, kube) = start().await?;
    let new_member = cluster.prepare_member()?;
    let url = cluster.members[new_member].peer_url();
    let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    wait::eventually("a learner is added", START_TIMEOUT, || async {
        Ok(cluster.members[0].client().cluster().member_add(request.clone()).await?)
    })
    .await?;
    let port = Port::claim()?;
    let listen = format!("--orchestrator-listen=127.0.0.1:{}", port.number);
    cluster.members[new_member].add_flag(listen);
    let keys = cluster.members[0].data_dir.join("encryption.keys");
    cluster.members[new_member].add_flag(format!("--encryption-key-file={}", keys.display()));
    cluster.members[new_member].start()?;
    wait::eventually("the learner's API", START_TIMEOUT, || async {
        kube.call(port.number, "GET", CONFIG_MAPS, &Value::Null).await
    })
    .await?;
    ensure!(cluster.members[new_member].client().status().await?.is_learner);
    kube.call(port.number, "POST", CONFIG_MAPS, &config_map("passed-on", json!({ "a": "b" })))
        .await?;
    for port in [&voter_port, &port] {
        let read = kube
            .call(port.number, "GET", &format!("{CONFIG_MAPS}/passed-on"), &Value::Null)
            .await?;
        ensure!(read["data"]["a"] == "b", "{read}");
    }
    // A learner still rejects writes on the etcd API.
    let result = cluster.members[new_member].client().put("a", "b").await;
    ensure!(result.is_err(), "learner accepted a write");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_cannot_access_other_nodes() -> Result<()> {
    let (cluster, port, kube) = start().await?;
    let call = async |client: &Kube, method: &str, path: &str, body: Value| {
        client.call(port.number, method, path, &body).await
    };
    // Request a node certificate, as `tripod node` does with the admin kubeconfig.
    let issued = ca::generate_csr("system:node:mine", &["system:nodes".to_owned()])?;
    let request = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": { "name": "mine" },
        "spec": {
            "request": STANDARD.encode(&issued.certificate), "usages": ["digital signature", "client auth"],
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        },
    });
    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    call(&kube, "POST", REQUESTS, request).await?;
    let certificate = wait::eventually("a certificate", START_TIMEOUT, || async {
        let csr = call(&kube, "GET", &format!("{REQUESTS}/mine"), Value::Null).await?;
        let signed = csr["status"]["certificate"].as_str().context("not signed yet")?.to_owned();
        Ok(STANDARD.decode(signed)?)
    })
    .await?;
    let agent = kube.with_identity(&certificate, issued.key.as_bytes())?;
    let node =
        |name: &str| json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } });
    call(&agent, "POST", "/api/v1/nodes", node("mine")).await?;
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "s" } });
    call(&kube, "POST", "/api/v1/namespaces/default/secrets", secret).await?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "p" },
        "spec": { "nodeName": "simulated-0001", "containers": [{ "name": "c", "image": "i" }] },
    });
    call(&kube, "POST", "/api/v1/namespaces/default/pods", pod).await?;
    let patch = json!({ "metadata": { "labels": { "taken": "over" } } });
    for (method, path, body) in [
        ("POST", "/api/v1/nodes", node("other")),
        ("PATCH", "/api/v1/nodes/simulated-0001", patch.clone()),
        ("DELETE", "/api/v1/nodes/simulated-0001", Value::Null),
        (
            "PATCH",
            "/api/v1/namespaces/default/pods/p/status",
            json!({ "status": { "phase": "Failed" } }),
        ),
        ("DELETE", "/api/v1/namespaces/default/pods/p", Value::Null),
        ("GET", "/api/v1/namespaces/default/secrets/s", Value::Null),
        ("GET", "/api/v1/secrets", Value::Null),
        ("GET", "/api/v1/pods", Value::Null),
        ("POST", "/api/v1/namespaces/default/serviceaccounts/default/token", json!({})),
        (
            "PATCH",
            "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/simulated-0001",
            patch,
        ),
    ] {
        let result = call(&agent, method, path, body).await;
        let error =
            result.err().with_context(|| format!("{method} {path} was allowed"))?.to_string();
        ensure!(error.contains(": 403"), "{error}");
    }
    cluster.close()
}

/// Each node port is a key in the Service's transaction, and `--max-txn-ops` is 128.
#[tokio::test]
async fn control_plane_transactions_may_exceed_max_txn_ops() -> Result<()> {
    let (_cluster, port, kube) = start().await?;
    let ports: Vec<Value> =
        (1..=150).map(|number| json!({ "name": format!("p{number}"), "port": number })).collect();
    let spec = json!({ "type": "NodePort", "ports": ports });
    let service = json!({ "metadata": { "name": "wide" }, "spec": spec });
    let created =
        kube.call(port.number, "POST", "/api/v1/namespaces/default/services", &service).await?;
    ensure!(created["spec"]["ports"][149]["nodePort"].is_u64(), "{created}");
    Ok(())
}

#[tokio::test]
async fn resize_and_external_metrics_say_that_they_are_not_supported() -> Result<()> {
    let fixture = tripod_test_support::tenants::Fixture::start(&[]).await?;
    fixture.add_tenant("a", "admin").await?;
    let resize = "/api/v1/namespaces/a/pods/p/resize";
    let response = fixture.send(&[], "PATCH", resize, &json!({})).await?;
    ensure!(response.status == 404 && response.text().contains("resized in place"), "{response:?}");
    let external =
        json!({ "metric": { "name": "m" }, "target": { "type": "Value", "value": "1" } });
    let autoscaler = json!({ "metadata": { "name": "a" }, "spec": {
        "maxReplicas": 2, "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "a" },
        "metrics": [{ "type": "External", "external": external }],
    } });
    let autoscalers = "/apis/autoscaling/v2/namespaces/a/horizontalpodautoscalers";
    let response = fixture.as_tenant("a", "POST", autoscalers, &autoscaler).await?;
    let is_warning = |(name, text): &(String, String)| {
        name == "warning" && text.contains("spec.metrics[0]: External metrics are not supported")
    };
    ensure!(response.headers.iter().any(is_warning), "{response:?}");
    fixture.cluster.close()
}
