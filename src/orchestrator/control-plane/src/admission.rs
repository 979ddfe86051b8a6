//! Admission for new objects: service accounts, priority, default tolerations and default classes.

mod limit_ranger;
pub(crate) mod quota;

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{child_object_mut, items, text},
    status::Status,
    validate,
};

use crate::{
    object::{PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER},
    registry::{ROOT_CA_CONFIG_MAP, Registry},
    resources::{kind, pods, priority_classes, service_accounts},
    settings::name_suffix,
};

/// Annotation that selected an Ingress's class before IngressClass existed.
const LEGACY_INGRESS_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Mount path of the service account token.
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Lifetime of a projected token in seconds. It is renewed well before it expires.
const TOKEN_TTL_S: i64 = 3607;
/// How long pods tolerate a not-ready or unreachable node by default, in seconds.
const DEFAULT_TOLERATION_S: i64 = 300;

/// Returns a new pod's name for error messages, falling back to `generateName`.
pub(super) fn display_name(pod: &Value) -> &str {
    let name = text(pod, "metadata.name");
    if name.is_empty() { text(pod, "metadata.generateName") } else { name }
}

impl Registry {
    /// Runs mutating and validating admission on a new object.
    pub(super) async fn admit(
        &self,
        resource: &Resource,
        namespace: &str,
        object: &mut Value,
    ) -> Result<(), Status> {
        let errors = validate::on_create(resource, object);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, text(object, "metadata.name"), &errors));
        }
        let finalizer = match resource.builtin_kind() {
            "PersistentVolumeClaim" => Some(PVC_PROTECTION_FINALIZER),
            "PersistentVolume" => Some(PV_PROTECTION_FINALIZER),
            _ => None,
        };
        if let Some(finalizer) = finalizer {
            let finalizers = child_object_mut(object, "metadata")
                .entry("finalizers")
                .or_insert_with(|| json!([]));
            if let Value::Array(finalizers) = finalizers
                && !finalizers.iter().any(|existing| existing == finalizer)
            {
                finalizers.push(finalizer.into());
            }
        }
        self.admit_default_class(resource, object);
        let class = text(object, "spec.runtimeClassName");
        if resource.builtin_kind() == "Pod" && !class.is_empty() {
            let reason = format!("pod rejected: RuntimeClass {class:?} not found");
            return Err(Status::forbidden(resource, display_name(object), &reason));
        }
        match resource.builtin_kind() {
            "PriorityClass" => return self.admit_priority_class(object),
            "PersistentVolumeClaim" => return self.admit_claim(namespace, object),
            _ => {}
        }
        if resource.builtin_kind() != "Pod" {
            return Ok(());
        }
        self.admit_limits(namespace, object)?;
        self.admit_service_account(namespace, object).await?;
        self.admit_priority(object).await?;
        let tolerations =
            child_object_mut(object, "spec").entry("tolerations").or_insert_with(|| json!([]));
        if let Value::Array(list) = tolerations {
            for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
                let covers = |toleration: &Value| {
                    let (tolerated_key, effect) =
                        (text(toleration, "key"), text(toleration, "effect"));
                    (tolerated_key == key || tolerated_key.is_empty())
                        && (effect == "NoExecute" || effect.is_empty())
                };
                if !list.iter().any(covers) {
                    list.push(json!({
                        "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEFAULT_TOLERATION_S,
                    }));
                }
            }
        }
        Ok(())
    }

    /// Sets the default IngressClass or StorageClass if none is given. The newest default wins. An
    /// empty name opts out.
    fn admit_default_class(&self, resource: &Resource, object: &mut Value) {
        let (classes, default_annotation, field) = match resource.builtin_kind() {
            "Ingress"
                if object["metadata"]["annotations"][LEGACY_INGRESS_CLASS_ANNOTATION].is_null() =>
            {
                (
                    kind("networking.k8s.io/v1", "IngressClass"),
                    "ingressclass.kubernetes.io/is-default-class",
                    "ingressClassName",
                )
            }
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
        let is_default =
            |class: &Value| class["metadata"]["annotations"][default_annotation] == "true";
        let objects = self.cache.objects(classes, "");
        let defaults = objects.iter().map(|class| class.value()).filter(is_default);
        let newest =
            defaults.max_by_key(|class| text(class, "metadata.creationTimestamp").to_owned());
        if let Some(class) = newest {
            child_object_mut(object, "spec")
                .insert(field.to_owned(), class["metadata"]["name"].clone());
        }
    }

    /// Rejects a second global default PriorityClass.
    fn admit_priority_class(&self, class: &Value) -> Result<(), Status> {
        let objects = self.cache.objects(priority_classes(), "");
        let mut defaults = objects
            .iter()
            .map(|other| other.value())
            .filter(|other| other["globalDefault"] == true);
        let Some(existing) = defaults.next().filter(|_| class["globalDefault"] == true) else {
            return Ok(());
        };
        let reason = format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            text(&existing, "metadata.name")
        );
        Err(Status::forbidden(priority_classes(), text(class, "metadata.name"), &reason))
    }

    async fn admit_service_account(&self, namespace: &str, pod: &mut Value) -> Result<(), Status> {
        let spec = child_object_mut(pod, "spec");
        let name =
            spec.get("serviceAccountName").and_then(Value::as_str).filter(|name| !name.is_empty());
        let name = name.unwrap_or("default").to_owned();
        spec.insert("serviceAccountName".to_owned(), name.clone().into());
        spec.insert("serviceAccount".to_owned(), name.clone().into());
        let account = self.get_cached(service_accounts(), namespace, &name).await.map_err(|error| {
            if !error.is_not_found() {
                return error;
            }
            let reason = format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found");
            Status::forbidden(pods(), display_name(pod), &reason)
        })?;
        let spec = child_object_mut(pod, "spec");
        if !spec.contains_key("imagePullSecrets") && !account["imagePullSecrets"].is_null() {
            spec.insert("imagePullSecrets".to_owned(), account["imagePullSecrets"].clone());
        }
        let automount = spec.get("automountServiceAccountToken").and_then(Value::as_bool);
        if automount.or(account["automountServiceAccountToken"].as_bool()) != Some(false) {
            mount_token(pod, &format!("kube-api-access-{}", name_suffix(self.env.random(), 5)));
        }
        Ok(())
    }

    async fn admit_priority(&self, pod: &mut Value) -> Result<(), Status> {
        let name = text(pod, "spec.priorityClassName").to_owned();
        let class = if name.is_empty() {
            let objects = self.cache.objects(priority_classes(), "");
            objects.iter().map(|class| class.value()).find(|class| class["globalDefault"] == true)
        } else {
            let found = self.get_cached(priority_classes(), "", &name).await.map_err(|error| {
                let reason = format!("no PriorityClass with name {name} was found");
                if error.is_not_found() {
                    Status::forbidden(pods(), display_name(pod), &reason)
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
        // Both fields are derived from the class. Explicit values must match.
        for (description, field, computed) in [
            ("integer value of priority", "priority", json!(value)),
            ("string value of PreemptionPolicy", "preemptionPolicy", json!(policy)),
        ] {
            let specified = &pod["spec"][field];
            if !specified.is_null() && *specified != computed {
                let reason = format!(
                    "the {description} ({}) must not be provided in pod spec; priority admission controller computed {} from \
                     the given PriorityClass name",
                    specified.to_string().trim_matches('"'),
                    computed.to_string().trim_matches('"')
                );
                return Err(Status::forbidden(pods(), text(pod, "metadata.name"), &reason));
            }
        }
        let spec = child_object_mut(pod, "spec");
        if let Some(class) = &class {
            spec.insert("priorityClassName".to_owned(), text(class, "metadata.name").into());
        }
        spec.insert("priority".to_owned(), value.into());
        spec.insert("preemptionPolicy".to_owned(), policy.into());
        Ok(())
    }
}

/// Mounts the token, CA certificate and namespace into every container without a mount at that
/// path.
fn mount_token(pod: &mut Value, volume: &str) {
    let mut is_used = false;
    for list in ["initContainers", "containers"] {
        let containers = child_object_mut(pod, "spec").get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            if items(container, "volumeMounts").any(|mount| text(mount, "mountPath") == TOKEN_DIR) {
                continue;
            }
            let mounts = tripod_kube_api::meta::object_mut(container)
                .entry("volumeMounts")
                .or_insert_with(|| json!([]));
            if let Value::Array(mounts) = mounts {
                mounts.push(json!({ "name": volume, "readOnly": true, "mountPath": TOKEN_DIR }));
                is_used = true;
            }
        }
    }
    let volumes = child_object_mut(pod, "spec").entry("volumes").or_insert_with(|| json!([]));
    if let (Value::Array(volumes), true) = (volumes, is_used) {
        let namespace = json!({ "path": "namespace", "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" } });
        volumes.push(json!({ "name": volume, "projected": { "defaultMode": 420, "sources": [
            { "serviceAccountToken": { "expirationSeconds": TOKEN_TTL_S, "path": "token" } },
            { "configMap": { "name": ROOT_CA_CONFIG_MAP, "items": [{ "key": "ca.crt", "path": "ca.crt" }] } },
            { "downwardAPI": { "items": [namespace] } },
        ] } }));
    }
}
