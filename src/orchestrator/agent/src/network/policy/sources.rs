//! Keeps pods from forging their source, in the table `bridge tripod-sources`.
//!
//! Each port of the pod bridge may send only untagged IPv4 and ARP, and only with the addresses
//! that CNI gave its pod. They come from the results that the runtime stores for as long as a
//! sandbox exists, so neither a restart of the agent nor anything that a pod does changes them.
//!
//! Source: CNI specification 1.0, "Result types".

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use ipnet::IpNet;
use nftables::{
    expr::MetaKey,
    types::{NfFamily, NfHook},
};
use serde::Deserialize;

use crate::network::{
    BRIDGE, netlink,
    nftables::{
        ChainSpec, Key, Ruleset, SetKind, Table,
        rule::{ACCEPT, DROP, Rule, any_of, header, iifname, is, is_not, meta, saddr, vmap},
    },
};

/// Where containerd's CNI library stores the result for each interface of a sandbox.
const RESULTS_DIR: &str = "/var/lib/cni/results";
/// Before `br_netfilter` passes a frame to connection tracking, at priority 0.
const PRIORITY: i32 = -300;
/// The bit of LLDP's address in `group_fwd_mask`. Unless the bridge forwards such frames, it learns
/// their source and passes them to the host without calling any hook.
const LLDP_GROUP: u16 = 1 << 0xe;

#[derive(Deserialize)]
struct Stored {
    result: CniResult,
}

#[derive(Deserialize)]
struct CniResult {
    interfaces: Vec<Interface>,
    ips: Vec<Assignment>,
}

#[derive(Deserialize)]
struct Interface {
    name: String,
    #[serde(default)]
    mac: String,
    /// The path of its network namespace. Empty on the host.
    #[serde(default)]
    sandbox: String,
}

#[derive(Deserialize)]
struct Assignment {
    address: String,
}

/// What a port of the bridge may send.
#[derive(Debug, PartialEq, Eq)]
struct Binding {
    mac: String,
    addresses: Vec<Ipv4Addr>,
    /// Whether the operator's plugins also assign IPv6 addresses, which are not checked.
    has_ipv6: bool,
}

impl ChainSpec for Binding {
    fn rules(&self) -> Vec<Rule> {
        let mut rules = vec![
            // The rules below look past a VLAN tag. `br_netfilter` skips tagged frames, and pods
            // accept those of VLAN 0, so they would escape all policies.
            vec![is_not(header("ether", "type"), any_of(["ip", "arp", "ip6"])), DROP],
            vec![is_not(header("ether", "saddr"), self.mac.clone()), DROP],
        ];
        for &address in &self.addresses {
            rules.push(vec![is(saddr(), address), ACCEPT]);
            let own_mac = is(header("arp", "saddr ether"), self.mac.clone());
            rules.push(vec![own_mac, is(header("arp", "saddr ip"), address), ACCEPT]);
        }
        rules.extend(self.has_ipv6.then(|| vec![is(meta(MetaKey::Protocol), "ip6"), ACCEPT]));
        rules.push(vec![DROP]);
        rules
    }
}

/// Returns the port and its binding, if a stored result attaches a pod to the pod bridge.
fn parse(stored: &[u8]) -> Option<(String, Binding)> {
    let CniResult { interfaces, ips } = serde_json::from_slice::<Stored>(stored).ok()?.result;
    // The bridge plugin lists the bridge and then the two ends of the veth pair.
    let mut interfaces = interfaces.into_iter().skip_while(|interface| interface.name != BRIDGE);
    let port = interfaces.nth(1).filter(|port| port.sandbox.is_empty())?;
    let pod = interfaces.next().filter(|pod| !pod.sandbox.is_empty() && !pod.mac.is_empty())?;
    let mut binding = Binding { mac: pod.mac, addresses: Vec::new(), has_ipv6: false };
    for assignment in ips {
        match assignment.address.parse::<IpNet>().ok()? {
            IpNet::V4(address) => binding.addresses.push(address.addr()),
            IpNet::V6(_) => binding.has_ipv6 = true,
        }
    }
    Some((port.name, binding))
}

/// Returns the bindings by port. A result that is still being written is left out; it is read again
/// before a container of its pod starts.
fn read(dir: &Path) -> io::Result<BTreeMap<String, Binding>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut bindings = BTreeMap::new();
    for entry in entries {
        match fs::read(entry?.path()) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::IsADirectory
                ) => {}
            stored => bindings.extend(parse(&stored?)),
        }
    }
    Ok(bindings)
}

fn ruleset(bindings: BTreeMap<String, Binding>) -> Ruleset<Binding> {
    let mut ruleset = Ruleset::default();
    if !bindings.is_empty() {
        ruleset.set("ports", SetKind::Map, Key::INTERFACE);
        let rules = vec![vec![vmap(iifname(), "@ports")]];
        ruleset.filter("from_port", NfHook::Prerouting, PRIORITY, rules.clone());
        // Most frames for 01:80:c2:00:00:0X skip prerouting, but the bridge learns their source.
        ruleset.filter("to_bridge", NfHook::Input, PRIORITY, rules);
    }
    for (port, binding) in bindings {
        let chain = format!("from-{port}");
        ruleset.chain(&chain, binding);
        ruleset.element("ports", Key::Interface(port), Some(&chain));
    }
    ruleset
}

/// Checks that the result of [`SourceFilter::sync`] covers the pod with `address`.
///
/// # Errors
/// Fails if that pod could forge its source.
pub(super) fn check(
    bound: &Result<BTreeSet<Ipv4Addr>, String>,
    address: Ipv4Addr,
) -> Result<(), String> {
    if bound.as_ref().map_err(String::clone)?.contains(&address) {
        return Ok(());
    }
    Err(format!("{RESULTS_DIR} has no CNI result that attaches {address} to the bridge {BRIDGE}"))
}

/// Binds the ports of the pod bridge to their pods' addresses.
#[derive(Debug)]
pub(super) struct SourceFilter(Table<Binding>);

impl SourceFilter {
    pub(super) fn new() -> Self {
        Self(Table::new(NfFamily::Bridge, "tripod-sources"))
    }

    /// Binds the ports of all current sandboxes, and returns their addresses.
    ///
    /// # Errors
    /// Fails if the results cannot be read or the rules applied. Existing bindings stay then.
    pub(super) async fn sync(&mut self, is_resync: bool) -> Result<BTreeSet<Ipv4Addr>, String> {
        let dir = PathBuf::from(RESULTS_DIR);
        let bindings = tokio::task::spawn_blocking(move || read(&dir)).await;
        let bindings = bindings.unwrap_or_else(|error| Err(error.into()));
        let bindings =
            bindings.map_err(|error| format!("failed to read {RESULTS_DIR}: {error}"))?;
        let is_needed = !bindings.is_empty();
        let addresses = bindings.values().flat_map(|it| it.addresses.iter().copied()).collect();
        let applied = self.0.apply(ruleset(bindings), is_resync).await;
        if !is_needed {
            // A node without a pod bridge does not need a kernel that can filter one.
            return Ok(addresses);
        }
        applied?;
        netlink::set_group_forwarding(BRIDGE, LLDP_GROUP).await?;
        Ok(addresses)
    }

    /// Removes the table of an earlier agent. There is none if the kernel lacks the bridge family.
    pub(super) async fn remove(mut self) {
        let _ = self.0.apply(Ruleset::default(), false).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_without_a_binding_is_rejected() {
        let (known, unknown) = (Ipv4Addr::new(10, 244, 1, 2), Ipv4Addr::new(10, 244, 1, 3));
        assert_eq!(check(&Ok([known].into()), known), Ok(()));
        assert!(check(&Ok([known].into()), unknown).unwrap_err().contains("10.244.1.3"));
        assert_eq!(check(&Err("nft failed".into()), known), Err("nft failed".into()));
    }

    #[test]
    fn binds_only_ports_of_the_pod_bridge() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ruleset(read(&dir.path().join("absent")).unwrap()).is_empty());
        for (bridge, port) in [(BRIDGE, "veth1"), ("docker0", "veth2")] {
            let interfaces = json!([
                { "name": bridge, "mac": "02:00:00:00:00:01" },
                { "name": port, "mac": "02:00:00:00:00:02" },
                { "name": "eth0", "mac": "02:00:00:00:00:03", "sandbox": "/run/netns/a" },
                { "name": "bwp1", "mac": "02:00:00:00:00:04" },
            ]);
            let result =
                json!({ "interfaces": interfaces, "ips": [{ "address": "10.244.1.2/24" }] });
            fs::write(dir.path().join(port), json!({ "result": result }).to_string()).unwrap();
        }
        fs::write(dir.path().join("partial"), r#"{"result":"#).unwrap();
        let ruleset = ruleset(read(dir.path()).unwrap());
        assert!(ruleset.text().contains("ports { veth1 : goto from-veth1 }"));
        let expected = [
            "ether type != { ip, arp, ip6 } drop",
            "ether saddr != 02:00:00:00:00:03 drop",
            "ip saddr 10.244.1.2 accept",
            "arp saddr ether 02:00:00:00:00:03 arp saddr ip 10.244.1.2 accept",
            "drop",
        ];
        assert_eq!(ruleset.rules("from-veth1"), expected);
    }
}
