//! Subresource handlers: scale, binding, eviction and token.

use hyper::Method;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{find_by_kind, schema_name},
    managed_fields::{self, FieldManager},
    meta::{child_object_mut, condition, items, set_disruption_target, text},
    schema::Schema,
    selector::Selector,
    status::{FieldError, Status},
};

use super::{
    ApiServer, RequestContext,
    apply::require_field_manager,
    body::{check_name_and_namespace, parse_applied},
    response::Reply,
    target::Target,
    write::{APPLY_CONTENT_TYPE, parse_patch},
};
use crate::{
    admission::{Attributes, Operation},
    ca::BOUND_KINDS,
    registry::Preconditions,
    resources::{disruption_budgets, pods},
    scale,
    strategy::{DeleteOptions, Subresource},
};

/// Allowed range of token lifetimes, in seconds.
const TOKEN_TTL_RANGE_S: std::ops::RangeInclusive<i64> = 600..=4_294_967_296;
const TOKEN_TTL_DEFAULT_S: i64 = 3600;
const SCALE_SCHEMA: &str = "autoscaling.v1.Scale";

impl ApiServer {
    pub(super) async fn subresource(
        &self,
        target: Target,
        ctx: RequestContext,
    ) -> Result<Reply, Status> {
        match (target.subresource.clone().as_str(), ctx.method.clone()) {
            ("status" | "approval" | "ephemeralcontainers", Method::GET) => {
                self.get(&target, &ctx).await
            }
            ("status" | "approval" | "finalize" | "ephemeralcontainers", Method::PUT) => {
                self.put(&target, ctx).await
            }
            ("status" | "approval" | "ephemeralcontainers", Method::PATCH) => {
                self.patch(&target, ctx).await
            }
            ("scale", Method::GET | Method::PUT | Method::PATCH) => self.scale(&target, ctx).await,
            ("binding", Method::POST) => self.bind(&target, ctx).await,
            ("eviction", Method::POST) => self.evict(&target, ctx).await,
            ("token", Method::POST) => self.token(&target, ctx).await,
            ("proxy", _) => Box::pin(self.proxy(target, ctx)).await,
            ("log", Method::GET) => self.log(&target, ctx).await,
            ("exec" | "attach" | "portforward", Method::GET | Method::POST) => {
                self.stream(&target, ctx).await
            }
            _ => Err(Status::method_not_allowed()),
        }
    }

    async fn scale(&self, target: &Target, mut ctx: RequestContext) -> Result<Reply, Status> {
        let (resource, namespace, name) = (&target.resource, &target.namespace, &target.name);
        if ctx.method == Method::GET {
            let object = self.registry.get(resource, namespace, name).await?;
            return Ok(scale::from_parent(resource, &object).into());
        }
        let dry_run = ctx.is_dry_run()?;
        let manager = self.field_manager(target, &ctx);
        if ctx.method == Method::PATCH && ctx.content_type() == APPLY_CONTENT_TYPE {
            return self.apply_scale(target, ctx, &manager).await;
        }
        let (mut replacement, mut patch, mut warnings) = (Value::Null, None, Vec::new());
        if ctx.method == Method::PUT {
            (replacement, warnings) = ctx.object(Schema::by_name(SCALE_SCHEMA)).await?;
            check_name_and_namespace(target, &replacement)?;
        } else {
            let bytes = ctx.bytes().await?;
            patch = Some((
                parse_patch(ctx.content_type(), &bytes, Schema::by_name(SCALE_SCHEMA))?,
                bytes,
            ));
        }
        let change = |old: &Value| {
            let mut desired = replacement.clone();
            if let Some((apply, bytes)) = &patch {
                desired = scale::from_parent(resource, old);
                apply(&mut desired)?;
                (desired, warnings) =
                    ctx.normalize_patched(desired, Schema::by_name(SCALE_SCHEMA), bytes)?;
            }
            let mut new = scale::apply_to_parent(resource, old.clone(), &desired);
            for field in ["resourceVersion", "uid"] {
                if let Some(precondition) = desired["metadata"].get(field) {
                    new["metadata"][field] = precondition.clone();
                }
            }
            Self::track_managed_fields(resource, old, new, &manager)
        };
        let writer = self.writer(target, &ctx);
        let updated =
            writer.update(resource, namespace, name, Subresource::Scale, dry_run, change).await?;
        Ok(Reply::from(scale::from_parent(resource, &updated)).with_warnings(warnings))
    }

    /// Applies a Scale, which makes the manager an owner of the parent's replicas.
    async fn apply_scale(
        &self,
        target: &Target,
        mut ctx: RequestContext,
        manager: &FieldManager,
    ) -> Result<Reply, Status> {
        let Target { resource, namespace, name, .. } = target;
        require_field_manager(&ctx)?;
        let (submitted, _) = parse_applied(&ctx.bytes().await?)?;
        let mut applied = json!({ "apiVersion": resource.api_version(), "kind": resource.kind });
        if let Some(replicas) = submitted["spec"].get("replicas") {
            let mistyped = || Status::bad_request("spec.replicas must be an integer");
            replicas.as_i64().ok_or_else(mistyped)?;
            applied = scale::apply_to_parent(resource, applied, &submitted);
        }
        let schema = resource.schema().ok_or_else(Status::no_such_path)?;
        let (force, dry_run) = (ctx.query.is_true("force"), ctx.is_dry_run()?);
        let change = |old: &Value| {
            let mut new = managed_fields::apply(old, &applied, schema, manager, force)?;
            if let Some(precondition) = submitted["metadata"].get("resourceVersion") {
                new["metadata"]["resourceVersion"] = precondition.clone();
            }
            Ok(new)
        };
        let writer = self.writer(target, &ctx);
        let updated =
            writer.update(resource, namespace, name, Subresource::Scale, dry_run, change).await?;
        Ok(scale::from_parent(resource, &updated).into())
    }

    /// Decodes the body of a POST to a subresource, and fills in its type, name and namespace.
    async fn subresource_object(
        target: &Target,
        ctx: &mut RequestContext,
        (group, kind): (&str, &str),
    ) -> Result<Value, Status> {
        let (mut object, _) = ctx.object(Schema::by_name(&schema_name(group, "v1", kind))).await?;
        let name = text(&object, "metadata.name");
        if !name.is_empty() && !target.name.is_empty() && name != target.name {
            let reason = format!("name in URL does not match name in {kind} object");
            return Err(Status::bad_request(reason));
        }
        let meta = child_object_mut(&mut object, "metadata");
        if !target.name.is_empty() {
            meta.insert("name".to_owned(), target.name.clone().into());
        }
        meta.insert("namespace".to_owned(), target.namespace.clone().into());
        object["apiVersion"] = format!("{group}/v1").trim_start_matches('/').into();
        object["kind"] = kind.into();
        Ok(object)
    }

    pub(super) async fn bind(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let bindings = [Self::subresource_object(target, &mut ctx, ("", "Binding")).await?];
        let writer = self.writer(target, &ctx);
        writer.create_bindings(&target.namespace, &bindings, ctx.is_dry_run()?).await?;
        Ok(created_status())
    }

    async fn evict(&self, target: &Target, mut ctx: RequestContext) -> Result<Reply, Status> {
        let mut eviction =
            Self::subresource_object(target, &mut ctx, ("policy", "Eviction")).await?;
        let (namespace, name) = (&target.namespace, &target.name);
        let pod = self.registry.get(pods(), namespace, name).await?;
        let dry_run = ctx.is_dry_delete(&eviction["deleteOptions"])?;
        let writer = self.writer(target, &ctx);
        let attrs = writer.attributes(Operation::Create, pods(), "eviction", namespace, name);
        writer.admit(&Attributes { old: Some(&pod), dry_run, ..attrs }, &mut eviction).await?;
        // The decision applies to this pod, not to a replacement with the same name.
        let uid = eviction["deleteOptions"]["preconditions"]["uid"].as_str();
        let uid = uid.unwrap_or_else(|| text(&pod, "metadata.uid"));
        let is_terminal = ["Succeeded", "Failed"].contains(&text(&pod, "status.phase"));
        let needs_budget = !is_terminal
            && text(&pod, "status.phase") != "Pending"
            && !tripod_kube_api::meta::is_terminating(&pod)
            && uid == text(&pod, "metadata.uid");
        if needs_budget {
            self.consume_disruption_budget(&pod, dry_run).await?;
        }
        let writer = writer.without_admission();
        if !is_terminal && !dry_run {
            let now = self.registry.env.now();
            let add_condition = |pod: &Value| {
                let mut pod = pod.clone();
                let (reason, message) = ("EvictionByEvictionAPI", "Eviction API: evicting");
                set_disruption_target(&mut pod, reason, message, now);
                pod["metadata"]["uid"] = uid.into();
                Ok(pod)
            };
            writer
                .update(pods(), namespace, name, Subresource::Status, false, add_condition)
                .await?;
        }
        let grace_s = eviction["deleteOptions"]["gracePeriodSeconds"].as_i64();
        let options = DeleteOptions { grace_s, propagation: None };
        let preconditions = Preconditions { uid: Some(uid.to_owned()), revision: None };
        writer.delete(pods(), namespace, name, &options, &preconditions, dry_run).await?;
        Ok(created_status())
    }

    /// Runs CONNECT admission for exec, attach, port-forward or proxy.
    pub(super) async fn admit_connect(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<(), Status> {
        let Target { resource, namespace, name, subresource, .. } = target;
        let declared =
            resource.subresources.iter().find(|found| found.name == subresource.as_str());
        let kind = declared.and_then(|declared| declared.kind).map_or("", |(_, _, kind)| kind);
        let mut options = json!({ "apiVersion": "v1", "kind": kind });
        for flag in ["stdin", "stdout", "stderr", "tty"] {
            if ["exec", "attach"].contains(&subresource.as_str()) && ctx.query.is_true(flag) {
                options[flag] = true.into();
            }
        }
        let ports = ctx.query.all("ports").flat_map(|ports| ports.split(','));
        let ports: Vec<u16> = ports.filter_map(|port| port.parse().ok()).collect();
        for (applies, field, value) in [
            (&["exec", "attach"][..], "container", json!(ctx.query.get("container"))),
            (&["exec"][..], "command", json!(ctx.query.all("command").collect::<Vec<_>>())),
            (&["portforward"][..], "ports", json!(ports)),
            (&["proxy"][..], "path", json!(target.proxy_path)),
        ] {
            if applies.contains(&subresource.as_str()) && value != "" && value != json!([]) {
                options[field] = value;
            }
        }
        let writer = self.writer(target, ctx);
        let attrs = writer.attributes(Operation::Connect, resource, subresource, namespace, name);
        writer.admit(&attrs, &mut options).await
    }

    /// Consumes one disruption from the pod's PodDisruptionBudget.
    async fn consume_disruption_budget(&self, pod: &Value, dry_run: bool) -> Result<(), Status> {
        let namespace = text(pod, "metadata.namespace");
        let budgets = self.registry.cache.objects(disruption_budgets(), namespace);
        let selects_pod = |budget: &Value| {
            Selector::from_label_selector(&budget["spec"]["selector"])
                .is_some_and(|selector| selector.matches_labels(&pod["metadata"]["labels"]))
        };
        let budgets: Vec<Value> =
            budgets.iter().map(|budget| budget.value()).filter(selects_pod).take(2).collect();
        let budget = match budgets.as_slice() {
            [] => return Ok(()),
            [budget] => budget,
            _ => {
                let reason = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status::internal(reason));
            }
        };
        // An unready pod does not count toward the budget.
        let is_ready = condition(pod, "Ready").is_some_and(|ready| text(ready, "status") == "True");
        let number = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
        let (healthy, desired) = (number("currentHealthy"), number("desiredHealthy"));
        let can_evict_unhealthy = text(budget, "spec.unhealthyPodEvictionPolicy") == "AlwaysAllow"
            || desired > 0 && healthy >= desired;
        if !is_ready && can_evict_unhealthy {
            return Ok(());
        }
        let name = text(budget, "metadata.name");
        let decrement = |old: &Value| {
            let allowed = old["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
            if allowed <= 0 {
                let required = old["status"]["desiredHealthy"].as_i64().unwrap_or(0);
                let current = old["status"]["currentHealthy"].as_i64().unwrap_or(0);
                let mut rejection = Status::too_many_requests(
                    "Cannot evict pod as it would violate the pod's disruption budget.",
                    "DisruptionBudget",
                );
                let reason = format!(
                    "The disruption budget {name} needs {required} healthy pods and has {current} currently"
                );
                rejection.details["causes"][0]["message"] = reason.into();
                return Err(rejection);
            }
            let mut new = old.clone();
            new["status"]["disruptionsAllowed"] = (allowed - 1).into();
            let now = tripod_kube_api::time::format(self.registry.env.now());
            child_object_mut(&mut new["status"], "disruptedPods")
                .insert(text(pod, "metadata.name").to_owned(), now.into());
            Ok(new)
        };
        self.registry
            .update(disruption_budgets(), namespace, name, Subresource::Status, dry_run, decrement)
            .await?;
        Ok(())
    }

    async fn token(&self, target: &Target, mut ctx: RequestContext) -> Result<Reply, Status> {
        let kind = ("authentication.k8s.io", "TokenRequest");
        let mut request = Self::subresource_object(target, &mut ctx, kind).await?;
        let Target { resource, namespace, name, .. } = target;
        let writer = self.writer(target, &ctx);
        let attrs = writer.attributes(Operation::Create, resource, "token", namespace, name);
        writer.admit(&attrs, &mut request).await?;
        let account = self.registry.get(&target.resource, &target.namespace, &target.name).await?;
        let ttl_s = request["spec"]["expirationSeconds"].as_i64().unwrap_or(TOKEN_TTL_DEFAULT_S);
        let violation = match ttl_s {
            _ if ttl_s < *TOKEN_TTL_RANGE_S.start() => {
                Some("may not specify a duration less than 10 minutes")
            }
            _ if ttl_s > *TOKEN_TTL_RANGE_S.end() => {
                Some("may not specify a duration larger than 2^32 seconds")
            }
            _ => None,
        };
        if let Some(reason) = violation {
            let error = FieldError::invalid("spec.expirationSeconds", ttl_s, reason);
            return Err(Status::invalid_kind(
                "authentication.k8s.io",
                "TokenRequest",
                "",
                &[error],
            ));
        }
        let mut bound = request["spec"]["boundObjectRef"].clone();
        let mut node = String::new();
        if bound.is_object() {
            let (kind, name, uid) =
                (text(&bound, "kind"), text(&bound, "name"), text(&bound, "uid"));
            let supported = BOUND_KINDS.iter().find(|(supported, _)| *supported == kind);
            let Some(resource) = supported.and_then(|(kind, _)| find_by_kind("v1", kind)) else {
                let account = &target.name;
                let reason = format!(
                    "cannot bind token for serviceaccount {account:?} to object of type {kind}"
                );
                return Err(Status::bad_request(reason));
            };
            let namespace = if resource.is_namespaced { target.namespace.as_str() } else { "" };
            let object = self.registry.get(resource, namespace, name).await?;
            let actual_uid = text(&object, "metadata.uid");
            if !uid.is_empty() && uid != actual_uid {
                let reason = format!(
                    "the UID in the bound object reference ({uid}) does not match the UID in record"
                );
                return Err(Status::conflict(resource, name, &reason));
            }
            let owner = text(&object, "spec.serviceAccountName");
            if kind == "Pod" && owner != target.name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different \
                     serviceaccount name.",
                    target.name
                )));
            }
            bound["uid"] = actual_uid.into();
            text(&object, "spec.nodeName").clone_into(&mut node);
        }
        let audiences: Vec<String> = items(&request, "spec.audiences")
            .filter_map(|audience| audience.as_str().map(str::to_owned))
            .collect();
        let (token, expires) = self.shared.authenticator.issue(
            &account,
            &bound,
            &node,
            &audiences,
            ttl_s,
            self.registry.env.now(),
        );
        let token = token.map_err(Status::internal)?;
        request["status"] = json!({ "token": token, "expirationTimestamp": tripod_kube_api::time::format(expires) });
        request["spec"]["expirationSeconds"] = ttl_s.into();
        Ok(Reply::created(request))
    }
}

/// Returns the response to a binding or eviction.
fn created_status() -> Reply {
    Reply::created(
        json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 }),
    )
}
