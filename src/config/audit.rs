//! Audit log settings.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Where the audit log is written and how much of it is kept. The names are those of
/// kube-apiserver's `--audit-log-*` flags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditLogConfig {
    /// The log file, or `-` for standard output. If empty, nothing is audited.
    pub path: PathBuf,
    /// Size in MiB at which the file is rotated. Zero selects the default of 100.
    #[serde(rename = "maxsize")]
    pub max_size_mib: u32,
    /// Number of rotated files that are kept. Zero keeps all.
    #[serde(rename = "maxbackup")]
    pub max_backups: u32,
    /// Days after which a rotated file is deleted. Zero keeps files of any age.
    #[serde(rename = "maxage")]
    pub max_age_days: u32,
}

impl Default for AuditLogConfig {
    fn default() -> Self {
        Self { path: PathBuf::new(), max_size_mib: 100, max_backups: 5, max_age_days: 0 }
    }
}

impl AuditLogConfig {
    /// Returns the size in bytes at which the file is rotated.
    #[must_use]
    pub fn max_size_bytes(&self) -> u64 {
        let mib =
            if self.max_size_mib == 0 { Self::default().max_size_mib } else { self.max_size_mib };
        u64::from(mib) << 20
    }
}
