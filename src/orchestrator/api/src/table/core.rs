//! Table rows for pods, nodes, Services and related kinds.

use std::fmt::Write as _;

use serde_json::Value;

use super::{NONE, age, count, format_elapsed, format_labels, name, or_none};
use crate::meta::{self, is_condition_true, is_terminating, items, text, value_at};

/// Maximum number of endpoints listed in a cell. The rest are shown as a count.
const ENDPOINTS_SHOWN_MAX: usize = 3;

pub(crate) fn config_map(object: &Value, now: i64) -> Vec<Value> {
    let size = |field: &str| object[field].as_object().map_or(0, |data| data.len());
    vec![name(object), (size("data") + size("binaryData")).into(), age(object, now)]
}

/// Describes why a container terminated.
fn termination_reason(terminated: &Value) -> String {
    let reason = text(terminated, "reason");
    match terminated["signal"].as_i64() {
        _ if !reason.is_empty() => reason.to_owned(),
        Some(signal) if signal != 0 => format!("Signal:{signal}"),
        _ => format!("ExitCode:{}", terminated["exitCode"].as_i64().unwrap_or(0)),
    }
}

/// Returns whether the named init container is a sidecar.
fn is_sidecar(pod: &Value, container: &str) -> bool {
    let mut containers = items(pod, "spec.initContainers");
    containers
        .any(|spec| text(spec, "name") == container && text(spec, "restartPolicy") == "Always")
}

/// Returns the status of the first unfinished init container.
fn init_status(pod: &Value) -> Option<String> {
    let total = items(pod, "spec.initContainers").count();
    for (index, status) in items(pod, "status.initContainerStatuses").enumerate() {
        let state = &status["state"];
        if state["terminated"]["exitCode"] == 0
            || is_sidecar(pod, text(status, "name")) && status["started"] == true
        {
            continue;
        }
        let waiting = text(state, "waiting.reason");
        return Some(if state["terminated"].is_object() {
            format!("Init:{}", termination_reason(&state["terminated"]))
        } else if !waiting.is_empty() && waiting != "PodInitializing" {
            format!("Init:{waiting}")
        } else {
            format!("Init:{index}/{total}")
        });
    }
    None
}

pub(crate) fn pod(pod: &Value, now: i64) -> Vec<Value> {
    let sidecars =
        items(pod, "spec.initContainers").filter(|spec| text(spec, "restartPolicy") == "Always");
    let total = items(pod, "spec.containers").count() + sidecars.count();
    let (mut ready, mut restarts, mut last_restart) = (0, 0, None::<&str>);
    let mut state = text(pod, "status.phase").to_owned();
    if !text(pod, "status.reason").is_empty() {
        text(pod, "status.reason").clone_into(&mut state);
    }
    if meta::condition(pod, "PodScheduled")
        .is_some_and(|condition| condition["reason"] == "SchedulingGated")
    {
        "SchedulingGated".clone_into(&mut state);
    }
    let waiting = init_status(pod);
    let statuses: Vec<&Value> = items(pod, "status.containerStatuses").collect();
    // After initialization, only the restarts of sidecars still count.
    let init_statuses = items(pod, "status.initContainerStatuses")
        .filter(|status| waiting.is_some() || is_sidecar(pod, text(status, "name")));
    for status in init_statuses.chain(statuses.iter().copied()) {
        restarts += status["restartCount"].as_i64().unwrap_or(0);
        let finished_at = value_at(status, "lastState.terminated.finishedAt").as_str();
        last_restart = last_restart.max(finished_at);
        let is_started_sidecar = is_sidecar(pod, text(status, "name")) && status["started"] == true;
        ready += usize::from(is_started_sidecar && status["ready"] == true);
    }
    if let Some(waiting) = waiting {
        state = waiting;
    } else {
        let mut has_running = false;
        for status in statuses.iter().rev() {
            let reason = text(status, "state.waiting.reason");
            if !reason.is_empty() {
                reason.clone_into(&mut state);
            } else if status["state"]["terminated"].is_object() {
                state = termination_reason(&status["state"]["terminated"]);
            } else if status["ready"] == true && status["state"]["running"].is_object() {
                has_running = true;
                ready += 1;
            }
        }
        if state == "Completed" && has_running {
            state = if is_condition_true(pod, "Ready") { "Running" } else { "NotReady" }.to_owned();
        }
    }
    let is_terminal = ["Succeeded", "Failed"].contains(&text(pod, "status.phase"));
    if is_terminating(pod) && text(pod, "status.reason") == "NodeLost" {
        "Unknown".clone_into(&mut state);
    } else if is_terminating(pod) && !is_terminal {
        "Terminating".clone_into(&mut state);
    }
    let mut restarts_text = restarts.to_string();
    if let Some(finished_at) = last_restart.filter(|_| restarts > 0) {
        let _ = write!(restarts_text, " ({} ago)", format_elapsed(finished_at, now));
    }
    let gates: Vec<&Value> = items(pod, "spec.readinessGates").collect();
    let passed =
        gates.iter().filter(|gate| is_condition_true(pod, text(gate, "conditionType"))).count();
    let gates =
        if gates.is_empty() { NONE.to_owned() } else { format!("{passed}/{}", gates.len()) };
    vec![
        name(pod),
        format!("{ready}/{total}").into(),
        state.into(),
        restarts_text.into(),
        age(pod, now),
        or_none(text(pod, "status.podIP")),
        or_none(text(pod, "spec.nodeName")),
        or_none(text(pod, "status.nominatedNodeName")),
        gates.into(),
    ]
}

pub(crate) fn node(node: &Value, now: i64) -> Vec<Value> {
    let mut state = match meta::condition(node, "Ready").map(|condition| text(condition, "status"))
    {
        Some("True") => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };
    if node["spec"]["unschedulable"] == true {
        state.push_str(",SchedulingDisabled");
    }
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    let role = |(key, _): (&String, &Value)| {
        key.strip_prefix("node-role.kubernetes.io/").map(str::to_owned)
    };
    let mut roles: Vec<String> = labels.filter_map(role).collect();
    roles.sort_unstable();
    let address = |address_type: &str| {
        let mut addresses = items(node, "status.addresses");
        or_none(
            addresses
                .find(|entry| text(entry, "type") == address_type)
                .map_or("", |entry| text(entry, "address")),
        )
    };
    let info = |field: &str| {
        let value = text(&node["status"]["nodeInfo"], field);
        if value.is_empty() { "<unknown>".into() } else { Value::from(value) }
    };
    vec![
        name(node),
        state.into(),
        or_none(&roles.join(",")),
        age(node, now),
        text(node, "status.nodeInfo.kubeletVersion").into(),
        address("InternalIP"),
        address("ExternalIP"),
        info("osImage"),
        info("kernelVersion"),
        info("containerRuntimeVersion"),
    ]
}

pub(crate) fn service(service: &Value, now: i64) -> Vec<Value> {
    let service_type = text(service, "spec.type");
    let external: Vec<&str> =
        items(service, "spec.externalIPs").filter_map(Value::as_str).collect();
    let external = match service_type {
        "ExternalName" => text(service, "spec.externalName").to_owned(),
        "LoadBalancer" => {
            let assigned: Vec<&str> = items(service, "status.loadBalancer.ingress")
                .map(|ingress| {
                    if text(ingress, "ip").is_empty() {
                        text(ingress, "hostname")
                    } else {
                        text(ingress, "ip")
                    }
                })
                .chain(external)
                .collect();
            if assigned.is_empty() { "<pending>".to_owned() } else { assigned.join(",") }
        }
        _ => external.join(","),
    };
    let port = |port: &Value| {
        let (number, protocol) = (port["port"].as_i64().unwrap_or(0), text(port, "protocol"));
        match port["nodePort"].as_i64() {
            Some(node_port) if node_port > 0 => format!("{number}:{node_port}/{protocol}"),
            _ => format!("{number}/{protocol}"),
        }
    };
    let ports: Vec<String> = items(service, "spec.ports").map(port).collect();
    vec![
        name(service),
        service_type.into(),
        or_none(text(service, "spec.clusterIP")),
        or_none(&external),
        or_none(&ports.join(",")),
        age(service, now),
        format_labels(&service["spec"]["selector"]),
    ]
}

/// Formats the first few of `total` entries, followed by a count of the rest.
fn truncated_list(entries: &[String], total: usize) -> Value {
    let mut text = entries[..entries.len().min(ENDPOINTS_SHOWN_MAX)].join(",");
    if total > ENDPOINTS_SHOWN_MAX {
        let _ = write!(text, " + {} more...", total - ENDPOINTS_SHOWN_MAX);
    }
    or_none(&text)
}

pub(crate) fn endpoints(object: &Value, now: i64) -> Vec<Value> {
    let (mut entries, mut total) = (Vec::new(), 0);
    for subset in items(object, "subsets") {
        total += items(subset, "addresses").count() * items(subset, "ports").count().max(1);
        for address in items(subset, "addresses") {
            if entries.len() >= ENDPOINTS_SHOWN_MAX {
                break;
            }
            let ip = text(address, "ip");
            let ports = items(subset, "ports").map(|port| format!("{ip}:{}", count(port, "port")));
            entries.extend(ports);
            if items(subset, "ports").next().is_none() {
                entries.push(ip.to_owned());
            }
        }
    }
    vec![name(object), truncated_list(&entries, total), age(object, now)]
}

pub(crate) fn endpoint_slice(object: &Value, now: i64) -> Vec<Value> {
    let port = |port: &Value| port["port"].as_i64().map_or("*".to_owned(), |port| port.to_string());
    let ports: Vec<String> = items(object, "ports").map(port).collect();
    let addresses = items(object, "endpoints").flat_map(|endpoint| items(endpoint, "addresses"));
    let addresses: Vec<String> =
        addresses.filter_map(|address| address.as_str().map(str::to_owned)).collect();
    let unset = |value: Value| if value == NONE { "<unset>".into() } else { value };
    vec![
        name(object),
        text(object, "addressType").into(),
        unset(truncated_list(&ports, ports.len())),
        unset(truncated_list(&addresses, addresses.len())),
        age(object, now),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(status: &Value, deleted: bool) -> Vec<String> {
        let mut object =
            json!({"metadata": {"name": "p"}, "spec": {"containers": [{}, {}]}, "status": status});
        if deleted {
            object["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
        }
        pod(&object, 100)[1..4].iter().map(|cell| cell.as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn pod_status_reflects_worst_container() {
        let running = json!({"ready": true, "restartCount": 0, "state": {"running": {}}});
        let both = json!({"phase": "Running", "containerStatuses": [running, running]});
        assert_eq!(row(&both, false), ["2/2", "Running", "0"]);
        assert_eq!(row(&both, true)[1], "Terminating");
        let crashing = json!({"ready": false, "restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"finishedAt": "1970-01-01T00:00:40Z"}}});
        let first =
            json!({"name": "first", "restartCount": 5, "state": {"terminated": {"exitCode": 0}}});
        let degraded = json!({"phase": "Running", "containerStatuses": [running, crashing], "initContainerStatuses": [first]});
        assert_eq!(row(&degraded, false), ["1/2", "CrashLoopBackOff", "3 (60s ago)"]);
    }
}
