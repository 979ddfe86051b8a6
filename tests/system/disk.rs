//! Full and corrupt disks must cause a clear failure and lose no acknowledged writes.

use std::{
    fs::{self, Permissions},
    io::Write as _,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;

use crate::support::{
    cluster::{Cluster, Options},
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
struct SmallDisk {
    root: tempfile::TempDir,
}

impl SmallDisk {
    /// Mounts the file system. Returns `None` when not running as root.
    fn mount() -> Result<Option<Self>> {
        let root = tempfile::Builder::new().prefix("tripod-disk-").tempdir()?;
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "tmpfs"])
            .arg(root.path())
            .status()
            .context("cannot run mount")?;
        if status.success() {
            return Ok(Some(Self { root }));
        }
        // The test must not be skipped as root or in CI.
        let may_skip = !rustix::process::geteuid().is_root() && std::env::var_os("CI").is_none();
        ensure!(may_skip, "mounting a tmpfs requires root privileges: {status}");
        Ok(None)
    }

    /// Fills all free space with one file and returns its path.
    fn fill(&self) -> Result<PathBuf> {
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
async fn full_disk_fails_clearly_and_keeps_acknowledged_writes() -> Result<()> {
    let Some(disk) = SmallDisk::mount()? else {
        eprintln!("full disk: SKIPPED, mounting a tmpfs needs root");
        return Ok(());
    };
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mid_log_corruption_prevents_startup() -> Result<()> {
    const MARKER: &str = "marker that is flipped";
    let options = Options::candidate(1)?;
    let is_etcd = options.binary.is_etcd();
    let mut cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    for number in 0..400 {
        client.put(format!("key/{number:03}"), format!("value {number}")).await?;
        if number == 200 {
            client.put("marked", MARKER).await?;
        }
    }
    cluster.members[0].kill()?;
    // The store eventually contains the marker too, but it would be rebuilt from the log.
    let file = flip(&cluster.members[0].data_dir.join("member/wal"), MARKER.as_bytes())?;
    let before = cluster.members[0].log().len();
    cluster.members[0].start()?;
    let status = cluster.members[0].wait_exit(EXIT_TIMEOUT)?;
    ensure!(!status.success(), "member exited successfully");
    let log = cluster.members[0].log()[before..].to_owned();
    let name = file.file_name().context("no file name")?.to_string_lossy().into_owned();
    eprintln!("flipped byte: {status}, names the file: {}", log.contains(&name));
    // etcd reports only the checksums; Tripod must name the file.
    ensure!(is_etcd || log.contains(&name), "the log does not name {name}");

    // The failed start must not modify the file, so restoring the byte restores all data.
    flip_at(&file, MARKER.as_bytes(), flipped)?;
    cluster.start_stopped().await?;
    let response = cluster.members[0].client().get("marked").await?;
    ensure!(response.kvs.first().is_some_and(|kv| kv.value == MARKER), "the marked key is lost");
    let count = cluster.members[0].client().range_all(0).await?.count;
    ensure!(count == 401, "{count} keys of 401");
    cluster.close()
}

/// Flips a bit of `marker` in the log file that contains it and returns that file's path.
fn flip(dir: &Path, marker: &[u8]) -> Result<PathBuf> {
    let extension = std::env::var("TRIPOD_LOG_EXTENSION").unwrap_or_else(|_| "wal".to_owned());
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|actual| *actual == *extension)
                && flip_at(&path, marker, <[u8]>::to_vec).is_ok()
            {
                return Ok(path);
            }
        }
    }
    bail!("no *.{extension} file under {} contains the marker", dir.display())
}

/// Finds `transform(marker)` in a file and flips the lowest bit of its first byte.
fn flip_at(path: &Path, marker: &[u8], transform: fn(&[u8]) -> Vec<u8>) -> Result<()> {
    let needle = transform(marker);
    let mut bytes = fs::read(path)?;
    let offset = bytes.windows(needle.len()).position(|window| window == needle);
    let offset = offset.context("the marker is not in this file")?;
    bytes[offset] ^= 1;
    fs::write(path, bytes)?;
    Ok(())
}

/// Returns the marker as modified by [`flip`].
fn flipped(marker: &[u8]) -> Vec<u8> {
    let mut bytes = marker.to_vec();
    if let Some(first) = bytes.first_mut() {
        *first ^= 1;
    }
    bytes
}

/// A service user can often traverse the parent directories but not read them. Also checks that
/// Unix sockets are removed on exit.
#[test]
fn starts_under_unreadable_parent_directory() -> Result<()> {
    const NOBODY: u32 = 65_534;
    ensure!(rustix::process::geteuid().is_root(), "switching users requires root");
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
