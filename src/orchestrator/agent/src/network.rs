//! Pod networking on this node: the pod bridge, routes to other nodes' pods, an nftables table for
//! Services, and cluster DNS.
//!
//! The configuration is derived from the current Services, EndpointSlices and Nodes and applied as
//! a whole. A periodic resync repairs external changes.

mod dns;
mod proxy;
mod routes;
mod services;

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    process::Stdio,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt as _,
    process::Command,
    time::{Instant, sleep_until},
};
use tripod_kube_api::meta::{items, text};

use crate::{
    AgentContext, Error, client::WatchEvent, containerd::cni_config_dir, identity, io_error,
};

/// The bridge of this node's pods.
const BRIDGE: &str = "tripod0";
/// Interval between periodic resyncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);
/// Delay that batches bursts of changes into one update.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Offset of the cluster DNS address in the Service CIDR.
const DNS_ADDRESS_OFFSET: u32 = 10;

/// Inputs for a pod's resolver configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct DnsSettings {
    /// The cluster DNS address.
    pub(crate) server: String,
    /// The cluster domain.
    pub(crate) domain: String,
    /// Contents of the host's `resolv.conf`.
    pub(crate) host_resolv_conf: String,
}

/// The cluster objects that determine the network configuration.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// Keyed by `namespace/name`.
    services: BTreeMap<String, Value>,
    slices: BTreeMap<String, Value>,
    nodes: BTreeMap<String, Value>,
}

impl State {
    fn objects_mut(&mut self, kind: usize) -> &mut BTreeMap<String, Value> {
        match kind {
            0 => &mut self.services,
            1 => &mut self.slices,
            _ => &mut self.nodes,
        }
    }

    fn apply_event(&mut self, kind: usize, event: WatchEvent) {
        let key = |object: &Value| {
            format!("{}/{}", text(object, "metadata.namespace"), text(object, "metadata.name"))
        };
        match event {
            WatchEvent::Listed(objects) => {
                *self.objects_mut(kind) =
                    objects.into_iter().map(|object| (key(&object), object)).collect()
            }
            WatchEvent::Changed(object) => {
                drop(self.objects_mut(kind).insert(key(&object), object))
            }
            WatchEvent::Deleted(object) => drop(self.objects_mut(kind).remove(&key(&object))),
        }
    }
}

/// Network settings that are fixed for the agent's lifetime.
#[derive(Clone, Debug)]
struct NetworkConfig {
    /// This node's pod CIDR.
    node_cidr: String,
    /// The cluster-wide pod CIDR.
    cluster_cidr: String,
    /// The range of Service cluster IPs.
    service_cidr: String,
    /// Address of the DNS server and the API server proxy.
    dns: Ipv4Addr,
    domain: String,
    underlay: routes::Underlay,
}

/// Manages this node's pod network. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    agent: AgentContext,
    state: Arc<RwLock<State>>,
    config: Arc<NetworkConfig>,
}

/// Runs a command and returns its stdout, or its stderr on failure.
async fn run_command(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    // Read while writing: a long batch can fill the output pipes before it has been consumed.
    let ((), output) = tokio::join!(feed, child.wait_with_output());
    let output = output.map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!(
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    ))
}

/// Runs `ip -json` and returns the entries that it lists.
async fn ip_json(arguments: &[&str]) -> Result<Vec<Value>, String> {
    let output = run_command("ip", &[&["-json"], arguments].concat(), "").await?;
    serde_json::from_str(&output).map_err(|error| format!("ip {}: {error}", arguments.join(" ")))
}

fn set_sysctl(path: &str, value: &str) -> bool {
    std::fs::write(path, value).is_ok()
        || std::fs::read_to_string(path).is_ok_and(|current| current.trim() == value)
}

/// Returns the CIDR with prefix length `bits` that contains `address`.
fn enclosing_cidr(address: Ipv4Addr, bits: u8) -> String {
    Ipv4Net::new_assert(address, bits).trunc().to_string()
}

impl Network {
    /// Prepares the host: CNI configuration, IP forwarding and the DNS address.
    pub(crate) async fn start(agent: &AgentContext, node: &Value) -> Result<Self, Error> {
        let node_cidr = text(node, "spec.podCIDR").to_owned();
        let base: Ipv4Addr = node_cidr.parse().map(|cidr: Ipv4Net| cidr.addr()).map_err(|_| {
            Error::Preflight(format!("node has an invalid pod CIDR: {node_cidr:?}"))
        })?;
        // The `kubernetes` Service has the first address of the Service CIDR.
        let service = agent.client.get("/api/v1/namespaces/default/services/kubernetes").await?;
        let api_address: Ipv4Addr = text(&service, "spec.clusterIP").parse().map_err(|_| {
            Error::Preflight(
                "service 'kubernetes' has no cluster IP; check that the cluster has a leader"
                    .to_owned(),
            )
        })?;
        let dns = Ipv4Addr::from(u32::from(api_address) - 1 + DNS_ADDRESS_OFFSET);
        // Older clusters lack the annotations and always use a /16.
        let annotated_cidr = |name: &str, fallback_address| {
            let annotation = node["metadata"]["annotations"][name].as_str();
            annotation.map_or_else(|| enclosing_cidr(fallback_address, 16), str::to_owned)
        };
        // With `-4`, the output would lack the link types.
        let links = ip_json(&["address", "show"]).await.map_err(Error::Preflight)?;
        let config = NetworkConfig {
            underlay: routes::Underlay::find(&links, agent.address),
            cluster_cidr: annotated_cidr("tripod.io/pod-network", base),
            service_cidr: annotated_cidr("tripod.io/service-network", api_address),
            node_cidr: node_cidr.clone(),
            dns,
            domain: "cluster.local".to_owned(),
        };
        check_cidr_overlap(&config, &links)?;
        let is_managed = agent.options.dir.join("containerd.toml").exists();
        let dir = cni_config_dir(&agent.options, is_managed);
        std::fs::create_dir_all(&dir).map_err(io_error(format!("create {}", dir.display())))?;
        let conflist = json!({
            "cniVersion": "1.0.0", "name": "tripod", "plugins": [
                { "type": "bridge", "bridge": BRIDGE, "isDefaultGateway": true, "ipMasq": false, "hairpinMode": true,
                  "mtu": config.underlay.pod_mtu(),
                  "ipam": { "type": "host-local", "ranges": [[{ "subnet": node_cidr }]],
                            "dataDir": agent.options.dir.join("addresses").display().to_string() } },
                { "type": "portmap", "capabilities": { "portMappings": true } },
            ],
        });
        let file = dir.join("10-tripod.conflist");
        crate::write_file(&file, conflist.to_string().as_bytes(), 0o644)
            .map_err(io_error(format!("write {}", file.display())))?;
        if !set_sysctl("/proc/sys/net/ipv4/ip_forward", "1") {
            return Err(Error::Preflight(
                "failed to enable IP forwarding: run sysctl net.ipv4.ip_forward=1".to_owned(),
            ));
        }
        let _ = run_command("modprobe", &["br_netfilter"], "").await;
        let network =
            Self { agent: agent.clone(), state: Arc::default(), config: Arc::new(config) };
        let address = format!("{dns}/32");
        run_command("ip", &["address", "replace", &address, "dev", "lo"], "")
            .await
            .map_err(Error::Preflight)?;
        Ok(network)
    }

    pub(crate) fn pod_cidr(&self) -> &str {
        &self.config.node_cidr
    }

    /// Returns the DNS settings for pods on this node.
    pub(crate) fn dns_settings(&self) -> DnsSettings {
        DnsSettings {
            server: self.config.dns.to_string(),
            domain: self.config.domain.clone(),
            host_resolv_conf: std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        }
    }

    /// Returns the environment variables that describe the current Services to a pod.
    pub(crate) fn service_env(&self, pod: &Value) -> Vec<(String, String)> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let namespace = text(pod, "metadata.namespace");
        let links = pod["spec"]["enableServiceLinks"] != false;
        let is_linked = |service: &&Value| {
            let is_api = text(service, "metadata.namespace") == "default"
                && text(service, "metadata.name") == "kubernetes";
            is_api || links && text(service, "metadata.namespace") == namespace
        };
        state.services.values().filter(is_linked).flat_map(service_env_vars).collect()
    }

    /// Watches the cluster and reconciles the host network. Never returns.
    pub(crate) async fn run(&self) {
        let client = &self.agent.client;
        let mut watches = [
            client.watch("/api/v1/services"),
            client.watch("/apis/discovery.k8s.io/v1/endpointslices"),
            client.watch("/api/v1/nodes"),
        ];
        let [services, slices, nodes] = &mut watches;
        let (mut applied_rules, mut synced) = (String::new(), [false; 3]);
        let mut router = routes::Router::default();
        let sync_loop = async {
            let mut next_sync = Instant::now() + RESYNC_INTERVAL;
            loop {
                let (kind, event) = tokio::select! {
                    event = services.next() => (0, event),
                    event = slices.next() => (1, event),
                    event = nodes.next() => (2, event),
                    () = sleep_until(next_sync) => {
                        if synced == [true; 3] {
                            self.apply(&mut applied_rules, &mut router).await;
                        }
                        self.discover_servers();
                        next_sync = Instant::now() + RESYNC_INTERVAL;
                        continue;
                    }
                };
                synced[kind] = true;
                self.state.write().unwrap_or_else(PoisonError::into_inner).apply_event(kind, event);
                self.discover_servers();
                next_sync = next_sync.min(Instant::now() + DEBOUNCE);
            }
        };
        tokio::select! {
            () = sync_loop => {}
            () = dns::serve(self) => {}
            () = proxy::serve(self) => {}
        }
    }

    /// Discovers other members from the endpoints of the `kubernetes` Service.
    fn discover_servers(&self) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let is_api = |slice: &&Value| {
            text(slice, "metadata.namespace") == "default"
                && slice["metadata"]["labels"]["kubernetes.io/service-name"] == "kubernetes"
        };
        let servers = state.slices.values().filter(is_api).flat_map(|slice| {
            let port = items(slice, "ports").find_map(|port| port["port"].as_u64()).unwrap_or(6443);
            let addresses = items(slice, "endpoints")
                .flat_map(|endpoint| items(endpoint, "addresses"))
                .filter_map(Value::as_str);
            addresses.map(move |address| format!("{address}:{port}"))
        });
        let servers: Vec<String> = servers.collect();
        drop(state);
        if self.agent.client.add_servers(&servers) {
            identity::save_members(
                &self.agent.options,
                &servers,
                &self.agent.client.config().servers,
            );
        }
    }

    /// Applies the rules and routes that have changed.
    async fn apply(&self, applied_rules: &mut String, router: &mut routes::Router) {
        // Without this sysctl, bridged traffic bypasses netfilter.
        let has_bridge_netfilter = set_sysctl("/proc/sys/net/bridge/bridge-nf-call-iptables", "1");
        let (rules, peers) = {
            let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
            let peers = routes::peers(&state, &self.agent.options.name, &self.config);
            let input = services::RulesetInput {
                peers: &peers,
                state: &state,
                config: &self.config,
                node_ip: self.agent.address,
                node_name: &self.agent.options.name,
                has_bridge_netfilter,
            };
            (services::render_table(&input), peers)
        };
        let table_exists =
            run_command("nft", &["list", "chain", "ip", "tripod", "services"], "").await.is_ok();
        if rules != *applied_rules || !table_exists {
            match run_command("nft", &["-f", "-"], &rules).await {
                Ok(_) => *applied_rules = rules,
                Err(reason) => {
                    tracing::error!(error = reason, "failed to apply nftables rules for services");
                    applied_rules.clear();
                }
            }
        }
        self.allow_forwarding().await;
        router.apply(peers, &self.config).await;
        let route_table = run_command("ip", &["-4", "route", "show"], "").await.unwrap_or_default();
        if !route_table.contains("default ") && !route_table.contains(&self.config.service_cidr) {
            // Without a route, packets to Services are dropped before DNAT.
            let _ = run_command(
                "ip",
                &["route", "replace", &self.config.service_cidr, "dev", "lo"],
                "",
            )
            .await;
        }
    }

    /// Accepts pod traffic in the FORWARD chain, which Docker and others set to drop by default.
    async fn allow_forwarding(&self) {
        let Ok(chain) = run_command("nft", &["list", "chain", "ip", "filter", "FORWARD"], "").await
        else {
            return;
        };
        for (direction, comment) in [("saddr", "tripod-out"), ("daddr", "tripod-in")] {
            if !chain.contains(comment) {
                let rule = format!(
                    "insert rule ip filter FORWARD ip {direction} {} accept comment \"{comment}\"\n",
                    self.config.cluster_cidr
                );
                if let Err(reason) = run_command("nft", &["-f", "-"], &rule).await {
                    tracing::warn!(
                        error = reason,
                        "failed to allow pod traffic in the FORWARD chain; cross-node \
                         traffic may be dropped"
                    );
                }
            }
        }
    }
}

/// Fails if the pod or Service CIDR overlaps a host network.
fn check_cidr_overlap(config: &NetworkConfig, links: &[Value]) -> Result<(), Error> {
    let overlaps = |a: &str, b: &str| {
        let (Ok(a), Ok(b)) = (a.parse::<Ipv4Net>(), b.parse::<Ipv4Net>()) else { return false };
        a.contains(&b) || b.contains(&a)
    };
    for link in links {
        let name = text(link, "ifname");
        if [BRIDGE, routes::VXLAN_DEVICE, "lo"].contains(&name) {
            continue;
        }
        for address in items(link, "addr_info") {
            let cidr = format!(
                "{}/{}",
                text(address, "local"),
                address["prefixlen"].as_u64().unwrap_or(32)
            );
            for (flag, cluster_cidr) in [
                ("--pod-network", &config.cluster_cidr),
                ("--service-network", &config.service_cidr),
            ] {
                if overlaps(&cidr, cluster_cidr) {
                    return Err(Error::Preflight(format!(
                        "host network {cidr} ({name}) overlaps the cluster range \
                         {cluster_cidr}: start the cluster with a different {flag}"
                    )));
                }
            }
        }
    }
    Ok(())
}

/// Returns `<NAME>_SERVICE_HOST` and the related Docker link variables for a Service.
fn service_env_vars(service: &Value) -> Vec<(String, String)> {
    let address = text(service, "spec.clusterIP");
    let Some(first) =
        items(service, "spec.ports").next().filter(|_| address != "None" && !address.is_empty())
    else {
        return Vec::new();
    };
    let name = text(service, "metadata.name").to_uppercase().replace('-', "_");
    let number = |port: &Value| port["port"].as_i64().unwrap_or(0);
    let mut variables = vec![
        (format!("{name}_SERVICE_HOST"), address.to_owned()),
        (format!("{name}_SERVICE_PORT"), number(first).to_string()),
    ];
    for port in items(service, "spec.ports").filter(|port| !text(port, "name").is_empty()) {
        let port_name = text(port, "name").to_uppercase().replace('-', "_");
        variables.push((format!("{name}_SERVICE_PORT_{port_name}"), number(port).to_string()));
    }
    let url = |port: &Value| {
        format!("{}://{address}:{}", text(port, "protocol").to_lowercase(), number(port))
    };
    variables.push((format!("{name}_PORT"), url(first)));
    for port in items(service, "spec.ports") {
        let protocol = text(port, "protocol");
        let prefix = format!("{name}_PORT_{}_{protocol}", number(port));
        variables.extend([
            (prefix.clone(), url(port)),
            (format!("{prefix}_PROTO"), protocol.to_lowercase()),
            (format!("{prefix}_PORT"), number(port).to_string()),
            (format!("{prefix}_ADDR"), address.to_owned()),
        ]);
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings of a node at 192.168.0.1/24.
    pub(super) fn config() -> NetworkConfig {
        let addresses = json!([{ "local": "192.168.0.1", "prefixlen": 24 }]);
        let link = json!({ "link_type": "ether", "mtu": 1500, "addr_info": addresses });
        NetworkConfig {
            node_cidr: "10.244.1.0/24".into(),
            cluster_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            dns: Ipv4Addr::new(10, 96, 0, 10),
            domain: "cluster.local".into(),
            underlay: routes::Underlay::find(&[link], Ipv4Addr::new(192, 168, 0, 1)),
        }
    }

    #[test]
    fn builds_service_env_vars() {
        let service = json!({"metadata": {"name": "my-web"}, "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80, "protocol": "TCP", "name": "http"}]}});
        let variables = service_env_vars(&service);
        let value = |name: &str| {
            variables.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
        };
        assert_eq!(value("MY_WEB_SERVICE_HOST"), Some("10.96.0.7"));
        assert_eq!(value("MY_WEB_SERVICE_PORT_HTTP"), Some("80"));
        assert_eq!(value("MY_WEB_PORT_80_TCP"), Some("tcp://10.96.0.7:80"));
        let headless = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None", "ports": [{"port": 1}]}});
        assert!(service_env_vars(&headless).is_empty());
    }
}
