//! Cluster settings, such as CIDRs and the DNS domain, and the injected clock and random source.

use std::{fmt::Debug, net::Ipv4Addr, str::FromStr, time::Duration};

use ipnet::Ipv4Net;
use tripod_kube_api::{load_balancer::Pool, time};

/// The namespace of node Leases.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";

/// A clock and a random number source, replaceable in tests.
pub trait Environment: Debug + Send + Sync {
    /// Returns the time since the Unix epoch.
    fn unix_time(&self) -> Duration;
    /// Returns an unpredictable random number.
    fn random(&self) -> u64;
    /// Returns the resident memory of the process that no file backs, or 0 if it is unknown.
    fn resident_bytes(&self) -> u64 {
        0
    }
}

/// Name prefix of simulated nodes, which have no agent.
pub const SIMULATED_NODE_PREFIX: &str = "simulated-";
/// Prefix length of a node's pod CIDR, which gives 254 addresses.
pub(crate) const NODE_CIDR_MASK_SIZE: u8 = 24;

/// Alphabet of generated names. As in Kubernetes, it cannot form words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Encodes `number` as a name suffix of `count` characters.
#[must_use]
pub fn name_suffix(mut number: u64, count: usize) -> String {
    let mut text = String::with_capacity(count);
    for _ in 0..count {
        let index = usize::try_from(number % 27).unwrap_or(0);
        text.push(char::from(ALPHABET[index]));
        number /= 27;
    }
    text
}

impl dyn Environment {
    /// Returns the Unix time in seconds.
    #[must_use]
    pub fn now(&self) -> i64 {
        i64::try_from(self.unix_time().as_secs()).unwrap_or(i64::MAX)
    }

    /// Returns the Unix time in microseconds.
    #[must_use]
    pub fn now_micro(&self) -> i64 {
        i64::try_from(self.unix_time().as_micros()).unwrap_or(i64::MAX)
    }

    /// Returns the current time formatted as a Kubernetes `MicroTime`.
    #[must_use]
    pub fn micro_time(&self) -> String {
        time::format_micro(self.now_micro())
    }

    /// Generates a random UUID.
    #[must_use]
    pub fn uid(&self) -> String {
        let (high, low) = (self.random(), self.random());
        // Version 4, variant 1.
        let (third, fourth) = (high & 0xfff | 0x4000, low >> 48 & 0x3fff | 0x8000);
        format!(
            "{:08x}-{:04x}-{third:04x}-{fourth:04x}-{:012x}",
            high >> 32,
            high >> 16 & 0xffff,
            low & 0xffff_ffff_ffff
        )
    }
}

/// An IPv4 CIDR block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet(Ipv4Net);

/// The string is not a valid IPv4 CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an IPv4 CIDR such as 10.96.0.0/16")]
pub struct ParseSubnetError(String);

impl From<Ipv4Net> for Subnet {
    fn from(network: Ipv4Net) -> Self {
        Self(network.trunc())
    }
}

impl FromStr for Subnet {
    type Err = ParseSubnetError;

    fn from_str(text: &str) -> Result<Self, ParseSubnetError> {
        let network: Ipv4Net = text.parse().map_err(|_| ParseSubnetError(text.to_owned()))?;
        Ok(Self(network.trunc()))
    }
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Subnet {
    /// Returns the number of addresses.
    #[must_use]
    pub fn size(self) -> u32 {
        1_u32.checked_shl(32 - u32::from(self.0.prefix_len())).unwrap_or(u32::MAX)
    }

    /// Returns the address at `index`.
    #[must_use]
    pub fn nth(self, index: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.0.network().to_bits().wrapping_add(index))
    }

    /// Returns whether the subnet contains `address`.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Returns the subnet at `index` when split by `prefix_len`, or `None` if it is out of range.
    #[must_use]
    pub fn subnet(self, prefix_len: u8, index: u32) -> Option<Self> {
        let count = 1_u32
            .checked_shl(u32::from(prefix_len.checked_sub(self.0.prefix_len())?))
            .unwrap_or(u32::MAX);
        let offset = index.checked_mul(1_u32.checked_shl(32 - u32::from(prefix_len))?)?;
        Ipv4Net::new(self.nth(offset), prefix_len).ok().filter(|_| index < count).map(Self)
    }
}

/// A level of the Pod Security Standards, in order of strictness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodSecurityLevel {
    /// Allows everything.
    #[default]
    Privileged,
    /// Forbids access to the host and known privilege escalations.
    Baseline,
    /// Also requires a non-root user, seccomp and dropped capabilities.
    Restricted,
}

impl FromStr for PodSecurityLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text {
            "privileged" => Ok(Self::Privileged),
            "baseline" => Ok(Self::Baseline),
            "restricted" => Ok(Self::Restricted),
            _ => Err("must be one of privileged, baseline, restricted"),
        }
    }
}

impl std::fmt::Display for PodSecurityLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        })
    }
}

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The pod CIDR, which is split among the nodes.
    pub pods: Subnet,
    /// The service CIDR.
    pub services: Subnet,
    /// The NodePort range.
    pub node_ports: std::ops::RangeInclusive<u16>,
    /// The cluster DNS domain.
    pub domain: String,
    /// The level enforced in namespaces without a label, other than `kube-system`.
    pub pod_security_level: PodSecurityLevel,
    /// The storage limit of a namespace in bytes, or `None` to derive it from the number of nodes.
    pub namespace_storage_bytes: Option<u64>,
    /// The memory that the whole process may use.
    pub memory_limit_bytes: u64,
    /// The size of the largest request that the store accepts.
    pub request_bytes_max: usize,
    /// Whether the member serves the API without running the controllers and the scheduler.
    pub safe_mode: bool,
    /// Whether the built-in default StorageClass is created.
    pub has_default_storage_class: bool,
    /// Whether the member serves the built-in `metrics.k8s.io` API.
    pub enable_metrics_api: bool,
    /// The disjoint address pools of the built-in load balancer, which is off without any.
    pub load_balancer_pools: Vec<Pool>,
    /// The lifetime of the certificates that members and the CSR signer issue.
    pub certificate_lifetime: Duration,
    /// The number of simulated nodes.
    pub simulated_nodes: u32,
    /// Whether three nodes are simulated while `simulated_nodes` is zero and no real node is ready.
    pub is_demo: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let subnet = |text: &str| text.parse().expect("default CIDRs are valid");
        Self {
            pods: subnet("10.244.0.0/16"),
            services: subnet("10.96.0.0/16"),
            node_ports: 30_000..=32_767,
            domain: "cluster.local".to_owned(),
            pod_security_level: PodSecurityLevel::default(),
            namespace_storage_bytes: None,
            memory_limit_bytes: u64::MAX,
            request_bytes_max: usize::MAX,
            safe_mode: false,
            has_default_storage_class: true,
            enable_metrics_api: true,
            load_balancer_pools: Vec::new(),
            certificate_lifetime: Duration::from_secs(365 * 24 * 3600),
            simulated_nodes: 0,
            is_demo: false,
        }
    }
}

impl Settings {
    /// Returns the cluster IP of the API server: the first address of the service CIDR.
    #[must_use]
    pub fn api_address(&self) -> Ipv4Addr {
        self.services.nth(1)
    }

    /// Returns the cluster IP of the DNS service.
    #[must_use]
    pub fn dns_address(&self) -> Ipv4Addr {
        self.services.nth(10)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A fixed clock and a deterministic number sequence.
    #[derive(Debug, Default)]
    pub(crate) struct FakeEnvironment(pub(crate) AtomicU64);

    impl Environment for FakeEnvironment {
        fn unix_time(&self) -> Duration {
            Duration::from_secs(1_797_641_104)
        }

        fn random(&self) -> u64 {
            self.0.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }
    }

    #[test]
    fn parses_splits_and_compares_subnets() {
        let pods: Subnet = "10.244.0.0/16".parse().unwrap();
        assert_eq!(pods.subnet(24, 3).unwrap().to_string(), "10.244.3.0/24");
        assert_eq!(pods.subnet(24, 256), None);
        assert!(
            pods.contains(Ipv4Addr::new(10, 244, 9, 9))
                && !pods.contains(Ipv4Addr::new(10, 245, 0, 0))
        );
        assert!("10.0.0.0".parse::<Subnet>().is_err() && "10.0.0.0/33".parse::<Subnet>().is_err());
    }

    #[test]
    fn generates_uids_and_name_suffixes() {
        let env: &dyn Environment = &FakeEnvironment::default();
        let uid = env.uid();
        assert_eq!((uid.len(), uid.as_bytes()[14]), (36, b'4'), "{uid}");
        assert_eq!(name_suffix(env.random(), 5).len(), 5);
    }
}
