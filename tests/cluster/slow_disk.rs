//! Disks that take long: an answer comes when a majority of them has the write, and not before.

use std::{
    fs,
    process::{Child, Command},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{
    client::Client,
    cluster::{Cluster, Member, Options},
    wait,
};

/// What every sync takes longer. Far below the election timeout: nobody is to be voted out.
const DELAY: Duration = Duration::from_millis(300);
/// Puts of which the quickest counts: the machine may hold up some, and only the disk all of them.
const PUTS: usize = 4;
/// Time for strace to follow every thread of a member.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// A running member whose every sync begins late, until this is dropped.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    tracer: Child,
}

impl SlowDisk {
    pub(crate) fn attach(member: &Member, delay: Duration) -> Result<Self> {
        let pid = member.pid()?;
        let tracer = Command::new("strace")
            .args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"])
            .arg(format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros()))
            .args(["-p", &pid.to_string()])
            .spawn()
            .context("cannot run strace: run scripts/setup.sh")?;
        let slow = Self { tracer };
        wait::eventually_blocking("strace follows every thread", ATTACH_TIMEOUT, || {
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                let status = fs::read_to_string(thread?.path().join("status"))?;
                ensure!(
                    !status.contains("TracerPid:\t0\n"),
                    "one is not; if strace was refused, see kernel.yama.ptrace_scope"
                );
            }
            Ok(())
        })?;
        Ok(slow)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // Asked to end, it lets go of the member first. Errors mean that it is gone already.
        if let Some(pid) = i32::try_from(self.tracer.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
        drop(self.tracer.wait());
    }
}

/// The time of the quickest of a few puts.
async fn fastest_put(client: &Client) -> Result<Duration> {
    let mut fastest = Duration::MAX;
    for number in 0..PUTS {
        let start = Instant::now();
        client.put(format!("slow/{number}"), "1").await?;
        fastest = fastest.min(start.elapsed());
    }
    Ok(fastest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_acknowledges_after_sync() -> Result<()> {
    // etcd 3.5.1, beside which Tripod is measured, does not wait: mended in 3.5.5 and 3.4.21.
    let servers = [
        ("the server under test", Options::candidate(1)?, true),
        ("etcd 3.4.23", Options::older_reference()?, true),
        ("etcd 3.5.1", Options::reference()?, false),
    ];
    for (name, options, waits_for_sync) in servers {
        let cluster = Cluster::start(options).await?;
        let client = cluster.members[0].client();
        client.put("before", "1").await?;
        let slow = SlowDisk::attach(&cluster.members[0], DELAY)?;
        let elapsed = fastest_put(&client).await?;
        drop(slow);
        eprintln!("slow disk: {name} answers a put after {elapsed:?}, a sync takes over {DELAY:?}");
        ensure!((elapsed >= DELAY) == waits_for_sync, "{name}: after {elapsed:?}");
        cluster.close()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_acknowledge_after_majority_sync() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let client = cluster.members[leader].client();
    client.put("before", "1").await?;
    let first = SlowDisk::attach(&cluster.members[(leader + 1) % 3], DELAY)?;
    let with_one = fastest_put(&client).await?;
    let second = SlowDisk::attach(&cluster.members[(leader + 2) % 3], DELAY)?;
    let with_two = fastest_put(&client).await?;
    drop((first, second));
    eprintln!("slow disk: of three members one slow: {with_one:?}, two slow: {with_two:?}");
    ensure!(with_one < DELAY, "one slow disk holds up everybody: {with_one:?}");
    ensure!(with_two >= DELAY, "answered with one disk of three: {with_two:?}");
    cluster.close()
}
