//! Reads the files of the optional ways to authenticate to the Kubernetes API.

use std::{fs, path::Path, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_control_plane::{
    authentication::{Configuration, Methods, ProxyHeaders, Webhook},
    ca::CertAndKey,
    objects::meta::{items, text},
    outbound::{Destination, Identity},
};
use tripod_net::tls::in_memory::{self, Roots};

use super::{StartError, network::SystemNetwork, start_error};
use crate::config::{Authentication, Config, Oidc};

/// The fields of a webhook's kubeconfig that take effect, for its cluster and its user.
const CLUSTER_FIELDS: [&str; 3] = ["server", "certificate-authority", "extensions"];
const USER_FIELDS: [&str; 5] =
    ["client-certificate", "client-key", "token", "tokenFile", "extensions"];

/// Parses the file of `flag`, if it is set.
fn load<T>(
    flag: &str,
    path: &Path,
    parse: impl FnOnce(String) -> Result<T, String>,
) -> Result<Option<T>, StartError> {
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    let parsed = tripod_common::text::read(path).map_err(|error| error.to_string()).and_then(parse);
    parsed.map(Some).map_err(|it| start_error(&format!("read --{flag} {}", path.display()), it))
}

fn check_tls(ca_pem: &str, identity: Option<(&str, &str)>) -> Result<(), String> {
    let roots = if ca_pem.is_empty() { Roots::Any } else { Roots::Pem(ca_pem.as_bytes()) };
    in_memory::connector(roots, identity).map(drop).map_err(|error| error.to_string())
}

/// Returns the methods of `config`, and gives `network` the client certificate of its webhook.
pub(super) fn methods(config: &Config, network: &SystemNetwork) -> Result<Methods, StartError> {
    let settings = &config.authentication;
    let parse = |text: String| {
        let parsed = Configuration::parse(&text)?;
        parsed.certificate_authorities().try_for_each(|pem| check_tls(pem, None))?;
        Ok(parsed)
    };
    let mut methods = match load("authentication-config", &settings.config_file, parse)? {
        Some(parsed) => Methods::new(parsed),
        None => oidc_methods(&config.oidc)?,
    };
    load("token-auth-file", &settings.token_file, |it| methods.add_static_tokens(&it))?;
    let flag = "authentication-token-webhook-config-file";
    methods.webhook =
        load(flag, &settings.webhook_config_file, |it| webhook(&it, settings, network))?;
    if !settings.anonymous {
        methods.reject_anonymous().map_err(|it| start_error("use --anonymous-auth=false", it))?;
    }
    let lowercase = |names: &[String]| names.iter().map(|name| name.to_lowercase()).collect();
    methods.proxy = ProxyHeaders {
        allowed_names: settings.requestheader_allowed_names.clone(),
        username: lowercase(&settings.requestheader_username_headers),
        uid: lowercase(&settings.requestheader_uid_headers),
        groups: lowercase(&settings.requestheader_group_headers),
        extra_prefixes: lowercase(&settings.requestheader_extra_headers_prefix),
    };
    Ok(methods)
}

/// Writes the `--oidc-*` flags as the configuration that they stand for.
fn oidc_methods(oidc: &Oidc) -> Result<Methods, StartError> {
    if oidc.issuer_url.is_empty() {
        return Ok(Methods::default());
    }
    // A blank file would otherwise mean the CAs of the system.
    let check = |pem: String| check_tls(&format!("{pem}\n"), None).map(|()| pem);
    let ca = load("oidc-ca-file", &oidc.ca_file, check)?.unwrap_or_default();
    let prefix = match oidc.username_prefix.as_str() {
        "" if oidc.username_claim != "email" => format!("{}#", oidc.issuer_url),
        "-" => String::new(),
        prefix => prefix.to_owned(),
    };
    let mut mappings = json!({ "username": { "claim": oidc.username_claim, "prefix": prefix } });
    if !oidc.groups_claim.is_empty() {
        mappings["groups"] = json!({ "claim": oidc.groups_claim, "prefix": oidc.groups_prefix });
    }
    let rules = oidc.required_claims.iter().filter_map(|claim| claim.split_once('='));
    let rules: Value =
        rules.map(|(it, value)| json!({ "claim": it, "requiredValue": value })).collect();
    let issuer = json!({ "url": oidc.issuer_url, "audiences": [oidc.client_id], "certificateAuthority": ca });
    let config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{ "issuer": issuer, "claimValidationRules": rules, "claimMappings": mappings }],
    });
    let config = Configuration::parse(&config.to_string());
    let mut methods = Methods::new(config.map_err(|it| start_error("use the --oidc-* flags", it))?);
    methods.signing_algorithms.clone_from(&oidc.signing_algs);
    Ok(methods)
}

/// Parses the current context of a kubeconfig.
fn webhook(
    kubeconfig: &str,
    settings: &Authentication,
    network: &SystemNetwork,
) -> Result<Arc<Webhook>, String> {
    // The error would quote the lines around it, which may have a key.
    let config: Value =
        serde_saphyr::from_str(kubeconfig).map_err(|error| error.without_snippet().to_string())?;
    let named = |kind: &str, name: &str| {
        let list = format!("{kind}s");
        let found = items(&config, &list).find(|item| text(item, "name") == name);
        found.map_or(Value::Null, |item| item[kind].clone())
    };
    let context = named("context", text(&config, "current-context"));
    let [cluster, user] = ["cluster", "user"].map(|kind| named(kind, text(&context, kind)));
    if !cluster.is_object() || user.is_null() && !text(&context, "user").is_empty() {
        return Err("its current-context names no cluster, or an unknown user".to_owned());
    }
    for (section, known) in [(&cluster, &CLUSTER_FIELDS[..]), (&user, &USER_FIELDS)] {
        let mut fields = section.as_object().into_iter().flatten();
        let is_known = |name: &str| known.contains(&name.trim_end_matches("-data"));
        if let Some((name, _)) = fields.find(|(name, value)| !is_known(name) && **value != false) {
            let known = known.join(", ");
            return Err(format!("{name} is not supported; expected one of {known}"));
        }
    }
    let dir = settings.webhook_config_file.parent().unwrap_or(Path::new(""));
    let content = |section: &Value, field: &str| {
        let read = match (text(section, &format!("{field}-data")), text(section, field)) {
            ("", "") => Ok(Vec::new()),
            ("", path) => fs::read(dir.join(path)).map_err(|it| format!("{field} {path}: {it}")),
            (data, _) => STANDARD.decode(data).map_err(|_| format!("{field}-data is not base64")),
        };
        read.map(|bytes| tripod_common::text::pem(&bytes))
    };
    let ca = content(&cluster, "certificate-authority")?;
    let (certificate, key) = (content(&user, "client-certificate")?, content(&user, "client-key")?);
    let has_identity = !certificate.is_empty() || !key.is_empty();
    check_tls(&ca, has_identity.then_some((&certificate, &key)))?;
    if has_identity {
        network.set_identity(Identity::TokenWebhook, CertAndKey { certificate, key });
    }
    let server = json!({ "url": cluster["server"], "caBundle": STANDARD.encode(ca) });
    let server = Destination::from_client_config(&server).map_err(|error| error.to_string())?;
    let token = content(&user, "tokenFile")?;
    let token = if token.is_empty() { text(&user, "token") } else { &token }.trim();
    let (server, ttl) = (server.with_identity(Identity::TokenWebhook), settings.webhook_cache_ttl);
    Ok(Webhook::new(server, token, &settings.webhook_version, ttl)?)
}
