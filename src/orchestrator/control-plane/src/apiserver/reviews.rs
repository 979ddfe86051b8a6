//! Questions that leave nothing behind: who am I, may I, whose token is this.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::Method;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, find},
    meta::{inner, items, text},
    status::Status,
    time,
};

use super::{Api, Exchange, answer::Reply, target::Target};
use crate::{
    authn::User,
    authority,
    authority::NODE_SIGNER,
    authz::{Action, node},
    resources::{nodes, service_accounts, signing_requests},
    strategy::Part,
};

/// Life of a token in a secret: ten years, for those who cannot renew it.
const SECRET_TOKEN_S: i64 = 315_360_000;
/// Names the account that a secret is to hold a token of.
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const RBAC: &str = "rbac.authorization.k8s.io";

impl Api {
    pub(super) async fn review(
        &self,
        target: &Target,
        mut exchange: Exchange,
    ) -> Result<Reply, Status> {
        if exchange.method != Method::POST {
            return Err(Status::method_not_allowed());
        }
        if target.resource.kind == "Binding" {
            return self.bind(target, exchange).await;
        }
        let (mut review, _) = exchange.object(&target.resource.shape()).await?;
        review["kind"] = target.resource.kind.into();
        review["apiVersion"] = target.resource.api_version().into();
        let spec = review["spec"].clone();
        review["status"] = match target.resource.kind {
            "SelfSubjectReview" => json!({ "userInfo": info(&exchange.user) }),
            "TokenReview" => {
                let asked: Vec<&str> =
                    items(&spec, "audiences").filter_map(Value::as_str).collect();
                match self.shared.authenticator.of_token(text(&spec, "token"), &asked) {
                    Some((user, audiences)) => {
                        json!({ "authenticated": true, "user": info(&user), "audiences": audiences })
                    }
                    None => json!({ "user": {}, "error": "[invalid bearer token]" }),
                }
            }
            "SelfSubjectRulesReview" => {
                let namespace = text(&spec, "namespace");
                let (resources, paths) =
                    self.shared.authorizer.rules(&self.registry.hub, &exchange.user, namespace);
                json!({ "resourceRules": resources, "nonResourceRules": paths, "incomplete": false })
            }
            "SelfSubjectAccessReview" => self.access(&exchange.user, &spec),
            _ => {
                let groups =
                    items(&spec, "groups").filter_map(|one| one.as_str().map(str::to_owned));
                let user = User {
                    name: text(&spec, "user").to_owned(),
                    groups: groups.collect(),
                    ..User::default()
                };
                self.access(&user, &spec)
            }
        };
        Ok(Reply::created(review))
    }

    fn access(&self, user: &User, spec: &Value) -> Value {
        let hub = &self.registry.hub;
        let about = &spec["resourceAttributes"];
        let denied = if about.is_object() {
            let action = Action {
                verb: text(about, "verb"),
                group: text(about, "group"),
                resource: text(about, "resource"),
                subresource: text(about, "subresource"),
                namespace: text(about, "namespace"),
                name: text(about, "name"),
                fields: "",
            };
            self.shared.authorizer.check(hub, user, &action).err()
        } else {
            let about = &spec["nonResourceAttributes"];
            let (verb, path) = (text(about, "verb"), text(about, "path"));
            (!self.shared.authorizer.allows_path(hub, user, verb, path)).then(String::new)
        };
        match denied {
            None => json!({ "allowed": true }),
            Some(_) => json!({ "allowed": false }),
        }
    }

    /// Whether somebody may write an object can depend on another one, which he may have made just before: then the cache
    /// has to have it, too.
    pub(super) async fn know(&self, target: &Target, object: &Value) {
        const PATIENCE: Duration = Duration::from_secs(3);
        let role = &object["roleRef"];
        let (resource, namespace, name) = match target.resource.kind {
            "CertificateSigningRequest" => (Some(signing_requests()), "", target.name.as_str()),
            "Secret" => {
                let name = object["metadata"]["annotations"][ACCOUNT].as_str().unwrap_or_default();
                (Some(service_accounts()), target.namespace.as_str(), name)
            }
            _ if role.is_null() => return,
            _ if text(role, "kind") == "ClusterRole" => {
                (find(RBAC, "v1", "clusterroles"), "", text(role, "name"))
            }
            _ => (find(RBAC, "v1", "roles"), target.namespace.as_str(), text(role, "name")),
        };
        let Some(resource) = resource.filter(|_| !name.is_empty()) else { return };
        let hub = &self.registry.hub;
        if hub.object(resource, namespace, name).is_none()
            && let Ok(found) = self.registry.get(resource, namespace, name).await
            && let Ok(revision) = text(&found, "metadata.resourceVersion").parse()
        {
            let _ = tokio::time::timeout(PATIENCE, hub.reach(revision)).await;
        }
    }

    /// What depends on the object that is written, not only on its name.
    pub(super) fn allow_write(
        &self,
        user: &User,
        target: &Target,
        object: &Value,
    ) -> Result<(), Status> {
        if target.resource.group == RBAC {
            return self.allow_grant(user, target, object);
        }
        if target.resource.kind == "CertificateSigningRequest" && !target.subresource.is_empty() {
            self.allow_signer(user, target)?;
        }
        let Some(node) = node::name_of(user) else { return Ok(()) };
        match node::refuse_write(node, target.resource, object) {
            Some(why) => {
                Err(Status::forbidden(target.resource, text(object, "metadata.name"), &why))
            }
            None => Ok(()),
        }
    }

    /// Who approves requests for certificates does so for signers that he is named for; who writes certificates, too.
    fn allow_signer(&self, user: &User, target: &Target) -> Result<(), Status> {
        let hub = &self.registry.hub;
        // As it is stored: what he sends may name another.
        let request = hub.object(signing_requests(), "", &target.name);
        let request = request.ok_or_else(|| Status::not_found(target.resource, &target.name))?;
        let request = request.value();
        let signer = text(&request, "spec.signerName");
        let (verb, done) = match target.subresource.as_str() {
            "approval" => ("approve", "approve requests with"),
            _ => ("sign", "sign requests with"),
        };
        let domain = signer.split_once('/').map(|(domain, _)| format!("{domain}/*"));
        let may = |name: &str| {
            let action = Action {
                verb,
                group: target.resource.group,
                resource: "signers",
                subresource: "",
                namespace: "",
                name,
                fields: "",
            };
            self.shared.authorizer.check(hub, user, &action).is_ok()
        };
        if may(signer) || domain.is_some_and(|domain| may(&domain)) {
            return Ok(());
        }
        let why = format!("user not permitted to {done} signerName {signer:?}");
        Err(Status::forbidden(target.resource, &target.name, &why))
    }

    /// Nobody gives rights that he does not have, unless he may `escalate` or `bind` them.
    fn allow_grant(&self, user: &User, target: &Target, object: &Value) -> Result<(), Status> {
        let (resource, hub) = (target.resource, &self.registry.hub);
        let role = &object["roleRef"];
        let is_binding = role.is_object();
        let of_cluster =
            text(role, "kind") == "ClusterRole" || !is_binding && !resource.is_namespaced;
        let (verb, plural) = if is_binding {
            ("bind", if of_cluster { "clusterroles" } else { "roles" })
        } else {
            ("escalate", resource.plural)
        };
        let name = if is_binding { text(role, "name") } else { text(object, "metadata.name") };
        let namespace = target.namespace.as_str();
        let action = Action {
            verb,
            group: RBAC,
            resource: plural,
            subresource: "",
            namespace,
            name,
            fields: "",
        };
        if self.shared.authorizer.check(hub, user, &action).is_ok() {
            return Ok(());
        }
        let rules: Vec<Value> = if is_binding {
            let roles = find(RBAC, "v1", plural).ok_or_else(Status::no_such_path)?;
            let found = hub.object(roles, if of_cluster { "" } else { namespace }, name);
            // Whoever makes it later may give it any rights.
            let role = found.ok_or_else(|| Status::not_found(roles, name))?;
            items(&role.value(), "rules").cloned().collect()
        } else {
            items(object, "rules").cloned().collect()
        };
        // It gathers whatever rules there are, and will be.
        if !object["aggregationRule"].is_null()
            && !self.shared.authorizer.beyond(hub, user, "", &everything()).is_empty()
        {
            let why = "must have cluster-admin privileges to use the aggregationRule";
            return Err(Status::forbidden(resource, name, why));
        }
        let beyond = self.shared.authorizer.beyond(hub, user, namespace, &rules);
        if beyond.is_empty() {
            return Ok(());
        }
        let rules: Vec<String> = beyond.into_iter().map(rule_text).collect();
        let why = format!(
            "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{}",
            user.name,
            user.groups,
            rules.join("\n")
        );
        Err(Status::forbidden(resource, text(object, "metadata.name"), &why))
    }

    /// Fills in what only the server knows of a request.
    pub(super) fn completed(
        &self,
        resource: &Resource,
        mut object: Value,
        user: &User,
    ) -> Result<Value, Status> {
        if resource.kind == "CertificateSigningRequest" {
            object["spec"]["username"] = user.name.clone().into();
            object["spec"]["groups"] = json!(user.groups);
            object["spec"]["uid"] = user.uid.clone().into();
        }
        if resource.kind == "Secret"
            && text(&object, "type") == "kubernetes.io/service-account-token"
        {
            self.fill_token(&mut object)?;
        }
        Ok(object)
    }

    /// Puts an account's token into a secret that is made for one.
    fn fill_token(&self, secret: &mut Value) -> Result<(), Status> {
        const UID: &str = "kubernetes.io/service-account.uid";
        let namespace = text(secret, "metadata.namespace").to_owned();
        let name =
            secret["metadata"]["annotations"][ACCOUNT].as_str().unwrap_or_default().to_owned();
        let Some(account) = self.registry.hub.object(service_accounts(), &namespace, &name) else {
            return Ok(());
        };
        // It ends with the secret, so it has to know the name.
        if text(secret, "metadata.name").is_empty() {
            let name = self.registry.name_for(text(secret, "metadata.generateName"));
            secret["metadata"]["name"] = name.into();
        }
        let bound = json!({ "kind": "Secret", "name": secret["metadata"]["name"] });
        let now = self.registry.surroundings.now();
        let (token, _) =
            self.shared.authenticator.issue(&account.value(), &bound, &[], SECRET_TOKEN_S, now);
        let token = token.map_err(Status::internal)?;
        let data = inner(secret, "data");
        for (key, text) in [
            ("token", token.as_str()),
            ("namespace", &namespace),
            ("ca.crt", &self.registry.authority),
        ] {
            data.insert(key.to_owned(), STANDARD.encode(text).into());
        }
        secret["metadata"]["annotations"][UID] = (*account.uid).into();
        Ok(())
    }
}

/// What an administrator may do.
fn everything() -> [Value; 2] {
    [
        json!({ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }),
        json!({ "nonResourceURLs": ["*"], "verbs": ["*"] }),
    ]
}

/// A rule as refusals show it.
fn rule_text(rule: &Value) -> String {
    const FIELDS: [(&str, &str); 5] = [
        ("apiGroups", "APIGroups"),
        ("resources", "Resources"),
        ("resourceNames", "ResourceNames"),
        ("nonResourceURLs", "NonResourceURLs"),
        ("verbs", "Verbs"),
    ];
    let part = |(field, name): &(&str, &str)| {
        rule[field].is_array().then(|| format!("{name}:{}", rule[field]))
    };
    format!("{{{}}}", FIELDS.iter().filter_map(part).collect::<Vec<_>>().join(", "))
}

impl Api {
    /// Approves at once what nobody has to look at: the certificate of a node that asks for itself, or whose request comes
    /// from somebody who may add nodes.
    pub(super) async fn approve(&self, user: &User, request: &Value) -> Result<(), Status> {
        if text(request, "spec.signerName") != NODE_SIGNER {
            return Ok(());
        }
        let decoded = STANDARD.decode(text(request, "spec.request")).unwrap_or_default();
        let asked = String::from_utf8(decoded).ok().and_then(|text| authority::asked(&text).ok());
        let asked = asked.map(|(name, _)| name).unwrap_or_default();
        let Some(node) = asked.strip_prefix(node::NAMES).filter(|node| !node.is_empty()) else {
            return Ok(());
        };
        let is_own = asked == user.name;
        let action = Action {
            verb: "create",
            group: "certificates.k8s.io",
            resource: "certificatesigningrequests",
            subresource: "nodeclient",
            namespace: "",
            name: "",
            fields: "",
        };
        let (hub, authorizer) = (&self.registry.hub, &self.shared.authorizer);
        // To add a node is not to become one that is there.
        let change = Action {
            verb: "update",
            group: "",
            resource: "nodes",
            subresource: "",
            name: node,
            ..action
        };
        let may_replace = || {
            hub.object(nodes(), "", node).is_none() || authorizer.check(hub, user, &change).is_ok()
        };
        if !is_own && (authorizer.check(hub, user, &action).is_err() || !may_replace()) {
            return Ok(());
        }
        let moment = time::format(self.registry.surroundings.now());
        let approved = json!({
            "type": "Approved", "status": "True", "reason": "AutoApproved", "lastUpdateTime": moment,
            "lastTransitionTime": moment, "message": "the node itself asks, or somebody who may add nodes",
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
                Part::Approval,
                false,
                change,
            )
            .await?;
        Ok(())
    }
}

/// A user as reviews tell him.
fn info(user: &User) -> Value {
    let mut info = json!({ "username": user.name, "groups": user.groups });
    if !user.uid.is_empty() {
        info["uid"] = user.uid.clone().into();
    }
    info
}
