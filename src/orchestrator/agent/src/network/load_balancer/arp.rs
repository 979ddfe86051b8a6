//! ARP probes and announcements, and the packet socket that carries them.
//!
//! An announcement is an ordinary gratuitous ARP request. The sender's [`Claim`] is in the bytes
//! that pad the frame to Ethernet's minimum size, which other hosts ignore.
//!
//! Source: RFC 826; RFC 5227, sections 2.1.1 and 2.3.

use std::{io, net::Ipv4Addr, os::fd::AsRawFd as _};

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{MsgFlags, bind, recv, setsockopt, sockopt::RcvBufForce},
};
use socket2::{Domain, Socket, Type};

use super::election::Claim;
use crate::network::netlink::Link;

/// The EtherType of ARP, and the header that maps IPv4 to Ethernet addresses.
const HEADER: [u8; 8] = [0x08, 0x06, 0x00, 0x01, 0x08, 0x00, 6, 4];
const ETHERTYPE_ARP: u16 = 0x0806;
const OPERATION_REQUEST: [u8; 2] = [0, 1];
/// Precedes a claim.
const MAGIC: [u8; 4] = *b"TLB1";
/// Offsets in a frame.
const HEADER_OFFSET: usize = 12;
const SENDER_IP_OFFSET: usize = 28;
const PADDING_OFFSET: usize = 42;
/// Ethernet's minimum frame size, without the checksum.
const FRAME_BYTES: usize = 60;
/// The socket is read once per tick, and must hold the announcements for a whole pool until then.
const BUFFER_BYTES: usize = 2 << 20;
/// Bounds the work of one tick.
const FRAMES_MAX: usize = 8_192;

/// A broadcast about an address.
#[derive(Clone, Copy, Debug)]
pub(super) enum Message {
    /// Asks who has it, without changing any ARP cache.
    Probe(Ipv4Addr),
    /// Points the ARP caches at the sender.
    Announcement(Ipv4Addr, Claim),
}

/// Returns the Ethernet frame of a message from `mac`.
pub(super) fn encode(message: &Message, mac: [u8; 6]) -> Vec<u8> {
    let (sender, target) = match *message {
        Message::Probe(address) => (Ipv4Addr::UNSPECIFIED, address),
        Message::Announcement(address, _) => (address, address),
    };
    let link = [&[0xff; 6][..], &mac, &HEADER, &OPERATION_REQUEST].concat();
    let mut frame = [&link[..], &mac, &sender.octets(), &[0; 6], &target.octets()].concat();
    if let Message::Announcement(_, Claim { node, revision }) = message {
        frame.extend([&MAGIC[..], &node.octets(), &revision.to_be_bytes()].concat());
    }
    frame.resize(FRAME_BYTES, 0);
    frame
}

/// Returns the address that the sender of an ARP request or reply has, and its claim if any.
pub(super) fn decode(frame: &[u8]) -> Option<(Ipv4Addr, Option<Claim>)> {
    frame.get(HEADER_OFFSET..).filter(|rest| rest.starts_with(&HEADER))?;
    let sender = Ipv4Addr::from(*frame.get(SENDER_IP_OFFSET..)?.first_chunk::<4>()?);
    let claim = || {
        let (node, rest) =
            frame.get(PADDING_OFFSET..)?.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
        Some(Claim { node: (*node).into(), revision: u64::from_be_bytes(*rest.first_chunk()?) })
    };
    Some((sender, claim()))
}

/// A non-blocking socket for the ARP frames of one link. It does not see those of pods.
#[derive(Debug)]
pub(super) struct ArpSocket {
    socket: Socket,
    link_index: u32,
    mac: [u8; 6],
}

impl ArpSocket {
    pub(super) fn open(link: &Link) -> io::Result<Self> {
        // The only safe way to get a `sockaddr_ll`. Its protocol is 0, which keeps the socket's.
        let address = getifaddrs()?
            .filter_map(|interface| interface.address?.as_link_addr().copied())
            .find(|address| u32::try_from(address.ifindex()) == Ok(link.index));
        let (address, mac) = address.zip(link.mac).ok_or(io::ErrorKind::NotFound)?;
        let protocol = i32::from(ETHERTYPE_ARP.to_be()).into();
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        bind(socket.as_raw_fd(), &address)?;
        // In a user namespace this fails, and the default suffices for small pools.
        let _ = setsockopt(&socket, RcvBufForce, &BUFFER_BYTES);
        Ok(Self { socket, link_index: link.index, mac })
    }

    pub(super) fn link_index(&self) -> u32 {
        self.link_index
    }

    /// Returns whether the socket is bound to `link` and has its current MAC address.
    pub(super) fn is_on(&self, link: &Link) -> bool {
        link.index == self.link_index && link.mac == Some(self.mac)
    }

    pub(super) fn send(&self, message: &Message) -> Result<(), String> {
        let sent = self.socket.send(&encode(message, self.mac));
        sent.map(|_| ()).map_err(|error| format!("failed to send an ARP request: {error}"))
    }

    /// Decodes the frames that have arrived.
    pub(super) fn receive(&self) -> impl Iterator<Item = (Ipv4Addr, Option<Claim>)> {
        let next = || {
            let mut frame = [0; FRAME_BYTES];
            let bytes = recv(self.socket.as_raw_fd(), &mut frame, MsgFlags::empty()).ok()?;
            Some(decode(&frame[..bytes]))
        };
        std::iter::from_fn(next).take(FRAMES_MAX).flatten()
    }
}
