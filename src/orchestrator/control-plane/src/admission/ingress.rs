//! Admission of the Ingresses that the built-in controller serves.
//!
//! The oldest Ingress wins a host, so editing an old Ingress would take the host of a newer one in
//! another namespace. Such a write is rejected, as is an Ingress that the controller cannot serve.

use k8s_openapi::api::networking::v1::Ingress;
use serde::Deserialize as _;
use serde_json::Value;
use tripod_kube_api::{
    ingress::{Classes, Options, Owners, hosts},
    status::Status,
};

use super::Attributes;
use crate::{
    authz::ingress::built_in_classes,
    object::{Object, typed::Typed},
    resources::ingresses,
};

/// Rejects a write that makes an Ingress unusable or takes over another namespace's host.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    if !attrs.is(ingresses()) || !attrs.subresource.is_empty() || !object.is_object() {
        return Ok(());
    }
    let classes = built_in_classes(attrs.cache);
    let served = |value: &Value| Ingress::deserialize(value).ok().filter(|it| classes.serve(it));
    let Some(new) = served(object) else { return Ok(()) };
    let old = attrs.old.and_then(served);
    let name = new.metadata.name.as_deref().unwrap_or_default();
    let forbidden = |reason: &str| Err(Status::forbidden(attrs.resource, name, reason));
    // A stored Ingress that is already invalid can still be updated, to remove a finalizer.
    if let Err(reason) = Options::parse(&new)
        && old.as_ref().is_none_or(|old| Options::parse(old).is_ok())
    {
        return forbidden(&reason);
    }
    if old.is_some_and(|old| hosts(&new).is_subset(&hosts(&old))) {
        return Ok(());
    }
    let stored = attrs.cache.objects(ingresses(), "");
    let stored: Vec<Typed<Ingress>> = stored.iter().filter_map(Object::typed).collect();
    match taken_host(&classes, stored.iter().map(|it| &**it), &new) {
        Some(host) => forbidden(&format!("host {host:?} belongs to another namespace")),
        None => Ok(()),
    }
}

/// Returns a host that another namespace would lose to `new`.
fn taken_host<'a>(
    classes: &Classes,
    stored: impl Iterator<Item = &'a Ingress>,
    new: &'a Ingress,
) -> Option<&'a str> {
    let mut all: Vec<&Ingress> = stored.filter(|it| classes.serve(it)).collect();
    let before = Owners::new(&all);
    all.push(new);
    let after = Owners::new(&all);
    let mut others = all.into_iter().filter(|it| it.metadata.namespace != new.metadata.namespace);
    others.find_map(|other| {
        let is_lost = |host: &&str| before.allows(other, host) && !after.allows(other, host);
        hosts(other).into_iter().find(is_lost)
    })
}
