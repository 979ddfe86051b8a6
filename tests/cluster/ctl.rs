//! Flags that `tripod ctl` adopts from etcdctl 3.6.

use std::process::Command;

use anyhow::{Result, ensure};
use tripod::etcd::proto::etcdserverpb::SnapshotRequest;
use tripod_test_support::cluster::{Cluster, Options};

/// Runs the command and returns its exit code and stdout.
fn run(
    mut command: Command,
    env_vars: &[(&str, String)],
    arguments: &[String],
) -> Result<(Option<i32>, String)> {
    let output = command
        .env("ETCDCTL_API", "3")
        .envs(env_vars.iter().map(|(name, value)| (name, value)))
        .arg("--command-timeout=5s")
        .args(arguments)
        .output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

/// Covers flags added in etcdctl 3.6, including a serializable member list without quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn supports_etcdctl_3_6_flags() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(2)?).await?;
    let client = cluster.members[0].client();
    for key in ["a", "b", "a"] {
        client.put(key, "1").await?;
    }
    let first = client.get("b").await?.kvs[0].mod_revision;
    let ctl = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.arg("ctl").arg(format!("--endpoints={}", cluster.members[0].client_url()));
        run(command, &[], &arguments.iter().map(|&text| text.to_owned()).collect::<Vec<_>>())
    };
    for (flag, revision, want) in [
        ("--min-create-rev", first, "b\n"),
        ("--max-create-rev", first - 1, "a\n"),
        ("--min-mod-rev", first + 1, "a\n"),
        ("--max-mod-rev", first, "b\n"),
    ] {
        let flag = format!("{flag}={revision}");
        let (code, output) = ctl(&["get", "--prefix", "", "--keys-only", &flag])?;
        let keys: String = output
            .lines()
            .filter(|line| !line.is_empty())
            .map(|line| format!("{line}\n"))
            .collect();
        ensure!(code == Some(0) && keys == want, "{flag}: {code:?} {output:?}");
    }
    let status = client.status().await?;
    ensure!(status.storage_version == status.version, "{status:?}");
    let mut snapshot = client.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
    let version = snapshot.message().await?.map(|first| first.version);
    ensure!(version == Some(status.storage_version), "snapshot has version {version:?}");
    drop(snapshot);
    cluster.members[1].kill()?;
    let ctl = |consistency: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.arg("ctl").arg(format!("--endpoints={}", cluster.members[0].client_url()));
        run(command, &[], &["member", "list", "--consistency", consistency].map(str::to_owned))
    };
    let (code, output) = ctl("s")?;
    ensure!(code == Some(0) && output.lines().count() == 2, "{code:?} {output:?}");
    let (code, _) = ctl("l")?;
    ensure!(code != Some(0), "linearizable read succeeded without quorum");
    cluster.close()
}
