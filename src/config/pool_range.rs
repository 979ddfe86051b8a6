//! `--load-balancer-pools`: the addresses that Services of type LoadBalancer get in each center.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use ipnet::Ipv4Net;

/// Maximum number of addresses of one center. In mode `l2`, each is announced once per second.
const ADDRESSES_MAX: u64 = 1_024;
/// Blocks without routable unicast addresses: "this network", loopback, multicast and reserved.
const UNUSABLE: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// One range of a center's address pool, written as `[CENTER=]MODE:ADDRESSES`. The mode is `l2` or
/// `l3`, and the addresses are `FIRST-LAST`, a CIDR or a single address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolRange {
    /// The center whose nodes serve the addresses. Empty for all nodes.
    pub center: String,
    /// Whether routers forward the addresses to the nodes (`l3`), or a node answers ARP (`l2`).
    pub is_routed: bool,
    /// The first address.
    pub first: Ipv4Addr,
    /// The last address, inclusive.
    pub last: Ipv4Addr,
}

fn parse_addresses(text: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
    if let Ok(cidr) = text.parse::<Ipv4Net>() {
        // With host bits set, it could also mean one address in that subnet.
        return (cidr == cidr.trunc()).then(|| (cidr.network(), cidr.broadcast()));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (Ipv4Addr, Ipv4Addr) =
        (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first <= last).then_some((first, last))
}

impl FromStr for PoolRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (center, rest) = text.split_once('=').unwrap_or(("", text));
        let (is_routed, addresses) = match rest.split_once(':') {
            Some(("l2", addresses)) => (false, addresses),
            Some(("l3", addresses)) => (true, addresses),
            _ => return Err(format!("{text:?} must be [CENTER=]l2:RANGE or [CENTER=]l3:RANGE")),
        };
        let (first, last) = parse_addresses(addresses).ok_or_else(|| {
            format!("{addresses:?} is not an IPv4 range such as 10.0.0.8-10.0.0.15 or 10.0.0.8/29")
        })?;
        Ok(Self { center: center.to_owned(), is_routed, first, last })
    }
}

impl fmt::Display for PoolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.center.is_empty() { "" } else { "=" };
        let mode = if self.is_routed { "l3" } else { "l2" };
        write!(f, "{}{separator}{mode}:{}-{}", self.center, self.first, self.last)
    }
}

impl PoolRange {
    /// Returns whether the range contains `address`.
    #[must_use]
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.overlaps(address, address)
    }

    fn overlaps(&self, first: Ipv4Addr, last: Ipv4Addr) -> bool {
        self.first <= last && first <= self.last
    }

    fn size(&self) -> u64 {
        u64::from(self.last.to_bits().abs_diff(self.first.to_bits())) + 1
    }

    /// Checks the range against the `earlier` ones, the pod and Service CIDRs and the addresses of
    /// members.
    pub(crate) fn validate(
        &self,
        earlier: &[Self],
        (pods, services): (Ipv4Net, Ipv4Net),
        members: &[IpAddr],
    ) -> Result<(), String> {
        let covers = |cidr: &Ipv4Net| self.overlaps(cidr.network(), cidr.broadcast());
        let is_covered = |ip: &&IpAddr| matches!(ip, IpAddr::V4(ip) if self.contains(*ip));
        let siblings = || earlier.iter().filter(|other| other.center == self.center);
        let cause = if let Some(cidr) = UNUSABLE.iter().find(|cidr| covers(cidr)) {
            format!("overlaps {cidr}; use unicast addresses")
        } else if covers(&pods) {
            format!("overlaps the pod network {pods}; use other addresses")
        } else if covers(&services) {
            format!("overlaps the Service network {services}; use other addresses")
        } else if let Some(member) = members.iter().find(is_covered) {
            format!("contains the member address {member}; use other addresses")
        } else if let Some(other) = earlier.iter().find(|it| self.overlaps(it.first, it.last)) {
            format!("overlaps {other}; use disjoint ranges")
        } else if siblings().any(|other| other.is_routed != self.is_routed) {
            "has another mode than the center's other ranges; use one mode".to_owned()
        } else if earlier.iter().any(|other| other.center.is_empty() != self.center.is_empty()) {
            "mixes ranges with and without a center; name a center for all or none".to_owned()
        } else if siblings().map(Self::size).sum::<u64>() + self.size() > ADDRESSES_MAX {
            format!("makes the pool larger than {ADDRESSES_MAX} addresses; use a smaller range")
        } else {
            return Ok(());
        };
        Err(format!("{self} {cause}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(list: &str) -> Result<Vec<String>, String> {
        let networks = ("10.244.0.0/16".parse().unwrap(), "10.96.0.0/16".parse().unwrap());
        let mut ranges: Vec<PoolRange> = Vec::new();
        for text in list.split(',') {
            let range: PoolRange = text.parse()?;
            range.validate(&ranges, networks, &[IpAddr::from([10, 0, 9, 1])])?;
            ranges.push(range);
        }
        Ok(ranges.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn accepts_ranges_cidrs_and_single_addresses() {
        assert_eq!(
            check("a=l2:10.0.0.1-10.0.0.7,a=l2:10.0.0.8,b=l3:10.1.0.0/22").unwrap(),
            ["a=l2:10.0.0.1-10.0.0.7", "a=l2:10.0.0.8-10.0.0.8", "b=l3:10.1.0.0-10.1.3.255"]
        );
        assert_eq!(check("l2:10.0.0.8/30").unwrap(), ["l2:10.0.0.8-10.0.0.11"]);
    }

    #[test]
    fn rejects_invalid_and_overlapping_ranges() {
        for (list, cause) in [
            ("a=bgp:10.0.0.1", "must be [CENTER=]l2:RANGE"),
            ("l2:10.0.0.9-10.0.0.1", "is not an IPv4 range"),
            ("l2:10.0.0.9/24", "is not an IPv4 range"),
            ("l2:fd00::/120", "is not an IPv4 range"),
            ("l2:0.0.0.0/0", "use unicast addresses"),
            ("l2:10.243.255.250-10.244.0.0", "the pod network"),
            ("l3:10.96.5.0/24", "the Service network"),
            ("l2:10.0.9.0/30", "the member address 10.0.9.1"),
            ("a=l2:10.0.0.0/29,b=l2:10.0.0.7", "overlaps a=l2:10.0.0.0-10.0.0.7"),
            ("a=l2:10.0.0.1,a=l3:10.0.0.2", "use one mode"),
            ("a=l2:10.0.0.1,l2:10.0.0.2", "for all or none"),
            ("a=l3:10.1.0.0/22,a=l3:10.0.0.1", "larger than 1024"),
        ] {
            let error = check(list).unwrap_err();
            assert!(error.contains(cause), "{list}: {error}");
        }
    }
}
