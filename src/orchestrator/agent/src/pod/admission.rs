//! Node admission: whether this node runs a pod that is bound to it. A pod created with `nodeName`
//! has not been through the scheduler.
//!
//! Invariants:
//! - a pod that has a `startTime` is never checked again, so an agent restart rejects nothing;
//! - pods are checked one at a time as they arrive, so the earlier of two gets the last of a resource.
//!
//! The reasons are the kubelet's. Taints are left to the control plane.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, PoisonError},
};

use k8s_openapi::api::core::v1::{
    Container, Node, NodeSelector, NodeSelectorRequirement, Pod, Toleration,
};
use tokio::sync::{mpsc, oneshot, watch};
use tripod_kube_api::{quantity::Quantity, selector::parse_expression};

use super::{
    config::{self, effective},
    object::{
        CRITICAL_PRIORITY, ContainerExt as _, EVICTED, PodExt as _, any_container, items, text,
        totals,
    },
};
use crate::{AgentContext, RETRY_INTERVAL};

/// Sysctls that cannot affect other pods.
/// Source: <https://kubernetes.io/docs/tasks/administer-cluster/sysctl-cluster/>.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];
/// Prefixes of the sysctls that belong to the IPC namespace.
const IPC_SYSCTLS: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

/// The latest version of a pod, or `None` once it is deleted.
pub(crate) type DesiredPod = watch::Receiver<Option<Arc<Pod>>>;

/// The pending outcome of a pod's admission.
pub(crate) type Decision = oneshot::Receiver<Result<(), Rejection>>;
type Request = (DesiredPod, oneshot::Sender<Result<(), Rejection>>);

/// Why a pod is not admitted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(super) reason: String,
    pub(super) message: String,
}

fn reject(reason: &str, message: &str) -> Result<(), Rejection> {
    Err(Rejection { reason: reason.to_owned(), message: message.to_owned() })
}

/// What admission knows about this node.
struct Host<'a> {
    node: &'a Node,
    /// The types of the pressure conditions that are true.
    pressure: &'a BTreeSet<&'static str>,
    has_app_armor: bool,
    /// Names, or prefixes followed by `*`.
    allowed_unsafe_sysctls: &'a [String],
}

/// Returns whether the kernel enforces AppArmor profiles.
fn has_app_armor() -> bool {
    std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|it| it.starts_with(b"Y"))
}

/// Returns whether a pod still needs its resources. One that is about to free them must not make
/// its successor fail.
pub(super) fn is_active(pod: &Pod) -> bool {
    !pod.has_terminal_phase() && !pod.is_terminating()
}

/// The task that admits new pods. It ends after this handle and the pending decisions are dropped.
pub(crate) struct Admission {
    admitted: AdmittedPods,
    /// Gets one request from each worker, and is drained before each read of the Node.
    queue: mpsc::UnboundedSender<Request>,
}

impl Admission {
    pub(crate) fn start(agent: AgentContext) -> Self {
        let (admitted, (queue, requests)) = (AdmittedPods::default(), mpsc::unbounded_channel());
        tokio::spawn(decide(agent, admitted.clone(), requests));
        Self { admitted, queue }
    }

    /// Queues a pod, unless it has been admitted before or will never run.
    pub(crate) fn request(&self, desired: &DesiredPod) -> Option<Decision> {
        if self.admitted.adopt(desired) || !desired.borrow().as_deref().is_some_and(is_active) {
            return None;
        }
        let (reply, decision) = oneshot::channel();
        let _ = self.queue.send((desired.clone(), reply));
        Some(decision)
    }
}

async fn decide(
    agent: AgentContext,
    admitted: AdmittedPods,
    mut requests: mpsc::UnboundedReceiver<Request>,
) {
    let mut waiting = Vec::new();
    while !waiting.is_empty() || requests.recv_many(&mut waiting, 1).await > 0 {
        waiting.extend(std::iter::from_fn(|| requests.try_recv().ok()));
        // A Node that was read before a pod arrived could lack the label for which it was chosen.
        let Ok(node) = agent.client.api::<Node>().get(&agent.options.name).await else {
            waiting.retain(|(_, reply)| !reply.is_closed());
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        let pressure = agent.evictions.pressure().borrow().clone();
        let host = Host {
            node: &node,
            pressure: &pressure,
            has_app_armor: has_app_armor(),
            allowed_unsafe_sysctls: &agent.options.allowed_unsafe_sysctls,
        };
        for (desired, reply) in std::mem::take(&mut waiting) {
            let Some(pod) = desired.borrow().clone() else { continue };
            // One pod must not end the admission of all others.
            let outcome = catch_unwind(AssertUnwindSafe(|| admitted.admit(&pod, &desired, &host)));
            let _ = reply.send(outcome.unwrap_or_else(|_| {
                reject("UnexpectedAdmissionError", "the agent failed to check it; see its log")
            }));
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// The admitted pods of this node, by UID. Cheap to clone.
#[derive(Clone, Default)]
struct AdmittedPods(Arc<Mutex<BTreeMap<String, DesiredPod>>>);

impl AdmittedPods {
    /// Records the pod as admitted if it has been started before, and returns whether it has.
    fn adopt(&self, desired: &DesiredPod) -> bool {
        let pod = desired.borrow().clone();
        let Some(pod) = pod.filter(|pod| pod.status().start_time.is_some()) else {
            return false;
        };
        let mut pods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pods.insert(pod.uid().to_owned(), desired.clone());
        true
    }

    /// Checks a new pod against the admitted ones, and records it if it passes.
    fn admit(&self, pod: &Pod, desired: &DesiredPod, host: &Host<'_>) -> Result<(), Rejection> {
        let mut pods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut active = Vec::new();
        pods.retain(|_, other| {
            let other = other.borrow().clone().filter(|other| is_active(other));
            other.map(|other| active.push(other)).is_some()
        });
        check(pod, &active, host)?;
        pods.insert(pod.uid().to_owned(), desired.clone());
        Ok(())
    }
}

fn check(pod: &Pod, active: &[Arc<Pod>], host: &Host<'_>) -> Result<(), Rejection> {
    // Pod Security exempts Windows pods from checks that matter on Linux.
    if pod.spec().os.as_ref().is_some_and(|os| !["", "linux"].contains(&&*os.name)) {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return reject("PodOSNotSupported", message);
    }
    check_pressure(pod, host.pressure)?;
    check_sysctls(pod, host.allowed_unsafe_sysctls)?;
    let is_confined = |container: &Container| {
        let profile = effective!(pod, container, app_armor_profile);
        profile.is_some_and(|profile| !["", "Unconfined"].contains(&&*profile.type_))
    };
    if !host.has_app_armor && any_container(pod, is_confined) {
        return reject("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host");
    }
    check_resources(pod, active, host.node)?;
    if !selects_node(pod, host.node) {
        let message =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return reject("NodeAffinity", message);
    }
    if has_port_conflict(pod, active) {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the \
                       requested pod ports";
        return reject("NodePorts", message);
    }
    Ok(())
}

/// Under pressure, admits only critical pods. If only memory is low, also admits those that request
/// resources or tolerate the condition's taint.
fn check_pressure(pod: &Pod, pressure: &BTreeSet<&str>) -> Result<(), Rejection> {
    let tolerates = |it: &Toleration| {
        ["", "NoSchedule"].contains(&text(&it.effect))
            && ["", "node.kubernetes.io/memory-pressure"].contains(&text(&it.key))
            && (text(&it.operator) == "Exists" || text(&it.value).is_empty())
    };
    let withstands = |condition: &&str| {
        *condition == "MemoryPressure"
            && (text(&pod.status().qos_class) != "BestEffort"
                || items(&pod.spec().tolerations).iter().any(tolerates))
    };
    if pod.spec().priority >= Some(CRITICAL_PRIORITY) || pressure.iter().all(withstands) {
        return Ok(());
    }
    let conditions = pressure.iter().copied().collect::<Vec<_>>().join(" ");
    reject(EVICTED, &format!("The node had condition: [{conditions}]. "))
}

fn check_sysctls(pod: &Pod, allowed_unsafe: &[String]) -> Result<(), Rejection> {
    for sysctl in items(&pod.security().sysctls) {
        let name = config::sysctl_name(&sysctl.name);
        let matches = |pattern: &String| {
            pattern.strip_suffix('*').map_or(*pattern == name, |prefix| name.starts_with(prefix))
        };
        let is_ipc = IPC_SYSCTLS.iter().any(|prefix| name.starts_with(prefix));
        let is_net = name.starts_with("net.");
        let is_allowed = SAFE_SYSCTLS.contains(&&*name) || allowed_unsafe.iter().any(matches);
        let problem = if !is_allowed || !(is_ipc || is_net) {
            "not allowlisted"
        } else if is_net && pod.is_host_network() {
            "not allowed with host net enabled"
        } else if is_ipc && pod.spec().host_ipc == Some(true) {
            "not allowed with host ipc enabled"
        } else {
            continue;
        };
        return reject("SysctlForbidden", &format!("forbidden sysctl: {name:?} {problem}"));
    }
    Ok(())
}

/// Returns a pod's requests, including its one pod slot: CPU in millicores, the rest in units.
fn requests(pod: &Pod) -> BTreeMap<String, i64> {
    let amounts = totals(pod, "requests").into_iter().map(|(name, total)| {
        let amount = amount(&name, total);
        (name, amount)
    });
    amounts.chain([("pods".to_owned(), 1)]).collect()
}

fn amount(resource: &str, quantity: Quantity) -> i64 {
    if resource == "cpu" { quantity.milli() } else { quantity.value() }
}

fn check_resources(pod: &Pod, active: &[Arc<Pod>], node: &Node) -> Result<(), Rejection> {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    let others: Vec<_> = active.iter().map(|other| requests(other)).collect();
    for (name, requested) in requests(pod) {
        let capacity = match allocatable.and_then(|all| Quantity::parse(&all.get(&name)?.0)) {
            Some(quantity) => amount(&name, quantity),
            // An extended resource that the node does not list is managed by the cluster.
            None if name.contains('/') => continue,
            None => 0,
        };
        let used = others.iter().filter_map(|other| other.get(&name).copied());
        let used = used.fold(0, i64::saturating_add);
        if requested > 0 && requested > capacity.saturating_sub(used) {
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, \
                 capacity: {capacity}"
            );
            return reject(&format!("OutOf{name}"), &message);
        }
    }
    Ok(())
}

fn selects_node(pod: &Pod, node: &Node) -> bool {
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    let affinity = pod.spec().affinity.as_ref().and_then(|it| it.node_affinity.as_ref());
    let required =
        affinity.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
    pod.spec().node_selector.iter().flatten().all(|(key, value)| label(key) == Some(value))
        && required.is_none_or(|selector| matches_node(selector, node))
}

/// Returns whether a node satisfies all requirements of one of the selector's terms.
pub(super) fn matches_node(selector: &NodeSelector, node: &Node) -> bool {
    let holds = |expression: &NodeSelectorRequirement, value: Option<&String>| {
        let requirement =
            serde_json::to_value(expression).ok().and_then(|it| parse_expression(&it));
        requirement.is_some_and(|requirement| requirement.allows(value.map(String::as_str)))
    };
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    selector.node_selector_terms.iter().any(|term| {
        let labels = term.match_expressions.iter().flatten().map(|it| holds(it, label(&it.key)));
        let names =
            term.match_fields.iter().flatten().map(|it| holds(it, node.metadata.name.as_ref()));
        // An empty term matches no node.
        labels.chain(names).reduce(|all, one| all && one).unwrap_or(false)
    })
}

/// Returns a pod's host ports as (protocol, number, address). An empty address stands for all.
fn host_ports(pod: &Pod) -> impl Iterator<Item = (&str, i32, &str)> {
    config::ports(pod).filter_map(|port| {
        let number = port.host_port.filter(|number| *number > 0)?;
        let address = Some(text(&port.host_ip)).filter(|address| *address != "0.0.0.0");
        Some((text(&port.protocol), number, address.unwrap_or_default()))
    })
}

fn has_port_conflict(pod: &Pod, active: &[Arc<Pod>]) -> bool {
    let mut wanted: BTreeMap<(&str, i32), BTreeSet<&str>> = BTreeMap::new();
    for (protocol, number, address) in host_ports(pod) {
        wanted.entry((protocol, number)).or_default().insert(address);
    }
    active.iter().flat_map(|other| host_ports(other)).any(|(protocol, number, address)| {
        let addresses = wanted.get(&(protocol, number));
        addresses.is_some_and(|it| address.is_empty() || it.contains("") || it.contains(address))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::object::typed, *};

    static NO_PRESSURE: BTreeSet<&str> = BTreeSet::new();

    fn node() -> Node {
        typed(&json!({
            "metadata": { "name": "a", "labels": { "disk": "ssd" } },
            "status": { "allocatable": { "cpu": "2", "pods": "2", "x.io/gpu": "1" } },
        }))
    }

    fn port(protocol: &str, address: &str) -> Value {
        let port = json!({ "hostPort": 80, "protocol": protocol, "hostIP": address });
        json!({ "containers": [{ "ports": [port] }] })
    }

    #[test]
    fn rejects_with_the_reasons_of_the_kubelet() {
        let requests = |it| json!({ "containers": [{ "resources": { "requests": it } }] });
        let sysctl = |name: &str, host_network: bool| {
            let context = json!({ "sysctls": [{ "name": name }] });
            json!({ "hostNetwork": host_network, "securityContext": context })
        };
        let app_armor = |profile: &str| {
            let context = json!({ "appArmorProfile": { "type": profile } });
            json!({ "securityContext": context, "containers": [{}] })
        };
        let on_node = |name: &str| {
            let field = json!({ "key": "metadata.name", "operator": "In", "values": [name] });
            let terms = json!({ "nodeSelectorTerms": [{ "matchFields": [field] }] });
            let affinity = json!({ "requiredDuringSchedulingIgnoredDuringExecution": terms });
            json!({ "affinity": { "nodeAffinity": affinity } })
        };
        let mut running = port("TCP", "10.0.0.1");
        running["overhead"] = json!({ "cpu": "1500m" });
        let (node, active) = (node(), [Arc::new(typed(&json!({ "spec": running })))]);
        let allowed = ["net.core.*".to_owned(), "vm.*".to_owned()];
        let host = Host {
            node: &node,
            pressure: &NO_PRESSURE,
            has_app_armor: false,
            allowed_unsafe_sysctls: &allowed,
        };
        for (spec, reason) in [
            (requests(json!({ "cpu": "500m", "y.io/licence": "9" })), ""),
            (requests(json!({ "cpu": "501m" })), "OutOfcpu"),
            (requests(json!({ "x.io/gpu": "2" })), "OutOfx.io/gpu"),
            (port("TCP", "0.0.0.0"), "NodePorts"),
            (port("TCP", "10.0.0.1"), "NodePorts"),
            (port("TCP", "10.0.0.2"), ""),
            (port("UDP", ""), ""),
            (json!({ "nodeSelector": { "disk": "ssd" } }), ""),
            (json!({ "nodeSelector": { "disk": "hdd" } }), "NodeAffinity"),
            (on_node("a"), ""),
            (on_node("b"), "NodeAffinity"),
            (json!({ "os": { "name": "windows" } }), "PodOSNotSupported"),
            (sysctl("net/ipv4/tcp_syncookies", false), ""),
            (sysctl("net.ipv4.tcp_syncookies", true), "SysctlForbidden"),
            (sysctl("kernel.msgmax", false), "SysctlForbidden"),
            (sysctl("net.core.somaxconn", false), ""),
            (sysctl("vm.swappiness", false), "SysctlForbidden"),
            (app_armor("RuntimeDefault"), "AppArmor"),
            (app_armor("Unconfined"), ""),
        ] {
            let result = check(&typed(&json!({ "spec": spec })), &active, &host);
            assert_eq!(result.err().map(|it| it.reason).unwrap_or_default(), reason, "{spec}");
        }
    }

    #[test]
    fn pressure_rejects_all_but_critical_pods_unless_only_memory_is_low() {
        let tolerating =
            |key: &str| json!({ "tolerations": [{ "key": key, "operator": "Exists" }] });
        let memory: &[&str] = &["MemoryPressure"];
        for (pressure, class, spec, is_admitted) in [
            (&[][..], "BestEffort", json!({}), true),
            (memory, "BestEffort", json!({}), false),
            (memory, "Burstable", json!({}), true),
            (memory, "BestEffort", tolerating("node.kubernetes.io/memory-pressure"), true),
            (memory, "BestEffort", tolerating("node.kubernetes.io/not-ready"), false),
            (&["MemoryPressure", "PIDPressure"], "Guaranteed", json!({}), false),
            (&["DiskPressure"], "Guaranteed", tolerating(""), false),
            (&["DiskPressure"], "BestEffort", json!({ "priority": 2_000_000_000 }), true),
        ] {
            let pod = typed(&json!({ "spec": spec, "status": { "qosClass": class } }));
            let result = check_pressure(&pod, &pressure.iter().copied().collect());
            assert_eq!(result.is_ok(), is_admitted, "{pressure:?} {class} {spec}");
        }
    }

    #[test]
    fn a_pod_holds_its_port_until_it_ends() {
        let (node, admitted) = (node(), AdmittedPods::default());
        let host = Host {
            node: &node,
            pressure: &NO_PRESSURE,
            has_app_armor: false,
            allowed_unsafe_sysctls: &[],
        };
        let pod = |uid: &str, status: Value| {
            let pod =
                json!({ "metadata": { "uid": uid }, "spec": port("TCP", ""), "status": status });
            Arc::new(typed::<Pod>(&pod))
        };
        let (first, desired) =
            watch::channel(Some(pod("1", json!({ "startTime": "1970-01-01T00:00:00Z" }))));
        assert!(admitted.adopt(&desired));
        let second = pod("2", json!({}));
        let (_sender, desired) = watch::channel(Some(Arc::clone(&second)));
        assert!(!admitted.adopt(&desired));
        assert!(admitted.admit(&second, &desired, &host).is_err());
        first.send_replace(Some(pod("1", json!({ "phase": "Succeeded" }))));
        assert_eq!(admitted.admit(&second, &desired, &host), Ok(()));
        assert!(admitted.admit(&pod("3", json!({})), &desired, &host).is_err());
    }
}
