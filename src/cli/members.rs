//! What the commands need of the server, which this crate does not know: `tripod::program` brings it.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use futures::future::LocalBoxFuture;
use tripod_config::Config;
use tripod_storage::etcd::{Bump, FileStatus, Imported};

/// Starts members and knows their files.
pub trait Members {
    /// Starts the member that `config` describes; ready once it serves clients.
    ///
    /// # Errors
    /// Whatever keeps it from serving, such as an address in use or damaged data.
    fn start(&self, config: Config) -> LocalBoxFuture<'_, anyhow::Result<Box<dyn Running>>>;

    /// What kind of end an error of [`Members::start`] or [`Running::failed`] is.
    fn ending(&self, error: &anyhow::Error) -> Ending;

    /// The administrator's kubeconfig in a data directory.
    fn kubeconfig(&self, data_dir: &Path) -> PathBuf;

    /// Hash and counts of a snapshot file. Blocks: reads all of it.
    ///
    /// # Errors
    /// It cannot be opened, or is no sound database.
    fn file_status(&self, file: &Path) -> anyhow::Result<FileStatus>;

    /// Makes the data directory of `config` from a snapshot file, as etcdutl does. Blocks.
    ///
    /// # Errors
    /// The file is unsound, the directory in use, or `config` describes no cluster.
    fn restore(
        &self,
        config: &Config,
        file: &Path,
        skip_hash_check: bool,
        bump: Option<Bump>,
    ) -> anyhow::Result<Imported>;
}

/// A member that serves until it is told to stop.
pub trait Running {
    /// Where it serves clients.
    fn client_addrs(&self) -> Vec<SocketAddr>;

    /// Where it serves Kubernetes' API, if it does.
    fn kubernetes_addr(&self) -> Option<SocketAddr>;

    /// Ends when the member stops by itself, with the reason; never, as long as it is well.
    fn failed(&self) -> LocalBoxFuture<'_, anyhow::Error>;

    /// Lets another member lead, if this one does.
    fn hand_over(&self) -> LocalBoxFuture<'_, ()>;

    /// Stops it: no more requests, everything acknowledged is on disk.
    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, ()>;
}

/// Why a member does not serve, as far as the exit code tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was removed from its cluster. etcd ends well then, so that nobody starts it again.
    Removed,
    /// Its flags cannot be used: they contradict each other for one without data, say.
    Usage,
    /// Anything else.
    Failed,
}
