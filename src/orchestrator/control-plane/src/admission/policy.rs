//! Enforces ValidatingAdmissionPolicies.
//!
//! One budget covers a binding with all its parameters, because tenants may create those.
//!
//! Absent: `authorizer`, for which a policy is rejected, and the type check in a policy's status.
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/>.

mod config;

use std::sync::Arc;

pub(crate) use config::PolicyCache;
use serde_json::{Value, json};
use tripod_kube_api::{
    cel::{
        self,
        policy::{Expression, Scope},
    },
    kinds::Resource,
    meta::text,
    selector::Selector,
    status::Status,
};

use self::config::{Binding, Policies, Policy, Validation};
use super::{Attributes, matching::Access, view::View};
use crate::{object::Object, outbound};

/// Maximum cost of a binding for one request, as in Kubernetes.
const BUDGET: usize = 10 * cel::COST_MAX;
/// Cost of loading a parameter, and of each of its bytes. The largest object must fit the budget.
const PARAM_COST: usize = 1000;
const PARAM_BYTE_COST: usize = 4;
/// Maximum length of the result of a message expression, as in Kubernetes.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// A validation that a request has not passed, or that could not be evaluated.
struct Violation<'a> {
    index: usize,
    /// Empty for `Invalid`.
    reason: &'a str,
    message: String,
}

/// Returns whether policies never see `resource`. A broken policy can then always be removed, and
/// cannot break the authorization of other servers.
fn is_exempt(resource: &Resource) -> bool {
    let kind = resource.builtin_kind();
    kind.contains("AdmissionPolicy") || kind.ends_with("Review")
}

impl Policies {
    /// Evaluates every policy and binding that applies. Returns the first denial.
    pub(crate) async fn validate(
        &self,
        attrs: &Attributes<'_>,
        object: &Value,
        client: &outbound::Client,
    ) -> Result<(), Status> {
        let (catalog, requested) =
            (attrs.cache.catalog(), attrs.caller.requested_version(attrs.resource));
        if is_exempt(requested) {
            return Ok(());
        }
        let name = if attrs.name.is_empty() { text(object, "metadata.name") } else { attrs.name };
        let access =
            Access::new(&catalog, attrs.operation, requested, attrs.subresource, Some(name));
        let mut outcome = Ok(());
        for policy in &self.all {
            let resource = policy.criteria.matching_version(&access);
            let Some(resource) = resource.filter(|_| policy.criteria.selects(attrs, object)) else {
                continue;
            };
            let mut view = None;
            for binding in &policy.bindings {
                if binding.criteria.admits_resource(&access)
                    && binding.criteria.selects(attrs, object)
                {
                    let view = match &view {
                        Some(view) => view,
                        None => view.insert(View::new(attrs, resource, object, client).await?),
                    };
                    outcome = outcome.and(Check { attrs, view, policy, binding }.run().await);
                }
            }
        }
        outcome
    }
}

/// One binding of a policy, applied to one request.
struct Check<'a> {
    attrs: &'a Attributes<'a>,
    view: &'a View<'a>,
    policy: &'a Policy,
    binding: &'a Binding,
}

impl Check<'_> {
    async fn run(&self) -> Result<(), Status> {
        let namespace = self.attrs.namespace_object().map(|it| it.value()).unwrap_or_default();
        let (kind, reference) = (&self.policy.param_kind, &self.binding.param_ref);
        let mut budget = BUDGET;
        if kind.is_null() || reference.is_null() {
            return self.evaluate(&namespace, &Value::Null, &mut budget);
        }
        let (resource, params) = match self.params() {
            Ok(found) => found,
            Err(cause) => return self.fail(&format!("failed to configure binding: {cause}")),
        };
        let mut outcome = Ok(());
        for param in params {
            budget = budget.saturating_sub(PARAM_COST + PARAM_BYTE_COST * param.raw.len());
            if budget > 0 {
                let storage = resource.storage_resource();
                let param = match self.view.convert(storage, &resource, param.value()).await {
                    Ok(param) => param,
                    Err(status) => return outcome.and(self.fail(&status.message)),
                };
                outcome = outcome.and(self.evaluate(&namespace, &param, &mut budget));
            }
            // Whether it ran out in loading or in evaluating, and whatever the failure policy: a
            // tenant must not be able to hide a parameter behind its own.
            if budget == 0 {
                let message = "the binding's parameters exceed its cost budget".to_owned();
                return outcome.and(self.enforce(&Violation { index: 0, reason: "", message }));
            }
        }
        outcome
    }

    /// Returns the resource of the parameters, and those that the binding selects.
    fn params(&self) -> Result<(Resource, Vec<Arc<Object>>), String> {
        let (attrs, kind, reference) =
            (self.attrs, &self.policy.param_kind, &self.binding.param_ref);
        let (api_version, kind) = (text(kind, "apiVersion"), text(kind, "kind"));
        let resource = attrs.cache.catalog().find_by_kind(api_version, kind).cloned();
        let resource =
            resource.ok_or_else(|| format!("paramKind {api_version} {kind} is not served"))?;
        let namespace = match (resource.is_namespaced, text(reference, "namespace")) {
            (false, "") => "",
            (false, _) => {
                return Err(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`"
                        .into(),
                );
            }
            (true, "") if attrs.namespace.is_empty() => {
                return Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into());
            }
            (true, "") => attrs.namespace,
            (true, namespace) => namespace,
        };
        let params = match text(reference, "name") {
            "" => {
                let selector = Selector::from_label_selector(&reference["selector"]);
                attrs.cache.matching(&resource, namespace, &selector.unwrap_or_default())
            }
            name => Vec::from_iter(attrs.lookup(&resource, namespace, name)),
        };
        if params.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
            return Err(
                "no params found for policy binding with `Deny` parameterNotFoundAction".into()
            );
        }
        Ok((resource, params))
    }

    /// Evaluates the policy with one parameter, and subtracts the cost from `budget`.
    fn evaluate(&self, namespace: &Value, param: &Value, budget: &mut usize) -> Result<(), Status> {
        let View { object, old_object, request, .. } = self.view;
        let mut scope = Scope::new([object, old_object, request, namespace, param], *budget);
        let outcome = self.evaluate_in(&mut scope);
        *budget = scope.budget;
        outcome
    }

    fn evaluate_in<'s>(&'s self, scope: &mut Scope<'s>) -> Result<(), Status> {
        let policy = self.policy;
        // A condition that is false outweighs one that fails.
        let mut failure = None;
        for condition in &policy.conditions {
            match scope.test(condition) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(error) => failure = failure.or(Some(describe(condition, &error))),
            }
        }
        match failure {
            Some(_) if policy.fails_open => return Ok(()),
            Some(message) => return self.enforce(&Violation { index: 0, reason: "", message }),
            None => {}
        }
        for (name, expression) in &policy.variables {
            scope.define(name, expression);
        }
        let mut outcome = Ok(());
        for (index, validation) in policy.validations.iter().enumerate() {
            let (reason, message) = match scope.test(&validation.expression) {
                Ok(true) => continue,
                Ok(false) => (validation.reason.as_str(), message(validation, scope)),
                Err(_) if policy.fails_open => continue,
                Err(error) => ("", describe(&validation.expression, &error)),
            };
            outcome = outcome.and(self.enforce(&Violation { index, reason, message }));
        }
        for (key, expression) in &policy.annotations {
            match scope.text(expression) {
                Ok(value) => self.attrs.annotate(format!("{}/{key}", policy.name), value.trim()),
                Err(error) => outcome = outcome.and(self.fail(&describe(expression, &error))),
            }
        }
        outcome
    }

    /// Takes the binding's actions.
    fn enforce(&self, Violation { index, reason, message }: &Violation<'_>) -> Result<(), Status> {
        let (policy, Binding { name: binding, actions, .. }) = (&self.policy.name, self.binding);
        let has = |action: &str| actions.iter().any(|it| it == action);
        if has("Audit") {
            let failure = json!([{
                "message": message, "policy": policy, "binding": binding,
                "expressionIndex": index, "validationActions": actions,
            }]);
            self.attrs.annotate(FAILURE_ANNOTATION.to_owned(), &failure.to_string());
        }
        if has("Warn") {
            self.attrs.warn(format!("Validation failed for {}: {message}", self.names()));
        }
        if has("Deny") { Err(self.denial(reason, message)) } else { Ok(()) }
    }

    /// Applies the failure policy to a mistake of the policy or the binding, whatever its actions.
    fn fail(&self, message: &str) -> Result<(), Status> {
        if self.policy.fails_open { Ok(()) } else { Err(self.denial("", message)) }
    }

    fn names(&self) -> String {
        format!(
            "ValidatingAdmissionPolicy '{}' with binding '{}'",
            self.policy.name, self.binding.name
        )
    }

    fn denial(&self, reason: &str, message: &str) -> Status {
        let message = format!("{} denied request: {message}", self.names());
        let (code, reason) = match reason {
            "Forbidden" => (403, "Forbidden"),
            "RequestEntityTooLarge" => (413, "RequestEntityTooLarge"),
            "Unauthorized" => (401, "Unauthorized"),
            _ => (422, "Invalid"),
        };
        let mut status =
            Status { code, reason, ..self.attrs.forbidden(&self.view.object, &message) };
        // kubectl prints only the causes of an `Invalid` error.
        status.details["causes"] = json!([{ "message": message }]);
        status
    }
}

fn describe(expression: &Expression, error: &cel::Error) -> String {
    format!("expression '{}' resulted in error: {error}", expression.source)
}

/// Returns the message of a validation that is false.
fn message<'s>(validation: &'s Validation, scope: &mut Scope<'s>) -> String {
    let computed = validation.message_expression.as_ref().and_then(|it| scope.text(it).ok());
    let is_usable =
        |text: &&str| (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n');
    computed.as_deref().map(str::trim).filter(is_usable).unwrap_or(&validation.message).to_owned()
}
