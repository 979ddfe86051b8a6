//! The steps of a CA rotation, and what a member may lack of one.

use std::fmt;

use serde::{Deserialize, Serialize};
use tripod_net::tls::{CertificateReport, CertificateStatus};

use crate::centers::protocol::RequestError;

/// The steps of a rotation, in order. Existing state files may have the aliases.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Create a new CA and add it to the trust bundles
    #[serde(alias = "trust-new")]
    Trust,
    /// Reissue all certificates from the new CA, once every member trusts it
    #[serde(alias = "issue-new")]
    Issue,
    /// Remove the old CA from the trust bundles, once every member has its new certificate
    #[serde(alias = "drop-old")]
    Retire,
    /// Delete the old CA's key, once no member trusts it
    Finish,
}

impl Step {
    /// Returns the step that follows `current`, which is `None` outside a rotation.
    pub fn after(current: Option<Self>) -> Self {
        match current {
            None => Self::Trust,
            Some(Self::Trust) => Self::Issue,
            Some(Self::Issue) => Self::Retire,
            Some(Self::Retire | Self::Finish) => Self::Finish,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Trust => "trust",
            Self::Issue => "issue",
            Self::Retire => "retire",
            Self::Finish => "finish",
        })
    }
}

/// Why a member is not known to have loaded a step. It displays as what follows the member's name.
#[derive(Debug, thiserror::Error)]
pub enum Lag {
    #[error("cannot be asked: {0}")]
    Silent(RequestError),
    #[error("cannot load its files: {0}")]
    InvalidFiles(String),
    #[error("reports no certificates; upgrade it first")]
    NoReport,
    #[error("does not trust the new CA {0} on every port")]
    DistrustsNew(String),
    #[error("still uses a {0} certificate from the old CA")]
    UsesOld(String),
    #[error("still trusts the old CA")]
    TrustsOld,
}

/// Returns what a member still lacks of `step`, or `None` if it has loaded all of it.
pub(super) fn lacks(
    step: Step,
    old: &[CertificateStatus],
    new: &CertificateStatus,
    report: &CertificateReport,
) -> Option<Lag> {
    let in_use = || report.certificates.iter().filter(|status| status.is_store());
    let is_old =
        |status: &CertificateStatus| old.iter().any(|ca| ca.fingerprint == status.fingerprint);
    let is_from_old = |status: &&CertificateStatus| {
        status.is_leaf() && old.iter().any(|ca| ca.subject == status.issuer)
    };
    if let Some(error) = report.certificate_errors.first() {
        Some(Lag::InvalidFiles(error.clone()))
    } else if report.certificates.is_empty() {
        Some(Lag::NoReport)
    } else if !report.trusted_cas.contains(&new.fingerprint) {
        Some(Lag::DistrustsNew(new.short_fingerprint().to_owned()))
    } else if let Some(leaf) = in_use().find(is_from_old).filter(|_| step >= Step::Issue) {
        Some(Lag::UsesOld(leaf.name.clone()))
    } else {
        (step >= Step::Retire && in_use().any(is_old)).then_some(Lag::TrustsOld)
    }
}
