//! The simulated network of `tripod center up`: one subnet per center, joined by a router that
//! delays each packet by the latency between centers.
//!
//! Each machine is a network namespace whose only external interface is a TAP device. This module
//! reads from all devices, holds each packet for half the round-trip time and forwards it. Members
//! therefore run unmodified with the addresses and latencies in the manifest, and any set of
//! machines can be disconnected transparently. The host is attached as an extra port in the
//! preferred center. The tiebreaker is a center of its own, as far from each other one as two sites are.
//!
//! Within a subnet, frames are switched by MAC address, so a machine can be the next hop for other
//! addresses. The router forwards only between the machines' own addresses, like a WAN that has no
//! routes to pods. Neighbor entries are static, so only load balancer addresses need ARP. The
//! router sends packets for those to the machine that last announced them, or in mode `l3` to any
//! running machine of the center.
//!
//! Each distinct delay has its own queue and thread, so packets with the same delay stay in order.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::Write as _,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use ipnet::Ipv4Subnets;
use tripod::{
    centers::deploy::manifest::{Center, Manifest},
    config::PoolRange,
};
use tun_rs::{DeviceBuilder, Layer, SyncDevice};

/// MTU without nodes. Large, because each packet crosses between kernel and user space twice.
const STORE_MTU: u16 = 65_000;
/// MTU with nodes, so that pods see the MTU that they would on real machines.
const ETHERNET_MTU: u16 = 1_500;
const ETHERNET_HEADER_BYTES: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
/// The first two bytes of every MAC address. The other four are the IPv4 address.
const MAC_PREFIX: [u8; 2] = [0x02, 0x00];
/// Prefix length of a center's subnet, unless that would include a machine of another center.
const SUBNET_BITS_MIN: u32 = 24;
/// Capacity of each delay queue. Excess packets are dropped, as on a real link.
const QUEUE_PACKETS_MAX: usize = 8_192;
/// The host's address, from the unrouted range reserved for benchmarking.
const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// The router's address in every subnet.
const ROUTER_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// Name of the TUN device on the host.
const HOST_DEVICE: &str = "tripod-wan";
/// Name of the TAP device in each namespace.
const DEVICE: &str = "wan";

/// Where a port is attached.
#[derive(Clone, Copy, Debug)]
struct Location {
    address: Ipv4Addr,
    /// Index of the center in the manifest.
    center: usize,
}

/// The addresses of all ports: the machines in manifest order, then the host.
struct Topology {
    locations: Vec<Location>,
    by_address: BTreeMap<Ipv4Addr, usize>,
    /// The load balancer addresses, each range with the index of its center.
    pools: Vec<(usize, PoolRange)>,
    /// The router's ARP cache: the machine that last announced each load balancer address.
    announcers: Mutex<BTreeMap<Ipv4Addr, usize>>,
}

/// A device attached to the network.
struct Port {
    device: SyncDevice,
    /// Machines reach each other only if this value is equal, apart from the bits that either one spans.
    partition: AtomicU64,
    spans: AtomicU64,
    is_powered: AtomicBool,
}

/// An Ethernet frame in flight.
struct Packet {
    due: Instant,
    from: usize,
    to: usize,
    frame: Vec<u8>,
}

/// State shared by the forwarding threads.
struct Shared {
    topology: Topology,
    ports: Vec<Port>,
    /// One-way delay and queue, indexed by source and destination center.
    links: Links,
}

type Links = Vec<Vec<(Duration, SyncSender<Packet>)>>;

/// The simulated network. Machines are identified by their position in the manifest.
pub(super) struct Wan {
    shared: Arc<Shared>,
    namespaces: Namespaces,
}

/// The members' network namespaces. They are deleted on drop, which disconnects any process still
/// in them.
#[derive(Default)]
struct Namespaces(Vec<String>);

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.0 {
            // It may already be deleted, or in use by an unrelated process.
            let _ = Command::new("ip").args(["netns", "delete", name]).output();
        }
    }
}

/// Returns the name of a member's network namespace.
pub(super) fn namespace(cluster: &str, member: &str) -> String {
    format!("tripod-{cluster}-{member}")
}

/// Returns the file that represents a network namespace.
pub(super) fn namespace_path(namespace: &str) -> PathBuf {
    Path::new("/run/netns").join(namespace)
}

impl Wan {
    /// Creates the network, with one namespace per member.
    ///
    /// # Errors
    /// Fails without root or TUN support, or if an address is on a directly connected network.
    pub(super) fn new(manifest: &Manifest) -> anyhow::Result<Self> {
        let topology = Topology::new(manifest)?;
        let machines = &topology.locations[..topology.host()];
        machines.iter().try_for_each(|machine| check_address_unused(machine.address))?;
        let mtu = if manifest.kubernetes { ETHERNET_MTU } else { STORE_MTU };
        let mut ports = Vec::new();
        let mut host_setup =
            format!("address add {HOST_ADDRESS}/32 dev {HOST_DEVICE}\nlink set {HOST_DEVICE} up\n");
        for (index, Location { address, .. }) in machines.iter().enumerate() {
            ports.push(Port::new(&detached_name(index), Layer::L2, mtu)?);
            host_setup += &format!("route add {address}/32 dev {HOST_DEVICE} src {HOST_ADDRESS}\n");
        }
        for (_, range) in &topology.pools {
            [range.first, range.last].into_iter().try_for_each(check_address_unused)?;
            for cidr in Ipv4Subnets::new(range.first, range.last, 0) {
                host_setup += &format!("route add {cidr} dev {HOST_DEVICE} src {HOST_ADDRESS}\n");
            }
        }
        ports.push(Port::new(HOST_DEVICE, Layer::L3, mtu)?);
        ip(&[], &host_setup)?;
        let (links, queues) = create_links(manifest);
        let names =
            manifest.machines().map(|member| namespace(&manifest.cluster.value, &member.name));
        let shared = Arc::new(Shared { topology, ports, links });
        let wan = Self { shared, namespaces: Namespaces(names.collect()) };
        (0..wan.namespaces.0.len()).try_for_each(|machine| wan.create_namespace(machine))?;
        for queue in queues {
            let shared = Arc::clone(&wan.shared);
            thread::Builder::new()
                .name("tripod-link".into())
                .spawn(move || shared.deliver(&queue))?;
        }
        for port in 0..wan.shared.ports.len() {
            let shared = Arc::clone(&wan.shared);
            thread::Builder::new()
                .name("tripod-port".into())
                .spawn(move || shared.receive(port))?;
        }
        Ok(wan)
    }

    /// Moves a machine to a partition. It then reaches only the machines of the same partition, and
    /// the host. The bits in `spans` separate it from none. All machines start in partition 0.
    pub(super) fn set_partition(&self, machine: usize, partition: u64, spans: u64) {
        self.shared.ports[machine].spans.store(spans, Ordering::Relaxed);
        self.shared.ports[machine].partition.store(partition, Ordering::Relaxed);
    }

    /// Drops all packets from and to a machine, including those in flight.
    pub(super) fn power_off(&self, machine: usize) {
        self.shared.ports[machine].is_powered.store(false, Ordering::Relaxed);
    }

    /// Reconnects a machine in a new namespace. The old one would retransmit what its sockets had
    /// buffered, and would keep its routes and firewall rules.
    ///
    /// # Errors
    /// Fails if the namespace cannot be replaced.
    pub(super) fn power_on(&self, machine: usize) -> anyhow::Result<()> {
        let (host, name) = (std::process::id(), detached_name(machine));
        let detach =
            format!("link set {DEVICE} down\nlink set {DEVICE} netns {host} name {name}\n");
        ip(&["-netns", &self.namespaces.0[machine]], &detach)?;
        self.create_namespace(machine)?;
        self.shared.ports[machine].is_powered.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Creates a machine's namespace and moves its device there.
    fn create_namespace(&self, machine: usize) -> anyhow::Result<()> {
        let (namespace, device) = (&self.namespaces.0[machine], detached_name(machine));
        // The name is in use after a power cut, or if an earlier process was killed.
        let _ = Command::new("ip").args(["netns", "delete", namespace]).output();
        ip(&[], &format!("netns add {namespace}\n"))?;
        ip(
            &[],
            &format!("link set {device} down\nlink set {device} netns {namespace} name {DEVICE}\n"),
        )?;
        ip(&["-netns", namespace], &self.shared.topology.setup_script(machine))
    }
}

/// Returns the name of a machine's device while it is outside its namespace.
fn detached_name(machine: usize) -> String {
    format!("tripod-w{machine}")
}

/// Returns the links between all centers, and the receiving end of each distinct queue.
fn create_links(manifest: &Manifest) -> (Links, Vec<Receiver<Packet>>) {
    let (mut queues, mut receivers) = (BTreeMap::new(), Vec::new());
    let mut link = |a: Option<_>, b| {
        let far_ms = manifest.round_trips().between_sites;
        let round_trip_ms = a.zip(b).map_or(far_ms, |(a, b)| manifest.round_trip_ms(a, b));
        let one_way = Duration::from_secs_f64(round_trip_ms / 2_000.0);
        let queue = queues.entry(one_way).or_insert_with(|| {
            let (queue, receiver) = sync_channel(QUEUE_PACKETS_MAX);
            receivers.push(receiver);
            queue
        });
        (one_way, queue.clone())
    };
    let places = || manifest.centers().map(Some).chain(manifest.tiebreaker_machine().map(|_| None));
    let links = places().map(|a| places().map(|b| link(a, b)).collect());
    (links.collect(), receivers)
}

impl Topology {
    fn new(manifest: &Manifest) -> anyhow::Result<Self> {
        let mut locations = Vec::new();
        for machine in manifest.machines() {
            let IpAddr::V4(address) = machine.address else {
                bail!("{}: 'up' supports only IPv4 addresses", machine.name);
            };
            let is_elsewhere =
                |center: &&Center| center.members.iter().all(|it| it.value.name != machine.name);
            let center = manifest.centers().take_while(is_elsewhere).count();
            locations.push(Location { address, center });
        }
        let preferred = manifest.preference().first().copied().unwrap_or_default();
        let center = manifest.centers().position(|center| center.name == preferred).unwrap_or(0);
        locations.push(Location { address: HOST_ADDRESS, center });
        let by_address = locations.iter().map(|location| location.address).zip(0..).collect();
        let locate = |range: PoolRange| {
            Some((manifest.centers().position(|center| center.name == range.center)?, range))
        };
        let pools = manifest.pool_ranges().into_iter().filter_map(locate).collect();
        Ok(Self { locations, by_address, pools, announcers: Mutex::default() })
    }

    /// Returns the host's port.
    fn host(&self) -> usize {
        self.locations.len() - 1
    }

    /// Returns the prefix length of a machine's subnet, which contains no other center's machine.
    fn subnet_bits(&self, machine: usize) -> u32 {
        let Location { address, center } = self.locations[machine];
        let foreign = self.locations.iter().filter(|other| other.center != center);
        let common_bits =
            foreign.map(|other| (other.address.to_bits() ^ address.to_bits()).leading_zeros());
        common_bits.map(|bits| bits + 1).fold(SUBNET_BITS_MIN, u32::max)
    }

    /// Returns the `ip` commands that configure a machine's namespace.
    fn setup_script(&self, machine: usize) -> String {
        let Location { address, center } = self.locations[machine];
        let format_mac = |address| mac(address).map(|byte| format!("{byte:02x}")).join(":");
        let mut script = format!(
            "link set lo up\n\
             link set {DEVICE} address {} up\n\
             address add {address}/{} dev {DEVICE}\n\
             route add default via {ROUTER_ADDRESS} dev {DEVICE} onlink\n",
            format_mac(address),
            self.subnet_bits(machine),
        );
        let neighbors = self.locations[..self.host()].iter().filter(|other| other.center == center);
        for neighbor in neighbors.map(|other| other.address).chain([ROUTER_ADDRESS]) {
            let mac = format_mac(neighbor);
            script += &format!("neighbor add {neighbor} lladdr {mac} dev {DEVICE} nud permanent\n");
        }
        script
    }

    /// Returns the port that receives a frame sent from port `from`, or `None` to drop it.
    fn next_port(&self, from: usize, frame: &[u8]) -> Option<usize> {
        let source = address_at(frame, ETHERNET_HEADER_BYTES + 12)?;
        let destination = address_at(frame, ETHERNET_HEADER_BYTES + 16)?;
        let is_ipv4 = frame[12..14] == ETHERTYPE_IPV4 && frame[ETHERNET_HEADER_BYTES] >> 4 == 4;
        if !is_ipv4 || frame[..2] != MAC_PREFIX {
            return None;
        }
        let (next_hop, sender) = (address_at(frame, MAC_PREFIX.len())?, self.locations[from]);
        if next_hop == ROUTER_ADDRESS {
            let is_own = source == sender.address || self.is_in_pool(source, sender.center);
            return self.by_address.get(&destination).copied().filter(|_| is_own);
        }
        let neighbor = self.by_address.get(&next_hop).copied();
        neighbor.filter(|neighbor| self.locations[*neighbor].center == sender.center)
    }

    fn is_in_pool(&self, address: Ipv4Addr, center: usize) -> bool {
        self.pools.iter().any(|(owner, range)| *owner == center && range.contains(address))
    }

    fn machines_of(&self, center: usize) -> impl Iterator<Item = usize> {
        (0..self.host()).filter(move |machine| self.locations[*machine].center == center)
    }

    /// Shows an ARP frame from port `from` to the router, and returns the ports that receive it.
    fn switch_arp(&self, from: usize, frame: &[u8]) -> Vec<usize> {
        let center = self.locations[from].center;
        let sender = address_at(frame, ETHERNET_HEADER_BYTES + 14);
        if let Some(sender) = sender.filter(|sender| self.is_in_pool(*sender, center)) {
            self.announcers.lock().unwrap_or_else(PoisonError::into_inner).insert(sender, from);
        }
        let is_addressed = |to: usize| {
            frame.starts_with(&[0xff; 6]) || frame.starts_with(&mac(self.locations[to].address))
        };
        self.machines_of(center).filter(|to| *to != from && is_addressed(*to)).collect()
    }

    /// Returns the machine to which the router sends a frame for a load balancer address.
    fn balanced_port(&self, frame: &[u8], is_powered: impl Fn(usize) -> bool) -> Option<usize> {
        let destination = address_at(frame, ETHERNET_HEADER_BYTES + 16)?;
        if frame[..6] != mac(ROUTER_ADDRESS) || frame[12..14] != ETHERTYPE_IPV4 {
            return None;
        }
        let (center, range) = self.pools.iter().find(|(_, range)| range.contains(destination))?;
        if !range.is_routed {
            let announcers = self.announcers.lock().unwrap_or_else(PoisonError::into_inner);
            return announcers.get(&destination).copied();
        }
        // The addresses and ports identify the flow. It moves only if its own machine stops.
        let flow = frame.get(ETHERNET_HEADER_BYTES + 12..ETHERNET_HEADER_BYTES + 24)?;
        self.machines_of(*center).filter(|machine| is_powered(*machine)).max_by_key(|machine| {
            let mut hasher = DefaultHasher::new();
            (flow, *machine).hash(&mut hasher);
            hasher.finish()
        })
    }
}

fn address_at(frame: &[u8], offset: usize) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = frame.get(offset..offset + 4)?.try_into().ok()?;
    Some(Ipv4Addr::from(bytes))
}

/// Returns the MAC address of the interface that has `address`.
fn mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [MAC_PREFIX[0], MAC_PREFIX[1], a, b, c, d]
}

impl Port {
    fn new(name: &str, layer: Layer, mtu: u16) -> anyhow::Result<Self> {
        let device = DeviceBuilder::new().name(name).layer(layer).mtu(mtu).build_sync();
        let device = device.with_context(|| {
            format!("failed to create network device {name}; 'up' requires root and /dev/net/tun")
        })?;
        let (partition, spans) = Default::default();
        Ok(Self { device, partition, spans, is_powered: AtomicBool::new(true) })
    }
}

impl Shared {
    /// Reads packets from a port and queues them for delivery.
    fn receive(&self, from: usize) {
        let mut buffer = vec![0; ETHERNET_HEADER_BYTES + usize::from(STORE_MTU)];
        let header = [&mac(ROUTER_ADDRESS)[..], &mac(HOST_ADDRESS), &ETHERTYPE_IPV4].concat();
        buffer[..ETHERNET_HEADER_BYTES].copy_from_slice(&header);
        let start = self.frame_offset(from);
        while let Ok(bytes) = self.ports[from].device.recv(&mut buffer[start..]) {
            let frame = &buffer[..start + bytes];
            let topology = &self.topology;
            let balanced = || topology.balanced_port(frame, |port| self.is_powered(port));
            if let Some(to) = topology.next_port(from, frame).or_else(balanced) {
                self.enqueue(from, to, frame);
            } else if frame.get(12..14) == Some(&ETHERTYPE_ARP[..]) && self.is_powered(from) {
                for to in topology.switch_arp(from, frame) {
                    self.enqueue(from, to, frame);
                }
            }
        }
    }

    fn enqueue(&self, from: usize, to: usize, frame: &[u8]) {
        if !self.is_connected(from, to) {
            return;
        }
        let (sender, receiver) = (self.topology.locations[from], self.topology.locations[to]);
        let mut frame = frame.to_vec();
        frame[..6].copy_from_slice(&mac(receiver.address));
        let (delay, queue) = &self.links[sender.center][receiver.center];
        // Drop the packet if the queue is full; the sender retransmits.
        let _ = queue.try_send(Packet { due: Instant::now() + *delay, from, to, frame });
    }

    fn is_powered(&self, port: usize) -> bool {
        self.ports[port].is_powered.load(Ordering::Relaxed)
    }

    /// Delivers packets once their delay has elapsed, unless a fault has occurred meanwhile.
    fn deliver(&self, queue: &Receiver<Packet>) {
        while let Ok(Packet { due, from, to, frame }) = queue.recv() {
            let wait = due.saturating_duration_since(Instant::now());
            if !wait.is_zero() {
                thread::sleep(wait);
            }
            if self.is_connected(from, to) {
                // The device may be down or its namespace deleted.
                let _ = self.ports[to].device.send(&frame[self.frame_offset(to)..]);
            }
        }
    }

    /// Returns where the bytes of a port's device start in a frame. The host's device carries bare
    /// IP packets.
    fn frame_offset(&self, port: usize) -> usize {
        if port == self.topology.host() { ETHERNET_HEADER_BYTES } else { 0 }
    }

    /// Returns whether traffic between two ports passes. The host is never partitioned.
    fn is_connected(&self, from: usize, to: usize) -> bool {
        let partition = |port: usize| self.ports[port].partition.load(Ordering::Relaxed);
        let spans = |port: usize| self.ports[port].spans.load(Ordering::Relaxed);
        let separating = (partition(from) ^ partition(to)) & !(spans(from) | spans(to));
        let involves_host = [from, to].contains(&self.topology.host());
        self.is_powered(from) && self.is_powered(to) && (involves_host || separating == 0)
    }
}

/// Rejects addresses that are local or directly connected, to avoid shadowing a real machine.
fn check_address_unused(address: Ipv4Addr) -> anyhow::Result<()> {
    let output = Command::new("ip").args(["route", "get", &address.to_string()]).output();
    let output = output.context("cannot run 'ip' (Debian package iproute2)")?;
    let route = String::from_utf8_lossy(&output.stdout);
    let is_remote = route.is_empty() || route.contains(" via ");
    ensure!(
        is_remote,
        "{address} is local or on a directly connected network ({}); check whether the \
         cluster is already running, or use different addresses",
        route.lines().next().unwrap_or_default().trim()
    );
    Ok(())
}

/// Runs a script of `ip` commands, one per line.
fn ip(options: &[&str], script: &str) -> anyhow::Result<()> {
    let mut command = Command::new("ip");
    command.args(options).args(["-batch", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run 'ip'")?;
    // If 'ip' exits early, its status and message are the better report.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(script.as_bytes()));
    let output = child.wait_with_output().context("cannot run 'ip'")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "'ip' failed: {}\ncommands:\n{script}", stderr.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CITY: &str = include_str!("../../../../../examples/three-center/city.yaml");

    #[test]
    fn only_machine_addresses_are_routed_between_centers() {
        let topology = Topology::new(&Manifest::parse(CITY).unwrap()).unwrap();
        let from_p1 = |next_hop: &str, source: &str, destination: &str| {
            let octets = |address: &str| address.parse::<Ipv4Addr>().unwrap().octets();
            let link = [&mac(next_hop.parse().unwrap())[..], &[0; 6], &ETHERTYPE_IPV4].concat();
            let frame = [&link[..], &[0x45; 12], &octets(source), &octets(destination)].concat();
            assert_eq!(topology.next_port(0, &frame[..20]), None, "truncated");
            topology.next_port(0, &frame)
        };
        let router = "198.18.0.2";
        assert_eq!(from_p1("10.81.1.2", "10.244.0.2", "10.244.1.2"), Some(1), "switched");
        assert_eq!(from_p1(router, "10.81.1.1", "10.81.3.1"), Some(4), "routed");
        assert_eq!(from_p1(router, "10.81.1.1", "10.244.4.2"), None, "no route to pods");
        assert_eq!(from_p1(router, "10.244.0.2", "10.81.3.1"), None, "foreign source");
        assert_eq!(from_p1("10.81.3.1", "10.244.0.2", "10.244.4.2"), None, "not a neighbor");
    }

    #[test]
    fn load_balancer_addresses_follow_arp_or_any_running_machine() {
        let example = include_str!("../../../../../examples/three-center/city-kubernetes.yaml");
        let topology = Topology::new(&Manifest::parse(example).unwrap()).unwrap();
        let packet = |destination: [u8; 4], port: u8| {
            let link = [&mac(ROUTER_ADDRESS)[..], &[0; 6], &ETHERTYPE_IPV4].concat();
            [&link[..], &[0x45; 16], &destination, &[0, port, 0, 80]].concat()
        };
        let announced = [10, 81, 1, 200];
        assert_eq!(topology.balanced_port(&packet(announced, 1), |_| true), None);
        let arp = [&[0xff; 12][..], &ETHERTYPE_ARP, &[0; 14], &announced].concat();
        assert_eq!(topology.switch_arp(1, &arp), [0]);
        assert_eq!(topology.switch_arp(2, &arp), [3], "stays in its center");
        assert_eq!(topology.balanced_port(&packet(announced, 1), |_| true), Some(1));
        let routed = |port| topology.balanced_port(&packet([10, 81, 30, 1], port), |to| to != 5);
        let machines: std::collections::BTreeSet<usize> = (0..64).filter_map(routed).collect();
        assert_eq!(Vec::from_iter(machines), [4, 6]);
    }

    #[test]
    fn subnets_exclude_other_centers() {
        let bits = |text: &str| {
            let topology = Topology::new(&Manifest::parse(text).unwrap()).unwrap();
            [0, 2, 4].map(|machine| topology.subnet_bits(machine))
        };
        assert_eq!(bits(CITY), [24, 24, 24]);
        assert_eq!(bits(&CITY.replace("10.81.2.", "10.81.1.13")), [25, 25, 24]);
    }
}
