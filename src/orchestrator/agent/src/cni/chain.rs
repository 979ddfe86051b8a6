//! Renders a CNI configuration list, and works out what the agent can do for its pods. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::PathBuf,
};

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;

/// The chain of a node without `--cni-config`.
pub(super) const DEFAULT: &str = include_str!("default.conflist");
/// The bridge of this node's pods.
pub(crate) const BRIDGE: &str = "tripod0";
/// Matches the names that `ptp` gives to the node's ends of its links.
const PTP_LINKS: &str = "veth*";
/// Plugins that adjust a pod's interface, and give its traffic no other path.
const ADJUSTING_PLUGINS: [&str; 5] = ["bandwidth", "firewall", "portmap", "sbr", "tuning"];
const BANDWIDTH_ANNOTATIONS: [&str; 2] =
    ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

/// The values of the placeholders.
#[derive(Clone, Debug)]
pub(crate) struct Variables {
    pub(crate) pod_cidr: Ipv4Net,
    pub(crate) cluster_cidr: Ipv4Net,
    pub(crate) service_cidr: Ipv4Net,
    pub(crate) node_ip: Ipv4Addr,
    /// The interface that has `node_ip`, if any does.
    pub(crate) node_interface: Option<String>,
    pub(crate) mtu: u32,
    /// A directory for the state of `host-local`.
    pub(crate) data_dir: PathBuf,
}

/// Replaces each `{{name}}`. Values are escaped for use in a JSON string.
fn render(template: &str, variables: &Variables) -> Result<String, String> {
    let values = [
        ("podCIDR", Some(variables.pod_cidr.to_string())),
        ("clusterCIDR", Some(variables.cluster_cidr.to_string())),
        ("serviceCIDR", Some(variables.service_cidr.to_string())),
        ("nodeIP", Some(variables.node_ip.to_string())),
        ("nodeInterface", variables.node_interface.clone()),
        ("mtu", Some(variables.mtu.to_string())),
        ("dataDir", Some(variables.data_dir.display().to_string())),
    ];
    let mut parts = template.split("{{");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once("}}").ok_or("a placeholder lacks its closing }}")?;
        let Some((_, value)) = values.iter().find(|(known, _)| *known == name.trim()) else {
            let known = values.map(|(name, _)| name).join(", ");
            return Err(format!("unknown placeholder {name:?}; use one of {known}"));
        };
        let value = value.as_deref().ok_or_else(|| format!("{name} has no value on this node"))?;
        let quoted = serde_json::Value::from(value).to_string();
        text.extend([&quoted[1..quoted.len() - 1], rest]);
    }
    Ok(text)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct List {
    cni_version: String,
    name: String,
    plugins: Vec<Plugin>,
}

#[derive(Deserialize)]
struct Plugin {
    #[serde(rename = "type")]
    program: String,
    #[serde(default)]
    capabilities: BTreeMap<String, bool>,
    #[serde(default)]
    ipam: Ipam,
    bridge: Option<String>,
    #[serde(default)]
    vlan: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Ipam {
    #[serde(rename = "type")]
    program: Option<String>,
    subnet: Option<String>,
    ranges: Vec<Vec<Range>>,
}

#[derive(Deserialize)]
struct Range {
    subnet: Option<String>,
}

/// A valid CNI configuration list.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    /// The list without placeholders.
    pub(super) text: String,
    pub(super) version: String,
    /// The programs that the runtime needs for it.
    pub(super) programs: BTreeSet<String>,
    /// The name or pattern of the interfaces on which all pod traffic passes the node's firewall,
    /// or the reason why it may not.
    pub(crate) pod_links: Result<&'static str, String>,
    /// The arguments of the runtime that some plugin takes.
    capabilities: BTreeSet<String>,
}

impl Chain {
    pub(super) fn parse(template: &str, variables: &Variables) -> Result<Self, String> {
        let text = render(template, variables)?;
        let list: List = serde_json::from_str(&text)
            .map_err(|error| format!("not a CNI configuration list: {error}"))?;
        let is_name = |name: &str| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it))
        };
        let (first, others) = list.plugins.split_first().ok_or("the list has no plugins")?;
        let programs =
            list.plugins.iter().flat_map(|it| [Some(&it.program), it.ipam.program.as_ref()]);
        let programs: BTreeSet<String> = programs.flatten().cloned().collect();
        if let Some(name) = programs.iter().chain([&list.name]).find(|name| !is_name(name)) {
            return Err(format!("{name:?} is not a valid name for a network or plugin"));
        }
        let capabilities = list.plugins.iter().flat_map(|plugin| &plugin.capabilities);
        Ok(Self {
            pod_links: pod_links(first, others, variables.pod_cidr),
            capabilities: capabilities
                .filter(|(_, is_on)| **is_on)
                .map(|it| it.0.clone())
                .collect(),
            programs,
            version: list.cni_version,
            text,
        })
    }

    /// Returns the reason and message of an Event for each setting of `pod` that has no effect.
    pub(crate) fn warnings(&self, pod: &Pod) -> Vec<(&'static str, String)> {
        let Some(spec) = &pod.spec else { return Vec::new() };
        let is_host_network = spec.host_network == Some(true);
        let lacks = |capability: &str| {
            let cause = format!("no CNI plugin of the node has the capability {capability}");
            (!self.capabilities.contains(capability)).then_some(cause)
        };
        let mut warnings = Vec::new();
        let annotations = pod.metadata.annotations.iter().flat_map(BTreeMap::keys);
        for name in annotations.filter(|name| BANDWIDTH_ANNOTATIONS.contains(&name.as_str())) {
            let in_host = is_host_network.then(|| "the pod is in the host network".to_owned());
            if let Some(cause) = in_host.or_else(|| lacks("bandwidth")) {
                warnings.push(("BandwidthNotLimited", format!("{name} has no effect: {cause}")));
            }
        }
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
        if !is_host_network
            && ports.any(|port| port.host_port.is_some_and(|number| number > 0))
            && let Some(cause) = lacks("portMappings")
        {
            warnings.push(("HostPortNotMapped", format!("hostPort has no effect: {cause}")));
        }
        warnings
    }
}

/// See [`Chain::pod_links`]. Whatever is not known to be safe counts as a bypass.
fn pod_links(first: &Plugin, others: &[Plugin], pod_cidr: Ipv4Net) -> Result<&'static str, String> {
    let bypass = |plugin: &Plugin| {
        Err(format!(
            "traffic of the CNI plugin {:?} may bypass the node's firewall",
            plugin.program
        ))
    };
    let links = match first.program.as_str() {
        "bridge" if first.bridge.as_deref() == Some(BRIDGE) && first.vlan == 0 => BRIDGE,
        "bridge" => return Err(format!("the bridge must be named {BRIDGE} and have no VLAN")),
        "ptp" => PTP_LINKS,
        _ => return bypass(first),
    };
    if let Some(other) = others.iter().find(|it| !ADJUSTING_PLUGINS.contains(&&*it.program)) {
        return bypass(other);
    }
    // Policies identify a pod by one IPv4 address in the pod CIDR of its node.
    let Ipam { program, subnet, ranges } = &first.ipam;
    let subnets = ranges.iter().flatten().filter_map(|range| range.subnet.as_ref()).chain(subnet);
    let is_own = |subnet: &String| subnet.parse::<Ipv4Net>().is_ok_and(|it| pod_cidr.contains(&it));
    let has_one_address = ranges.len() + usize::from(subnet.is_some()) == 1;
    if program.as_deref() != Some("host-local") || !has_one_address || !{ subnets }.all(is_own) {
        return Err("each pod must get one address from host-local, in {{podCIDR}}".to_owned());
    }
    Ok(links)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(template: &str) -> Result<Chain, String> {
        let variables = Variables {
            pod_cidr: "10.244.1.0/24".parse().unwrap(),
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            node_ip: Ipv4Addr::new(192, 168, 0, 1),
            node_interface: None,
            mtu: 1450,
            data_dir: r#"/a"{{b}}"#.into(),
        };
        Chain::parse(template, &variables)
    }

    fn edited(from: &str, to: &str) -> Result<Chain, String> {
        assert!(DEFAULT.contains(from), "{from}");
        parse(&DEFAULT.replacen(from, to, 1))
    }

    #[test]
    fn fills_in_placeholders() {
        let chain = parse(DEFAULT).unwrap();
        let bridge = &serde_json::from_str::<serde_json::Value>(&chain.text).unwrap()["plugins"][0];
        assert_eq!(bridge["mtu"], 1450);
        assert_eq!(bridge["ipam"]["ranges"], json!([[{ "subnet": "10.244.1.0/24" }]]));
        assert_eq!(bridge["ipam"]["dataDir"], r#"/a"{{b}}"#);
        assert!(chain.programs.iter().eq(["bridge", "host-local", "portmap"]));
        let others = edited("{{dataDir}}", "{{ nodeIP }} {{clusterCIDR}} {{serviceCIDR}}").unwrap();
        assert!(others.text.contains("192.168.0.1 10.244.0.0/16 10.96.0.0/16"));
    }

    #[test]
    fn rejects_invalid_lists() {
        for (from, to, cause) in [
            ("{{mtu}}", "{{size}}", "unknown placeholder \"size\""),
            ("{{mtu}}", "{{mtu", "closing }}"),
            ("{{dataDir}}", "{{nodeInterface}}", "nodeInterface has no value"),
            ("{{mtu}},", "{{mtu}}", "line 12"),
            ("\"plugins\"", "\"other\"", "missing field `plugins`"),
            ("\"plugins\"", "\"plugins\": [], \"other\"", "no plugins"),
            ("\"portmap\"", "\"../sh\"", "not a valid name"),
            ("\"tripod\"", "\"\"", "not a valid name"),
        ] {
            let error = edited(from, to).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn policies_need_a_chain_that_is_known_to_pass_the_firewall() {
        let (main, ranges) = ("\"type\": \"bridge\"", r#"[[{ "subnet": "{{podCIDR}}" }]]"#);
        assert_eq!(parse(DEFAULT).unwrap().pod_links, Ok(BRIDGE));
        assert_eq!(edited(main, "\"type\": \"ptp\"").unwrap().pod_links, Ok(PTP_LINKS));
        for (from, to) in [
            (main, "\"type\": \"macvlan\""),
            (main, "\"type\": \"host-device\""),
            (main, "\"type\": \"bridge\", \"vlan\": 7"),
            ("tripod0", "cni0"),
            ("\"portmap\"", "\"macvlan\""),
            ("host-local", "dhcp"),
            ("{{podCIDR}}", "{{clusterCIDR}}"),
            (ranges, r#"[[{ "subnet": "{{podCIDR}}" }], [{ "subnet": "fd00::/64" }]]"#),
            (ranges, r#"[[{ "subnet": "{{podCIDR}}" }]], "subnet": "{{podCIDR}}""#),
        ] {
            assert!(edited(from, to).unwrap().pod_links.is_err(), "{to}");
        }
    }

    #[test]
    fn warns_of_pod_settings_that_no_plugin_implements() {
        let reasons = |chain: &Chain, is_host_network: bool| {
            let container =
                json!({ "name": "a", "ports": [{ "containerPort": 1, "hostPort": 1 }] });
            let pod = json!({
                "metadata": { "annotations": { "kubernetes.io/egress-bandwidth": "1M" } },
                "spec": { "hostNetwork": is_host_network, "containers": [container] },
            });
            let warnings = chain.warnings(&serde_json::from_value(pod).unwrap());
            warnings.into_iter().map(|(reason, _)| reason).collect::<Vec<_>>()
        };
        let full = edited("\"portMappings\"", "\"bandwidth\": true, \"portMappings\"").unwrap();
        let bare = parse(&DEFAULT.replace("true", "false"));
        assert!(reasons(&full, false).is_empty());
        assert_eq!(reasons(&full, true), ["BandwidthNotLimited"]);
        assert_eq!(reasons(&bare.unwrap(), false), ["BandwidthNotLimited", "HostPortNotMapped"]);
    }
}
