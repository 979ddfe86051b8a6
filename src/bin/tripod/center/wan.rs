//! The simulated WAN of `tripod center up`, which delays each packet by the latency between
//! centers.
//!
//! Each machine is a network namespace whose only external interface is a TUN device. This module
//! reads from all devices, holds each packet for half the round-trip time and forwards it. Members
//! therefore run unmodified with the addresses and latencies in the manifest, and a center can be
//! partitioned transparently. The host is attached as an extra port in the preferred center.
//!
//! Each distinct delay has its own queue and thread, so packets with the same delay stay in order.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tripod::centers::planning::manifest::Manifest;
use tun_rs::{DeviceBuilder, SyncDevice};

/// Large, because each packet crosses between kernel and user space twice.
const MTU: u16 = 65_000;
/// Capacity of each delay queue. Excess packets are dropped, as on a real link.
const QUEUE_PACKETS_MAX: usize = 8_192;
/// The host's address, from the unrouted range reserved for benchmarking.
const HOST_ADDRESS: &str = "198.18.0.1";
/// Name of the TUN device on the host.
const HOST_DEVICE: &str = "tripod-wan";
/// Name of the TUN device in each namespace.
const DEVICE: &str = "wan";

/// A device attached to the network.
struct Port {
    device: SyncDevice,
    /// Index of the center it belongs to.
    center: usize,
}

/// A packet in flight.
struct Packet {
    due: Instant,
    to: usize,
    bytes: Vec<u8>,
}

/// State shared by the forwarding threads.
struct Shared {
    ports: Vec<Port>,
    by_address: BTreeMap<Ipv4Addr, usize>,
    /// One-way delay and queue, indexed by source and destination center.
    links: Vec<Vec<(Duration, SyncSender<Packet>)>>,
    /// Whether each center is partitioned from the others.
    partitioned: Vec<AtomicBool>,
}

/// The simulated network.
pub(super) struct Wan {
    shared: Arc<Shared>,
    _namespaces: Namespaces,
}

/// The members' network namespaces. They are deleted on drop, which disconnects any process still
/// in them.
#[derive(Default)]
struct Namespaces(Vec<String>);

impl Namespaces {
    fn add(&mut self, name: String) -> anyhow::Result<()> {
        // Remove any stale namespace left by a killed process.
        let _ = Command::new("ip").args(["netns", "delete", &name]).output();
        ip(&format!("netns add {name}"))?;
        self.0.push(name);
        Ok(())
    }
}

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

impl Wan {
    /// Creates the network, with one namespace per member.
    ///
    /// # Errors
    /// Fails without root or TUN support, or if an address is on a directly connected network.
    pub(super) fn new(manifest: &Manifest) -> anyhow::Result<Self> {
        let mut addresses = Vec::new();
        for (index, center) in manifest.centers().enumerate() {
            for member in &center.members {
                let std::net::IpAddr::V4(address) = member.value.address else {
                    bail!("member {}: 'up' supports only IPv4 addresses", member.value.name);
                };
                check_address_unused(address)?;
                addresses.push((index, member.value.name.as_str(), address));
            }
        }
        let (cluster, mut namespaces) = (&manifest.cluster.value, Namespaces::default());
        let (mut ports, mut by_address) = (Vec::new(), BTreeMap::new());
        for (center, member, address) in &addresses {
            let namespace = namespace(cluster, member);
            namespaces.add(namespace.clone())?;
            let device = create_device(&format!("tripod-w{}", ports.len()))?;
            let name = device.name()?;
            ip(&format!("link set {name} netns {namespace} name {DEVICE}"))?;
            for args in [
                "link set lo up".to_owned(),
                format!("address add {address}/32 dev {DEVICE}"),
                format!("link set {DEVICE} up"),
                format!("route add default dev {DEVICE}"),
            ] {
                ip(&format!("-n {namespace} {args}"))?;
            }
            by_address.insert(*address, ports.len());
            ports.push(Port { device, center: *center });
        }
        let preferred =
            manifest.preference().first().map(|name| (*name).to_owned()).unwrap_or_default();
        let preferred = manifest.centers().position(|center| center.name == preferred).unwrap_or(0);
        by_address.insert(HOST_ADDRESS.parse()?, ports.len());
        let device = create_device(HOST_DEVICE)?;
        ip(&format!("address add {HOST_ADDRESS}/32 dev {HOST_DEVICE}"))?;
        ip(&format!("link set {HOST_DEVICE} up"))?;
        for (_, _, address) in &addresses {
            ip(&format!("route add {address}/32 dev {HOST_DEVICE} src {HOST_ADDRESS}"))?;
        }
        ports.push(Port { device, center: preferred });
        let shared = Arc::new(Shared {
            ports,
            by_address,
            partitioned: manifest.centers().map(|_| AtomicBool::new(false)).collect(),
            links: Vec::new(),
        });
        Self::start(shared, manifest, namespaces)
    }

    fn start(
        shared: Arc<Shared>,
        manifest: &Manifest,
        namespaces: Namespaces,
    ) -> anyhow::Result<Self> {
        let mut shared = Arc::into_inner(shared).context("network state is already shared")?;
        let mut queues: Vec<(Duration, SyncSender<Packet>)> = Vec::new();
        let mut receivers: Vec<Receiver<Packet>> = Vec::new();
        for a in manifest.centers() {
            let mut links = Vec::new();
            for b in manifest.centers() {
                let one_way = Duration::from_secs_f64(manifest.round_trip_ms(a, b) / 2_000.0);
                let existing = queues.iter().find(|(delay, _)| *delay == one_way).cloned();
                links.push(existing.unwrap_or_else(|| {
                    let (queue, receiver) = sync_channel(QUEUE_PACKETS_MAX);
                    receivers.push(receiver);
                    queues.push((one_way, queue.clone()));
                    (one_way, queue)
                }));
            }
            shared.links.push(links);
        }
        let shared = Arc::new(shared);
        for receiver in receivers {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("tripod-link".into())
                .spawn(move || shared.deliver(&receiver))?;
        }
        for index in 0..shared.ports.len() {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("tripod-port".into())
                .spawn(move || shared.receive(index))?;
        }
        Ok(Self { shared, _namespaces: namespaces })
    }

    /// Partitions a center from all others, or heals the partition.
    pub(super) fn set_partitioned(&self, center: usize, is_partitioned: bool) {
        self.shared.partitioned[center].store(is_partitioned, Ordering::Relaxed);
    }
}

impl Shared {
    /// Reads packets from a port and queues them for delivery.
    fn receive(&self, from: usize) {
        let mut packet = vec![0; usize::from(MTU)];
        while let Ok(bytes) = self.ports[from].device.recv(&mut packet) {
            let packet = &packet[..bytes];
            let Some(&to) = destination(packet).and_then(|address| self.by_address.get(&address))
            else {
                continue;
            };
            if self.is_partitioned(from, to) {
                continue;
            }
            let (a, b) = (self.ports[from].center, self.ports[to].center);
            let (delay, queue) = &self.links[a][b];
            let packet = Packet { due: Instant::now() + *delay, to, bytes: packet.to_vec() };
            // Drop the packet if the queue is full; the sender retransmits.
            let _ = queue.try_send(packet);
        }
    }

    /// Delivers packets once their delay has elapsed.
    fn deliver(&self, queue: &Receiver<Packet>) {
        while let Ok(Packet { due, to, bytes }) = queue.recv() {
            let wait = due.saturating_duration_since(Instant::now());
            if !wait.is_zero() {
                thread::sleep(wait);
            }
            // The device may be down or its namespace deleted.
            let _ = self.ports[to].device.send(&bytes);
        }
    }

    /// Returns whether traffic between two ports is blocked. The host (the last port) is never
    /// partitioned.
    fn is_partitioned(&self, from: usize, to: usize) -> bool {
        let host = self.ports.len() - 1;
        let (a, b) = (self.ports[from].center, self.ports[to].center);
        let either_partitioned = self.partitioned[a].load(Ordering::Relaxed)
            || self.partitioned[b].load(Ordering::Relaxed);
        from != host && to != host && a != b && either_partitioned
    }
}

/// Returns the destination address of an IPv4 packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| Ipv4Addr::from(bytes))
}

fn create_device(name: &str) -> anyhow::Result<SyncDevice> {
    let device = DeviceBuilder::new().name(name).mtu(MTU).build_sync();
    device.with_context(|| {
        format!("failed to create network device {name}; 'up' requires root and /dev/net/tun")
    })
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
         cluster is already running, or use different member addresses",
        route.lines().next().unwrap_or_default().trim()
    );
    Ok(())
}

fn ip(args: &str) -> anyhow::Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output().context("cannot run 'ip'")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "'ip {args}' failed: {}", stderr.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ipv4_destination() {
        let mut packet = [0; 40];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[10, 81, 1, 2]);
        assert_eq!(destination(&packet), Some(Ipv4Addr::new(10, 81, 1, 2)));
        packet[0] = 0x60;
        assert_eq!(destination(&packet), None, "IPv6");
        assert_eq!(destination(&packet[..10]), None);
    }
}
