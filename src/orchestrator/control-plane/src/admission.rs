//! What a new pod is given besides its defaults: an identity, a priority, patience with failing nodes.

mod limit_ranger;
pub(crate) mod quota;

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{inner, items, text},
    status::Status,
    validate,
};

use crate::{
    object::{CLAIM_IN_USE, VOLUME_IN_USE},
    registry::{ROOT_CERTIFICATE, Registry},
    resources::{kind, pods, priority_classes, service_accounts},
    settings::letters,
};

/// The annotation by which an Ingress named its class before there were any.
const OLD_CLASS: &str = "kubernetes.io/ingress.class";
/// Where containers find their identity.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Lifetime of a token in a pod, in seconds; renewed long before.
const TOKEN_S: i64 = 3607;
/// How long a pod stays on a node that does not answer, in seconds.
const TOLERATED_S: i64 = 300;

/// What a refusal calls a new pod: one whose name is still to be made up, by its beginning.
pub(super) fn called(pod: &Value) -> &str {
    let name = text(pod, "metadata.name");
    if name.is_empty() { text(pod, "metadata.generateName") } else { name }
}

impl Registry {
    /// Completes a new object by what others say.
    pub(super) async fn admit(
        &self,
        resource: &'static Resource,
        namespace: &str,
        object: &mut Value,
    ) -> Result<(), Status> {
        let errors = validate::created(resource, object);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, text(object, "metadata.name"), &errors));
        }
        let finalizer = match resource.kind {
            "PersistentVolumeClaim" => Some(CLAIM_IN_USE),
            "PersistentVolume" => Some(VOLUME_IN_USE),
            _ => None,
        };
        if let Some(finalizer) = finalizer {
            let all = inner(object, "metadata").entry("finalizers").or_insert_with(|| json!([]));
            if let Value::Array(all) = all
                && !all.iter().any(|known| known == finalizer)
            {
                all.push(finalizer.into());
            }
        }
        self.admit_default_class(resource, object);
        let class = text(object, "spec.runtimeClassName");
        if resource.kind == "Pod" && !class.is_empty() {
            let why = format!("pod rejected: RuntimeClass {class:?} not found");
            return Err(Status::forbidden(resource, called(object), &why));
        }
        match resource.kind {
            "PriorityClass" => return self.admit_class(object),
            "PersistentVolumeClaim" => return self.admit_claim(namespace, object),
            _ => {}
        }
        if resource.kind != "Pod" {
            return Ok(());
        }
        self.admit_limits(namespace, object)?;
        self.admit_account(namespace, object).await?;
        self.admit_priority(object).await?;
        let tolerations = inner(object, "spec").entry("tolerations").or_insert_with(|| json!([]));
        if let Value::Array(list) = tolerations {
            for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
                let covers = |one: &Value| {
                    let (of_key, effect) = (text(one, "key"), text(one, "effect"));
                    (of_key == key || of_key.is_empty())
                        && (effect == "NoExecute" || effect.is_empty())
                };
                if !list.iter().any(covers) {
                    list.push(json!({
                        "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATED_S,
                    }));
                }
            }
        }
        Ok(())
    }

    /// Who names no class has the one that is marked, the newest of several. An empty name is none.
    fn admit_default_class(&self, resource: &Resource, object: &mut Value) {
        let (classes, mark, field) = match resource.kind {
            "Ingress" if object["metadata"]["annotations"][OLD_CLASS].is_null() => (
                kind("networking.k8s.io/v1", "IngressClass"),
                "ingressclass.kubernetes.io/is-default-class",
                "ingressClassName",
            ),
            "PersistentVolumeClaim" => (
                kind("storage.k8s.io/v1", "StorageClass"),
                "storageclass.kubernetes.io/is-default-class",
                "storageClassName",
            ),
            _ => return,
        };
        if !object["spec"][field].is_null() {
            return;
        }
        let is_marked = |class: &Value| class["metadata"]["annotations"][mark] == "true";
        let all = self.hub.objects(classes, "");
        let marked = all.iter().map(|class| class.value()).filter(is_marked);
        let newest =
            marked.max_by_key(|class| text(class, "metadata.creationTimestamp").to_owned());
        if let Some(class) = newest {
            inner(object, "spec").insert(field.to_owned(), class["metadata"]["name"].clone());
        }
    }

    /// Only one class can be that of pods that name none.
    fn admit_class(&self, class: &Value) -> Result<(), Status> {
        let all = self.hub.objects(priority_classes(), "");
        let mut defaults =
            all.iter().map(|one| one.value()).filter(|one| one["globalDefault"] == true);
        let Some(known) = defaults.next().filter(|_| class["globalDefault"] == true) else {
            return Ok(());
        };
        let why = format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            text(&known, "metadata.name")
        );
        Err(Status::forbidden(priority_classes(), text(class, "metadata.name"), &why))
    }

    async fn admit_account(&self, namespace: &str, pod: &mut Value) -> Result<(), Status> {
        let spec = inner(pod, "spec");
        let name =
            spec.get("serviceAccountName").and_then(Value::as_str).filter(|name| !name.is_empty());
        let name = name.unwrap_or("default").to_owned();
        spec.insert("serviceAccountName".to_owned(), name.clone().into());
        spec.insert("serviceAccount".to_owned(), name.clone().into());
        let account = self.known(service_accounts(), namespace, &name).await.map_err(|error| {
            if !error.is_not_found() {
                return error;
            }
            let why = format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found");
            Status::forbidden(pods(), called(pod), &why)
        })?;
        let spec = inner(pod, "spec");
        if !spec.contains_key("imagePullSecrets") && !account["imagePullSecrets"].is_null() {
            spec.insert("imagePullSecrets".to_owned(), account["imagePullSecrets"].clone());
        }
        let wants_token = spec.get("automountServiceAccountToken").and_then(Value::as_bool);
        if wants_token.or(account["automountServiceAccountToken"].as_bool()) != Some(false) {
            mount_token(
                pod,
                &format!("kube-api-access-{}", letters(self.surroundings.random(), 5)),
            );
        }
        Ok(())
    }

    async fn admit_priority(&self, pod: &mut Value) -> Result<(), Status> {
        let name = text(pod, "spec.priorityClassName").to_owned();
        let class = if name.is_empty() {
            let all = self.hub.objects(priority_classes(), "");
            all.iter().map(|class| class.value()).find(|class| class["globalDefault"] == true)
        } else {
            let found = self.known(priority_classes(), "", &name).await.map_err(|error| {
                let why = format!("no PriorityClass with name {name} was found");
                if error.is_not_found() {
                    Status::forbidden(pods(), called(pod), &why)
                } else {
                    error
                }
            })?;
            Some(found)
        };
        let value = class.as_ref().and_then(|class| class["value"].as_i64()).unwrap_or(0);
        let policy = class
            .as_ref()
            .map(|class| text(class, "preemptionPolicy"))
            .filter(|policy| !policy.is_empty());
        let policy = policy.unwrap_or("PreemptLowerPriority").to_owned();
        // Both follow from the class; who says the same again may.
        for (what, field, computed) in [
            ("integer value of priority", "priority", json!(value)),
            ("string value of PreemptionPolicy", "preemptionPolicy", json!(policy)),
        ] {
            let given = &pod["spec"][field];
            if !given.is_null() && *given != computed {
                let why = format!(
                    "the {what} ({}) must not be provided in pod spec; priority admission controller computed {} from \
                     the given PriorityClass name",
                    given.to_string().trim_matches('"'),
                    computed.to_string().trim_matches('"')
                );
                return Err(Status::forbidden(pods(), text(pod, "metadata.name"), &why));
            }
        }
        let spec = inner(pod, "spec");
        if let Some(class) = &class {
            spec.insert("priorityClassName".to_owned(), text(class, "metadata.name").into());
        }
        spec.insert("priority".to_owned(), value.into());
        spec.insert("preemptionPolicy".to_owned(), policy.into());
        Ok(())
    }
}

/// Mounts a token, the cluster's authority and the namespace into every container that has none there yet.
fn mount_token(pod: &mut Value, volume: &str) {
    let mut is_used = false;
    for list in ["initContainers", "containers"] {
        let containers = inner(pod, "spec").get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            if items(container, "volumeMounts").any(|mount| text(mount, "mountPath") == TOKEN_DIR) {
                continue;
            }
            let mounts = tripod_kube_api::meta::fields(container)
                .entry("volumeMounts")
                .or_insert_with(|| json!([]));
            if let Value::Array(mounts) = mounts {
                mounts.push(json!({ "name": volume, "readOnly": true, "mountPath": TOKEN_DIR }));
                is_used = true;
            }
        }
    }
    let volumes = inner(pod, "spec").entry("volumes").or_insert_with(|| json!([]));
    if let (Value::Array(volumes), true) = (volumes, is_used) {
        let namespace = json!({ "path": "namespace", "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" } });
        volumes.push(json!({ "name": volume, "projected": { "defaultMode": 420, "sources": [
            { "serviceAccountToken": { "expirationSeconds": TOKEN_S, "path": "token" } },
            { "configMap": { "name": ROOT_CERTIFICATE, "items": [{ "key": "ca.crt", "path": "ca.crt" }] } },
            { "downwardAPI": { "items": [namespace] } },
        ] } }));
    }
}
