//! Updates objects and their subresources.

use serde_json::Value;
use tripod_kube_api::{
    defaults, kinds::Resource, managed_fields, meta::text, status::Status, time, validate,
};

use super::{
    ATTEMPTS_MAX, Loaded, Registry, custom::has_conversion_webhook, key_locks::KeyGuard, normalize,
    service_allocator, set_revision, transaction::Transaction, without_revision,
};
use crate::{
    admission::{Attributes, Operation, webhook::Matches},
    memory::within_decoded_limit,
    object::with_revision,
    resources::{pods, services},
    store::object_key,
    strategy,
    strategy::Subresource,
};

impl Registry {
    /// Updates an object. `change` maps the current object to the new one and is called again on
    /// conflict. A `resourceVersion` in its result is a precondition.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn update(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        subresource: Subresource,
        dry_run: bool,
        change: impl FnMut(&Value) -> Result<Value, Status>,
    ) -> Result<Value, Status> {
        let part = if subresource == Subresource::Status { "status" } else { "" };
        let required = self.required_durability(resource, part, dry_run)?;
        let outcome =
            self.update_at_quorum(resource, namespace, name, subresource, dry_run, change).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn update_at_quorum(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        subresource: Subresource,
        dry_run: bool,
        mut change: impl FnMut(&Value) -> Result<Value, Status>,
    ) -> Result<Value, Status> {
        let key = object_key(resource, namespace, name);
        let resource = &*self.current_resource(resource, false).await?;
        let webhooks = self.matching_webhooks(Operation::Update, resource, subresource.name());
        let _guard = self.lock_unless_webhook(resource, &key, &webhooks).await;
        for attempt in 0..ATTEMPTS_MAX {
            let resource = &*self.current_resource(resource, attempt > 0).await?;
            // A store read is much cheaper than calling a webhook twice.
            let may_be_stale = attempt == 0 && !dry_run && webhooks.is_empty();
            let loaded = self.load(resource, namespace, name, may_be_stale).await?;
            let mut current =
                self.in_version(resource, with_revision(&loaded.raw, loaded.revision)).await?;
            if !self.skips_upgrade(resource, subresource) {
                upgrade_stored(resource, &mut current, &loaded);
            }
            let desired = change(&current);
            let old = without_revision(current);
            let attrs = Attributes {
                old: Some(&old),
                old_revision: loaded.revision,
                dry_run,
                ..self.attributes(Operation::Update, resource, subresource.name(), namespace, name)
            };
            let prepared = match desired {
                Ok(desired) => {
                    self.prepare_update(&attrs, &webhooks, &old, desired, subresource).await
                }
                Err(error) => Err(error),
            };
            let stored = match &prepared {
                Ok(new) => self.stored_form(resource, new).await?,
                Err(_) => None,
            };
            // An update without changes still moves a custom object to the storage version.
            let is_changed = |new| {
                stored.as_ref().map_or_else(|| new != &old, |stored| *stored != loaded.parse())
            };
            let has_changes = prepared.as_ref().is_ok_and(is_changed);
            let new = match prepared {
                Ok(new) if has_changes => new,
                _ if !loaded.is_fresh => continue,
                Ok(new) => return Ok(set_revision(new, loaded.revision)),
                Err(error) => return Err(error),
            };
            let should_delete = strategy::should_delete_after_update(resource, &old, &new);
            let mut transaction = Transaction::default();
            let next = (!should_delete).then_some(stored.as_ref().unwrap_or(&new));
            transaction.write(resource, &key, loaded.revision, Some(&old), next);
            if let Some(revision) = self.commit_with_quota(&attrs, &new, transaction).await? {
                let new = self.in_version(resource, stored.unwrap_or(new)).await?;
                return Ok(set_revision(new, if dry_run { loaded.revision } else { revision }));
            }
        }
        Err(Status::modified(resource, name))
    }

    /// Returns whether an update can do without [`upgrade_stored`].
    fn skips_upgrade(&self, resource: &Resource, subresource: Subresource) -> bool {
        // The most frequent updates compare no spec, and a controller's are not tracked either.
        let is_workload = resource.group == "apps" && self.caller.requested.is_none();
        // Conversion has upgraded a custom object.
        resource.is_custom()
            || subresource.name() == "status" && (resource.is(pods()) || is_workload)
    }

    /// Serializes this thread's writes to `key`, so that they do not conflict with each other. A
    /// write that may call a webhook takes no lock, so that a slow webhook delays no other write.
    pub(super) async fn lock_unless_webhook(
        &self,
        resource: &Resource,
        key: &str,
        webhooks: &Matches,
    ) -> Option<KeyGuard> {
        let may_call = !webhooks.is_empty() || has_conversion_webhook(resource);
        if may_call { None } else { Some(self.key_locks.lock(key).await) }
    }

    /// Runs all steps before quota. Returns the object to store.
    async fn prepare_update(
        &self,
        attrs: &Attributes<'_>,
        webhooks: &Matches,
        old: &Value,
        mut desired: Value,
        subresource: Subresource,
    ) -> Result<Value, Status> {
        let resource = attrs.resource;
        check_preconditions(attrs, old, &desired)?;
        let changes_spec = matches!(
            subresource,
            Subresource::Main | Subresource::Scale | Subresource::EphemeralContainers
        );
        if resource.is_custom()
            && desired["apiVersion"]
                .as_str()
                .is_some_and(|version| version != resource.api_version())
        {
            // A controller submits a cached object in the version that it was stored in.
            desired = self.in_version(resource, desired).await?;
        }
        strategy::set_type_meta(resource, &mut desired);
        // Custom resources also have defaults in their status.
        if changes_spec || resource.is_custom() {
            within_decoded_limit(|| defaults::apply_defaults(resource, &mut desired))?;
            // The strategy compares the spec to maintain the generation.
            normalize(resource, &mut desired)?;
        } else if subresource == Subresource::Status {
            defaults::apply_defaults(resource, &mut desired);
        }
        if subresource == Subresource::Scale && self.caller.requested.is_none() {
            self.track_controller_scale(resource, old, &mut desired);
        }
        // Without validation, a webhook's changes could store an invalid object.
        if subresource != Subresource::All {
            self.admit_mutating(attrs, webhooks, &mut desired).await?;
        }
        let mut new = strategy::update(resource, old, desired, subresource);
        if matches!(subresource, Subresource::Status | Subresource::Approval) {
            resource.strategy().complete_status(old, &mut new, self.env.now());
        }
        if changes_spec && resource.is(services()) {
            Box::pin(service_allocator::allocate(self, &mut new, Some(old))).await?;
        }
        if subresource != Subresource::Main || resource.is(services()) {
            normalize(resource, &mut new)?;
        }
        managed_fields::keep_timestamps_if_unchanged(old, &mut new);
        let mut errors = match subresource {
            Subresource::Main | Subresource::Scale | Subresource::Finalize => {
                validate::on_update(resource, old, &new)
            }
            Subresource::Status => validate::validate_status(resource, old, &new),
            Subresource::Approval => validate::validate_approval(old, &new),
            Subresource::EphemeralContainers => validate::ephemeral_containers(old, &new),
            Subresource::All => Vec::new(),
        };
        let requested = self.caller.requested_version(resource);
        errors.extend(validate::request_version(requested, old, &new));
        self.allow_member_addresses(&mut errors);
        if !errors.is_empty() {
            return Err(Status::invalid(resource, attrs.name, &errors));
        }
        self.admit_validating(attrs, webhooks, &new).await?;
        Ok(new)
    }

    /// Makes the autoscaler own the replica count, so that it stays when an applier drops the field.
    fn track_controller_scale(&self, resource: &Resource, old: &Value, desired: &mut Value) {
        let Some(schema) = resource.schema() else { return };
        let manager = managed_fields::FieldManager {
            name: "kube-controller-manager".to_owned(),
            api_version: resource.api_version(),
            subresource: Subresource::Scale.name().to_owned(),
            time: time::format(self.env.now()),
        };
        managed_fields::track_update(old, desired, schema, &manager);
    }
}

/// Adds what an object lacks if an older version stored it. Otherwise, the same defaults in the new
/// object would count as changes, also of immutable fields.
fn upgrade_stored(resource: &Resource, stored: &mut Value, loaded: &Loaded) {
    defaults::apply_defaults(resource, stored);
    if normalize(resource, stored).is_err() {
        // An invalid value must not keep the object from being corrected.
        *stored = with_revision(&loaded.raw, loaded.revision);
        defaults::apply_defaults(resource, stored);
    }
}

/// Checks the `resourceVersion` and `uid` of the desired object, where it has them.
fn check_preconditions(attrs: &Attributes<'_>, old: &Value, desired: &Value) -> Result<(), Status> {
    let requested = text(desired, "metadata.resourceVersion");
    if !requested.is_empty() && requested != "0" && requested.parse() != Ok(attrs.old_revision) {
        return Err(Status::modified(attrs.resource, attrs.name));
    }
    let (uid, actual) = (text(desired, "metadata.uid"), text(old, "metadata.uid"));
    if !uid.is_empty() && uid != actual {
        let reason = format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {actual}"
        );
        return Err(Status::conflict(attrs.resource, attrs.name, &reason));
    }
    Ok(())
}
