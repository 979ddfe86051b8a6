//! Rejects the expansion of a PersistentVolumeClaim whose class does not allow it, which nothing
//! would act on.

use serde_json::Value;
use tripod_kube_api::{meta::text, quantity::Quantity, status::Status};

use super::Attributes;
use crate::resources::{claims, kind};

pub(super) fn validate(attrs: &Attributes<'_>, claim: &Value) -> Result<(), Status> {
    let Some(old) = attrs.old.filter(|_| attrs.is(claims())) else { return Ok(()) };
    let size = |claim: &Value| Quantity::parse(text(claim, "spec.resources.requests.storage"));
    if text(old, "status.phase") != "Bound" || size(claim) <= size(old) {
        return Ok(());
    }
    let classes = kind("storage.k8s.io/v1", "StorageClass");
    let class = attrs.lookup(classes, "", text(old, "spec.storageClassName"));
    if class.is_some_and(|class| class.value()["allowVolumeExpansion"] == true) {
        return Ok(());
    }
    let reason = "only dynamically provisioned pvc can be resized and the storageclass that \
                  provisions the pvc must support resize";
    Err(Status::forbidden(attrs.resource, attrs.name, reason))
}
