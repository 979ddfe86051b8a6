//! Creates objects.

use serde_json::{Value, json};
use tripod_kube_api::{
    defaults,
    kinds::Resource,
    meta::{child_object_mut, text},
    status::Status,
    validate,
};
use tripod_storage::{Revision, command::TxnOp};

use super::{
    ATTEMPTS_MAX, ROOT_CA_CONFIG_MAP, Registry, normalize, put, service_allocator, set_revision,
    transaction::Transaction,
};
use crate::{
    admission::{Attributes, Operation, webhook::Matches},
    memory::within_decoded_limit,
    resources::{config_maps, jobs, namespaces, service_accounts, services},
    settings::name_suffix,
    store::object_key,
    strategy,
};

/// Length of the random suffix of a generated name.
const NAME_SUFFIX_LEN: usize = 5;
/// Maximum length of the `generateName` prefix.
const NAME_PREFIX_MAX: usize = 58;

impl Registry {
    /// Creates an object. With `dry_run`, returns the result without storing it.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn create(
        &self,
        resource: &Resource,
        namespace: &str,
        object: Value,
        dry_run: bool,
    ) -> Result<Value, Status> {
        let required = self.required_durability(resource, "", dry_run)?;
        let outcome = self.create_at_quorum(resource, namespace, object, dry_run).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn create_at_quorum(
        &self,
        resource: &Resource,
        namespace: &str,
        mut object: Value,
        dry_run: bool,
    ) -> Result<Value, Status> {
        let resource = &*self.current_resource(resource, false).await?;
        let meta = child_object_mut(&mut object, "metadata");
        if resource.is_namespaced {
            meta.insert("namespace".to_owned(), namespace.into());
        } else {
            meta.remove("namespace");
        }
        strategy::set_type_meta(resource, &mut object);
        within_decoded_limit(|| defaults::apply_defaults(resource, &mut object))?;
        let name = text(&object, "metadata.name").to_owned();
        let attrs = Attributes {
            dry_run,
            ..self.attributes(Operation::Create, resource, "", namespace, &name)
        };
        // Namespace errors take precedence over admission and validation errors.
        let mut namespace_revision = self.active_namespace_revision(&attrs, &object, false).await?;
        let webhooks = self.matching_webhooks(Operation::Create, resource, "");
        // All other steps are idempotent, so most creates need no copy for a retry.
        let derives_fields = resource.is(services()) || resource.is(jobs());
        let submitted = (!webhooks.is_empty() || derives_fields).then(|| object.clone());
        for attempt in 0..ATTEMPTS_MAX {
            let resource = &*self.current_resource(resource, attempt > 0).await?;
            let attrs = Attributes {
                dry_run,
                ..self.attributes(Operation::Create, resource, "", namespace, &name)
            };
            if resource.definition().is_some_and(|definition| definition.is_terminating) {
                let reason = "create not allowed while custom resource definition is terminating";
                return Err(attrs.forbidden(&object, reason));
            }
            self.admit_mutating(&attrs, &webhooks, &mut object).await?;
            let is_generated = self.prepare_create(resource, &mut object).await?;
            let inserted =
                self.insert(&attrs, &webhooks, &mut object, namespace_revision, is_generated);
            match inserted.await? {
                Some(_) if dry_run => return Ok(object),
                Some(revision) => return Ok(set_revision(object, revision)),
                None => {}
            }
            if let Some(submitted) = &submitted {
                object = submitted.clone();
            } else if is_generated {
                child_object_mut(&mut object, "metadata").remove("name");
            }
            namespace_revision = self.active_namespace_revision(&attrs, &object, true).await?;
        }
        let reason = "create repeatedly conflicted with concurrent writes; retry the request";
        Err(Status::conflict(resource, &name, reason))
    }

    /// Applies the create strategy and validates the result. Returns whether the name is generated.
    async fn prepare_create(
        &self,
        resource: &Resource,
        object: &mut Value,
    ) -> Result<bool, Status> {
        let prefix = text(object, "metadata.generateName");
        let is_generated = text(object, "metadata.name").is_empty() && !prefix.is_empty();
        if is_generated {
            object["metadata"]["name"] = self.generate_name(prefix).into();
        }
        strategy::create(resource, object, &self.env.uid(), self.env.now());
        match resource.builtin_kind() {
            "Service" => Box::pin(service_allocator::allocate(self, object, None)).await?,
            // The name label follows the generated name.
            "Namespace" => defaults::apply_defaults(resource, object),
            _ => {}
        }
        normalize(resource, object)?;
        let mut errors = validate::object(resource, object);
        let requested = self.caller.requested_version(resource);
        errors.extend(validate::request_version(requested, &Value::Null, object));
        self.allow_member_addresses(&mut errors);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, text(object, "metadata.name"), &errors));
        }
        Ok(is_generated)
    }

    /// Generates a random name from a `generateName` prefix.
    fn generate_name(&self, prefix: &str) -> String {
        let truncated: String = prefix.chars().take(NAME_PREFIX_MAX).collect();
        format!("{truncated}{}", name_suffix(self.env.random(), NAME_SUFFIX_LEN))
    }

    /// Runs validating admission and stores a new object if its name is unused. Returns `None` on
    /// a retryable conflict. A custom `object` becomes what a read of it would return.
    async fn insert(
        &self,
        attrs: &Attributes<'_>,
        webhooks: &Matches,
        object: &mut Value,
        namespace_revision: Option<Revision>,
        is_generated: bool,
    ) -> Result<Option<Revision>, Status> {
        let (resource, namespace, name) =
            (attrs.resource, attrs.namespace, &text(object, "metadata.name").to_owned());
        let attrs = Attributes {
            dry_run: attrs.dry_run,
            ..self.attributes(Operation::Create, resource, "", namespace, name)
        };
        if let Err(rejection) = self.admit_validating(&attrs, webhooks, object).await {
            // The rejection may rest on namespace labels that have just changed.
            let current = self.active_namespace_revision(&attrs, object, true).await?;
            return if current == namespace_revision { Err(rejection) } else { Ok(None) };
        }
        let key = object_key(resource, namespace, name);
        let mut transaction = Transaction::default();
        let stored = self.stored_form(resource, object).await?;
        transaction.write(resource, &key, 0, None, Some(stored.as_ref().unwrap_or(object)));
        if let Some(revision) = namespace_revision {
            transaction.require(&object_key(namespaces(), "", namespace), revision);
        }
        if resource.is(namespaces()) {
            transaction.extend(self.default_namespace_objects(name));
        }
        let committed = self.commit_with_quota(&attrs, object, transaction).await?;
        let is_unconfirmed = committed.is_none() || attrs.dry_run;
        if is_unconfirmed && !is_generated && self.read(&key).await?.is_some() {
            return Err(Status::already_exists(resource, name));
        }
        if let Some(stored) = stored.filter(|_| committed.is_some()) {
            *object = self.in_version(resource, stored).await?;
        }
        Ok(committed)
    }

    /// Returns the revision of the cached namespace, or `None` for a cluster-scoped resource. Fails
    /// if the namespace is missing or terminating. With `must_sync`, the cache catches up first.
    async fn active_namespace_revision(
        &self,
        attrs: &Attributes<'_>,
        object: &Value,
        must_sync: bool,
    ) -> Result<Option<Revision>, Status> {
        let (namespace, cached) =
            (attrs.namespace, || self.cache.object(namespaces(), "", attrs.namespace));
        if !attrs.resource.is_namespaced {
            return Ok(None);
        }
        if !must_sync && let Some(active) = cached().filter(|found| !found.is_terminating) {
            return Ok(Some(active.revision));
        }
        let exists = self.sync_cache(&object_key(namespaces(), "", namespace)).await?;
        let found = cached().filter(|_| exists);
        let found = found.ok_or_else(|| Status::not_found(namespaces(), namespace))?;
        if !found.is_terminating {
            return Ok(Some(found.revision));
        }
        let reason = format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        );
        let mut rejection = attrs.forbidden(object, &reason);
        rejection.details["causes"] = json!([{
            "reason": "NamespaceTerminating", "field": "metadata.namespace",
            "message": format!("namespace {namespace} is being terminated"),
        }]);
        Err(rejection)
    }

    /// Returns the objects created together with a namespace, so that it can admit pods
    /// immediately.
    fn default_namespace_objects(&self, namespace: &str) -> [TxnOp; 2] {
        let object = |resource: &Resource, name: &str, mut object: Value| {
            object["metadata"] = json!({ "name": name, "namespace": namespace });
            strategy::create(resource, &mut object, &self.env.uid(), self.env.now());
            put(&object_key(resource, namespace, name), &object)
        };
        let root_ca = json!({ "data": { "ca.crt": self.ca_certificate.get() } });
        [
            object(service_accounts(), "default", json!({})),
            object(config_maps(), ROOT_CA_CONFIG_MAP, root_ca),
        ]
    }
}
