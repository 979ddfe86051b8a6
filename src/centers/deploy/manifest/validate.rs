//! The rules that a parsed manifest must follow.

use std::{collections::BTreeSet, net::IpAddr};

use serde_saphyr::{Location, Spanned};
use tripod_common::durability::Durability;
use tripod_storage::version::{FORMAT_VERSION_MAX, FORMAT_VERSION_MIN};

use super::{
    APPLICATION_DIR, BROWSER_DIR, CA_DIR, CLIENT_DIR, Manifest, ManifestError, Role, invalid,
};
use crate::config::{Backup, ConfigError, Orchestrator, PoolRange};

/// Maximum length of a cluster, center, site or member name. Names are used as labels and host
/// names.
const NAME_BYTES_MAX: usize = 63;
/// Maximum number of centers.
const CENTERS_MAX: usize = 9;

impl Manifest {
    pub(super) fn validate(&self) -> Result<(), ManifestError> {
        validate_name("the cluster", &self.cluster.value, self.cluster.referenced)?;
        self.validate_round_trips()?;
        if let Some(Spanned { value, referenced: location, .. }) = &self.backup {
            validate_backup(value)
                .or_else(|reason| invalid(*location, format!("backup: {reason}")))?;
        }
        if let Some(max) = &self.cluster_version_max
            && !(FORMAT_VERSION_MIN..=FORMAT_VERSION_MAX).contains(&max.value)
        {
            return invalid(max.referenced, ConfigError::ClusterVersionMax(max.value).to_string());
        }
        if let Some(limit) = &self.memory_limit_bytes
            && limit.value < crate::config::memory::MEMORY_LIMIT_BYTES_MIN
        {
            return invalid(limit.referenced, ConfigError::MemoryLimit(limit.value).to_string());
        }
        let root = self.cluster.referenced;
        if self.centers.is_empty() || self.centers.len() > CENTERS_MAX {
            return invalid(root, format!("a cluster must have 1 to {CENTERS_MAX} centers"));
        }
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        let mut production: Option<&str> = None;
        for Spanned { value: center, referenced: location, .. } in &self.centers {
            validate_name("a center", &center.name, *location)?;
            if center.site.is_empty() {
                return invalid(
                    *location,
                    format!("center {} has no site: name its city", center.name),
                );
            }
            validate_name("a site", &center.site, *location)?;
            if !names.insert(("center", center.name.as_str())) {
                return invalid(*location, format!("duplicate center name {}", center.name));
            }
            if center.role == Role::Production
                && let Some(first) = production.replace(&center.name)
            {
                let reason = "both have the role production: only one center may";
                return invalid(*location, format!("{first} and {} {reason}", center.name));
            }
            if center.members.is_empty() {
                return invalid(*location, format!("center {} has no members", center.name));
            }
            for Spanned { value: member, referenced: location, .. } in &center.members {
                validate_name("a member", &member.name, *location)?;
                if [CA_DIR, CLIENT_DIR, APPLICATION_DIR, BROWSER_DIR]
                    .contains(&member.name.as_str())
                {
                    let reason = "the name is reserved for a subdirectory: choose another name";
                    return invalid(*location, format!("member {}: {reason}", member.name));
                }
                if !names.insert(("member", member.name.as_str())) {
                    return invalid(*location, format!("duplicate member name {}", member.name));
                }
                if member.address.is_unspecified() || member.address.is_multicast() {
                    let reason = "is not a unicast address";
                    return invalid(
                        *location,
                        format!("member {}: {} {reason}", member.name, member.address),
                    );
                }
                if !addresses.insert(member.address) {
                    let reason = "is already in use: each member needs its own machine";
                    return invalid(
                        *location,
                        format!("member {}: {} {reason}", member.name, member.address),
                    );
                }
            }
        }
        if production.is_none() {
            return invalid(root, "no center has the role production: exactly one must");
        }
        self.validate_sites()?;
        if let Some(Spanned { value: Durability::Site, referenced: location, .. }) =
            &self.durability
            && self.sites().len() < 2
        {
            let reason = "durability: site requires members in at least two sites";
            return invalid(*location, reason);
        }
        if self.members().all(|(_, member)| member.learner) {
            return invalid(root, "all members are learners: at least one must be a voter");
        }
        if let Some(Spanned { value, referenced: location, .. }) =
            &self.kubernetes_certificate_lifetime
        {
            let checked = crate::config::duration::parse(value)
                .map_err(|error| format!("kubernetes-certificate-lifetime: {error}"))
                .and_then(Orchestrator::check_certificate_lifetime);
            if let Err(reason) = checked {
                return invalid(*location, reason);
            }
        }
        if let Some(Spanned { value, referenced: location, .. }) = &self.oidc {
            let checked = if self.kubernetes {
                value.validate(true)
            } else {
                Err("it requires kubernetes: true".into())
            };
            checked.or_else(|reason| invalid(*location, format!("oidc: {reason}")))?;
        }
        if let Some(Spanned { value, referenced: location, .. }) = &self.pki {
            let checked =
                if self.tls { value.validate() } else { Err("it requires tls: true".into()) };
            checked.or_else(|reason| invalid(*location, format!("pki: {reason}")))?;
        }
        self.validate_pools()
    }

    fn validate_pools(&self) -> Result<(), ManifestError> {
        let networks = Orchestrator::default().networks().expect("the default CIDRs are valid");
        let members: Vec<IpAddr> = self.machines().map(|machine| machine.address).collect();
        let mut ranges: Vec<PoolRange> = Vec::new();
        for center in self.centers() {
            let Some(pool) = &center.load_balancer else { continue };
            let error = |cause: String| ManifestError {
                line: pool.referenced.line(),
                message: format!("load-balancer of center {}: {cause}", center.name),
            };
            if !self.kubernetes {
                return Err(error("it requires kubernetes: true".to_owned()));
            }
            if pool.value.addresses.is_empty() {
                return Err(error("it has no addresses: add a range or remove it".to_owned()));
            }
            for range in center.pool_ranges() {
                let range = range.map_err(error)?;
                range.validate(&ranges, networks, &members).map_err(error)?;
                ranges.push(range);
            }
        }
        Ok(())
    }
}

fn validate_backup(backup: &Backup) -> Result<(), String> {
    backup.validate()?;
    // A directory appears unquoted in the systemd unit and the install script.
    let is_plain = backup.target.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.".contains(c));
    let is_directory = is_plain && !backup.target.trim_matches('/').is_empty();
    if backup.s3_location().is_none() && (!is_directory || backup.target.contains("..")) {
        return Err("target must be s3://BUCKET/PREFIX, or a directory whose path has only \
                    letters, digits, '-', '_' and '.', without '..'"
            .to_owned());
    }
    let files = [&backup.s3_credentials_file, &backup.s3_ca_file];
    if files.iter().any(|path| path.is_relative() && !path.as_os_str().is_empty()) {
        return Err("s3-credentials-file and s3-ca-file must be absolute paths".to_owned());
    }
    Ok(())
}

/// Names are used in labels, file names and certificates.
fn validate_name(subject: &str, name: &str, location: Location) -> Result<(), ManifestError> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.chars().all(is_allowed)
        && is_edge(name.chars().next())
        && is_edge(name.chars().last());
    if is_valid {
        return Ok(());
    }
    let rule = "at most 63 lowercase letters, digits and '-', with no '-' at either end";
    invalid(location, format!("{name:?} is not a valid name for {subject}: use {rule}"))
}
