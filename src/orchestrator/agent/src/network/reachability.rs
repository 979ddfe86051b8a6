//! Finds the nodes that this one cannot reach, so that Services can avoid their endpoints.
//!
//! The control plane takes tens of seconds to notice a lost center, and never notices a broken link
//! between two centers that both still reach it. A probe is an ICMP echo request on the path of the pods'
//! traffic. The other node's kernel answers it, so a restart of its agent changes nothing.
//!
//! Source: RFC 792.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    io::{self, Read as _},
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use ipnet::Ipv4Net;
use nix::sys::socket::{
    setsockopt,
    sockopt::{RcvBufForce, SndBufForce},
};
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::sync::Notify;

use super::routes::Peer;

/// Time between two rounds of probes.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Probes in a round. With more nodes, they take turns.
const PROBES_MAX: usize = 128;
/// Holds the replies of a round, and the probes of several rounds that wait for ARP.
const BUFFER_BYTES: usize = 2 << 20;
/// Unanswered probes in a row after which a node is avoided, and answered ones after which it is used again.
const STREAK: u8 = 5;

/// What the probes of one node have shown.
#[derive(Clone, Copy, Debug)]
struct Record {
    peer: Peer,
    /// `None` before its first answer. Its firewall may drop echo requests, so it is not avoided.
    is_reachable: Option<bool>,
    /// Whether the last probe is unanswered.
    is_pending: bool,
    /// Probes in a row that contradict `is_reachable`.
    streak: u8,
}

/// Decides which nodes to probe, and which to avoid. Pure.
#[derive(Debug, Default)]
struct Tracker {
    /// By the address that is probed.
    records: BTreeMap<Ipv4Addr, Record>,
    /// The last address of the previous round.
    cursor: Option<Ipv4Addr>,
}

impl Tracker {
    fn set_peers(&mut self, peers: &[Peer]) {
        let record = |&peer: &Peer| {
            let (_, gateway) = peer.route();
            let new = Record { peer, is_reachable: None, is_pending: false, streak: 0 };
            (gateway, Record { peer, ..*self.records.get(&gateway).unwrap_or(&new) })
        };
        self.records = peers.iter().map(record).collect();
    }

    /// Records the addresses that have `answered`. Returns those to probe next, and whether a node is now
    /// avoided or no longer is.
    fn next_round(&mut self, answered: &BTreeSet<Ipv4Addr>) -> (Vec<Ipv4Addr>, bool) {
        let mut has_changed = false;
        for (address, record) in &mut self.records {
            let has_answered = answered.contains(address);
            if !std::mem::take(&mut record.is_pending) && !has_answered {
                continue;
            }
            record.is_reachable = record.is_reachable.or(has_answered.then_some(true));
            let contradicts = record.is_reachable == Some(!has_answered);
            record.streak = if contradicts { record.streak + 1 } else { 0 };
            if record.streak == STREAK {
                (record.is_reachable, record.streak, has_changed) = (Some(has_answered), 0, true);
            }
        }
        // A Node object that no agent has made ready may name any address.
        let known =
            self.records.iter().filter(|(_, it)| it.peer.is_ready || it.is_reachable.is_some());
        let mut targets: Vec<Ipv4Addr> = known.map(|(address, _)| *address).collect();
        let served = targets.partition_point(|address| Some(*address) <= self.cursor);
        targets.rotate_left(served);
        targets.truncate(PROBES_MAX);
        self.cursor = targets.last().copied();
        for address in &targets {
            self.records.entry(*address).and_modify(|record| record.is_pending = true);
        }
        (targets, has_changed)
    }

    fn unreachable(&self) -> Unreachable {
        let mut all: BTreeSet<_> =
            self.avoided().flat_map(|it| [it.pod_cidr, it.address.into()]).collect();
        // A machine that has joined again under another name leaves a silent tunnel endpoint behind.
        for record in self.records.values().filter(|it| it.is_reachable == Some(true)) {
            all.remove(&record.peer.address.into());
        }
        Unreachable(all)
    }

    fn avoided(&self) -> impl Iterator<Item = &Peer> {
        self.records.values().filter(|it| it.is_reachable == Some(false)).map(|it| &it.peer)
    }
}

/// The addresses of the nodes that do not answer, and of their pods.
#[derive(Debug, Default)]
pub(super) struct Unreachable(pub(super) BTreeSet<Ipv4Net>);

impl Unreachable {
    pub(super) fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.range(..=Ipv4Net::from(address)).next_back().is_some_and(|it| it.contains(&address))
    }
}

/// A non-blocking socket that receives only the replies to its own echo requests.
#[derive(Debug)]
struct EchoSocket {
    socket: Socket,
    request: Vec<u8>,
}

impl EchoSocket {
    fn open() -> io::Result<Self> {
        // The identifier and the sequence number. Pods cannot guess them, and so can neither forge replies
        // nor fill the buffer.
        let [a, b, c, d, ..] = RandomState::new().hash_one(()).to_be_bytes();
        let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))?;
        // In a user namespace this fails, and the defaults suffice for small clusters.
        let _ = setsockopt(&socket, RcvBufForce, &BUFFER_BYTES);
        let _ = setsockopt(&socket, SndBufForce, &BUFFER_BYTES);
        socket.attach_filter(&[
            SockFilter::new(0xb1, 0, 0, 0), // X = the length of the IP header
            SockFilter::new(0x50, 0, 0, 0), // A = the ICMP type
            SockFilter::new(0x15, 0, 3, 0), // drop it unless it is an echo reply
            SockFilter::new(0x40, 0, 0, 4), // A = the identifier and the sequence number
            SockFilter::new(0x15, 0, 1, u32::from_be_bytes([a, b, c, d])),
            SockFilter::new(0x06, 0, 0, 20), // accept the IP header
            SockFilter::new(0x06, 0, 0, 0),  // drop
        ])?;
        let add = |sum: u16, word: u16| {
            let (sum, carries) = sum.overflowing_add(word);
            sum + u16::from(carries)
        };
        let checksum = ![[8, 0], [a, b], [c, d]].map(u16::from_be_bytes).into_iter().fold(0, add);
        Ok(Self { socket, request: [[8, 0], checksum.to_be_bytes(), [a, b], [c, d]].concat() })
    }

    /// Returns the senders of the replies that have arrived.
    fn receive(&self) -> BTreeSet<Ipv4Addr> {
        let next = || {
            let mut header = [0; 20];
            (&self.socket).read(&mut header).ok().filter(|bytes| *bytes == header.len())?;
            Some(Ipv4Addr::new(header[12], header[13], header[14], header[15]))
        };
        std::iter::from_fn(next).take(4 * PROBES_MAX).collect()
    }

    fn send(&self, address: Ipv4Addr) {
        // A probe without a route stays unanswered, which is the right result.
        let _ = self.socket.send_to(&self.request, &SocketAddrV4::new(address, 0).into());
    }
}

/// Probes the other nodes.
#[derive(Debug, Default)]
pub(super) struct Prober {
    tracker: Mutex<Tracker>,
    /// Signals a change of the nodes to avoid.
    pub(super) changed: Notify,
}

impl Prober {
    /// Follows a change of the nodes, and returns those to avoid.
    pub(super) fn update(&self, peers: &[Peer]) -> Unreachable {
        let mut tracker = self.tracker.lock();
        tracker.set_peers(peers);
        tracker.unreachable()
    }

    /// Probes until it is dropped. Probes are counted, not timed, so a busy agent blames no other node.
    pub(super) async fn run(&self) {
        let socket = match EchoSocket::open() {
            Ok(socket) => socket,
            Err(error) => {
                return tracing::warn!(
                    %error,
                    "failed to open an ICMP socket, so Services will not avoid unreachable nodes; \
                     give the agent CAP_NET_RAW"
                );
            }
        };
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let mut tracker = self.tracker.lock();
            let (targets, has_changed) = tracker.next_round(&socket.receive());
            for address in targets {
                socket.send(address);
            }
            if !has_changed {
                continue;
            }
            self.changed.notify_one();
            let avoided: Vec<Ipv4Addr> = tracker.avoided().map(|peer| peer.address).collect();
            match avoided.len() {
                0 => tracing::info!("all nodes answer probes again"),
                count => tracing::warn!(
                    count,
                    nodes = ?&avoided[..count.min(8)],
                    "nodes do not answer probes, so Services avoid their endpoints; check them, \
                     and that ICMP and UDP port 4789 reach them"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8, is_tunneled: bool) -> Peer {
        let pod_cidr = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24);
        Peer { pod_cidr, address: Ipv4Addr::new(192, 168, 0, number), is_tunneled, is_ready: true }
    }

    #[test]
    fn only_a_streak_changes_the_verdict() {
        for (answers, is_avoided) in [
            ("----------", false),
            ("+----", false),
            ("+-----", true),
            ("+----+----", false),
            ("+-----++++-++++", true),
            ("+-----+++++", false),
        ] {
            let mut tracker = Tracker::default();
            tracker.set_peers(&[peer(2, true)]);
            let (mut probed, mut changes) = (tracker.next_round(&BTreeSet::new()).0, 0);
            for answer in answers.chars() {
                assert_eq!(probed, [Ipv4Addr::new(10, 244, 2, 0)], "through the tunnel");
                // The control plane's opinion does not erase what is known.
                tracker.set_peers(&[Peer {
                    is_ready: answer == '+' || changes == 0,
                    ..peer(2, true)
                }]);
                let round =
                    tracker.next_round(&probed.into_iter().filter(|_| answer == '+').collect());
                (probed, changes) = (round.0, changes + usize::from(round.1));
            }
            let expected = usize::from(is_avoided);
            assert_eq!((tracker.avoided().count(), changes % 2), (expected, expected), "{answers}");
        }
    }

    #[test]
    fn stale_node_does_not_hide_its_machine() {
        let (stale, lost) = (peer(2, true), peer(4, true));
        let mut tracker = Tracker::default();
        tracker.set_peers(&[stale, Peer { address: stale.address, ..peer(3, true) }, lost]);
        let mut answered = tracker.next_round(&BTreeSet::new()).0.into_iter().collect();
        for _ in 0..=STREAK {
            tracker.next_round(&answered);
            answered = [Ipv4Addr::new(10, 244, 3, 0)].into();
        }
        let unreachable = tracker.unreachable();
        let pods = [2, 3].map(|node| unreachable.contains(Ipv4Addr::new(10, 244, node, 255)));
        let hosts = [stale, lost].map(|peer| unreachable.contains(peer.address));
        assert_eq!((pods, hosts), ([true, false], [false, true]));
    }

    #[test]
    fn many_nodes_take_turns() {
        let mut peers: Vec<Peer> = (1..=255).map(|number| peer(number, false)).collect();
        peers[0].is_ready = false;
        let (mut tracker, mut answered) = (Tracker::default(), BTreeSet::new());
        tracker.set_peers(&peers);
        for round in 0..=2 * (STREAK + 1) {
            let probed = tracker.next_round(&answered).0;
            assert!(probed.len() == PROBES_MAX && !probed.contains(&peers[0].address));
            answered =
                probed.into_iter().filter(|it| round < 2 || *it != peers[200].address).collect();
        }
        assert_eq!(tracker.avoided().collect::<Vec<_>>(), [&peers[200]]);
    }
}
