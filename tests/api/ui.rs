//! Tests the data behind `/ui`, and the overview that every member serves for the whole cluster.
//! `tests/compat/browser.rs` renders the page.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Http,
    wait,
};

/// Timeout for members to publish their placement.
const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_cluster_overview() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    for (member, site) in cluster.members.iter_mut().zip(["oslo", "oslo", "bergen"]) {
        member.add_flag(format!("--site={site}"));
        member.serve_kubernetes("127.0.0.1:0")?;
        member.add_flag("--sim-nodes=2");
    }
    cluster.members[2].add_flag("--enable-ui=false");
    cluster.start_stopped().await?;
    let leader = cluster.leader().await?;
    for member in &cluster.members {
        let overview = wait::eventually("all sites are known", TIMEOUT, || async {
            let mut http = Http::new(member.client_port());
            let overview = http.post("/v3/maintenance/overview", &json!({}))?.json()?;
            let sites = overview["siteLosses"].as_array().map_or(0, Vec::len);
            ensure!(sites == 2, "{overview}");
            Ok(overview)
        })
        .await?;
        let members = overview["members"].as_array().map(Vec::as_slice).unwrap_or_default();
        let leader_entry = members.iter().find(|entry| entry["ID"] == overview["leader"]);
        ensure!(members.len() == 3, "{overview}");
        ensure!(
            leader_entry.is_some_and(|entry| entry["name"] == cluster.members[leader].name),
            "{overview}"
        );
    }
    // Members that serve the Kubernetes API also report workloads per center.
    wait::eventually("nodes by center", TIMEOUT, || async {
        let mut http = Http::new(cluster.members[0].client_port());
        let overview = http.post("/v3/maintenance/overview", &json!({}))?.json()?;
        let nodes = |center: &str| {
            let mut all = overview["workloads"].as_array().into_iter().flatten();
            all.find(|entry| entry["center"] == center).map(|entry| entry["nodes"].clone())
        };
        ensure!(nodes("production") == Some(json!(1)), "{overview}");
        ensure!(nodes("local-recovery") == Some(json!(1)), "{overview}");
        Ok(())
    })
    .await?;
    let page = Http::new(cluster.members[0].client_port()).get("/ui")?;
    ensure!(page.status == 200 && page.text().contains("/ui/data"), "{page:?}");
    ensure!(page.header("content-security-policy").is_some(), "{page:?}");
    let root = Http::new(cluster.members[0].client_port()).get("/")?;
    ensure!(root.status == 302 && root.header("location") == Some("/ui"), "{root:?}");
    for path in ["/", "/ui", "/ui/data"] {
        let disabled = Http::new(cluster.members[2].client_port()).get(path)?;
        ensure!(disabled.status == 404, "{disabled:?}");
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_records_history_of_writes_through_other_members() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let (writer, viewer) = (&cluster.members[leader], &cluster.members[(leader + 1) % 3]);
    wait::eventually("a sample with writes", TIMEOUT, || async {
        writer.client().put("key", "value").await?;
        let data = viewer.http().get("/ui/data")?.json()?;
        let mut samples = data["history"].as_array().into_iter().flatten();
        let has_writes = samples.any(|sample| {
            let is_positive = |field: &str| sample[field].as_f64().is_some_and(|value| value > 0.0);
            is_positive("writeRate") && is_positive("commitMs") && sample["lagEntries"].is_u64()
        });
        ensure!(has_writes && data["assessment"]["health"] == "healthy", "{data}");
        Ok(())
    })
    .await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn data_requires_login_once_authentication_is_enabled() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut http = cluster.members[0].http();
    let root = json!({ "name": "root", "password": "secret" });
    http.post("/v3/auth/user/add", &root)?;
    http.post("/v3/auth/user/grant", &json!({ "user": "root", "role": "root" }))?;
    http.post("/v3/auth/enable", &json!({}))?;
    let login = http.post("/v3/auth/authenticate", &root)?.json()?;
    let token = login["token"].as_str().unwrap_or_default();
    for (token, is_valid) in [("", false), ("invalid.1", false), (token, true)] {
        let data = http.request("GET", "/ui/data", &[("Authorization", token)], b"")?.json()?;
        ensure!(data["needsLogin"] == !is_valid, "{token:?}: {data}");
        ensure!(data["assessment"].is_object() == is_valid, "{token:?}: {data}");
        ensure!(is_valid || data["history"] == json!([]), "{token:?}: {data}");
    }
    cluster.close()
}
