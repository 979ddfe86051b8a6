//! Injects disk latency with strace.

use std::{
    fs,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::{cluster::Member, process::require_root, wait};

/// Timeout for strace to attach to all threads of a member.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Delays every sync of a running member until dropped.
#[derive(Debug)]
pub struct SlowDisk {
    tracer: Child,
}

impl SlowDisk {
    pub fn attach(member: &Member, delay: Duration) -> Result<Self> {
        require_root()?;
        let pid = member.pid()?;
        let tracer = Command::new("strace")
            .args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"])
            .arg(format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros()))
            .args(["-p", &pid.to_string()])
            .spawn()
            .context("cannot run strace: run scripts/setup.sh")?;
        let slow = Self { tracer };
        wait::eventually_blocking("strace attaches to all threads", ATTACH_TIMEOUT, || {
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                let status = fs::read_to_string(thread?.path().join("status"))?;
                ensure!(
                    !status.contains("TracerPid:\t0\n"),
                    "a thread is not traced; if strace was denied, see kernel.yama.ptrace_scope"
                );
            }
            Ok(())
        })?;
        Ok(slow)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // On SIGTERM, strace detaches before it exits. Errors mean it has already exited.
        if let Some(pid) = i32::try_from(self.tracer.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
        drop(self.tracer.wait());
    }
}
