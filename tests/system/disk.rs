//! Full disks and restrictive directory permissions.

use std::{
    fs,
    fs::Permissions,
    io::Write as _,
    os::unix::fs::{PermissionsExt as _, chown},
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;
use tripod_test_support::{
    cluster::{Cluster, Options},
    process::require_root,
    wait::eventually_blocking,
};

/// Enough for the first log segments and a little data.
const DISK_BYTES: &str = "256m";
/// Size of one value while the disk fills.
const VALUE_BYTES: usize = 256 * 1024;
/// More puts than fit on the disk.
const PUTS_MAX: usize = 2_000;
/// Timeout for a server to exit after its disk fills up or its log is corrupted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A small tmpfs, unmounted on drop.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    pub(crate) root: tempfile::TempDir,
}

impl SmallDisk {
    /// Mounts the file system.
    pub(crate) fn mount() -> Result<Self> {
        require_root()?;
        let root = tempfile::Builder::new().prefix("tripod-disk-").tempdir()?;
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "tmpfs"])
            .arg(root.path())
            .status()
            .context("cannot run mount")?;
        ensure!(status.success(), "failed to mount a tmpfs: {status}");
        Ok(Self { root })
    }

    /// Fills all free space with one file and returns its path.
    pub(crate) fn fill(&self) -> Result<PathBuf> {
        let path = self.root.path().join("ballast");
        let mut file = fs::OpenOptions::new().create(true).append(true).open(&path)?;
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![1; size];
            while file.write_all(&block).is_ok() {}
        }
        Ok(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(self.root.path()).status());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_blames_only_the_member_whose_disk_is_nearly_full() -> Result<()> {
    let disk = SmallDisk::mount()?;
    let mut cluster = Cluster::prepare(Options::candidate(2)?)?;
    cluster.members[0].add_flag(format!("--wal-dir={}/wal", disk.root.path().display()));
    cluster.start_stopped().await?;
    let data = cluster.members[0].http().get("/ui/data")?.json()?;
    let problems = data["assessment"]["problems"].to_string();
    ensure!(problems.contains("nearly full: m0 ("), "{problems}");
    ensure!(problems.matches("MiB free").count() == 1, "{problems}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_fails_clearly_and_keeps_acknowledged_writes() -> Result<()> {
    let disk = SmallDisk::mount()?;
    let mut options = Options::candidate(1)?;
    options.data_root = Some(disk.root.path().to_owned());
    let mut cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    for number in 0..50 {
        client.put(format!("small/{number:02}"), number.to_string()).await?;
    }
    let ballast = disk.fill()?;
    let mut acknowledged = 0;
    let error = loop {
        let mut value = format!("{acknowledged:08}").into_bytes();
        value.resize(VALUE_BYTES, b'x');
        match client.put(format!("large/{acknowledged:08}"), value).await {
            Ok(_) => acknowledged += 1,
            Err(status) => break status,
        }
        ensure!(acknowledged < PUTS_MAX, "the disk never filled up");
    };
    eprintln!("full disk: after {acknowledged} large puts: {error}");
    // The member either returns a disk-full error, or exits and logs the cause.
    let exit = cluster.members[0].wait_exit(EXIT_TIMEOUT);
    let reported = error.code() == Code::ResourceExhausted || mentions_disk_full(error.message());
    let logged = mentions_disk_full(&cluster.members[0].log());
    eprintln!("full disk: exit {exit:?}, reported {reported}, logged {logged}");
    ensure!(reported || logged, "neither the response nor the log mentions a full disk: {error}");
    match exit {
        Ok(status) => ensure!(!status.success(), "member exited successfully after a disk failure"),
        Err(_) => cluster.members[0].kill()?,
    }
    // Starting on a full disk may succeed or fail, but must not corrupt anything.
    drop(disk.fill()?);
    cluster.members[0].start()?;
    if cluster.members[0].wait_healthy(EXIT_TIMEOUT).await.is_ok() {
        cluster.members[0].kill()?;
    } else {
        let status = cluster.members[0].wait_exit(EXIT_TIMEOUT)?;
        ensure!(!status.success(), "member exited successfully on a full disk");
    }
    fs::remove_file(ballast)?;
    cluster.start_stopped().await?;
    let client = cluster.members[0].client();
    for number in 0..50 {
        let response = client.get(format!("small/{number:02}")).await?;
        ensure!(response.kvs.len() == 1, "small/{number:02} is lost");
    }
    for number in 0..acknowledged {
        let response = client.get(format!("large/{number:08}")).await?;
        let kv = response.kvs.first().with_context(|| format!("large/{number:08} is lost"))?;
        ensure!(kv.value.len() == VALUE_BYTES, "large/{number:08} is truncated");
    }
    client.put("after", "1").await.context("write failed after space was freed")?;
    cluster.close()
}

fn mentions_disk_full(text: &str) -> bool {
    let text = text.to_lowercase();
    ["no space left", "disk full", "disk is full", "enospc"]
        .iter()
        .any(|phrase| text.contains(phrase))
}

/// A service user can often traverse the parent directories but not read them. Also checks that
/// Unix sockets are removed on exit.
#[test]
fn starts_under_unreadable_parent_directory() -> Result<()> {
    const NOBODY: u32 = 65_534;
    require_root()?;
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), Permissions::from_mode(0o711))?;
    let data = dir.path().join("data");
    fs::create_dir(&data)?;
    chown(&data, Some(NOBODY), Some(NOBODY))?;
    // Other users may not have access to the build directory.
    let binary = dir.path().join("tripod");
    fs::copy(env!("CARGO_BIN_EXE_tripod"), &binary)?;
    let (clients, peers) = (data.join("clients.sock"), data.join("peers.sock"));
    let (client_url, peer_url) =
        (format!("unix://{}", clients.display()), format!("unix://{}", peers.display()));
    let unprivileged = || {
        let mut command = Command::new("setpriv");
        command.args([&format!("--reuid={NOBODY}"), "--clear-groups"]).arg(&binary);
        command
    };
    let mut member = unprivileged()
        .args(["serve", "--name=a", "--data-dir"])
        .arg(data.join("a"))
        .arg(format!("--listen-client-urls={client_url}"))
        .arg(format!("--advertise-client-urls={client_url}"))
        .arg(format!("--listen-peer-urls={peer_url}"))
        .arg(format!("--initial-advertise-peer-urls={peer_url}"))
        .arg(format!("--initial-cluster=a={peer_url}"))
        .stderr(Stdio::null())
        .spawn()?;
    let healthy = eventually_blocking("health", Duration::from_secs(20), || {
        let mut curl = Command::new("curl");
        let request = curl.arg("-sS").arg("--unix-socket").arg(&clients).arg("http://a/health");
        let output = String::from_utf8(request.output()?.stdout)?;
        ensure!(output.contains(r#""health":"true""#), "{output}");
        Ok(())
    });
    let backup = data.join("backup");
    let endpoints = format!("--endpoints={client_url}");
    let saved = unprivileged().args(["ctl", &endpoints, "snapshot", "save"]).arg(&backup).output();
    let id = Pid::from_raw(i32::try_from(member.id())?).context("invalid pid")?;
    kill_process(id, Signal::TERM)?;
    member.wait()?;
    healthy?;
    ensure!(!clients.exists() && !peers.exists(), "Unix sockets were not removed");
    ensure!(saved?.status.success(), "snapshot save failed");
    let mut restore = unprivileged();
    restore.args(["snapshot", "restore"]).arg(backup).arg("--data-dir").arg(data.join("b"));
    let restored = restore.output()?;
    ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    Ok(())
}
