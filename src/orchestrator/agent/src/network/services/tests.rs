use serde_json::{Value, json};

use super::*;
use crate::{informer::Store, network::tests::config};

/// Returns a Service at `10.96.0.HOST` whose spec has the `extra` fields.
fn service(name: &str, host: u8, extra: Value) -> Value {
    let mut spec = json!({ "clusterIP": format!("10.96.0.{host}"), "ports": [{ "port": 80 }] });
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({ "metadata": { "namespace": "default", "name": name }, "spec": spec })
}

fn slice(service: &str, port: u32, endpoints: Value) -> Value {
    let labels = json!({ "kubernetes.io/service-name": service });
    json!({
        "metadata": { "namespace": "default", "name": service, "labels": labels },
        "addressType": "IPv4", "ports": [{ "name": "", "port": port }], "endpoints": endpoints,
    })
}

fn one_endpoint(service: &str) -> Value {
    slice(service, 8080, json!([{ "addresses": ["10.244.1.2"] }]))
}

/// Plans for node `a` in zone `north`, which cannot reach the node 192.168.66.1.
fn plan_for(services: Vec<Value>, slices: Vec<Value>) -> Plan {
    let member = "192.168.0.9:6443".parse().unwrap();
    let lost = ["10.244.66.0/24", "192.168.66.1/32"].map(|cidr| cidr.parse().unwrap());
    plan(&RulesetInput {
        catalog: Catalog {
            services: &Store::from_json(services),
            slices: &Store::from_json(slices),
        },
        config: &config(),
        peers: &[],
        unreachable: &Unreachable(lost.into()),
        node_name: "a",
        zone: Some("north"),
        api_server: member,
        members: &[member],
        has_bridge_netfilter: true,
    })
}

fn problems(plan: &Plan) -> Vec<(&str, &str)> {
    plan.problems.iter().map(|problem| (&*problem.name, problem.reason)).collect()
}

#[test]
fn routes_to_ready_endpoints_or_rejects() {
    let mut services = vec![service("web", 7, json!({})), service("none", 8, json!({}))];
    for label in ["service-proxy-name", "headless"] {
        let mut ignored = service(label, 99, json!({}));
        ignored["metadata"]["labels"] = json!({ format!("service.kubernetes.io/{label}"): "" });
        services.push(ignored);
    }
    let endpoints = json!([
        { "addresses": ["10.244.1.2"], "conditions": { "ready": true } },
        { "addresses": ["x } evil {"] },
        { "addresses": ["10.244.2.2"], "conditions": { "ready": false } },
    ]);
    let text = plan_for(services, vec![slice("web", 8080, endpoints)]).ruleset.text();
    assert!(text.contains("10.96.0.7 . tcp . 80 : goto cluster-10.96.0.7-tcp-80"), "{text}");
    assert!(text.contains("dnat to 10.244.1.2:8080") && !text.contains("10.244.2.2"), "{text}");
    assert!(text.contains("closed { 10.96.0.8 . tcp . 80 }"), "{text}");
    assert!(!text.contains("10.96.0.99") && !text.contains("evil"), "{text}");
}

#[test]
fn unreachable_endpoints_are_the_last_resort() {
    let mut endpoints = vec![
        json!({ "addresses": ["10.244.66.2"], "zone": "north" }),
        json!({ "addresses": ["192.168.66.1"], "zone": "north" }),
    ];
    let targets = |endpoints: &[Value]| {
        let spec = json!({
            "trafficDistribution": "PreferSameZone", "ports": [{ "port": 53, "protocol": "UDP" }],
        });
        let plan =
            plan_for(vec![service("dns", 7, spec)], vec![slice("dns", 53, json!(endpoints))]);
        let (text, flows) = (plan.ruleset.text(), format!("{:?}", plan.udp));
        ["10.244.66.2", "192.168.66.1", "10.244.67.2"]
            .map(|it| (text.contains(it), flows.contains(it)))
    };
    assert_eq!(targets(&endpoints), [(true, true), (true, true), (false, false)]);
    endpoints.push(json!({ "addresses": ["10.244.67.2"], "zone": "south" }));
    assert_eq!(targets(&endpoints), [(false, false), (false, false), (true, true)]);
}

#[test]
fn external_addresses_cannot_capture_other_traffic() {
    let ips = ["1.2.3.4", "10.96.0.10", "10.244.2.2", "192.168.0.9", "0.0.0.0", "::1", "} evil {"];
    let spec = json!({ "externalIPs": ips, "ports": [{ "port": 2379 }, { "port": 6443 }] });
    let mut services = vec![service("new", 7, spec.clone()), service("old", 8, spec)];
    services[0]["metadata"]["creationTimestamp"] = "2021-01-01T00:00:00Z".into();
    services[1]["metadata"]["creationTimestamp"] = "2020-01-01T00:00:00Z".into();
    let plan = plan_for(services, vec![one_endpoint("new"), one_endpoint("old")]);
    let text = plan.ruleset.text();
    assert!(text.contains("1.2.3.4 . tcp . 2379 : goto external-10.96.0.8-"), "{text}");
    for ip in &ips[1..] {
        assert!(!text.contains(&format!("{ip} . tcp")), "{ip}: {text}");
    }
    assert!(!text.contains("add element t ports"), "{text}");
    let expected =
        [("new", "AddressInUse"), ("new", "AddressReserved"), ("old", "AddressReserved")];
    assert_eq!(problems(&plan), expected);
}

#[test]
fn unfit_or_oversized_service_affects_no_other() {
    let ports: Vec<Value> = (1..=1000).map(|port| json!({ "port": port })).collect();
    let ips = |count| Vec::from_iter((0..count).map(|n| Ipv4Addr::from_bits(n + 1).to_string()));
    let mut services = vec![
        service("huge", 7, json!({ "ports": ports, "externalIPs": ips(2000) })),
        service("unfit", 8, json!({})),
        service("web", 9, json!({})),
    ];
    // Each fits, but not all of them in one namespace.
    for host in 20..26 {
        let spec = json!({ "ports": ports, "loadBalancerSourceRanges": ips(13) });
        let mut large = service(&format!("large-{host}"), host, spec);
        large["metadata"]["namespace"] = "a-tenant".into();
        services.push(large);
    }
    let unfit = slice("unfit", 70_000, json!([{ "addresses": ["10.244.1.3"] }]));
    let plan = plan_for(services, vec![unfit, one_endpoint("web")]);
    let expected =
        [("large-25", "ServiceTooLarge"), ("huge", "ServiceTooLarge"), ("unfit", "InvalidPort")];
    assert_eq!(problems(&plan), expected);
    let text = plan.ruleset.text();
    assert!(text.contains("10.96.0.9 . tcp . 80 : goto"));
    assert!(!text.contains("10.96.0.7") && !text.contains("70000"));
}

#[test]
fn many_namespaces_share_one_total() {
    let ports: Vec<Value> = (1..=1000).map(|port| json!({ "port": port })).collect();
    let large = |host: u8| {
        let spec = json!({ "ports": ports, "loadBalancerSourceRanges": vec!["1.0.0.0/8"; 13] });
        let mut large = service(&format!("large-{host}"), host, spec);
        large["metadata"]["namespace"] = format!("a-{}", host % 4).into();
        large
    };
    // Each namespace is within its own limit, but only three Services of each fit on the node.
    let services = (20..36).map(large).chain([service("web", 9, json!({}))]);
    let plan = plan_for(services.collect(), vec![one_endpoint("web")]);
    let left_out: Vec<_> = problems(&plan).into_iter().map(|problem| problem.0).collect();
    assert_eq!(left_out, ["large-32", "large-33", "large-34", "large-35"]);
}

#[test]
fn namespace_gets_two_thousand_sets_for_affinity() {
    let address = |i: u32| json!({ "addresses": [Ipv4Addr::from_bits(0x0af4_8000 + i)] });
    let (names, affinity) = (["a", "b", "c"], json!({ "sessionAffinity": "ClientIP" }));
    let services = names.iter().zip(7..).map(|(name, host)| service(name, host, affinity.clone()));
    let slices = names.map(|name| slice(name, 80, (0..900).map(address).collect()));
    assert_eq!(problems(&plan_for(services.collect(), slices.into())), [("c", "ServiceTooLarge")]);
}

#[test]
fn traffic_policies_and_distribution_choose_endpoints() {
    let endpoint = |host: u8, node: &str, zone: &str, is_ready: bool| {
        let conditions = json!({ "ready": is_ready, "serving": true, "terminating": !is_ready });
        let addresses = [format!("10.244.9.{host}")];
        json!({ "addresses": addresses, "nodeName": node, "zone": zone, "conditions": conditions })
    };
    let (here, near) = (endpoint(1, "a", "north", true), endpoint(2, "b", "north", true));
    let (far, leaving) = (endpoint(3, "c", "south", true), endpoint(4, "a", "north", false));
    let prefer = |value: &str| json!({ "trafficDistribution": value });
    let local = || json!({ "internalTrafficPolicy": "Local" });
    for (spec, endpoints, want) in [
        (json!({}), json!([here, near, far, leaving]), "123"),
        (json!({}), json!([leaving]), "4"),
        (prefer("PreferClose"), json!([here, near, far]), "12"),
        (prefer("PreferSameZone"), json!([far, leaving]), "3"),
        (prefer("PreferSameNode"), json!([here, near, far]), "1"),
        (prefer("PreferSameNode"), json!([near, far]), "2"),
        (local(), json!([here, near, leaving]), "1"),
        (local(), json!([near, leaving]), "4"),
        (local(), json!([near]), "drop"),
    ] {
        let plan =
            plan_for(vec![service("web", 7, spec.clone())], vec![slice("web", 80, endpoints)]);
        let is_local = plan.ruleset.text().contains(": goto local-");
        let chain = format!("{}-10.96.0.7-tcp-80", if is_local { "local" } else { "cluster" });
        let rules = plan.ruleset.rules(&chain);
        let hosts: String = rules
            .iter()
            .map(|rule| rule.rsplit('.').next().unwrap().trim_end_matches(":80"))
            .collect();
        assert_eq!(hosts, want, "{spec}");
    }
}

#[test]
fn source_ranges_guard_only_load_balancer_addresses() {
    let spec = json!({
        "type": "LoadBalancer", "loadBalancerSourceRanges": [" 192.0.2.7/24", "::/0"],
        "externalIPs": ["1.2.3.4"], "ports": [{ "port": 80, "nodePort": 30080 }],
    });
    let mut web = service("web", 7, spec);
    let ingress = json!([{ "ip": "1.2.3.4" }, { "ip": "1.2.3.5", "ipMode": "Proxy" }]);
    web["status"] = json!({ "loadBalancer": { "ingress": ingress } });
    let plan = plan_for(vec![web], vec![one_endpoint("web")]);
    let allow = "ip saddr 192.0.2.0/24 goto external-10.96.0.7-tcp-80";
    assert_eq!(plan.ruleset.rules("lb-10.96.0.7-tcp-80"), [allow, "drop"]);
    let text = plan.ruleset.text();
    assert!(text.contains("1.2.3.4 . tcp . 80 : goto lb-") && !text.contains("1.2.3.5"), "{text}");
    assert!(text.contains("tcp . 30080 : goto external-"), "{text}");
    assert_eq!(problems(&plan), []);
}

#[test]
fn source_ranges_annotation_applies_unless_the_field_is_set() {
    let rules = |field: Value| {
        let spec = json!({
            "type": "LoadBalancer", "loadBalancerSourceRanges": field, "ports": [{ "port": 80 }],
        });
        let mut web = service("web", 7, spec);
        web["metadata"]["annotations"] = json!({ SOURCE_RANGES_ANNOTATION: "::/0, 192.0.2.0/24" });
        web["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": "1.2.3.4" }] } });
        plan_for(vec![web], vec![one_endpoint("web")]).ruleset.rules("lb-10.96.0.7-tcp-80")
    };
    let allow = |range| format!("ip saddr {range} goto external-10.96.0.7-tcp-80");
    assert_eq!(rules(json!([])), [&allow("192.0.2.0/24"), "drop"]);
    assert_eq!(rules(json!(["10.0.0.0/8"])), [&allow("10.0.0.0/8"), "drop"]);
}
