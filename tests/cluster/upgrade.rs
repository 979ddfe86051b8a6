//! Compatibility with data directories written by earlier builds.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use serde_json::Value;
use tripod::etcd::proto::etcdserverpb as pb;
use tripod_test_support::{
    binary::repository,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    kube::Kube,
    port::Port,
    wait,
};

/// Data directory of a single member, written by commit 1f5c269. The member was killed with SIGKILL
/// right after the put of `unflushed`, so that key exists only in the Raft log.
const FIXTURE: &str = "tests/cluster/data-1f5c269.tar.gz";
/// The fixture's compact revision, at which the key `history` had its second value.
const COMPACT_REVISION: i64 = 33;
/// The `HashKV` result that the old build reported before it was killed.
const HASH: u32 = 408_325_907;
/// The lease attached to the key `leased`.
const LEASE_ID: i64 = 7;

async fn assert_fixture_contents(member: &Member) -> Result<()> {
    let client = member.client();
    assert_eq!(client.hash_kv(0).await?.hash, HASH);
    assert_eq!(client.get("unflushed").await?.kvs[0].value, "only-in-the-raft-log");
    assert_eq!(client.get("deleted").await?.count, 0);

    assert_eq!(client.get("history").await?.kvs[0].value, "three");
    let range_at =
        |revision| pb::RangeRequest { key: "history".into(), revision, ..Default::default() };
    assert_eq!(
        client.kv().range(range_at(COMPACT_REVISION)).await?.into_inner().kvs[0].value,
        "two"
    );
    let compacted = client.kv().range(range_at(COMPACT_REVISION - 1)).await;
    ensure!(compacted.is_err_and(|status| status.message().contains("compacted")));

    let request = pb::LeaseTimeToLiveRequest { id: LEASE_ID, keys: true };
    assert_eq!(client.lease().lease_time_to_live(request).await?.into_inner().keys, ["leased"]);
    let request = pb::AuthUserGetRequest { name: "alice".into() };
    assert_eq!(client.auth().user_get(request).await?.into_inner().roles, ["reader"]);
    assert_eq!(member.http().get("/v2/keys/old")?.json()?["node"]["value"], "v2");
    Ok(())
}

#[tokio::test]
async fn a_data_directory_written_by_1f5c269_opens() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    let dir = cluster.members[0].data_dir.clone();
    fs::create_dir_all(&dir)?;
    let archive = repository().join(FIXTURE);
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(&dir).status()?;
    ensure!(status.success(), "tar: {status}");
    for _ in 0..2 {
        cluster.start_stopped().await?;
        assert_fixture_contents(&cluster.members[0]).await?;
        cluster.members[0].stop()?;
    }

    // The orchestrator starts last because its writes change the hash.
    let port = Port::claim()?;
    cluster.members[0].add_flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
    cluster.start_stopped().await?;
    let path = "/api/v1/namespaces/default/configmaps/fixture";
    let config_map = wait::eventually(path, START_TIMEOUT, || async {
        Kube::from_data_dir(&dir)?.call(port.number, "GET", path, &Value::Null).await
    })
    .await?;
    assert_eq!(config_map["data"]["key"], "value");
    cluster.members[0].client().put("new", "value").await?;
    cluster.close()
}

#[tokio::test]
async fn the_pre_release_storage_format_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &mut cluster.members[0];
    member.stop()?;
    let dir = member.data_dir.join("member");
    fs::rename(dir.join("store"), dir.join("db"))?;
    member.start()?;
    ensure!(!member.wait_exit(START_TIMEOUT)?.success());
    ensure!(member.log().contains("unsupported pre-release storage format"));
    ensure!(dir.join("db").exists() && !dir.join("store").exists(), "the directory was modified");
    cluster.close()
}
