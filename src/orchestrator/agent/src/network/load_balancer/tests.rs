//! Runs the election on a simulated network, and tests the frames and the plan.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use serde_json::{Value, json};
use tripod_kube_api::load_balancer::{NODE_EXCLUSION_LABEL, NODE_POOL_ANNOTATION};

use super::{
    LIFETIME,
    arp::{Message, decode, encode},
    election::{Action, Claim, Election, View},
    plan::Plan,
};
use crate::{informer::Store, network::objects::Catalog};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);
/// Five seconds.
const FAILOVER_TICKS: usize = 20;

fn ip(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, u8::try_from(node).unwrap() + 1)
}

fn view(candidates: impl IntoIterator<Item = usize>, revision: u64) -> View {
    View { candidates: Arc::new(candidates.into_iter().map(ip).collect()), revision }
}

struct Machine {
    election: Election,
    view: View,
    /// Machines hear each other only if this is equal.
    partition: usize,
    has_agent: bool,
}

struct Segment(Vec<Machine>);

impl Segment {
    /// Returns a segment whose first election is over, and the holder.
    fn new(address: Ipv4Addr, count: usize) -> (Self, usize) {
        let machine = |node| Machine {
            election: Election::new(address, ip(node), false),
            view: view(0..count, 1),
            partition: 0,
            has_agent: true,
        };
        let mut segment = Self((0..count).map(machine).collect());
        let holders = segment.run(FAILOVER_TICKS);
        assert_eq!(holders.len(), 1);
        (segment, holders[0])
    }

    /// Lets time pass, and returns all machines that held the address meanwhile. All tick at once,
    /// so that their messages cross.
    fn run(&mut self, ticks: usize) -> Vec<usize> {
        let mut holders = BTreeSet::new();
        for _ in 0..ticks {
            let tick = |it: &mut Machine| it.has_agent.then(|| it.election.tick(&it.view))?;
            let actions: Vec<Option<Action>> = self.0.iter_mut().map(tick).collect();
            holders.extend((0..self.0.len()).filter(|node| self.0[*node].election.is_held()));
            for (from, action) in actions.into_iter().enumerate() {
                for to in (0..self.0.len()).filter(|to| *to != from) {
                    let (listener, claim) = match action {
                        _ if self.0[from].partition != self.0[to].partition => continue,
                        Some(Action::Announce(claim)) => (to, Some(claim)),
                        Some(Action::Probe) if self.0[to].election.is_held() => (from, None),
                        _ => continue,
                    };
                    let machine = &mut self.0[listener];
                    if machine.has_agent {
                        machine.election.hear(claim, &machine.view);
                    }
                }
            }
        }
        Vec::from_iter(holders)
    }
}

#[test]
fn one_node_takes_over_within_five_seconds_and_a_rebooted_one_stays_back() {
    let mut first_holders = BTreeSet::new();
    for (last_byte, count) in (100..140).zip((2..=8).cycle()) {
        let address = Ipv4Addr::new(192, 0, 2, last_byte);
        let (mut segment, first) = Segment::new(address, count);
        first_holders.insert(first);
        assert_eq!(segment.run(usize::from(last_byte)), [first]);
        segment.0[first].partition = 1;
        let mut holders = segment.run(FAILOVER_TICKS);
        holders.retain(|node| *node != first);
        assert_eq!(holders.len(), 1, "{address}");
        segment.0[first].partition = 0;
        segment.0[first].election = Election::new(address, ip(first), false);
        assert_eq!(segment.run(100), holders, "{address}");
    }
    assert!(first_holders.len() > 3, "addresses are spread: {first_holders:?}");
}

#[test]
fn last_of_many_candidates_takes_over_within_five_seconds() {
    let (mut segment, holder) = Segment::new(ADDRESS, 20);
    (0..20).for_each(|node| segment.0[node].partition = node);
    assert_eq!(segment.run(FAILOVER_TICKS).len(), 20);
    segment.0.iter_mut().for_each(|machine| machine.partition = 0);
    segment.run(4);
    assert_eq!(segment.run(100), [holder]);
}

#[test]
fn address_stays_while_its_agent_restarts_and_a_foreign_host_is_reported() {
    let (mut segment, holder) = Segment::new(ADDRESS, 2);
    segment.0[holder].has_agent = false;
    assert_eq!(segment.run(240), [holder]);
    assert!(!segment.0[1 - holder].election.is_blocked(LIFETIME));
    // A node's address would have expired by now.
    assert_eq!(segment.run(40), [holder]);
    assert!(segment.0[1 - holder].election.is_blocked(LIFETIME));
    segment.0[holder].has_agent = true;
    segment.0[holder].election = Election::new(ADDRESS, ip(holder), true);
    assert_eq!(segment.run(100), [holder]);
    assert!(!segment.0[1 - holder].election.is_blocked(LIFETIME));
}

#[test]
fn node_with_newer_objects_wins_after_a_partition() {
    let (mut segment, holder) = Segment::new(ADDRESS, 2);
    segment.0[holder].partition = 1;
    segment.0[1 - holder].view.revision = 2;
    assert_eq!(segment.run(FAILOVER_TICKS), [0, 1]);
    segment.0[holder].partition = 0;
    segment.run(4);
    assert_eq!(segment.run(100), [1 - holder]);
}

#[test]
fn holder_that_is_no_longer_a_candidate_is_replaced_at_once_even_if_it_does_not_know() {
    for is_informed in [true, false] {
        let (mut segment, holder) = Segment::new(ADDRESS, 2);
        let other = 1 - holder;
        segment.0[other].view = view([other], 2);
        // From its stale objects, the holder concludes the opposite.
        segment.0[holder].view = if is_informed { view([other], 2) } else { view([holder], 1) };
        assert!(segment.run(1).contains(&other));
        assert_eq!(segment.run(100), [other]);
    }
}

#[test]
fn frames_are_standard_arp_and_truncated_ones_are_harmless() {
    let (mac, claim) = ([2, 0, 0, 0, 0, 7], Claim { node: ip(0), revision: 1 << 40 });
    let frame = encode(&Message::Announcement(ADDRESS, claim), mac);
    let expected = "ffffffffffff020000000007 0806 0001080006040001 \
                    020000000007c00002c8 000000000000c00002c8";
    let hex: Vec<String> = frame[..42].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((hex.concat(), frame.len()), (expected.replace(' ', ""), 60));
    assert_eq!(decode(&frame), Some((ADDRESS, Some(claim))));
    for length in 0..58 {
        assert_eq!(decode(&frame[..length]), (length >= 32).then_some((ADDRESS, None)));
    }
    let probe = encode(&Message::Probe(ADDRESS), mac);
    assert_eq!(decode(&probe), Some((Ipv4Addr::UNSPECIFIED, None)));
}

fn node(index: usize, center: &str, ready: &str) -> Value {
    let pool = json!({ "center": center, "mode": "l2", "ranges": [["192.0.2.1", "192.0.2.200"]] });
    let annotations = json!({ NODE_POOL_ANNOTATION: pool.to_string() });
    json!({
        "metadata": { "name": format!("n{index}"), "annotations": annotations, "resourceVersion": "5" },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": ip(index) }],
            "conditions": [{ "type": "Ready", "status": ready }],
        },
    })
}

/// Returns the view of node 0 for a Service with ready endpoints on the nodes 1 and 3, and one that
/// is not ready on node 0.
fn plan(nodes: &[Value], mut spec: Value, address: Ipv4Addr) -> Option<View> {
    spec["type"] = "LoadBalancer".into();
    let status =
        json!({ "loadBalancer": { "ingress": [{ "ip": "198.51.100.1" }, { "ip": address }] } });
    let service =
        json!({ "metadata": { "namespace": "a", "name": "web" }, "spec": spec, "status": status });
    let endpoints = [("n0", false), ("n1", true), ("n3", true)].map(|(node, ready)| {
        json!({ "addresses": ["10.244.0.2"], "nodeName": node, "conditions": { "ready": ready } })
    });
    let labels = json!({ "kubernetes.io/service-name": "web" });
    let metadata =
        json!({ "namespace": "a", "name": "1", "labels": labels, "resourceVersion": "9" });
    let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints });
    let (services, slices) = (Store::from_json([service]), Store::from_json([slice]));
    let catalog = Catalog { services: &services, slices: &slices };
    let plan = Plan::new("n0", &Store::from_json(nodes.to_vec()), catalog);
    plan.announced.into_values().next().map(|entry| entry.view)
}

#[test]
fn candidates_are_the_ready_nodes_of_the_center() {
    let mut nodes =
        [node(0, "a", "True"), node(1, "a", "True"), node(2, "a", "Unknown"), node(3, "b", "True")];
    let local = json!({ "externalTrafficPolicy": "Local" });
    assert_eq!(plan(&nodes, json!({}), ADDRESS), Some(view([0, 1], 5)));
    assert_eq!(plan(&nodes, local.clone(), ADDRESS), Some(view([1], 9)));
    assert_eq!(plan(&nodes, json!({ "loadBalancerClass": "a.test/b" }), ADDRESS), None);
    assert_eq!(plan(&nodes, json!({}), ip(2)), None, "a node's own address");
    nodes[1]["metadata"]["labels"] = json!({ NODE_EXCLUSION_LABEL: "" });
    assert_eq!(plan(&nodes, local, ADDRESS), Some(view([], 9)));
    nodes[0] = node(0, "a", "Unknown");
    assert_eq!(plan(&nodes, json!({}), ADDRESS), Some(view([0, 2], 5)), "none is ready");
}

#[test]
fn nodes_remain_candidates_while_their_pool_is_extended() {
    let mut nodes = [node(0, "a", "True"), node(1, "a", "True")];
    let pool = json!({ "center": "a", "mode": "l2", "ranges": [["192.0.2.1", "192.0.2.250"]] });
    nodes[0]["metadata"]["annotations"][NODE_POOL_ANNOTATION] = pool.to_string().into();
    assert_eq!(plan(&nodes, json!({}), ADDRESS), Some(view([0, 1], 5)));
}
