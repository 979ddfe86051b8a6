//! The chains of pods and policies, and their rules.

use std::{collections::BTreeSet, net::Ipv4Addr};

use crate::network::{
    nftables::{
        ChainSpec, Key,
        rule::{
            ACCEPT, DROP, Expr, Rule, Statement, any_of, daddr, destination, header, is, jump,
            original_daddr, range, saddr,
        },
    },
    objects::Protocol,
};

/// Inclusive ranges of addresses or ports.
pub(super) type Ranges = Vec<(u32, u32)>;

/// What a packet must match. No collection is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Sources(Ranges),
    Destinations(Ranges),
    /// The destination before a Service address was translated.
    OriginalDestination(Ipv4Addr),
    Ports(Protocol, Ranges),
    /// Each is a [`Key::Destination`].
    NamedPorts(BTreeSet<Key>),
}

impl Condition {
    fn statement(&self) -> Statement {
        match self {
            Self::Sources(ranges) => is(saddr(), addresses(ranges)),
            Self::Destinations(ranges) => is(daddr(), addresses(ranges)),
            Self::OriginalDestination(address) => is(original_daddr(), *address),
            Self::Ports(protocol, ranges) => {
                let ports = any_of(ranges.iter().map(|&(first, last)| range(first, last)));
                is(header(&protocol.to_string(), "dport"), ports)
            }
            Self::NamedPorts(keys) => is(destination(), any_of(keys.iter().map(Key::to_expr))),
        }
    }
}

fn addresses(ranges: &[(u32, u32)]) -> Expr {
    let address = Ipv4Addr::from_bits;
    any_of(ranges.iter().map(|&(first, last)| range(address(first), address(last))))
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Chain {
    /// Accepts a packet that meets all conditions of one entry.
    Policy(Vec<Vec<Condition>>),
    /// Drops what none of the chains of its `policies` accepts.
    Pod { address: Ipv4Addr, policies: Vec<String> },
}

impl ChainSpec for Chain {
    fn rules(&self) -> Vec<Rule> {
        match self {
            Self::Policy(entries) => entries
                .iter()
                .map(|entry| entry.iter().map(Condition::statement).chain([ACCEPT]).collect())
                .collect(),
            Self::Pod { address, policies } => {
                // A pod can always reach itself, also through a Service.
                let to_itself = vec![is(saddr(), *address), is(daddr(), *address), ACCEPT];
                let jumps = policies.iter().map(|policy| vec![jump(policy)]);
                jumps.chain([to_itself, vec![DROP]]).collect()
            }
        }
    }
}
