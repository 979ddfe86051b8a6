//! Deletes objects, immediately or gracefully.

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, meta::text, status::Status};
use tripod_storage::Revision;

use super::{ATTEMPTS_MAX, DeleteOutcome, Preconditions, Registry, set_revision, without_revision};
use crate::{
    object::with_revision,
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
        let _guard = self.key_locks.lock(&key).await;
        for _ in 0..ATTEMPTS_MAX {
            let kv = self.read(&key).await?.ok_or_else(|| Status::not_found(resource, name))?;
            let current = with_revision(&kv.value, kv.mod_revision);
            check_preconditions(resource, name, &current, kv.mod_revision, preconditions)?;
            let old = without_revision(current);
            let new = match strategy::delete(resource, &old, options, self.env.now()) {
                DeleteAction::Unchanged => {
                    return Ok(DeleteOutcome::Terminating(set_revision(old, kv.mod_revision)));
                }
                DeleteAction::Remove => None,
                DeleteAction::MarkTerminating(new) => Some(new),
            };
            let revision = if dry_run {
                Some(kv.mod_revision)
            } else {
                self.replace(&key, kv.mod_revision, &old, new.as_ref(), Default::default()).await?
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
