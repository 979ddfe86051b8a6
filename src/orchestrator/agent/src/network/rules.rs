//! The rules for services as one text: what the kernel gets in one piece.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::Ipv4Addr,
};

use ipnet::Ipv4Net;
use serde_json::Value;
use tripod_kube_api::meta::{items, text};

use super::{BRIDGE, Plan, State, proxy};

/// Packets that come back only if they seem to come from this node.
const MARK: &str = "0x4000";

/// What the rules follow from.
pub(super) struct Input<'a> {
    pub(super) state: &'a State,
    pub(super) plan: &'a Plan,
    /// This machine's address.
    pub(super) node: Ipv4Addr,
    /// Its name.
    pub(super) name: &'a str,
    /// The kernel applies rules also between pods of one bridge.
    pub(super) sees_bridge: bool,
}

/// A place where a service answers.
type Endpoint = (Ipv4Addr, u64);

/// The IPv4 addresses of a list. Whoever may write services or endpoints writes them: nothing else may get among the rules.
fn addresses<'a>(object: &'a Value, path: &'a str) -> impl Iterator<Item = Ipv4Addr> + 'a {
    items(object, path).filter_map(|address| address.as_str()?.parse().ok())
}

/// Where a port of a service leads, on this node first if it must.
fn endpoints(input: &Input<'_>, service: &Value, port: &Value, only_here: bool) -> Vec<Endpoint> {
    let (namespace, name) = (text(service, "metadata.namespace"), text(service, "metadata.name"));
    if namespace == "default" && name == "kubernetes" {
        return vec![(input.plan.dns, u64::from(proxy::PORT))];
    }
    let is_of = |slice: &&Value| {
        text(slice, "metadata.namespace") == namespace
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == name
            && text(slice, "addressType") != "IPv6"
    };
    let all = |is_fit: fn(&Value) -> bool| {
        let mut found = Vec::new();
        for slice in input.state.slices.values().filter(is_of) {
            let number = items(slice, "ports").find(|one| text(one, "name") == text(port, "name"));
            let Some(number) = number.and_then(|one| one["port"].as_u64()) else { continue };
            for endpoint in items(slice, "endpoints") {
                let is_here = text(endpoint, "nodeName") == input.name;
                // Simulated pods have no containers.
                let is_simulated = text(endpoint, "nodeName").starts_with("simulated-");
                if is_fit(&endpoint["conditions"]) && !is_simulated && (is_here || !only_here) {
                    found.extend(addresses(endpoint, "addresses").map(|address| (address, number)));
                }
            }
        }
        found.sort();
        found.dedup();
        found
    };
    let ready = all(|conditions| conditions["ready"] != false);
    if !ready.is_empty() {
        return ready;
    }
    // The last ones serve until they are gone.
    all(|conditions| conditions["serving"] == true && conditions["terminating"] == true)
}

/// The whole table, replacing the one before.
pub(super) fn table(input: &Input<'_>) -> String {
    let (mut ports, mut chains, mut refused) = (String::new(), String::new(), String::new());
    let own_address = |service: &Value| text(service, "spec.clusterIP").parse::<Ipv4Addr>().ok();
    let taken: BTreeSet<Ipv4Addr> = input.state.services.values().filter_map(own_address).collect();
    // The kernel takes each place once: what several services claim from outside is the first one's.
    let mut services = BTreeMap::new();
    let mut number = 0;
    for service in input.state.services.values() {
        let Some(address) = own_address(service) else { continue };
        let sticks = text(service, "spec.sessionAffinity") == "ClientIP";
        for port in items(service, "spec.ports") {
            let (protocol, of_port) =
                (text(port, "protocol").to_lowercase(), port["port"].as_u64().unwrap_or(0));
            let node_port = port["nodePort"].as_u64().filter(|port| *port > 0);
            let is_local = |field: &str| text(&service["spec"], field) == "Local";
            let targets = endpoints(input, service, port, is_local("internalTrafficPolicy"));
            if targets.is_empty() {
                let _ = write!(refused, "{address} . {protocol} . {of_port}, ");
                if let Some(node_port) = node_port {
                    let _ = write!(refused, "{} . {protocol} . {node_port}, ", input.node);
                }
                continue;
            }
            number += 1;
            chain(&mut chains, &format!("s{number}"), &protocol, &targets, sticks);
            services.insert((address, protocol.clone(), of_port), format!("s{number}"));
            let outer = addresses(service, "spec.externalIPs").filter(|one| !taken.contains(one));
            let outer: Vec<Ipv4Addr> = outer.collect();
            if node_port.is_none() && outer.is_empty() {
                continue;
            }
            let from_outside = if is_local("externalTrafficPolicy") {
                // Pods and this machine itself reach all; who comes from outside those here, and is seen as he is.
                let here = endpoints(input, service, port, true);
                let rest = if here.is_empty() {
                    String::new()
                } else {
                    chain(&mut chains, &format!("l{number}"), &protocol, &here, sticks);
                    format!(" goto l{number}\n")
                };
                let _ = write!(
                    chains,
                    "chain f{number} {{\n ip saddr {} goto s{number}\n fib saddr type local goto s{number}\n{rest}}}\n",
                    input.plan.pods
                );
                format!("f{number}")
            } else {
                // The answer must come back through this node.
                let _ = write!(
                    chains,
                    "chain n{number} {{\n meta mark set meta mark or {MARK}\n goto s{number}\n}}\n"
                );
                format!("n{number}")
            };
            for address in outer {
                let place = (address, protocol.clone(), of_port);
                services.entry(place).or_insert_with(|| from_outside.clone());
            }
            if let Some(node_port) = node_port {
                let _ = write!(ports, "{protocol} . {node_port} : goto {from_outside}, ");
            }
        }
    }
    let services: String = services
        .iter()
        .map(|((address, protocol, port), chain)| {
            format!("{address} . {protocol} . {port} : goto {chain}, ")
        })
        .collect();
    let elements = |list: &str| {
        if list.is_empty() { String::new() } else { format!("elements = {{ {list} }}\n") }
    };
    let (pods, dns) = (&input.plan.pods, input.plan.dns);
    let hook = " ip daddr . meta l4proto . th dport vmap @services\n fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @ports\n}\n";
    // Two pods of one bridge answer each other past this node, unless the kernel looks there.
    let same_bridge = if input.sees_bridge {
        String::new()
    } else {
        format!(
            " ct status dnat ip saddr {} ip daddr {} masquerade\n",
            input.plan.own, input.plan.own
        )
    };
    format!(
        "table ip tripod\ndelete table ip tripod\ntable ip tripod {{\n\
         map services {{\n type ipv4_addr . inet_proto . inet_service : verdict\n {}}}\n\
         map ports {{\n type inet_proto . inet_service : verdict\n {}}}\n\
         set closed {{\n type ipv4_addr . inet_proto . inet_service\n {}}}\n\
         {chains}\
         chain services {{\n type nat hook prerouting priority -100;\n{hook}\
         chain own {{\n type nat hook output priority -100;\n{hook}\
         chain leave {{\n type nat hook postrouting priority 100;\n meta mark & {MARK} == {MARK} masquerade\n{same_bridge}\
         \x20ip saddr {pods} ip daddr != {pods} ip daddr != {dns} oifname != \"{BRIDGE}\" oifname != \"lo\" masquerade\n}}\n\
         chain refuse {{\n type filter hook forward priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n\
         chain refuse_own {{\n type filter hook output priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n\
         chain refuse_in {{\n type filter hook input priority 0;\n ip daddr . meta l4proto . th dport @closed reject\n}}\n}}\n",
        elements(&services),
        elements(&ports),
        elements(&refused),
    )
}

/// Chooses one of several endpoints, by chance or by who asks.
fn chain(chains: &mut String, name: &str, protocol: &str, targets: &[Endpoint], sticks: bool) {
    for (place, (address, port)) in targets.iter().enumerate() {
        let _ = write!(
            chains,
            "chain {name}e{place} {{\n ip saddr {address} meta mark set meta mark or {MARK}\n \
             meta l4proto {protocol} dnat to {address}:{port}\n}}\n"
        );
    }
    let choices: Vec<String> =
        (0..targets.len()).map(|place| format!("{place} : goto {name}e{place}")).collect();
    // With a seed of its own choice the kernel would choose anew with each change, and each node another one.
    let (choice, seed) =
        if sticks { ("jhash ip saddr", " seed 0x7473") } else { ("numgen random", "") };
    let _ = write!(
        chains,
        "chain {name} {{\n {choice} mod {}{seed} vmap {{ {} }}\n}}\n",
        targets.len(),
        choices.join(", ")
    );
}

/// First and last address of a range.
fn span(range: &str) -> Option<(u32, u32)> {
    let range: Ipv4Net = range.parse().ok()?;
    Some((range.network().into(), range.broadcast().into()))
}

/// Whether a node may have these pod addresses. Agents write their own node: none takes more than a part of the pods' network,
/// nor what is this one's.
fn is_fit(range: &str, plan: &Plan) -> bool {
    let (Some(wanted), Some(all), Some(own)) = (span(range), span(&plan.pods), span(&plan.own))
    else {
        return false;
    };
    let is_inside = all.0 <= wanted.0 && wanted.1 <= all.1 && wanted != all;
    is_inside && (wanted.1 < own.0 || own.1 < wanted.0)
}

/// Ways to the pods of other nodes: range and address.
pub(super) fn routes(state: &State, own: &str, plan: &Plan) -> Vec<(String, String)> {
    let route = |node: &Value| {
        let range = text(node, "spec.podCIDR").to_owned();
        let mut addresses = items(node, "status.addresses");
        let via = addresses.find(|one| text(one, "type") == "InternalIP")?;
        let is_other = text(node, "metadata.name") != own && is_fit(&range, plan);
        is_other.then(|| (range, text(via, "address").to_owned()))
    };
    state.nodes.values().filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn plan() -> Plan {
        Plan {
            own: "10.244.1.0/24".into(),
            pods: "10.244.0.0/16".into(),
            services: "10.96.0.0/16".into(),
            dns: Ipv4Addr::new(10, 96, 0, 10),
            domain: "cluster.local".into(),
        }
    }

    #[test]
    fn no_node_takes_the_addresses_of_others() {
        let plan = plan();
        assert!(is_fit("10.244.2.0/24", &plan));
        for range in
            ["0.0.0.0/0", "10.244.0.0/16", "10.244.0.0/17", "10.244.1.7/32", "192.0.2.1/32", "x"]
        {
            assert!(!is_fit(range, &plan), "{range}");
        }
    }

    #[test]
    fn services_lead_to_their_ready_pods_and_refuse_without_any() {
        let service = |name: &str, address: &str| {
            json!({"metadata": {"namespace": "default", "name": name}, "spec": {"clusterIP": address,
                "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}})
        };
        let mut state = State::default();
        state.services.insert("default/web".into(), service("web", "10.96.0.7"));
        state.services.insert("default/none".into(), service("none", "10.96.0.8"));
        let mut outer = service("web", "10.96.0.9");
        outer["spec"]["externalIPs"] = json!([
            "1.2.3.4",
            "10.96.0.7",
            "10.96.0.8",
            "::1",
            "1.1.1.1 } } table ip evil { chain c {"
        ]);
        for name in ["web2", "web3"] {
            state.services.insert(format!("default/{name}"), outer.clone());
        }
        let slice = json!({"metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
            "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": ["10.244.1.2", "x } evil {"], "conditions": {"ready": true}}, {"addresses": ["10.244.2.2"], "conditions": {"ready": false}}]});
        state.slices.insert("default/web-1".into(), slice);
        let plan = plan();
        let input = Input {
            state: &state,
            plan: &plan,
            node: Ipv4Addr::new(192, 168, 0, 1),
            name: "a",
            sees_bridge: true,
        };
        let text = table(&input);
        assert!(text.contains("10.96.0.7 . tcp . 80 : goto s1"), "{text}");
        assert!(text.contains("dnat to 10.244.1.2:8080") && !text.contains("10.244.2.2"), "{text}");
        assert!(text.contains("elements = { 10.96.0.8 . tcp . 80, "), "{text}");
        assert!(text.contains("1.2.3.4 . tcp . 80 : goto n2"), "{text}");
        assert_eq!(text.matches("1.2.3.4 . tcp").count(), 1, "the kernel takes it once: {text}");
        assert!(
            !text.contains("10.96.0.8 . tcp . 80 : goto"),
            "it has no pods, and no others: {text}"
        );
        assert!(!text.contains("evil") && !text.contains("::1"), "{text}");
    }
}
