//! Create, update, patch and delete.

use serde_json::Value;
use tripod_kube_api::{
    convert,
    meta::{inner, items, text},
    patch,
    schema::Type,
    status,
    status::{FieldError, Status},
    validate,
};

use super::{
    Api, Exchange,
    answer::Reply,
    body::{check_kind, check_place, parse},
    reading::Filter,
    target::Target,
};
use crate::{
    registry::{Preconditions, Removal},
    strategy::{Deletion, Part},
};

/// Namespaces that stay.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];
/// Kinds whose deletion is answered with the object, not with its name alone.
const TOLD: [&str; 7] = [
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Pod",
    "PodTemplate",
    "ResourceQuota",
    "Service",
    "ServiceAccount",
];

/// The type of a configuration that is applied.
const APPLY: &str = "application/apply-patch+yaml";

/// The part of an object behind a subresource.
pub(super) fn part_of(subresource: &str) -> Part {
    match subresource {
        "status" => Part::Status,
        "approval" => Part::Approval,
        "finalize" => Part::Finalize,
        "ephemeralcontainers" => Part::Ephemeral,
        _ => Part::Main,
    }
}

/// Whoever writes a part of an object does not say who has the rest.
fn without_managers(mut object: Value) -> Value {
    inner(&mut object, "metadata").remove("managedFields");
    object
}

/// What is stored here and done by nobody, told to whoever writes it.
fn unserved(target: &Target) -> Option<String> {
    let what = match target.resource.kind {
        "NetworkPolicy" => "NetworkPolicies are stored and not enforced yet",
        _ => return None,
    };
    Some(what.to_owned())
}

impl Api {
    pub(super) async fn create(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        let resource = target.resource;
        if !target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let (mut object, mut warnings) = exchange.object(&resource.shape()).await?;
        check_kind(resource, &object)?;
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
        self.know(target, &object).await;
        self.allow_write(&exchange.user, target, &object)?;
        if resource.is_namespaced {
            inner(&mut object, "metadata")
                .insert("namespace".to_owned(), target.namespace.clone().into());
        }
        let object = self.completed(resource, object, &exchange.user)?;
        let object =
            Self::tracked(resource, &Value::Null, object, &self.manager(resource, &exchange));
        let dry_run = exchange.is_dry_run()?;
        let created =
            self.registry.create(resource.stored(), &target.namespace, object, dry_run).await?;
        if resource.kind == "CertificateSigningRequest" && !dry_run {
            self.approve(&exchange.user, &created).await?;
        }
        warnings.extend(unserved(target));
        warnings.extend(validate::warnings(resource, &created));
        Ok(Reply::created(self.show(resource, created, &exchange)).warning(warnings))
    }

    pub(super) async fn put(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        if target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let resource = target.resource;
        let (mut object, mut warnings) = exchange.object(&resource.shape()).await?;
        check_kind(resource, &object)?;
        check_place(target, &object)?;
        self.know(target, &object).await;
        self.allow_write(&exchange.user, target, &object)?;
        if resource.kind == "Secret" && text(&object, "data.token").is_empty() {
            // Written anew, it holds a new token.
            inner(&mut object, "metadata")
                .insert("namespace".to_owned(), target.namespace.clone().into());
            object = self.completed(resource, object, &exchange.user)?;
        }
        let (part, dry_run) = (part_of(&target.subresource), exchange.is_dry_run()?);
        let by = self.manager(resource, &exchange);
        let change = |old: &Value| {
            let new = object.clone();
            Ok(if part == Part::Main {
                Self::tracked(resource, old, new, &by)
            } else {
                convert::stored(resource, without_managers(new))
            })
        };
        let (namespace, name) = (&target.namespace, &target.name);
        let updated =
            self.registry.update(resource.stored(), namespace, name, part, dry_run, change).await?;
        warnings.extend(validate::warnings(resource, &updated));
        Ok(Reply::from(self.show(resource, updated, &exchange)).warning(warnings))
    }

    pub(super) async fn patch(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        if target.name.is_empty() {
            return Err(Status::method_not_allowed());
        }
        let resource = target.resource;
        let of_type = exchange.content_type().to_owned();
        if of_type == APPLY {
            return self.apply(target, exchange).await;
        }
        let bytes = exchange.bytes().await?;
        let by = self.manager(resource, &exchange);
        let apply = patch_of(&of_type, &bytes, &resource.shape())?;
        self.know(target, &Value::Null).await;
        let (part, dry_run) = (part_of(&target.subresource), exchange.is_dry_run()?);
        let mut warnings = Vec::new();
        let change = |old: &Value| {
            let mut new = convert::shown(resource, old.clone());
            apply(&mut new)?;
            // A patch that does not name a revision fits any.
            if new["metadata"]["resourceVersion"] == old["metadata"]["resourceVersion"] {
                inner(&mut new, "metadata").remove("resourceVersion");
            }
            let (new, found) = exchange.conform_patched(new, &resource.shape(), &bytes)?;
            warnings = found;
            check_kind(resource, &new)?;
            check_place(target, &new)?;
            self.allow_write(&exchange.user, target, &new)?;
            Ok(if part == Part::Main {
                Self::tracked(resource, old, new, &by)
            } else {
                convert::stored(resource, without_managers(new))
            })
        };
        let (namespace, name) = (&target.namespace, &target.name);
        let updated =
            self.registry.update(resource.stored(), namespace, name, part, dry_run, change).await?;
        warnings.extend(validate::warnings(resource, &updated));
        Ok(Reply::from(self.show(resource, updated, &exchange)).warning(warnings))
    }

    pub(super) async fn delete(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        let (how, only, dry_run) = deletion_of(&mut exchange).await?;
        let resource = target.resource;
        if resource.kind == "Namespace" && IMMORTAL.contains(&target.name.as_str()) {
            return Err(Status::forbidden(
                resource,
                &target.name,
                "this namespace may not be deleted",
            ));
        }
        let removal = self
            .registry
            .delete(resource.stored(), &target.namespace, &target.name, &how, &only, dry_run)
            .await?;
        let reply = match removal {
            Removal::Gone(object) if !TOLD.contains(&resource.kind) => {
                Reply::from(status::deleted(resource, &target.name, text(&object, "metadata.uid")))
            }
            Removal::Gone(object) | Removal::Marked(object) => {
                Reply::from(self.show(resource, object, &exchange))
            }
        };
        let leaves = resource.kind == "Job" && how.propagation.is_none();
        let warning = leaves.then(|| {
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove \
             them or set propagationPolicy=Orphan to suppress this warning"
                .to_owned()
        });
        Ok(reply.warning(warning.into_iter().collect()))
    }

    pub(super) async fn delete_all(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        let filter = Filter::of(target, &exchange.query)?;
        let page = self.page(target, &exchange.query, &filter).await?;
        let (how, _, dry_run) = deletion_of(&mut exchange).await?;
        let mut gone = Vec::new();
        for object in &page.objects {
            let (namespace, name) = (&object.key.namespace, &object.key.name);
            let only = Preconditions { uid: Some(object.uid.to_string()), revision: None };
            match self
                .registry
                .delete(target.resource.stored(), namespace, name, &how, &only, dry_run)
                .await
            {
                Ok(Removal::Gone(object) | Removal::Marked(object)) => gone.push(object),
                // Somebody else has deleted it.
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                Err(error) => return Err(error),
            }
        }
        let resource = target.resource;
        Ok(serde_json::json!({
            "kind": format!("{}List", resource.kind), "apiVersion": resource.api_version(),
            "metadata": { "resourceVersion": page.revision.to_string() }, "items": gone,
        })
        .into())
    }
}

type Change = Box<dyn Fn(&mut Value) -> Result<(), Status>>;

/// A patch in one of the three forms, ready to be applied as often as needed.
pub(super) fn patch_of(of_type: &str, bytes: &[u8], shape: &str) -> Result<Change, Status> {
    const ACCEPTED: &str = "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml, \
         application/strategic-merge-patch+json";
    let refuse = |error: patch::Refused| match error {
        patch::Refused::Malformed(why) => Status::bad_request(why),
        patch::Refused::TooLarge(why) => Status::too_many(&why),
        patch::Refused::Unfit(_) => Status::failed_patch(),
    };
    let kind = match of_type {
        "application/json-patch+json" => 0,
        "application/merge-patch+json" => 1,
        "application/strategic-merge-patch+json" => 2,
        _ => return Err(Status::unsupported_media(ACCEPTED)),
    };
    let (patch, _) = parse("application/json", bytes)?;
    if kind > 0 && !patch.is_object() {
        let start = if kind == 1 { "error decoding patch: " } else { "" };
        return Err(Status::bad_request(format!(
            "{start}json: cannot unmarshal array into Go value of type map[string]interface {{}}"
        )));
    }
    let known = Type::named(shape);
    Ok(Box::new(move |object| match (kind, known) {
        (0, _) => patch::json(object, &patch).map_err(refuse),
        (2, Some(known)) => patch::strategic(object, &patch, known).map_err(refuse),
        _ => {
            patch::merge(object, &patch);
            Ok(())
        }
    }))
}

/// How a deletion is to go: from its body, or from its query.
async fn deletion_of(exchange: &mut Exchange) -> Result<(Deletion, Preconditions, bool), Status> {
    let bytes = exchange.bytes().await?;
    let options =
        if bytes.is_empty() { Value::Null } else { parse(exchange.content_type(), &bytes)?.0 };
    let query = &exchange.query;
    let mut propagation = text(&options, "propagationPolicy").to_owned();
    if propagation.is_empty() {
        query.get("propagationPolicy").clone_into(&mut propagation);
    }
    if let (true, Some(orphans)) = (propagation.is_empty(), options["orphanDependents"].as_bool()) {
        propagation = if orphans { "Orphan" } else { "Background" }.to_owned();
    }
    if !["", "Background", "Foreground", "Orphan"].contains(&propagation.as_str()) {
        let supported = ["Foreground", "Background", "Orphan", "nil"];
        return Err(exchange.wrong_option(&FieldError::unsupported(
            "propagationPolicy",
            &propagation,
            &supported,
        )));
    }
    let grace_s = options["gracePeriodSeconds"].as_i64().or(query.number("gracePeriodSeconds")?);
    let how = Deletion { grace_s, propagation: (!propagation.is_empty()).then_some(propagation) };
    let uid = options["preconditions"]["uid"].as_str().map(str::to_owned);
    let revision = text(&options, "preconditions.resourceVersion").parse().ok();
    let dry_run = exchange.is_dry_run()? || items(&options, "dryRun").any(|one| one == "All");
    Ok((how, Preconditions { uid, revision }, dry_run))
}
