//! Token and access reviews, and authorization checks that depend on the object being written.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{Method, header::ACCEPT};
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, find},
    meta::{child_object_mut, items, text},
    status::{FieldError, Status},
    time,
};

use super::{ApiServer, RequestContext, response::Reply, target::Target};
use crate::{
    admission::Operation,
    authn::User,
    authz::{Action, node},
    ca,
    ca::NODE_SIGNER,
    resources::{admission_policies, nodes, signing_requests},
    strategy::Subresource,
};

const RBAC: &str = "rbac.authorization.k8s.io";

impl ApiServer {
    pub(super) async fn review(
        &self,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        if ctx.method != Method::POST {
            return Err(Status::method_not_allowed());
        }
        if target.resource.builtin_kind() == "Binding" {
            return self.bind(target, ctx).await;
        }
        // A review has no table form.
        let accept = ctx.headers.get(ACCEPT).and_then(|value| value.to_str().ok());
        if accept.is_some_and(|accept| accept.split(',').all(|entry| entry.contains("as=Table"))) {
            return Err(Status::not_acceptable());
        }
        let (mut review, _) = ctx.object(target.resource.schema()).await?;
        if target.resource.builtin_kind().ends_with("AccessReview") {
            validate_access_review(target, &review)?;
        }
        review["kind"] = target.resource.kind.as_str().into();
        review["apiVersion"] = target.resource.api_version().into();
        let writer = self.writer(target, &ctx);
        let attrs =
            writer.attributes(Operation::Create, &target.resource, "", &target.namespace, "");
        writer.admit(&attrs, &mut review).await?;
        let spec = review["spec"].clone();
        review["status"] = match target.resource.builtin_kind() {
            "SelfSubjectReview" => json!({ "userInfo": ctx.user.info() }),
            "TokenReview" => {
                let requested: Vec<&str> =
                    items(&spec, "audiences").filter_map(Value::as_str).collect();
                let (token, client) = (text(&spec, "token"), &self.registry.outbound);
                match self.shared.authenticator.authenticate_token(token, &requested, client).await
                {
                    Some((user, audiences)) => {
                        json!({ "authenticated": true, "user": user.info(), "audiences": audiences })
                    }
                    None => json!({ "user": {}, "error": "[invalid bearer token]" }),
                }
            }
            "SelfSubjectRulesReview" => {
                let namespace = text(&spec, "namespace");
                let ([resources, paths], is_incomplete) =
                    self.shared.authorizer.rules(&self.registry.cache, &ctx.user, namespace);
                json!({ "resourceRules": resources, "nonResourceRules": paths, "incomplete": is_incomplete })
            }
            "SelfSubjectAccessReview" => self.review_access(&ctx.user, &spec),
            _ => {
                let groups =
                    items(&spec, "groups").filter_map(|group| group.as_str().map(str::to_owned));
                let user = User {
                    name: text(&spec, "user").to_owned(),
                    groups: groups.collect(),
                    ..User::default()
                };
                self.review_access(&user, &spec)
            }
        };
        Ok(Reply::created(review))
    }

    fn review_access(&self, user: &User, spec: &Value) -> Value {
        let cache = &self.registry.cache;
        let attributes = &spec["resourceAttributes"];
        let denied = if attributes.is_object() {
            let action = Action {
                verb: text(attributes, "verb"),
                group: text(attributes, "group"),
                resource: text(attributes, "resource"),
                subresource: text(attributes, "subresource"),
                namespace: text(attributes, "namespace"),
                name: text(attributes, "name"),
                field_selector: "",
                label_selector: "",
            };
            self.shared.authorizer.check(cache, user, &action).err()
        } else {
            let attributes = &spec["nonResourceAttributes"];
            let (verb, path) = (text(attributes, "verb"), text(attributes, "path"));
            (!self.shared.authorizer.allows_path(cache, user, verb, path)).then(String::new)
        };
        match denied {
            None => json!({ "allowed": true }),
            Some(_) => json!({ "allowed": false }),
        }
    }

    /// Waits until the cache has the object that authorization of this write depends on. The client
    /// may have created it immediately before.
    pub(super) async fn wait_for_dependency(&self, target: &Target, object: &Value) {
        const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
        let role = &object["roleRef"];
        let (resource, namespace, name) = match target.resource.builtin_kind() {
            "CertificateSigningRequest" => (Some(signing_requests()), "", target.name.as_str()),
            _ if role.is_null() => return,
            _ if text(role, "kind") == "ClusterRole" => {
                (find(RBAC, "v1", "clusterroles"), "", text(role, "name"))
            }
            _ => (find(RBAC, "v1", "roles"), target.namespace.as_str(), text(role, "name")),
        };
        let Some(resource) = resource.filter(|_| !name.is_empty()) else { return };
        let cache = &self.registry.cache;
        if cache.object(resource, namespace, name).is_none()
            && let Ok(existing) = self.registry.get(resource, namespace, name).await
            && let Ok(revision) = text(&existing, "metadata.resourceVersion").parse()
        {
            let _ =
                tokio::time::timeout(CACHE_SYNC_TIMEOUT, cache.wait_for_revision(revision)).await;
        }
    }

    /// Runs the authorization checks that depend on the object's content.
    pub(super) fn authorize_write(
        &self,
        user: &User,
        target: &Target,
        object: &Value,
    ) -> Result<(), Status> {
        if target.resource.group == RBAC {
            let (cache, resource) = (&self.registry.cache, &target.resource);
            let authorizer = &self.shared.authorizer;
            return authorizer.check_escalation(cache, user, resource, &target.namespace, object);
        }
        if target.resource.builtin_kind().starts_with("ValidatingAdmissionPolicy")
            && target.subresource.is_empty()
        {
            self.authorize_params(user, target, &object["spec"])?;
        }
        if target.resource.builtin_kind() == "CertificateSigningRequest"
            && !target.subresource.is_empty()
        {
            self.authorize_signer(user, target)?;
        }
        Ok(())
    }

    /// Checks that the author of a policy or binding may read its parameters, which a message could
    /// quote.
    fn authorize_params(&self, user: &User, target: &Target, spec: &Value) -> Result<(), Status> {
        let (cache, reference) = (&self.registry.cache, &spec["paramRef"]);
        let kind = if reference.is_null() {
            spec["paramKind"].clone()
        } else {
            // A policy that does not exist yet may have any kind.
            let policy = cache.object(admission_policies(), "", text(spec, "policyName"));
            policy.map_or_else(|| json!({}), |policy| policy.value()["spec"]["paramKind"].take())
        };
        let catalog = cache.catalog();
        let found = catalog.find_by_kind(text(&kind, "apiVersion"), text(&kind, "kind"));
        let (group, resource) = found.map_or(("*", "*"), |it| (&*it.group, &*it.plural));
        let (namespace, name) = (text(reference, "namespace"), text(reference, "name"));
        let action = Action { verb: "get", group, resource, namespace, name, ..Action::default() };
        if kind.is_null() { Ok(()) } else { self.authorize(user, &action, target) }
    }

    /// Checks that the user may approve or sign for the CSR's signer.
    fn authorize_signer(&self, user: &User, target: &Target) -> Result<(), Status> {
        let cache = &self.registry.cache;
        // Use the stored CSR, since the request body could name a different signer.
        let request = cache.object(signing_requests(), "", &target.name);
        let request = request.ok_or_else(|| Status::not_found(&target.resource, &target.name))?;
        let request = request.value();
        let signer = text(&request, "spec.signerName");
        let (verb, operation) = match target.subresource.as_str() {
            "approval" => ("approve", "approve requests with"),
            _ => ("sign", "sign requests with"),
        };
        let domain = signer.split_once('/').map(|(domain, _)| format!("{domain}/*"));
        let is_allowed = |name: &str| {
            let action = Action {
                verb,
                group: &target.resource.group,
                resource: "signers",
                subresource: "",
                namespace: "",
                name,
                field_selector: "",
                label_selector: "",
            };
            self.shared.authorizer.check(cache, user, &action).is_ok()
        };
        if is_allowed(signer) || domain.is_some_and(|domain| is_allowed(&domain)) {
            return Ok(());
        }
        let reason = format!("user not permitted to {operation} signerName {signer:?}");
        Err(Status::forbidden(&target.resource, &target.name, &reason))
    }

    /// Sets the fields that the server populates on create.
    pub(super) fn fill_server_fields(resource: &Resource, mut object: Value, user: &User) -> Value {
        if resource.builtin_kind() == "CertificateSigningRequest" {
            let spec = child_object_mut(&mut object, "spec");
            spec.retain(|field, _| !["uid", "extra"].contains(&field.as_str()));
            spec.insert("username".to_owned(), user.name.clone().into());
            spec.insert("groups".to_owned(), json!(user.groups));
            if !user.uid.is_empty() {
                spec.insert("uid".to_owned(), user.uid.clone().into());
            }
            if !user.extra.is_empty() {
                spec.insert("extra".to_owned(), json!(user.extra));
            }
        }
        object
    }
}

/// Checks that an access review asks one question, and that a local one stays in its namespace.
fn validate_access_review(target: &Target, review: &Value) -> Result<(), Status> {
    let (kind, spec) = (target.resource.builtin_kind(), &review["spec"]);
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let mut errors = Vec::new();
    if resource.is_object() == path.is_object() {
        let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        errors.push(FieldError::invalid("spec.resourceAttributes", resource.clone(), detail));
    }
    let has_subject = !text(spec, "user").is_empty() || items(spec, "groups").next().is_some();
    if kind != "SelfSubjectAccessReview" && !has_subject {
        let detail = "at least one of user or group must be specified";
        errors.push(FieldError::invalid("spec.user", "", detail));
    }
    if kind == "LocalSubjectAccessReview" {
        if !["", &target.namespace].contains(&text(review, "metadata.namespace")) {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        let namespace = text(resource, "namespace");
        if resource.is_object() && namespace != target.namespace {
            let field = "spec.resourceAttributes.namespace";
            errors.push(FieldError::invalid(field, namespace, "must match metadata.namespace"));
        }
        if path.is_object() {
            let detail = "disallowed on this kind of request";
            errors.push(FieldError::invalid("spec.nonResourceAttributes", path.clone(), detail));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(&target.resource, "", &errors)) }
}

impl ApiServer {
    /// Approves a node client CSR if it comes from the node itself or from a user that may add
    /// nodes.
    pub(super) async fn auto_approve_node_csr(
        &self,
        user: &User,
        request: &Value,
    ) -> Result<(), Status> {
        if text(request, "spec.signerName") != NODE_SIGNER {
            return Ok(());
        }
        let decoded = STANDARD.decode(text(request, "spec.request")).unwrap_or_default();
        let requested =
            String::from_utf8(decoded).ok().and_then(|text| ca::csr_subject(&text).ok());
        let requested = requested.map(|(name, _)| name).unwrap_or_default();
        let Some(node) = requested.strip_prefix(node::USER_PREFIX).filter(|node| !node.is_empty())
        else {
            return Ok(());
        };
        let is_renewal = requested == user.name;
        let action = Action {
            verb: "create",
            group: "certificates.k8s.io",
            resource: "certificatesigningrequests",
            subresource: "nodeclient",
            namespace: "",
            name: "",
            field_selector: "",
            label_selector: "",
        };
        let (cache, authorizer) = (&self.registry.cache, &self.shared.authorizer);
        // Permission to add nodes must not allow impersonating an existing node.
        let update_node = Action {
            verb: "update",
            group: "",
            resource: "nodes",
            subresource: "",
            name: node,
            ..action
        };
        let may_replace = || {
            cache.object(nodes(), "", node).is_none()
                || authorizer.check(cache, user, &update_node).is_ok()
        };
        if !is_renewal && (authorizer.check(cache, user, &action).is_err() || !may_replace()) {
            return Ok(());
        }
        let timestamp = time::format(self.registry.env.now());
        let approved = json!({
            "type": "Approved", "status": "True", "reason": "AutoApproved", "lastUpdateTime": timestamp,
            "lastTransitionTime": timestamp, "message": "requested by the node itself or by a user authorized to add nodes",
        });
        let change = |request: &Value| {
            let mut request = request.clone();
            request["status"]["conditions"] = json!([approved]);
            Ok(request)
        };
        self.registry
            .update(
                signing_requests(),
                "",
                text(request, "metadata.name"),
                Subresource::Approval,
                false,
                change,
            )
            .await?;
        Ok(())
    }
}
