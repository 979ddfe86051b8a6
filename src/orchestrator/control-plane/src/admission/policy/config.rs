//! Parses ValidatingAdmissionPolicies and their bindings.

use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::Value;
use tripod_kube_api::{
    cel::policy::Expression,
    meta::{items, text},
};
use tripod_storage::Revision;

use crate::{
    admission::matching::Criteria,
    cache::WatchCache,
    resources::{admission_policies, admission_policy_bindings},
};

/// A policy that has at least one binding.
#[derive(Debug)]
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) criteria: Criteria,
    /// The `paramKind`, or null.
    pub(super) param_kind: Value,
    /// Whether `failurePolicy` is `Ignore`.
    pub(super) fails_open: bool,
    pub(super) conditions: Vec<Expression>,
    pub(super) variables: Vec<(String, Expression)>,
    pub(super) validations: Vec<Validation>,
    /// The key and value of each audit annotation.
    pub(super) annotations: Vec<(String, Expression)>,
    pub(super) bindings: Vec<Binding>,
}

#[derive(Debug)]
pub(super) struct Validation {
    pub(super) expression: Expression,
    pub(super) message_expression: Option<Expression>,
    /// The message if there is no such expression, or if it fails.
    pub(super) message: String,
    pub(super) reason: String,
}

#[derive(Debug)]
pub(super) struct Binding {
    pub(super) name: String,
    pub(super) criteria: Criteria,
    /// The `paramRef`, or null.
    pub(super) param_ref: Value,
    /// Any of `Deny`, `Warn` and `Audit`.
    pub(super) actions: Vec<String>,
}

impl Policy {
    fn parse(policy: &Value, bindings: Vec<Binding>) -> Self {
        let spec = &policy["spec"];
        let named = |list: &str, name: &str, source: &str| -> Vec<_> {
            let parse = |it| (text(it, name).to_owned(), Expression::new(text(it, source)));
            items(spec, list).map(parse).collect()
        };
        let condition = |condition| Expression::new(text(condition, "expression"));
        let policy = Self {
            name: text(policy, "metadata.name").to_owned(),
            criteria: Criteria::parse(&spec["matchConstraints"], "resourceRules"),
            param_kind: spec["paramKind"].clone(),
            fails_open: spec["failurePolicy"] == "Ignore",
            conditions: items(spec, "matchConditions").map(condition).collect(),
            variables: named("variables", "name", "expression"),
            validations: items(spec, "validations").map(Validation::parse).collect(),
            annotations: named("auditAnnotations", "key", "valueExpression"),
            bindings,
        };
        // An earlier version stored policies without compiling them.
        let validations = policy.validations.iter().map(|it| &it.expression);
        let named = policy.variables.iter().chain(&policy.annotations).map(|(_, it)| it);
        let mut expressions = validations.chain(named).chain(&policy.conditions);
        if let Some(error) = expressions.find_map(Expression::error) {
            tracing::error!(
                policy = policy.name,
                %error,
                "a ValidatingAdmissionPolicy cannot be evaluated, so its failurePolicy applies to \
                 the requests that it matches; edit or delete it"
            );
        }
        policy
    }
}

impl Validation {
    fn parse(validation: &Value) -> Self {
        let source = text(validation, "expression");
        Self {
            expression: Expression::new(source),
            message_expression: validation["messageExpression"].as_str().map(Expression::new),
            message: match text(validation, "message").trim() {
                "" => format!("failed expression: {}", source.trim()),
                message => message.to_owned(),
            },
            reason: text(validation, "reason").to_owned(),
        }
    }
}

impl Binding {
    fn parse(binding: &Value) -> Self {
        let actions = items(binding, "spec.validationActions").filter_map(Value::as_str);
        Self {
            name: text(binding, "metadata.name").to_owned(),
            criteria: Criteria::parse(&binding["spec"]["matchResources"], "resourceRules"),
            param_ref: binding["spec"]["paramRef"].clone(),
            actions: actions.map(str::to_owned).collect(),
        }
    }
}

/// The policies at one revision, in the order of their names.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    revision: Revision,
    pub(super) all: Vec<Policy>,
}

/// The parsed policies, which are rebuilt when one of them or a binding changes.
#[derive(Debug, Default)]
pub(crate) struct PolicyCache(RwLock<Arc<Policies>>);

impl PolicyCache {
    /// Returns the policies that `cache` holds now, unless none is bound.
    pub(crate) fn current(&self, cache: &WatchCache) -> Option<Arc<Policies>> {
        // Read the revision first. A later change then causes another rebuild.
        let revision = cache.latest_revision(&[admission_policies(), admission_policy_bindings()]);
        let mut current = Arc::clone(&self.0.read());
        if current.revision != revision {
            let bindings = cache.objects(admission_policy_bindings(), "");
            let bindings: Vec<Value> = bindings.iter().map(|binding| binding.value()).collect();
            let all = cache.objects(admission_policies(), "").into_iter().filter_map(|policy| {
                let is_own =
                    |binding: &&Value| *text(binding, "spec.policyName") == *policy.key.name;
                let own: Vec<_> = bindings.iter().filter(is_own).map(Binding::parse).collect();
                (!own.is_empty()).then(|| Policy::parse(&policy.value(), own))
            });
            current = Arc::new(Policies { revision, all: all.collect() });
            *self.0.write() = Arc::clone(&current);
        }
        (!current.all.is_empty()).then_some(current)
    }
}
