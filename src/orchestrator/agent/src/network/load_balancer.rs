//! The node's part of the built-in load balancer. The control plane assigns the addresses, and the
//! Service rules forward their traffic; this module makes that traffic arrive.
//!
//! | module | responsibility |
//! |---|---|
//! | `plan` | the addresses of this center, their candidates and the packet filter, from the objects |
//! | `election` | which candidate holds an address |
//! | `arp` | the frames and the packet socket |
//! | `health` | `healthCheckNodePort` |
//!
//! The holder puts an address on its interface, so the kernel answers ARP for it, also while the
//! agent restarts. Invariants:
//! - an address is on an interface only while the filter hides the node's own ports on it;
//! - it has a lifetime, so that a node without an agent gives it up;
//! - no decision waits for the API server.

mod arp;
mod election;
pub(super) mod health;
mod plan;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::Duration,
};

use k8s_openapi::api::core::v1::Node;
use nftables::types::NfFamily;
use tokio::time::{MissedTickBehavior, interval};

use self::{
    arp::{ArpSocket, Message},
    election::{Action, Election, TICK},
    plan::Plan,
};
use super::{
    Network,
    netlink::{self, Address, Link},
    nftables::Table,
    objects::{Catalog, Problem, Reporter},
    resync_timer,
};
use crate::informer::Informer;

/// The label that identifies the addresses that this module has added.
const LABEL: &str = "tripod-lb";
/// How long the kernel keeps an address without the agent.
const LIFETIME: Duration = Duration::from_secs(60);
/// The remaining lifetime at which an address is renewed.
const RENEWAL_LIFETIME: Duration = Duration::from_secs(50);
/// Ticks between two readings of the interfaces.
const LINK_TICKS: u32 = 4;

/// The state of this node's announcements.
struct Speaker<'a> {
    network: &'a Network,
    nodes: Informer<Node>,
    plan: Plan,
    /// Whether `plan` is out of date.
    is_stale: bool,
    filter: Table,
    /// Whether `filter` matches `plan`.
    is_filtered: bool,
    elections: BTreeMap<Ipv4Addr, Election>,
    /// Open while there are addresses and their interface has a carrier.
    socket: Option<ArpSocket>,
    /// The addresses with [`LABEL`], each with the index of its link, and whether it is to be
    /// renewed.
    installed: BTreeMap<Ipv4Addr, (u32, bool)>,
    ticks: u32,
    reporter: Reporter,
    /// The last failure, which is logged only once.
    error: Option<String>,
}

/// Takes part in the elections for the addresses of this node's center. Never returns.
pub(super) async fn run(network: &Network) {
    let (mut services, mut slices) = (network.services.clone(), network.slices.clone());
    let mut speaker = Speaker {
        network,
        nodes: network.agent.informers.all(),
        plan: Plan::default(),
        is_stale: true,
        filter: Table::new(NfFamily::IP, "tripod-lb"),
        is_filtered: false,
        elections: BTreeMap::new(),
        socket: None,
        installed: BTreeMap::new(),
        ticks: 0,
        reporter: Reporter::default(),
        error: None,
    };
    let (mut tick, mut resync, mut is_resync) = (interval(TICK), resync_timer(), true);
    // Ticks that were missed must not count as time without an answer.
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_busy = speaker.is_stale
            || is_resync
            || speaker.error.is_some()
            || !speaker.elections.is_empty();
        tokio::select! {
            () = services.changed() => speaker.is_stale = true,
            () = slices.changed() => speaker.is_stale = true,
            () = speaker.nodes.changed() => speaker.is_stale = true,
            _ = resync.tick() => is_resync = true,
            _ = tick.tick(), if is_busy => {
                if services.is_synced() && slices.is_synced() && speaker.nodes.is_synced() {
                    let error = speaker.step(std::mem::take(&mut is_resync)).await.err();
                    if let Some(error) = error.as_ref().filter(|_| error != speaker.error) {
                        tracing::error!(error, "failed to announce load balancer addresses");
                    }
                    speaker.error = error;
                }
            }
        }
    }
}

/// Returns the Ethernet link in the subnet of `address`, or else the one with the node's address.
fn choose_link(links: &[Link], address: Ipv4Addr, node_ip: Ipv4Addr) -> Option<&Link> {
    let has_node_ip = |link: &&Link| {
        link.mac.is_some() && link.addresses.iter().any(|it| it.cidr.addr() == node_ip)
    };
    netlink::link_with_subnet(links, address).or_else(|| links.iter().find(has_node_ip))
}

impl Speaker<'_> {
    /// Does the work of one tick.
    async fn step(&mut self, is_resync: bool) -> Result<(), String> {
        let Network { agent, config, services, slices, .. } = self.network;
        self.ticks = self.ticks.wrapping_add(1);
        if std::mem::take(&mut self.is_stale) {
            let (services, slices) = (services.store(), slices.store());
            let catalog = Catalog { services: &services, slices: &slices };
            let plan = Plan::new(&agent.options.name, &self.nodes.store(), catalog);
            self.is_filtered &= plan.has_same_filter(&self.plan);
            self.plan = plan;
        }
        let is_due = !self.elections.is_empty() && self.ticks.is_multiple_of(LINK_TICKS);
        let opened = if is_resync || is_due || !self.is_filtered {
            let links = netlink::links().await?;
            self.read_links(&links)
        } else {
            Ok(())
        };
        let messages = self.elect();
        // An address that has left the plan goes before its filter does.
        self.release().await?;
        if is_resync || !self.is_filtered {
            self.is_filtered = false;
            self.filter.apply(self.plan.filter(config.cluster_cidr), is_resync).await?;
            self.is_filtered = true;
        }
        self.install().await?;
        if let Some(socket) = &self.socket {
            messages.iter().try_for_each(|message| socket.send(message))?;
        }
        self.report();
        opened
    }

    /// Finds the installed addresses, and opens or closes the socket.
    fn read_links(&mut self, links: &[Link]) -> Result<(), String> {
        self.installed.clear();
        for link in links {
            for address in link.addresses.iter().filter(|it| it.label.as_deref() == Some(LABEL)) {
                let is_due = address.lifetime.is_none_or(|left| left <= RENEWAL_LIFETIME);
                self.installed.insert(address.cidr.addr(), (link.index, is_due));
            }
        }
        let socket = self.socket.take();
        let Some(&address) = self.plan.announced.keys().next() else { return Ok(()) };
        let link = choose_link(links, address, self.network.agent.address)
            .ok_or("the node has no Ethernet interface for them; use mode l3")?;
        if link.has_carrier {
            self.socket = Some(match socket.filter(|socket| socket.is_on(link)) {
                Some(socket) => socket,
                None => ArpSocket::open(link)
                    .map_err(|error| format!("failed to listen on {}: {error}", link.name))?,
            });
        }
        Ok(())
    }

    /// Advances all elections by one tick, and returns the messages to send.
    fn elect(&mut self) -> Vec<Message> {
        let (node, announced) = (self.network.agent.address, &self.plan.announced);
        self.elections.retain(|address, _| announced.contains_key(address));
        for &address in announced.keys() {
            // After a restart of the agent, the node keeps what it has.
            let is_held = self.installed.contains_key(&address);
            self.elections.entry(address).or_insert_with(|| Election::new(address, node, is_held));
        }
        let Some(socket) = &self.socket else {
            // Without a link, the node must assume that another one has taken over.
            for (&address, election) in &mut self.elections {
                *election = Election::new(address, node, false);
            }
            return Vec::new();
        };
        for (address, claim) in socket.receive() {
            if let (Some(election), Some(entry)) =
                (self.elections.get_mut(&address), announced.get(&address))
            {
                election.hear(claim, &entry.view);
            }
        }
        let elections = self.elections.values_mut().zip(announced);
        let messages = elections.filter_map(|(election, (&address, entry))| {
            Some(match election.tick(&entry.view)? {
                Action::Announce(claim) => Message::Announcement(address, claim),
                Action::Probe => Message::Probe(address),
            })
        });
        messages.collect()
    }

    /// Removes the addresses that this node does not hold from its interfaces.
    async fn release(&mut self) -> Result<(), String> {
        let link = self.socket.as_ref().map(ArpSocket::link_index);
        for (address, (index, _)) in self.installed.clone() {
            if link != Some(index) || !self.elections.get(&address).is_some_and(Election::is_held) {
                netlink::delete_address(index, address.into()).await?;
                self.installed.remove(&address);
                tracing::info!(%address, "released load balancer address");
            }
        }
        Ok(())
    }

    /// Adds or renews the addresses that this node holds.
    async fn install(&mut self) -> Result<(), String> {
        let Some(index) = self.socket.as_ref().map(ArpSocket::link_index) else { return Ok(()) };
        for (&address, election) in &self.elections {
            if election.is_held() && self.installed.get(&address).is_none_or(|(_, is_due)| *is_due)
            {
                let (label, lifetime) = (Some(LABEL.to_owned()), Some(LIFETIME));
                let entry = Address { cidr: address.into(), label, lifetime };
                netlink::replace_address(index, &entry).await?;
                if self.installed.insert(address, (index, false)).is_none() {
                    self.record_takeover(address);
                }
            }
        }
        Ok(())
    }

    fn record_takeover(&self, address: Ipv4Addr) {
        let Some(entry) = self.plan.announced.get(&address) else { return };
        let agent = &self.network.agent;
        tracing::info!(%address, "took over load balancer address");
        let message = format!("Node {} announces {address}", agent.options.name);
        agent.record_event(&*entry.service, false, "Announcing", &message);
    }

    fn report(&mut self) {
        let blocked = self.elections.iter().filter(|(_, election)| election.is_blocked(LIFETIME));
        let problems: BTreeSet<Problem> = blocked
            .filter_map(|(address, _)| {
                let message = format!(
                    "Address {address} is not announced, because another host answers ARP for it; \
                     remove it from that host or from the pool"
                );
                let service = &self.plan.announced.get(address)?.service;
                Some(Problem::new(&**service, "AddressConflict", &message))
            })
            .collect();
        self.reporter.report(&self.network.agent, &problems);
    }
}
