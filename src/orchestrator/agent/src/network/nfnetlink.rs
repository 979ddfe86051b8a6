//! Blocking requests to netfilter over netlink.
//!
//! Source: Linux, `include/uapi/linux/netfilter/nfnetlink.h` and `nf_tables.h`.

use std::{
    io::{self, Read as _},
    time::Duration,
};

use nftables::types::NfFamily;
use socket2::{Domain, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
pub(super) const NFPROTO_IPV4: u8 = 2;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 0x1;
pub(super) const NLM_F_ACK: u16 = 0x4;
pub(super) const NLM_F_DUMP: u16 = 0x300;
const NFT_MSG_GETRULE: u16 = 0xa07;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
/// Sizes of `nlmsghdr` and `nfgenmsg`.
const HEADER_BYTES: usize = 16;
const FAMILY_BYTES: usize = 4;
/// The kernel sends at most 32 KiB at a time.
const BUFFER_BYTES: usize = 64 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn open() -> io::Result<Socket> {
    let socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(NETLINK_NETFILTER.into()))?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    Ok(socket)
}

pub(super) fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset + N)?.try_into().ok()
}

/// Sends a request and passes the attributes of each entry in the response to `visit`.
pub(super) fn request(
    mut socket: &Socket,
    (family, kind, flags): (u8, u16, u16),
    attributes: &[u8],
    mut visit: impl FnMut(&[u8]),
) -> io::Result<()> {
    let length = HEADER_BYTES + FAMILY_BYTES + attributes.len();
    let mut message = u32::try_from(length).map_err(io::Error::other)?.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend([family, 0, 0, 0]);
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

/// Returns whether a chain exists and has rules. `nft list chain` would read every set of the table.
pub(super) fn has_rules(family: NfFamily, table: &str, chain: &str) -> io::Result<bool> {
    let family = match family {
        NfFamily::INet => 1,
        NfFamily::IP => NFPROTO_IPV4,
        NfFamily::ARP => 3,
        NfFamily::NetDev => 5,
        NfFamily::Bridge => 7,
        NfFamily::IP6 => 10,
    };
    let mut filter = Vec::new();
    for (kind, name) in [(NFTA_RULE_TABLE, table), (NFTA_RULE_CHAIN, chain)] {
        // The length includes the attribute's header and the zero that ends the name.
        filter.extend(u16::try_from(name.len() + 5).map_err(io::Error::other)?.to_ne_bytes());
        filter.extend(kind.to_ne_bytes());
        filter.extend(name.bytes());
        filter.resize((filter.len() + 1).next_multiple_of(4), 0);
    }
    let mut has_rules = false;
    request(&open()?, (family, NFT_MSG_GETRULE, NLM_F_DUMP), &filter, |_| has_rules = true)?;
    Ok(has_rules)
}
