//! The steps of the write pipeline that only custom resources take.
//!
//! A custom object is admitted and validated in the version of the request. It is converted after
//! it is loaded and before it is stored, and the write is conditional on the revision of its
//! CustomResourceDefinition. So no object is created after its definition was marked for deletion,
//! and an object that is newer than the definition's `spec` conforms to it as stored.

use std::borrow::Cow;

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, status::Status};

use super::Registry;
use crate::{conversion, resources::custom_resource_definitions, store::object_key};

impl Registry {
    /// Returns a resource as the current catalog has it. That of a cached object becomes the
    /// storage version. With `must_sync`, the cache catches up first.
    pub(super) async fn current_resource<'a>(
        &self,
        resource: &'a Resource,
        must_sync: bool,
    ) -> Result<Cow<'a, Resource>, Status> {
        if !resource.is_custom() {
            return Ok(Cow::Borrowed(resource));
        }
        if must_sync && !self.sync_definition(&resource.qualified_name()).await? {
            return Err(Status::no_such_path());
        }
        let catalog = self.cache.catalog();
        let storage = catalog.get(resource.id).ok_or_else(Status::no_such_path)?;
        let current = if resource.definition().is_none() || storage.version == resource.version {
            Some(storage)
        } else {
            catalog.find(&resource.group, &resource.version, &resource.plural)
        };
        current.cloned().map(Cow::Owned).ok_or_else(Status::no_such_path)
    }

    /// Waits until the catalog has the current revision of a CustomResourceDefinition. Returns
    /// whether it exists.
    async fn sync_definition(&self, name: &str) -> Result<bool, Status> {
        Box::pin(self.sync_cache(&object_key(custom_resource_definitions(), "", name))).await
    }

    /// Converts custom objects to the version of `resource`, with at most one webhook call.
    pub(crate) async fn convert(
        &self,
        resource: &Resource,
        objects: &mut [Value],
    ) -> Result<(), Status> {
        if !resource.is_custom() {
            return Ok(());
        }
        Box::pin(conversion::convert(&self.outbound, &*self.env, resource, objects)).await
    }

    /// Converts one custom object to the version of `resource`.
    pub(super) async fn in_version(
        &self,
        resource: &Resource,
        mut object: Value,
    ) -> Result<Value, Status> {
        self.convert(resource, std::slice::from_mut(&mut object)).await?;
        Ok(object)
    }

    /// Returns the form in which a custom object is stored, or `None` for a built-in object.
    pub(super) async fn stored_form(
        &self,
        resource: &Resource,
        object: &Value,
    ) -> Result<Option<Value>, Status> {
        if !resource.is_custom() {
            return Ok(None);
        }
        self.in_version(resource.storage_resource(), object.clone()).await.map(Some)
    }
}

/// Returns whether a request for `resource` may wait for a conversion webhook.
pub(crate) fn has_conversion_webhook(resource: &Resource) -> bool {
    resource.definition().is_some_and(|definition| definition.conversion_webhook().is_some())
}
