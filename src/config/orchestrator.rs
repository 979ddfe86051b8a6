//! Settings of the Kubernetes API and control plane.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    path::PathBuf,
    time::Duration,
};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{AutoCompaction, PoolRange, duration, go_duration};

/// Settings of the Kubernetes API, which is disabled unless `listen` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Orchestrator {
    /// Listen address as `HOST:PORT`, or empty to disable the API.
    pub listen: String,
    /// Pod CIDR.
    pub pod_network: String,
    /// Service CIDR.
    pub service_network: String,
    /// The addresses for Services of type LoadBalancer, each in the format of [`PoolRange`]. Empty
    /// turns the built-in load balancer off.
    pub load_balancer_pools: Vec<String>,
    /// Number of simulated nodes. They run no containers and remain when real nodes join.
    pub sim_nodes: u32,
    /// Pod Security level of namespaces without an `enforce` label, other than `kube-system`:
    /// `privileged`, `baseline` or `restricted`.
    #[serde(deserialize_with = "super::input::word")]
    pub pod_security_level: String,
    /// Storage limit of each namespace in bytes. Zero derives it from the number of nodes, and a
    /// negative value disables it.
    #[serde(deserialize_with = "super::input::size")]
    pub namespace_storage_bytes: i64,
    /// Lifetime of the serving, admin, front-proxy and node certificates, which are renewed halfway.
    /// It also limits the certificates of other signing requests.
    #[serde(with = "go_duration")]
    pub certificate_lifetime: Duration,
    /// Serves the API without running the controllers and the scheduler on this member.
    pub safe_mode: bool,
    /// Creates the default StorageClass `tripod-local`, whose volumes are directories on one node.
    pub default_storage_class: bool,
    /// Serves the built-in `metrics.k8s.io` API.
    pub enable_metrics_api: bool,
    /// Lets unauthenticated etcd clients read objects other than Secrets, and manage members and users, through which they can read
    /// all Secrets.
    pub allow_anonymous_admin: bool,
    /// The file with the keys that encrypt Secrets and the cluster's private keys at rest. It must be
    /// outside the data directory, and is reloaded when it changes. Without it, a single member that
    /// takes no backups generates `encryption.keys` in its data directory, and any other does not start.
    pub encryption_key_file: PathBuf,
    /// If false, a member without `encryption_key_file` stores Secrets in plaintext.
    pub encryption: bool,
    /// Marks the development cluster. It has three simulated nodes, one per center, until a real node
    /// joins, and it lists keys without the secrets for clients that may not read those.
    #[serde(skip)]
    pub is_demo: bool,
}

impl Default for Orchestrator {
    fn default() -> Self {
        Self {
            listen: String::new(),
            pod_network: "10.244.0.0/16".to_owned(),
            service_network: "10.96.0.0/16".to_owned(),
            load_balancer_pools: Vec::new(),
            sim_nodes: 0,
            pod_security_level: "baseline".to_owned(),
            namespace_storage_bytes: 0,
            certificate_lifetime: YEAR,
            safe_mode: false,
            default_storage_class: true,
            enable_metrics_api: true,
            allow_anonymous_admin: false,
            encryption_key_file: PathBuf::new(),
            encryption: true,
            is_demo: false,
        }
    }
}

/// Retention used if `--auto-compaction-retention` is unset, matching kube-apiserver.
const DEFAULT_RETENTION: Duration = Duration::from_secs(5 * 60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Shortest certificate lifetime. Members check once a second whether to renew.
const CERTIFICATE_LIFETIME_MIN: Duration = Duration::from_secs(10);
/// Maximum number of simulated nodes.
const SIM_NODES_MAX: u32 = 5000;

impl Orchestrator {
    /// Returns the pod CIDR and the Service CIDR.
    ///
    /// # Errors
    /// Returns an error message if a CIDR is invalid, too small or overlaps the other.
    pub(crate) fn networks(&self) -> Result<(Ipv4Net, Ipv4Net), String> {
        let subnet = |flag: &str, text: &str| {
            text.parse::<Ipv4Net>()
                .map(|cidr| cidr.trunc())
                .map_err(|_| format!("--{flag}: {text:?} is not an IPv4 CIDR such as 10.96.0.0/16"))
        };
        let pods = subnet("pod-network", &self.pod_network)?;
        let services = subnet("service-network", &self.service_network)?;
        if pods.contains(&services) || services.contains(&pods) {
            return Err(format!(
                "--pod-network {pods} and --service-network {services} overlap; use disjoint ranges"
            ));
        }
        if services.prefix_len() > 24 || pods.prefix_len() > 24 {
            return Err(
                "--pod-network and --service-network need at least 256 addresses each (a /24)"
                    .to_owned(),
            );
        }
        Ok((pods, services))
    }

    /// Returns the ranges of the load balancer pools, in order.
    ///
    /// # Errors
    /// Returns an error message if a range is invalid or covers addresses that are in use.
    pub(crate) fn pool_ranges(&self) -> Result<Vec<PoolRange>, String> {
        let networks = self.networks()?;
        let listen = self.listen.parse::<SocketAddr>().ok();
        let members: Vec<IpAddr> = listen.iter().map(SocketAddr::ip).collect();
        let invalid = |cause: String| format!("invalid --load-balancer-pools: {cause}");
        let mut ranges: Vec<PoolRange> = Vec::new();
        for text in &self.load_balancer_pools {
            let range = text.parse::<PoolRange>().map_err(invalid)?;
            range.validate(&ranges, networks, &members).map_err(invalid)?;
            ranges.push(range);
        }
        Ok(ranges)
    }

    /// Returns the default compaction policy if the API is enabled. Clients need some history to
    /// resume watches, but objects change too often to retain more.
    pub fn compaction(&self) -> Option<AutoCompaction> {
        (!self.listen.is_empty()).then_some(AutoCompaction::Periodic(DEFAULT_RETENTION))
    }

    /// Checks the lifetime of certificates, which cannot exceed that of a CA.
    pub(crate) fn check_certificate_lifetime(lifetime: Duration) -> Result<(), String> {
        if (CERTIFICATE_LIFETIME_MIN..=10 * YEAR).contains(&lifetime) {
            return Ok(());
        }
        let lifetime = duration::format(lifetime);
        Err(format!("kubernetes-certificate-lifetime {lifetime}: must be between 10s and 87600h"))
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        Self::check_certificate_lifetime(self.certificate_lifetime)
            .map_err(|cause| format!("--{cause}"))?;
        self.networks()?;
        self.pool_ranges()?;
        if !self.listen.is_empty() && self.listen.to_socket_addrs().is_err() {
            return Err(format!(
                "invalid --orchestrator-listen {:?}: expected HOST:PORT, e.g. 0.0.0.0:6443",
                self.listen
            ));
        }
        if !["privileged", "baseline", "restricted"].contains(&self.pod_security_level.as_str()) {
            return Err(format!(
                "invalid --pod-security-level {:?}: expected privileged, baseline or restricted",
                self.pod_security_level
            ));
        }
        if self.sim_nodes > SIM_NODES_MAX {
            return Err(format!("--sim-nodes {}: must be at most {SIM_NODES_MAX}", self.sim_nodes));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Config, *};

    #[test]
    fn rejects_overlapping_networks() {
        let validate = |pods: &str| {
            Orchestrator { pod_network: pods.to_owned(), ..Orchestrator::default() }.validate()
        };
        assert_eq!(validate("10.244.0.0/16"), Ok(()));
        assert!(validate("10.0.0.0/8").is_err_and(|reason| reason.contains("overlap")));
        assert!(validate("here").is_err());
    }

    #[test]
    fn retention_defaults_to_five_minutes_with_api_enabled() {
        let policy = |listen: &str, retention: Option<&str>| {
            let mut config = Config::default();
            config.orchestrator.listen = listen.to_owned();
            config.auto_compaction_retention = retention.map(str::to_owned);
            config.effective_auto_compaction()
        };
        let api = "127.0.0.1:6443";
        let minutes = |count: u64| Some(AutoCompaction::Periodic(Duration::from_secs(60 * count)));
        assert_eq!(policy("", None), None);
        assert_eq!(policy(api, None), minutes(5));
        assert_eq!(policy(api, Some("0")), None);
        assert_eq!(policy(api, Some("10m")), minutes(10));
    }
}
