//! Member configuration from flags, files and the environment: invalid settings are rejected and
//! valid ones take effect.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use tonic::Code;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::{Client, open_ended},
    cluster::{Cluster, Options},
    wait,
};

/// Timeout for the first auto-compaction, with a retention of one second.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between watch progress notifications.
const PROGRESS_INTERVAL: &str = "100ms";
/// Timeout for several progress notifications.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn invalid_setting_exits_with_code_2_without_side_effects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let cases: [(&[&str], &str); 6] = [
        (&["--no-such-flag"], "no-such-flag"),
        (&["--heartbeat-interval=fast"], "heartbeat-interval"),
        (&["--heartbeat-interval=300", "--election-timeout=1000"], "--election-timeout[1000ms]"),
        (&["--max-txn-ops=0"], "max-txn-ops"),
        (&["--initial-cluster=other=http://127.0.0.1:2380"], "initial-cluster"),
        (&["--config-file=/no/such/file"], "/no/such/file"),
    ];
    for (flags, expected) in cases {
        let output = Command::new(env!("CARGO_BIN_EXE_tripod"))
            .args(["serve", "--data-dir"])
            .arg(&data)
            .args(flags)
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(2), "{flags:?}: {}: {stderr}", output.status);
        ensure!(stderr.contains(expected), "{flags:?}: {stderr}");
        ensure!(!data.exists(), "{flags:?} left data behind");
    }
    Ok(())
}

/// Runs a transaction with `count` puts.
async fn txn_with_puts(client: &Client, count: usize) -> Result<(), tonic::Status> {
    let put =
        |index: usize| pb::PutRequest { key: format!("k{index}").into(), ..Default::default() };
    let operation =
        |index| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(index))) };
    let success = (0..count).map(operation).collect();
    client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await?;
    Ok(())
}

/// Checks that transactions are limited to two operations.
async fn check_txn_op_limit(client: &Client) -> Result<()> {
    txn_with_puts(client, 2).await?;
    let status = txn_with_puts(client, 3).await.expect_err("three operations");
    let text = "etcdserver: too many operations in txn request";
    ensure!((status.code(), status.message()) == (Code::InvalidArgument, text), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn honors_config_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    let member = &mut cluster.members[0];
    let (client, peer) = (member.client_url(), member.peer_url());
    let (data, file) = (dir.path().join("data"), dir.path().join("etcd.yaml"));
    fs::write(
        &file,
        format!(
            "name: filed\n\
             data-dir: {}\n\
             listen-client-urls: {client}\n\
             advertise-client-urls: {client}\n\
             listen-peer-urls: {peer}\n\
             initial-advertise-peer-urls: {peer}\n\
             initial-cluster: filed={peer}\n\
             max-txn-ops: 2\n\
             log-level: error\n\
             auto-compaction-mode: periodic\n\
             auto-compaction-retention: 1s\n",
            data.display()
        ),
    )?;
    member.add_flag(format!("--config-file={}", file.display()));
    cluster.start_stopped().await?;
    ensure!(data.join("member").is_dir(), "data-dir from the config file was ignored");

    let client = cluster.members[0].client();
    let members = client.cluster().member_list(pb::MemberListRequest::default()).await?;
    ensure!(members.into_inner().members[0].name == "filed");
    check_txn_op_limit(&client).await?;
    wait::eventually("old revisions are compacted", COMPACTION_TIMEOUT, || async {
        client.put("k", "v").await?;
        let old = pb::RangeRequest { key: "k".into(), revision: 2, ..Default::default() };
        match client.kv().range(old).await {
            Err(status) if status.message().ends_with("has been compacted") => Ok(()),
            response => bail!("{response:?}"),
        }
    })
    .await?;
    let log = cluster.members[0].log();
    ensure!(!log.contains("ready to serve client requests"), "log level was ignored: {log}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn honors_environment_variables() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    let member = &mut cluster.members[0];
    member.set_env("ETCD_MAX_TXN_OPS", "2");
    member.set_env("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", PROGRESS_INTERVAL);
    cluster.start_stopped().await?;
    let client = cluster.members[0].client();
    check_txn_op_limit(&client).await?;

    let watch = |watch_id, progress_notify| {
        let key = "quiet".into();
        let create =
            pb::WatchCreateRequest { key, watch_id, progress_notify, ..Default::default() };
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        pb::WatchRequest { request_union: Some(union) }
    };
    let requests = open_ended(vec![watch(1, false), watch(2, true)]);
    let mut responses = client.watch_service().watch(requests).await?.into_inner();
    let revision = client.revision().await?;
    let notifications = async {
        let (mut created, mut notified) = (0, 0);
        while notified < 3 {
            let response = responses.message().await?.context("the watch ended")?;
            if response.created {
                created += 1;
                continue;
            }
            let notified_revision = response.header.as_ref().map_or(0, |header| header.revision);
            ensure!(
                response.watch_id == 2,
                "only watch 2 requested progress notifications: {response:?}"
            );
            ensure!(response.events.is_empty() && notified_revision == revision, "{response:?}");
            notified += 1;
        }
        ensure!(created == 2);
        Ok(())
    };
    tokio::time::timeout(PROGRESS_TIMEOUT, notifications)
        .await
        .context("timed out waiting for progress notifications")??;
    cluster.close()
}
