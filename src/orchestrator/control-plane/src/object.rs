//! An object as it is cached: its bytes, and what is looked at often.

use std::{cmp::Ordering, sync::Arc, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use tripod_kube_api::{
    kinds::Resource,
    meta::{at, is_true, items, text},
    quantity::Quantity,
    time,
};
use tripod_storage::{KeyValue, Revision};

/// What holds a claim that pods use, and a volume that is a claim's: new ones have it.
pub const CLAIM_IN_USE: &str = "kubernetes.io/pvc-protection";
/// See [`CLAIM_IN_USE`].
pub const VOLUME_IN_USE: &str = "kubernetes.io/pv-protection";

/// The label of nodes with their data center.
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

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
    pub controls: bool,
    /// It must wait for the object to go, if it goes first.
    pub blocks: bool,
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
    pub seen: Duration,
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
    pub pod: Option<Box<PodFacts>>,
    /// Where its revision goes into the bytes.
    splice: Option<usize>,
}

/// What scheduler, endpoints and controllers ask of every pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFacts {
    /// The node it is bound to; empty before.
    pub node: Box<str>,
    /// `status.phase`.
    pub phase: Phase,
    /// Its condition `Ready` is true.
    pub is_ready: bool,
    /// Since when, in seconds since 1970.
    pub ready_since: i64,
    /// When it was made, in seconds since 1970.
    pub created: i64,
    /// Its restarts, all containers together.
    pub restarts: i64,
    /// Its address; empty before it has one.
    pub ip: Box<str>,
    /// What it requests of its node.
    pub requests: Amounts,
    /// Its priority.
    pub priority: i64,
    /// Ports of the node that it takes.
    pub host_ports: Box<[HostPort]>,
    /// Whom it wants away: the required terms of its anti-affinity.
    pub repels: Box<[Value]>,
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
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// Amounts of what nodes have and pods want.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    /// Processor time, in thousandths of a core.
    pub cpu_milli: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of local disk.
    pub storage: i64,
    /// Everything else by name.
    pub others: Box<[(Box<str>, i64)]>,
}

impl Amounts {
    /// Of a map such as `limits` or `allocatable`.
    #[must_use]
    pub fn of(map: &Value) -> Self {
        let mut amounts = Self::default();
        let mut others = Vec::new();
        for (name, value) in map.as_object().into_iter().flatten() {
            let Some(amount) = value.as_str().and_then(Quantity::parse) else { continue };
            match name.as_str() {
                "cpu" => amounts.cpu_milli = amount.milli(),
                "memory" => amounts.memory = amount.value(),
                "ephemeral-storage" => amounts.storage = amount.value(),
                "pods" => {}
                _ => others.push((name.as_str().into(), amount.value())),
            }
        }
        amounts.others = others.into();
        amounts
    }

    /// Combines each amount with that of another.
    #[must_use]
    pub fn with(&self, other: &Self, combine: impl Fn(i64, i64) -> i64) -> Self {
        let mut others: Vec<(Box<str>, i64)> = self.others.to_vec();
        for (name, amount) in &other.others {
            match others.iter_mut().find(|(known, _)| known == name) {
                Some((_, known)) => *known = combine(*known, *amount),
                None => others.push((name.clone(), combine(0, *amount))),
            }
        }
        Self {
            cpu_milli: combine(self.cpu_milli, other.cpu_milli),
            memory: combine(self.memory, other.memory),
            storage: combine(self.storage, other.storage),
            others: others.into(),
        }
    }

    /// How much of another resource there is.
    #[must_use]
    pub fn other(&self, name: &str) -> i64 {
        self.others.iter().find(|(known, _)| **known == *name).map_or(0, |(_, amount)| *amount)
    }

    /// What a pod has of `requests` or `limits`: its containers together, or an init container that wants more before
    /// them.
    #[must_use]
    pub fn of_pod(spec: &Value, kind: &str) -> Self {
        let mut running = Self::default();
        let mut peak = Self::default();
        for container in items(spec, "initContainers") {
            let wanted = Self::of(&container["resources"][kind]);
            if text(container, "restartPolicy") == "Always" {
                running = running.with(&wanted, i64::saturating_add);
                peak = peak.with(&running, i64::max);
            } else {
                peak = peak.with(&running.with(&wanted, i64::saturating_add), i64::max);
            }
        }
        for container in items(spec, "containers") {
            running = running.with(&Self::of(&container["resources"][kind]), i64::saturating_add);
        }
        running.with(&peak, i64::max).with(&Self::of(&spec["overhead"]), i64::saturating_add)
    }
}

fn boxed(text: &str) -> Box<str> {
    text.into()
}

impl PodFacts {
    fn of(pod: &Value) -> Self {
        let ready = tripod_kube_api::meta::condition(pod, "Ready");
        let ready = ready.filter(|_| is_true(pod, "Ready"));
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
        let restarts =
            items(pod, "status.containerStatuses").filter_map(|one| one["restartCount"].as_i64());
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
                .and_then(|one| time::parse(text(one, "lastTransitionTime")))
                .unwrap_or(0),
            created: time::parse(text(pod, "metadata.creationTimestamp")).unwrap_or(0),
            restarts: restarts.sum(),
            ip: text(pod, "status.podIP").into(),
            requests: Amounts::of_pod(&pod["spec"], "requests"),
            priority: pod["spec"]["priority"].as_i64().unwrap_or(0),
            host_ports: host_ports.into(),
            repels: items(&pod["spec"]["affinity"]["podAntiAffinity"], REQUIRED).cloned().collect(),
        }
    }
}

/// Where the value of a field stands that selectors may name. Two are not called what they are.
fn place_of(field: &'static str, value: &Value) -> &'static str {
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
    pub fn read(
        resource: &'static Resource,
        key: &Key,
        kv: &KeyValue,
        seen: Duration,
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
            controls: owner["controller"] == true,
            blocks: owner["blockOwnerDeletion"] == true,
        };
        let field = |path: &&'static str| match at(&value, place_of(path, &value)) {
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
            seen,
            uid: text(meta, "uid").into(),
            labels: labels.into(),
            owners: items(meta, "ownerReferences").map(owner).collect(),
            is_terminating: meta["deletionTimestamp"].is_string(),
            finalizers: items(meta, "finalizers").filter_map(Value::as_str).map(boxed).collect(),
            fields: resource.fields.iter().map(field).collect(),
            pod: (resource.kind == "Pod").then(|| Box::new(PodFacts::of(&value))),
            splice: metadata_at(&kv.value).filter(|_| meta["resourceVersion"].is_null()),
        })
    }

    /// The whole object, with its revision.
    #[must_use]
    pub fn value(&self) -> Value {
        with_revision(&self.raw, self.revision)
    }

    /// Writes it as clients see it at a revision.
    pub fn write_at(&self, revision: Revision, to: &mut Vec<u8>) {
        let Some((before, after)) = self.splice.and_then(|at| self.raw.split_at_checked(at)) else {
            to.extend_from_slice(with_revision(&self.raw, revision).to_string().as_bytes());
            return;
        };
        to.extend_from_slice(before);
        to.extend_from_slice(format!("\"resourceVersion\":\"{revision}\"").as_bytes());
        if after.first() != Some(&b'}') {
            to.push(b',');
        }
        to.extend_from_slice(after);
    }

    /// A label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        let place = self.labels.binary_search_by(|(known, _)| {
            let ordering: Ordering = (**known).cmp(key);
            ordering
        });
        place.ok().map(|place| &*self.labels[place].1)
    }

    /// The value of a field that selectors may name; `None` for any other field.
    #[must_use]
    pub fn field(&self, path: &str) -> Option<&str> {
        match path {
            "metadata.name" => return Some(&self.key.name),
            "metadata.namespace" => return Some(&self.key.namespace),
            _ => {}
        }
        let place = self.resource.fields.iter().position(|field| *field == path)?;
        self.fields.get(place).map(|value| &**value)
    }

    /// The owner that controls it.
    #[must_use]
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.controls)
    }

    /// It was deleted for good, and waits for whoever has a finalizer on it: to delete it again changes nothing.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.is_terminating
            && !self.finalizers.is_empty()
            && self.value()["metadata"]["deletionGracePeriodSeconds"] == 0
    }

    /// What is known of it as a pod; an empty pod's for anything else.
    #[must_use]
    pub fn pod(&self) -> &PodFacts {
        static NONE: std::sync::LazyLock<PodFacts> = std::sync::LazyLock::new(PodFacts::default);
        self.pod.as_deref().unwrap_or(&NONE)
    }
}

/// The place behind `"metadata":{` of an object; none where it stands otherwise.
fn metadata_at(json: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"\"metadata\":{";
    let (mut depth, mut in_text, mut at) = (0_u32, false, 0);
    while let Some(byte) = json.get(at) {
        match byte {
            b'\\' if in_text => at += 1,
            b'"' if !in_text && depth == 1 && json.get(at..)?.starts_with(NAME) => {
                return Some(at + NAME.len());
            }
            b'"' => in_text = !in_text,
            b'{' | b'[' if !in_text => depth += 1,
            b'}' | b']' if !in_text => depth = depth.checked_sub(1)?,
            _ => {}
        }
        at += 1;
    }
    None
}

/// Stored JSON as a value, with the revision that clients see.
#[must_use]
pub fn with_revision(raw: &[u8], revision: Revision) -> Value {
    let mut value: Value = serde_json::from_slice(raw).unwrap_or_default();
    tripod_kube_api::meta::inner(&mut value, "metadata")
        .insert("resourceVersion".to_owned(), revision.to_string().into());
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_requests_its_containers_or_a_larger_init_container() {
        let wants = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu, "memory": "1Mi"}}});
        let spec = json!({"containers": [wants("100m"), wants("200m")], "initContainers": [wants("250m")]});
        let amounts = Amounts::of_pod(&spec, "requests");
        assert_eq!((amounts.cpu_milli, amounts.memory), (300, 2 << 20));
        let spec = json!({"containers": [wants("100m")], "initContainers": [wants("1")]});
        assert_eq!(Amounts::of_pod(&spec, "requests").cpu_milli, 1000);
    }

    #[test]
    fn an_object_is_read_with_what_selectors_ask() {
        let pods = tripod_kube_api::kinds::find("", "v1", "pods").unwrap();
        let value = json!({
            "metadata": {"name": "a", "labels": {"b": "2", "a": "1"}},
            "spec": {"nodeName": "n"}, "status": {"phase": "Running"},
        });
        let kv =
            KeyValue { value: value.to_string().into(), mod_revision: 7, ..KeyValue::default() };
        let object = Object::read(pods, &Key::new("ns", "a"), &kv, Duration::ZERO).unwrap();
        assert_eq!((object.label("b"), object.label("c")), (Some("2"), None));
        assert_eq!(object.field("spec.nodeName"), Some("n"));
        assert_eq!(object.field("spec.other"), None);
        let mut written = Vec::new();
        object.write_at(7, &mut written);
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), object.value());
        assert_eq!(object.value()["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn only_the_objects_own_metadata_gets_the_revision() {
        let json = br#"{"data":{"metadata":{"a":"\"metadata\":{"}},"metadata":{"name":"x"}}"#;
        let at = metadata_at(json).unwrap();
        assert!(json[at..].starts_with(b"\"name\""));
        assert_eq!(metadata_at(b"{}"), None);
    }
}
