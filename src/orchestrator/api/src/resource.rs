//! The handle of a resource type.

use std::{fmt, ops::Deref, sync::Arc};

use crate::{resource_info::ResourceInfo, schema::Schema, strategy::Strategy};

/// One resource in one version of its group, with its schema and behaviour. Cheap to clone.
#[derive(Clone)]
pub struct Resource(Arc<Parts>);

struct Parts {
    info: ResourceInfo,
    strategy: Box<dyn Strategy>,
    /// The storage version, if it is another one.
    storage: Option<Resource>,
    schema: Option<&'static Schema>,
}

impl Resource {
    pub(crate) fn builtin(
        info: ResourceInfo,
        strategy: Box<dyn Strategy>,
        storage: Option<Self>,
    ) -> Self {
        let schema = Schema::by_name(&info.schema_name());
        Self(Arc::new(Parts { info, strategy, storage, schema }))
    }

    /// Returns the kind-specific behaviour.
    #[must_use]
    pub fn strategy(&self) -> &dyn Strategy {
        &*self.0.strategy
    }

    /// Returns the schema of this version.
    #[must_use]
    pub fn schema(&self) -> Option<&Schema> {
        self.0.schema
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
