//! The manifest's `audit-log` section.

use std::num::NonZeroU32;

use schemars::JsonSchema;
use serde::Deserialize;

use crate::config::{AuditLogConfig, document::Document};

/// The audit log, relative to a member's directory.
pub const AUDIT_LOG_FILE: &str = "audit/audit.log";

/// The audit log that each member writes to `/var/lib/tripod/audit`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AuditLog {
    /// Whether members write an audit log.
    pub enabled: bool,
    /// Size in MiB at which the file is rotated.
    pub maxsize: NonZeroU32,
    /// Number of rotated files that are kept. It is limited because they share the store's disk.
    pub maxbackup: NonZeroU32,
    /// Days after which a rotated file is deleted. Zero keeps files of any age.
    pub maxage: u32,
}

impl Default for AuditLog {
    fn default() -> Self {
        let defaults = AuditLogConfig::default();
        let positive = |number| NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN);
        let (maxsize, maxbackup) =
            (positive(defaults.max_size_mib), positive(defaults.max_backups));
        Self { enabled: true, maxsize, maxbackup, maxage: defaults.max_age_days }
    }
}

impl AuditLog {
    /// Returns the section of a member's configuration file.
    pub(super) fn section(&self) -> Option<Document> {
        let Self { enabled: true, maxsize, maxbackup, maxage } = self else { return None };
        let mut section = Document::default();
        section.bare("path", AUDIT_LOG_FILE);
        section.set("maxsize", maxsize).set("maxbackup", maxbackup).set("maxage", maxage);
        Some(section)
    }
}
