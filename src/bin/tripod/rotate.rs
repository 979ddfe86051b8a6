//! `tripod rotate`: replaces a CA or a key without downtime.
//!
//! All rotations name their steps alike: `trust` the new one, `issue` with it, and `retire` the old one.

use std::process::ExitCode;

use crate::{certs, encryption, kubernetes};

/// Subcommands of `rotate`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RotateCommand {
    /// Replace the CA of the store's client and peer ports
    Ca(certs::RotateArgs),
    /// Replace the key that encrypts Kubernetes Secrets at rest
    #[command(subcommand)]
    EncryptionKey(encryption::RotateCommand),
    #[command(flatten)]
    Kubernetes(kubernetes::rotate::RotateCommand),
}

/// Runs a subcommand.
pub(crate) fn run(command: RotateCommand) -> ExitCode {
    match command {
        RotateCommand::Ca(args) => certs::rotate_ca(&args),
        RotateCommand::EncryptionKey(command) => encryption::rotate(command),
        RotateCommand::Kubernetes(command) => kubernetes::rotate::run(command),
    }
}
