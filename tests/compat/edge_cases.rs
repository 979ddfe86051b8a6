//! Edge-case requests that must get the same response from etcd and Tripod.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Lines,
};

/// Strips the server's identity and Raft term from a response.
fn normalize(mut body: Value) -> Value {
    if let Some(header) = body.get_mut("header").and_then(Value::as_object_mut) {
        for name in ["cluster_id", "member_id", "raft_term"] {
            header.remove(name);
        }
    }
    body
}

fn calls() -> Vec<(&'static str, Value)> {
    // Above the request size limit, but below the gRPC message limit.
    let long = "a".repeat(1_600_000);
    let encoded = "YWFh".repeat(533_334);
    vec![
        // URLs are not validated for a member that does not exist.
        ("/v3/cluster/member/update", json!({"ID": "12345"})),
        ("/v3/cluster/member/update", json!({})),
        ("/v3/cluster/member/update", json!({"ID": 1, "peerURLs": ["bad"]})),
        ("/v3/cluster/member/add", json!({"peerURLs": ["bad"]})),
        // The size limit applies to every request that becomes a log entry, not only to puts.
        ("/v3/auth/user/add", json!({"name": long, "password": "x"})),
        ("/v3/auth/user/get", json!({"name": long})),
        ("/v3/auth/user/delete", json!({"name": long})),
        ("/v3/auth/user/changepw", json!({"name": long, "password": "x"})),
        ("/v3/auth/user/grant", json!({"user": long, "role": "r"})),
        ("/v3/auth/user/revoke", json!({"name": "u", "role": long})),
        ("/v3/auth/role/add", json!({"name": long})),
        ("/v3/auth/role/get", json!({"role": long})),
        ("/v3/auth/role/delete", json!({"role": long})),
        ("/v3/auth/role/grant", json!({"name": "r", "perm": {"key": encoded}})),
        ("/v3/auth/role/revoke", json!({"role": "r", "key": encoded})),
        ("/v3/kv/put", json!({"key": encoded})),
        // None of the requests above may have taken effect.
        ("/v3/auth/user/list", json!({})),
        ("/v3/auth/role/list", json!({})),
        ("/v3/kv/range", json!({"key": "AA==", "range_end": "AA=="})),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_case_requests_match_etcd() -> Result<()> {
    let reference = Cluster::start(Options::reference()?).await?;
    let candidate = Cluster::start(Options::candidate(1)?).await?;
    let mut servers = [reference.members[0].http(), candidate.members[0].http()];
    for (path, body) in calls() {
        let mut responses = Vec::new();
        for http in &mut servers {
            let response = http.post(path, &body)?;
            responses.push((response.status, normalize(response.json()?)));
            // etcd responds to a membership change just before Raft marks it as applied, and
            // silently drops another change until then. A read acts as a barrier.
            let barrier = http.post("/v3/kv/range", &json!({"key": "AA=="}))?;
            ensure!(barrier.status == 200, "{path}: follow-up read failed: {}", barrier.text());
        }
        let text = body.to_string();
        let excerpt = text.get(..100).unwrap_or(&text);
        ensure!(responses[0] == responses[1], "{path} {excerpt}: {responses:?}");
    }
    reference.close()?;
    candidate.close()
}

/// Each progress request gets its own response, even if they arrive together.
#[tokio::test(flavor = "multi_thread")]
async fn responds_to_every_progress_request() -> Result<()> {
    let reference = Cluster::start(Options::reference()?).await?;
    let candidate = Cluster::start(Options::candidate(1)?).await?;
    let requests = br#"{"create_request":{"key":"YQ=="}}
        {"progress_request":{}}{"progress_request":{}}{"progress_request":{}}"#;
    for cluster in [&reference, &candidate] {
        let port = cluster.members[0].client_port();
        let mut lines = Lines::post(port, "/v3/watch", requests)?;
        let deadline = Instant::now() + Duration::from_secs(20);
        let created = lines.next(deadline)?.context("created")?;
        ensure!(created["result"]["created"] == true, "{created}");
        for index in 0..3 {
            let progress = lines.next(deadline)?.with_context(|| format!("response {index}"))?;
            ensure!(progress["result"]["watch_id"] == "-1", "{progress}");
        }
    }
    reference.close()?;
    candidate.close()
}
