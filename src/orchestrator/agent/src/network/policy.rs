//! Enforces NetworkPolicies for the pods of this node, in the table `inet tripod-policy`.
//!
//! Invariants:
//! - no container starts before the rules for its pod's address are in the kernel;
//! - rules are never derived from a cache that has not synced, so a restart opens and closes nothing;
//! - while the cluster has no policy, only policies are watched, and this table is absent.
//!
//! The rules are a pure function, in [`rules`]. They rely on source addresses, which [`sources`] checks.

mod chains;
mod rules;
mod sources;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::{
    core::v1::{Namespace, Pod},
    networking::v1::NetworkPolicy,
};
use kube::{
    api::{ListParams, ObjectMeta, ResourceExt as _},
    runtime::watcher::Config,
};
use nftables::types::NfFamily;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use self::{chains::Chain, sources::SourceFilter};
use super::{
    BRIDGE, DEBOUNCE, NetworkConfig, enable_bridge_netfilter,
    nftables::{Ruleset, Table},
    objects::Reporter,
    resync_timer,
};
use crate::{
    AgentContext, ApiError,
    informer::{Informer, Store, key_of},
    shares::Turns,
};

const TABLE: &str = "tripod-policy";
/// All pods, reduced to their labels, addresses and named ports. A node may not read more.
const PODS_QUERY: &str = "view=network";
/// The pods that have an address. The capacity of the nodes bounds their number, but not that of others.
const PODS_SELECTOR: &str = "status.podIP!=,status.phase!=Succeeded,status.phase!=Failed";
/// How long a container waits for its rules before the start fails and is retried.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a pod keeps its rules after its object is gone. The containers of a force-deleted pod
/// are still running then.
const LINGER: Duration = Duration::from_secs(60);
/// Maximum number of queued container starts. Further ones wait.
const STARTS_MAX: usize = 256;

/// A pod that is about to run a container.
#[derive(Debug)]
pub(super) struct Start {
    pod: Arc<Pod>,
    address: Ipv4Addr,
    done: oneshot::Sender<Result<(), String>>,
}

/// Holds containers back until their pod's policies are in force. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Gate(mpsc::Sender<Start>);

impl Gate {
    /// Returns the gate and the queue for [`run`].
    pub(super) fn new() -> (Self, mpsc::Receiver<Start>) {
        let (sender, receiver) = mpsc::channel(STARTS_MAX);
        (Self(sender), receiver)
    }

    /// Waits until the policies that select `pod` apply to `address`.
    pub(super) async fn pass(
        &self,
        agent: &AgentContext,
        pod: &Pod,
        address: &str,
    ) -> Result<(), String> {
        let address = address.parse().map_err(|_| "the pod has no IPv4 address")?;
        let has_run = pod.status.as_ref().is_some_and(|status| {
            let lists = [&status.init_container_statuses, &status.container_statuses];
            let mut ids = lists.into_iter().flatten().flatten().flat_map(|it| &it.container_id);
            ids.any(|id| !id.is_empty())
        });
        let wait = async {
            // Restarts must not depend on the API server.
            if !has_run {
                catch_up(agent, key_of(pod).0).await?;
            }
            let (done, result) = oneshot::channel();
            let _ = self.0.send(Start { pod: Arc::new(pod.clone()), address, done }).await;
            result.await.map_err(|_| "the agent is stopping")?
        };
        let timed_out = "timed out waiting for policies and pods from the API server";
        timeout(START_TIMEOUT, wait).await.map_err(|_| timed_out)?
    }
}

/// Waits until the cache has the current policies of a namespace. Pods and policies arrive on
/// separate watches, so a pod can overtake a policy that was created before it.
async fn catch_up(agent: &AgentContext, namespace: &str) -> Result<(), String> {
    // A list can be large, and all pods of a namespace may start at once.
    static LISTS: Turns = Turns::new();
    let mut policies = agent.informers.all::<NetworkPolicy>();
    let (api, params) =
        (agent.client.namespaced::<NetworkPolicy>(namespace), ListParams::default());
    loop {
        let _turn = LISTS.wait(namespace).await;
        let listed = api.list_metadata(&params).await;
        let listed = listed.map_err(|error| ApiError::from(error).message)?.items.into_iter();
        let listed: Vec<_> = listed.map(|it| (it.name_any(), revision(&it.metadata))).collect();
        let cached = async {
            while !has_all(&policies.store(), namespace, &listed) {
                policies.changed().await;
            }
        };
        // A listed policy never arrives if it has been deleted since, so list again.
        if timeout(START_TIMEOUT / 10, cached).await.is_ok() {
            return Ok(());
        }
    }
}

/// Returns whether the cache has every `listed` name of a namespace, in that revision or a later one.
fn has_all(
    cache: &Store<NetworkPolicy>,
    namespace: &str,
    listed: &[(String, Option<u64>)],
) -> bool {
    listed.iter().all(|(name, listed)| {
        cache.get(namespace, name).and_then(|cached| revision(&cached.metadata)) >= *listed
    })
}

fn revision(object: &ObjectMeta) -> Option<u64> {
    object.resource_version.as_ref()?.parse().ok()
}

/// The pod that has an address on this node.
#[derive(Debug)]
struct LocalPod {
    pod: Arc<Pod>,
    /// Whether the runtime reported the address. A pod's status can be out of date.
    is_confirmed: bool,
    seen_at: Instant,
}

/// The pods of this node by address.
#[derive(Debug, Default)]
struct LocalPods(BTreeMap<Ipv4Addr, LocalPod>);

impl LocalPods {
    fn confirm(&mut self, address: Ipv4Addr, pod: Arc<Pod>, now: Instant) {
        self.0.insert(address, LocalPod { pod, is_confirmed: true, seen_at: now });
    }

    /// Follows label changes, forgets deleted pods, and adopts those that started earlier. `pods`
    /// are those that have reported an address, and `own` those of this node.
    fn refresh(&mut self, pods: &Store<Pod>, own: &Store<Pod>, node: &str, now: Instant) {
        self.0.retain(|_, local| {
            let (namespace, name) = key_of(&*local.pod);
            let current = pods.get(namespace, name).or_else(|| own.get(namespace, name));
            if let Some(pod) = current.filter(|pod| pod.metadata.uid == local.pod.metadata.uid) {
                if revision(&pod.metadata) >= revision(&local.pod.metadata) {
                    local.pod = Arc::clone(pod);
                }
                local.seen_at = now;
            }
            now.duration_since(local.seen_at) < LINGER
        });
        for pod in pods.iter().filter(|pod| is_on_node(pod, node)) {
            let Some(address) = address_of(pod) else { continue };
            if !self.0.get(&address).is_some_and(|local| local.is_confirmed) {
                let pod = Arc::clone(pod);
                self.0.insert(address, LocalPod { pod, is_confirmed: false, seen_at: now });
            }
        }
    }
}

fn is_on_node(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.node_name.as_deref() == Some(node))
}

/// Returns a pod's own address. A pod that has ended still shows one that another pod may have now.
fn address_of(pod: &Pod) -> Option<Ipv4Addr> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    status.pod_ip.as_ref().filter(|_| !has_ended && spec.host_network != Some(true))?.parse().ok()
}

struct Enforcer<'a> {
    agent: &'a AgentContext,
    config: &'a NetworkConfig,
    policies: Informer<NetworkPolicy>,
    /// What policies select. Watched only while there is a policy.
    selected: Option<(Informer<Pod>, Informer<Namespace>)>,
    local: LocalPods,
    waiting: Vec<Start>,
    table: Table<Chain>,
    sources: SourceFilter,
    reporter: Reporter,
}

/// Removes the tables of an earlier agent.
pub(super) async fn remove_table() {
    SourceFilter::new().remove().await;
    if let Err(error) =
        Table::<Chain>::new(NfFamily::INet, TABLE).apply(Ruleset::default(), false).await
    {
        tracing::warn!(error, "failed to remove the nftables rules for network policies");
    }
}

/// Keeps the table current and answers the [`Gate`]. Never returns.
pub(super) async fn run(
    agent: &AgentContext,
    config: &NetworkConfig,
    starts: &mut mpsc::Receiver<Start>,
) {
    let mut enforcer = Enforcer {
        agent,
        config,
        policies: agent.informers.all(),
        selected: None,
        local: LocalPods::default(),
        waiting: Vec::new(),
        table: Table::new(NfFamily::INet, TABLE),
        sources: SourceFilter::new(),
        reporter: Reporter::default(),
    };
    let mut resync = resync_timer();
    loop {
        let Enforcer { policies, selected, waiting, .. } = &mut enforcer;
        let selected_changed = async {
            let Some((pods, namespaces)) = selected else { return std::future::pending().await };
            tokio::select! {
                () = pods.changed() => {}
                () = namespaces.changed() => {}
            }
        };
        let is_resync = tokio::select! {
            () = policies.changed() => false,
            () = selected_changed => false,
            _ = resync.tick() => true,
            _ = starts.recv_many(waiting, STARTS_MAX) => false,
        };
        if waiting.is_empty() {
            sleep(DEBOUNCE).await;
        }
        enforcer.sync(is_resync).await;
    }
}

impl Enforcer<'_> {
    /// Returns the input for the rules, or `None` until the caches have synced.
    fn snapshot(&mut self) -> Option<rules::Input> {
        let (node, now) = (&self.agent.options.name, Instant::now());
        self.waiting.retain(|start| !start.done.is_closed());
        for start in &self.waiting {
            self.local.confirm(start.address, Arc::clone(&start.pod), now);
        }
        if !self.policies.is_synced() {
            return None;
        }
        let mut input = rules::Input::new(self.config);
        input.policies = self.policies.store().iter().cloned().collect();
        if input.policies.is_empty() {
            self.selected = None;
            self.local.refresh(&Store::default(), &Store::default(), node, now);
            return Some(input);
        }
        let client = &self.agent.client;
        let (pods, namespaces) = self.selected.get_or_insert_with(|| {
            let namespaces = Informer::<Namespace>::watch(client, Default::default());
            let addressed = Config::default().fields(PODS_SELECTOR);
            (Informer::watch(&client.with_watch_query(PODS_QUERY), addressed), namespaces)
        });
        let (pods, namespaces) = (pods.store(), namespaces.store());
        if !pods.is_synced() || !namespaces.is_synced() {
            return None;
        }
        self.local.refresh(&pods, &self.agent.informers.local_pods().store(), node, now);
        let local = self.local.0.iter().map(|(address, local)| (*address, Arc::clone(&local.pod)));
        input.local = local.collect();
        // The status of another node's pod must not give its identity to an address on this node
        // or outside the pod network.
        let (cluster, own) = (self.config.cluster_cidr, self.config.node_cidr);
        let is_remote = |address: &Ipv4Addr| cluster.contains(address) && !own.contains(address);
        let remote = |pod: &Arc<Pod>| Some((address_of(pod).filter(is_remote)?, Arc::clone(pod)));
        input.remote = pods.iter().filter_map(remote).collect();
        input.namespaces = namespaces.iter().cloned().collect();
        Some(input)
    }

    async fn sync(&mut self, is_resync: bool) {
        let mut bound = Ok(BTreeSet::new());
        if is_resync || !self.waiting.is_empty() {
            bound = self.sources.sync(is_resync).await;
        }
        if let Err(error) = &bound {
            tracing::error!(error, "failed to filter source addresses; pods can forge them");
        }
        let Some(input) = self.snapshot() else { return };
        // Any pod that can forge its source could get past the policies of the others.
        let needs_binding = !input.policies.is_empty() && self.config.pod_links == BRIDGE;
        let Ok(plan) = tokio::task::spawn_blocking(move || rules::plan(&input)).await else {
            return tracing::error!("failed to compute the rules for network policies");
        };
        self.reporter.report(self.agent, &plan.problems);
        let mut result = self.table.apply(plan.ruleset, is_resync).await;
        let is_filtered = || ["iptables", "ip6tables"].into_iter().all(enable_bridge_netfilter);
        if !plan.isolated.is_empty() && !is_filtered() {
            result =
                Err("traffic within the node is not filtered: run modprobe br_netfilter".into());
        }
        if let Err(error) = &result {
            tracing::error!(error, "failed to enforce network policies");
        }
        for start in self.waiting.drain(..) {
            let is_isolated = plan.isolated.contains(&start.address);
            let isolated = if is_isolated { result.clone() } else { Ok(()) };
            let bound = if needs_binding { sources::check(&bound, start.address) } else { Ok(()) };
            let _ = start.done.send(isolated.and(bound));
        }
    }
}
