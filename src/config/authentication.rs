//! Settings of the optional ways to authenticate to the Kubernetes API, other than `--oidc-*`.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Config, go_duration};

/// The longest time for which an answer of the webhook may be used.
const CACHE_TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The fields mean what kube-apiserver's flags mean. Empty paths are unset. The files are read at
/// startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Authentication {
    /// An `AuthenticationConfiguration`: `--authentication-config`.
    pub config_file: PathBuf,
    /// Whether requests without credentials are served as `system:anonymous`: `--anonymous-auth`.
    pub anonymous: bool,
    /// A CSV file of static tokens: `--token-auth-file`.
    pub token_file: PathBuf,
    /// The kubeconfig of a server that reviews tokens: `--authentication-token-webhook-config-file`.
    pub webhook_config_file: PathBuf,
    /// The version of its TokenReviews, `v1beta1` or `v1`.
    pub webhook_version: String,
    /// How long its answers are used, up to a day.
    #[serde(with = "go_duration")]
    pub webhook_cache_ttl: Duration,
    /// The CAs of authenticating proxies.
    pub requestheader_client_ca_file: PathBuf,
    /// The common names that a proxy may have. Empty allows all.
    pub requestheader_allowed_names: Vec<String>,
    /// The headers in which a proxy names its user.
    pub requestheader_username_headers: Vec<String>,
    /// The headers with that user's UID.
    pub requestheader_uid_headers: Vec<String>,
    /// The headers with its groups.
    pub requestheader_group_headers: Vec<String>,
    /// The prefixes of the headers with its `extra`.
    pub requestheader_extra_headers_prefix: Vec<String>,
}

impl Default for Authentication {
    fn default() -> Self {
        Self {
            config_file: PathBuf::new(),
            anonymous: true,
            token_file: PathBuf::new(),
            webhook_config_file: PathBuf::new(),
            webhook_version: "v1beta1".to_owned(),
            webhook_cache_ttl: Duration::from_secs(120),
            requestheader_client_ca_file: PathBuf::new(),
            requestheader_allowed_names: Vec::new(),
            requestheader_username_headers: Vec::new(),
            requestheader_uid_headers: Vec::new(),
            requestheader_group_headers: Vec::new(),
            requestheader_extra_headers_prefix: Vec::new(),
        }
    }
}

impl Authentication {
    pub(super) fn validate(&self, config: &Config) -> Result<(), &'static str> {
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        let headers = [
            &self.requestheader_username_headers,
            &self.requestheader_uid_headers,
            &self.requestheader_group_headers,
            &self.requestheader_extra_headers_prefix,
        ];
        let mut headers = headers.into_iter().flatten().peekable();
        let has_proxy = is_set(&self.requestheader_client_ca_file)
            || headers.peek().is_some()
            || !self.requestheader_allowed_names.is_empty();
        Err(if *self != Self::default() && config.orchestrator.listen.is_empty() {
            "the authentication settings apply only to the Kubernetes API; set --orchestrator-listen"
        } else if is_set(&self.config_file) && !config.oidc.issuer_url.is_empty() {
            "--authentication-config excludes the --oidc-* flags; move that provider into the file"
        } else if !["v1", "v1beta1"].contains(&self.webhook_version.as_str()) {
            "--authentication-token-webhook-version must be v1 or v1beta1"
        } else if self.webhook_cache_ttl > CACHE_TTL_MAX {
            "--authentication-token-webhook-cache-ttl must be at most 24h"
        } else if has_proxy
            && (!is_set(&self.requestheader_client_ca_file)
                || self.requestheader_username_headers.is_empty())
        {
            "an authenticating proxy needs --requestheader-client-ca-file and \
             --requestheader-username-headers"
        } else if headers.any(|name| hyper::header::HeaderName::try_from(name).is_err()) {
            "a --requestheader-* flag has a value that is not a header name"
        } else {
            return Ok(());
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_settings_that_cannot_work() {
        let mut config = Config::default();
        let default = Authentication::default;
        assert!(Authentication { anonymous: false, ..default() }.validate(&config).is_err());
        (config.orchestrator.listen, config.oidc.issuer_url) = ("a:1".into(), "https://a".into());
        let proxy = |header: &str| Authentication {
            requestheader_client_ca_file: "ca".into(),
            requestheader_username_headers: header.split_terminator(',').map(Into::into).collect(),
            ..default()
        };
        assert_eq!(proxy("X-Remote-User").validate(&config), Ok(()));
        for (invalid, text) in [
            (Authentication { config_file: "a".into(), ..default() }, "--oidc-*"),
            (Authentication { webhook_version: "v2".into(), ..default() }, "version"),
            (Authentication { webhook_cache_ttl: Duration::MAX, ..default() }, "24h"),
            (proxy(""), "username-headers"),
            (proxy("a b"), "header name"),
        ] {
            assert!(invalid.validate(&config).is_err_and(|it| it.contains(text)), "{invalid:?}");
        }
    }
}
