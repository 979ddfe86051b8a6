//! The pods' network on this node: a bridge for their addresses, routes to the other nodes' pods, services in one table
//! of nftables, names on the cluster's DNS address.
//!
//! Everything is derived from services, their endpoints and nodes as they are now, and written as a whole: what somebody
//! else has changed is put right at the next look.

mod names;
mod proxy;
mod rules;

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

use crate::{Error, Parts, client::Followed, engine::network_dir, identity, io_error};

/// The bridge of this node's pods.
const BRIDGE: &str = "tripod0";
/// Time between two looks whether everything is still in place.
const LOOK: Duration = Duration::from_secs(15);
/// Changes that come together are written together.
const GATHER: Duration = Duration::from_millis(50);
/// Where the cluster's names are resolved: the tenth address of its services.
const DNS_PLACE: u32 = 10;

/// Where names are looked up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// The cluster's own server.
    pub(crate) server: String,
    /// Its domain.
    pub(crate) domain: String,
    /// `resolv.conf` of this machine.
    pub(crate) outer: String,
}

/// The cluster as the network needs it.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// By namespace and name.
    services: BTreeMap<String, Value>,
    slices: BTreeMap<String, Value>,
    nodes: BTreeMap<String, Value>,
}

impl State {
    fn of(&mut self, kind: usize) -> &mut BTreeMap<String, Value> {
        match kind {
            0 => &mut self.services,
            1 => &mut self.slices,
            _ => &mut self.nodes,
        }
    }

    fn take(&mut self, kind: usize, followed: Followed) {
        let key = |one: &Value| {
            format!("{}/{}", text(one, "metadata.namespace"), text(one, "metadata.name"))
        };
        match followed {
            Followed::All(all) => {
                *self.of(kind) = all.into_iter().map(|one| (key(&one), one)).collect()
            }
            Followed::Changed(one) => drop(self.of(kind).insert(key(&one), one)),
            Followed::Gone(one) => drop(self.of(kind).remove(&key(&one))),
        }
    }
}

/// What does not change while the agent runs.
#[derive(Clone, Debug)]
struct Plan {
    /// Addresses of this node's pods.
    own: String,
    /// Addresses of all pods.
    pods: String,
    /// Addresses of services.
    services: String,
    /// Where names are resolved, and the API is reached from pods.
    dns: Ipv4Addr,
    domain: String,
}

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    parts: Parts,
    state: Arc<RwLock<State>>,
    plan: Arc<Plan>,
}

/// Runs a program of the system; what it says if it fails.
async fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let done = child.wait_with_output().await.map_err(|error| error.to_string())?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(format!(
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&done.stderr).trim()
    ))
}

fn set(path: &str, value: &str) -> bool {
    std::fs::write(path, value).is_ok()
        || std::fs::read_to_string(path).is_ok_and(|known| known.trim() == value)
}

/// The range with so many bits around an address.
fn around(address: Ipv4Addr, bits: u8) -> String {
    Ipv4Net::new_assert(address, bits).trunc().to_string()
}

impl Network {
    /// Prepares this machine: the list of plugins for the engine, forwarding, the DNS address.
    pub(crate) async fn start(parts: &Parts, node: &Value) -> Result<Self, Error> {
        let own = text(node, "spec.podCIDR").to_owned();
        let base: Ipv4Addr = own.parse().map(|cidr: Ipv4Net| cidr.addr()).map_err(|_| {
            Error::Unfit(format!("the node's range of pod addresses, {own:?}, is none"))
        })?;
        // Pods that reach the API server know it by this service.
        let service = parts.client.get("/api/v1/namespaces/default/services/kubernetes").await?;
        let first: Ipv4Addr = text(&service, "spec.clusterIP").parse().map_err(|_| {
            Error::Unfit("the service 'kubernetes' has no address: does a leader run?".to_owned())
        })?;
        let dns = Ipv4Addr::from(u32::from(first) - 1 + DNS_PLACE);
        // Clusters from before do not say it: theirs are so large.
        let whole = |name: &str, part| {
            let said = node["metadata"]["annotations"][name].as_str();
            said.map_or_else(|| around(part, 16), str::to_owned)
        };
        let plan = Plan {
            pods: whole("tripod.io/pod-network", base),
            services: whole("tripod.io/service-network", first),
            own: own.clone(),
            dns,
            domain: "cluster.local".to_owned(),
        };
        refuse_overlap(&plan).await?;
        let is_ours = parts.options.dir.join("containerd.toml").exists();
        let dir = network_dir(&parts.options, is_ours);
        std::fs::create_dir_all(&dir).map_err(io_error(format!("make {}", dir.display())))?;
        let list = json!({
            "cniVersion": "1.0.0", "name": "tripod", "plugins": [
                { "type": "bridge", "bridge": BRIDGE, "isDefaultGateway": true, "ipMasq": false, "hairpinMode": true,
                  "ipam": { "type": "host-local", "ranges": [[{ "subnet": own }]],
                            "dataDir": parts.options.dir.join("addresses").display().to_string() } },
                { "type": "portmap", "capabilities": { "portMappings": true } },
            ],
        });
        let file = dir.join("10-tripod.conflist");
        crate::write_file(&file, list.to_string().as_bytes(), 0o644)
            .map_err(io_error(format!("write {}", file.display())))?;
        if !set("/proc/sys/net/ipv4/ip_forward", "1") {
            return Err(Error::Unfit(
                "this machine may not forward packets: sysctl net.ipv4.ip_forward=1".to_owned(),
            ));
        }
        let _ = run("modprobe", &["br_netfilter"], "").await;
        let network = Self { parts: parts.clone(), state: Arc::default(), plan: Arc::new(plan) };
        let address = format!("{dns}/32");
        run("ip", &["address", "replace", &address, "dev", "lo"], "")
            .await
            .map_err(Error::Unfit)?;
        Ok(network)
    }

    pub(crate) fn range(&self) -> &str {
        &self.plan.own
    }

    /// How the pods of this node look up names.
    pub(crate) fn names(&self) -> Names {
        Names {
            server: self.plan.dns.to_string(),
            domain: self.plan.domain.clone(),
            outer: std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        }
    }

    /// Variables that tell a pod's containers of the services that are there when they start.
    pub(crate) fn variables(&self, pod: &Value) -> Vec<(String, String)> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let namespace = text(pod, "metadata.namespace");
        let links = pod["spec"]["enableServiceLinks"] != false;
        let is_meant = |service: &&Value| {
            let is_api = text(service, "metadata.namespace") == "default"
                && text(service, "metadata.name") == "kubernetes";
            is_api || links && text(service, "metadata.namespace") == namespace
        };
        state.services.values().filter(is_meant).flat_map(variables_of).collect()
    }

    /// Follows the cluster and keeps this machine's network as it should be; never returns.
    pub(crate) async fn run(&self) {
        let client = &self.parts.client;
        let mut follows = [
            client.follow("/api/v1/services"),
            client.follow("/apis/discovery.k8s.io/v1/endpointslices"),
            client.follow("/api/v1/nodes"),
        ];
        let [services, slices, nodes] = &mut follows;
        let (mut written, mut known) = (String::new(), [false; 3]);
        let keep = async {
            let mut due = Instant::now() + LOOK;
            loop {
                let (kind, next) = tokio::select! {
                    next = services.next() => (0, next),
                    next = slices.next() => (1, next),
                    next = nodes.next() => (2, next),
                    () = sleep_until(due) => {
                        if known == [true; 3] {
                            self.apply(&mut written).await;
                        }
                        self.learn_servers();
                        due = Instant::now() + LOOK;
                        continue;
                    }
                };
                known[kind] = true;
                self.state.write().unwrap_or_else(PoisonError::into_inner).take(kind, next);
                self.learn_servers();
                due = due.min(Instant::now() + GATHER);
            }
        };
        tokio::select! {
            () = keep => {}
            () = names::serve(self) => {}
            () = proxy::serve(self) => {}
        }
    }

    /// Other members, by the endpoints of the API's own service.
    fn learn_servers(&self) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let is_api = |slice: &&Value| {
            text(slice, "metadata.namespace") == "default"
                && slice["metadata"]["labels"]["kubernetes.io/service-name"] == "kubernetes"
        };
        let servers = state.slices.values().filter(is_api).flat_map(|slice| {
            let port = items(slice, "ports").find_map(|port| port["port"].as_u64()).unwrap_or(6443);
            let addresses = items(slice, "endpoints")
                .flat_map(|one| items(one, "addresses"))
                .filter_map(Value::as_str);
            addresses.map(move |address| format!("{address}:{port}"))
        });
        let servers: Vec<String> = servers.collect();
        drop(state);
        if self.parts.client.learn_servers(&servers) {
            identity::remember(&self.parts.options, &servers);
        }
    }

    /// Writes rules and routes where they differ from what is there.
    async fn apply(&self, written: &mut String) {
        // Containers on one bridge meet past the machine's own rules, unless this is on.
        let sees_bridge = set("/proc/sys/net/bridge/bridge-nf-call-iptables", "1");
        let (rules, routes) = {
            let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
            let input = rules::Input {
                state: &state,
                plan: &self.plan,
                node: self.parts.address,
                name: &self.parts.options.name,
                sees_bridge,
            };
            (rules::table(&input), rules::routes(&state, &self.parts.options.name, &self.plan))
        };
        let is_there = run("nft", &["list", "chain", "ip", "tripod", "services"], "").await.is_ok();
        if rules != *written || !is_there {
            match run("nft", &["-f", "-"], &rules).await {
                Ok(_) => *written = rules,
                Err(why) => {
                    tracing::error!(why, "the rules for services were not taken");
                    written.clear();
                }
            }
        }
        self.open_forwarding().await;
        let known = run("ip", &["-4", "route", "show"], "").await.unwrap_or_default();
        for (range, via) in routes {
            if !known.contains(&format!("{range} via {via} "))
                && let Err(why) = run("ip", &["route", "replace", &range, "via", &via], "").await
            {
                tracing::warn!(why, "the pods of another node cannot be reached from here");
            }
        }
        if !known.contains("default ") && !known.contains(&self.plan.services) {
            // Without any way out, packets to services are dropped before they are rewritten.
            let _ = run("ip", &["route", "replace", &self.plan.services, "dev", "lo"], "").await;
        }
    }

    /// Docker and others drop what they do not know: pods are let through.
    async fn open_forwarding(&self) {
        let Ok(chain) = run("nft", &["list", "chain", "ip", "filter", "FORWARD"], "").await else {
            return;
        };
        for (side, mark) in [("saddr", "tripod-out"), ("daddr", "tripod-in")] {
            if !chain.contains(mark) {
                let rule = format!(
                    "insert rule ip filter FORWARD ip {side} {} accept comment \"{mark}\"\n",
                    self.plan.pods
                );
                if let Err(why) = run("nft", &["-f", "-"], &rule).await {
                    tracing::warn!(
                        why,
                        "pods may not reach other nodes: the chain FORWARD is closed"
                    );
                }
            }
        }
    }
}

/// The pods' and services' ranges must not be in use on this machine.
async fn refuse_overlap(plan: &Plan) -> Result<(), Error> {
    let known = run("ip", &["-4", "-json", "address", "show"], "").await.map_err(Error::Unfit)?;
    let known: Value = serde_json::from_str(&known).unwrap_or_default();
    let overlaps = |a: &str, b: &str| {
        let (Ok(a), Ok(b)) = (a.parse::<Ipv4Net>(), b.parse::<Ipv4Net>()) else { return false };
        a.contains(&b) || b.contains(&a)
    };
    for link in known.as_array().into_iter().flatten() {
        let name = text(link, "ifname");
        if name == BRIDGE || name == "lo" {
            continue;
        }
        for address in items(link, "addr_info") {
            let range = format!(
                "{}/{}",
                text(address, "local"),
                address["prefixlen"].as_u64().unwrap_or(32)
            );
            for (flag, ours) in
                [("--pod-network", &plan.pods), ("--service-network", &plan.services)]
            {
                if overlaps(&range, ours) {
                    return Err(Error::Unfit(format!(
                        "this machine is in {range} ({name}), which overlaps the cluster's {ours}: start the cluster with another {flag}"
                    )));
                }
            }
        }
    }
    Ok(())
}

/// `WEB_SERVICE_HOST` and its kin, as Docker's links had them.
fn variables_of(service: &Value) -> Vec<(String, String)> {
    let address = text(service, "spec.clusterIP");
    let Some(first) =
        items(service, "spec.ports").next().filter(|_| address != "None" && !address.is_empty())
    else {
        return Vec::new();
    };
    let name = text(service, "metadata.name").to_uppercase().replace('-', "_");
    let number = |port: &Value| port["port"].as_i64().unwrap_or(0);
    let mut all = vec![
        (format!("{name}_SERVICE_HOST"), address.to_owned()),
        (format!("{name}_SERVICE_PORT"), number(first).to_string()),
    ];
    for port in items(service, "spec.ports").filter(|port| !text(port, "name").is_empty()) {
        let of_port = text(port, "name").to_uppercase().replace('-', "_");
        all.push((format!("{name}_SERVICE_PORT_{of_port}"), number(port).to_string()));
    }
    let url = |port: &Value| {
        format!("{}://{address}:{}", text(port, "protocol").to_lowercase(), number(port))
    };
    all.push((format!("{name}_PORT"), url(first)));
    for port in items(service, "spec.ports") {
        let protocol = text(port, "protocol");
        let start = format!("{name}_PORT_{}_{protocol}", number(port));
        all.extend([
            (start.clone(), url(port)),
            (format!("{start}_PROTO"), protocol.to_lowercase()),
            (format!("{start}_PORT"), number(port).to_string()),
            (format!("{start}_ADDR"), address.to_owned()),
        ]);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_told_by_variables() {
        let service = json!({"metadata": {"name": "my-web"}, "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80, "protocol": "TCP", "name": "http"}]}});
        let all = variables_of(&service);
        let value =
            |name: &str| all.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        assert_eq!(value("MY_WEB_SERVICE_HOST"), Some("10.96.0.7"));
        assert_eq!(value("MY_WEB_SERVICE_PORT_HTTP"), Some("80"));
        assert_eq!(value("MY_WEB_PORT_80_TCP"), Some("tcp://10.96.0.7:80"));
        let headless = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None", "ports": [{"port": 1}]}});
        assert!(variables_of(&headless).is_empty());
    }
}
