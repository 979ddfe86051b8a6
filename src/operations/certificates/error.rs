//! Why certificates cannot be read, issued or rotated.

use std::{
    fmt::Write as _,
    io,
    path::{Path, PathBuf},
};

use super::step::{Lag, Step};
use crate::{centers::deploy::manifest::ManifestError, operations::Cause};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation on certificates.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    File { action: &'static str, path: PathBuf, source: Cause },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Write(#[from] tripod_common::fs::Error),
    #[error(transparent)]
    Tls(#[from] tripod_net::tls::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),

    #[error("invalid manifest.yaml")]
    Manifest(#[source] ManifestError),
    #[error("the manifest has tls: false")]
    NoTls,
    #[error("cannot open the CA in {}; check --dir, or restore it", .0.display())]
    NoAuthority(PathBuf, #[source] io::Error),
    #[error("another command is changing {}", .0.display())]
    Locked(PathBuf),
    #[error(
        "{} was not issued by the CA in {}; if the CA was rotated, restore the copy from after the \
         rotation",
        cert.display(),
        dir.display()
    )]
    StaleAuthority { cert: PathBuf, dir: PathBuf },
    #[error("cannot read a certificate from {}", .0.display())]
    NoCertificate(PathBuf),
    #[error("no certificates found in {}", .0.display())]
    Empty(PathBuf),
    #[error("{} has no certificate {name}; it has {}", dir.display(), known.join(", "))]
    UnknownName { dir: PathBuf, name: String, known: Vec<String> },

    #[error("--member {0}: expected NAME=HOST[,HOST...]")]
    InvalidMember(String),
    #[error("--member {0}: a member needs at least one host")]
    NoHost(String),
    #[error("invalid name {0:?}: use letters, digits, '-', '_', '.' and '@'")]
    InvalidName(String),
    #[error("the certificates in {} follow from its manifest; choose another --dir", .0.display())]
    Rendered(PathBuf),
    #[error("{} exists; remove it or choose another --dir", .0.display())]
    Exists(PathBuf),

    #[error("installed nothing; copy the right files again")]
    NotInstalled(#[source] Box<Error>),
    #[error("{} was not issued by a CA in {}", cert.display(), ca.display())]
    Untrusted { cert: PathBuf, ca: PathBuf },
    #[error("malformed certificate")]
    Malformed,
    #[error("{} has expired", .0.display())]
    Expired(PathBuf),
    #[error("{} is for {subject}, but {} is for {in_use}", from.display(), to.display())]
    OtherSubject { from: PathBuf, subject: String, to: PathBuf, in_use: String },

    /// It is neither the current step nor the next.
    #[error("cannot run {0}")]
    OutOfOrder(Step),
    #[error("--ca-lifetime applies only to the step 'trust'")]
    LifetimeTooLate,
    #[error("the CA certificate is malformed")]
    MalformedCa,
    #[error("the new CA certificate is malformed")]
    MalformedNewCa,
    #[error("there is no certificate to connect with")]
    NoClientCertificate,
    #[error("this step checks the members; list them all with --endpoints")]
    NoMembers,
    #[error("--without {0}: no such member")]
    UnknownMember(String),
    #[error("step {step} has not reached every member:{}", lines(members))]
    Lagging { step: Step, members: Vec<(String, Lag)> },
    #[error(
        "site {site} is promoted, and members that miss this step would not be fenced when the \
         network returns; run 'tripod center failback' first, or add --powered-off if {} stay off \
         until you have installed their files",
        without.join(", ")
    )]
    Promoted { site: String, without: Vec<String> },
}

impl Error {
    /// Returns a function that makes an [`Error::File`] from its cause.
    pub(super) fn file<E: Into<Cause>>(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(E) -> Self {
        move |source| Self::File { action, path: path.to_owned(), source: source.into() }
    }
}

fn lines(members: &[(String, Lag)]) -> String {
    let mut text = String::new();
    for (name, lag) in members {
        let _ = write!(text, "\n  {name} {lag}");
        if matches!(lag, Lag::Silent(_)) {
            let _ = write!(text, "; if it is down, add --without {name}");
        }
    }
    text
}
