//! What etcd 3.6 and 3.7 added, and the differential tests therefore cannot compare. Source: the code
//! of etcd 3.7.1.

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use serde_json::json;
use tonic::{Code, Status};
use tripod::proto::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Options},
    server::Server,
};

const VALUE_BYTES: usize = 30_000;

async fn start(keys: usize) -> Result<(Cluster, Client)> {
    let server = Cluster::start(Options::candidate(1)?).await?;
    let client = Client::new(&format!("http://127.0.0.1:{}", server.members[0].client_port()));
    let put = |key| client.put(format!("k{key:04}"), vec![1; VALUE_BYTES]);
    futures::future::try_join_all((0..keys).map(put)).await?;
    Ok((server, client))
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }
}

async fn merge(client: &Client, request: RangeRequest) -> Result<RangeResponse, Status> {
    let mut chunks = client.kv().range_stream(request).await?.into_inner();
    let mut merged = RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap_or_default().encode_to_vec();
        assert!(merged.header.is_none() && chunk.len() < (64 << 10) + 2 * VALUE_BYTES);
        merged.merge(&chunk[..]).expect("it was just encoded");
    }
    Ok(merged)
}

#[tokio::test]
async fn chunks_add_up_to_the_range() -> Result<()> {
    let (server, client) = start(40).await?;
    client.delete("k0007").await?;
    for (key, range_end) in
        [("k", "l"), ("k0003", ""), ("k0030", "\0"), ("x", "y"), ("l", "k"), ("", "")]
    {
        for limit in [-1, 0, 1, 8, 9, 39, 40] {
            for (revision, flags) in
                [0, 20, 99].into_iter().flat_map(|it| (0..3).map(move |flags| (it, flags)))
            {
                let (key, range_end, keys_only, count_only) =
                    (key.into(), range_end.into(), flags == 1, flags == 2);
                let request = RangeRequest {
                    key,
                    range_end,
                    limit,
                    revision,
                    keys_only,
                    count_only,
                    ..all()
                };
                let describe = |status: Status| (status.code(), status.message().to_owned());
                let whole =
                    client.kv().range(request.clone()).await.map(tonic::Response::into_inner);
                let merged = merge(&client, request.clone()).await;
                ensure!(merged.map_err(describe) == whole.map_err(describe), "{request:?}");
            }
        }
    }
    for request in
        [RangeRequest { sort_order: 2, ..all() }, RangeRequest { min_mod_revision: 2, ..all() }]
    {
        ensure!(merge(&client, request).await.is_err_and(|it| it.code() == Code::Unimplemented));
    }
    let ctl = |flags: &[&str]| {
        let mut ctl = std::process::Command::new(env!("CARGO_BIN_EXE_tripod"));
        let endpoint = format!("--endpoints=127.0.0.1:{}", server.members[0].client_port());
        ctl.args(["ctl", &endpoint, "get", "k", "--prefix", "--limit=9", "-w=json"])
            .args(flags)
            .output()
    };
    let (streamed, whole) = (ctl(&["--stream"])?, ctl(&[])?);
    ensure!(streamed.status.success() && streamed.stdout == whole.stdout);
    server.close()
}

/// A member that had read the range in advance would not notice the compaction.
#[tokio::test]
async fn reads_at_the_pace_of_the_client() -> Result<()> {
    let (server, client) = start(1000).await?;
    let other = Client::new(&format!("http://127.0.0.1:{}", server.members[0].client_port()));
    let mut chunks = other.kv().range_stream(all()).await?.into_inner();
    chunks.message().await?.context("no first chunk")?;
    client.delete("k0999").await?;
    client
        .kv()
        .compact(CompactionRequest { revision: client.revision().await?, physical: true })
        .await?;
    let mut bytes = 0;
    let status = loop {
        match chunks.message().await {
            Ok(chunk) => bytes += chunk.context("the stream has ended")?.encoded_len(),
            Err(status) => break status,
        }
    };
    // Most of that is in the client's flow control window.
    ensure!(status.code() == Code::OutOfRange && bytes < 5 << 20, "{status} after {bytes} bytes");
    drop((chunks, other));
    server.close()
}

#[test]
fn status_has_the_quota_and_tokens_may_be_bearers() -> Result<()> {
    let flags = [
        "--quota-backend-bytes=5000000",
        "--feature-gates=FastLeaseKeepAlive=true,PriorityRequest=true",
    ];
    let server = Server::start(&flags)?;
    let post = |path: &str, body| server.http().post(&format!("/v3/{path}"), &body)?.json();
    let status = post("maintenance/status", json!({}))?;
    ensure!(status["dbSizeQuota"] == "5000000" && status["downgradeInfo"] == json!({}), "{status}");
    let root = json!({ "name": "root", "password": "secret", "user": "root", "role": "root" });
    for path in ["auth/user/add", "auth/user/grant", "auth/enable"] {
        post(path, root.clone())?;
    }
    ensure!(post("auth/status", json!({}))?["enabled"] == true);
    let token = post("auth/authenticate", root)?["token"].as_str().context("no token")?.to_owned();
    for (token, want) in [(format!("Bearer {token}"), 200), (format!("{token}999"), 401)] {
        let response = server.http().request(
            "POST",
            "/v3/auth/user/list",
            &[("Authorization", &token)],
            b"{}",
        )?;
        ensure!(response.status == want, "{}", response.text());
        let mut ctl = std::process::Command::new(env!("CARGO_BIN_EXE_tripod"));
        ctl.args([
            "ctl",
            "get",
            "a",
            "--auth-jwt-token",
            &token,
            &format!("--endpoints=:{}", server.port()),
        ]);
        ensure!(ctl.output()?.status.success() == (want == 200));
    }
    server.close()
}
