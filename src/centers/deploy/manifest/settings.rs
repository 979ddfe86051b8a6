//! The server settings that a manifest passes on to every member.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Location, Manifest, ManifestError, invalid};
use crate::{
    centers::deploy::rendered,
    config::{
        Config,
        document::{Document, Invalid},
        flags::{FlagError, file},
    },
};

/// Keys that follow from other parts of the manifest, even where they are not rendered.
const DERIVED: [&str; 16] = [
    "audit-log",
    "auto-compaction-retention",
    "backup",
    "client-cert-default-role",
    "client-cert-roles",
    "cluster-version-max",
    "default-durability",
    "initial-cluster-state",
    "initial-learners",
    "max-delete-keys",
    "max-request-bytes",
    "memory-limit-bytes",
    "oidc",
    "quota-backend-bytes",
    "tiebreaker",
    "when-site-lost",
];

impl Manifest {
    /// Adds `settings` and their defaults to a member's configuration file.
    pub(in crate::centers::deploy) fn add_settings(&self, file: &mut Document) {
        let mut settings = BTreeMap::<_, Value>::new();
        let retention = self.auto_compaction_retention.as_ref().map(|it| it.value.as_str());
        // The Kubernetes API has its own default.
        if let Some(retention) = retention.or((!self.kubernetes).then_some("1h")) {
            settings.insert("auto-compaction-retention", retention.into());
        }
        settings.extend(self.settings.iter().map(|(key, it)| (key.as_str(), it.value.clone())));
        for (key, value) in settings {
            file.merge(key, value);
        }
    }

    /// Checks that a member would accept the settings.
    pub(super) fn validate_settings(&self) -> Result<(), ManifestError> {
        // Each of these is added in turn, so that an error has its line.
        let mut partial = Self {
            settings: BTreeMap::new(),
            auto_compaction_retention: None,
            quota_backend_bytes: None,
            max_request_bytes: None,
            ..self.clone()
        };
        let check = |partial: &Self, location: Option<Location>| {
            location.map_or(Ok(()), |it| {
                partial.config().and_then(validate).or_else(|cause| invalid(it, cause))
            })
        };
        partial.auto_compaction_retention.clone_from(&self.auto_compaction_retention);
        check(&partial, self.auto_compaction_retention.as_ref().map(|it| it.referenced))?;
        partial.quota_backend_bytes.clone_from(&self.quota_backend_bytes);
        check(&partial, self.quota_backend_bytes.as_ref().map(|it| it.referenced))?;
        partial.max_request_bytes.clone_from(&self.max_request_bytes);
        check(&partial, self.max_request_bytes.as_ref().map(|it| it.referenced))?;
        for (key, value) in &self.settings {
            partial.settings = BTreeMap::from([(key.clone(), value.clone())]);
            let parsed = match file::target(key) {
                None => Err("it is not a key of tripod.yaml".into()),
                Some(key) if DERIVED.contains(&key) => Err(OVERRIDDEN.into()),
                // It differs between the members, and only the first one is checked.
                _ if self.kubernetes && key == "orchestrator-listen" => Err(OVERRIDDEN.into()),
                Some("force-new-cluster") => {
                    Err("it would split the cluster at every start".into())
                }
                Some("auto-compaction-mode") if self.auto_compaction_retention.is_none() => {
                    Err("it requires auto-compaction-retention".into())
                }
                _ => {
                    partial.config().map(drop).map_err(|it| it.replacen(&format!("{key}: "), "", 1))
                }
            };
            parsed.or_else(|it| invalid(value.referenced, format!("settings: {key}: {it}")))?;
        }
        // Some settings are valid only together.
        let Some(any) = self.settings.values().next() else { return Ok(()) };
        let checked = self.config().and_then(validate);
        checked.or_else(|reason| invalid(any.referenced, format!("settings: {reason}")))
    }

    /// Returns the configuration of the first member.
    pub(super) fn config(&self) -> Result<Config, String> {
        let (center, member) = self.members().next().ok_or("there is no member")?;
        rendered::settings(self, center, member).config().map_err(|invalid| match invalid {
            Invalid::Duplicate => OVERRIDDEN.to_owned(),
            Invalid::Setting(FlagError::Setting { key, reason, .. }) => format!("{key}: {reason}"),
            Invalid::Setting(error) => error.to_string(),
        })
    }
}

const OVERRIDDEN: &str = "it follows from the rest of the manifest; see 'tripod center schema'";

fn validate(mut config: Config) -> Result<(), String> {
    config.complete();
    config.validate().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::AutoCompaction;

    const ONE_CENTER: &str = include_str!("../../../../examples/three-center/one-center.yaml");

    fn parse(extra: &str) -> Result<Config, ManifestError> {
        Manifest::parse(&format!("{ONE_CENTER}{extra}")).map(|it| it.config().unwrap())
    }

    #[test]
    fn compacts_and_compares_hashes_unless_told_otherwise() {
        let minutes = |count: u64| Some(AutoCompaction::Periodic(Duration::from_secs(count * 60)));
        let retention = |extra| parse(extra).unwrap().effective_auto_compaction();
        assert_eq!(retention(""), minutes(60));
        assert_eq!(retention("kubernetes: true"), minutes(5));
        assert_eq!(retention("auto-compaction-retention: 2h"), minutes(120));
        assert_eq!(retention("auto-compaction-retention: 0"), None);
        assert_eq!(parse("").unwrap().corrupt_check_time.as_secs(), 3_600);
        let extra = "settings: {corrupt-check-time: 5m, peer-transport-security: {crl-file: x}}";
        let config = parse(extra).unwrap();
        assert_eq!(config.corrupt_check_time.as_secs(), 300);
        assert!(config.peer_transport_security.client_cert_auth);
        assert!(config.peer_transport_security.crl_file.ends_with("x"));
        assert_eq!(parse("settings: {experimental-max-learners: 3}").unwrap().max_learners, 3);
    }

    #[test]
    fn rejects_invalid_settings_with_line_number() {
        for (extra, want) in [
            ("auto-compaction-retention: soon", "soon"),
            ("settings: {log-levle: warn}", "log-levle: it is not a key"),
            ("settings: {log-level: loud}", "loud"),
            ("settings: {name: a}", OVERRIDDEN),
            ("settings: {initial-cluster-state: new}", OVERRIDDEN),
            ("settings: {peer-transport-security: {client-cert-auth: false}}", OVERRIDDEN),
            ("settings: {backup-target: /srv}", OVERRIDDEN),
            ("settings: {peer-cert-file: other.pem}", "set twice"),
            ("settings: {max-wals: 5}", "max-wals: it is not a key"),
            ("settings: {force-new-cluster: true}", "split"),
            ("quota-backend-bytes: 8", "only 8 bytes"),
            ("max-request-bytes: 4", "only 4 bytes"),
            ("memory-limit-bytes: lots", "such as 512MiB"),
            ("settings: {max-txn-ops: 0}", "must be >0"),
        ] {
            let error = parse(extra).unwrap_err();
            assert!(error.message.contains(want), "{extra}: {error}");
            assert_eq!(error.line, ONE_CENTER.lines().count() as u64 + 1, "{extra}");
        }
    }
}
