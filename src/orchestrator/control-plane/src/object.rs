//! An object as it is cached: its bytes, and what is looked at often.

use std::{cmp::Ordering, sync::Arc, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use tripod_kube_api::{
    kinds::Resource,
    meta::{is_condition_true, items, text, value_at},
    quantity::Quantity,
    time,
};
use tripod_storage::{KeyValue, Revision};

/// What holds a claim that pods use, and a volume that is a claim's: new ones have it.
pub const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";
/// See [`PVC_PROTECTION_FINALIZER`].
pub const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";

/// The label of nodes with their data center.
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The field of rules about a pod's place that must hold.
pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// Namespace and name; the namespace is empty for objects of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The namespace.
    pub namespace: Arc<str>,
    /// The name.
    pub name: Arc<str>,
}

impl Key {
    /// A key from its parts.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// A port of a node: protocol, address, number.
pub type HostPort = (Box<str>, Box<str>, i64);

/// One of an object's owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Its uid.
    pub uid: Box<str>,
    /// Its kind.
    pub kind: Box<str>,
    /// Its name.
    pub name: Box<str>,
    /// It is the one that controls the object.
    pub is_controller: bool,
    /// It must wait for the object to go, if it goes first.
    pub blocks_deletion: bool,
}

/// An object in one version.
#[derive(Clone, Debug)]
pub struct Object {
    /// What it is.
    pub resource: &'static Resource,
    /// Its place.
    pub key: Key,
    /// The revision that wrote it.
    pub revision: Revision,
    /// The JSON in the store, without its revision.
    pub raw: Bytes,
    /// When this member saw it, by its own clock.
    pub observed_at: Duration,
    /// Its uid.
    pub uid: Box<str>,
    /// Its labels, in order.
    pub labels: Box<[(Box<str>, Box<str>)]>,
    /// Its owners.
    pub owners: Box<[Owner]>,
    /// It is on its way out.
    pub is_terminating: bool,
    /// What must be done before it goes.
    pub finalizers: Box<[Box<str>]>,
    /// Values of the fields that selectors may name, in the resource's order.
    fields: Box<[Box<str>]>,
    /// More, if it is a pod.
    pub pod: Option<Box<PodInfo>>,
    /// Where its revision goes into the bytes.
    splice_offset: Option<usize>,
}

/// What scheduler, endpoints and controllers ask of every pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodInfo {
    /// The node it is bound to; empty before.
    pub node: Box<str>,
    /// `status.phase`.
    pub phase: Phase,
    /// Its condition `Ready` is true.
    pub is_ready: bool,
    /// Since when, in seconds since 1970.
    pub ready_since: i64,
    /// When it was made, in seconds since 1970.
    pub created_at: i64,
    /// Its restarts, all containers together.
    pub restarts: i64,
    /// Its address; empty before it has one.
    pub ip: Box<str>,
    /// What it requests of its node.
    pub requests: ResourceList,
    /// Its priority.
    pub priority: i64,
    /// Ports of the node that it takes.
    pub host_ports: Box<[HostPort]>,
    /// Whom it wants away: the required terms of its anti-affinity.
    pub anti_affinity_terms: Box<[Value]>,
}

/// Where a pod is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "Kubernetes' own names")]
pub enum Phase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

impl Phase {
    /// It has ended for good.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// Amounts of what nodes have and pods want.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceList {
    /// Processor time, in thousandths of a core.
    pub cpu_milli: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of local disk.
    pub storage: i64,
    /// Everything else by name.
    pub extended: Box<[(Box<str>, i64)]>,
}

impl ResourceList {
    /// Of a map such as `limits` or `allocatable`.
    #[must_use]
    pub fn from_value(map: &Value) -> Self {
        let mut resources = Self::default();
        let mut extended = Vec::new();
        for (name, value) in map.as_object().into_iter().flatten() {
            let Some(amount) = value.as_str().and_then(Quantity::parse) else { continue };
            match name.as_str() {
                "cpu" => resources.cpu_milli = amount.milli(),
                "memory" => resources.memory = amount.value(),
                "ephemeral-storage" => resources.storage = amount.value(),
                "pods" => {}
                _ => extended.push((name.as_str().into(), amount.value())),
            }
        }
        resources.extended = extended.into();
        resources
    }

    /// Combines each amount with that of another.
    #[must_use]
    pub fn combine(&self, other: &Self, op: impl Fn(i64, i64) -> i64) -> Self {
        let mut extended: Vec<(Box<str>, i64)> = self.extended.to_vec();
        for (name, amount) in &other.extended {
            match extended.iter_mut().find(|(existing, _)| existing == name) {
                Some((_, existing)) => *existing = op(*existing, *amount),
                None => extended.push((name.clone(), op(0, *amount))),
            }
        }
        Self {
            cpu_milli: op(self.cpu_milli, other.cpu_milli),
            memory: op(self.memory, other.memory),
            storage: op(self.storage, other.storage),
            extended: extended.into(),
        }
    }

    /// How much of another resource there is.
    #[must_use]
    pub fn extended_amount(&self, name: &str) -> i64 {
        self.extended
            .iter()
            .find(|(existing, _)| **existing == *name)
            .map_or(0, |(_, amount)| *amount)
    }

    /// What a pod has of `requests` or `limits`: its containers together, or an init container that wants more before
    /// them.
    #[must_use]
    pub fn from_pod_spec(spec: &Value, kind: &str) -> Self {
        let mut running = Self::default();
        let mut peak = Self::default();
        for container in items(spec, "initContainers") {
            let container_resources = Self::from_value(&container["resources"][kind]);
            if text(container, "restartPolicy") == "Always" {
                running = running.combine(&container_resources, i64::saturating_add);
                peak = peak.combine(&running, i64::max);
            } else {
                peak = peak
                    .combine(&running.combine(&container_resources, i64::saturating_add), i64::max);
            }
        }
        for container in items(spec, "containers") {
            running = running
                .combine(&Self::from_value(&container["resources"][kind]), i64::saturating_add);
        }
        running
            .combine(&peak, i64::max)
            .combine(&Self::from_value(&spec["overhead"]), i64::saturating_add)
    }
}

fn boxed(text: &str) -> Box<str> {
    text.into()
}

impl PodInfo {
    fn from_pod(pod: &Value) -> Self {
        let ready = tripod_kube_api::meta::condition(pod, "Ready");
        let ready = ready.filter(|_| is_condition_true(pod, "Ready"));
        let mut host_ports = Vec::new();
        for port in items(pod, "spec.containers").flat_map(|container| items(container, "ports")) {
            if let Some(number) = port["hostPort"].as_i64().filter(|number| *number > 0) {
                host_ports.push((
                    boxed(text(port, "protocol")),
                    boxed(text(port, "hostIP")),
                    number,
                ));
            }
        }
        let restarts = items(pod, "status.containerStatuses")
            .filter_map(|status| status["restartCount"].as_i64());
        Self {
            node: text(pod, "spec.nodeName").into(),
            phase: match text(pod, "status.phase") {
                "Running" => Phase::Running,
                "Succeeded" => Phase::Succeeded,
                "Failed" => Phase::Failed,
                "Unknown" => Phase::Unknown,
                _ => Phase::Pending,
            },
            is_ready: ready.is_some(),
            ready_since: ready
                .and_then(|condition| time::parse(text(condition, "lastTransitionTime")))
                .unwrap_or(0),
            created_at: time::parse(text(pod, "metadata.creationTimestamp")).unwrap_or(0),
            restarts: restarts.sum(),
            ip: text(pod, "status.podIP").into(),
            requests: ResourceList::from_pod_spec(&pod["spec"], "requests"),
            priority: pod["spec"]["priority"].as_i64().unwrap_or(0),
            host_ports: host_ports.into(),
            anti_affinity_terms: items(&pod["spec"]["affinity"]["podAntiAffinity"], REQUIRED)
                .cloned()
                .collect(),
        }
    }
}

/// Where the value of a field stands that selectors may name. Two are not called what they are.
fn selector_field_path(field: &'static str, value: &Value) -> &'static str {
    match field {
        "status.successful" => "status.succeeded",
        "source" if text(value, "source.component").is_empty() => "reportingComponent",
        "source" => "source.component",
        other => other,
    }
}

impl Object {
    /// Reads a pair of the store; `None` if its value is no object.
    #[must_use]
    pub fn decode(
        resource: &'static Resource,
        key: &Key,
        kv: &KeyValue,
        observed_at: Duration,
    ) -> Option<Self> {
        let value: Value = serde_json::from_slice(&kv.value).ok()?;
        let meta = value.get("metadata")?;
        let labels = meta["labels"].as_object().into_iter().flatten();
        let label = |(key, value): (&String, &Value)| {
            (boxed(key), boxed(value.as_str().unwrap_or_default()))
        };
        let mut labels: Vec<_> = labels.map(label).collect();
        labels.sort_unstable();
        let owner = |owner: &Value| Owner {
            uid: text(owner, "uid").into(),
            kind: text(owner, "kind").into(),
            name: text(owner, "name").into(),
            is_controller: owner["controller"] == true,
            blocks_deletion: owner["blockOwnerDeletion"] == true,
        };
        let field = |path: &&'static str| match value_at(&value, selector_field_path(path, &value))
        {
            Value::String(text) => boxed(text),
            Value::Null if *path == "status.successful" => boxed("0"),
            Value::Null => boxed(""),
            other => other.to_string().into(),
        };
        Some(Self {
            resource,
            key: key.clone(),
            revision: kv.mod_revision,
            raw: kv.value.clone(),
            observed_at,
            uid: text(meta, "uid").into(),
            labels: labels.into(),
            owners: items(meta, "ownerReferences").map(owner).collect(),
            is_terminating: meta["deletionTimestamp"].is_string(),
            finalizers: items(meta, "finalizers").filter_map(Value::as_str).map(boxed).collect(),
            fields: resource.fields.iter().map(field).collect(),
            pod: (resource.kind == "Pod").then(|| Box::new(PodInfo::from_pod(&value))),
            splice_offset: metadata_offset(&kv.value).filter(|_| meta["resourceVersion"].is_null()),
        })
    }

    /// The whole object, with its revision.
    #[must_use]
    pub fn value(&self) -> Value {
        with_revision(&self.raw, self.revision)
    }

    /// Writes it as clients see it at a revision.
    pub fn write_at(&self, revision: Revision, out: &mut Vec<u8>) {
        let Some((before, after)) =
            self.splice_offset.and_then(|offset| self.raw.split_at_checked(offset))
        else {
            out.extend_from_slice(with_revision(&self.raw, revision).to_string().as_bytes());
            return;
        };
        out.extend_from_slice(before);
        out.extend_from_slice(format!("\"resourceVersion\":\"{revision}\"").as_bytes());
        if after.first() != Some(&b'}') {
            out.push(b',');
        }
        out.extend_from_slice(after);
    }

    /// A label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        let index = self.labels.binary_search_by(|(existing, _)| {
            let ordering: Ordering = (**existing).cmp(key);
            ordering
        });
        index.ok().map(|index| &*self.labels[index].1)
    }

    /// The value of a field that selectors may name; `None` for any other field.
    #[must_use]
    pub fn field(&self, path: &str) -> Option<&str> {
        match path {
            "metadata.name" => return Some(&self.key.name),
            "metadata.namespace" => return Some(&self.key.namespace),
            _ => {}
        }
        let index = self.resource.fields.iter().position(|field| *field == path)?;
        self.fields.get(index).map(|value| &**value)
    }

    /// The owner that controls it.
    #[must_use]
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.is_controller)
    }

    /// It was deleted for good, and waits for whoever has a finalizer on it: to delete it again changes nothing.
    #[must_use]
    pub fn is_blocked_by_finalizers(&self) -> bool {
        self.is_terminating
            && !self.finalizers.is_empty()
            && self.value()["metadata"]["deletionGracePeriodSeconds"] == 0
    }

    /// What is known of it as a pod; an empty pod's for anything else.
    #[must_use]
    pub fn pod(&self) -> &PodInfo {
        static EMPTY: std::sync::LazyLock<PodInfo> = std::sync::LazyLock::new(PodInfo::default);
        self.pod.as_deref().unwrap_or(&EMPTY)
    }
}

/// The place behind `"metadata":{` of an object; none where it stands otherwise.
fn metadata_offset(json: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"\"metadata\":{";
    let (mut depth, mut in_string, mut offset) = (0_u32, false, 0);
    while let Some(byte) = json.get(offset) {
        match byte {
            b'\\' if in_string => offset += 1,
            b'"' if !in_string && depth == 1 && json.get(offset..)?.starts_with(NAME) => {
                return Some(offset + NAME.len());
            }
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth = depth.checked_sub(1)?,
            _ => {}
        }
        offset += 1;
    }
    None
}

/// Stored JSON as a value, with the revision that clients see.
#[must_use]
pub fn with_revision(raw: &[u8], revision: Revision) -> Value {
    let mut value: Value = serde_json::from_slice(raw).unwrap_or_default();
    tripod_kube_api::meta::child_object_mut(&mut value, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_requests_account_for_init_containers() {
        let container =
            |cpu: &str| json!({"resources": {"requests": {"cpu": cpu, "memory": "1Mi"}}});
        let spec = json!({"containers": [container("100m"), container("200m")], "initContainers": [container("250m")]});
        let resources = ResourceList::from_pod_spec(&spec, "requests");
        assert_eq!((resources.cpu_milli, resources.memory), (300, 2 << 20));
        let spec = json!({"containers": [container("100m")], "initContainers": [container("1")]});
        assert_eq!(ResourceList::from_pod_spec(&spec, "requests").cpu_milli, 1000);
    }

    #[test]
    fn decodes_labels_and_selectable_fields() {
        let pods = tripod_kube_api::kinds::find("", "v1", "pods").unwrap();
        let value = json!({
            "metadata": {"name": "a", "labels": {"b": "2", "a": "1"}},
            "spec": {"nodeName": "n"}, "status": {"phase": "Running"},
        });
        let kv =
            KeyValue { value: value.to_string().into(), mod_revision: 7, ..KeyValue::default() };
        let object = Object::decode(pods, &Key::new("ns", "a"), &kv, Duration::ZERO).unwrap();
        assert_eq!((object.label("b"), object.label("c")), (Some("2"), None));
        assert_eq!(object.field("spec.nodeName"), Some("n"));
        assert_eq!(object.field("spec.other"), None);
        let mut written = Vec::new();
        object.write_at(7, &mut written);
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), object.value());
        assert_eq!(object.value()["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn finds_only_top_level_metadata() {
        let json = br#"{"data":{"metadata":{"a":"\"metadata\":{"}},"metadata":{"name":"x"}}"#;
        let offset = metadata_offset(json).unwrap();
        assert!(json[offset..].starts_with(b"\"name\""));
        assert_eq!(metadata_offset(b"{}"), None);
    }
}
