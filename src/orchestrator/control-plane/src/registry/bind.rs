//! Binds pods to nodes, one at a time or as a group.

use futures::future::try_join_all;
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, is_terminating, items, text},
    status::Status,
};
use tripod_storage::Revision;

use super::{ATTEMPTS_MAX, Registry, set_revision, transaction::Transaction};
use crate::{
    admission::{Attributes, Operation, webhook::Matches},
    resources::pods,
    store::object_key,
    strategy,
};

/// Maximum number of pods that one transaction binds.
pub const BIND_GROUP_MAX: usize = 512;

/// The assignment of one pod to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodBinding {
    /// The pod's name.
    pub name: String,
    /// The pod's UID. If it is empty, any pod with that name is bound.
    pub uid: String,
    /// The node's name.
    pub node: String,
}

/// Returns a `Binding` object.
fn binding_object(namespace: &str, name: &str, uid: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Binding",
        "metadata": { "name": name, "namespace": namespace, "uid": uid },
        "target": { "kind": "Node", "name": node },
    })
}

impl Registry {
    /// Binds a pod to a node.
    ///
    /// # Errors
    /// Returns `Conflict` if the pod is already bound, is terminating or has another UID.
    pub async fn bind(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        node: &str,
    ) -> Result<Value, Status> {
        let bindings = [binding_object(namespace, name, uid, node)];
        let (revision, mut bound) = self.create_bindings(namespace, &bindings, false).await?;
        Ok(set_revision(bound.pop().unwrap_or_default(), revision))
    }

    /// Binds all pods in one store transaction, or none of them. Returns its revision.
    ///
    /// # Errors
    /// Returns `Conflict` if a pod is missing or [`Registry::bind`] would refuse it, and
    /// `BadRequest` if there are more than [`BIND_GROUP_MAX`] pods or their JSON exceeds the store's
    /// request size limit.
    pub async fn bind_group(
        &self,
        namespace: &str,
        group: &[PodBinding],
    ) -> Result<Revision, Status> {
        if group.len() > BIND_GROUP_MAX {
            return Err(Status::bad_request(format!(
                "failed to bind {} pods at once: the limit is {BIND_GROUP_MAX}",
                group.len()
            )));
        }
        let bindings: Vec<Value> = group
            .iter()
            .map(|pod| binding_object(namespace, &pod.name, &pod.uid, &pod.node))
            .collect();
        match self.create_bindings(namespace, &bindings, false).await {
            Err(error) if error.is_not_found() => {
                Err(Status { code: 409, reason: "Conflict", ..error })
            }
            outcome => Ok(outcome?.0),
        }
    }

    /// Admits and applies `Binding` objects atomically. Returns the revision and the bound pods.
    pub(crate) async fn create_bindings(
        &self,
        namespace: &str,
        bindings: &[Value],
        dry_run: bool,
    ) -> Result<(Revision, Vec<Value>), Status> {
        let required = self.required_durability(pods(), "binding", dry_run)?;
        let outcome = self.bind_at_quorum(namespace, bindings, dry_run).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn bind_at_quorum(
        &self,
        namespace: &str,
        bindings: &[Value],
        dry_run: bool,
    ) -> Result<(Revision, Vec<Value>), Status> {
        let webhooks = self.matching_webhooks(Operation::Create, pods(), "binding");
        for attempt in 0..ATTEMPTS_MAX {
            let may_be_stale = attempt == 0 && !dry_run && webhooks.is_empty();
            let mut preparations = Vec::with_capacity(bindings.len());
            for binding in bindings {
                preparations.push(self.prepare_bind(
                    namespace,
                    binding,
                    &webhooks,
                    may_be_stale,
                    dry_run,
                ));
            }
            let prepared = match try_join_all(preparations).await {
                Err(_) if may_be_stale => continue,
                prepared => prepared?,
            };
            let mut transaction = Transaction::default();
            for (revision, pod) in &prepared {
                let key = object_key(pods(), namespace, text(pod, "metadata.name"));
                transaction.write(pods(), &key, *revision, None, Some(pod));
            }
            let committed = if dry_run { Some(0) } else { self.commit(transaction).await? };
            if let Some(revision) = committed {
                return Ok((revision, prepared.into_iter().map(|(_, pod)| pod).collect()));
            }
        }
        let name = bindings.first().map_or("", |binding| text(binding, "metadata.name"));
        Err(Status::modified(pods(), name))
    }

    /// Admits one binding. Returns the pod's current revision and its bound version.
    async fn prepare_bind(
        &self,
        namespace: &str,
        binding: &Value,
        webhooks: &Matches,
        may_be_stale: bool,
        dry_run: bool,
    ) -> Result<(Revision, Value), Status> {
        let name = text(binding, "metadata.name");
        let loaded = self.load(pods(), namespace, name, may_be_stale).await?;
        let (mut pod, mut binding) = (loaded.parse(), binding.clone());
        if let Some(reason) = bind_conflict(&pod, name, text(&binding, "metadata.uid")) {
            return Err(Status::conflict(pods(), name, &reason));
        }
        let attrs = Attributes {
            old: Some(&pod),
            old_revision: loaded.revision,
            dry_run,
            ..self.attributes(Operation::Create, pods(), "binding", namespace, name)
        };
        self.admit_mutating(&attrs, webhooks, &mut binding).await?;
        let node = text(&binding, "target.name");
        if node.is_empty() {
            return Err(Status::bad_request("target.name: Required value"));
        }
        self.admit_validating(&attrs, webhooks, &binding).await?;
        strategy::bind(&mut pod, node, self.env.now());
        for (name, value) in binding["metadata"]["annotations"].as_object().into_iter().flatten() {
            child_object_mut(&mut pod["metadata"], "annotations")
                .insert(name.clone(), value.clone());
        }
        Ok((loaded.revision, pod))
    }
}

/// Returns the reason if a pod cannot be bound.
fn bind_conflict(pod: &Value, name: &str, uid: &str) -> Option<String> {
    let assigned = text(pod, "spec.nodeName");
    if !uid.is_empty() && uid != text(pod, "metadata.uid") {
        Some(format!("Precondition failed: UID in precondition: {uid}"))
    } else if is_terminating(pod) {
        Some(format!("pod {name} is being deleted, cannot be assigned to a host"))
    } else if !assigned.is_empty() {
        Some(format!("pod {name} is already assigned to node \"{assigned}\""))
    } else {
        let is_gated = items(pod, "spec.schedulingGates").next().is_some();
        is_gated.then(|| format!("pod {name} has non-empty .spec.schedulingGates"))
    }
}
