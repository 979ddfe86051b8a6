//! Validation of webhook configurations, admission policies and APIServices.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Rules, address,
    field::{Field, Seen},
    metadata::{group_version, label_selector},
};
use crate::{
    cel::{self, Declaration, Program, Type},
    names::{
        validate_path_segment, validate_qualified_name, validate_service_name, validate_subdomain,
    },
    schema::Node,
};

pub(crate) const API_SERVICE: Rules = Rules::new(api_service)
    .name(crate::names::validate_path_segment)
    .any_finalizer()
    .status(api_service_status);
pub(crate) const MUTATING_ADMISSION_POLICY: Rules =
    Rules::new(mutating_policy).update(super::rules::immutable_spec).any_finalizer();
pub(crate) const MUTATING_ADMISSION_POLICY_BINDING: Rules =
    Rules::new(policy_binding).any_finalizer();
pub(crate) const WEBHOOK_CONFIGURATION: Rules = Rules::new(webhook_configuration).any_finalizer();
pub(crate) const VALIDATING_ADMISSION_POLICY: Rules = Rules::new(validating_policy).any_finalizer();
pub(crate) const VALIDATING_ADMISSION_POLICY_BINDING: Rules =
    Rules::new(validating_policy_binding).any_finalizer();

const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
const MATCH_POLICIES: [&str; 2] = ["Equivalent", "Exact"];
const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];
const POLICY_VARIABLES: [&str; 7] =
    ["authorizer", "namespaceObject", "object", "oldObject", "params", "request", "variables"];
const MATCH_CONDITIONS_MAX: usize = 64;
const TIMEOUT_MAX_S: i64 = 30;

/// Validates a mutating or validating webhook configuration.
fn webhook_configuration(configuration: &Field) {
    let mut names = Seen::new();
    for webhook in configuration.list("webhooks") {
        let name = webhook.get("name");
        if name.check_required(validate_subdomain) && name.str().split('.').count() < 3 {
            name.invalid("should be a domain with at least three segments separated by dots");
        }
        if !name.is_empty() {
            name.unique(&mut names);
        }
        webhook.list("rules").for_each(|item| rule(&item));
        webhook.get("failurePolicy").one_of(&FAILURE_POLICIES);
        webhook.get("sideEffects").required_one_of(&["None", "NoneOnDryRun"]);
        webhook.get("timeoutSeconds").in_range(1..=TIMEOUT_MAX_S);
        webhook.get("reinvocationPolicy").one_of(&REINVOCATION_POLICIES);
        selectors(&webhook);
        client_config(&webhook.get("clientConfig"));
        match_conditions(&webhook.get("matchConditions"), webhook_expression);
        let (versions, mut seen) = (webhook.get("admissionReviewVersions"), Seen::new());
        for version in versions.items() {
            if version.unique(&mut seen) {
                version.check(validate_service_name);
            }
        }
        if !seen.contains("v1") && !seen.contains("v1beta1") {
            versions.required("must include at least one of v1, v1beta1");
        }
    }
}

fn selectors(owner: &Field) {
    owner.get("matchPolicy").one_of(&MATCH_POLICIES);
    owner
        .present(["namespaceSelector", "objectSelector"])
        .iter()
        .for_each(|it| _ = label_selector(it));
}

/// Checks that a list is not empty, and has nothing else if it has `*`.
pub(super) fn wildcard_list(list: &Field) {
    if list.require() && list.len() > 1 && list.contains("*") {
        list.invalid("if '*' is present, must not specify other values");
    }
}

fn rule(rule: &Field) {
    for name in ["operations", "apiGroups", "apiVersions"] {
        wildcard_list(&rule.get(name));
    }
    for operation in rule.list("operations") {
        operation.one_of(&["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
    }
    rule.list("apiVersions").for_each(|version| _ = version.require());
    rule.get("scope").one_of(&["*", "Cluster", "Namespaced"]);
    let resources = rule.get("resources");
    resources.require();
    let (mut any_subresource, mut any_resource) = (Seen::new(), Seen::new());
    // As in Kubernetes, only the last entry without a subresource is compared with `*`.
    let mut last_plain = "*";
    for entry in resources.items().filter(Field::require) {
        let Some((resource, subresource)) = entry.str().split_once('/') else {
            last_plain = entry.str();
            continue;
        };
        if any_subresource.contains(resource) || any_resource.contains(subresource) {
            entry.invalid("is already covered by a wildcard");
        }
        any_subresource.extend((subresource == "*").then_some(resource));
        any_resource.extend((resource == "*").then_some(subresource));
    }
    if resources.len() > 1 && resources.contains("*/*") {
        resources.invalid("if '*/*' is present, must not specify other resources");
    }
    if resources.contains("*") && last_plain != "*" {
        resources
            .invalid("if '*' is present, must not specify other resources without subresources");
    }
}

pub(super) fn client_config(config: &Field) {
    match (config.opt("url"), config.opt("service")) {
        (Some(url), None) => {
            let rest = url.str().strip_prefix("https://");
            let host = rest.and_then(|rest| rest.split(['/', '?', '#']).next()).unwrap_or_default();
            if host.is_empty() || host.contains(|ch: char| ch == ' ' || ch.is_control()) {
                url.invalid("must be a URL of the form https://host[/path]");
            } else if host.contains('@')
                || url.str().trim_end_matches(['?', '#']).contains(['?', '#'])
            {
                url.invalid(
                    "user information, query parameters and fragments are not permitted in the URL",
                );
            }
        }
        (None, Some(service)) => {
            service.require_all(&["name", "namespace"]);
            address::port(&service.get("port"));
            let path = service.get("path");
            if matches!(path.str(), "" | "/") {
                return;
            }
            let Some(segments) = path.str().strip_prefix('/') else {
                return path.invalid("must start with a '/'");
            };
            for segment in segments.strip_suffix('/').unwrap_or(segments).split('/') {
                path.check_text(segment, validate_subdomain);
            }
        }
        _ => config.required("exactly one of url or service is required"),
    }
}

fn match_conditions(conditions: &Field, check: impl Fn(&Field)) {
    if !conditions.max_len(MATCH_CONDITIONS_MAX) {
        return;
    }
    let mut names = Seen::new();
    for condition in conditions.items() {
        check(&condition.get("expression"));
        if condition.get("name").check_required(validate_qualified_name) {
            condition.get("name").unique(&mut names);
        }
    }
}

/// Checks that a CEL expression is not blank. Returns whether it passed.
pub(super) fn required_expression(source: &Field) -> bool {
    source.with(&source.str().trim().into()).require()
}

fn webhook_expression(source: &Field) {
    if required_expression(source)
        && let Err(error) = Program::compile(source.str(), &["object", "oldObject", "request"])
    {
        source.invalid(&error.to_string());
    }
}

/// Validates a CEL expression of a kind that is only stored. It may call functions that Tripod lacks.
pub(super) fn unevaluated_expression(source: &Field, variables: &[&str]) {
    if !required_expression(source) {
        return;
    }
    let is_function = |name: &str| {
        !POLICY_VARIABLES.contains(&name)
            && ["(", "."].iter().any(|next| source.str().contains(&format!("{name}{next}")))
    };
    match Program::compile(source.str(), variables) {
        Ok(_) => {}
        Err(cel::Error::Undeclared(name)) if is_function(&name) => {}
        Err(error) => source.invalid(&error.to_string()),
    }
}

/// Validates a CEL expression of a policy that is enforced. Returns `None` if it is invalid.
fn enforced_expression(source: &Field, variables: &[&str]) -> Option<Program> {
    if !required_expression(source) {
        return None;
    }
    match Program::compile(source.str(), variables) {
        Ok(program) => return Some(program),
        Err(cel::Error::Undeclared(_)) if source.str().contains("authorizer") => source.invalid(
            "Tripod cannot enforce a policy that uses 'authorizer'; test request.userInfo instead, \
             or use a webhook",
        ),
        Err(error) => source.invalid(&error.to_string()),
    }
    None
}

/// What the expressions of a policy can refer to. As a [`Declaration`], it is that of `variables`.
struct PolicyScope {
    has_params: bool,
    /// The names in `spec.variables` so far.
    variables: BTreeSet<String>,
    /// The schema of every variable, which allows any value.
    any: Node,
}

impl PolicyScope {
    /// Validates an expression whose result must be of type `result`, unless that is `Dyn`.
    fn check(&self, source: &Field, result: Type) {
        let is_declared = |name: &&str| match *name {
            "params" => self.has_params,
            "authorizer" => false,
            _ => true,
        };
        let names: Vec<&str> = POLICY_VARIABLES.into_iter().filter(is_declared).collect();
        let Some(program) = enforced_expression(source, &names) else { return };
        let declare = |name: &&str| (*name == "variables").then_some(self as &dyn Declaration);
        match program.check(&names.iter().map(declare).collect::<Vec<_>>()) {
            Err(error) => source.invalid(&error.to_string()),
            Ok(found) if found != result && ![found, result].contains(&Type::Dyn) => {
                source.invalid(&format!("must evaluate to {result:?}").to_lowercase());
            }
            Ok(_) => {}
        }
    }
}

impl Declaration for PolicyScope {
    fn cel_type(&self) -> Type {
        Type::Object
    }

    fn field(&self, name: &str) -> Option<&dyn Declaration> {
        self.variables.contains(name).then_some(&self.any as &dyn Declaration)
    }

    fn element(&self) -> Option<&dyn Declaration> {
        None
    }

    fn is_unordered(&self) -> bool {
        false
    }

    fn preserves_unknown_fields(&self) -> bool {
        false
    }
}

/// Validates what a policy matches and declares. Returns the scope of its other expressions.
fn policy(policy: &Field) -> PolicyScope {
    let spec = policy.get("spec");
    spec.get("failurePolicy").one_of(&FAILURE_POLICIES);
    if let Some(kind) = spec.opt("paramKind") {
        let api_version = kind.get("apiVersion");
        match group_version(api_version.str()) {
            Some((group, version)) if !version.is_empty() => {
                api_version.with(&group.into()).check_optional(validate_subdomain);
                api_version.check_text(version, validate_service_name);
            }
            _ => api_version.required("must be a version with an optional group"),
        }
        kind.get("kind").check_required(|kind| validate_service_name(&kind.to_lowercase()));
    }
    match spec.opt("matchConstraints") {
        Some(constraints) => {
            match_resources(&constraints);
            constraints.get("resourceRules").require();
        }
        None => spec.get("matchConstraints").required(""),
    }
    let has_params = spec.get("paramKind").is_set();
    let mut scope = PolicyScope { has_params, variables: BTreeSet::new(), any: Node::default() };
    match_conditions(&spec.get("matchConditions"), |source| scope.check(source, Type::Bool));
    for variable in spec.list("variables") {
        let name = variable.get("name");
        let is_identifier = !name.str().starts_with(|ch: char| ch.is_ascii_digit())
            && name.str().chars().all(|ch| ch.is_ascii_alphanumeric() || ch == '_');
        if name.require() && !is_identifier {
            name.invalid("name is not a valid CEL identifier");
        }
        scope.check(&variable.get("expression"), Type::Dyn);
        if !variable.text("expression").trim().is_empty() {
            scope.variables.insert(name.str().to_owned());
        }
    }
    scope
}

fn validating_policy(object: &Field) {
    let scope = policy(object);
    let spec = object.get("spec");
    if spec.count("validations") + spec.count("auditAnnotations") == 0 {
        spec.require_all(&["validations", "auditAnnotations"]);
    }
    for validation in spec.list("validations") {
        scope.check(&validation.get("expression"), Type::Bool);
        if let Some(source) = validation.opt("messageExpression") {
            scope.check(&source, Type::String);
        }
        let message = validation.get("message");
        if !message.is_empty()
            && (message.str().trim().is_empty() || message.str().trim().contains('\n'))
        {
            message.invalid("must not be blank or contain line breaks");
        }
        validation.get("reason").one_of(&[
            "Forbidden",
            "Invalid",
            "RequestEntityTooLarge",
            "Unauthorized",
        ]);
    }
    let mut keys = Seen::new();
    for annotation in spec.list("auditAnnotations") {
        let key = annotation.get("key");
        key.check_text(
            &format!("{:.254}/{}", object.text("metadata.name"), key.str()),
            validate_qualified_name,
        );
        key.unique(&mut keys);
        scope.check(&annotation.get("valueExpression"), Type::String);
    }
}

/// An administrator would rely on a policy that is accepted, for example to harden pods.
fn mutating_policy(object: &Field) {
    object.get("spec").forbidden(
        "Tripod cannot enforce a MutatingAdmissionPolicy; use a mutating admission webhook",
    );
}

fn match_resources(resources: &Field) {
    selectors(resources);
    for item in resources.list("resourceRules").chain(resources.list("excludeResourceRules")) {
        let mut names = Seen::new();
        for name in item.list("resourceNames") {
            name.check(validate_path_segment);
            name.unique(&mut names);
        }
        rule(&item);
    }
}

/// Validates the binding of a validating or mutating admission policy.
fn policy_binding(binding: &Field) {
    let spec = binding.get("spec");
    spec.get("policyName").check_required(validate_subdomain);
    if let Some(reference) = spec.opt("paramRef") {
        reference.get("name").check_optional(validate_path_segment);
        label_selector(&reference.get("selector"));
        match (reference.count("name") > 0, reference.has("selector")) {
            (true, true) => {
                reference.get("name").forbidden("name and selector are mutually exclusive")
            }
            (false, false) => reference.required("one of name or selector must be specified"),
            _ => {}
        }
        reference.get("parameterNotFoundAction").required_one_of(&["Deny", "Allow"]);
    }
    spec.opt("matchResources").iter().for_each(match_resources);
}

fn validating_policy_binding(binding: &Field) {
    policy_binding(binding);
    let (actions, mut seen) = (binding.get("spec.validationActions"), BTreeSet::new());
    actions.require();
    for action in actions.items() {
        action.one_of(&["Audit", "Deny", "Warn"]);
        action.unique(&mut seen);
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        actions.invalid("must not contain both Deny and Warn");
    }
}

fn api_service(object: &Field) {
    let spec = object.get("spec");
    let (group, version) = (spec.get("group"), spec.get("version"));
    let name = format!("{}.{}", version.str(), group.str());
    if object.text("metadata.name") != name {
        object
            .get("metadata.name")
            .invalid(&format!("must be `spec.version+\".\"+spec.group`: {name:?}"));
    }
    if group.is_empty() && version.str() != "v1" {
        group.required("only v1 may have an empty group");
    }
    group.check_optional(validate_subdomain);
    version.check(validate_service_name);
    for (name, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(name);
        priority.with(&priority.int().into()).in_range(1..=max);
    }
    let (is_insecure, has_bundle) =
        (spec.is_true("insecureSkipTLSVerify"), spec.count("caBundle") > 0);
    let Some(service) = spec.opt("service") else {
        if has_bundle {
            spec.get("caBundle").invalid_text("<bytes>", "local APIs may not have a caBundle");
        }
        if is_insecure {
            spec.get("insecureSkipTLSVerify")
                .invalid("local APIs may not have insecureSkipTLSVerify");
        }
        return;
    };
    service.require_all(&["namespace", "name"]);
    address::port(&service.get("port"));
    if is_insecure && has_bundle {
        spec.get("insecureSkipTLSVerify").invalid("may not be true if caBundle is present");
    }
}

fn api_service_status(_: &Value, new: &Field) {
    for condition in new.list("status.conditions") {
        condition.get("status").required_one_of(&["True", "False", "Unknown"]);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::validation_errors;

    #[test]
    fn stored_mutating_policy_can_change_only_its_metadata() {
        let old = json!({"metadata": {"name": "p", "finalizers": ["a"]}, "spec": {}});
        let new = json!({"metadata": {"name": "p"}, "spec": {}});
        assert_eq!(super::MUTATING_ADMISSION_POLICY.validate(&new).len(), 1);
        assert!(super::MUTATING_ADMISSION_POLICY.validate_update(&old, &new).is_empty());
        let changed = json!({"metadata": {"name": "p"}, "spec": {"failurePolicy": "Fail"}});
        assert_eq!(super::MUTATING_ADMISSION_POLICY.validate_update(&old, &changed).len(), 1);
    }

    #[test]
    fn policy_expressions_refer_only_to_what_is_declared() {
        let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["pods"]});
        for (second, expression, want) in [
            ("variables.a", "variables.b < 5", None),
            ("1", "authorizer.group('').check('get').allowed()", Some("cannot enforce")),
            ("1", "unknown(1)", Some("undeclared reference to 'unknown'")),
            ("1", "variables.c < 5", Some("undefined field 'c'")),
            ("variables.b", "true", Some("undefined field 'b'")),
            ("1", "params.data.a == 'a'", Some("undeclared reference to 'params'")),
            ("1", "'text'", Some("must evaluate to bool")),
        ] {
            let policy = json!({"metadata": {"name": "p"}, "spec": {
                "matchConstraints": {"resourceRules": [rule]},
                "variables": [{"name": "a", "expression": "1"}, {"name": "b", "expression": second}],
                "validations": [{"expression": expression}],
            }});
            let errors = validation_errors(
                "admissionregistration.k8s.io/v1",
                "ValidatingAdmissionPolicy",
                policy,
            );
            assert_eq!(errors.len(), usize::from(want.is_some()), "{expression}: {errors:?}");
            assert!(want.is_none_or(|want| errors[0].contains(want)), "{errors:?}");
        }
    }
}
