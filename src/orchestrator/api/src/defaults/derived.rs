//! Fields that the server derives from others when an object is created or updated. Unlike
//! defaults, they are set after admission, and no field manager owns them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::{child, nested, objects_mut, set_default};
use crate::{
    meta::{items, object_mut, text, value_at},
    time,
};

/// Maximum number of selector requirements that a pod gains from its label keys. Each copies a label
/// value, so without a limit a small pod could grow many times its size.
const LABEL_KEYS_MAX: usize = 1000;
pub(super) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Derives the fields of a new pod.
pub(crate) fn pod(pod: &mut Value) {
    let meta = pod["metadata"].take();
    let spec = child(object_mut(pod), "spec");
    label_keys(spec, &meta["labels"]);
    app_armor_profiles(spec, &meta["annotations"]);
    pod["metadata"] = meta;
}

/// Adds the pod's own labels that `matchLabelKeys` and `mismatchLabelKeys` name to the selectors.
fn label_keys(spec: &mut Map<String, Value>, labels: &Value) {
    let mut budget = LABEL_KEYS_MAX;
    let mut merge = |term: &mut Map<String, Value>| {
        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let keys = term.get(list).and_then(Value::as_array).into_iter().flatten();
            let added: Vec<Value> = keys
                .filter_map(|key| Some((key, labels.get(key.as_str()?)?.as_str()?)))
                // A longer value is invalid, and so is its prefix.
                .map(|(key, value)| (key, format!("{value:.64}")))
                .take(budget)
                .map(|(key, value)| json!({ "key": key, "operator": operator, "values": [value] }))
                .collect();
            budget -= added.len();
            let selector = nested(term, "labelSelector").filter(|_| !added.is_empty());
            let list = selector.map(|it| it.entry("matchExpressions").or_insert_with(|| json!([])));
            let Some(list) = list.and_then(Value::as_array_mut) else { continue };
            // A create that is retried must not add them twice.
            let existing: BTreeSet<String> = list.iter().map(Value::to_string).collect();
            list.extend(added.into_iter().filter(|it| !existing.contains(&it.to_string())));
        }
    };
    objects_mut(spec, "topologySpreadConstraints").for_each(&mut merge);
    for path in ["affinity.podAffinity", "affinity.podAntiAffinity"] {
        let Some(affinity) = nested(spec, path) else { continue };
        objects_mut(affinity, "requiredDuringSchedulingIgnoredDuringExecution")
            .for_each(&mut merge);
        for preference in objects_mut(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            nested(preference, "podAffinityTerm").into_iter().for_each(&mut merge);
        }
    }
}

/// Copies the deprecated AppArmor annotations to the fields that replaced them.
fn app_armor_profiles(spec: &mut Map<String, Value>, annotations: &Value) {
    if annotations.is_null() || spec.get("os").is_some_and(|os| os["name"] == "windows") {
        return;
    }
    let inherited = spec.get("securityContext").map(|context| context["appArmorProfile"].clone());
    let mut seen = BTreeSet::new();
    for list in ["initContainers", "containers"] {
        for container in objects_mut(spec, list) {
            let name = container.get("name").and_then(Value::as_str).unwrap_or_default();
            let key = format!("container.apparmor.security.beta.kubernetes.io/{name}");
            let profile = match annotations[&key].as_str().filter(|_| seen.insert(key.clone())) {
                Some("runtime/default") => json!({ "type": "RuntimeDefault" }),
                Some("unconfined") => json!({ "type": "Unconfined" }),
                other => match other.and_then(|value| value.strip_prefix("localhost/")) {
                    Some(name) if !name.is_empty() && name.trim() == name => {
                        json!({ "type": "Localhost", "localhostProfile": name })
                    }
                    _ => continue,
                },
            };
            if inherited.as_ref() != Some(&profile) {
                set_default(child(container, "securityContext"), "appArmorProfile", profile);
            }
        }
    }
}

/// Derives the IP families of a Service. `old` is null on create.
pub(crate) fn service(old: &Value, service: &mut Value) {
    if text(service, "spec.type") == "ExternalName" {
        return;
    }
    let cluster_ip = [&*service, old].map(|it| text(it, "spec.clusterIP"));
    // Nothing ties a headless Service without a selector to the cluster's IP family.
    let is_manual = cluster_ip.iter().find(|ip| !ip.is_empty()) == Some(&"None")
        && value_at(service, "spec.selector").is_null();
    let spec = child(object_mut(service), "spec");
    let policy = match text(old, "spec.ipFamilyPolicy") {
        "" if is_manual => "RequireDualStack",
        "" => "SingleStack",
        previous => previous,
    };
    set_default(spec, "ipFamilyPolicy", policy);
    set_default(spec, "ipFamilies", json!(["IPv4"]));
    if is_manual
        && spec["ipFamilyPolicy"] != "SingleStack"
        && let Some(families) = spec["ipFamilies"].as_array_mut().filter(|list| list.len() == 1)
    {
        families.push(if families[0] == "IPv4" { "IPv6" } else { "IPv4" }.into());
    }
}

/// Generates the selector of a new Job and the labels that it selects, unless `manualSelector` is
/// set. The name and UID must already be set.
pub(crate) fn job(job: &mut Value) {
    if job["spec"]["manualSelector"] == true {
        return;
    }
    let (uid, name) = (job["metadata"]["uid"].clone(), job["metadata"]["name"].clone());
    let is_label = name.as_str().is_some_and(crate::names::is_label_value);
    let spec = child(object_mut(job), "spec");
    let selector = child(child(spec, "selector"), "matchLabels");
    set_default(selector, "batch.kubernetes.io/controller-uid", uid.clone());
    let labels = child(child(child(spec, "template"), "metadata"), "labels");
    for (key, value) in [("controller-uid", uid), ("job-name", name)] {
        set_default(labels, &format!("batch.kubernetes.io/{key}"), value.clone());
        set_default(labels, key, value);
    }
    // An invalid name is reported once, for the template.
    if is_label {
        super::inherit_labels(job);
    }
}

/// Counts the changes of a DaemonSet's pod template in an annotation. `old` is null on create.
pub(crate) fn daemon_set(old: &Value, new: &mut Value) {
    let source = if old.is_null() { &*new } else { old };
    let previous = source["metadata"]["annotations"][TEMPLATE_GENERATION]
        .as_str()
        .and_then(|it| it.parse().ok());
    let has_changed = !old.is_null() && old["spec"]["template"] != new["spec"]["template"];
    let generation = previous.unwrap_or(1_i64).max(1).saturating_add(has_changed.into());
    let annotations = child(child(object_mut(new), "metadata"), "annotations");
    annotations.insert(TEMPLATE_GENERATION.to_owned(), generation.to_string().into());
}

/// Keeps a claim's `dataSource` and `dataSourceRef` equal. `old` is null on create.
pub(crate) fn claim(old: &Value, claim: &mut Value) {
    let spec = child(object_mut(claim), "spec");
    // Cross-namespace sources are an alpha feature.
    nested(spec, "dataSourceRef").and_then(|source| source.remove("namespace"));
    match (spec.get("dataSource").cloned(), spec.get("dataSourceRef").cloned()) {
        (Some(source), None) => {
            let is_supported = matches!(
                (text(&source, "apiGroup"), text(&source, "kind")),
                ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
            );
            if is_supported || !old["spec"]["dataSource"].is_null() {
                set_default(spec, "dataSourceRef", source);
            } else {
                spec.remove("dataSource");
            }
        }
        (None, Some(source)) => set_default(spec, "dataSource", source),
        _ => {}
    }
}

/// Keeps the fields of a pod's status that older clients do not know and therefore drop.
pub(crate) fn pod_status(old: &Value, new: &mut Value, _now: i64) {
    let status = child(object_mut(new), "status");
    for name in ["qosClass", "observedGeneration"] {
        if let Some(value) = old["status"].get(name) {
            set_default(status, name, value.clone());
        }
    }
    let generations: BTreeMap<&str, &Value> = items(old, "status.conditions")
        .filter_map(|it| Some((text(it, "type"), it.get("observedGeneration")?)))
        .collect();
    for condition in objects_mut(status, "conditions") {
        let name = condition.get("type").and_then(Value::as_str).unwrap_or_default();
        if let Some(generation) = generations.get(name) {
            set_default(condition, "observedGeneration", (*generation).clone());
        }
    }
}

/// Records when the phase of a PersistentVolume changed, unless the client did.
pub(crate) fn volume_status(old: &Value, new: &mut Value, now: i64) {
    const FIELD: &str = "lastPhaseTransitionTime";
    let (before, status) = (&old["status"], &mut new["status"]);
    if status["phase"] != before["phase"]
        && (status[FIELD].is_null() || status[FIELD] == before[FIELD])
    {
        status[FIELD] = time::format(now).into();
    } else if status[FIELD].is_null() {
        status[FIELD] = before[FIELD].clone();
    }
}

/// Dates the conditions of a CertificateSigningRequest that the client did not.
pub(crate) fn signing_request_status(old: &Value, new: &mut Value, now: i64) {
    let previous: BTreeMap<&str, &Value> =
        items(old, "status.conditions").map(|it| (text(it, "type"), it)).collect();
    for condition in objects_mut(child(object_mut(new), "status"), "conditions") {
        let name = condition.get("type").and_then(Value::as_str).unwrap_or_default();
        let unchanged = previous.get(name).filter(|it| it.get("status") == condition.get("status"));
        if let Some(unchanged) = unchanged {
            set_default(condition, "lastTransitionTime", unchanged["lastTransitionTime"].clone());
        }
        set_default(condition, "lastTransitionTime", time::format(now));
        set_default(condition, "lastUpdateTime", time::format(now));
    }
}
