//! Runs the three-member development cluster.

use std::{
    fs::File,
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};

use crate::{binary::tripod, wait::eventually_blocking};

/// Lowest base port that would put a member in Linux's ephemeral port range.
const BASE_PORT_END: u16 = 32_768 - 30_000;
/// Timeout for three members to elect a leader or to stop.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A running `tripod dev`, killed on drop.
pub struct Dev(Child);

impl Dev {
    /// Starts the process as in the README, but on other ports. Stdout is written to the file
    /// `output`.
    pub fn start(dir: &Path, output: &Path, base_port: u16) -> Result<Self> {
        anyhow::ensure!(
            base_port + 1 < BASE_PORT_END,
            "base port {base_port} reaches the ephemeral range"
        );
        let child = Command::new(tripod())
            .args(["--base-port", &base_port.to_string()])
            .current_dir(dir)
            .stdout(File::create(output)?)
            .spawn()
            .context("failed to start tripod")?;
        Ok(Self(child))
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends SIGINT and expects a clean exit.
    pub fn stop(mut self) -> Result<()> {
        let id = i32::try_from(self.0.id())?;
        kill_process(Pid::from_raw(id).context("invalid pid")?, Signal::INT)?;
        let status = eventually_blocking("process exits", TIMEOUT, || {
            self.0.try_wait()?.context("still running")
        })?;
        anyhow::ensure!(status.success(), "exited with {status}");
        Ok(())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Errors mean the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
