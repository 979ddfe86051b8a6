//! Create, update, patch and delete.

use serde_json::{Value, json};
use tripod_kube_api::{
    convert,
    meta::{child_object_mut, text},
    patch,
    schema::Schema,
    status,
    status::{FieldError, Status},
    validate,
};

use super::{
    ApiServer, RequestContext,
    body::{check_kind, check_name_and_namespace, parse},
    list_options::ListOptions,
    read::Filter,
    response::Reply,
    target::Target,
};
use crate::{
    admission::Caller,
    registry::{DeleteOutcome, Preconditions, Registry},
    strategy::{DeleteOptions, Subresource},
};

/// Namespaces that cannot be deleted.
const PROTECTED_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Stored size of the objects that a `deletecollection` response lists. They are held decoded, which
/// takes many times as much memory.
const DELETED_BYTES_MAX: usize = 1 << 20;

/// Content type of server-side apply.
pub(super) const APPLY_CONTENT_TYPE: &str = "application/apply-patch+yaml";

/// Maps a subresource name to the part of the object that it updates.
pub(super) fn parse_subresource(subresource: &str) -> Subresource {
    match subresource {
        "status" => Subresource::Status,
        "approval" => Subresource::Approval,
        "finalize" => Subresource::Finalize,
        "ephemeralcontainers" => Subresource::EphemeralContainers,
        _ => Subresource::Main,
    }
}

impl ApiServer {
    /// Returns the registry that admits writes as those of the request's user.
    pub(super) fn writer(&self, target: &Target, ctx: &RequestContext) -> Registry {
        let option = |name| ctx.query.get(name);
        self.registry.as_caller(Caller {
            user: ctx.user.clone(),
            requested: Some(target.resource.clone()),
            options: json!({ "fieldManager": option("fieldManager"), "fieldValidation": option("fieldValidation") }),
            warnings: Some(ctx.warnings.clone()),
            seat: ctx.seat.clone(),
        })
    }

    pub(super) async fn create(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let resource = &target.resource;
        if !target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let (mut object, mut warnings) = ctx.object(resource.schema()).await?;
        check_kind(resource, &object)?;
        ctx.auditor.record_name(text(&object, "metadata.name"));
        let namespace = text(&object, "metadata.namespace");
        if resource.is_namespaced && !namespace.is_empty() && namespace != target.namespace {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        if resource.is_namespaced && target.namespace.is_empty() {
            return Err(Status::method_not_allowed());
        }
        if !text(&object, "metadata.resourceVersion").is_empty() {
            return Err(Status::bad_request(
                "resourceVersion should not be set on objects to be created",
            ));
        }
        self.wait_for_dependency(target, &object).await;
        self.authorize_write(&ctx.user, target, &object)?;
        if resource.is_namespaced {
            child_object_mut(&mut object, "metadata")
                .insert("namespace".to_owned(), target.namespace.clone().into());
        }
        let object = Self::track_managed_fields(
            resource,
            &Value::Null,
            object,
            &self.field_manager(target, &ctx),
        )?;
        let object = Self::fill_server_fields(resource, object, &ctx.user);
        let dry_run = ctx.is_dry_run()?;
        let created = self
            .writer(target, &ctx)
            .create(resource.internal_version(), &target.namespace, object, dry_run)
            .await?;
        // Also records a generated name.
        ctx.auditor.record_name(text(&created, "metadata.name"));
        if resource.builtin_kind() == "CertificateSigningRequest" && !dry_run {
            self.auto_approve_node_csr(&ctx.user, &created).await?;
        }
        warnings.extend(validate::warnings(resource, &created));
        Ok(Reply::created(self.render(resource, created, &ctx)).with_warnings(warnings))
    }

    pub(super) async fn put(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        if target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let resource = &target.resource;
        let (object, mut warnings) = ctx.object(resource.schema()).await?;
        check_kind(resource, &object)?;
        check_name_and_namespace(target, &object)?;
        if resource.requires_resource_version
            && text(&object, "metadata.resourceVersion").is_empty()
        {
            self.registry.get(resource, &target.namespace, &target.name).await?;
            let error = FieldError::invalid(
                "metadata.resourceVersion",
                0,
                "must be specified for an update",
            );
            return Err(Status::invalid_kind(
                &resource.group,
                &resource.plural,
                &target.name,
                &[error],
            ));
        }
        self.wait_for_dependency(target, &object).await;
        self.authorize_write(&ctx.user, target, &object)?;
        let (subresource, dry_run) = (parse_subresource(&target.subresource), ctx.is_dry_run()?);
        let manager = self.field_manager(target, &ctx);
        let change =
            |old: &Value| Self::track_managed_fields(resource, old, object.clone(), &manager);
        let (namespace, name) = (&target.namespace, &target.name);
        let updated = self
            .writer(target, &ctx)
            .update(resource.internal_version(), namespace, name, subresource, dry_run, change)
            .await?;
        warnings.extend(validate::warnings(resource, &updated));
        Ok(Reply::from(self.render(resource, updated, &ctx)).with_warnings(warnings))
    }

    pub(super) async fn patch(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        if target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let resource = &target.resource;
        let content_type = ctx.content_type().to_owned();
        if content_type == APPLY_CONTENT_TYPE {
            return self.apply(target, ctx).await;
        }
        let bytes = ctx.bytes().await?;
        let manager = self.field_manager(target, &ctx);
        let apply = parse_patch(&content_type, &bytes, resource.schema())?;
        self.wait_for_dependency(target, &Value::Null).await;
        let (subresource, dry_run) = (parse_subresource(&target.subresource), ctx.is_dry_run()?);
        let mut warnings = Vec::new();
        let change = |old: &Value| {
            let mut new = convert::from_storage(resource, old.clone());
            apply(&mut new)?;
            // A patch that does not set `resourceVersion` is unconditional.
            if new["metadata"]["resourceVersion"] == old["metadata"]["resourceVersion"] {
                child_object_mut(&mut new, "metadata").remove("resourceVersion");
            }
            let (new, field_warnings) = ctx.normalize_patched(new, resource.schema(), &bytes)?;
            warnings = field_warnings;
            check_kind(resource, &new)?;
            check_name_and_namespace(target, &new)?;
            self.authorize_write(&ctx.user, target, &new)?;
            Self::track_managed_fields(resource, old, new, &manager)
        };
        let (namespace, name) = (&target.namespace, &target.name);
        let updated = self
            .writer(target, &ctx)
            .update(resource.internal_version(), namespace, name, subresource, dry_run, change)
            .await?;
        warnings.extend(validate::warnings(resource, &updated));
        Ok(Reply::from(self.render(resource, updated, &ctx)).with_warnings(warnings))
    }

    pub(super) async fn delete(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let (options, preconditions, dry_run) = parse_delete_options(&mut ctx).await?;
        let resource = &target.resource;
        if resource.builtin_kind() == "Namespace"
            && PROTECTED_NAMESPACES.contains(&target.name.as_str())
        {
            return Err(Status::forbidden(
                resource,
                &target.name,
                "this namespace may not be deleted",
            ));
        }
        let outcome = self
            .writer(target, &ctx)
            .delete(
                resource.internal_version(),
                &target.namespace,
                &target.name,
                &options,
                &preconditions,
                dry_run,
            )
            .await?;
        let reply = match outcome {
            DeleteOutcome::Deleted(object) if !resource.returns_deleted_object => {
                Reply::from(status::deleted(resource, &target.name, text(&object, "metadata.uid")))
            }
            DeleteOutcome::Deleted(object) | DeleteOutcome::Terminating(object) => {
                Reply::from(self.render(resource, object, &ctx))
            }
        };
        let orphans_pods = resource.builtin_kind() == "Job" && options.propagation.is_none();
        let warning = orphans_pods.then(|| {
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove \
             them or set propagationPolicy=Orphan to suppress this warning"
                .to_owned()
        });
        Ok(reply.with_warnings(warning.into_iter().collect()))
    }

    pub(super) async fn delete_collection(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let filter = Filter::from_request(target, &ctx.query)?;
        let page = self.read_page(target, &ListOptions::parse(&ctx.query)?, &filter).await?;
        let (options, _, dry_run) = parse_delete_options(&mut ctx).await?;
        let (mut deleted, mut deleted_bytes, mut omitted) = (Vec::new(), 0, 0);
        for stored in &page.objects {
            let (namespace, name) = (&stored.key.namespace, &stored.key.name);
            let preconditions = Preconditions { uid: Some(stored.uid.to_string()), revision: None };
            match self
                .writer(target, &ctx)
                .delete(
                    target.resource.internal_version(),
                    namespace,
                    name,
                    &options,
                    &preconditions,
                    dry_run,
                )
                .await
            {
                Ok(DeleteOutcome::Deleted(object) | DeleteOutcome::Terminating(object)) => {
                    if deleted_bytes < DELETED_BYTES_MAX {
                        // Deeply nested JSON takes a hundred times its size when it is decoded.
                        let decoded = tripod_allocator::measure(|| object.clone()).1.peak;
                        deleted_bytes += stored.raw.len().max(decoded / 16);
                        deleted.push(object);
                    } else {
                        omitted += 1;
                    }
                }
                // Deleted concurrently.
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                Err(error) => return Err(error),
            }
        }
        let resource = &target.resource;
        let list = json!({
            "kind": resource.list_kind, "apiVersion": resource.api_version(),
            "metadata": { "resourceVersion": page.revision.to_string() }, "items": deleted,
        });
        let warning =
            (omitted > 0).then(|| format!("the response omits {omitted} of the deleted objects"));
        Ok(Reply::from(list).with_warnings(warning.into_iter().collect()))
    }
}

type PatchFn = Box<dyn Fn(&mut Value) -> Result<(), Status>>;

/// Parses a JSON, merge or strategic merge patch into a function that can be reapplied on retry.
pub(super) fn parse_patch(
    content_type: &str,
    bytes: &[u8],
    schema: Option<&Schema>,
) -> Result<PatchFn, Status> {
    const ACCEPTED: &str = "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml, \
         application/strategic-merge-patch+json";
    let to_status = |error: patch::PatchError| match error {
        patch::PatchError::Malformed(reason) => Status::bad_request(reason),
        patch::PatchError::MissingMergeKey(message) => {
            Status { code: 500, reason: "", message, details: Value::Null }
        }
        patch::PatchError::TooLarge(reason) => Status::entity_too_large(&reason),
        patch::PatchError::NotApplicable(_) => Status::failed_patch(),
    };
    let kind = match content_type {
        "application/json-patch+json" => 0,
        "application/merge-patch+json" => 1,
        // A custom schema has no patch strategies.
        _ if schema.is_some_and(Schema::is_custom) => {
            return Err(Status::unsupported_media(
                ACCEPTED.rsplit_once(", ").map_or("", |(rest, _)| rest),
            ));
        }
        "application/strategic-merge-patch+json" => 2,
        _ => return Err(Status::unsupported_media(ACCEPTED)),
    };
    let (patch, _) = parse("application/json", bytes)?;
    if kind > 0 && !patch.is_object() {
        let prefix = if kind == 1 { "error decoding patch: " } else { "" };
        return Err(Status::bad_request(format!(
            "{prefix}json: cannot unmarshal array into Go value of type map[string]interface {{}}"
        )));
    }
    let schema_type = schema.cloned();
    Ok(Box::new(move |object| match (kind, &schema_type) {
        (0, _) => patch::json(object, &patch).map_err(to_status),
        (2, Some(schema_type)) => patch::strategic(object, &patch, schema_type).map_err(to_status),
        _ => {
            patch::merge(object, &patch);
            Ok(())
        }
    }))
}

/// Parses `DeleteOptions` from the body, falling back to the query.
async fn parse_delete_options(
    ctx: &mut RequestContext,
) -> Result<(DeleteOptions, Preconditions, bool), Status> {
    let bytes = ctx.bytes().await?;
    let body = if bytes.is_empty() { Value::Null } else { parse(ctx.content_type(), &bytes)?.0 };
    let query = &ctx.query;
    let mut propagation = text(&body, "propagationPolicy").to_owned();
    if propagation.is_empty() {
        query.get("propagationPolicy").clone_into(&mut propagation);
    }
    if let (true, Some(orphans)) = (propagation.is_empty(), body["orphanDependents"].as_bool()) {
        propagation = if orphans { "Orphan" } else { "Background" }.to_owned();
    }
    if !["", "Background", "Foreground", "Orphan"].contains(&propagation.as_str()) {
        let supported = ["Foreground", "Background", "Orphan", "nil"];
        return Err(ctx.invalid_option(&FieldError::unsupported(
            "propagationPolicy",
            &propagation,
            &supported,
        )));
    }
    let grace_s = body["gracePeriodSeconds"].as_i64().or(query.number("gracePeriodSeconds")?);
    let options =
        DeleteOptions { grace_s, propagation: (!propagation.is_empty()).then_some(propagation) };
    let uid = body["preconditions"]["uid"].as_str().map(str::to_owned);
    let revision = text(&body, "preconditions.resourceVersion").parse().ok();
    let dry_run = ctx.is_dry_delete(&body)?;
    Ok((options, Preconditions { uid, revision }, dry_run))
}
