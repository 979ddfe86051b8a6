//! Deletes objects, immediately or gracefully.

use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, meta::text, status::Status};
use tripod_storage::Revision;

use super::{
    ATTEMPTS_MAX, DeleteOutcome, Preconditions, Registry, set_revision, transaction::Transaction,
};
use crate::{
    admission::{Attributes, Operation, storage_limit},
    store::object_key,
    strategy,
    strategy::{DeleteAction, DeleteOptions},
};

impl Registry {
    /// Deletes an object or starts its graceful deletion.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn delete(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
        preconditions: &Preconditions,
        dry_run: bool,
    ) -> Result<DeleteOutcome, Status> {
        let required = self.required_durability(resource, "", dry_run)?;
        let outcome =
            self.delete_at_quorum(resource, namespace, name, options, preconditions, dry_run).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn delete_at_quorum(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
        preconditions: &Preconditions,
        dry_run: bool,
    ) -> Result<DeleteOutcome, Status> {
        let key = object_key(resource, namespace, name);
        let resource = &*self.current_resource(resource, false).await?;
        let webhooks = self.matching_webhooks(Operation::Delete, resource, "");
        let _guard = self.lock_unless_webhook(resource, &key, &webhooks).await;
        let delete_options = json!({
            "gracePeriodSeconds": options.grace_s, "propagationPolicy": options.propagation,
        });
        for attempt in 0..ATTEMPTS_MAX {
            let resource = &*self.current_resource(resource, attempt > 0).await?;
            let may_be_stale = attempt == 0 && !dry_run && webhooks.is_empty();
            let loaded = self.load(resource, namespace, name, may_be_stale).await?;
            let old = self.in_version(resource, loaded.parse()).await?;
            let attrs = Attributes {
                old: Some(&old),
                old_revision: loaded.revision,
                dry_run,
                delete_options: Some(&delete_options),
                ..self.attributes(Operation::Delete, resource, "", namespace, name)
            };
            let admitted = async {
                check_preconditions(resource, name, &old, loaded.revision, preconditions)?;
                self.admit_mutating(&attrs, &webhooks, &mut Value::Null).await?;
                self.admit_validating(&attrs, &webhooks, &Value::Null).await?;
                let action = strategy::delete(resource, &old, options, self.env.now());
                if let DeleteAction::MarkTerminating(new) = &action {
                    storage_limit::validate_delete(&attrs, new)?;
                }
                Ok::<_, Status>(action)
            };
            let new = match admitted.await {
                Ok(DeleteAction::Remove) => None,
                Ok(DeleteAction::MarkTerminating(new)) => Some(new),
                _ if !loaded.is_fresh => continue,
                Ok(DeleteAction::Unchanged) => {
                    return Ok(DeleteOutcome::Terminating(set_revision(old, loaded.revision)));
                }
                Err(error) => return Err(error),
            };
            let revision = if dry_run {
                Some(loaded.revision)
            } else {
                let mut transaction = Transaction::default();
                let stored = match &new {
                    Some(new) => self.stored_form(resource, new).await?,
                    None => None,
                };
                let next = stored.as_ref().or(new.as_ref());
                transaction.write(resource, &key, loaded.revision, Some(&old), next);
                self.commit(transaction).await?
            };
            if let Some(revision) = revision {
                return Ok(match new {
                    Some(new) => DeleteOutcome::Terminating(set_revision(new, revision)),
                    None => DeleteOutcome::Deleted(set_revision(old, revision)),
                });
            }
        }
        Err(Status::modified(resource, name))
    }
}

fn check_preconditions(
    resource: &Resource,
    name: &str,
    object: &Value,
    revision: Revision,
    preconditions: &Preconditions,
) -> Result<(), Status> {
    let uid = text(object, "metadata.uid");
    if let Some(expected) = preconditions.uid.as_deref().filter(|expected| *expected != uid) {
        let reason = format!(
            "Precondition failed: UID in precondition: {expected}, UID in object meta: {uid}"
        );
        return Err(Status::conflict(resource, name, &reason));
    }
    if let Some(expected) = preconditions.revision.filter(|expected| *expected != revision) {
        let reason = format!(
            "Precondition failed: ResourceVersion in precondition: {expected}, ResourceVersion in object meta: {revision}"
        );
        return Err(Status::conflict(resource, name, &reason));
    }
    Ok(())
}
