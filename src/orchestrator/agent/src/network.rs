//! Pod networking on this node: the pod bridge, routes to other nodes' pods, Services,
//! NetworkPolicies and cluster DNS.
//!
//! The desired state is derived from the current objects, and the difference is applied. A periodic
//! resync repairs external changes. Routes and rules stay in the kernel while the agent is stopped.

mod conntrack;
mod dns;
mod load_balancer;
mod netlink;
mod nfnetlink;
mod nftables;
mod objects;
mod policy;
mod proxy;
mod reachability;
mod routes;
mod services;
mod slots;
mod standby;
mod sync;

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use ipnet::Ipv4Net;
use k8s_openapi::api::{
    core::v1::{Node, Pod, Service, ServicePort},
    discovery::v1::EndpointSlice,
};
use tokio::{
    process::Command,
    sync::{Mutex, mpsc},
    time::{Interval, MissedTickBehavior},
};

use self::objects::list;
pub use self::standby::{DNS_STANDBY_COMMAND, run_dns_standby};
use crate::{
    AgentContext, Cni, Error, Options,
    cni::{self, BRIDGE, Chain},
    containerd,
    cri::proto,
    identity::retry_transient,
    informer::{Informer, key_of},
    node::pod_cidr_of,
};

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

/// Returns the host's resolver configuration for pods. They cannot reach the stub of
/// systemd-resolved, so they get the servers behind it.
fn host_resolv_conf(read: impl Fn(&str) -> Option<String>) -> String {
    let config = read("/etc/resolv.conf").unwrap_or_default();
    let is_stub = |line: &str| line.split_whitespace().eq(["nameserver", "127.0.0.53"]);
    let upstream = config.lines().any(is_stub).then(|| read("/run/systemd/resolve/resolv.conf"));
    upstream.flatten().unwrap_or(config)
}

/// Network settings that are fixed for the agent's lifetime.
#[derive(Clone, Debug)]
struct NetworkConfig {
    /// This node's pod CIDR.
    node_cidr: Ipv4Net,
    /// The cluster-wide pod CIDR.
    cluster_cidr: Ipv4Net,
    /// The range of Service cluster IPs.
    service_cidr: Ipv4Net,
    /// Address of the DNS server and the API server proxy.
    dns: Ipv4Addr,
    domain: String,
    underlay: routes::Underlay,
    /// The name or pattern of the interfaces behind which this node's pods are.
    pod_links: &'static str,
    /// Whether the agent routes and masquerades pod traffic, rather than a third party.
    routes_pods: bool,
}

impl NetworkConfig {
    /// Derives the settings from the Node, the `kubernetes` Service and the host's links.
    async fn read(
        agent: &AgentContext,
        node: &Node,
        links: &[netlink::Link],
    ) -> Result<Self, Error> {
        let pod_cidr = pod_cidr_of(node);
        let node_cidr = pod_cidr
            .parse()
            .map(|cidr: Ipv4Net| cidr.trunc())
            .map_err(|_| Error::Preflight(format!("node has an invalid pod CIDR: {pod_cidr:?}")))?;
        // The `kubernetes` Service has the first address of the Service CIDR.
        let services = agent.client.namespaced::<Service>("default");
        let service = retry_transient(|| services.get("kubernetes")).await?;
        let api_address = service.spec.and_then(|spec| spec.cluster_ip?.parse().ok());
        let api_address: Ipv4Addr = api_address.ok_or_else(|| {
            Error::Preflight(
                "service 'kubernetes' has no cluster IP; check that the cluster has a leader"
                    .to_owned(),
            )
        })?;
        // Older clusters lack the annotations and always use a /16.
        let annotated_cidr = |name: &str, fallback_address| {
            let annotation = node.metadata.annotations.as_ref().and_then(|all| all.get(name));
            let cidr = annotation.and_then(|cidr| cidr.parse().ok());
            cidr.unwrap_or(Ipv4Net::new_assert(fallback_address, 16)).trunc()
        };
        Ok(Self {
            underlay: routes::Underlay::find(links, agent.address),
            cluster_cidr: annotated_cidr("tripod.io/pod-network", node_cidr.addr()),
            service_cidr: annotated_cidr("tripod.io/service-network", api_address),
            node_cidr,
            dns: Ipv4Addr::from(u32::from(api_address) - 1 + DNS_ADDRESS_OFFSET),
            domain: "cluster.local".to_owned(),
            pod_links: BRIDGE,
            routes_pods: agent.options.cni != Cni::ThirdParty,
        })
    }

    fn cni_variables(&self, agent: &AgentContext, links: &[netlink::Link]) -> cni::Variables {
        let is_own = |address: &netlink::Address| address.cidr.addr() == agent.address;
        let link = links.iter().find(|link| link.addresses.iter().any(is_own));
        cni::Variables {
            pod_cidr: self.node_cidr,
            cluster_cidr: self.cluster_cidr,
            service_cidr: self.service_cidr,
            node_ip: agent.address,
            node_interface: link.map(|link| link.name.clone()),
            mtu: self.underlay.pod_mtu(),
            data_dir: agent.options.dir.join("addresses"),
        }
    }
}

/// Manages this node's pod network. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    agent: AgentContext,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    config: Arc<NetworkConfig>,
    /// The node's pod CIDR as its Node object spells it.
    pod_cidr: Arc<str>,
    /// `None` if a third party provides the pod network.
    chain: Option<Arc<Chain>>,
    cni_dirs: Arc<cni::Dirs>,
    gate: policy::Gate,
    /// The other end of `gate`, which [`Self::run`] locks.
    starts: Arc<Mutex<mpsc::Receiver<policy::Start>>>,
}

fn set_sysctl(path: &str, value: &str) -> bool {
    std::fs::write(path, value).is_ok()
        || std::fs::read_to_string(path).is_ok_and(|current| current.trim() == value)
}

/// Makes netfilter see bridged traffic of one family, `iptables` or `ip6tables`. Returns whether it
/// does.
fn enable_bridge_netfilter(family: &str) -> bool {
    set_sysctl(&format!("/proc/sys/net/bridge/bridge-nf-call-{family}"), "1")
}

/// Returns a timer that ticks at once, and then whenever a resync is due.
fn resync_timer() -> Interval {
    let mut timer = tokio::time::interval(RESYNC_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

impl Network {
    /// Prepares the host: CNI configuration, IP forwarding and the DNS address.
    pub(crate) async fn start(agent: &AgentContext, node: &Node) -> Result<Self, Error> {
        let options = &*agent.options;
        let links = netlink::links().await.map_err(Error::Preflight)?;
        let mut config = Box::pin(NetworkConfig::read(agent, node, &links)).await?;
        check_cidr_overlap(&config, &links, |cidr| {
            is_cluster_address(&config, options, agent.address, cidr)
        })?;
        let is_managed = containerd::is_managed(options);
        let dirs = cni::Dirs::of_runtime(options, &agent.runtime, is_managed).await?;
        let chain = cni::load(options, &dirs, &config.cni_variables(agent, &links)).await?;
        if let Some(Chain { pod_links: Ok(links), .. }) = chain {
            config.pod_links = links;
        }
        cni::install(chain.as_ref(), &dirs)?;
        if !set_sysctl("/proc/sys/net/ipv4/ip_forward", "1") {
            return Err(Error::Preflight(
                "failed to enable IP forwarding: run sysctl net.ipv4.ip_forward=1".to_owned(),
            ));
        }
        // The module may be built in. A policy that needs it reports its absence.
        let _ = Command::new("modprobe").arg("br_netfilter").output().await;
        let dns = Ipv4Net::from(config.dns).into();
        let added = netlink::replace_address(netlink::LOOPBACK_INDEX, &dns).await;
        added.map_err(Error::Preflight)?;
        let (gate, starts) = policy::Gate::new();
        Ok(Self {
            agent: agent.clone(),
            services: agent.informers.all(),
            slices: agent.informers.all(),
            config: Arc::new(config),
            pod_cidr: pod_cidr_of(node).into(),
            chain: chain.map(Arc::new),
            cni_dirs: Arc::new(dirs),
            gate,
            starts: Arc::new(Mutex::new(starts)),
        })
    }

    pub(crate) fn pod_cidr(&self) -> &str {
        &self.pod_cidr
    }

    /// Returns the DNS settings for pods on this node.
    pub(crate) fn dns_settings(&self) -> DnsSettings {
        DnsSettings {
            server: self.agent.options.cluster_dns.unwrap_or(self.config.dns).to_string(),
            domain: self.config.domain.clone(),
            host_resolv_conf: host_resolv_conf(|path| std::fs::read_to_string(path).ok()),
        }
    }

    /// Returns the environment variables that describe the current Services to a pod.
    pub(crate) fn service_env(&self, pod: &Pod) -> Vec<(String, String)> {
        let services = self.services.store();
        let namespace = key_of(pod).0;
        let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links) != Some(false);
        let linked = services.in_namespace(namespace).filter(|_| links);
        let api =
            services.get("default", "kubernetes").filter(|_| !links || namespace != "default");
        let variables = api.into_iter().chain(linked).flat_map(|service| service_env_vars(service));
        // Linux starts no program with over 6 MiB of them, so the container fails without the rest too.
        let mut bytes = 0;
        let fits = |(name, value): &(String, String)| {
            bytes += name.len() + value.len();
            bytes <= 8 << 20
        };
        variables.take_while(fits).collect()
    }

    /// Checks that a pod's sandbox can be created, and records a warning Event for each of its
    /// network settings that has no effect on this node.
    ///
    /// # Errors
    /// Fails if the runtime has no network, or would use one that escapes the NetworkPolicies.
    pub(crate) async fn check_sandbox(&self, pod: &Pod) -> Result<(), String> {
        if pod.spec.as_ref().is_none_or(|spec| spec.host_network != Some(true)) {
            if self.agent.options.enforces_network_policy {
                self.cni_dirs.check_precedence()?;
            }
            // A runtime that does not respond fails the sandbox with an error of its own.
            let response = self.agent.runtime.status(proto::StatusRequest::default()).await.ok();
            let mut conditions =
                response.into_iter().flat_map(|it| it.status).flat_map(|it| it.conditions);
            if let Some(network) = conditions.find(|it| it.r#type == "NetworkReady" && !it.status) {
                return Err(format!("network is not ready: {}", network.message));
            }
        }
        for (reason, message) in self.chain.iter().flat_map(|chain| chain.warnings(pod)) {
            self.agent.record_event(pod, true, reason, &message);
        }
        Ok(())
    }

    /// Waits until the NetworkPolicies that select a pod are in force for its sandbox's `address`.
    /// Must be called before each of its containers starts.
    ///
    /// # Errors
    /// Fails if the policies cannot be read or applied. The container must not start then.
    pub(crate) async fn enforce_policies(&self, pod: &Pod, address: &str) -> Result<(), String> {
        if !self.agent.options.enforces_network_policy
            || pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
        {
            return Ok(());
        }
        let passed = self.gate.pass(&self.agent, pod, address).await;
        passed.map_err(|cause| format!("failed to enforce NetworkPolicies: {cause}"))
    }

    /// Watches the cluster and reconciles the host network. Never returns.
    pub(crate) async fn run(&self) {
        let options = &self.agent.options;
        let policies = async {
            if options.enforces_network_policy {
                policy::run(&self.agent, &self.config, &mut *self.starts.lock().await).await;
            } else {
                policy::remove_table().await;
            }
        };
        let dns = async {
            if options.cluster_dns.is_some() {
                return standby::supervise(self).await;
            }
            let resolver = dns::Resolver {
                services: self.services.clone(),
                slices: self.slices.clone(),
                address: self.config.dns,
                domain: self.config.domain.clone(),
            };
            // Until the sockets are bound, other nodes or the standby process answer.
            let (resolver, sockets) = (resolver.synced().await, dns::bind(self.config.dns).await);
            tokio::join!(dns::serve(resolver, sockets), standby::supervise(self));
        };
        let proxy = proxy::serve(&self.agent.client, self.config.dns);
        let balancer = Box::pin(async {
            tokio::join!(load_balancer::run(self), load_balancer::health::run(self));
        });
        tokio::join!(Box::pin(sync::run(self)), Box::pin(policies), Box::pin(dns), proxy, balancer);
    }
}

/// Returns whether an address on the host may have been added by the CNI plugins or the Service
/// proxy that the operator has chosen.
fn is_cluster_address(
    config: &NetworkConfig,
    options: &Options,
    node_ip: Ipv4Addr,
    cidr: Ipv4Net,
) -> bool {
    let is_gateway = options.cni != Cni::BuiltIn && config.cluster_cidr.contains(&cidr);
    let is_service = !options.proxies_services && config.service_cidr.contains(&cidr);
    cidr.addr() != node_ip && (is_gateway || is_service)
}

/// Fails if the pod or Service CIDR overlaps a host network that is not exempt.
fn check_cidr_overlap(
    config: &NetworkConfig,
    links: &[netlink::Link],
    is_exempt: impl Fn(Ipv4Net) -> bool,
) -> Result<(), Error> {
    for netlink::Link { name, addresses, .. } in links {
        if [BRIDGE, routes::VXLAN_DEVICE, "lo"].contains(&name.as_str()) {
            continue;
        }
        for cidr in addresses.iter().map(|address| address.cidr).filter(|cidr| !is_exempt(*cidr)) {
            for (flag, cluster_cidr) in [
                ("--pod-network", &config.cluster_cidr),
                ("--service-network", &config.service_cidr),
            ] {
                if cidr.contains(cluster_cidr) || cluster_cidr.contains(&cidr) {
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
fn service_env_vars(service: &Service) -> Vec<(String, String)> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let (address, ports) = (spec.cluster_ip.as_deref().unwrap_or_default(), list(&spec.ports));
    let Some(first) = ports.first().filter(|_| address != "None" && !address.is_empty()) else {
        return Vec::new();
    };
    let name = key_of(service).1.to_uppercase().replace('-', "_");
    let mut variables = vec![
        (format!("{name}_SERVICE_HOST"), address.to_owned()),
        (format!("{name}_SERVICE_PORT"), first.port.to_string()),
    ];
    for port in ports {
        if let Some(port_name) = port.name.as_ref().filter(|name| !name.is_empty()) {
            let port_name = port_name.to_uppercase().replace('-', "_");
            variables.push((format!("{name}_SERVICE_PORT_{port_name}"), port.port.to_string()));
        }
    }
    let protocol = |port: &ServicePort| port.protocol.as_deref().unwrap_or("TCP").to_owned();
    let url =
        |port: &ServicePort| format!("{}://{address}:{}", protocol(port).to_lowercase(), port.port);
    variables.push((format!("{name}_PORT"), url(first)));
    for port in ports {
        let protocol = protocol(port);
        let prefix = format!("{name}_PORT_{}_{protocol}", port.port);
        variables.extend([
            (prefix.clone(), url(port)),
            (format!("{prefix}_PROTO"), protocol.to_lowercase()),
            (format!("{prefix}_PORT"), port.port.to_string()),
            (format!("{prefix}_ADDR"), address.to_owned()),
        ]);
    }
    variables
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the settings of a node at 192.168.0.1/24.
    pub(super) fn config() -> NetworkConfig {
        let link = netlink::tests::ethernet("eth0", "192.168.0.1/24");
        NetworkConfig {
            node_cidr: "10.244.1.0/24".parse().unwrap(),
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            dns: Ipv4Addr::new(10, 96, 0, 10),
            domain: "cluster.local".into(),
            underlay: routes::Underlay::find(&[link], Ipv4Addr::new(192, 168, 0, 1)),
            pod_links: BRIDGE,
            routes_pods: true,
        }
    }

    #[test]
    fn builds_service_env_vars() {
        let service = json!({"metadata": {"name": "my-web"}, "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80, "protocol": "TCP", "name": "http"}]}});
        let variables = service_env_vars(&serde_json::from_value(service).unwrap());
        let value = |name: &str| {
            variables.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
        };
        assert_eq!(value("MY_WEB_SERVICE_HOST"), Some("10.96.0.7"));
        assert_eq!(value("MY_WEB_SERVICE_PORT_HTTP"), Some("80"));
        assert_eq!(value("MY_WEB_PORT_80_TCP"), Some("tcp://10.96.0.7:80"));
        let headless = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None", "ports": [{"port": 1}]}});
        assert!(service_env_vars(&serde_json::from_value(headless).unwrap()).is_empty());
    }

    #[test]
    fn pods_get_the_servers_behind_systemd_resolved() {
        for (host, expected) in
            [("nameserver 127.0.0.53", "behind"), ("nameserver 9.9.9.9", "nameserver 9.9.9.9")]
        {
            let read = |path: &str| {
                Some(if path == "/etc/resolv.conf" { host } else { "behind" }.to_owned())
            };
            assert_eq!(host_resolv_conf(read), expected);
        }
    }
}
