//! The `tripod` program: the command line (`src/cli`) joined to the server.

use std::{
    ffi::OsString,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use futures::future::LocalBoxFuture;
use tripod_cli::{Ending, Members, Running};
use tripod_storage::etcd::{Bump, FileStatus, Imported};

use crate::{
    config::Config,
    node::{
        Member, StartError, kubeconfig_of,
        restore::{self, Restore},
    },
};

/// Runs the program with its arguments, the first being its name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tripod_cli::run(&args.into_iter().collect::<Vec<_>>(), &InThisProcess)
}

struct InThisProcess;

impl Members for InThisProcess {
    fn start(&self, config: Config) -> LocalBoxFuture<'_, anyhow::Result<Box<dyn Running>>> {
        Box::pin(async { Ok(Box::new(Member::start(config).await?) as Box<dyn Running>) })
    }

    fn ending(&self, error: &anyhow::Error) -> Ending {
        if error.chain().any(|cause| cause.to_string().contains(tripod_raft::REMOVED)) {
            Ending::Removed
        } else if matches!(error.downcast_ref(), Some(StartError::Config(_))) {
            Ending::Usage
        } else {
            Ending::Failed
        }
    }

    fn kubeconfig(&self, data_dir: &Path) -> PathBuf {
        kubeconfig_of(data_dir)
    }

    fn file_status(&self, file: &Path) -> anyhow::Result<FileStatus> {
        Ok(restore::file_status(file)?)
    }

    fn restore(
        &self,
        config: &Config,
        file: &Path,
        skip_hash_check: bool,
        bump: Option<Bump>,
    ) -> anyhow::Result<Imported> {
        Ok(restore::restore(config, &Restore { file: file.into(), skip_hash_check, bump })?)
    }
}

impl Running for Member {
    fn client_addrs(&self) -> Vec<SocketAddr> {
        Member::client_addrs(self)
    }

    fn kubernetes_addr(&self) -> Option<SocketAddr> {
        Member::kubernetes_addr(self)
    }

    fn failed(&self) -> LocalBoxFuture<'_, anyhow::Error> {
        Box::pin(async { anyhow::Error::msg(Member::failed(self).await) })
    }

    fn hand_over(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(Member::hand_over(self))
    }

    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, ()> {
        Box::pin(Member::shutdown(*self))
    }
}
