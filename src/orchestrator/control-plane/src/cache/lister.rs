//! Typed reads from a snapshot.

use std::{marker::PhantomData, sync::Arc};

use tripod_kube_api::{kinds::Resource, selector::Selector};

use super::{index::Index, snapshot::Snapshot};
use crate::object::{
    Key, Object,
    typed::{Kind, Typed},
};

/// Reads the objects of kind `K` from a [`Snapshot`], in key order. It is empty while the kind is
/// not installed. See [`Object::typed`] for the cost of decoding.
#[derive(Debug)]
pub struct Lister<'a, K> {
    snapshot: &'a Snapshot,
    resource: Option<&'a Resource>,
    kind: PhantomData<K>,
}

impl<K> Clone for Lister<'_, K> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K> Copy for Lister<'_, K> {}

impl Snapshot {
    /// Returns typed access to the objects of kind `K`.
    #[must_use]
    pub fn lister<K: Kind>(&self) -> Lister<'_, K> {
        let resource = self.catalog().find_group_kind(K::GROUP, K::KIND);
        Lister { snapshot: self, resource, kind: PhantomData }
    }
}

impl<'a, K: Kind> Lister<'a, K> {
    /// Returns an object by key.
    #[must_use]
    pub fn get(self, key: &Key) -> Option<Typed<K>> {
        self.snapshot.get(self.resource?, key)?.typed()
    }

    /// Returns all objects.
    pub fn all(self) -> impl Iterator<Item = Typed<K>> + use<'a, K> {
        decode(self.resource.map(|resource| self.snapshot.all(resource)))
    }

    /// Returns the objects in `namespace`.
    pub fn in_namespace(self, namespace: &str) -> impl Iterator<Item = Typed<K>> + use<'a, K> {
        decode(self.resource.map(|resource| self.snapshot.in_namespace(resource, namespace)))
    }

    /// Returns the objects whose controller is `uid`.
    pub fn controlled_by(self, uid: &str) -> impl Iterator<Item = Typed<K>> + use<'a, K> {
        decode(self.resource.map(|resource| self.snapshot.controlled_by(resource, uid)))
    }

    /// Returns the objects that match `selector`. See [`Snapshot::matching`].
    pub fn matching(
        self,
        namespace: &str,
        selector: &Selector,
    ) -> impl Iterator<Item = Typed<K>> + use<'a, K> {
        decode(self.resource.map(|resource| self.snapshot.matching(resource, namespace, selector)))
    }

    /// Returns the objects that `index` lists under `value`. See [`Snapshot::indexed`].
    pub fn indexed(
        self,
        index: &Index,
        value: &str,
    ) -> impl Iterator<Item = Typed<K>> + use<'a, K> {
        decode(Some(self.snapshot.indexed(index, value)))
    }
}

fn decode<'a, K: Kind>(
    objects: Option<impl Iterator<Item = &'a Arc<Object>>>,
) -> impl Iterator<Item = Typed<K>> {
    objects.into_iter().flatten().filter_map(Object::typed)
}
