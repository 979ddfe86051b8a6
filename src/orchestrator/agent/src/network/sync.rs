//! Applies Services and Nodes to the kernel: nftables rules, connection tracking and routes.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use k8s_openapi::api::core::v1::Node;
use nftables::types::NfFamily;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{
    DEBOUNCE, Network,
    conntrack::{self, Frontends},
    dns, enable_bridge_netfilter,
    nftables::{Ruleset, Table, allow_forwarding},
    objects::{Catalog, Reporter, list},
    proxy,
    reachability::Prober,
    resync_timer,
    routes::{self, Peer, Router},
    services,
};
use crate::{
    identity,
    informer::{Informer, Store},
};

/// How often to check whether the agent has failed over to another member.
const FAILOVER_INTERVAL: Duration = Duration::from_millis(250);
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// What has been applied.
struct Syncer<'a> {
    network: &'a Network,
    nodes: Informer<Node>,
    services: Table<services::Chain>,
    dns_standby: Table,
    udp: Frontends,
    api_server: Option<SocketAddrV4>,
    /// `None` before the first update.
    peers: Option<Vec<Peer>>,
    router: Router,
    prober: &'a Prober,
    reporter: Reporter,
}

/// Keeps the kernel current. Never returns.
pub(super) async fn run(network: &Network) {
    let prober = Prober::default();
    // Probes go on while large rule sets load.
    tokio::join!(prober.run(), sync(network, &prober));
}

async fn sync(network: &Network, prober: &Prober) {
    let (mut services, mut slices) = (network.services.clone(), network.slices.clone());
    let mut syncer = Syncer {
        network,
        nodes: network.agent.informers.all(),
        services: Table::new(NfFamily::IP, "tripod"),
        // Separate, so that Services work on a kernel without `nft_socket`.
        dns_standby: Table::new(NfFamily::IP, "tripod-dns"),
        udp: Frontends::new(),
        api_server: None,
        peers: None,
        router: Router::default(),
        prober,
        reporter: Reporter::default(),
    };
    let (mut resync, mut failover) = (resync_timer(), interval(FAILOVER_INTERVAL));
    failover.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_resync = tokio::select! {
            () = services.changed() => false,
            () = slices.changed() => false,
            () = syncer.nodes.changed() => false,
            _ = resync.tick() => true,
            () = prober.changed.notified() => false,
            _ = failover.tick() => {
                if syncer.api_server == Some(api_server(network)) {
                    continue;
                }
                false
            }
        };
        sleep(DEBOUNCE).await;
        let members = discover_members(network);
        if services.is_synced() && slices.is_synced() && syncer.nodes.is_synced() {
            syncer.apply(&members, is_resync).await;
        }
    }
}

/// Returns where the `kubernetes` Service leads: to the member that the agent uses, whose health it
/// checks. The kernel forwards to it if it can, so that pods keep their access without the agent.
fn api_server(network: &Network) -> SocketAddrV4 {
    let servers = network.agent.client.config().servers;
    let member = servers.first().and_then(|server| server.parse::<SocketAddrV4>().ok());
    let member =
        member.filter(|member| !member.ip().is_loopback() && !member.ip().is_unspecified());
    member.unwrap_or(SocketAddrV4::new(network.config.dns, proxy::PORT))
}

/// Tells the client about the endpoints of the `kubernetes` Service, and returns the IPv4 ones.
fn discover_members(network: &Network) -> Vec<SocketAddrV4> {
    let mut servers = Vec::new();
    for slice in network.slices.store().of_service("default", "kubernetes") {
        let port = list(&slice.ports).iter().find_map(|port| port.port).unwrap_or(6443);
        let addresses = list(&slice.endpoints).iter().flat_map(|endpoint| &endpoint.addresses);
        servers.extend(addresses.map(|address| format!("{address}:{port}")));
    }
    let agent = &network.agent;
    if agent.client.add_servers(&servers) {
        identity::save_members(&agent.options, &servers, &agent.client.config().servers);
    }
    servers.iter().filter_map(|server| server.parse().ok()).collect()
}

impl Syncer<'_> {
    fn plan(&mut self, members: &[SocketAddrV4]) -> (services::Plan, Vec<Peer>) {
        let Network { agent, config, services, slices, .. } = self.network;
        let (nodes, services, slices) = (self.nodes.store(), services.store(), slices.store());
        let (node_name, no_services) = (&agent.options.name, Store::default());
        let services = if agent.options.proxies_services { &*services } else { &no_services };
        let peers = routes::peers(&nodes, node_name, config);
        let labels = nodes.get("", node_name).and_then(|node| node.metadata.labels.as_ref());
        let plan = services::plan(&services::RulesetInput {
            catalog: Catalog { services, slices: &slices },
            config,
            peers: &peers,
            unreachable: &self.prober.update(&peers),
            node_name,
            zone: labels.and_then(|labels| labels.get(ZONE_LABEL)).map(String::as_str),
            api_server: *self.api_server.insert(api_server(self.network)),
            members,
            has_bridge_netfilter: enable_bridge_netfilter("iptables"),
        });
        (plan, peers)
    }

    async fn apply(&mut self, members: &[SocketAddrV4], is_resync: bool) {
        let Network { agent, config, .. } = self.network;
        let (plan, peers) = self.plan(members);
        self.reporter.report(agent, &plan.problems);
        match self.services.apply(plan.ruleset, is_resync).await {
            Ok(()) => self.delete_stale_flows(plan.udp, agent.address).await,
            Err(error) => tracing::error!(error, "failed to apply nftables rules for services"),
        }
        if !is_resync && self.peers.as_ref() == Some(&peers) {
            return;
        }
        let is_first = self.peers.replace(peers.clone()).is_none();
        let standby = match agent.options.cluster_dns {
            None => dns::standby_rules(config, &peers),
            Some(_) => Ruleset::default(),
        };
        // These rules would get ahead of those with which a third party enforces its policies.
        if config.routes_pods {
            allow_forwarding(config.cluster_cidr).await;
        }
        self.router.apply(peers, config).await;
        if let Err(error) = self.dns_standby.apply(standby, is_resync).await
            && is_first
        {
            tracing::warn!(error, "failed to set up DNS failover; pods lose DNS during restarts");
        }
    }

    /// Ends the UDP flows that the new rules would send elsewhere. The next update retries a failure.
    async fn delete_stale_flows(&mut self, udp: Frontends, node_ip: Ipv4Addr) {
        let changed = conntrack::changed(&self.udp, &udp);
        if changed.is_empty() {
            return;
        }
        let task = tokio::task::spawn_blocking(move || conntrack::delete_stale(&changed, node_ip));
        match task.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => self.udp = udp,
            Err(error) => tracing::warn!(%error, "failed to delete stale UDP conntrack entries"),
        }
    }
}
