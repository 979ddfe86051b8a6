//! The rules of the built-in Ingress controller on which the control plane and the agents must
//! agree: which Ingresses it serves, which namespace owns a host, and what the annotations mean.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::{
    api::{
        core::v1::ServicePort,
        networking::v1::{
            HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressRule, ServiceBackendPort,
        },
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

/// `spec.controller` of the IngressClasses that the built-in controller serves.
pub const CONTROLLER: &str = "tripod.io/ingress";
/// Annotation that marks the default IngressClass.
pub const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// Annotation that selected an Ingress's class before IngressClass existed.
pub const LEGACY_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Node annotation with the ports on which the agent listens, such as `80,443`. It is empty while
/// none is open, and absent if the agent does not serve Ingresses.
pub const NODE_PORTS_ANNOTATION: &str = "ingress.tripod.io/ports";
/// Label of a node that must neither serve Ingresses nor read their Secrets. A node cannot remove
/// it.
pub const NODE_EXCLUSION_LABEL: &str = "node-restriction.kubernetes.io/no-ingress";
/// Ingress annotation in which the control plane lists the TLS Secrets that exist, as
/// `NAME=REVISION,...`. It tells agents when to read a Secret again, so they need no watch of it.
pub const SECRET_REVISIONS_ANNOTATION: &str = "ingress.tripod.io/secret-revisions";
/// The only type of Secret that an Ingress can use.
pub const TLS_SECRET_TYPE: &str = "kubernetes.io/tls";

const ANNOTATION_PREFIX: &str = "ingress.tripod.io/";
const DEFAULT_TIMEOUT_S: u64 = 60;
const TIMEOUT_S_MAX: u64 = 3600;
const MATCH_HEADERS_MAX: usize = 8;
/// Limit on the rules, on the paths and on the TLS hosts of one Ingress.
const ENTRIES_MAX: usize = 1024;

/// Returns the value of an annotation.
#[must_use]
pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns whether a class is marked as the default.
#[must_use]
pub fn is_default(class: &IngressClass) -> bool {
    annotation(&class.metadata, DEFAULT_CLASS_ANNOTATION) == Some("true")
}

/// The IngressClasses of the built-in controller.
#[derive(Clone, Debug, Default)]
pub struct Classes {
    names: BTreeSet<String>,
    has_default: bool,
}

impl Classes {
    /// Selects them from all classes of the cluster. Of several defaults, the newest counts.
    pub fn new<'a>(all: impl IntoIterator<Item = &'a IngressClass>) -> Self {
        let all: Vec<_> = all.into_iter().collect();
        let is_ours = |class: &&IngressClass| {
            class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
        };
        let defaults = all.iter().copied().filter(|class| is_default(class));
        let default = defaults.max_by_key(|class| class.metadata.creation_timestamp.as_ref());
        let names = all.into_iter().filter(is_ours).filter_map(|class| class.metadata.name.clone());
        Self { names: names.collect(), has_default: default.as_ref().is_some_and(is_ours) }
    }

    /// Returns whether `ingress` names one of these classes, or none while one is the default.
    #[must_use]
    pub fn serve(&self, ingress: &Ingress) -> bool {
        class_name(ingress).map_or(self.has_default, |name| self.names.contains(name))
    }
}

/// Returns the class that an Ingress names.
#[must_use]
pub fn class_name(ingress: &Ingress) -> Option<&str> {
    let field = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    field.or_else(|| annotation(&ingress.metadata, LEGACY_CLASS_ANNOTATION))
}

/// Returns the rules of an Ingress.
#[must_use]
pub fn rules(ingress: &Ingress) -> &[IngressRule] {
    ingress.spec.as_ref().and_then(|spec| spec.rules.as_deref()).unwrap_or_default()
}

/// Returns the paths of a rule.
pub fn paths(rule: &IngressRule) -> impl Iterator<Item = &HTTPIngressPath> {
    rule.http.iter().flat_map(|http| &http.paths)
}

/// Returns the default backend and the backends of all paths.
pub fn backends(ingress: &Ingress) -> impl Iterator<Item = &IngressBackend> {
    let default = ingress.spec.iter().flat_map(|spec| &spec.default_backend);
    default.chain(rules(ingress).iter().flat_map(paths).map(|path| &path.backend))
}

/// Returns whether a backend's port refers to `port`, by name or by number.
#[must_use]
pub fn selects_port(wanted: &ServiceBackendPort, port: &ServicePort) -> bool {
    let name = wanted.name.as_ref().filter(|name| !name.is_empty());
    port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
        && name.map_or(wanted.number == Some(port.port), |name| port.name.as_ref() == Some(name))
}

/// Returns the hosts that an Ingress claims. The empty host stands for all hosts without a rule,
/// and is claimed by a rule without a host and by an Ingress without rules.
#[must_use]
pub fn hosts(ingress: &Ingress) -> BTreeSet<&str> {
    let hosts = rules(ingress).iter().map(|rule| rule.host.as_deref().unwrap_or_default());
    hosts.chain(rules(ingress).is_empty().then_some("")).collect()
}

/// Returns the wildcard that covers `host`: `*.example.com` for `shop.example.com`.
#[must_use]
pub fn wildcard(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| format!("*.{parent}"))
}

/// Returns the names of the Secrets in `spec.tls`.
#[must_use]
pub fn secret_names(ingress: &Ingress) -> BTreeSet<&str> {
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    entries.filter_map(|tls| tls.secret_name.as_deref()).filter(|name| !name.is_empty()).collect()
}

/// Parses [`SECRET_REVISIONS_ANNOTATION`], leaving out Secrets that `spec.tls` does not name.
#[must_use]
pub fn secret_revisions(ingress: &Ingress) -> BTreeMap<&str, u64> {
    let names = secret_names(ingress);
    let list = annotation(&ingress.metadata, SECRET_REVISIONS_ANNOTATION).unwrap_or_default();
    let entries = list.split(',').filter_map(|entry| entry.split_once('='));
    let named = entries.filter(|(name, _)| names.contains(name));
    named.filter_map(|(name, revision)| Some((name, revision.parse().ok()?))).collect()
}

/// Sorts Ingresses by precedence: the oldest first, and then by namespace and name.
pub fn sort_by_age(ingresses: &mut [&Ingress]) {
    ingresses.sort_by_key(|&ingress| {
        let metadata = &ingress.metadata;
        (&metadata.creation_timestamp, &metadata.namespace, &metadata.name)
    });
}

fn namespace(ingress: &Ingress) -> &str {
    ingress.metadata.namespace.as_deref().unwrap_or_default()
}

/// The namespace that owns each host.
///
/// A host belongs to the namespace of the oldest Ingress that claims it, by name or by wildcard.
#[derive(Clone, Debug)]
pub struct Owners<'a>(HashMap<&'a str, &'a str>);

impl<'a> Owners<'a> {
    /// Assigns the hosts of `ingresses`, in any order. Cost: O(n log n) in their hosts.
    #[must_use]
    pub fn new(ingresses: &[&'a Ingress]) -> Self {
        let mut sorted = ingresses.to_vec();
        sort_by_age(&mut sorted);
        let mut owners: HashMap<&str, &str> = HashMap::new();
        for ingress in sorted {
            for host in hosts(ingress) {
                let covering = wildcard(host).and_then(|name| owners.get(name.as_str()).copied());
                if covering.is_none_or(|owner| owner == namespace(ingress)) {
                    owners.entry(host).or_insert(namespace(ingress));
                }
            }
        }
        Self(owners)
    }

    /// Returns whether the namespace of `ingress` owns `host`.
    #[must_use]
    pub fn allows(&self, ingress: &Ingress, host: &str) -> bool {
        self.0.get(host).is_some_and(|owner| *owner == namespace(ingress))
    }
}

/// How the proxy talks to a backend. The default is HTTP/1.1 without TLS.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Protocol {
    /// Whether connections use TLS.
    pub is_tls: bool,
    /// Whether they use HTTP/2, which gRPC needs.
    pub is_http2: bool,
}

impl Protocol {
    /// Parses the `backend-protocol` annotation or a Service port's `appProtocol`, in any case.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (is_tls, is_http2) = match name.to_ascii_lowercase().as_str() {
            "http" => (false, false),
            "https" | "kubernetes.io/wss" => (true, false),
            "grpc" | "kubernetes.io/h2c" => (false, true),
            "grpcs" => (true, true),
            _ => return None,
        };
        Some(Self { is_tls, is_http2 })
    }
}

/// The settings in the `ingress.tripod.io/` annotations of an Ingress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// `match-headers`: lowercase names and exact values, all of which a request must have.
    pub match_headers: Vec<(String, String)>,
    /// `timeout-seconds`: how long the connection to a backend may be silent.
    pub timeout_s: u64,
    /// `max-body-bytes`: the limit on request bodies.
    pub body_bytes_max: Option<u64>,
    /// `ssl-redirect`: whether plain HTTP requests are redirected to HTTPS.
    pub ssl_redirect: bool,
    /// `backend-protocol`: overrides the `appProtocol` of the backends' ports.
    pub backend_protocol: Option<Protocol>,
}

impl Options {
    /// Reads the options and checks that the built-in controller can serve the Ingress.
    ///
    /// # Errors
    /// Describes the first unknown or malformed annotation, unsupported backend or exceeded limit.
    pub fn parse(ingress: &Ingress) -> Result<Self, String> {
        check_spec(ingress)?;
        let mut options = Self {
            match_headers: Vec::new(),
            timeout_s: DEFAULT_TIMEOUT_S,
            body_bytes_max: None,
            ssl_redirect: false,
            backend_protocol: None,
        };
        for (key, value) in ingress.metadata.annotations.iter().flatten() {
            if let Some(name) = key.strip_prefix(ANNOTATION_PREFIX)
                && key != SECRET_REVISIONS_ANNOTATION
            {
                options.set(name, value).map_err(|reason| format!("annotation {key} {reason}"))?;
            }
        }
        Ok(options)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match name {
            "match-headers" => {
                let pairs = value.split(',').take(MATCH_HEADERS_MAX + 1).map(header_match);
                self.match_headers = pairs
                    .collect::<Option<Vec<_>>>()
                    .filter(|pairs| pairs.len() <= MATCH_HEADERS_MAX)
                    .ok_or("must be 1 to 8 comma-separated pairs such as X-Canary=true")?;
            }
            "timeout-seconds" => {
                let seconds = value.parse().ok().filter(|it| (1..=TIMEOUT_S_MAX).contains(it));
                self.timeout_s = seconds.ok_or("must be an integer from 1 to 3600")?;
            }
            "max-body-bytes" => {
                let bytes = value.parse().map_err(|_| "must be a non-negative integer")?;
                self.body_bytes_max = Some(bytes);
            }
            "ssl-redirect" => {
                self.ssl_redirect = value.parse().map_err(|_| "must be true or false")?;
            }
            "backend-protocol" => {
                let protocol = Protocol::parse(value);
                self.backend_protocol = Some(protocol.ok_or("must be HTTP, HTTPS, GRPC or GRPCS")?);
            }
            _ => {
                return Err("is unknown: use backend-protocol, match-headers, max-body-bytes, \
                            ssl-redirect or timeout-seconds");
            }
        }
        Ok(())
    }
}

fn header_match(pair: &str) -> Option<(String, String)> {
    let (name, value) = pair.split_once('=')?;
    let (name, value) = (name.trim(), value.trim());
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (is_name && !name.is_empty() && !value.contains(char::is_control))
        .then(|| (name.to_ascii_lowercase(), value.to_owned()))
}

fn check_spec(ingress: &Ingress) -> Result<(), String> {
    let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let counts = [
        ("rules", rules(ingress).len()),
        ("paths", rules(ingress).iter().flat_map(paths).count()),
        ("TLS hosts", tls.map(|tls| tls.hosts.as_ref().map_or(0, Vec::len).max(1)).sum()),
    ];
    if let Some((what, count)) = counts.into_iter().find(|(_, count)| *count > ENTRIES_MAX) {
        return Err(format!("{count} {what} exceed the limit of {ENTRIES_MAX}: split the Ingress"));
    }
    if backends(ingress).any(|backend| backend.service.is_none()) {
        return Err("resource backends are not supported: use a Service".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn ingress(namespace: &str, second: usize, host: &str) -> Ingress {
        let created = format!("2026-01-01T00:00:{second:02}Z");
        let metadata = json!({ "namespace": namespace, "name": "i", "creationTimestamp": created });
        let object = json!({ "metadata": metadata, "spec": { "rules": [{ "host": host }] } });
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn host_belongs_to_the_namespace_that_claimed_it_first() {
        let claims = [
            ("z", "old.a.test", true),
            ("y", "old.a.test", false),
            ("y", "*.a.test", true),
            ("z", "old.a.test", true),
            ("z", "new.a.test", false),
            ("y", "new.a.test", true),
            ("z", "*.a.test", false),
            ("z", "deep.new.a.test", true),
            ("x", "", true),
            ("w", "", false),
            ("w", "b.test", true),
        ];
        let numbered = claims.iter().enumerate();
        let all: Vec<_> = numbered.map(|(age, claim)| ingress(claim.0, age, claim.1)).collect();
        let owners = Owners::new(&all.iter().rev().collect::<Vec<_>>());
        for (ingress, (namespace, host, expected)) in all.iter().zip(claims) {
            assert_eq!(owners.allows(ingress, host), expected, "{host} in {namespace}");
        }
    }

    #[test]
    fn ingress_without_a_class_follows_the_newest_default() {
        let class = |controller: &str, year: u32| -> IngressClass {
            let metadata = json!({
                "name": year.to_string(), "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
                "annotations": { DEFAULT_CLASS_ANNOTATION: "true" },
            });
            let class = json!({ "metadata": metadata, "spec": { "controller": controller } });
            serde_json::from_value(class).unwrap()
        };
        let (ours, mut ingress) = (class(CONTROLLER, 2020), ingress("a", 0, ""));
        assert!(Classes::new([&ours, &class("a.test/b", 2019)]).serve(&ingress));
        let classes = Classes::new([&ours, &class("a.test/b", 2021)]);
        assert!(!classes.serve(&ingress));
        for (name, expected) in [("2020", true), ("2021", false)] {
            ingress.metadata.annotations =
                Some([(LEGACY_CLASS_ANNOTATION.into(), name.into())].into());
            assert_eq!(classes.serve(&ingress), expected);
        }
    }

    #[test]
    fn malformed_options_and_unsupported_specs_are_errors() {
        let parse = |name: &str, value: &str, spec: Value| {
            let metadata =
                json!({ "annotations": { format!("{ANNOTATION_PREFIX}{name}"): value } });
            let object = json!({ "metadata": metadata, "spec": spec });
            Options::parse(&serde_json::from_value(object).unwrap())
        };
        let options = parse("match-headers", "X-A=1, b = x=y", json!({})).unwrap();
        assert_eq!(options.match_headers, [("x-a".into(), "1".into()), ("b".into(), "x=y".into())]);
        for (name, value) in [
            ("match-headers", ""),
            ("match-headers", "a b=1"),
            ("match-headers", &["a=1"; 9].join(",")),
            ("match-header", "a=1"),
            ("timeout-seconds", "0"),
            ("timeout-seconds", "3601"),
            ("max-body-bytes", "1m"),
            ("ssl-redirect", "yes"),
        ] {
            assert!(parse(name, value, json!({})).unwrap_err().contains(name), "{name}: {value}");
        }
        let bucket = json!({ "defaultBackend": { "resource": { "kind": "Bucket", "name": "b" } } });
        for spec in [bucket, json!({ "rules": vec![json!({}); ENTRIES_MAX + 1] })] {
            assert!(parse("ssl-redirect", "true", spec).is_err());
        }
    }
}
