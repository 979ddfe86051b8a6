//! Settings for signing in to the Kubernetes API with OpenID Connect.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

const ALGORITHMS: [&str; 8] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384"];

/// An OpenID Connect provider, which is not used unless `issuer_url` is set. The fields mean what
/// kube-apiserver's `--oidc-*` flags mean.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "centers", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Oidc {
    /// The HTTPS URL that tokens have as their issuer, or empty.
    pub issuer_url: String,
    /// The audience that tokens must have.
    pub client_id: String,
    /// The CAs of the provider's HTTPS server, read at startup. Empty trusts those of the system.
    pub ca_file: PathBuf,
    /// The claim with the user name.
    pub username_claim: String,
    /// Put before a user name. Empty means `ISSUER#` unless the claim is `email`; `-` means nothing.
    pub username_prefix: String,
    /// The claim with the groups, or empty.
    pub groups_claim: String,
    /// Put before each group.
    pub groups_prefix: String,
    /// The claims that a token must have, each as `NAME=VALUE`.
    pub required_claims: Vec<String>,
    /// The accepted signature algorithms.
    pub signing_algs: Vec<String>,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            issuer_url: String::new(),
            client_id: String::new(),
            ca_file: PathBuf::new(),
            username_claim: "sub".to_owned(),
            username_prefix: String::new(),
            groups_claim: String::new(),
            groups_prefix: String::new(),
            required_claims: Vec::new(),
            signing_algs: vec!["RS256".to_owned()],
        }
    }
}

impl Oidc {
    pub(crate) fn validate(&self, has_kubernetes_api: bool) -> Result<(), String> {
        if *self == Self::default() {
            return Ok(());
        }
        if !has_kubernetes_api {
            return Err("OIDC applies only to the Kubernetes API; set --orchestrator-listen".into());
        }
        let url = &self.issuer_url;
        let required = [
            ("issuer-url", url),
            ("client-id", &self.client_id),
            ("username-claim", &self.username_claim),
        ];
        if let Some((flag, _)) = required.iter().find(|(_, value)| value.is_empty()) {
            return Err(format!("OIDC needs --oidc-{flag}"));
        }
        let is_https = url.parse::<hyper::Uri>().is_ok_and(|it| it.scheme_str() == Some("https"));
        if !is_https || url.contains(['?', '#', '@']) {
            return Err(format!("invalid --oidc-issuer-url {url:?}: expected https://HOST[/PATH]"));
        }
        if let Some(claim) = self.required_claims.iter().find(|claim| !claim.contains('=')) {
            return Err(format!("invalid --oidc-required-claim {claim:?}: expected NAME=VALUE"));
        }
        let is_known = |name: &String| ALGORITHMS.contains(&name.as_str());
        if self.signing_algs.is_empty() || !self.signing_algs.iter().all(is_known) {
            let (given, known) = (self.signing_algs.join(","), ALGORITHMS.join(", "));
            return Err(format!("invalid --oidc-signing-algs {given:?}: expected any of {known}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_settings_that_cannot_work() {
        let (issuer_url, client_id) = ("https://id.example/a".to_owned(), "c".to_owned());
        let valid = || Oidc {
            issuer_url: issuer_url.clone(),
            client_id: client_id.clone(),
            ..Oidc::default()
        };
        assert_eq!(valid().validate(true), Ok(()));
        assert!(valid().validate(false).is_err());
        for (invalid, flag) in [
            (Oidc { groups_claim: "groups".into(), ..Oidc::default() }, "issuer-url"),
            (Oidc { client_id: String::new(), ..valid() }, "client-id"),
            (Oidc { issuer_url: "http://id.example".into(), ..valid() }, "issuer-url"),
            (Oidc { required_claims: vec!["a".into()], ..valid() }, "required-claim"),
            (Oidc { signing_algs: vec!["HS256".into()], ..valid() }, "signing-algs"),
        ] {
            assert!(invalid.validate(true).is_err_and(|error| error.contains(flag)), "{invalid:?}");
        }
    }
}
