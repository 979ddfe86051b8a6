//! A request as webhooks and policies see it: an `AdmissionRequest`, and the objects in the version
//! that their rules name.

use serde_json::{Value, json};
use tripod_kube_api::{convert, kinds::Resource, meta::child_object_mut, status::Status};

use super::{Attributes, Operation};
use crate::{conversion, outbound, scale};

/// A request for one version of its resource.
pub(super) struct View<'a> {
    attrs: &'a Attributes<'a>,
    resource: &'a Resource,
    client: &'a outbound::Client,
    /// The `AdmissionRequest` without its objects.
    pub(super) request: Value,
    pub(super) object: Value,
    pub(super) old_object: Value,
}

impl<'a> View<'a> {
    pub(super) async fn new(
        attrs: &'a Attributes<'a>,
        resource: &'a Resource,
        object: &Value,
        client: &'a outbound::Client,
    ) -> Result<Self, Status> {
        let request = admission_request(attrs, resource);
        let mut view =
            Self { attrs, resource, client, request, object: Value::Null, old_object: Value::Null };
        view.object = view.present(object).await?;
        view.old_object = view.present(old_object(attrs).unwrap_or(&Value::Null)).await?;
        Ok(view)
    }

    /// Converts an object between two versions of a resource.
    pub(super) async fn convert(
        &self,
        from: &Resource,
        to: &Resource,
        object: Value,
    ) -> Result<Value, Status> {
        if !to.is_custom() {
            return Ok(convert::from_storage(to, convert::to_storage(from, object)));
        }
        let mut object = object;
        if from != to {
            let objects = std::slice::from_mut(&mut object);
            conversion::convert(self.client, self.attrs.env, to, objects).await?;
        }
        Ok(object)
    }

    /// Returns an object of the request in the version of this view.
    async fn present(&self, object: &Value) -> Result<Value, Status> {
        let (attrs, mut object) = (self.attrs, object.clone());
        if object.is_null() {
            return Ok(object);
        }
        if old_object(attrs).is_some() {
            child_object_mut(&mut object, "metadata")
                .insert("resourceVersion".to_owned(), attrs.old_revision.to_string().into());
        }
        if attrs.subresource == "scale" {
            return Ok(scale::from_parent(attrs.resource, &object));
        }
        if own_kind(attrs.resource, attrs.subresource).is_some() {
            return Ok(object);
        }
        self.convert(attrs.resource, self.resource, object).await
    }
}

/// Returns the `oldObject` of a review. A binding or eviction has none.
pub(super) fn old_object<'a>(attrs: &Attributes<'a>) -> Option<&'a Value> {
    attrs.old.filter(|_| matches!(attrs.operation, Operation::Update | Operation::Delete))
}

/// Returns the group, version and kind of a subresource that has a kind of its own.
pub(super) fn own_kind(
    resource: &Resource,
    subresource: &str,
) -> Option<(&'static str, &'static str, &'static str)> {
    resource.subresources.iter().find(|found| found.name == subresource)?.kind
}

fn group_version_kind(resource: &Resource, subresource: &str) -> Value {
    let parent = (&*resource.group, &*resource.version, &*resource.kind);
    let (group, version, kind) = own_kind(resource, subresource).unwrap_or(parent);
    json!({ "group": group, "version": version, "kind": kind })
}

fn group_version_resource(resource: &Resource) -> Value {
    json!({ "group": resource.group, "version": resource.version, "resource": resource.plural })
}

/// Returns the `options` of a review.
fn options(attrs: &Attributes<'_>) -> Value {
    let (kind, fields) = match attrs.operation {
        Operation::Create => ("CreateOptions", &attrs.caller.options),
        Operation::Update => ("UpdateOptions", &attrs.caller.options),
        Operation::Delete => ("DeleteOptions", attrs.delete_options.unwrap_or(&Value::Null)),
        Operation::Connect => return Value::Null,
    };
    let mut options = json!({ "apiVersion": "meta.k8s.io/v1", "kind": kind });
    for (name, value) in fields.as_object().into_iter().flatten() {
        if !value.is_null() && *value != "" {
            options[name] = value.clone();
        }
    }
    if attrs.dry_run {
        options["dryRun"] = json!(["All"]);
    }
    options
}

fn admission_request(attrs: &Attributes<'_>, resource: &Resource) -> Value {
    let (user, subresource) = (attrs.user, attrs.subresource);
    let requested = attrs.caller.requested_version(attrs.resource);
    let mut request = json!({
        "uid": attrs.env.uid(),
        "kind": group_version_kind(resource, subresource),
        "resource": group_version_resource(resource),
        "requestKind": group_version_kind(requested, subresource),
        "requestResource": group_version_resource(requested),
        "operation": attrs.operation.as_str(),
        "userInfo": user.info(),
        "dryRun": attrs.dry_run,
        "options": options(attrs),
    });
    // Kubernetes reports an existing Namespace as being in itself.
    let namespace = match resource.builtin_kind() {
        "Namespace" => attrs.name,
        _ => attrs.namespace,
    };
    for (field, value) in [
        ("subResource", subresource),
        ("requestSubResource", subresource),
        ("name", attrs.name),
        ("namespace", namespace),
    ] {
        if !value.is_empty() {
            request[field] = value.into();
        }
    }
    request
}
