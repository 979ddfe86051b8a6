//! Server-side apply, and who wrote which field.

use hyper::header::USER_AGENT;
use serde_json::Value;
use tripod_kube_api::{
    convert, defaults,
    kinds::Resource,
    managed,
    managed::Manager,
    meta::{inner, text},
    schema::Type,
    status::{FieldError, Status},
    time, validate,
};

use super::{
    Api, Exchange,
    answer::Reply,
    body::{check_kind, parse_applied},
    target::Target,
    writing::part_of,
};
use crate::{authz::Action, strategy::Part};

/// Attempts while others create and delete the object.
const ATTEMPTS_MAX: usize = 5;
/// Longest name of a manager, in characters, as in Kubernetes.
const NAME_MAX: usize = 128;
/// Kinds that change all the time and that nobody applies.
const UNTRACKED: [&str; 2] = ["Event", "Lease"];

impl Api {
    /// Who sends a request, as the fields that he writes name him.
    pub(super) fn manager(&self, resource: &Resource, exchange: &Exchange) -> Manager {
        let agent = exchange
            .headers
            .get(USER_AGENT)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let agent = agent.split(['/', ' ']).next().unwrap_or_default();
        let name = match exchange.query.get("fieldManager") {
            "" => agent,
            name => name,
        };
        Manager {
            name: name.chars().take(NAME_MAX).collect(),
            api_version: resource.api_version(),
            subresource: String::new(),
            time: time::format(self.registry.surroundings.now()),
        }
    }

    /// An object as it is to be stored, with its writer; `old` as it is stored, or null.
    pub(super) fn tracked(resource: &Resource, old: &Value, new: Value, by: &Manager) -> Value {
        let (mut new, stored) = (convert::stored(resource, new), resource.stored());
        if let Some(shape) =
            Type::named(&stored.shape()).filter(|_| !UNTRACKED.contains(&resource.kind))
        {
            // Whoever leaves a field to its default has the default.
            defaults::fill(stored, &mut new);
            // The fields are those of the stored form.
            let by = Manager { api_version: stored.api_version(), ..by.clone() };
            managed::track(old, &mut new, shape, &by);
        }
        new
    }

    /// Applies what a manager wants to an object, or makes it of that.
    pub(super) async fn apply(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        let resource = target.resource;
        let part = part_of(&target.subresource);
        let mut by = self.manager(resource, &exchange);
        if part == Part::Status {
            by.subresource.clone_from(&target.subresource);
        }
        if exchange.query.get("fieldManager").is_empty() {
            let missing = FieldError::required("fieldManager", "is required for apply patch");
            return Err(Status::invalid_kind("meta.k8s.io", "PatchOptions", "", &[missing]));
        }
        let (applied, repeated) = parse_applied(&exchange.bytes().await?)?;
        let (mut applied, mut warnings) = exchange.conform(applied, &resource.shape())?;
        warnings.extend(exchange.judge(&applied, repeated)?);
        check_applied(target, &applied)?;
        if resource.kind == "Secret" {
            defaults::take_text(&mut applied);
        }
        let meta = inner(&mut applied, "metadata");
        meta.insert("name".to_owned(), target.name.clone().into());
        if resource.is_namespaced {
            meta.insert("namespace".to_owned(), target.namespace.clone().into());
        }
        let shape = Type::named(&resource.shape()).ok_or_else(Status::no_such_path)?;
        let (force, dry_run) = (exchange.query.is_true("force"), exchange.is_dry_run()?);
        let stored = resource.stored();
        self.know(target, &applied).await;
        for _ in 0..ATTEMPTS_MAX {
            let change = |old: &Value| {
                let old = convert::shown(resource, old.clone());
                let mut new = managed::apply(&old, &applied, shape, &by, force)?;
                if applied["metadata"]["resourceVersion"].is_null() {
                    inner(&mut new, "metadata").remove("resourceVersion");
                }
                // Of the whole: what is applied may add to what is there.
                self.allow_write(&exchange.user, target, &new)?;
                Ok(convert::stored(resource, new))
            };
            let (namespace, name) = (&target.namespace, &target.name);
            match self.registry.update(stored, namespace, name, part, dry_run, change).await {
                Err(error) if error.is_not_found() && part == Part::Main => {}
                updated => {
                    let updated = updated?;
                    warnings.extend(validate::warnings(resource, &updated));
                    return Ok(
                        Reply::from(self.show(resource, updated, &exchange)).warning(warnings)
                    );
                }
            }
            // To make something takes the right to make it.
            let create =
                Action { verb: "create", ..target.action(&exchange.method, &exchange.query) };
            self.allow(&exchange.user, &create, target)?;
            let new = managed::apply(&Value::Null, &applied, shape, &by, force)?;
            self.allow_write(&exchange.user, target, &new)?;
            let new = convert::stored(resource, self.completed(resource, new, &exchange.user)?);
            match self.registry.create(stored, namespace, new, dry_run).await {
                Err(error) if error.is_taken() => {}
                created => {
                    let created = created?;
                    warnings.extend(validate::warnings(resource, &created));
                    return Ok(
                        Reply::created(self.show(resource, created, &exchange)).warning(warnings)
                    );
                }
            }
        }
        Err(Status::modified(resource, &target.name))
    }
}

fn check_applied(target: &Target, applied: &Value) -> Result<(), Status> {
    check_kind(target.resource, applied)?;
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
