//! Removes stale connection tracking entries of UDP Services.
//!
//! The kernel translates only the first packet of a flow, and a UDP flow lasts as long as its
//! client keeps sending. Without this, the client would never leave an endpoint that is gone, or
//! reach a Service that was created after its first packet.
//!
//! Source: Linux, `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddrV4},
};

use super::nfnetlink::{self, NFPROTO_IPV4, NLM_F_ACK, NLM_F_DUMP, bytes_at, request};

const IPPROTO_UDP: u8 = 17;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const NLA_TYPE_MASK: u16 = 0x3fff;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// `CTA_IP_V4_SRC` and `CTA_PROTO_SRC_PORT`.
const SOURCE: (u16, u16) = (1, 2);
/// `CTA_IP_V4_DST` and `CTA_PROTO_DST_PORT`.
const DESTINATION: (u16, u16) = (2, 3);

/// The endpoints that may keep their flows, by Service address. A node port has the address
/// 0.0.0.0.
pub(super) type Frontends = BTreeMap<SocketAddrV4, BTreeSet<SocketAddrV4>>;

/// Returns the frontends that differ. One that was removed has no endpoints.
pub(super) fn changed(old: &Frontends, new: &Frontends) -> Frontends {
    let removed = old.keys().filter(|address| !new.contains_key(*address));
    let updated = new.iter().filter(|(address, endpoints)| old.get(*address) != Some(*endpoints));
    let removed = removed.map(|address| (*address, BTreeSet::new()));
    removed.chain(updated.map(|(address, endpoints)| (*address, endpoints.clone()))).collect()
}

/// Returns whether a flow that was sent to `requested` must no longer go to `actual`.
fn is_stale(
    frontends: &Frontends,
    node_ip: Ipv4Addr,
    requested: SocketAddrV4,
    actual: SocketAddrV4,
) -> bool {
    let is_translated = requested != actual;
    let node_port = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, requested.port());
    // Other flows to that port number are only passing through.
    let is_for_node = is_translated || *requested.ip() == node_ip;
    let endpoints =
        frontends.get(&requested).or_else(|| frontends.get(&node_port).filter(|_| is_for_node));
    endpoints.is_some_and(|endpoints| {
        !endpoints.contains(&actual) && (is_translated || !endpoints.is_empty())
    })
}

/// Returns the attribute of a type, with its header.
fn attribute(mut bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(bytes_at(bytes, 0)?)).max(4);
        if u16::from_ne_bytes(bytes_at(bytes, 2)?) & NLA_TYPE_MASK == wanted {
            return bytes.get(..length);
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
}

/// Returns the payload of a nested attribute.
fn payload<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, wanted| attribute(bytes, *wanted)?.get(4..))
}

/// Returns one end of a tuple of a UDP entry.
fn udp_address(entry: &[u8], tuple: u16, (ip, port): (u16, u16)) -> Option<SocketAddrV4> {
    payload(entry, &[tuple, CTA_TUPLE_PROTO, CTA_PROTO_NUM])
        .filter(|number| **number == [IPPROTO_UDP])?;
    let ip: [u8; 4] = bytes_at(payload(entry, &[tuple, CTA_TUPLE_IP, ip])?, 0)?;
    let port = bytes_at(payload(entry, &[tuple, CTA_TUPLE_PROTO, port])?, 0)?;
    Some(SocketAddrV4::new(ip.into(), u16::from_be_bytes(port)))
}

/// Deletes the entries of flows to `frontends` that do not go to one of their endpoints. Blocks for
/// a time that is proportional to the size of the connection table.
///
/// # Errors
/// Fails if the kernel lacks `nf_conntrack_netlink`.
pub(super) fn delete_stale(frontends: &Frontends, node_ip: Ipv4Addr) -> io::Result<()> {
    let socket = nfnetlink::open()?;
    let mut stale = Vec::new();
    request(&socket, (NFPROTO_IPV4, IPCTNL_MSG_CT_GET, NLM_F_DUMP), &[], |entry| {
        let requested = udp_address(entry, CTA_TUPLE_ORIG, DESTINATION);
        let flow = requested.zip(udp_address(entry, CTA_TUPLE_REPLY, SOURCE));
        if flow.is_some_and(|(requested, actual)| is_stale(frontends, node_ip, requested, actual)) {
            // The tuple was just read. A request without one would delete all entries.
            let mut key = Vec::new();
            for wanted in [CTA_TUPLE_ORIG, CTA_ID, CTA_ZONE] {
                key.extend(attribute(entry, wanted).unwrap_or_default());
                key.resize(key.len().next_multiple_of(4), 0);
            }
            stale.push(key);
        }
    })?;
    for key in stale {
        match request(&socket, (NFPROTO_IPV4, IPCTNL_MSG_CT_DELETE, NLM_F_ACK), &key, |_| {}) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flows_that_miss_a_changed_service_are_stale() {
        let address = |text: &str| text.parse::<SocketAddrV4>().unwrap();
        let frontends = |entries: &[(&str, &str)]| -> Frontends {
            entries.iter().map(|(from, to)| (address(from), [address(to)].into())).collect()
        };
        let (old_pod, new_pod) = ("10.244.1.2:53", "10.244.1.3:53");
        let same = ("10.96.0.9:53", new_pod);
        let old = frontends(&[("10.96.0.7:53", old_pod), ("10.96.0.8:53", old_pod), same]);
        let new = frontends(&[("10.96.0.7:53", new_pod), ("0.0.0.0:30053", new_pod), same]);
        let changed = changed(&old, &new);
        assert!(!changed.contains_key(&address(same.0)));
        for (name, requested, actual, want) in [
            ("replaced endpoint", "10.96.0.7:53", old_pod, true),
            ("current endpoint", "10.96.0.7:53", new_pod, false),
            ("sent before the Service existed", "10.96.0.7:53", "10.96.0.7:53", true),
            ("deleted Service", "10.96.0.8:53", old_pod, true),
            ("node port", "192.168.0.1:30053", old_pod, true),
            ("sent before the node port existed", "192.168.0.1:30053", "192.168.0.1:30053", true),
            ("same port on another host", "192.0.2.1:30053", "192.0.2.1:30053", false),
            ("pod addressed directly", old_pod, old_pod, false),
        ] {
            let node_ip = Ipv4Addr::new(192, 168, 0, 1);
            let found = is_stale(&changed, node_ip, address(requested), address(actual));
            assert_eq!(found, want, "{name}");
        }
    }
}
