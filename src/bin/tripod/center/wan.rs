//! The network between the machines that `tripod center up` plays: every message takes the time that it would
//! between their centers.
//!
//! Each machine is a network namespace whose only way out is a TUN device. All devices end here, where packets wait
//! for half a round trip and go on to their destination. So members run unchanged, see the addresses and distances
//! of the manifest, and a center can be cut off without their notice. The machine around them is one more place,
//! beside the production center.
//!
//! Packets of the same distance stay in order: each distance has a queue and a thread of its own.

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

/// Largest packet. Large ones, since each costs two switches between kernel and program.
const MTU: u16 = 65_000;
/// Packets under way at one distance; more are lost, as on any line.
const QUEUE_PACKETS_MAX: usize = 8_192;
/// Address of the machine itself in this network: of the range for benchmarks, which nobody routes.
const HOST_ADDRESS: &str = "198.18.0.1";
/// The device through which this machine reaches the others.
const HOST_DEVICE: &str = "tripod-wan";
/// The device through which they reach everybody.
const DEVICE: &str = "wan";

/// One end of the network.
struct Port {
    device: SyncDevice,
    /// Its place in the list of centers.
    center: usize,
}

/// A packet on its way.
struct Packet {
    due: Instant,
    to: usize,
    bytes: Vec<u8>,
}

/// What all threads share.
struct Shared {
    ports: Vec<Port>,
    by_address: BTreeMap<Ipv4Addr, usize>,
    /// By center and center: the queue of their distance.
    links: Vec<Vec<(Duration, SyncSender<Packet>)>>,
    /// Centers that nothing reaches or leaves.
    partitioned: Vec<AtomicBool>,
}

/// The network.
pub(super) struct Wan {
    shared: Arc<Shared>,
    _namespaces: Namespaces,
}

/// The machines' namespaces. They go when this is dropped, and what runs in them loses its connections.
#[derive(Default)]
struct Namespaces(Vec<String>);

impl Namespaces {
    fn add(&mut self, name: String) -> anyhow::Result<()> {
        // Left behind by a process that was killed.
        let _ = Command::new("ip").args(["netns", "delete", &name]).output();
        ip(&format!("netns add {name}"))?;
        self.0.push(name);
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.0 {
            // Gone already, or in use by a process that somebody else started there.
            let _ = Command::new("ip").args(["netns", "delete", name]).output();
        }
    }
}

/// The namespace of a member's machine.
pub(super) fn namespace(cluster: &str, member: &str) -> String {
    format!("tripod-{cluster}-{member}")
}

impl Wan {
    /// Makes a namespace for each member.
    ///
    /// # Errors
    /// Not root, no TUN devices, or an address that this machine reaches elsewhere already.
    pub(super) fn new(manifest: &Manifest) -> anyhow::Result<Self> {
        let mut addresses = Vec::new();
        for (index, center) in manifest.centers().enumerate() {
            for member in &center.members {
                let std::net::IpAddr::V4(address) = member.value.address else {
                    bail!("member {}: 'up' plays IPv4 addresses only", member.value.name);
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
        let mut shared = Arc::into_inner(shared).context("nobody has it yet")?;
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

    /// Cuts a center off from all others, or lets it back.
    pub(super) fn set_partitioned(&self, center: usize, is_partitioned: bool) {
        self.shared.partitioned[center].store(is_partitioned, Ordering::Relaxed);
    }
}

impl Shared {
    /// Takes what a place sends.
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
            // A full line loses packets; their senders try again.
            let _ = queue.try_send(packet);
        }
    }

    /// Hands packets over when they are due.
    fn deliver(&self, queue: &Receiver<Packet>) {
        while let Ok(Packet { due, to, bytes }) = queue.recv() {
            let wait = due.saturating_duration_since(Instant::now());
            if !wait.is_zero() {
                thread::sleep(wait);
            }
            // The device is down or its namespace gone: nobody is there.
            let _ = self.ports[to].device.send(&bytes);
        }
    }

    /// The machine itself, the last place, sees everybody at any time.
    fn is_partitioned(&self, from: usize, to: usize) -> bool {
        let host = self.ports.len() - 1;
        let (a, b) = (self.ports[from].center, self.ports[to].center);
        let either_partitioned = self.partitioned[a].load(Ordering::Relaxed)
            || self.partitioned[b].load(Ordering::Relaxed);
        from != host && to != host && a != b && either_partitioned
    }
}

/// Where an IPv4 packet goes.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| Ipv4Addr::from(bytes))
}

fn create_device(name: &str) -> anyhow::Result<SyncDevice> {
    let device = DeviceBuilder::new().name(name).mtu(MTU).build_sync();
    device.with_context(|| {
        format!("cannot make the network device {name}; 'up' needs root and /dev/net/tun")
    })
}

/// An address of a real machine nearby must not be played here.
fn check_address_unused(address: Ipv4Addr) -> anyhow::Result<()> {
    let output = Command::new("ip").args(["route", "get", &address.to_string()]).output();
    let output = output.context("cannot run 'ip' (Debian package iproute2)")?;
    let route = String::from_utf8_lossy(&output.stdout);
    let is_remote = route.is_empty() || route.contains(" via ");
    ensure!(
        is_remote,
        "{address} belongs to this machine or to a network that it is in ({}): is the cluster up already? Else give the \
         members other addresses",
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
