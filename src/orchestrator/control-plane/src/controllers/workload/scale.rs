//! Reads and writes the replica count of any resource with a `scale` subresource.

use std::sync::Arc;

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    core::v1::ReplicationController,
};
use serde_json::json;
use tripod_kube_api::{kinds::Resource, meta::number};

use super::to_i32;
use crate::{
    cache::snapshot::Snapshot, object::Object, runtime::controller::Write, scale,
    strategy::Subresource,
};

/// Returns the object's resource if it has a `scale` subresource. Only the catalog knows, since a
/// CustomResourceDefinition may change after its objects were stored.
pub(crate) fn scalable<'a>(object: &Object, snapshot: &'a Snapshot) -> Option<&'a Resource> {
    snapshot.catalog().get(object.resource.id).filter(|resource| resource.scale_paths().is_some())
}

/// Returns the desired replica count, or `None` if the object cannot be scaled.
pub(crate) fn desired_replicas(object: &Arc<Object>, snapshot: &Snapshot) -> Option<i32> {
    let replicas = match object.resource.builtin_kind() {
        "Deployment" => object.typed::<Deployment>()?.spec.as_ref()?.replicas,
        "ReplicaSet" => object.typed::<ReplicaSet>()?.spec.as_ref()?.replicas,
        "StatefulSet" => object.typed::<StatefulSet>()?.spec.as_ref()?.replicas,
        "ReplicationController" => object.typed::<ReplicationController>()?.spec.as_ref()?.replicas,
        _ => {
            let path = &scalable(object, snapshot)?.scale_paths()?.spec_replicas;
            number(&object.value(), path).map(|count| to_i32(count.max(0)))
        }
    };
    Some(replicas.unwrap_or(0))
}

/// Returns the write that sets the desired replica count. Admission sees it as a write to `scale`.
pub(crate) fn scale_to(object: &Object, replicas: i32, snapshot: &Snapshot) -> Option<Write> {
    let resource = scalable(object, snapshot)?.clone();
    let desired = json!({ "spec": { "replicas": replicas } });
    let object = scale::apply_to_parent(&resource, object.value(), &desired);
    Some(Write::Update { resource, subresource: Subresource::Scale, object })
}
