//! What a cluster is told once: its address plan, its names, and where time and chance come from.

use std::{fmt::Debug, net::Ipv4Addr, str::FromStr, time::Duration};

use ipnet::Ipv4Net;
use tripod_kube_api::time;

/// Time and chance, as arguments: tests choose them.
pub trait Environment: Debug + Send + Sync {
    /// Time since the beginning of 1970.
    fn unix_time(&self) -> Duration;
    /// A number that nobody can guess.
    fn random(&self) -> u64;
}

/// Letters and digits of generated names: none that form words, as in Kubernetes.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// A few letters from a number: the ends of generated names.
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
    /// Whole seconds since 1970.
    #[must_use]
    pub fn now(&self) -> i64 {
        i64::try_from(self.unix_time().as_secs()).unwrap_or(i64::MAX)
    }

    /// Microseconds since 1970.
    #[must_use]
    pub fn now_micro(&self) -> i64 {
        i64::try_from(self.unix_time().as_micros()).unwrap_or(i64::MAX)
    }

    /// The present time with microseconds, as events have it.
    #[must_use]
    pub fn micro_time(&self) -> String {
        time::format_micro(self.now_micro())
    }

    /// A fresh uid.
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

/// A range of IPv4 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet(Ipv4Net);

/// Text that is no range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no range of IPv4 addresses such as 10.96.0.0/16")]
pub struct ParseSubnetError(String);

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
    /// How many addresses it has.
    #[must_use]
    pub fn size(self) -> u32 {
        1_u32.checked_shl(32 - u32::from(self.0.prefix_len())).unwrap_or(u32::MAX)
    }

    /// The address at a place.
    #[must_use]
    pub fn nth(self, index: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.0.network().to_bits().wrapping_add(index))
    }

    /// It has the address.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// They have addresses in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }

    /// A part of it with so many bits; `None` behind the last one.
    #[must_use]
    pub fn subnet(self, prefix_len: u8, index: u32) -> Option<Self> {
        let count = 1_u32
            .checked_shl(u32::from(prefix_len.checked_sub(self.0.prefix_len())?))
            .unwrap_or(u32::MAX);
        let offset = index.checked_mul(1_u32.checked_shl(32 - u32::from(prefix_len))?)?;
        Ipv4Net::new(self.nth(offset), prefix_len).ok().filter(|_| index < count).map(Self)
    }
}

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Addresses of pods; each node has a part.
    pub pods: Subnet,
    /// Addresses of services.
    pub services: Subnet,
    /// Ports that services may open on every node.
    pub node_ports: std::ops::RangeInclusive<u16>,
    /// The domain of names inside the cluster.
    pub domain: String,
}

impl Default for Settings {
    fn default() -> Self {
        let subnet = |text: &str| text.parse().expect("it is a range");
        Self {
            pods: subnet("10.244.0.0/16"),
            services: subnet("10.96.0.0/16"),
            node_ports: 30_000..=32_767,
            domain: "cluster.local".to_owned(),
        }
    }
}

impl Settings {
    /// Where the API server answers inside the cluster: the first address of the services.
    #[must_use]
    pub fn api_address(&self) -> Ipv4Addr {
        self.services.nth(1)
    }

    /// Where names are resolved inside the cluster.
    #[must_use]
    pub fn dns_address(&self) -> Ipv4Addr {
        self.services.nth(10)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A clock that stands and numbers that count.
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
        assert!(pods.overlaps("10.0.0.0/8".parse().unwrap()));
        assert!(!pods.overlaps("10.96.0.0/16".parse().unwrap()));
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
