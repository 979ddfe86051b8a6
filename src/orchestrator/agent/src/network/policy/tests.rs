use serde_json::{Value, json};

use super::*;
use crate::network::tests::config;

fn pod(namespace: &str, app: &str, address: &str, http_port: u16) -> Value {
    let ports = json!([{ "name": "http", "containerPort": http_port }]);
    let node = if address.starts_with("10.244.1.") { "a" } else { "b" };
    json!({
        "metadata": { "namespace": namespace, "name": app, "uid": app, "labels": { "app": app } },
        "spec": { "nodeName": node, "containers": [{ "name": "main", "ports": ports }] },
        "status": { "phase": "Running", "podIP": address },
    })
}

/// Returns a policy for the pods labeled `app=db`, with one rule in one direction.
fn policy(namespace: &str, name: &str, direction: &str, rule: Value) -> Value {
    let mut spec =
        json!({ "podSelector": { "matchLabels": { "app": "db" } }, "policyTypes": [direction] });
    spec[direction.to_lowercase()] = json!([rule]);
    json!({ "metadata": { "namespace": namespace, "name": name }, "spec": spec })
}

fn plan_for(policies: Vec<Value>) -> rules::Plan {
    let mut input = rules::Input::new(&config());
    input.policies = Store::from_json(policies).iter().cloned().collect();
    let namespace =
        |name: &str| json!({ "metadata": { "name": name, "labels": { "team": name } } });
    let namespaces = Store::from_json(["shop", "other", "kube-system"].map(namespace));
    input.namespaces = namespaces.iter().cloned().collect();
    let pods = Store::<Pod>::from_json([
        pod("shop", "db", "10.244.1.2", 80),
        pod("shop", "web", "10.244.2.2", 81),
        pod("other", "db", "10.244.1.4", 82),
        pod("other", "web", "10.244.2.4", 83),
    ]);
    let members = pods.iter().map(|pod| (address_of(pod).unwrap(), Arc::clone(pod)));
    (input.local, input.remote) = members.partition(|(_, pod)| is_on_node(pod, "a"));
    rules::plan(&input)
}

/// Returns the rules of the policies to which a pod's chain jumps.
fn allowed(plan: &rules::Plan, chain: &str) -> String {
    let rules = plan.ruleset.rules(chain);
    assert_eq!(rules.last().unwrap(), "drop");
    let policies = rules.iter().filter_map(|rule| rule.strip_prefix("jump "));
    let rules = policies.flat_map(|policy| plan.ruleset.rules(policy));
    rules.collect::<Vec<_>>().join("; ")
}

#[test]
fn ingress_rules_follow_selectors_blocks_and_ports() {
    let web = json!({ "matchLabels": { "app": "web" } });
    let not_db =
        json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": ["db"] }] });
    let other = json!({ "matchLabels": { "team": "other" } });
    let except = ["0.0.0.0/1", "192.0.0.0/3", "192.0.2.0/24", "255.0.0.0/8"];
    for (rule, want) in [
        (json!({}), "accept"),
        (json!({ "from": [{ "podSelector": web }] }), "ip saddr { 10.244.2.2 } accept"),
        (json!({ "from": [{ "podSelector": { "matchLabels": { "app": "none" } } }] }), ""),
        (json!({ "from": [{}] }), ""),
        (
            json!({ "from": [{ "namespaceSelector": other, "podSelector": web }] }),
            "ip saddr { 10.244.2.4 } accept",
        ),
        (
            json!({ "from": [{ "namespaceSelector": other }, { "podSelector": not_db }] }),
            "ip saddr { 10.244.1.4, 10.244.2.2, 10.244.2.4 } accept",
        ),
        (
            json!({ "from": [{ "ipBlock": { "cidr": "0.0.0.0/0", "except": except } }] }),
            "ip saddr { 128.0.0.0-191.255.255.255, 224.0.0.0-254.255.255.255 } accept",
        ),
        (json!({ "from": [{ "ipBlock": { "cidr": "::/0" } }] }), ""),
        (
            json!({ "ports": [{ "port": 5, "endPort": 9 }, { "port": 7 }, { "protocol": "UDP" }] }),
            "tcp dport { 5-9 } accept; udp dport { 0-65535 } accept",
        ),
        (
            json!({ "ports": [{ "port": "http" }] }),
            "ip daddr . meta l4proto . th dport { 10.244.1.2 . tcp . 80 } accept",
        ),
        (json!({ "ports": [{ "port": "http", "protocol": "UDP" }, { "port": 70000 }] }), ""),
    ] {
        let plan = plan_for(vec![policy("shop", "p", "Ingress", rule.clone())]);
        assert_eq!(allowed(&plan, "ingress-10.244.1.2"), want, "{rule}");
        assert_eq!(Vec::from_iter(plan.isolated), [Ipv4Addr::new(10, 244, 1, 2)]);
        assert!(!plan.ruleset.text().contains("egress-"));
    }
}

#[test]
fn egress_resolves_names_at_the_destination_and_selects_cluster_dns() {
    let web =
        json!({ "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "web" } } });
    let dns = json!({ "matchLabels": { "k8s-app": "kube-dns" } });
    let ports = json!([{ "port": 53, "protocol": "UDP" }]);
    for (rule, want) in [
        (
            json!({ "to": [web], "ports": [{ "port": "http" }] }),
            "ip daddr { 10.244.2.2, 10.244.2.4 } ip daddr . meta l4proto . th dport \
             { 10.244.2.2 . tcp . 81, 10.244.2.4 . tcp . 83 } accept",
        ),
        (
            json!({ "to": [{ "namespaceSelector": {}, "podSelector": dns }], "ports": ports }),
            "ct original ip daddr 10.96.0.10 udp dport { 53 } accept",
        ),
        (json!({ "to": [{ "podSelector": dns }], "ports": ports }), ""),
    ] {
        let plan = plan_for(vec![policy("shop", "p", "Egress", rule.clone())]);
        assert_eq!(allowed(&plan, "egress-10.244.1.2"), want, "{rule}");
    }
}

#[test]
fn policy_without_local_pods_needs_no_table() {
    assert!(plan_for(vec![policy("empty", "p", "Ingress", json!({}))]).ruleset.is_empty());
}

#[test]
fn oversized_policy_fails_closed_and_only_in_its_namespace() {
    let mut huge = policy("other", "huge", "Ingress", json!({}));
    huge["spec"]["ingress"] =
        (1..5000).map(|port| json!({ "ports": [{ "port": port }] })).collect();
    let plan = plan_for(vec![huge, policy("shop", "small", "Ingress", json!({}))]);
    assert_eq!(allowed(&plan, "ingress-10.244.1.4"), "");
    assert_eq!(allowed(&plan, "ingress-10.244.1.2"), "accept");
    assert_eq!(Vec::from_iter(plan.problems.iter().map(|problem| &*problem.name)), ["huge"]);
}

#[test]
fn many_namespaces_share_one_budget() {
    let problems = |large: usize, rule: Value, count: usize| {
        let (mut input, names) = (rules::Input::new(&config()), (0..60).map(|i| i.to_string()));
        let policies = names.clone().map(|name| policy(&name, "p", "Ingress", json!({})));
        let mut policies: Vec<_> = policies.collect();
        for policy in &mut policies[..large] {
            policy["spec"]["ingress"] = vec![rule.clone(); count].into();
        }
        input.policies = Store::from_json(policies).iter().cloned().collect();
        let pods = names.map(|name| pod(&name, "db", &format!("10.244.1.{name}"), 80));
        let member = |pod: &Arc<Pod>| (address_of(pod).unwrap(), Arc::clone(pod));
        input.local = Store::from_json(pods).iter().map(member).collect();
        rules::plan(&input).problems.len()
    };
    assert_eq!([5, 6].map(|large| problems(large, json!({}), 1500)), [0, 6]);
    // These cost only work.
    let peers = json!({ "from": vec![json!({}); 1000] });
    assert_eq!([30, 50].map(|large| problems(large, peers.clone(), 75)), [0, 50]);
}

#[test]
fn changed_policy_gets_another_chain() {
    let jumps = |port: u16| {
        let rule = json!({ "ports": [{ "port": port }] });
        plan_for(vec![policy("shop", "p", "Ingress", rule)]).ruleset.rules("ingress-10.244.1.2")
    };
    assert_eq!(jumps(1), jumps(1));
    assert_ne!(jumps(1), jumps(2));
}

#[test]
fn address_belongs_to_the_pod_that_the_runtime_gave_it() {
    let (mut local, start) = (LocalPods::default(), Instant::now());
    let owners = |local: &LocalPods| -> Vec<String> {
        local.0.values().map(|local| key_of(&*local.pod).1.to_owned()).collect()
    };
    let none = Store::default();
    let mut ended = pod("shop", "ended", "10.244.1.3", 80);
    ended["status"]["phase"] = "Succeeded".into();
    let pods = Store::from_json([pod("shop", "stale", "10.244.1.2", 80), ended]);
    local.refresh(&pods, &none, "a", start);
    assert_eq!(owners(&local), ["stale"]);
    let new = serde_json::from_value(pod("shop", "new", "", 80)).unwrap();
    local.confirm(Ipv4Addr::new(10, 244, 1, 2), Arc::new(new), start);
    local.refresh(&pods, &none, "a", start + LINGER / 2);
    assert_eq!(owners(&local), ["new"]);
    // Its status has no address yet, so only the node's own watch has it.
    local.refresh(&none, &Store::from_json([pod("shop", "new", "", 80)]), "a", start + LINGER);
    assert_eq!(owners(&local), ["new"]);
    local.refresh(&none, &none, "a", start + 2 * LINGER);
    assert!(owners(&local).is_empty());
}

#[test]
fn start_waits_for_policies_that_the_cache_lacks() {
    let version = |version: &str| json!({ "metadata": { "namespace": "shop", "name": "p", "resourceVersion": version } });
    let listed = [("p".to_owned(), Some(10))];
    assert!(!has_all(&Store::default(), "shop", &listed));
    assert!(!has_all(&Store::from_json([version("9")]), "shop", &listed));
    assert!(has_all(&Store::from_json([version("10")]), "shop", &listed));
}
