//! What lies below an object: scale, binding, eviction, tokens.

use hyper::Method;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, of_kind},
    managed::Manager,
    meta::{condition, disrupt, inner, items, text},
    selector::Selector,
    status::{FieldError, Status},
};

use super::{Api, Exchange, answer::Reply, target::Target, writing::patch_of};
use crate::{
    authn::User,
    authority::BOUND_KINDS,
    authz::node,
    registry::{Preconditions, Removal},
    resources::{disruption_budgets, pods},
    strategy::{Deletion, Part},
};

/// Shortest and longest life of a token, in seconds.
const TOKEN_S: std::ops::RangeInclusive<i64> = 600..=4_294_967_296;
const TOKEN_DEFAULT_S: i64 = 3600;

impl Api {
    pub(super) async fn subresource(
        &self,
        target: Target,
        exchange: Exchange,
    ) -> Result<Reply, Status> {
        let method = exchange.method.clone();
        match (target.subresource.as_str(), method) {
            ("status" | "approval" | "ephemeralcontainers", Method::GET) => {
                self.get(&target, &exchange).await
            }
            ("status" | "approval" | "finalize" | "ephemeralcontainers", Method::PUT) => {
                self.put(&target, exchange).await
            }
            ("status" | "approval" | "ephemeralcontainers", Method::PATCH) => {
                self.patch(&target, exchange).await
            }
            ("scale", Method::GET | Method::PUT | Method::PATCH) => {
                self.scale(&target, exchange).await
            }
            ("binding", Method::POST) => self.bind(&target, exchange).await,
            ("eviction", Method::POST) => self.evict(&target, exchange).await,
            ("token", Method::POST) => self.token(&target, exchange).await,
            ("log", Method::GET) => self.log(&target, exchange).await,
            ("exec" | "attach" | "portforward", Method::GET | Method::POST) => {
                self.stream(&target, exchange).await
            }
            _ => Err(Status::method_not_allowed()),
        }
    }

    async fn scale(&self, target: &Target, mut exchange: Exchange) -> Result<Reply, Status> {
        let (resource, namespace, name) = (target.resource, &target.namespace, &target.name);
        if exchange.method == Method::GET {
            let object = self.registry.get(resource, namespace, name).await?;
            return Ok(scale_of(&object).into());
        }
        let dry_run = exchange.is_dry_run()?;
        let by = Manager { subresource: "scale".to_owned(), ..self.manager(resource, &exchange) };
        let rescaled = |old: &Value, wanted: &Value| {
            Ok(Self::tracked(resource, old, rescaled(old, wanted), &by))
        };
        let updated = if exchange.method == Method::PUT {
            let (wanted, _) = exchange.object("autoscaling.v1.Scale").await?;
            let change = |old: &Value| rescaled(old, &wanted);
            self.registry.update(resource, namespace, name, Part::Main, dry_run, change).await?
        } else {
            let of_type = exchange.content_type().to_owned();
            let apply = patch_of(&of_type, &exchange.bytes().await?, "autoscaling.v1.Scale")?;
            let change = |old: &Value| {
                let before = scale_of(old);
                let mut wanted = before.clone();
                apply(&mut wanted)?;
                if wanted["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"] {
                    inner(&mut wanted, "metadata").remove("resourceVersion");
                }
                rescaled(old, &wanted)
            };
            self.registry.update(resource, namespace, name, Part::Main, dry_run, change).await?
        };
        Ok(scale_of(&updated).into())
    }

    pub(super) async fn bind(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        let (binding, _) = exchange.object("core.v1.Binding").await?;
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

    async fn evict(&self, target: &Target, mut exchange: Exchange) -> Result<Reply, Status> {
        let (eviction, _) = exchange.object("policy.v1.Eviction").await?;
        let (namespace, name) = (&target.namespace, &target.name);
        let pod = self.registry.get(pods(), namespace, name).await?;
        let grace_s = eviction["deleteOptions"]["gracePeriodSeconds"].as_i64();
        let uid = eviction["deleteOptions"]["preconditions"]["uid"].as_str().map(str::to_owned);
        let dry_run =
            exchange.is_dry_run()? || items(&eviction, "deleteOptions.dryRun").next().is_some();
        let has_ended = ["Succeeded", "Failed"].contains(&text(&pod, "status.phase"));
        let counts = !has_ended
            && text(&pod, "status.phase") != "Pending"
            && !tripod_kube_api::meta::is_terminating(&pod);
        if counts && !dry_run {
            self.take_disruption(&pod).await?;
        }
        if !has_ended && !dry_run {
            let now = self.registry.surroundings.now();
            let mark = |pod: &Value| {
                let mut pod = pod.clone();
                disrupt(&mut pod, "EvictionByEvictionAPI", "Eviction API: evicting", now);
                let meta = inner(&mut pod, "metadata");
                meta.remove("resourceVersion");
                if let Some(uid) = &uid {
                    // Another pod of this name is refused.
                    meta.insert("uid".to_owned(), uid.as_str().into());
                }
                Ok(pod)
            };
            self.registry.update(pods(), namespace, name, Part::Status, false, mark).await?;
        }
        let (how, only) =
            (Deletion { grace_s, propagation: None }, Preconditions { uid, revision: None });
        match self.registry.delete(pods(), namespace, name, &how, &only, dry_run).await? {
            Removal::Gone(_) | Removal::Marked(_) => {}
        }
        Ok(Reply::created(
            json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 }),
        ))
    }

    /// Takes one of the disruptions that the pod's budget allows.
    async fn take_disruption(&self, pod: &Value) -> Result<(), Status> {
        let namespace = text(pod, "metadata.namespace");
        let budgets = self.registry.hub.objects(disruption_budgets(), namespace);
        let is_meant = |budget: &Value| {
            Selector::of_object(&budget["spec"]["selector"])
                .is_some_and(|selector| selector.matches_labels(&pod["metadata"]["labels"]))
        };
        let budgets: Vec<Value> =
            budgets.iter().map(|budget| budget.value()).filter(is_meant).collect();
        let budget = match budgets.as_slice() {
            [] => return Ok(()),
            [budget] => budget,
            _ => {
                let why = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status::internal(why));
            }
        };
        // Who is not ready is none of those that it protects.
        let is_ready = condition(pod, "Ready").is_some_and(|one| text(one, "status") == "True");
        let number = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
        let (healthy, desired) = (number("currentHealthy"), number("desiredHealthy"));
        let goes = text(budget, "spec.unhealthyPodEvictionPolicy") == "AlwaysAllow"
            || desired > 0 && healthy >= desired;
        if !is_ready && goes {
            return Ok(());
        }
        let name = text(budget, "metadata.name");
        let take = |old: &Value| {
            let allowed = old["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
            if allowed <= 0 {
                let needs = old["status"]["desiredHealthy"].as_i64().unwrap_or(0);
                let has = old["status"]["currentHealthy"].as_i64().unwrap_or(0);
                let mut refused = Status::too_many_requests(
                    "Cannot evict pod as it would violate the pod's disruption budget.",
                    "DisruptionBudget",
                );
                let why = format!(
                    "The disruption budget {name} needs {needs} healthy pods and has {has} currently"
                );
                refused.details["causes"][0]["message"] = why.into();
                return Err(refused);
            }
            let mut new = old.clone();
            new["status"]["disruptionsAllowed"] = (allowed - 1).into();
            let now = tripod_kube_api::time::format(self.registry.surroundings.now());
            inner(&mut new["status"], "disruptedPods")
                .insert(text(pod, "metadata.name").to_owned(), now.into());
            Ok(new)
        };
        self.registry
            .update(disruption_budgets(), namespace, name, Part::Status, false, take)
            .await?;
        Ok(())
    }

    /// A node's agent gets tokens for the pods that it runs, and no others.
    fn allow_token(
        &self,
        user: &User,
        target: &Target,
        bound: Option<(&Resource, &Value)>,
    ) -> Result<(), Status> {
        let Some(node) = node::name_of(user) else { return Ok(()) };
        let why = match bound.filter(|(resource, _)| resource.kind == "Pod") {
            None => "node requested token not bound to a pod",
            Some((_, pod)) if text(pod, "spec.nodeName") != node => {
                "node requested token bound to a pod scheduled on a different node"
            }
            Some(_) => return Ok(()),
        };
        Err(Status::forbidden(target.resource, &target.name, why))
    }

    async fn token(&self, target: &Target, mut exchange: Exchange) -> Result<Reply, Status> {
        let (mut request, _) = exchange.object("authentication.v1.TokenRequest").await?;
        let account = self.registry.get(target.resource, &target.namespace, &target.name).await?;
        let asked = request["spec"]["expirationSeconds"].as_i64().unwrap_or(TOKEN_DEFAULT_S);
        let wrong = match asked {
            _ if asked < *TOKEN_S.start() => {
                Some("may not specify a duration less than 10 minutes")
            }
            _ if asked > *TOKEN_S.end() => {
                Some("may not specify a duration larger than 2^32 seconds")
            }
            _ => None,
        };
        if let Some(why) = wrong {
            let error = FieldError::invalid("spec.expirationSeconds", asked, why);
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
            let known = BOUND_KINDS.iter().find(|(known, _)| *known == kind);
            let Some(resource) = known.and_then(|(kind, _)| of_kind("v1", kind)) else {
                let account = &target.name;
                let why = format!(
                    "cannot bind token for serviceaccount {account:?} to object of type {kind}"
                );
                return Err(Status::bad_request(why));
            };
            let namespace = if resource.is_namespaced { target.namespace.as_str() } else { "" };
            let object = self.registry.get(resource, namespace, name).await?;
            let known = text(&object, "metadata.uid");
            if !uid.is_empty() && uid != known {
                let why = format!(
                    "the UID in the bound object reference ({uid}) does not match the UID in record"
                );
                return Err(Status::conflict(resource, name, &why));
            }
            self.allow_token(&exchange.user, target, Some((resource, &object)))?;
            bound["uid"] = known.into();
        } else {
            self.allow_token(&exchange.user, target, None)?;
        }
        let audiences: Vec<String> = items(&request, "spec.audiences")
            .filter_map(|one| one.as_str().map(str::to_owned))
            .collect();
        let (token, expires) = self.shared.authenticator.issue(
            &account,
            &bound,
            &audiences,
            asked,
            self.registry.surroundings.now(),
        );
        let token = token.map_err(Status::internal)?;
        request["status"] = json!({ "token": token, "expirationTimestamp": tripod_kube_api::time::format(expires) });
        request["spec"]["expirationSeconds"] = asked.into();
        request["kind"] = "TokenRequest".into();
        request["apiVersion"] = "authentication.k8s.io/v1".into();
        Ok(Reply::created(request))
    }
}

/// How many replicas an object has, in the common form.
fn scale_of(object: &Value) -> Value {
    let meta = &object["metadata"];
    let selector = &object["spec"]["selector"];
    let is_plain = selector["matchLabels"].is_null() && selector["matchExpressions"].is_null();
    let selector = if is_plain { json!({ "matchLabels": selector }) } else { selector.clone() };
    json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {
            "name": meta["name"], "namespace": meta["namespace"], "uid": meta["uid"],
            "resourceVersion": meta["resourceVersion"], "creationTimestamp": meta["creationTimestamp"],
        },
        "spec": { "replicas": object["spec"]["replicas"] },
        "status": { "replicas": object["status"]["replicas"].as_i64().unwrap_or(0), "selector": tripod_kube_api::selector::written(&selector) },
    })
}

fn rescaled(old: &Value, wanted: &Value) -> Value {
    let replicas = wanted["spec"]["replicas"].as_i64().unwrap_or(0);
    let mut new = old.clone();
    new["spec"]["replicas"] = replicas.into();
    match &wanted["metadata"]["resourceVersion"] {
        Value::String(revision) => new["metadata"]["resourceVersion"] = revision.clone().into(),
        _ => {
            inner(&mut new, "metadata").remove("resourceVersion");
        }
    }
    new
}
