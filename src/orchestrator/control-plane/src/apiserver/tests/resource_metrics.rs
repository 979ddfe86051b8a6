//! Tests the metrics API from an agent's tunnel to the response.

use tokio::io::AsyncWriteExt as _;
use tripod_kube_api::usage::{REPORT_BYTES_MAX, Usage, UsageReport};

use super::*;
use crate::resources::{api_services, nodes};

const API: &str = "/apis/metrics.k8s.io/v1beta1";

/// Returns a fixture in which the node `n` has reported the usage of the pod `p`.
async fn reported() -> Fixture {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.add_pod("{}\n").await;
    let registry = &fixture.api.registry;
    registry.create(nodes(), "", named("n"), false).await.unwrap();
    let uid = registry.cache.object(pods(), "default", "p").unwrap().uid.to_string();
    let node =
        Usage { cpu_total_ns: 1_500_000_000, cpu_nanocores: 250_000_000, memory_bytes: 1 << 20 };
    let pods = [(uid, [("c".to_owned(), node)].into())].into();
    let report = UsageReport { timestamp_s: 60, window_ms: 5010, node, pods };
    registry.usage.insert("n", &serde_json::to_vec(&report).unwrap(), registry.env.now());
    fixture
}

async fn body(fixture: &Fixture, path: &str) -> Bytes {
    fixture.get("a", path).await.into_body().collect().await.unwrap().to_bytes()
}

async fn json_body(fixture: &Fixture, path: &str) -> Value {
    serde_json::from_slice(&body(fixture, path).await).unwrap()
}

#[tokio::test]
async fn serves_reported_usage() {
    let fixture = reported().await;
    let usage = json!({ "cpu": "250m", "memory": "1Mi" });
    let node = json_body(&fixture, &format!("{API}/nodes/n")).await;
    assert_eq!((&node["usage"], &node["window"]), (&usage, &json!("5.01s")));
    let list = json_body(&fixture, &format!("{API}/pods")).await;
    assert_eq!(list["items"][0]["containers"], json!([{ "name": "c", "usage": usage }]));
    for empty in ["pods?labelSelector=a%3Db", "namespaces/other/pods"] {
        assert_eq!(json_body(&fixture, &format!("{API}/{empty}")).await["items"], json!([]));
    }
    let series = body(&fixture, "/api/v1/nodes/n/proxy/metrics/resource").await;
    let line = "\ncontainer_cpu_usage_seconds_total{container=\"c\",namespace=\"default\",pod=\"p\"} 1.500000000 60000\n";
    assert!(String::from_utf8_lossy(&series).contains(line), "{series:?}");
}

#[tokio::test]
async fn rejects_other_requests() {
    let fixture = reported().await;
    for (user, path, code) in [
        ("", "pods", 403),
        ("a", "pods?watch=1", 405),
        ("a", "pods?fieldSelector=status.podIP%3D192.0.2.1", 400),
        ("a", "nodes/other", 404),
        ("a", "secrets", 404),
        ("a", "namespaces/default/pods/p/log", 404),
    ] {
        assert_eq!(fixture.get(user, &format!("{API}/{path}")).await.status(), code, "{path}");
    }
}

#[tokio::test]
async fn can_be_turned_off() {
    let mut fixture = reported().await;
    let is_listed = |groups: Value| groups.to_string().contains("metrics.k8s.io");
    assert!(is_listed(json_body(&fixture, "/apis").await));
    let mut registry = fixture.api.registry.clone();
    registry.settings = Arc::new(Settings { enable_metrics_api: false, ..Settings::default() });
    fixture.api = ApiServer::new(registry, Arc::clone(&fixture.api.shared));
    assert!(!is_listed(json_body(&fixture, "/apis").await));
    assert_eq!(fixture.get("a", &format!("{API}/pods")).await.status(), 404);
}

#[tokio::test]
async fn yields_to_an_api_service() {
    let fixture = reported().await;
    let mut api_service = named("v1beta1.metrics.k8s.io");
    api_service["spec"] = json!({
        "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100,
        "versionPriority": 100, "service": { "namespace": "default", "name": "metrics-server" },
    });
    fixture.api.registry.create(api_services(), "", api_service, false).await.unwrap();
    assert_eq!(fixture.get("a", &format!("{API}/pods")).await.status(), 503);
}

#[tokio::test]
async fn oversized_report_closes_the_tunnel() {
    let (tunnels, mut lines) = (Tunnels::default(), Vec::new());
    let (mut agent, member) = tokio::io::duplex(2 * REPORT_BYTES_MAX);
    agent.write_all(b"first\n").await.unwrap();
    agent.write_all(&vec![b'a'; REPORT_BYTES_MAX]).await.unwrap();
    let serve = tunnels.serve("n", member, |line| lines.push(line.to_vec()));
    timeout(DEADLINE, serve).await.unwrap();
    assert_eq!(lines, [b"first\n"]);
}
