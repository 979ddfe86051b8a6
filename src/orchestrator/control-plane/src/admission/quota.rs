//! ResourceQuotas: what a namespace may have. Whoever makes an object is charged for it in the same transaction, so that
//! no two together take more than there is; the controller of quotas gives back what went.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{RESOURCES, Resource},
    meta::{inner, items, text},
    quantity::Quantity,
    status::Status,
};
use tripod_storage::command::{Compare, TxnOp};

use crate::{
    object::{Amounts, with_revision},
    registry::{Registry, compare, put, without_revision},
    resources::quotas,
    store::key_of,
};

/// Amounts by the names that quotas give them.
type Usage = BTreeMap<String, Quantity>;

/// Kinds that are counted by their plain names too.
const PLAIN: [&str; 6] = [
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

fn count(number: usize) -> Quantity {
    Quantity::of_milli(i64::try_from(number).unwrap_or(0).saturating_mul(1000))
}

/// What an object takes.
fn usage(resource: &Resource, object: &Value) -> Usage {
    let mut usage = Usage::from([(format!("count/{}", resource.qualified()), count(1))]);
    if resource.group.is_empty() && PLAIN.contains(&resource.plural) {
        usage.insert(resource.plural.to_owned(), count(1));
    }
    match resource.kind {
        "Pod" if !["Succeeded", "Failed"].contains(&text(object, "status.phase")) => {
            of_pod(&object["spec"], &mut usage)
        }
        "Service" => {
            let of_type = text(object, "spec.type");
            let ports =
                if of_type == "ClusterIP" { 0 } else { items(object, "spec.ports").count() };
            usage.insert("services.nodeports".to_owned(), count(ports));
            usage.insert(
                "services.loadbalancers".to_owned(),
                count(usize::from(of_type == "LoadBalancer")),
            );
        }
        "PersistentVolumeClaim" => {
            let wanted = Quantity::parse(text(object, "spec.resources.requests.storage"));
            usage.insert("requests.storage".to_owned(), wanted.unwrap_or_default());
        }
        _ => {}
    }
    usage
}

fn of_pod(spec: &Value, usage: &mut Usage) {
    usage.insert("pods".to_owned(), count(1));
    for kind in ["requests", "limits"] {
        let amounts = Amounts::of_pod(spec, kind);
        let (cpu, memory) = (Quantity::of_milli(amounts.cpu_milli), Quantity::of(amounts.memory));
        let storage = Quantity::of(amounts.storage);
        let mut all = vec![("cpu", cpu), ("memory", memory), ("ephemeral-storage", storage)];
        all.extend(amounts.others.iter().map(|(name, amount)| (&**name, Quantity::of(*amount))));
        for (name, amount) in all {
            usage.insert(format!("{kind}.{name}"), amount);
            if kind == "requests" {
                usage.insert(name.to_owned(), amount);
            }
        }
    }
}

/// A quota without scopes is for everything, one with scopes for some pods.
fn is_for(quota: &Value, resource: &Resource, object: &Value) -> bool {
    let plain = items(quota, "spec.scopes").filter_map(Value::as_str);
    let mut scopes: Vec<(&str, &str, Vec<&str>)> =
        plain.map(|scope| (scope, "Exists", Vec::new())).collect();
    for one in items(quota, "spec.scopeSelector.matchExpressions") {
        let values = items(one, "values").filter_map(Value::as_str).collect();
        scopes.push((text(one, "scopeName"), text(one, "operator"), values));
    }
    let fits = |(scope, operator, values): &(&str, &str, Vec<&str>)| {
        let (class, ends) = (
            text(object, "spec.priorityClassName"),
            object["spec"]["activeDeadlineSeconds"].is_i64(),
        );
        match *scope {
            "BestEffort" => text(object, "status.qosClass") == "BestEffort",
            "NotBestEffort" => text(object, "status.qosClass") != "BestEffort",
            "Terminating" => ends,
            "NotTerminating" => !ends,
            "PriorityClass" => match *operator {
                "In" => values.contains(&class),
                "NotIn" => !values.contains(&class),
                "DoesNotExist" => class.is_empty(),
                _ => !class.is_empty(),
            },
            _ => false,
        }
    };
    scopes.is_empty() || resource.kind == "Pod" && scopes.iter().all(fits)
}

/// What all objects of a namespace take of what a quota limits, as its status tells it.
pub(crate) fn used<'a>(
    quota: &Value,
    objects: impl Iterator<Item = (&'a Resource, Value)>,
) -> Value {
    let hard = quota["spec"]["hard"].as_object();
    let mut sums: Usage =
        hard.into_iter().flatten().map(|(name, _)| (name.clone(), Quantity::default())).collect();
    for (resource, object) in objects.filter(|(resource, object)| is_for(quota, resource, object)) {
        for (name, amount) in usage(resource, &object) {
            if let Some(sum) = sums.get_mut(&name) {
                *sum = sum.plus(amount);
            }
        }
    }
    written(&sums)
}

fn written(amounts: &Usage) -> Value {
    let one =
        |(name, amount): (&String, &Quantity)| (name.clone(), Value::from(shown(name, *amount)));
    Value::Object(amounts.iter().map(one).collect())
}

fn shown(name: &str, amount: Quantity) -> String {
    amount.text(name.ends_with("memory") || name.ends_with("storage"))
}

/// What a pod must say because a quota limits it.
fn unsaid(hard: &Usage, pod: &Value) -> Vec<String> {
    let mut missing = Vec::new();
    for name in hard.keys() {
        let (kind, of) = name.split_once('.').unwrap_or(("requests", name));
        if !["cpu", "memory"].contains(&of) || !["requests", "limits"].contains(&kind) {
            continue;
        }
        let containers = items(pod, "spec.containers").chain(items(pod, "spec.initContainers"));
        let silent = containers
            .filter(|one| one["resources"][kind][of].is_null())
            .map(|one| text(one, "name"));
        let silent: BTreeSet<&str> = silent.collect();
        if !silent.is_empty() {
            missing
                .push(format!("{name} for: {}", silent.into_iter().collect::<Vec<_>>().join(",")));
        }
    }
    missing
}

fn list(names: &[&String], amounts: &Usage) -> String {
    let one = |name: &&String| {
        format!("{name}={}", shown(name, amounts.get(*name).copied().unwrap_or_default()))
    };
    names.iter().map(one).collect::<Vec<_>>().join(",")
}

impl Registry {
    /// What is written beside a new object so that the quotas of its namespace count it.
    pub(crate) async fn charge(
        &self,
        resource: &'static Resource,
        namespace: &str,
        old: &Value,
        object: &Value,
    ) -> Result<(Vec<Compare>, Vec<TxnOp>), Status> {
        let (mut compares, mut writes) = (Vec::new(), Vec::new());
        if !resource.is_namespaced || resource.kind == "Event" {
            return Ok((compares, writes));
        }
        for known in self.hub.objects(quotas(), namespace) {
            let key = key_of(quotas(), namespace, &known.key.name);
            let Some(kv) = self.read(&key).await? else { continue };
            let quota = without_revision(with_revision(&kv.value, kv.mod_revision));
            if !is_for(&quota, resource, object) {
                continue;
            }
            if let Some(charged) = self.charged(resource, namespace, (old, object), quota)? {
                compares.push(compare(&key, kv.mod_revision));
                writes.push(put(&key, &charged));
            }
        }
        Ok((compares, writes))
    }

    /// A quota that has counted an object; `None` if it does not concern it.
    fn charged(
        &self,
        resource: &Resource,
        namespace: &str,
        (old, object): (&Value, &Value),
        mut quota: Value,
    ) -> Result<Option<Value>, Status> {
        let amounts = |map: &Value| -> Usage {
            let all = map.as_object().into_iter().flatten();
            all.filter_map(|(name, value)| Some((name.clone(), Quantity::parse(value.as_str()?)?)))
                .collect()
        };
        let (name, hard) =
            (text(&quota, "metadata.name").to_owned(), amounts(&quota["spec"]["hard"]));
        let refuse =
            |why: String| Err(Status::forbidden(resource, text(object, "metadata.name"), &why));
        let missing = if resource.kind == "Pod" { unsaid(&hard, object) } else { Vec::new() };
        if !missing.is_empty() {
            return refuse(format!("failed quota: {name}: must specify {}", missing.join("; ")));
        }
        let mut wanted = usage(resource, object);
        // Of one that is there already only what it takes besides.
        let had = if old.is_null() { Usage::default() } else { usage(resource, old) };
        for (name, amount) in &mut wanted {
            *amount = amount.beyond(had.get(name).copied().unwrap_or_default());
        }
        wanted.retain(|name, amount| hard.contains_key(name) && *amount != Quantity::default());
        if wanted.is_empty() {
            return Ok(None);
        }
        if quota["status"]["used"].is_null() {
            // Nobody has counted yet.
            let all = RESOURCES
                .iter()
                .filter(|one| one.is_namespaced && one.is_stored() && one.kind != "Event");
            let all = all.filter(|one| std::ptr::eq(one.stored(), *one));
            let all = all.flat_map(|one| {
                self.hub
                    .objects(one, namespace)
                    .into_iter()
                    .map(move |object| (one, object.value()))
            });
            let counted = used(&quota, all);
            inner(&mut quota, "status").insert("used".to_owned(), counted);
        }
        let mut has = amounts(&quota["status"]["used"]);
        let sum = |name: &String| has.get(name).copied().unwrap_or_default().plus(wanted[name]);
        let over: Vec<&String> = wanted.keys().filter(|name| sum(name) > hard[*name]).collect();
        if !over.is_empty() {
            let (wanted, has, hard) = (list(&over, &wanted), list(&over, &has), list(&over, &hard));
            return refuse(format!(
                "exceeded quota: {name}, requested: {wanted}, used: {has}, limited: {hard}"
            ));
        }
        for (name, amount) in wanted {
            let sum = has.entry(name).or_default();
            *sum = sum.plus(amount);
        }
        quota["status"] = json!({ "hard": quota["spec"]["hard"], "used": written(&has) });
        Ok(Some(quota))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{config_maps, pods};

    #[test]
    fn a_quota_counts_what_its_scopes_name() {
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
            used(&quota, objects()),
            json!({"requests.cpu": "100m", "pods": "2", "configmaps": "1"})
        );
        let quota = json!({"spec": {"hard": hard, "scopes": ["BestEffort"]}});
        assert_eq!(
            used(&quota, objects()),
            json!({"requests.cpu": "0", "pods": "1", "configmaps": "0"})
        );
    }
}
