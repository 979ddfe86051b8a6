//! The chains of Service ports, and their rules.

use std::net::SocketAddrV4;

use ipnet::Ipv4Net;
use nftables::expr::FibFlag;

use crate::network::{
    nftables::{
        ChainSpec,
        rule::{DROP, Rule, dnat, goto, is, is_local, l4proto, one_in, saddr, set_mark, update},
    },
    objects::Protocol,
};

/// Marks packets to masquerade so that replies return through this node. The mark is cleared on
/// use, because the enclosing VXLAN packet would inherit it.
pub(super) const MASQUERADE_MARK: u32 = 0x4000;

/// A chain of one Service port.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) enum Chain {
    /// Leads to this API server.
    Api(SocketAddrV4),
    /// Picks one of `targets` at random, or drops the packet if there is none.
    Balancer { protocol: Protocol, targets: Vec<SocketAddrV4>, affinity: Option<Affinity> },
    /// Leads from an external address to the balancer `cluster`.
    External { cluster: String },
    /// The same for pods and the host. External clients go to the balancer `local` and keep their
    /// source address.
    ExternalLocal { cluster: String, local: String, cluster_cidr: Ipv4Net },
    /// Admits only clients in `ranges` to the chain `external`.
    Firewall { ranges: Vec<Ipv4Net>, external: String },
}

/// Session affinity, for which each target has a set of its recent clients.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) struct Affinity {
    pub(super) port_id: String,
    pub(super) timeout_s: u32,
}

impl Affinity {
    pub(super) fn set_name(&self, target: SocketAddrV4) -> String {
        format!("clients-{}-{}-{}", self.port_id, target.ip(), target.port())
    }
}

impl ChainSpec for Chain {
    fn rules(&self) -> Vec<Rule> {
        let mark = || set_mark(MASQUERADE_MARK);
        match self {
            Self::Api(server) => vec![[vec![mark()], translate(Protocol::Tcp, *server)].concat()],
            Self::Balancer { protocol, targets, affinity } => {
                balance(*protocol, targets, affinity.as_ref())
            }
            // The reply must return through this node.
            Self::External { cluster } => vec![vec![mark(), goto(cluster)]],
            Self::ExternalLocal { cluster, local, cluster_cidr } => vec![
                vec![is(saddr(), *cluster_cidr), goto(cluster)],
                vec![is_local(FibFlag::Saddr), mark(), goto(cluster)],
                vec![goto(local)],
            ],
            Self::Firewall { ranges, external } => {
                let allowed = ranges.iter().map(|range| vec![is(saddr(), *range), goto(external)]);
                allowed.chain([vec![DROP]]).collect()
            }
        }
    }
}

fn translate(protocol: Protocol, target: SocketAddrV4) -> Rule {
    vec![is(l4proto(), protocol), dnat(*target.ip(), Some(target.port()))]
}

fn balance(protocol: Protocol, targets: &[SocketAddrV4], affinity: Option<&Affinity>) -> Vec<Rule> {
    let (mut returning, mut new) = (Vec::new(), Vec::new());
    for (index, &target) in targets.iter().enumerate() {
        let mut action = translate(protocol, target);
        if let Some(affinity) = affinity {
            let clients = affinity.set_name(target);
            action.insert(0, update(&clients, saddr(), affinity.timeout_s));
            returning.push([vec![is(saddr(), format!("@{clients}"))], action.clone()].concat());
        }
        // One of n, then one of the remaining n - 1, is a uniform choice. Unlike a map for each
        // Service, it keeps the time to load the table linear.
        new.push(match targets.len() - index {
            1 => action,
            remaining => [vec![one_in(remaining)], action].concat(),
        });
    }
    match targets.first() {
        None => new.push(vec![DROP]),
        // A rule does not match if its set is full.
        Some(&target) if affinity.is_some() => new.push(translate(protocol, target)),
        Some(_) => {}
    }
    returning.append(&mut new);
    returning
}
