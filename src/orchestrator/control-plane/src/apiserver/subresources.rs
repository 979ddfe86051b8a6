//! Subresource handlers: scale, binding, eviction and token.

use hyper::Method;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, find_by_kind},
    managed_fields::FieldManager,
    meta::{child_object_mut, condition, items, set_disruption_target, text},
    selector::Selector,
    status::{FieldError, Status},
};

use super::{ApiServer, RequestContext, response::Reply, target::Target, write::parse_patch};
use crate::{
    authn::User,
    authz::node,
    ca::BOUND_KINDS,
    registry::{DeleteOutcome, Preconditions},
    resources::{disruption_budgets, pods},
    strategy::{DeleteOptions, Subresource},
};

/// Allowed range of token lifetimes, in seconds.
const TOKEN_TTL_RANGE_S: std::ops::RangeInclusive<i64> = 600..=4_294_967_296;
const TOKEN_TTL_DEFAULT_S: i64 = 3600;

impl ApiServer {
    pub(super) async fn subresource(
        &self,
        target: Target,
        ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let method = ctx.method.clone();
        match (target.subresource.as_str(), method) {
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
            return Ok(to_scale(&object).into());
        }
        let dry_run = ctx.is_dry_run()?;
        let manager =
            FieldManager { subresource: "scale".to_owned(), ..self.field_manager(resource, &ctx) };
        let rescale = |old: &Value, desired: &Value| {
            Ok(Self::track_managed_fields(resource, old, apply_scale(old, desired), &manager))
        };
        let updated = if ctx.method == Method::PUT {
            let (desired, _) = ctx.object("autoscaling.v1.Scale").await?;
            let change = |old: &Value| rescale(old, &desired);
            self.registry
                .update(resource, namespace, name, Subresource::Main, dry_run, change)
                .await?
        } else {
            let content_type = ctx.content_type().to_owned();
            let apply = parse_patch(&content_type, &ctx.bytes().await?, "autoscaling.v1.Scale")?;
            let change = |old: &Value| {
                let before = to_scale(old);
                let mut desired = before.clone();
                apply(&mut desired)?;
                if desired["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"] {
                    child_object_mut(&mut desired, "metadata").remove("resourceVersion");
                }
                rescale(old, &desired)
            };
            self.registry
                .update(resource, namespace, name, Subresource::Main, dry_run, change)
                .await?
        };
        Ok(to_scale(&updated).into())
    }

    pub(super) async fn bind(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let (binding, _) = ctx.object("core.v1.Binding").await?;
        let name =
            if target.name.is_empty() { text(&binding, "metadata.name") } else { &target.name };
        let node = text(&binding, "target.name");
        if node.is_empty() {
            return Err(Status::bad_request("target.name: Required value"));
        }
        let uid = text(&binding, "metadata.uid");
        self.registry.bind(&target.namespace, name, uid, node).await?;
        Ok(Reply::created(
            json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 }),
        ))
    }

    async fn evict(&self, target: &Target, mut ctx: RequestContext) -> Result<Reply, Status> {
        let (eviction, _) = ctx.object("policy.v1.Eviction").await?;
        let (namespace, name) = (&target.namespace, &target.name);
        let pod = self.registry.get(pods(), namespace, name).await?;
        let grace_s = eviction["deleteOptions"]["gracePeriodSeconds"].as_i64();
        let uid = eviction["deleteOptions"]["preconditions"]["uid"].as_str().map(str::to_owned);
        let dry_run =
            ctx.is_dry_run()? || items(&eviction, "deleteOptions.dryRun").next().is_some();
        let is_terminal = ["Succeeded", "Failed"].contains(&text(&pod, "status.phase"));
        let needs_budget = !is_terminal
            && text(&pod, "status.phase") != "Pending"
            && !tripod_kube_api::meta::is_terminating(&pod);
        if needs_budget && !dry_run {
            self.consume_disruption_budget(&pod).await?;
        }
        if !is_terminal && !dry_run {
            let now = self.registry.env.now();
            let add_condition = |pod: &Value| {
                let mut pod = pod.clone();
                set_disruption_target(
                    &mut pod,
                    "EvictionByEvictionAPI",
                    "Eviction API: evicting",
                    now,
                );
                let meta = child_object_mut(&mut pod, "metadata");
                meta.remove("resourceVersion");
                if let Some(uid) = &uid {
                    // Makes the update fail if the pod was replaced by another with the same name.
                    meta.insert("uid".to_owned(), uid.as_str().into());
                }
                Ok(pod)
            };
            self.registry
                .update(pods(), namespace, name, Subresource::Status, false, add_condition)
                .await?;
        }
        let (options, preconditions) =
            (DeleteOptions { grace_s, propagation: None }, Preconditions { uid, revision: None });
        match self
            .registry
            .delete(pods(), namespace, name, &options, &preconditions, dry_run)
            .await?
        {
            DeleteOutcome::Deleted(_) | DeleteOutcome::Terminating(_) => {}
        }
        Ok(Reply::created(
            json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 }),
        ))
    }

    /// Consumes one disruption from the pod's PodDisruptionBudget.
    async fn consume_disruption_budget(&self, pod: &Value) -> Result<(), Status> {
        let namespace = text(pod, "metadata.namespace");
        let budgets = self.registry.cache.objects(disruption_budgets(), namespace);
        let selects_pod = |budget: &Value| {
            Selector::from_label_selector(&budget["spec"]["selector"])
                .is_some_and(|selector| selector.matches_labels(&pod["metadata"]["labels"]))
        };
        let budgets: Vec<Value> =
            budgets.iter().map(|budget| budget.value()).filter(selects_pod).collect();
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
            .update(disruption_budgets(), namespace, name, Subresource::Status, false, decrement)
            .await?;
        Ok(())
    }

    /// Restricts a node to tokens bound to its own pods.
    fn authorize_token_request(
        &self,
        user: &User,
        target: &Target,
        bound: Option<(&Resource, &Value)>,
    ) -> Result<(), Status> {
        let Some(node) = node::node_name(user) else { return Ok(()) };
        let reason = match bound.filter(|(resource, _)| resource.builtin_kind() == "Pod") {
            None => "node requested token not bound to a pod",
            Some((_, pod)) if text(pod, "spec.nodeName") != node => {
                "node requested token bound to a pod scheduled on a different node"
            }
            Some(_) => return Ok(()),
        };
        Err(Status::forbidden(&target.resource, &target.name, reason))
    }

    async fn token(&self, target: &Target, mut ctx: RequestContext) -> Result<Reply, Status> {
        let (mut request, _) = ctx.object("authentication.v1.TokenRequest").await?;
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
            self.authorize_token_request(&ctx.user, target, Some((resource, &object)))?;
            bound["uid"] = actual_uid.into();
        } else {
            self.authorize_token_request(&ctx.user, target, None)?;
        }
        let audiences: Vec<String> = items(&request, "spec.audiences")
            .filter_map(|audience| audience.as_str().map(str::to_owned))
            .collect();
        let (token, expires) = self.shared.authenticator.issue(
            &account,
            &bound,
            &audiences,
            ttl_s,
            self.registry.env.now(),
        );
        let token = token.map_err(Status::internal)?;
        request["status"] = json!({ "token": token, "expirationTimestamp": tripod_kube_api::time::format(expires) });
        request["spec"]["expirationSeconds"] = ttl_s.into();
        request["kind"] = "TokenRequest".into();
        request["apiVersion"] = "authentication.k8s.io/v1".into();
        Ok(Reply::created(request))
    }
}

/// Returns the `Scale` representation of an object.
fn to_scale(object: &Value) -> Value {
    let meta = &object["metadata"];
    let selector = &object["spec"]["selector"];
    let is_label_map = selector["matchLabels"].is_null() && selector["matchExpressions"].is_null();
    let selector = if is_label_map { json!({ "matchLabels": selector }) } else { selector.clone() };
    json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {
            "name": meta["name"], "namespace": meta["namespace"], "uid": meta["uid"],
            "resourceVersion": meta["resourceVersion"], "creationTimestamp": meta["creationTimestamp"],
        },
        "spec": { "replicas": object["spec"]["replicas"] },
        "status": { "replicas": object["status"]["replicas"].as_i64().unwrap_or(0), "selector": tripod_kube_api::selector::format_selector(&selector) },
    })
}

fn apply_scale(old: &Value, desired: &Value) -> Value {
    let replicas = desired["spec"]["replicas"].as_i64().unwrap_or(0);
    let mut new = old.clone();
    new["spec"]["replicas"] = replicas.into();
    match &desired["metadata"]["resourceVersion"] {
        Value::String(revision) => new["metadata"]["resourceVersion"] = revision.clone().into(),
        _ => {
            child_object_mut(&mut new, "metadata").remove("resourceVersion");
        }
    }
    new
}
