//! Server-side apply and field ownership.

use hyper::header::USER_AGENT;
use serde_json::Value;
use tripod_kube_api::{
    convert, defaults,
    kinds::Resource,
    managed_fields,
    managed_fields::FieldManager,
    meta::{child_object_mut, text},
    status::{FieldError, Status},
    time, validate,
};

use super::{
    ApiServer, RequestContext,
    body::{check_kind, parse_applied},
    response::Reply,
    target::Target,
    write::parse_subresource,
};
use crate::{authz::Action, memory::within_decoded_limit, strategy::Subresource};

/// Maximum attempts when racing with concurrent creates and deletes.
const ATTEMPTS_MAX: usize = 5;
/// Maximum length of a field manager name in characters, as in Kubernetes.
const MANAGER_NAME_MAX: usize = 128;

impl ApiServer {
    /// Returns the field manager of a request.
    pub(super) fn field_manager(&self, target: &Target, ctx: &RequestContext) -> FieldManager {
        let agent =
            ctx.headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let agent = agent.split(['/', ' ']).next().unwrap_or_default();
        let name = match ctx.query.get("fieldManager") {
            "" => agent,
            name => name,
        };
        FieldManager {
            name: name.chars().take(MANAGER_NAME_MAX).collect(),
            api_version: target.resource.api_version(),
            subresource: target.subresource.clone(),
            time: time::format(self.registry.env.now()),
        }
    }

    /// Converts `new` to its storage version and updates `managedFields`. `old` is the stored
    /// object, or null on create.
    pub(super) fn track_managed_fields(
        resource: &Resource,
        old: &Value,
        new: Value,
        manager: &FieldManager,
    ) -> Result<Value, Status> {
        let (mut new, stored) = (convert::to_storage(resource, new), resource.internal_version());
        let Some(schema) = resource.schema() else { return Ok(new) };
        // The manager also owns defaulted fields, and tracking them takes several times their memory.
        within_decoded_limit(|| defaults::apply_defaults(stored, &mut new))?;
        if stored.api_version() == manager.api_version {
            managed_fields::track_update(old, &mut new, schema, manager);
            return Ok(new);
        }
        // Field paths refer to the version of the request.
        let old =
            if old.is_null() { Value::Null } else { convert::from_storage(resource, old.clone()) };
        let mut requested = convert::from_storage(resource, new.clone());
        managed_fields::track_update(&old, &mut requested, schema, manager);
        new["metadata"]["managedFields"] = requested["metadata"]["managedFields"].take();
        Ok(new)
    }

    /// Applies a configuration to an object, creating the object if it does not exist.
    pub(super) async fn apply(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let resource = &target.resource;
        let subresource = parse_subresource(&target.subresource);
        let manager = self.field_manager(target, &ctx);
        require_field_manager(&ctx)?;
        let (mut applied, duplicates) = parse_applied(&ctx.bytes().await?)?;
        let mut warnings = ctx.enforce_field_validation(&applied, duplicates)?;
        check_applied(target, &applied)?;
        let meta = child_object_mut(&mut applied, "metadata");
        meta.insert("name".to_owned(), target.name.clone().into());
        if resource.is_namespaced {
            meta.insert("namespace".to_owned(), target.namespace.clone().into());
        }
        let schema = resource.schema().ok_or_else(Status::no_such_path)?;
        let (force, dry_run) = (ctx.query.is_true("force"), ctx.is_dry_run()?);
        let stored = resource.internal_version();
        self.wait_for_dependency(target, &applied).await;
        let writer = self.writer(target, &ctx);
        for _ in 0..ATTEMPTS_MAX {
            let change = |old: &Value| {
                let old = convert::from_storage(resource, old.clone());
                let mut new = managed_fields::apply(&old, &applied, schema, &manager, force)?;
                if applied["metadata"]["resourceVersion"].is_null() {
                    child_object_mut(&mut new, "metadata").remove("resourceVersion");
                }
                // Authorize the merged object, since the configuration may add to existing fields.
                self.authorize_write(&ctx.user, target, &new)?;
                Ok(convert::to_storage(resource, new))
            };
            let (namespace, name) = (&target.namespace, &target.name);
            match writer.update(stored, namespace, name, subresource, dry_run, change).await {
                Err(error) if error.is_not_found() && subresource == Subresource::Main => {}
                updated => {
                    let updated = updated?;
                    warnings.extend(validate::warnings(resource, &updated));
                    return Ok(
                        Reply::from(self.render(resource, updated, &ctx)).with_warnings(warnings)
                    );
                }
            }
            // Creating through apply requires the `create` permission.
            let create = Action { verb: "create", ..target.action(&ctx.method, &ctx.query) };
            self.authorize(&ctx.user, &create, target)?;
            let new = managed_fields::apply(&Value::Null, &applied, schema, &manager, force)?;
            self.authorize_write(&ctx.user, target, &new)?;
            let new =
                convert::to_storage(resource, Self::fill_server_fields(resource, new, &ctx.user));
            match writer.create(stored, namespace, new, dry_run).await {
                Err(error) if error.is_already_exists() => {}
                created => {
                    let created = created?;
                    warnings.extend(validate::warnings(resource, &created));
                    return Ok(Reply::created(self.render(resource, created, &ctx))
                        .with_warnings(warnings));
                }
            }
        }
        Err(Status::modified(resource, &target.name))
    }
}

/// Rejects an apply request that does not name its field manager.
pub(super) fn require_field_manager(ctx: &RequestContext) -> Result<(), Status> {
    if !ctx.query.get("fieldManager").is_empty() {
        return Ok(());
    }
    let missing = FieldError::required("fieldManager", "is required for apply patch");
    Err(Status::invalid_kind("meta.k8s.io", "PatchOptions", "", &[missing]))
}

fn check_applied(target: &Target, applied: &Value) -> Result<(), Status> {
    check_kind(&target.resource, applied)?;
    if !applied["metadata"]["managedFields"].is_null() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let (name, namespace) = (text(applied, "metadata.name"), text(applied, "metadata.namespace"));
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    if !namespace.is_empty() && namespace != target.namespace {
        return Err(Status::bad_request(format!(
            "the namespace of the object ({namespace}) does not match the namespace on the URL ({})",
            target.namespace
        )));
    }
    Ok(())
}
