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
const PACKET_BYTES_MAX: u16 = 65_000;
/// Packets under way at one distance; more are lost, as on any line.
const PACKETS_MAX: usize = 8_192;
/// Address of the machine itself in this network: of the range for benchmarks, which nobody routes.
const HOST_ADDRESS: &str = "198.18.0.1";
/// The device through which this machine reaches the others.
const HOST_DEVICE: &str = "tripod-wan";
/// The device through which they reach everybody.
const DEVICE: &str = "wan";

/// One end of the network.
struct Place {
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
    places: Vec<Place>,
    by_address: BTreeMap<Ipv4Addr, usize>,
    /// By center and center: the queue of their distance.
    lines: Vec<Vec<(Duration, SyncSender<Packet>)>>,
    /// Centers that nothing reaches or leaves.
    cut: Vec<AtomicBool>,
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
        for (at, center) in manifest.centers().enumerate() {
            for member in &center.members {
                let std::net::IpAddr::V4(address) = member.value.address else {
                    bail!("member {}: 'up' plays IPv4 addresses only", member.value.name);
                };
                refuse_taken(address)?;
                addresses.push((at, member.value.name.as_str(), address));
            }
        }
        let (cluster, mut namespaces) = (&manifest.cluster.value, Namespaces::default());
        let (mut places, mut by_address) = (Vec::new(), BTreeMap::new());
        for (center, member, address) in &addresses {
            let namespace = namespace(cluster, member);
            namespaces.add(namespace.clone())?;
            let device = device(&format!("tripod-w{}", places.len()))?;
            let name = device.name()?;
            ip(&format!("link set {name} netns {namespace} name {DEVICE}"))?;
            for line in [
                "link set lo up".to_owned(),
                format!("address add {address}/32 dev {DEVICE}"),
                format!("link set {DEVICE} up"),
                format!("route add default dev {DEVICE}"),
            ] {
                ip(&format!("-n {namespace} {line}"))?;
            }
            by_address.insert(*address, places.len());
            places.push(Place { device, center: *center });
        }
        let home = manifest.preference().first().map(|name| (*name).to_owned()).unwrap_or_default();
        let home = manifest.centers().position(|center| center.name == home).unwrap_or(0);
        by_address.insert(HOST_ADDRESS.parse()?, places.len());
        let device = device(HOST_DEVICE)?;
        ip(&format!("address add {HOST_ADDRESS}/32 dev {HOST_DEVICE}"))?;
        ip(&format!("link set {HOST_DEVICE} up"))?;
        for (_, _, address) in &addresses {
            ip(&format!("route add {address}/32 dev {HOST_DEVICE} src {HOST_ADDRESS}"))?;
        }
        places.push(Place { device, center: home });
        let shared = Arc::new(Shared {
            places,
            by_address,
            cut: manifest.centers().map(|_| AtomicBool::new(false)).collect(),
            lines: Vec::new(),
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
        let mut ends: Vec<Receiver<Packet>> = Vec::new();
        for a in manifest.centers() {
            let mut lines = Vec::new();
            for b in manifest.centers() {
                let half = Duration::from_secs_f64(manifest.round_trip_ms(a, b) / 2_000.0);
                let known = queues.iter().find(|(distance, _)| *distance == half).cloned();
                lines.push(known.unwrap_or_else(|| {
                    let (queue, end) = sync_channel(PACKETS_MAX);
                    ends.push(end);
                    queues.push((half, queue.clone()));
                    (half, queue)
                }));
            }
            shared.lines.push(lines);
        }
        let shared = Arc::new(shared);
        for end in ends {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("tripod-line".into())
                .spawn(move || shared.deliver(&end))?;
        }
        for at in 0..shared.places.len() {
            let shared = Arc::clone(&shared);
            thread::Builder::new().name("tripod-port".into()).spawn(move || shared.collect(at))?;
        }
        Ok(Self { shared, _namespaces: namespaces })
    }

    /// Cuts a center off from all others, or lets it back.
    pub(super) fn cut(&self, center: usize, is_cut: bool) {
        self.shared.cut[center].store(is_cut, Ordering::Relaxed);
    }
}

impl Shared {
    /// Takes what a place sends.
    fn collect(&self, from: usize) {
        let mut packet = vec![0; usize::from(PACKET_BYTES_MAX)];
        while let Ok(bytes) = self.places[from].device.recv(&mut packet) {
            let packet = &packet[..bytes];
            let Some(&to) = destination(packet).and_then(|address| self.by_address.get(&address))
            else {
                continue;
            };
            if self.is_cut(from, to) {
                continue;
            }
            let (a, b) = (self.places[from].center, self.places[to].center);
            let (distance, queue) = &self.lines[a][b];
            let packet = Packet { due: Instant::now() + *distance, to, bytes: packet.to_vec() };
            // A full line loses packets; their senders try again.
            let _ = queue.try_send(packet);
        }
    }

    /// Hands packets over when they are due.
    fn deliver(&self, line: &Receiver<Packet>) {
        while let Ok(Packet { due, to, bytes }) = line.recv() {
            let wait = due.saturating_duration_since(Instant::now());
            if !wait.is_zero() {
                thread::sleep(wait);
            }
            // The device is down or its namespace gone: nobody is there.
            let _ = self.places[to].device.send(&bytes);
        }
    }

    /// The machine itself, the last place, sees everybody at any time.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        let host = self.places.len() - 1;
        let (a, b) = (self.places[from].center, self.places[to].center);
        let is_one = self.cut[a].load(Ordering::Relaxed) || self.cut[b].load(Ordering::Relaxed);
        from != host && to != host && a != b && is_one
    }
}

/// Where an IPv4 packet goes.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| Ipv4Addr::from(bytes))
}

fn device(name: &str) -> anyhow::Result<SyncDevice> {
    let device = DeviceBuilder::new().name(name).mtu(PACKET_BYTES_MAX).build_sync();
    device.with_context(|| {
        format!("cannot make the network device {name}; 'up' needs root and /dev/net/tun")
    })
}

/// An address of a real machine nearby must not be played here.
fn refuse_taken(address: Ipv4Addr) -> anyhow::Result<()> {
    let output = Command::new("ip").args(["route", "get", &address.to_string()]).output();
    let output = output.context("cannot run 'ip' (Debian package iproute2)")?;
    let route = String::from_utf8_lossy(&output.stdout);
    let is_elsewhere = route.is_empty() || route.contains(" via ");
    ensure!(
        is_elsewhere,
        "{address} belongs to this machine or to a network that it is in ({}): is the cluster up already? Else give the \
         members other addresses",
        route.lines().next().unwrap_or_default().trim()
    );
    Ok(())
}

fn ip(line: &str) -> anyhow::Result<()> {
    let output = Command::new("ip").args(line.split(' ')).output().context("cannot run 'ip'")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "'ip {line}' failed: {}", said.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_go_where_they_say() {
        let mut packet = [0; 40];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[10, 81, 1, 2]);
        assert_eq!(destination(&packet), Some(Ipv4Addr::new(10, 81, 1, 2)));
        packet[0] = 0x60;
        assert_eq!(destination(&packet), None, "IPv6");
        assert_eq!(destination(&packet[..10]), None);
    }
}
