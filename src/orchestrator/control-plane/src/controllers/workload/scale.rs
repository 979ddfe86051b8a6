//! Reads and writes the replica count of any resource with a `scale` subresource.

use std::sync::Arc;

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    core::v1::ReplicationController,
};
use serde_json::Value;
use tripod_kube_api::meta::{object_mut, value_at};

use super::to_i32;
use crate::{cache::snapshot::Snapshot, object::Object, runtime::controller::Write};

/// Returns the dotted path of the desired replica count. A custom resource chooses its own, and
/// may change it after the object was stored.
fn replicas_path(object: &Object, snapshot: &Snapshot) -> Option<String> {
    let resource = snapshot.catalog().get(object.resource.id)?;
    Some(resource.scale_paths()?.spec_replicas.clone())
}

/// Returns the desired replica count, or `None` if the object cannot be scaled.
pub(crate) fn desired_replicas(object: &Arc<Object>, snapshot: &Snapshot) -> Option<i32> {
    let replicas = match object.resource.builtin_kind() {
        "Deployment" => object.typed::<Deployment>()?.spec.as_ref()?.replicas,
        "ReplicaSet" => object.typed::<ReplicaSet>()?.spec.as_ref()?.replicas,
        "StatefulSet" => object.typed::<StatefulSet>()?.spec.as_ref()?.replicas,
        "ReplicationController" => object.typed::<ReplicationController>()?.spec.as_ref()?.replicas,
        _ => {
            let path = replicas_path(object, snapshot)?;
            value_at(&object.value(), &path).as_i64().map(|count| to_i32(count.max(0)))
        }
    };
    Some(replicas.unwrap_or(0))
}

/// Returns the write that sets the desired replica count.
pub(crate) fn scale_to(object: &Object, replicas: i32, snapshot: &Snapshot) -> Option<Write> {
    let mut value = object.value();
    let field = replicas_path(object, snapshot)?
        .split('.')
        .fold(&mut value, |parent, name| object_mut(parent).entry(name).or_insert(Value::Null));
    *field = replicas.into();
    Some(Write::update(object, value))
}
