//! Kills a starting member at each of its disk writes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, START_TIMEOUT},
    purged_log::{fill, fingerprint, options},
};

/// System calls that modify the disk.
const WRITE_SYSCALLS: [&str; 5] = [
    "write,pwrite64",
    "rename,renameat2",
    "unlink,unlinkat,rmdir",
    "ftruncate,fallocate",
    "fdatasync,fsync",
];
/// Upper bound on calls of one kind by one thread during startup.
const CALLS_MAX: u64 = 200;
/// Timeout for a starting member to either serve or exit.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_kill_at_every_startup_write() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    let client = cluster.members[0].client();
    let revision = fill(&client).await?;
    let want = fingerprint(&client, revision).await?;
    cluster.members[0].kill()?;
    let mut killed = 0;
    for calls in WRITE_SYSCALLS {
        for nth in 1.. {
            ensure!(nth <= CALLS_MAX, "startup never gets past {calls}");
            let (trace, inject) =
                (format!("trace={calls}"), format!("inject={calls}:signal=KILL:when={nth}"));
            let tracer =
                ["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject];
            cluster.members[0].start_under(&tracer)?;
            if cluster.members[0].wait_healthy(START_TIMEOUT).await.is_ok() {
                // Startup makes fewer than `nth` such calls.
                cluster.members[0].kill()?;
                break;
            }
            cluster.members[0].wait_exit(STARTUP_TIMEOUT)?;
            killed += 1;
        }
        cluster.start_stopped().await.with_context(|| calls.to_owned())?;
        let found = fingerprint(&cluster.members[0].client(), revision).await?;
        ensure!(found == want, "after kills at {calls}: got {found:?}, expected {want:?}");
        cluster.members[0].kill()?;
    }
    eprintln!("corruption: {killed} startups killed");
    ensure!(killed >= 10, "strace killed only {killed} startups");
    cluster.start_stopped().await?;
    cluster.close()
}
