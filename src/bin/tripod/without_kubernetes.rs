//! Takes the place of `kubernetes` in a build without the feature `agent`. Whatever needs
//! Kubernetes fails with an error that names the features.

use std::{
    convert::Infallible,
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitCode,
};

use serde_json::Value;
use tripod::{operations::undo::kubernetes::AllocationKeys, server::Member};

use crate::{EXIT_USAGE, output::note};

fn unsupported(what: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{what} needs Kubernetes, which this build lacks; build tripod with the Cargo features \
         `kubernetes` and `agent`, as is the default"
    )
}

/// The arguments of an unavailable command.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Ignored {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    _args: Vec<OsString>,
}

/// The top-level commands, which the help omits.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    #[command(hide = true, alias = "kubeconfig")]
    Node(Ignored),
}

pub(crate) fn run(Command::Node(_args): Command) -> ExitCode {
    note!("{}", unsupported("this command"));
    ExitCode::from(EXIT_USAGE)
}

pub(crate) fn require(what: &str) -> anyhow::Result<()> {
    Err(unsupported(what))
}

pub(crate) fn allocation_keys() -> anyhow::Result<AllocationKeys> {
    Err(unsupported("undoing changes of objects under /registry/"))
}

pub(crate) fn served_kubeconfig(_: &Member, _: &Path) -> Option<PathBuf> {
    None
}

pub(crate) fn connect(_: &Path, _: &Path, _: Vec<String>) -> anyhow::Result<Client> {
    Err(unsupported("a manifest with 'kubernetes: true'"))
}

/// The Kubernetes parts of `tripod rotate`.
pub(crate) mod rotate {
    #[derive(Debug, clap::Subcommand)]
    pub(crate) enum RotateCommand {
        #[command(hide = true, aliases = ["kubernetes-ca", "token-key"])]
        Status(super::Ignored),
    }

    pub(crate) fn run(RotateCommand::Status(args): RotateCommand) -> super::ExitCode {
        super::run(super::Command::Node(args))
    }
}

/// `tripod center fence`.
pub(crate) mod fence {
    pub(crate) use super::Ignored as FenceArgs;

    pub(crate) async fn run(_: &FenceArgs) -> anyhow::Result<()> {
        super::require("fencing nodes")
    }
}

/// An API client, which cannot exist.
pub(crate) struct Client(Infallible);

/// The error of a [`Client`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct ApiError(Infallible);

impl Client {
    pub(crate) async fn get(&self, _: &str) -> Result<Value, ApiError> {
        match self.0 {}
    }

    pub(crate) async fn create(&self, _: &str, _: &Value) -> Result<Value, ApiError> {
        match self.0 {}
    }

    pub(crate) async fn merge_patch(&self, _: &str, _: &Value) -> Result<Value, ApiError> {
        match self.0 {}
    }
}

impl ApiError {
    pub(crate) fn is_conflict(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn is_transient(&self) -> bool {
        match self.0 {}
    }
}
