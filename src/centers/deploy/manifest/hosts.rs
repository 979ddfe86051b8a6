//! Members, and host names as their addresses.
//!
//! A name is resolved when its manifest is read, and the result is appended to the text as a second YAML
//! document. The members and the rendered copies therefore have IP addresses, and neither a restart nor a
//! promotion depends on DNS.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, ToSocketAddrs as _},
};

use schemars::JsonSchema;
use serde::Deserialize;

use super::{Manifest, ManifestError, invalid};

/// Starts the second document.
const SEPARATOR: &str = "\n--- # the addresses to which the host names were resolved\n";
/// RFC 1035, section 2.3.4.
const HOST_BYTES_MAX: usize = 253;

/// Returns the addresses of a host name.
pub(super) type Resolver<'a> = &'a dyn Fn(&str) -> io::Result<Vec<IpAddr>>;

/// A member. Each runs on its own machine.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "MemberFields")]
pub struct Member {
    /// Name of the member, unique in the cluster.
    pub name: String,
    /// The IP address that peers and clients connect to.
    pub address: IpAddr,
    /// The name that was resolved to `address`, if the manifest has one in its place.
    pub host_name: Option<String>,
    /// Whether the member is a learner, which replicates all data but does not count toward quorum.
    pub learner: bool,
}

/// A member, as a manifest lists it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[schemars(rename = "Member")]
pub(super) struct MemberFields {
    /// Name of the member, unique in the cluster.
    name: String,
    /// The IP address that peers and clients connect to, or a host name that has exactly one.
    address: String,
    /// Whether the member is a learner, which replicates all data but does not count toward quorum.
    #[serde(default)]
    learner: bool,
}

impl From<MemberFields> for Member {
    fn from(MemberFields { name, address, learner }: MemberFields) -> Self {
        member(name, &address, learner)
    }
}

/// Returns a member at `address`, which is still to be resolved if it is a host name.
pub(super) fn member(name: String, address: &str, learner: bool) -> Member {
    let ip = address.parse().ok();
    let host_name = ip.is_none().then(|| address.trim_end_matches('.').to_ascii_lowercase());
    Member { name, address: ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), host_name, learner }
}

impl Member {
    /// Returns whether `host`, as in a URL, is this machine's address or host name.
    #[doc(hidden)]
    #[must_use]
    pub fn is_at(&self, host: &str) -> bool {
        host.parse() == Ok(self.address) || host.eq_ignore_ascii_case(&self.host())
    }

    /// Returns the host name, or else the address: what the operator's `ssh` knows the machine as.
    #[must_use]
    pub fn host(&self) -> String {
        self.host_name.clone().unwrap_or_else(|| self.address.to_string())
    }
}

/// Asks the system's resolver. Blocks.
pub(super) fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

/// Returns the manifest proper, and the addresses that were appended to it.
pub(super) fn split(text: &str) -> Result<(&str, BTreeMap<String, IpAddr>), ManifestError> {
    let Some((manifest, known)) = text.split_once(SEPARATOR) else {
        return Ok((text, BTreeMap::new()));
    };
    let known = serde_json::from_str(known).map_err(|error| ManifestError {
        line: (manifest.matches('\n').count() + 2 + error.line()) as u64,
        message: "the resolved addresses are invalid: delete them, from the line '---' on"
            .to_owned(),
    })?;
    Ok((manifest, known))
}

/// The inverse of [`split`].
pub(super) fn join(text: &str, manifest: &Manifest) -> String {
    let named = manifest.machines().filter_map(|it| Some((it.host_name.as_ref()?, it.address)));
    let known: BTreeMap<_, _> = named.collect();
    if known.is_empty() {
        return text.to_owned();
    }
    format!("{text}{SEPARATOR}{:#}\n", serde_json::json!(known))
}

impl Manifest {
    /// Gives each machine that has a host name its address.
    pub(super) fn resolve(
        &mut self,
        known: &BTreeMap<String, IpAddr>,
        resolver: Resolver<'_>,
    ) -> Result<(), ManifestError> {
        let members = self.centers.iter_mut().flat_map(|center| &mut center.value.members);
        let members = members.map(|it| ("member ", &mut it.value, it.referenced));
        let tiebreaker = self.tiebreaker.as_mut();
        let tiebreaker =
            tiebreaker.and_then(|it| Some(("", it.value.machine.as_mut()?, it.referenced)));
        for (kind, member, location) in members.chain(tiebreaker) {
            let Some(host) = &member.host_name else { continue };
            let address = if is_host_name(host) {
                known.get(host).copied().map_or_else(|| select(host, resolver), Ok)
            } else {
                Err(format!(
                    "invalid address {host:?}: write an IP address, or a host name of letters, digits, '-' and '.'"
                ))
            };
            member.address =
                address.or_else(|it| invalid(location, format!("{kind}{}: {it}", member.name)))?;
        }
        Ok(())
    }
}

/// Names appear unquoted in commands. The resolver would take `10.1` or `0x7f` for an address.
fn is_host_name(host: &str) -> bool {
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let last = host.rsplit('.').next().unwrap_or_default();
    host.len() <= HOST_BYTES_MAX
        && host.split('.').all(is_label)
        && last.starts_with(|c: char| c.is_ascii_alphabetic())
}

/// Prefers IPv4, which the pod network needs.
fn select(host: &str, resolver: Resolver<'_>) -> Result<IpAddr, String> {
    let mut found = resolver(host).map_err(|error| {
        format!("cannot resolve {host}: {error}; check the name, or write the IP address")
    })?;
    // Debian maps a machine's own name to 127.0.1.1.
    found.retain(|address| !address.is_loopback() || host == "localhost");
    if found.iter().any(IpAddr::is_ipv4) {
        found.retain(IpAddr::is_ipv4);
    }
    found.sort_unstable();
    found.dedup();
    match found[..] {
        [address] => Ok(address),
        [] => Err(format!("{host} has only a loopback address here; write the IP address")),
        [first, second, ..] => {
            Err(format!("{host} has both {first} and {second}; write the IP address to use"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::deploy::manifest::tests::EXAMPLE;

    fn load(host: &str, addresses: &str) -> Result<(Manifest, String), ManifestError> {
        let resolver = |_: &str| match addresses {
            "" => Err(io::ErrorKind::NotFound.into()),
            _ => Ok(addresses.split(' ').map(|it| it.parse().unwrap()).collect()),
        };
        Manifest::load(&EXAMPLE.replace("10.81.1.2", host), &resolver)
    }

    #[test]
    fn copies_keep_the_address_without_dns() {
        let (_, text) = load("P2.example.com.", "fd00::2 10.0.0.2 127.0.1.1 10.0.0.2").unwrap();
        let copy = Manifest::parse(&text).unwrap();
        let member = copy.members().nth(1).unwrap().1;
        assert_eq!([member.host(), member.address.to_string()], ["p2.example.com", "10.0.0.2"]);
        assert_eq!(Manifest::load(&text, &|_| unreachable!()).unwrap().1, text);
        assert_eq!(load("10.0.0.2", "").unwrap().1, EXAMPLE.replace("10.81.1.2", "10.0.0.2"));
        let error = Manifest::parse(&text.replace("10.0.0.2", "x")).unwrap_err();
        assert_eq!(error.line, text.lines().count() as u64 - 1, "{error}");
    }

    #[test]
    fn rejects_doubtful_names() {
        for (host, addresses, want) in [
            ("p2", "", "cannot resolve p2"),
            ("p2", "127.0.1.1", "only a loopback address"),
            ("p2", "10.0.0.2 10.0.0.3", "both 10.0.0.2 and 10.0.0.3"),
            ("p2", "10.81.1.1", "already in use"),
            ("'10.1'", "10.0.0.1", "invalid address"),
            ("-oProxyCommand", "10.0.0.1", "invalid address"),
            ("a;b", "10.0.0.1", "invalid address"),
        ] {
            let error = load(host, addresses).unwrap_err();
            assert!(
                error.message.contains(want) && error.message.starts_with("member p2"),
                "{error}"
            );
        }
    }
}
