//! The routing table: from host, path and headers to a backend, and from server name to Secret.
//!
//! Source: <https://kubernetes.io/docs/concepts/services-networking/ingress/#path-types>.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hyper::HeaderMap;
use k8s_openapi::api::{
    core::v1::Service,
    discovery::v1::{Endpoint, EndpointSlice},
    networking::v1::{Ingress, IngressBackend, ServiceBackendPort},
};
use percent_encoding::percent_decode_str;
use tripod_kube_api::ingress::{
    Options, Owners, Protocol, hosts, paths, rules, secret_revisions, selects_port, sort_by_age,
    wildcard,
};

use super::backend::Backend;
use crate::{
    informer::{Store, key_of},
    shares::Shares,
};

/// Limits on the endpoints of all backends of a namespace, and of all together. A Service is one
/// backend for each port, timeout and protocol with which it is used.
const NAMESPACE_ENDPOINTS_MAX: usize = 100_000;
const TOTAL_ENDPOINTS_MAX: usize = 250_000;

/// The namespace and name of a Secret.
pub(super) type SecretKey = (String, String);

/// A Secret that the routes need.
#[derive(Debug)]
pub(super) struct SecretUse {
    /// Changes when the Secret does.
    pub(super) revision: u64,
    /// An Ingress that names the Secret.
    pub(super) ingress: Arc<Ingress>,
}

/// How a route matches paths, in descending order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PathType {
    Exact,
    Prefix,
    DefaultBackend,
}

/// Returns `path` as a lenient backend reads it: decoded, with single slashes as separators, and without
/// what follows a semicolon in a segment, which servlet containers ignore.
pub(super) fn normalize(path: &str) -> Cow<'_, str> {
    if !path.contains(['%', '\\', ';']) && !path.contains("//") {
        return path.into();
    }
    let mut normal = String::new();
    for segment in percent_decode_str(path).decode_utf8_lossy().split(['/', '\\']) {
        if !normal.ends_with('/') {
            normal.push('/');
        }
        normal.extend(segment.split(';').next());
    }
    normal.into()
}

/// One path of an Ingress, or its default backend.
#[derive(Debug)]
pub(super) struct Route {
    path_type: PathType,
    /// A prefix has no trailing slash.
    path: String,
    pub(super) options: Arc<Options>,
    pub(super) backend: Arc<Backend>,
}

impl Route {
    fn matches(&self, path: &str, headers: &HeaderMap) -> bool {
        let has_header = |(name, value): &(String, String)| {
            headers.get_all(name.as_str()).iter().any(|it| it.as_bytes() == value.as_bytes())
        };
        let matches_path = path.strip_prefix(&self.path).is_some_and(|rest| {
            rest.is_empty() || self.path_type != PathType::Exact && rest.starts_with('/')
        });
        matches_path && self.options.match_headers.iter().all(has_header)
    }
}

#[derive(Debug, Default)]
struct Host {
    /// In order of precedence.
    routes: Vec<Route>,
    /// The Ingresses with a rule for this host, oldest first. Only they supply its certificate.
    ingresses: Vec<Arc<Ingress>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub(super) struct BackendKey {
    namespace: String,
    service: String,
    port_name: Option<String>,
    port_number: Option<i32>,
    timeout_s: u64,
    protocol: Option<Protocol>,
}

/// A backend with its addresses and their protocol.
pub(super) type Endpoints = (BackendKey, (Vec<SocketAddr>, Protocol));

/// The routes of all served Ingresses.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// What the table was built from.
    pub(super) ingresses: Vec<Arc<Ingress>>,
    /// By name, by wildcard, or by the empty string for all other hosts.
    hosts: HashMap<String, Host>,
    backends: HashMap<BackendKey, Arc<Backend>>,
    /// Each backend with the oldest Ingress that has it, oldest first.
    by_age: Vec<(BackendKey, Arc<Ingress>)>,
    pub(super) secrets: BTreeMap<SecretKey, SecretUse>,
}

impl Routes {
    /// Builds the table. Backends that `previous` has too keep their endpoints and connections.
    /// An invalid Ingress keeps its hosts but has no routes.
    pub(super) fn new(ingresses: &[Arc<Ingress>], previous: &Self) -> Self {
        let shared: HashMap<_, _> = ingresses.iter().map(|it| (key_of(&**it), it)).collect();
        let mut sorted: Vec<&Ingress> = ingresses.iter().map(|ingress| &**ingress).collect();
        sort_by_age(&mut sorted);
        let owners = Owners::new(&sorted);
        let mut table = Self { ingresses: ingresses.to_vec(), ..Self::default() };
        for ingress in sorted {
            table.add(shared[&key_of(ingress)], &owners, previous);
        }
        for host in table.hosts.values_mut() {
            // The sort is stable, so the oldest of equal routes wins.
            host.routes.sort_by_key(|route| {
                (route.path_type, Reverse((route.path.len(), route.options.match_headers.len())))
            });
        }
        table
    }

    fn add(&mut self, ingress: &Arc<Ingress>, owners: &Owners<'_>, previous: &Self) {
        let namespace = key_of(&**ingress).0;
        let mut owned = hosts(ingress);
        owned.retain(|host| owners.allows(ingress, host));
        for name in &owned {
            self.hosts.entry((*name).to_owned()).or_default();
        }
        let Some(options) = Options::parse(ingress).ok().filter(|_| !owned.is_empty()) else {
            return;
        };
        let options = Arc::new(options);
        let mut add_route = |host: &str, path_type, path: &str, backend: &IngressBackend| {
            let (Some(host), Some(service)) = (self.hosts.get_mut(host), &backend.service) else {
                return;
            };
            let port = service.port.clone().unwrap_or_default();
            let key = BackendKey {
                namespace: namespace.to_owned(),
                service: service.name.clone(),
                port_name: port.name,
                port_number: port.number,
                timeout_s: options.timeout_s,
                protocol: options.backend_protocol,
            };
            let backend = self.backends.entry(key).or_insert_with_key(|key| {
                self.by_age.push((key.clone(), Arc::clone(ingress)));
                let new = || Arc::new(Backend::new(Duration::from_secs(key.timeout_s)));
                previous.backends.get(key).cloned().unwrap_or_else(new)
            });
            let (options, backend) = (Arc::clone(&options), Arc::clone(backend));
            host.routes.push(Route { path_type, path: path.to_owned(), options, backend });
        };
        for rule in rules(ingress) {
            let host = rule.host.as_deref().unwrap_or_default();
            for entry in paths(rule).filter(|_| owned.contains(host)) {
                let path = entry.path.as_deref().unwrap_or_default();
                if entry.path_type == "Exact" {
                    add_route(host, PathType::Exact, path, &entry.backend);
                } else {
                    add_route(host, PathType::Prefix, path.trim_end_matches('/'), &entry.backend);
                }
            }
        }
        if let Some(backend) = ingress.spec.as_ref().and_then(|it| it.default_backend.as_ref()) {
            for host in &owned {
                add_route(host, PathType::DefaultBackend, "", backend);
            }
        }
        for name in owned {
            self.hosts.entry(name.to_owned()).or_default().ingresses.push(Arc::clone(ingress));
        }
        for (name, revision) in secret_revisions(ingress) {
            let new = || SecretUse { revision, ingress: Arc::clone(ingress) };
            let used = self.secrets.entry((namespace.into(), name.into())).or_insert_with(new);
            used.revision = used.revision.max(revision);
        }
    }

    /// Returns whether there is no Ingress.
    pub(super) fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    fn host(&self, name: &str) -> Option<&Host> {
        let by_wildcard = || self.hosts.get(&wildcard(name)?);
        self.hosts.get(name).or_else(by_wildcard).or_else(|| self.hosts.get(""))
    }

    /// Returns the route of a request. `host` is in lowercase and has no port.
    pub(super) fn find(&self, host: &str, path: &str, headers: &HeaderMap) -> Option<&Route> {
        // Backends differ on whether `/%61dmin` is `/admin`, so it gets neither that route nor a later one.
        let normal = Some(normalize(path)).filter(|normal| normal != path);
        let matches = |route: &&Route| route.matches(path, headers);
        let may_match =
            |route: &Route| normal.as_ref().is_some_and(|it| route.matches(it, headers));
        self.host(host)?.routes.iter().find(|it| matches(it) || may_match(it)).filter(matches)
    }

    /// Returns the Secrets for a TLS server name, best first. An entry of `spec.tls` without hosts
    /// covers all hosts of its Ingress.
    pub(super) fn secrets_for(&self, name: &str) -> impl Iterator<Item = SecretKey> {
        let ingresses = self.host(name).map(|host| &host.ingresses[..]).unwrap_or_default();
        let patterns = [Some(name.to_owned()), wildcard(name), Some(String::new())];
        patterns.into_iter().flatten().flat_map(move |pattern| {
            let entries = ingresses.iter().flat_map(|ingress| {
                let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
                entries.map(move |tls| (key_of(&**ingress).0, tls))
            });
            entries.filter_map(move |(namespace, tls)| {
                let hosts = tls.hosts.as_deref().unwrap_or_default();
                let covers = hosts.contains(&pattern) || hosts.is_empty() && pattern.is_empty();
                let name = tls.secret_name.as_ref().filter(|_| covers)?;
                Some((namespace.to_owned(), name.clone()))
            })
        })
    }

    pub(super) fn endpoints(&self) -> Vec<Endpoints> {
        self.backends.iter().map(|(key, backend)| (key.clone(), backend.addresses())).collect()
    }

    pub(super) fn set_endpoints(&self, endpoints: Vec<Endpoints>) {
        for (key, (addresses, protocol)) in endpoints {
            if let Some(backend) = self.backends.get(&key) {
                backend.set_addresses(addresses, protocol);
            }
        }
    }

    /// Gives each backend the current endpoints of its Service. Older ones go first. Returns, by
    /// namespace, the first Ingress with a backend that got none because of the limits.
    pub(super) fn update_endpoints(
        &self,
        services: &Store<Service>,
        slices: &Store<EndpointSlice>,
    ) -> BTreeMap<String, Arc<Ingress>> {
        let mut counts = BTreeMap::new();
        let mut size = |key: &'_ BackendKey| {
            let count = |slice: &&Arc<EndpointSlice>| 1 + slice.endpoints.iter().flatten().count();
            let count = || slices.of_service(&key.namespace, &key.service).iter().map(count).sum();
            *counts.entry((key.namespace.clone(), key.service.clone())).or_insert_with(count)
        };
        let sizes: Vec<_> =
            self.by_age.iter().map(|(key, _)| (&*key.namespace, size(key))).collect();
        let mut shares =
            Shares::new(sizes.iter().copied(), NAMESPACE_ENDPOINTS_MAX, TOTAL_ENDPOINTS_MAX);
        let mut short = BTreeMap::new();
        for ((key, ingress), (namespace, size)) in self.by_age.iter().zip(sizes) {
            let fits = shares.take(namespace, size);
            if !fits {
                short.entry(namespace.to_owned()).or_insert_with(|| Arc::clone(ingress));
            }
            let found = fits.then(|| addresses(key, services, slices));
            let (addresses, protocol) = found.flatten().unwrap_or_default();
            self.backends[key].set_addresses(addresses, protocol);
        }
        short
    }
}

/// Returns the ready endpoints, or else those that still serve while they terminate, and their
/// protocol.
fn addresses(
    key: &BackendKey,
    services: &Store<Service>,
    slices: &Store<EndpointSlice>,
) -> Option<(Vec<SocketAddr>, Protocol)> {
    let wanted = ServiceBackendPort { name: key.port_name.clone(), number: key.port_number };
    let ports = services.get(&key.namespace, &key.service)?.spec.as_ref()?.ports.as_ref()?;
    let port = ports.iter().find(|port| selects_port(&wanted, port))?;
    let protocol = key.protocol.or_else(|| Protocol::parse(port.app_protocol.as_deref()?));
    let name = port.name.as_deref();
    let (mut ready, mut serving) = (Vec::new(), Vec::new());
    for slice in slices.of_service(&key.namespace, &key.service) {
        let mut ports = slice.ports.iter().flatten();
        let port = ports.find(|port| port.name.as_deref().unwrap_or("") == name.unwrap_or(""));
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten().filter(|_| slice.address_type == "IPv4") {
            let Some(ip) = routable_address(endpoint) else { continue };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) {
                ready.push((ip, port).into());
            } else if conditions.serving == Some(true) {
                serving.push((ip, port).into());
            }
        }
    }
    Some((if ready.is_empty() { serving } else { ready }, protocol.unwrap_or_default()))
}

/// The proxy connects from the host, so it must not expose what only the host can reach.
fn routable_address(endpoint: &Endpoint) -> Option<Ipv4Addr> {
    let ip: Ipv4Addr = endpoint.addresses.first()?.parse().ok()?;
    (!ip.is_loopback() && !ip.is_link_local() && !ip.is_unspecified()).then_some(ip)
}
