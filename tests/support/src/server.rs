//! A single member for synchronous tests.

use anyhow::Result;

use crate::{
    cluster::{Cluster, Options},
    http::Http,
};

/// A member for one test.
pub struct Server {
    pub cluster: Cluster,
    runtime: tokio::runtime::Runtime,
}

impl Server {
    pub fn start(flags: &[&str]) -> Result<Self> {
        Self::with_size(1, flags)
    }

    fn with_size(size: usize, flags: &[&str]) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let options = Options::candidate(size)?;
        let options = flags.iter().fold(options, |options, flag| options.flag(*flag));
        let cluster = runtime.block_on(Cluster::start(options))?;
        Ok(Self { cluster, runtime })
    }

    pub fn port(&self) -> u16 {
        self.cluster.members[0].client_port()
    }

    pub fn http(&self) -> Http {
        Http::new(self.port())
    }

    /// Stops the member and starts it again.
    pub fn restart(&mut self) -> Result<()> {
        self.cluster.members[0].stop()?;
        self.runtime.block_on(self.cluster.start_stopped())
    }

    pub fn close(self) -> Result<()> {
        self.cluster.close()
    }
}
