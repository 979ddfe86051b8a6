//! A CA and the certificates of members and clients, for clusters without an existing PKI.
//!
//! | module | contents |
//! |---|---|
//! | [`authority`] | the CA's files, and the state of its rotation |
//! | `issue` | creating and revoking certificates |
//! | `directory` | renewing and installing them |
//! | [`rotation`], `step` | replacing the CA without downtime |
//! | `summary` | describing certificates |
//!
//! Every `now` is a Unix time in seconds.

pub mod authority;
mod directory;
mod error;
mod issue;
pub mod rotation;
mod step;
mod summary;

use std::path::{Path, PathBuf};

pub use self::{
    directory::{Directory, Skipped, install},
    error::Error,
    issue::{Created, Order, create, revoke},
    step::{Lag, Step},
    summary::{Summary, describe, list},
};

/// Returns the files of the certificate `name` and of its key.
pub fn cert_and_key_paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")))
}

/// Strips the leading zero bytes that keep a hex serial number positive.
fn trim_leading_zeros(serial: &str) -> String {
    let mut serial = serial;
    while let Some(rest) = serial.strip_prefix("00").filter(|rest| !rest.is_empty()) {
        serial = rest;
    }
    serial.to_owned()
}
