//! ResourceQuota admission. Usage is charged in the transaction that writes the object, so
//! concurrent writes cannot exceed a quota. The quota controller releases the usage of deleted
//! objects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{child_object_mut, items, text},
    quantity::Quantity,
    status::Status,
};
use tripod_storage::command::{Compare, TxnOp};

use crate::{
    object::{ResourceList, with_revision},
    registry::{Registry, compare, put, without_revision},
    resources::quotas,
    store::object_key,
};

/// Quantities by quota resource name.
type Usage = BTreeMap<String, Quantity>;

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
fn usage(resource: &Resource, object: &Value) -> Usage {
    let mut usage = Usage::from([(format!("count/{}", resource.qualified_name()), count(1))]);
    if resource.group.is_empty() && LEGACY_COUNT_RESOURCES.contains(&resource.plural.as_str()) {
        usage.insert(resource.plural.clone(), count(1));
    }
    match resource.builtin_kind() {
        "Pod" if !["Succeeded", "Failed"].contains(&text(object, "status.phase")) => {
            add_pod_usage(&object["spec"], &mut usage)
        }
        "Service" => {
            let service_type = text(object, "spec.type");
            let ports =
                if service_type == "ClusterIP" { 0 } else { items(object, "spec.ports").count() };
            usage.insert("services.nodeports".to_owned(), count(ports));
            usage.insert(
                "services.loadbalancers".to_owned(),
                count(usize::from(service_type == "LoadBalancer")),
            );
        }
        "PersistentVolumeClaim" => {
            let requested = Quantity::parse(text(object, "spec.resources.requests.storage"));
            usage.insert("requests.storage".to_owned(), requested.unwrap_or_default());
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
fn matches_scopes(quota: &Value, resource: &Resource, object: &Value) -> bool {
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
            "PriorityClass" => match *operator {
                "In" => values.contains(&class),
                "NotIn" => !values.contains(&class),
                "DoesNotExist" => class.is_empty(),
                _ => !class.is_empty(),
            },
            _ => false,
        }
    };
    scopes.is_empty() || resource.builtin_kind() == "Pod" && scopes.iter().all(scope_matches)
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

fn format_quantity(name: &str, amount: Quantity) -> String {
    amount.format(name.ends_with("memory") || name.ends_with("storage"))
}

/// Returns the requests and limits that the quota requires but the pod omits.
fn missing_requirements(hard: &Usage, pod: &Value) -> Vec<String> {
    let mut missing = Vec::new();
    for name in hard.keys() {
        let (kind, resource_name) = name.split_once('.').unwrap_or(("requests", name));
        if !["cpu", "memory"].contains(&resource_name) || !["requests", "limits"].contains(&kind) {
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

impl Registry {
    /// Returns the comparisons and writes that charge an object to its namespace's quotas.
    pub(crate) async fn charge_quotas(
        &self,
        resource: &Resource,
        namespace: &str,
        old: &Value,
        object: &Value,
    ) -> Result<(Vec<Compare>, Vec<TxnOp>), Status> {
        let (mut compares, mut writes) = (Vec::new(), Vec::new());
        if !resource.is_namespaced || resource.builtin_kind() == "Event" {
            return Ok((compares, writes));
        }
        for cached in self.cache.objects(quotas(), namespace) {
            let key = object_key(quotas(), namespace, &cached.key.name);
            let Some(kv) = self.read(&key).await? else { continue };
            let quota = without_revision(with_revision(&kv.value, kv.mod_revision));
            if !matches_scopes(&quota, resource, object) {
                continue;
            }
            if let Some(charged) = self.charge_quota(resource, namespace, (old, object), quota)? {
                compares.push(compare(&key, kv.mod_revision));
                writes.push(put(&key, &charged));
            }
        }
        Ok((compares, writes))
    }

    /// Returns the quota with the object's usage added, or `None` if it is unaffected.
    fn charge_quota(
        &self,
        resource: &Resource,
        namespace: &str,
        (old, object): (&Value, &Value),
        mut quota: Value,
    ) -> Result<Option<Value>, Status> {
        let parse_usage = |map: &Value| -> Usage {
            let entries = map.as_object().into_iter().flatten();
            entries
                .filter_map(|(name, value)| Some((name.clone(), Quantity::parse(value.as_str()?)?)))
                .collect()
        };
        let (name, hard) =
            (text(&quota, "metadata.name").to_owned(), parse_usage(&quota["spec"]["hard"]));
        let reject = |reason: String| {
            Err(Status::forbidden(resource, text(object, "metadata.name"), &reason))
        };
        let missing = if resource.builtin_kind() == "Pod" {
            missing_requirements(&hard, object)
        } else {
            Vec::new()
        };
        if !missing.is_empty() {
            return reject(format!("failed quota: {name}: must specify {}", missing.join("; ")));
        }
        let mut requested = usage(resource, object);
        // On update, charge only the increase.
        let previous = if old.is_null() { Usage::default() } else { usage(resource, old) };
        for (name, amount) in &mut requested {
            *amount = amount.saturating_sub(previous.get(name).copied().unwrap_or_default());
        }
        requested.retain(|name, amount| hard.contains_key(name) && *amount != Quantity::default());
        if requested.is_empty() {
            return Ok(None);
        }
        if quota["status"]["used"].is_null() {
            // The controller has not computed the usage yet.
            let catalog = self.cache.catalog();
            let kinds = catalog
                .stored()
                .filter(|kind| kind.is_namespaced && kind.builtin_kind() != "Event");
            let kinds = kinds.filter(|kind| std::ptr::eq(kind.storage_resource(), *kind));
            let objects = kinds.flat_map(|kind| {
                self.cache
                    .objects(kind, namespace)
                    .into_iter()
                    .map(move |object| (kind, object.value()))
            });
            let used = calculate_usage(&quota, objects);
            child_object_mut(&mut quota, "status").insert("used".to_owned(), used);
        }
        let mut current = parse_usage(&quota["status"]["used"]);
        let sum = |name: &String| {
            current.get(name).copied().unwrap_or_default().saturating_add(requested[name])
        };
        let exceeded: Vec<&String> =
            requested.keys().filter(|name| sum(name) > hard[*name]).collect();
        if !exceeded.is_empty() {
            let (requested, current, hard) = (
                format_usage(&exceeded, &requested),
                format_usage(&exceeded, &current),
                format_usage(&exceeded, &hard),
            );
            return reject(format!(
                "exceeded quota: {name}, requested: {requested}, used: {current}, limited: {hard}"
            ));
        }
        for (name, amount) in requested {
            let sum = current.entry(name).or_default();
            *sum = sum.saturating_add(amount);
        }
        quota["status"] = json!({ "hard": quota["spec"]["hard"], "used": usage_to_json(&current) });
        Ok(Some(quota))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{config_maps, pods};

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
