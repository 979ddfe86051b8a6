//! kube-apiserver's `AuthenticationConfiguration`: the providers of ID tokens, how their claims name a
//! user, and where anonymous requests are allowed.
//!
//! Source: <https://kubernetes.io/docs/reference/config-api/apiserver-config.v1/>.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};
use tripod_kube_api::{cel::Program, meta::text};

use super::{User, credential_id};
use crate::ca::ISSUER;

/// Maximum number of providers, as in Kubernetes.
const PROVIDERS_MAX: usize = 64;
/// How far a provider's clock may be ahead, in seconds.
const CLOCK_SKEW_S: f64 = 300.0;
/// Starts the names of Kubernetes' own users and groups, which no provider may give out.
const RESERVED_PREFIX: &str = "system:";
const API_VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

/// A valid `AuthenticationConfiguration`. By default, it has no provider.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Configuration {
    api_version: String,
    kind: String,
    pub(super) jwt: Vec<Provider>,
    pub(super) anonymous: Option<Anonymous>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Anonymous {
    enabled: bool,
    conditions: Vec<Condition>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    path: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Provider {
    pub(super) issuer: Issuer,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: Mappings,
    #[serde(default)]
    user_validation_rules: Vec<UserRule>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Issuer {
    pub(super) url: String,
    #[serde(rename = "discoveryURL")]
    pub(super) discovery_url: Option<String>,
    /// PEM. Empty trusts the CAs of the system.
    pub(super) certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ClaimRule {
    claim: String,
    required_value: String,
    expression: Option<Expression>,
    message: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct UserRule {
    expression: Expression<true>,
    #[serde(default)]
    message: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mappings {
    username: Mapping,
    groups: Mapping,
    uid: Mapping,
    extra: Vec<Extra>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mapping {
    claim: String,
    prefix: Option<String>,
    expression: Option<Expression>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Extra {
    key: String,
    value_expression: Expression,
}

/// A CEL expression over `claims`, or over `user`, and its source.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Expression<const IS_OF_USER: bool = false>(Program, String);

impl<const IS_OF_USER: bool> TryFrom<String> for Expression<IS_OF_USER> {
    type Error = String;

    fn try_from(source: String) -> Result<Self, String> {
        let program = Program::compile(&source, &[if IS_OF_USER { "user" } else { "claims" }]);
        Ok(Self(program.map_err(|error| format!("{source:?}: {error}"))?, source))
    }
}

fn require(condition: bool, reason: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(reason.to_owned()) }
}

impl Configuration {
    /// Parses and validates YAML or JSON.
    ///
    /// # Errors
    /// Returns a message that names the first invalid field.
    pub fn parse(text: &str) -> Result<Self, String> {
        let config: Self = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        let version = config.api_version.strip_prefix("apiserver.config.k8s.io/");
        require(
            config.kind == "AuthenticationConfiguration"
                && version.is_some_and(|version| API_VERSIONS.contains(&version)),
            "expected apiVersion apiserver.config.k8s.io/v1 and kind AuthenticationConfiguration",
        )?;
        require(config.jwt.len() <= PROVIDERS_MAX, "jwt may have at most 64 entries")?;
        require(
            config.anonymous.as_ref().is_none_or(|it| it.enabled || it.conditions.is_empty()),
            "anonymous.conditions need anonymous.enabled",
        )?;
        let mut urls = BTreeSet::from([ISSUER]);
        for (index, provider) in config.jwt.iter().enumerate() {
            require(urls.insert(&provider.issuer.url), "issuer.url is that of another issuer")
                .and_then(|()| provider.validate())
                .map_err(|reason| format!("jwt[{index}].{reason}"))?;
        }
        Ok(config)
    }

    /// Returns the PEM bundles that providers are verified with, for the host to check.
    pub fn certificate_authorities(&self) -> impl Iterator<Item = &str> {
        self.jwt.iter().map(|it| &*it.issuer.certificate_authority).filter(|pem| !pem.is_empty())
    }
}

impl Anonymous {
    pub(super) fn allows(&self, path: &str) -> bool {
        let mut conditions = self.conditions.iter();
        self.enabled && (self.conditions.is_empty() || conditions.any(|it| it.path == path))
    }
}

/// Returns the strings of a claim that is absent, a string or a list of strings.
fn strings(claim: &Value) -> Option<Vec<&str>> {
    match claim {
        Value::Null => Some(Vec::new()),
        Value::Array(list) => list.iter().map(Value::as_str).collect(),
        one => Some(vec![one.as_str()?]),
    }
}

impl Expression {
    fn strings(&self, claims: &Value, may_be_list: bool) -> Result<Vec<String>, String> {
        let strings = self.0.strings(&[("claims", claims)], may_be_list);
        strings.map_err(|error| format!("{:?} fails: {error}", self.1))
    }
}

impl Mapping {
    fn values(&self, claims: &Value, may_be_list: bool) -> Result<Vec<String>, String> {
        let (name, prefix) = (&self.claim, self.prefix.as_deref().unwrap_or_default());
        let values = match &self.expression {
            Some(expression) => return expression.strings(claims, may_be_list),
            None if name.is_empty() => Some(Vec::new()),
            None if may_be_list => strings(&claims[name]),
            None => claims[name].as_str().filter(|it| !it.is_empty()).map(|it| vec![it]),
        };
        let values = values.ok_or_else(|| format!("its claim {name} is missing or no string"))?;
        Ok(values.into_iter().map(|value| format!("{prefix}{value}")).collect())
    }
}

impl Provider {
    fn validate(&self) -> Result<(), String> {
        let Issuer { url, discovery_url, audiences, audience_match_policy, .. } = &self.issuer;
        for url in discovery_url.iter().chain([url]) {
            let uri = url.parse::<hyper::Uri>();
            let is_https = uri.is_ok_and(|uri| uri.scheme_str() == Some("https"));
            let reason = format!("issuer: expected https://HOST[/PATH], but found {url:?}");
            require(is_https && !url.contains(['?', '#', '@']), &reason)?;
        }
        let has_audiences = !audiences.is_empty() && !audiences.iter().any(String::is_empty);
        require(has_audiences, "issuer.audiences must name the client")?;
        require(
            audience_match_policy == "MatchAny"
                || audience_match_policy.is_empty() && audiences.len() == 1,
            "issuer.audienceMatchPolicy must be MatchAny",
        )?;
        for ClaimRule { claim, required_value, expression, .. } in &self.claim_validation_rules {
            let is_valid = claim.is_empty() == expression.is_some()
                && (expression.is_none() || required_value.is_empty());
            require(is_valid, "claimValidationRules need either a claim or an expression")?;
        }
        let Mappings { username, groups, uid, extra } = &self.claim_mappings;
        for (name, mapping) in [("username", username), ("groups", groups), ("uid", uid)] {
            let sources = [!mapping.claim.is_empty(), mapping.expression.is_some()];
            require(
                sources != [true; 2] && (sources != [false; 2] || name != "username"),
                &format!("claimMappings.{name} needs either a claim or an expression"),
            )?;
            require(
                mapping.prefix.is_some() == (sources[0] && name != "uid"),
                &format!(
                    "claimMappings.{name}.prefix must be set, if only to \"\", exactly for the \
                     claim of a user name or of groups"
                ),
            )?;
        }
        let mut keys = BTreeSet::new();
        for Extra { key, .. } in extra {
            let domain = key.split_once('/').map_or("", |(domain, _)| domain);
            let is_reserved = |parent| format!(".{domain}").ends_with(parent);
            require(
                !domain.is_empty()
                    && *key == key.to_lowercase()
                    && ![".k8s.io", ".kubernetes.io"].into_iter().any(is_reserved)
                    && keys.insert(key),
                &format!(
                    "claimMappings.extra: {key:?} must be a unique, lowercase DOMAIN/NAME outside of Kubernetes' domains"
                ),
            )?;
        }
        // Anyone can claim an address at a provider that does not verify it.
        let rules = self.claim_validation_rules.iter().filter_map(|it| it.expression.as_ref());
        let mut all =
            rules.chain(extra.iter().map(|it| &it.value_expression)).chain(&username.expression);
        let words = |it: &Expression, word| {
            it.1.split(|ch: char| ch != '_' && !ch.is_alphanumeric()).any(|it| it == word)
        };
        require(
            !username.expression.as_ref().is_some_and(|it| words(it, "email"))
                || all.any(|it| words(it, "email_verified")),
            "claimMappings.username uses claims.email, so an expression must check \
             claims.email_verified",
        )
    }

    /// Returns the user that verified `claims` name at the Unix time `now_s`, or why they name none.
    pub(super) fn user(&self, claims: &Value, now_s: f64) -> Result<User, String> {
        let audiences = strings(&claims["aud"]).unwrap_or_default();
        let is_meant = self.issuer.audiences.iter().any(|it| audiences.contains(&it.as_str()));
        require(is_meant, "its audience is another client")?;
        require(claims["exp"].as_f64().is_some_and(|end| now_s < end), "it has expired")?;
        let start = claims.get("nbf").map_or(Some(0.0), Value::as_f64);
        require(start.is_some_and(|start| start <= now_s + CLOCK_SKEW_S), "it is not valid yet")?;
        for ClaimRule { claim, required_value, expression, message } in &self.claim_validation_rules
        {
            match expression {
                Some(Expression(program, source)) => require(
                    program.matches(&[("claims", claims)]) == Ok(true),
                    &format!("it fails the rule {source:?}: {message}"),
                ),
                None => require(
                    claims[claim] == *required_value,
                    &format!("its claim {claim} is not the string {required_value:?}"),
                ),
            }?;
        }
        let Mappings { username, groups, uid, extra } = &self.claim_mappings;
        let is_verified = claims.get("email_verified").is_none_or(|verified| verified == true);
        require(username.claim != "email" || is_verified, "its email address is not verified")?;
        let mut user = User {
            name: username.values(claims, false)?.pop().ok_or("it has no user name")?,
            groups: groups.values(claims, true)?,
            uid: uid.values(claims, false)?.pop().unwrap_or_default(),
            extra: credential_id(text(claims, "jti")),
        };
        for Extra { key, value_expression } in extra {
            let values = Some(value_expression.strings(claims, true)?).filter(|it| !it.is_empty());
            user.extra.extend(values.map(|values| (key.clone(), values)));
        }
        let User { name, groups, uid, extra } = &user;
        let info = json!({ "username": name, "groups": groups, "uid": uid, "extra": extra });
        for UserRule { expression: Expression(program, source), message } in
            &self.user_validation_rules
        {
            let holds = program.matches(&[("user", &info)]) == Ok(true);
            require(holds, &format!("its user fails the rule {source:?}: {message}"))?;
        }
        require(!name.starts_with(RESERVED_PREFIX), "its user name starts with system:")?;
        user.groups.retain(|group| !group.starts_with(RESERVED_PREFIX));
        Ok(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_what_cannot_work_and_names_the_field() {
        let valid = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n\
            - issuer: {url: 'https://a', audiences: [c]}\n  \
              claimMappings: {username: {claim: sub, prefix: ''}}";
        Configuration::parse(valid).unwrap();
        let extra = |key| format!("''}}, extra: [{{key: {key}, valueExpression: claims.a}}]");
        for (old, new, field) in [
            ("io/v1", "io/v2", "apiVersion"),
            ("https", "http", "jwt[0].issuer"),
            ("https://a", ISSUER, "another issuer"),
            ("[c]", "[c, d]", "audienceMatchPolicy"),
            ("[c]", "[c], egressSelectorType: cluster", "egressSelectorType"),
            (", prefix: ''", "", "username.prefix"),
            ("claim: sub, prefix: ''", "", "username needs"),
            ("claim: sub, prefix: ''", "expression: user.name", "undeclared"),
            ("claim: sub, prefix: ''", "expression: claims.email", "email_verified"),
            ("''}", &extra("authentication.kubernetes.io/pod-name"), "extra"),
            ("jwt:", "anonymous: {conditions: [{path: /a}]}\njwt:", "anonymous.enabled"),
        ] {
            let error = Configuration::parse(&valid.replace(old, new)).unwrap_err();
            assert!(error.contains(field), "{new}: {error}");
        }
    }

    #[test]
    fn provider_cannot_give_out_system_identities() {
        let config = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n\
            - issuer: {url: 'https://a', audiences: [c]}\n  \
              claimMappings: {username: {claim: sub, prefix: ''}, groups: {expression: claims.g}}";
        let provider = &Configuration::parse(config).unwrap().jwt[0];
        let groups = ["system:masters", "staff", "system:nodes"];
        let user =
            |name| provider.user(&json!({ "aud": "c", "exp": 9, "sub": name, "g": groups }), 1.0);
        assert_eq!(user("bob").unwrap().groups, ["staff"]);
        assert!(user("system:kube-controller-manager").unwrap_err().contains("system:"));
    }
}
