//! The handle of a resource type.

use std::{fmt, ops::Deref, sync::Arc};

use crate::{
    definition::Definition, resource_info::ResourceInfo, schema::Schema, strategy::Strategy,
};

/// One resource in one version of its group, with its schema and behaviour. Cheap to clone.
#[derive(Clone)]
pub struct Resource(Arc<Parts>);

struct Parts {
    info: ResourceInfo,
    strategy: Box<dyn Strategy>,
    /// The storage version, if it is another one.
    storage: Option<Resource>,
    origin: Origin,
}

enum Origin {
    Builtin(Option<&'static Schema>),
    /// A custom resource, with its [`Resource::detached`] form.
    Custom(Arc<Definition>, Resource),
    Detached,
}

impl Resource {
    pub(crate) fn builtin(
        info: ResourceInfo,
        strategy: Box<dyn Strategy>,
        storage: Option<Self>,
    ) -> Self {
        let origin = Origin::Builtin(Schema::by_name(&info.schema_name()));
        Self(Arc::new(Parts { info, strategy, storage, origin }))
    }

    /// Creates a version of a custom resource. `base` is the storage version, or for the storage
    /// version itself its detached form, which has neither a definition nor a base.
    pub(crate) fn custom(
        info: ResourceInfo,
        strategy: Box<dyn Strategy>,
        definition: Option<Arc<Definition>>,
        base: Option<Self>,
    ) -> Self {
        let origin = match definition.zip(base.as_ref()) {
            Some((definition, base)) => Origin::Custom(definition, base.detached().clone()),
            None => Origin::Detached,
        };
        let storage = base.filter(|base| base.version != info.version);
        Self(Arc::new(Parts { info, strategy, storage, origin }))
    }

    /// Returns the kind-specific behaviour.
    #[must_use]
    pub fn strategy(&self) -> &dyn Strategy {
        &*self.0.strategy
    }

    /// Returns the schema of this version.
    #[must_use]
    pub fn schema(&self) -> Option<&Schema> {
        match &self.0.origin {
            Origin::Builtin(schema) => *schema,
            Origin::Custom(definition, _) => definition.schema(&self.version),
            Origin::Detached => None,
        }
    }

    /// Returns the definition of a custom resource, as of the catalog that the resource came from.
    #[must_use]
    pub fn definition(&self) -> Option<&Definition> {
        match &self.0.origin {
            Origin::Custom(definition, _) => Some(definition),
            Origin::Builtin(_) | Origin::Detached => None,
        }
    }

    /// Returns the form of the resource that cached objects hold. For a custom resource this is
    /// the storage version without definition and schema, so that objects do not keep those of
    /// past revisions alive. [`crate::catalog::Catalog::get`] leads back to the current ones.
    #[must_use]
    pub fn detached(&self) -> &Self {
        match &self.0.origin {
            Origin::Custom(_, detached) => detached,
            Origin::Builtin(_) | Origin::Detached => self,
        }
    }

    /// Returns the version in which writes are admitted and validated: the storage version of a
    /// built-in resource, and the same version of a custom one.
    #[must_use]
    pub fn internal_version(&self) -> &Self {
        if self.is_custom() { self } else { self.storage_resource() }
    }

    /// Returns the storage version.
    #[must_use]
    pub fn storage_resource(&self) -> &Self {
        self.0.storage.as_ref().unwrap_or(self)
    }
}

impl Deref for Resource {
    type Target = ResourceInfo;

    fn deref(&self) -> &ResourceInfo {
        &self.0.info
    }
}

impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.version == other.version && self.group == other.group
    }
}

impl Eq for Resource {}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.api_version(), self.plural)
    }
}
