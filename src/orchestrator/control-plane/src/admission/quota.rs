//! ResourceQuota admission. Usage is charged in the transaction that writes the object, so
//! concurrent writes cannot exceed a quota. The quota controller releases the usage of deleted
//! objects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    quantity::Quantity,
    status::Status,
};

use super::Attributes;
use crate::{
    object::{ResourceList, STORAGE_CLASS_ANNOTATION},
    resources::pods,
};

/// Quantities by quota resource name.
pub(crate) type Usage = BTreeMap<String, Quantity>;

/// Resources that are also counted without the `count/` prefix.
const LEGACY_COUNT_RESOURCES: [&str; 6] = [
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

fn count(number: usize) -> Quantity {
    Quantity::from_milli(i64::try_from(number).unwrap_or(0).saturating_mul(1000))
}

/// Returns the quota usage of an object.
pub(crate) fn usage(resource: &Resource, object: &Value) -> Usage {
    let mut usage = Usage::from([(format!("count/{}", resource.qualified_name()), count(1))]);
    if resource.group.is_empty() && LEGACY_COUNT_RESOURCES.contains(&resource.plural.as_str()) {
        usage.insert(resource.plural.to_owned(), count(1));
    }
    match resource.builtin_kind() {
        "Pod" if !["Succeeded", "Failed"].contains(&text(object, "status.phase")) => {
            add_pod_usage(&object["spec"], &mut usage)
        }
        "Service" => {
            let service_type = text(object, "spec.type");
            let allocates_all = service_type == "NodePort"
                || service_type == "LoadBalancer"
                    && object["spec"]["allocateLoadBalancerNodePorts"] != false;
            let has_node_port =
                |port: &&Value| allocates_all || port["nodePort"].as_i64().unwrap_or(0) > 0;
            let ports = items(object, "spec.ports").filter(has_node_port).count();
            usage.insert("services.nodeports".to_owned(), count(ports));
            usage.insert(
                "services.loadbalancers".to_owned(),
                count(usize::from(service_type == "LoadBalancer")),
            );
        }
        "PersistentVolumeClaim" => {
            let requested = Quantity::parse(text(object, "spec.resources.requests.storage"));
            let requested = requested.unwrap_or_default();
            usage.insert("requests.storage".to_owned(), requested);
            let annotation = object["metadata"]["annotations"][STORAGE_CLASS_ANNOTATION].as_str();
            let class = annotation.unwrap_or_else(|| text(object, "spec.storageClassName"));
            if !class.is_empty() {
                let prefix = format!("{class}.storageclass.storage.k8s.io");
                usage.insert(format!("{prefix}/persistentvolumeclaims"), count(1));
                usage.insert(format!("{prefix}/requests.storage"), requested);
            }
        }
        _ => {}
    }
    usage
}

fn add_pod_usage(spec: &Value, usage: &mut Usage) {
    usage.insert("pods".to_owned(), count(1));
    for kind in ["requests", "limits"] {
        let resources = ResourceList::from_pod_spec(spec, kind);
        let (cpu, memory) =
            (Quantity::from_milli(resources.cpu_milli), Quantity::from_units(resources.memory));
        let storage = Quantity::from_units(resources.storage);
        let mut entries = vec![("cpu", cpu), ("memory", memory), ("ephemeral-storage", storage)];
        entries.extend(
            resources
                .extended
                .iter()
                .map(|(name, amount)| (&**name, Quantity::from_units(*amount))),
        );
        for (name, amount) in entries {
            usage.insert(format!("{kind}.{name}"), amount);
            if kind == "requests" {
                usage.insert(name.to_owned(), amount);
            }
        }
    }
}

/// Returns whether a quota applies to an object. A scoped quota applies only to matching pods.
pub(crate) fn matches_scopes(quota: &Value, resource: &Resource, object: &Value) -> bool {
    let names = items(quota, "spec.scopes").filter_map(Value::as_str);
    let mut scopes: Vec<(&str, &str, Vec<&str>)> =
        names.map(|scope| (scope, "Exists", Vec::new())).collect();
    for expression in items(quota, "spec.scopeSelector.matchExpressions") {
        let values = items(expression, "values").filter_map(Value::as_str).collect();
        scopes.push((text(expression, "scopeName"), text(expression, "operator"), values));
    }
    let scope_matches = |(scope, operator, values): &(&str, &str, Vec<&str>)| {
        let (class, has_deadline) = (
            text(object, "spec.priorityClassName"),
            object["spec"]["activeDeadlineSeconds"].is_i64(),
        );
        match *scope {
            "BestEffort" => text(object, "status.qosClass") == "BestEffort",
            "NotBestEffort" => text(object, "status.qosClass") != "BestEffort",
            "Terminating" => has_deadline,
            "NotTerminating" => !has_deadline,
            "CrossNamespacePodAffinity" => has_cross_namespace_affinity(object),
            "PriorityClass" => match *operator {
                "In" => values.contains(&class),
                "NotIn" => !values.contains(&class),
                "DoesNotExist" => class.is_empty(),
                _ => !class.is_empty(),
            },
            _ => false,
        }
    };
    scopes.is_empty() || resource.is(pods()) && scopes.iter().all(scope_matches)
}

/// Returns whether a pod affinity or anti-affinity term selects other namespaces.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].into_iter().any(|field| {
        let rules = &pod["spec"]["affinity"][field];
        let preferred = items(rules, "preferredDuringSchedulingIgnoredDuringExecution");
        items(rules, "requiredDuringSchedulingIgnoredDuringExecution")
            .chain(preferred.map(|weighted| &weighted["podAffinityTerm"]))
            .any(|term| {
                term["namespaceSelector"].is_object() || items(term, "namespaces").next().is_some()
            })
    })
}

/// Computes a quota's `status.used` from the objects in its namespace.
pub(crate) fn calculate_usage<'a>(
    quota: &Value,
    objects: impl Iterator<Item = (&'a Resource, Value)>,
) -> Value {
    let hard = quota["spec"]["hard"].as_object();
    let mut sums: Usage =
        hard.into_iter().flatten().map(|(name, _)| (name.clone(), Quantity::default())).collect();
    for (resource, object) in
        objects.filter(|(resource, object)| matches_scopes(quota, resource, object))
    {
        for (name, amount) in usage(resource, &object) {
            if let Some(sum) = sums.get_mut(&name) {
                *sum = sum.saturating_add(amount);
            }
        }
    }
    usage_to_json(&sums)
}

fn usage_to_json(usage: &Usage) -> Value {
    let entry = |(name, amount): (&String, &Quantity)| {
        (name.clone(), Value::from(format_quantity(name, *amount)))
    };
    Value::Object(usage.iter().map(entry).collect())
}

/// Formats an amount of the resource `name`, with binary suffixes if it is in bytes.
pub(crate) fn format_quantity(name: &str, amount: Quantity) -> String {
    amount.format(
        name.ends_with("memory") || name.ends_with("storage") || name.contains("hugepages-"),
    )
}

/// Returns the requests and limits that the quota requires but the pod omits.
fn missing_requirements(hard: &Usage, pod: &Value) -> Vec<String> {
    let mut missing = Vec::new();
    for name in hard.keys() {
        let (kind, resource_name) = name.split_once('.').unwrap_or(("requests", name));
        if !["cpu", "memory"].contains(&resource_name) || !["requests", "limits"].contains(&kind) {
            continue;
        }
        // The agent enforces only the limits of containers.
        if kind == "requests" && !pod["spec"]["resources"][kind][resource_name].is_null() {
            continue;
        }
        let containers = items(pod, "spec.containers").chain(items(pod, "spec.initContainers"));
        let container_names = containers
            .filter(|container| container["resources"][kind][resource_name].is_null())
            .map(|container| text(container, "name"));
        let container_names: BTreeSet<&str> = container_names.collect();
        if !container_names.is_empty() {
            missing.push(format!(
                "{name} for: {}",
                container_names.into_iter().collect::<Vec<_>>().join(",")
            ));
        }
    }
    missing
}

fn format_usage(names: &[&String], usage: &Usage) -> String {
    let entry = |name: &&String| {
        format!("{name}={}", format_quantity(name, usage.get(*name).copied().unwrap_or_default()))
    };
    names.iter().map(entry).collect::<Vec<_>>().join(",")
}

fn parse_usage(map: &Value) -> Usage {
    let entries = map.as_object().into_iter().flatten();
    entries
        .filter_map(|(name, value)| Some((name.clone(), Quantity::parse(value.as_str()?)?)))
        .collect()
}

/// Returns whether a write can increase the usage of a quota.
pub(crate) fn may_charge(attrs: &Attributes<'_>, object: &Value) -> bool {
    let Some(old) = attrs.old else {
        return attrs.resource.is_namespaced && attrs.resource.builtin_kind() != "Event";
    };
    // A deadline moves a pod into the `Terminating` scope.
    let has_deadline = |pod: &Value| pod["spec"]["activeDeadlineSeconds"].is_i64();
    match attrs.resource.builtin_kind() {
        "PersistentVolumeClaim" | "Service" => attrs.subresource.is_empty(),
        "Pod" => has_deadline(old) != has_deadline(object),
        _ => false,
    }
}

/// Returns the usage that a write adds to the resources that `hard` limits.
fn increase(attrs: &Attributes<'_>, object: &Value, quota: &Value, hard: &Usage) -> Usage {
    let previous = attrs.old.filter(|old| matches_scopes(quota, attrs.resource, old));
    let previous = previous.map(|old| usage(attrs.resource, old)).unwrap_or_default();
    let mut requested = usage(attrs.resource, object);
    requested.retain(|name, amount| {
        *amount = amount.saturating_sub(previous.get(name).copied().unwrap_or_default());
        hard.contains_key(name) && *amount > Quantity::default()
    });
    requested
}

/// Adds the usage of a write to `quota`'s status. Returns whether the quota is affected.
///
/// Cost: independent of the number of objects, except for the first write after a limit is added.
///
/// # Errors
/// Returns `Forbidden` if the write exceeds the quota or omits a request that it requires.
pub(crate) fn charge(
    attrs: &Attributes<'_>,
    object: &Value,
    quota: &mut Value,
) -> Result<bool, Status> {
    if !matches_scopes(quota, attrs.resource, object) {
        return Ok(false);
    }
    let (name, hard) = (text(quota, "metadata.name"), parse_usage(&quota["spec"]["hard"]));
    let missing =
        if attrs.creates(pods()) { missing_requirements(&hard, object) } else { Vec::new() };
    if !missing.is_empty() {
        let reason = format!("failed quota: {name}: must specify {}", missing.join("; "));
        return Err(attrs.forbidden(object, &reason));
    }
    let requested = increase(attrs, object, quota, &hard);
    if requested.is_empty() {
        return Ok(false);
    }
    let mut used = parse_usage(&quota["status"]["used"]);
    if requested.keys().any(|name| !used.contains_key(name)) {
        // The controller has not computed this usage yet. Only this resource contributes to it.
        let existing = attrs.cache.objects(attrs.resource, attrs.namespace);
        let existing = existing.iter().map(|existing| (attrs.resource, existing.value()));
        let calculated = parse_usage(&calculate_usage(quota, existing));
        for name in requested.keys() {
            used.entry(name.clone()).or_insert(calculated.get(name).copied().unwrap_or_default());
        }
    }
    let exceeds = |name: &&String| used[*name].saturating_add(requested[*name]) > hard[*name];
    let exceeded: Vec<&String> = requested.keys().filter(exceeds).collect();
    if !exceeded.is_empty() {
        let [requested, used, hard] =
            [&requested, &used, &hard].map(|usage| format_usage(&exceeded, usage));
        let reason = format!(
            "exceeded quota: {name}, requested: {requested}, used: {used}, limited: {hard}"
        );
        return Err(attrs.forbidden(object, &reason));
    }
    for (name, amount) in requested {
        let sum = used.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }
    quota["status"] = json!({ "hard": quota["spec"]["hard"], "used": usage_to_json(&used) });
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::config_maps;

    #[test]
    fn usage_respects_scopes() {
        let pod = |class: &str, cpu: &str| json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu}}}]}, "status": {"qosClass": class}});
        let objects = || {
            [
                (pods(), pod("Burstable", "100m")),
                (pods(), pod("BestEffort", "0")),
                (config_maps(), json!({})),
            ]
            .into_iter()
        };
        let hard = json!({"requests.cpu": "1", "pods": "5", "configmaps": "2"});
        let quota = json!({"spec": {"hard": hard}});
        assert_eq!(
            calculate_usage(&quota, objects()),
            json!({"requests.cpu": "100m", "pods": "2", "configmaps": "1"})
        );
        let quota = json!({"spec": {"hard": hard, "scopes": ["BestEffort"]}});
        assert_eq!(
            calculate_usage(&quota, objects()),
            json!({"requests.cpu": "0", "pods": "1", "configmaps": "0"})
        );
    }
}
