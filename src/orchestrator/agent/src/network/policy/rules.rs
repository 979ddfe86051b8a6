//! Turns NetworkPolicies into nftables rules.
//!
//! A pod that a policy selects has a chain for each direction in which it is isolated. It jumps to
//! the chain of each such policy, which accepts what the policy allows, and then drops. Packets are
//! filtered after Service addresses have been translated and before they are masqueraded.
//!
//! Each namespace has its own budget. A policy that exceeds it still isolates, and allows nothing.
//!
//! Pure. Source: <https://kubernetes.io/docs/concepts/services-networking/network-policies/>.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use ipnet::Ipv4Net;
use k8s_openapi::{
    api::{
        core::v1::{Namespace, Pod},
        networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    },
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use nftables::{expr::MetaKey, types::NfHook};
use sha2::{Digest as _, Sha256};

use super::chains::{Chain, Condition, Ranges};
use crate::{
    client::RULES_DROPPED,
    informer::key_of,
    network::{
        NetworkConfig,
        nftables::{
            Key, Ruleset, SetKind,
            rule::{ACCEPT, DROP, any_of, ct, daddr, iifname, is, meta, oifname, saddr, vmap},
        },
        objects::{Problem, Protocol, list, port_number},
    },
    shares::Shares,
};

/// What the policies of one namespace may cost on a node, in label comparisons.
const BUDGET: usize = 10_000_000;
/// Number of namespaces that may spend that much on their rules. More of them share it.
const FULL_BUDGETS: usize = 30;
/// The same for the part that reaches the kernel. It needs a time that grows with the square of the
/// number of rules, and `nft` reads all address ranges to add an element to any table.
const FULL_LOADS: usize = 4;
/// The cost of an address or port range in a rule, of a jump to a policy, and of a rule.
const ELEMENT_COST: usize = 100;
const JUMP_COST: usize = 500;
const RULE_COST: usize = 5_000;
/// Policies select the built-in DNS server as they would select CoreDNS.
const DNS_NAMESPACE: &str = "kube-system";
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
const DNS_PORT: u16 = 53;
const DNS_PORT_NAMES: [(&str, Protocol); 2] = [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)];
const MULTICAST_AND_RESERVED: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3);

type Labels = BTreeMap<String, String>;
/// A pod and its address.
type Member = (Ipv4Addr, Arc<Pod>);

/// A snapshot of everything that determines the rules.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) policies: Vec<Arc<NetworkPolicy>>,
    pub(super) namespaces: Vec<Arc<Namespace>>,
    /// The pods of this node and of the others, except those in the host network.
    pub(super) local: Vec<Member>,
    pub(super) remote: Vec<Member>,
    node_cidr: Ipv4Net,
    pod_links: &'static str,
    dns: Ipv4Addr,
}

impl Input {
    pub(super) fn new(config: &NetworkConfig) -> Self {
        Self {
            policies: Vec::new(),
            namespaces: Vec::new(),
            local: Vec::new(),
            remote: Vec::new(),
            node_cidr: config.node_cidr,
            pod_links: config.pod_links,
            dns: config.dns,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Empty if no pod is isolated.
    pub(super) ruleset: Ruleset<Chain>,
    pub(super) isolated: BTreeSet<Ipv4Addr>,
    pub(super) problems: BTreeSet<Problem>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// What is left of a namespace's budget. Functions that take one return `None` once it is spent.
struct Budget {
    work: usize,
    load: usize,
}

fn take(left: &mut usize, amount: usize) -> Option<()> {
    let rest = left.checked_sub(amount);
    *left = rest.unwrap_or(0);
    rest.map(drop)
}

impl Budget {
    const FULL: Self = Self { work: BUDGET, load: BUDGET };

    fn spend(&mut self, count: usize, cost: usize) -> Option<()> {
        take(&mut self.work, count.saturating_mul(cost))
    }

    /// Pays for something that reaches the kernel.
    fn load(&mut self, count: usize, cost: usize) -> Option<()> {
        self.spend(count, cost)?;
        take(&mut self.load, count * cost)
    }

    /// Returns whether `labels` satisfy a selector. An absent selector matches everything.
    fn matches(
        &mut self,
        selector: Option<&LabelSelector>,
        labels: Option<&Labels>,
    ) -> Option<bool> {
        self.spend(1, 1)?;
        let Some(selector) = selector else { return Some(true) };
        let label = |key: &String| labels?.get(key);
        for (key, value) in selector.match_labels.iter().flatten() {
            self.spend(1, 1)?;
            if label(key) != Some(value) {
                return Some(false);
            }
        }
        for requirement in list(&selector.match_expressions) {
            let (label, values) = (label(&requirement.key), list(&requirement.values));
            self.spend(1 + values.len(), 1)?;
            let is_listed = label.is_some_and(|label| values.contains(label));
            let is_met = match requirement.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => label.is_some(),
                "DoesNotExist" => label.is_none(),
                _ => false,
            };
            if !is_met {
                return Some(false);
            }
        }
        Some(true)
    }
}

/// Sorts ranges and joins those that touch, because nftables rejects overlapping ones.
fn merge(mut ranges: Ranges) -> Ranges {
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1.saturating_add(1);
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    ranges
}

/// Returns whether merged ranges contain a value.
fn contains(ranges: &[(u32, u32)], value: u32) -> bool {
    let candidate = ranges.get(ranges.partition_point(|range| range.1 < value));
    candidate.is_some_and(|range| range.0 <= value)
}

/// Returns the IPv4 addresses of a block, without its exceptions.
fn block_ranges(block: &IPBlock) -> Ranges {
    let parse = |cidr: &String| {
        let cidr: Ipv4Net = cidr.parse().ok()?;
        Some((cidr.network().to_bits(), cidr.broadcast().to_bits()))
    };
    let holes: Option<Ranges> = list(&block.except).iter().map(parse).collect();
    let Some(((first, last), holes)) = parse(&block.cidr).zip(holes) else { return Vec::new() };
    let (mut ranges, mut next) = (Vec::new(), Some(first));
    for (start, end) in merge(holes).into_iter().filter(|hole| hole.1 >= first && hole.0 <= last) {
        ranges.extend(next.filter(|next| *next < start).map(|next| (next, start - 1)));
        next = end.checked_add(1);
    }
    ranges.extend(next.filter(|next| *next <= last).map(|next| (next, last)));
    ranges
}

/// The `ports` of a rule.
#[derive(Default)]
struct Ports<'a> {
    numbered: BTreeMap<Protocol, Ranges>,
    named: BTreeSet<(&'a str, Protocol)>,
}

impl<'a> Ports<'a> {
    fn parse(ports: &'a [NetworkPolicyPort]) -> Self {
        let mut parsed = Self::default();
        for port in ports {
            let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
            let range = match &port.port {
                None => Some((0, u16::MAX)),
                Some(IntOrString::Int(first)) => {
                    port_number(*first).zip(port_number(port.end_port.unwrap_or(*first)))
                }
                Some(IntOrString::String(name)) => {
                    parsed.named.insert((name.as_str(), protocol));
                    None
                }
            };
            if let Some((first, last)) = range.filter(|(first, last)| first <= last) {
                parsed.numbered.entry(protocol).or_default().push((first.into(), last.into()));
            }
        }
        for ranges in parsed.numbered.values_mut() {
            *ranges = merge(std::mem::take(ranges));
        }
        parsed
    }

    /// Returns the addresses and numbers of the named ports of the destinations.
    fn resolve_names(
        &self,
        destinations: &[&Member],
        budget: &mut Budget,
    ) -> Option<BTreeSet<Key>> {
        let mut elements = BTreeSet::new();
        for (address, pod) in destinations.iter().copied() {
            let Some(spec) = &pod.spec else { continue };
            let containers = spec.containers.iter().chain(list(&spec.init_containers));
            for port in containers.flat_map(|container| list(&container.ports)) {
                budget.spend(1, 1)?;
                let name = port.name.as_deref().zip(Protocol::parse(port.protocol.as_deref()));
                let name = name.filter(|name| self.named.contains(name));
                if let Some(((_, protocol), number)) = name.zip(port_number(port.container_port)) {
                    budget.load(1, ELEMENT_COST)?;
                    elements.insert(Key::Destination(*address, protocol, number));
                }
            }
        }
        Some(elements)
    }
}

/// The pods and the labels of the namespaces.
struct Cluster<'a> {
    input: &'a Input,
    pods: BTreeMap<&'a str, Vec<&'a Member>>,
    labels: BTreeMap<&'a str, Option<&'a Labels>>,
}

impl Cluster<'_> {
    /// Returns the addresses of a rule's peers, and whether they include the DNS server.
    fn peers(
        &self,
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        budget: &mut Budget,
    ) -> Option<(Ranges, bool)> {
        let (mut ranges, mut has_dns) = (Vec::new(), false);
        let dns_labels = Labels::from([(DNS_LABEL.0.to_owned(), DNS_LABEL.1.to_owned())]);
        for peer in peers {
            budget.spend(1, ELEMENT_COST)?;
            if let Some(block) = &peer.ip_block {
                budget.spend(list(&block.except).len(), ELEMENT_COST)?;
                ranges.extend(block_ranges(block));
                continue;
            }
            let (selector, mut namespaces) = (peer.pod_selector.as_ref(), Vec::new());
            if let Some(namespace_selector) = &peer.namespace_selector {
                for (name, labels) in &self.labels {
                    if budget.matches(Some(namespace_selector), *labels)? {
                        namespaces.push(*name);
                    }
                }
            } else if selector.is_some() {
                namespaces.push(namespace);
            }
            for name in namespaces {
                has_dns |= name == DNS_NAMESPACE && budget.matches(selector, Some(&dns_labels))?;
                for (address, pod) in self.pods.get(name).into_iter().flatten().copied() {
                    if budget.matches(selector, pod.metadata.labels.as_ref())? {
                        ranges.push((address.to_bits(), address.to_bits()));
                    }
                }
            }
        }
        Some((merge(ranges), has_dns))
    }

    /// Returns the conditions of each nftables rule for one rule of a policy that selects `subjects`.
    fn allow(
        &self,
        (namespace, direction): (&str, Direction),
        subjects: &[&Member],
        (peers, port_list): (&[NetworkPolicyPeer], &[NetworkPolicyPort]),
        budget: &mut Budget,
    ) -> Option<Vec<Vec<Condition>>> {
        budget.load(1 + port_list.len(), ELEMENT_COST)?;
        let ports = Ports::parse(port_list);
        let (addresses, has_dns) = if peers.is_empty() {
            (vec![(0, u32::MAX)], true)
        } else {
            self.peers(namespace, peers, budget)?
        };
        let mut port_matches = Vec::from_iter(port_list.is_empty().then_some(None));
        for (protocol, ranges) in &ports.numbered {
            port_matches.push(Some(Condition::Ports(*protocol, ranges.clone())));
        }
        if !ports.named.is_empty() {
            let mut destinations = subjects.to_vec();
            if direction == Direction::Egress {
                budget.spend(self.input.local.len() + self.input.remote.len(), 1)?;
                destinations = self.input.local.iter().chain(&self.input.remote).collect();
                destinations.retain(|(address, _)| contains(&addresses, address.to_bits()));
            }
            let named = ports.resolve_names(&destinations, budget)?;
            port_matches.extend((!named.is_empty()).then_some(Some(Condition::NamedPorts(named))));
        }
        let mut rules = Vec::new();
        if !addresses.is_empty() {
            budget.load(port_matches.len() * addresses.len(), ELEMENT_COST)?;
            let peer_match = (addresses != [(0, u32::MAX)]).then(|| match direction {
                Direction::Ingress => Condition::Sources(addresses.clone()),
                Direction::Egress => Condition::Destinations(addresses.clone()),
            });
            for ports in port_matches {
                rules.push(Vec::from_iter(peer_match.iter().cloned().chain(ports)));
            }
        }
        let dns = self.input.dns;
        if direction == Direction::Egress && (has_dns || contains(&addresses, dns.to_bits())) {
            for (name, protocol) in DNS_PORT_NAMES {
                let numbered = ports.numbered.get(&protocol);
                if port_list.is_empty()
                    || ports.named.contains(&(name, protocol))
                    || numbered.is_some_and(|ranges| contains(ranges, DNS_PORT.into()))
                {
                    // The destination is another node while this node's agent restarts.
                    let port = Condition::Ports(protocol, vec![(DNS_PORT.into(), DNS_PORT.into())]);
                    rules.push(vec![Condition::OriginalDestination(dns), port]);
                }
            }
        }
        budget.load(rules.len(), RULE_COST)?;
        Some(rules)
    }

    /// Returns the rules that accept what a policy allows in one direction.
    fn policy_rules(
        &self,
        policy: &NetworkPolicy,
        direction: Direction,
        subjects: &[&Member],
        budget: &mut Budget,
    ) -> Option<Vec<Vec<Condition>>> {
        let Some(spec) = &policy.spec else { return Some(Vec::new()) };
        let entries: Vec<_> = match direction {
            Direction::Ingress => list(&spec.ingress)
                .iter()
                .map(|rule| (list(&rule.from), list(&rule.ports)))
                .collect(),
            Direction::Egress => {
                list(&spec.egress).iter().map(|rule| (list(&rule.to), list(&rule.ports))).collect()
            }
        };
        let mut rules = Vec::new();
        for entry in entries {
            rules.extend(self.allow((key_of(policy).0, direction), subjects, entry, budget)?);
        }
        if !rules.is_empty() {
            budget.load(subjects.len(), JUMP_COST)?;
        }
        Some(rules)
    }
}

/// Returns the directions in which a policy isolates. The API server defaults `policyTypes`.
fn directions(policy: &NetworkPolicy) -> impl Iterator<Item = Direction> {
    let types = policy.spec.as_ref().map(|spec| list(&spec.policy_types)).unwrap_or_default();
    let is_listed = move |direction: &Direction| {
        types.iter().any(|listed| listed.eq_ignore_ascii_case(direction.name()))
    };
    [Direction::Ingress, Direction::Egress].into_iter().filter(is_listed)
}

/// Returns the local pods that a policy selects.
fn subjects<'a>(
    policy: &NetworkPolicy,
    local: &[&'a Member],
    budget: &mut Budget,
) -> Option<Vec<&'a Member>> {
    let selector = policy.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref());
    let mut selected = Vec::new();
    for &member in local {
        if budget.matches(selector, member.1.metadata.labels.as_ref())? {
            selected.push(member);
        }
    }
    Some(selected)
}

/// The policy chains of each isolated address and direction.
type Jumps = BTreeMap<(Ipv4Addr, Direction), Vec<String>>;

/// Returns the contents of the table.
pub(super) fn plan(input: &Input) -> Plan {
    let labels = input
        .namespaces
        .iter()
        .map(|namespace| (key_of(&**namespace).1, namespace.metadata.labels.as_ref()));
    let mut cluster = Cluster { input, pods: BTreeMap::new(), labels: labels.collect() };
    for member in input.local.iter().chain(&input.remote) {
        cluster.pods.entry(key_of(&*member.1).0).or_default().push(member);
    }
    let mut namespaces: BTreeMap<&str, Vec<&NetworkPolicy>> = BTreeMap::new();
    for policy in &input.policies {
        namespaces.entry(key_of(&**policy).0).or_default().push(policy);
    }
    let mut present = Vec::new();
    for (namespace, mut policies) in namespaces {
        let local = input.local.iter().filter(|(_, pod)| key_of(&**pod).0 == namespace);
        let local: Vec<&Member> = local.collect();
        // Older policies go first, so that a new one cannot use up their budget.
        policies
            .sort_by_key(|policy| policy.metadata.creation_timestamp.as_ref().map(|time| time.0));
        present.extend((!local.is_empty()).then_some((namespace, policies, local)));
    }
    // The cost of a namespace is known only from a trial, which a few namespaces do not need.
    let tried = present.iter().filter(|_| present.len() > FULL_LOADS);
    let costs = Vec::from_iter(tried.map(|(namespace, policies, local)| {
        let mut left = Budget::FULL;
        Plan::default().add_namespace(&cluster, policies, local, &mut left, &mut Jumps::new());
        (*namespace, BUDGET - left.work, BUDGET - left.load)
    }));
    let work =
        Shares::new(costs.iter().map(|it| (it.0, it.1)), BUDGET, FULL_BUDGETS * BUDGET).limit;
    let load = Shares::new(costs.iter().map(|it| (it.0, it.2)), BUDGET, FULL_LOADS * BUDGET).limit;
    let (mut plan, mut jumps) = (Plan::default(), Jumps::new());
    for (_, policies, local) in &present {
        plan.add_namespace(&cluster, policies, local, &mut Budget { work, load }, &mut jumps);
    }
    if !jumps.is_empty() {
        plan.add_pod_chains(input, jumps);
    }
    plan
}

impl Plan {
    fn add_namespace(
        &mut self,
        cluster: &Cluster<'_>,
        policies: &[&NetworkPolicy],
        local: &[&Member],
        rule_budget: &mut Budget,
        jumps: &mut Jumps,
    ) {
        // Separate, so that it is still known which pods a policy with too many rules isolates.
        let mut selection_budget = Budget::FULL;
        for &policy in policies {
            let selected = subjects(policy, local, &mut selection_budget);
            let subjects = selected.as_deref().unwrap_or(local);
            let is_whole = policy
                .metadata
                .annotations
                .as_ref()
                .is_none_or(|it| !it.contains_key(RULES_DROPPED));
            for direction in directions(policy).filter(|_| !subjects.is_empty()) {
                let rules = selected.as_ref().filter(|_| is_whole).and_then(|selected| {
                    cluster.policy_rules(policy, direction, selected, rule_budget)
                });
                if rules.is_none() {
                    let message = "NetworkPolicy isolates pods but its rules are not applied: the \
                                   policies of the namespace are too large; use fewer rules, peers \
                                   or selector terms";
                    self.problems.insert(Problem::new(policy, "NetworkPolicyTooLarge", message));
                }
                let jump = rules.filter(|rules| !rules.is_empty()).map(|rules| {
                    let chain = chain_name(&rules, direction);
                    self.ruleset.chain(&chain, Chain::Policy(rules));
                    chain
                });
                for (address, _) in subjects.iter().copied() {
                    jumps.entry((*address, direction)).or_default().extend(jump.clone());
                }
            }
        }
    }

    fn add_pod_chains(&mut self, input: &Input, jumps: Jumps) {
        let ruleset = &mut self.ruleset;
        ruleset.set("ingress_pods", SetKind::Map, Key::ADDRESS);
        ruleset.set("egress_pods", SetKind::Map, Key::ADDRESS);
        for ((address, direction), policies) in jumps {
            let (direction, chain) = (direction.name(), format!("{}-{address}", direction.name()));
            ruleset.chain(&chain, Chain::Pod { address, policies });
            ruleset.element(&format!("{direction}_pods"), Key::Address(address), Some(&chain));
            self.isolated.insert(address);
        }
        let replies = || vec![ct("state", &["established", "related"]), ACCEPT];
        // Link-local IPv6, broadcast and multicast would reach a pod without using its address.
        let ipv6 = vec![is(iifname(), input.pod_links), is(meta(MetaKey::Nfproto), "ipv6"), DROP];
        let groups = [Ipv4Addr::UNSPECIFIED, input.node_cidr.broadcast()].map(Ipv4Net::from);
        let groups = any_of(groups.into_iter().chain([MULTICAST_AND_RESERVED]));
        let broadcast = vec![is(oifname(), input.pod_links), is(daddr(), groups), DROP];
        let egress = vec![replies(), ipv6, vec![vmap(saddr(), "@egress_pods")]];
        let ingress = vec![replies(), broadcast, vec![vmap(daddr(), "@ingress_pods")]];
        // Accepting ends only one base chain, so a packet must pass both directions. There is no
        // output hook, because a pod's node may always reach it.
        ruleset.filter("to_node", NfHook::Input, -10, egress.clone());
        ruleset.filter("from_pod", NfHook::Forward, -10, egress);
        ruleset.filter("to_pod", NfHook::Forward, -9, ingress);
    }
}

/// Returns the name of a policy's chain, a hash of its rules. A policy that changes gets a new chain,
/// so an update in several transactions never applies its new rules to the pods that it used to select.
fn chain_name(rules: &[Vec<Condition>], direction: Direction) -> String {
    let digest = Sha256::digest(format!("{rules:?}"));
    let hash = digest.iter().take(16).fold(0_u128, |hash, byte| (hash << 8) | u128::from(*byte));
    format!("policy-{}-{hash:032x}", direction.name())
}
