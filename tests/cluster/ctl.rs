//! Flags that `tripod ctl` adopts from etcdctl 3.6, and its failover between endpoints.

use std::{
    io::{Read as _, Write as _},
    process::{Command, Output, Stdio},
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use tripod_proto::etcdserverpb::SnapshotRequest;
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    wait::eventually,
};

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
    ensure!(status.storage_version == "3.6.0" && status.version == "3.7.0", "{status:?}");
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

/// Returns `tripod ctl ARGS`. Its timeouts are too long to be what makes it fail over.
fn ctl(endpoints: &[String], args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
    command.args(["ctl", "--dial-timeout=60s", "--command-timeout=40s", "--endpoints"]);
    command.arg(endpoints.join(",")).args(args.split(' '));
    command
}

fn stdout(output: Output) -> Result<String> {
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_leaves_no_process_of_its_command() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let endpoints = [cluster.members[0].client_url()];
    for is_killed in [false, true] {
        let mut lock = ctl(&endpoints, "lock --ttl=2 job -- sh -c");
        let mut lock = lock.arg("(echo; sleep 100); true").stdout(Stdio::piped()).spawn()?;
        let mut output = lock.stdout.take().context("no pipe")?;
        output.read_exact(&mut [0])?;
        let started = Instant::now();
        if is_killed {
            lock.kill()?;
        } else {
            let leases = stdout(ctl(&endpoints, "lease list").output()?)?;
            stdout(ctl(&endpoints, "lease revoke").args(leases.lines().last()).output()?)?;
        }
        // Every process of the command holds the pipe open.
        output.read_to_end(&mut Vec::new())?;
        ensure!(started.elapsed() < START_TIMEOUT, "a process has outlived the lock");
        ensure!(!lock.wait()?.success());
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_ignores_no_input() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    for (input, is_valid) in [
        ("version(\"k\") = \"0\" && version(\"k\") = \"2\"\n\nput r yes\n\n\n", false),
        ("\nput r two words\n\n\n", false),
        ("version(\"k\") = \"0\"\n\n\nput r yes\n\nput r no\n\n", false),
        ("\u{feff}version(\"k\") = \"0\"\r\n\r\nput r yes\r\n\r\n\r\n", true),
    ] {
        let mut file = tempfile::NamedTempFile::new()?;
        file.write_all(input.as_bytes())?;
        let output = ctl(&[cluster.endpoints()], "txn").stdin(file.reopen()?).output()?;
        ensure!(output.status.success() == is_valid, "{input:?}: {output:?}");
        ensure!(cluster.members[0].client().get("r").await?.count == i64::from(is_valid));
    }
    cluster.close()
}

/// A StatefulSet restarts the last member first, and does not wait for the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_hook_refuses_a_rollout_that_would_take_the_quorum() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let urls: Vec<_> = cluster.members.iter().map(|it| it.peer_url()).collect();
    let hook = format!("member retain --before-restarts --peer-urls={}", urls.join(","));
    for (down, url) in urls.iter().enumerate() {
        cluster.members[down].stop()?;
        let up = &cluster.members[(down + 1) % 3];
        eventually("a write", START_TIMEOUT, || async { Ok(up.client().put("k", "").await?) })
            .await?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        let output = command
            .args(["ctl", "--endpoints", &up.client_url()])
            .args(hook.split(' '))
            .output()?;
        let is_refused = String::from_utf8_lossy(&output.stderr).contains(url);
        ensure!((is_refused, output.status.success()) == (down != 2, down == 2), "{output:?}");
        cluster.start_stopped().await?;
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_paused_and_leaderless_endpoints() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    // A second cluster provides a paused member, and a member that has lost its quorum.
    let broken = Cluster::start(Options::candidate(2)?).await?;
    broken.members[1].client().put("local", "copy").await?;
    broken.members[0].pause()?;
    let members = broken.members.iter().chain(&cluster.members);
    let endpoints: Vec<String> = members.map(|member| member.client_url()).collect();

    stdout(ctl(&endpoints, "put key value").output()?)?;
    ensure!(cluster.members[0].client().get("key").await?.kvs[0].version == 1);
    ensure!(stdout(ctl(&endpoints, "get key").output()?)? == "key\nvalue\n");
    let local = stdout(ctl(&endpoints[..2], "get local --consistency=s").output()?)?;
    ensure!(local == "local\ncopy\n", "a serializable read needs no quorum: {local}");
    broken.close()?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_repeat_write_with_unknown_outcome() -> Result<()> {
    let options = Options::candidate(3)?.flag("--leader-preference=home");
    let mut cluster = Cluster::prepare(options.flag("--when-site-lost=block"))?;
    for (member, location) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.add_flag(format!("--center={location}"));
        member.add_flag(format!("--site={location}"));
    }
    cluster.start_stopped().await?;
    let endpoints = [0, 1].map(|index| cluster.members[index].client_url());
    eventually("a confirmed write", START_TIMEOUT, || async {
        ensure!(cluster.leader().await? < 2);
        stdout(ctl(&endpoints, "--durability=site put ready yes").output()?)
    })
    .await?;
    // Without the remote site, the write is applied but not acknowledged.
    cluster.members[2].pause()?;
    let mut put = ctl(&endpoints, "--durability=site put key value");
    let put = tokio::task::spawn_blocking(move || put.output());
    let client = cluster.members[0].client();
    eventually("the write is applied", START_TIMEOUT, || async {
        ensure!(!client.get("key").await?.kvs.is_empty());
        Ok(())
    })
    .await?;
    // Either endpoint may have received it.
    cluster.members[0].kill()?;
    cluster.members[1].kill()?;
    cluster.members[2].resume()?;
    cluster.start_stopped().await?;
    let output = put.await??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && stderr.contains("may have been applied"), "{stderr}");
    ensure!(cluster.members[1].client().get("key").await?.kvs[0].version == 1, "applied twice");
    cluster.close()
}
