//! Plans EndpointSlice writes for the endpoints and mirroring controllers.
//!
//! Every node watches every slice, so an endpoint stays in its slice, and a change rewrites as few
//! slices as possible.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{
    api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

use crate::{
    object::Object,
    runtime::controller::{Change, Key, Typed, Write},
};

pub(super) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
pub(super) const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// Same limit as in Kubernetes.
pub(super) const ENDPOINTS_PER_SLICE_MAX: usize = 100;

/// Returns the keys of the Services that the changed slice belongs to, if `manager` manages it.
pub(super) fn service_keys(change: &Change, manager: &str) -> Vec<Key> {
    let key = |slice: &Arc<Object>| {
        let name = slice.label(SERVICE_NAME_LABEL)?;
        (slice.label(MANAGED_BY_LABEL)? == manager).then(|| Key::new(&slice.key.namespace, name))
    };
    change.states().filter_map(key).collect()
}

/// What all slices of one Service or Endpoints object have in common.
pub(super) struct SliceTemplate<'a> {
    namespace: &'a str,
    owner: OwnerReference,
    pub(super) labels: BTreeMap<String, String>,
}

impl<'a> SliceTemplate<'a> {
    /// Creates the template for the slices that `manager` maintains for `owner`, with its labels.
    pub(super) fn new<K>(owner: &'a Typed<K>, manager: &str) -> Self {
        let object = owner.object();
        let copied = object.labels.iter().map(|(key, value)| (&**key, &**value));
        let labels = copied
            .chain([(SERVICE_NAME_LABEL, &*object.key.name), (MANAGED_BY_LABEL, manager)])
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        Self { namespace: &object.key.namespace, owner: owner.owner_reference(), labels }
    }

    /// Returns the write that gives `existing` this content, if it differs, or that creates a
    /// slice.
    pub(super) fn write(
        &self,
        existing: Option<&Typed<EndpointSlice>>,
        address_type: &str,
        ports: &[EndpointPort],
        endpoints: Vec<Endpoint>,
    ) -> Option<Write> {
        let is_current = |slice: &&Typed<EndpointSlice>| {
            slice.metadata.labels.as_ref() == Some(&self.labels)
                && slice.ports.as_deref().unwrap_or_default() == ports
                && slice.endpoints.as_deref().unwrap_or_default() == endpoints
        };
        if existing.filter(is_current).is_some() {
            return None;
        }
        let fill = |slice: &mut EndpointSlice| {
            slice.metadata.labels = Some(self.labels.clone());
            slice.ports = (!ports.is_empty()).then(|| ports.to_vec());
            slice.endpoints = (!endpoints.is_empty()).then_some(endpoints);
        };
        if let Some(existing) = existing {
            return existing.update(fill);
        }
        let metadata = ObjectMeta {
            generate_name: Some(format!("{}-", self.owner.name)),
            owner_references: Some(vec![self.owner.clone()]),
            ..ObjectMeta::default()
        };
        let address_type = address_type.to_owned();
        let mut slice = EndpointSlice { metadata, address_type, ..EndpointSlice::default() };
        fill(&mut slice);
        Some(Write::create(self.namespace, &slice))
    }
}

/// The pods of one slice.
pub(super) struct Assignment<'a> {
    /// `None` for a new slice.
    pub(super) slice: Option<Typed<EndpointSlice>>,
    pub(super) pods: Vec<&'a Object>,
}

/// Distributes `pods` over the `existing` slices and, if necessary, new ones. A slice that is no
/// longer needed gets no pods.
pub(super) fn assign<'a>(
    pods: &[&'a Object],
    existing: Vec<Typed<EndpointSlice>>,
) -> Vec<Assignment<'a>> {
    let mut unassigned: BTreeMap<&str, &Object> =
        pods.iter().map(|pod| (&*pod.key.name, *pod)).collect();
    let (mut changed, mut unchanged) = (Vec::new(), Vec::new());
    for slice in existing {
        let endpoints = slice.endpoints.as_deref().unwrap_or_default();
        let names =
            endpoints.iter().filter_map(|endpoint| endpoint.target_ref.as_ref()?.name.as_deref());
        let kept = names.filter_map(|name| unassigned.remove(name));
        let pods: Vec<&Object> = kept.take(ENDPOINTS_PER_SLICE_MAX).collect();
        let list = if pods.len() == endpoints.len() { &mut unchanged } else { &mut changed };
        list.push(Assignment { slice: Some(slice), pods });
    }
    // Slices that are written anyway take new pods for free.
    let mut unassigned = unassigned.into_values();
    for Assignment { pods, .. } in &mut changed {
        pods.extend(unassigned.by_ref().take(ENDPOINTS_PER_SLICE_MAX - pods.len()));
    }
    while unassigned.len() > 0 {
        let pods: Vec<&Object> = unassigned.by_ref().take(ENDPOINTS_PER_SLICE_MAX).collect();
        // One write either way, so prefer the fullest slice that has room for all of them.
        let with_room = unchanged
            .iter_mut()
            .filter(|assignment| assignment.pods.len() + pods.len() <= ENDPOINTS_PER_SLICE_MAX);
        match with_room.max_by_key(|assignment| assignment.pods.len()) {
            Some(assignment) => assignment.pods.extend(pods),
            None => changed.push(Assignment { slice: None, pods }),
        }
    }
    changed.append(&mut unchanged);
    changed
}
