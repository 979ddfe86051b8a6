//! Removes stale connection tracking entries of UDP Services.
//!
//! The kernel translates only the first packet of a flow, and a UDP flow lasts as long as its
//! client keeps sending. Without this, the client would never leave an endpoint that is gone, or
//! reach a Service that was created after its first packet.
//!
//! Source: Linux, `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read as _},
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use socket2::{Domain, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const AF_INET: u8 = 2;
const IPPROTO_UDP: u8 = 17;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_DUMP: u16 = 0x300;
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
/// Sizes of `nlmsghdr` and `nfgenmsg`.
const HEADER_BYTES: usize = 16;
const FAMILY_BYTES: usize = 4;
/// The kernel sends at most 32 KiB at a time.
const BUFFER_BYTES: usize = 64 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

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

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset + N)?.try_into().ok()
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

/// Sends a request and passes the attributes of each entry in the response to `visit`.
fn request(
    mut socket: &Socket,
    (kind, flags): (u16, u16),
    attributes: &[u8],
    mut visit: impl FnMut(&[u8]),
) -> io::Result<()> {
    let length = HEADER_BYTES + FAMILY_BYTES + attributes.len();
    let mut message = u32::try_from(length).map_err(io::Error::other)?.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend([AF_INET, 0, 0, 0]);
    message.extend(attributes);
    socket.send(&message)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let received = socket.read(&mut buffer)?;
        let mut rest = &buffer[..received];
        while let Some((length, kind)) = bytes_at(rest, 0).zip(bytes_at(rest, 4)) {
            let length = u32::from_ne_bytes(length) as usize;
            let body = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if [NLMSG_ERROR, NLMSG_DONE].contains(&u16::from_ne_bytes(kind)) {
                return match bytes_at(body, 0).map_or(0, i32::from_ne_bytes) {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            visit(body.get(FAMILY_BYTES..).unwrap_or_default());
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Deletes the entries of flows to `frontends` that do not go to one of their endpoints. Blocks for
/// a time that is proportional to the size of the connection table.
///
/// # Errors
/// Fails if the kernel lacks `nf_conntrack_netlink`.
pub(super) fn delete_stale(frontends: &Frontends, node_ip: Ipv4Addr) -> io::Result<()> {
    let socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(NETLINK_NETFILTER.into()))?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut stale = Vec::new();
    request(&socket, (IPCTNL_MSG_CT_GET, NLM_F_DUMP), &[], |entry| {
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
        match request(&socket, (IPCTNL_MSG_CT_DELETE, NLM_F_ACK), &key, |_| {}) {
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
