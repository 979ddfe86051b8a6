//! Validation of ResourceQuotas and LimitRanges.

use serde_json::Value;

use super::{
    Rules,
    field::{Field, Seen},
    metadata::set_operator,
    resources::{
        can_overcommit, container_resource_name, is_quota_resource, resource_name,
        resource_quantity,
    },
};
use crate::{names::validate_qualified_name, quantity::Quantity};

pub(crate) const LIMIT_RANGE: Rules = Rules::new(limit_range);
pub(crate) const RESOURCE_QUOTA: Rules =
    Rules::new(quota).update(quota_update).status(quota_status);

const POD_RESOURCES: [&str; 7] =
    ["pods", "cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];

/// Returns the standard resources that a quota with this scope can limit, or `None` for an unknown
/// scope.
fn scope_resources(scope: &str) -> Option<&'static [&'static str]> {
    match scope {
        "BestEffort" => Some(&["pods"]),
        "VolumeAttributesClass" => Some(&["persistentvolumeclaims", "requests.storage"]),
        "Terminating"
        | "NotTerminating"
        | "NotBestEffort"
        | "PriorityClass"
        | "CrossNamespacePodAffinity" => Some(&POD_RESOURCES),
        _ => None,
    }
}

fn quota_resources(resources: &Field) {
    for (name, entry) in resources.entries() {
        resource_name(name, &entry);
        if !name.contains('/') && !is_quota_resource(name) {
            entry.invalid_text(name, "must be a standard resource for quota");
        }
        resource_quantity(name, &entry);
    }
}

/// Validates a ResourceQuota.
fn quota(quota: &Field) {
    let (hard, list) = (quota.get("spec.hard"), quota.get("spec.scopes"));
    quota_resources(&hard);
    scopes(&list.items().map(|scope| scope.str()).collect(), &hard, &list, &list);
    let expressions = quota.get("spec.scopeSelector.matchExpressions");
    let names = expressions.items().map(|expression| expression.text("scopeName")).collect();
    scopes(&names, &hard, &expressions, &expressions.get("scopeName"));
    for expression in expressions.items().map(|item| expressions.with(item.value)) {
        let scope = expression.text("scopeName");
        let has_values = matches!(scope, "PriorityClass" | "VolumeAttributesClass");
        if scope_resources(scope).is_some()
            && !has_values
            && expression.text("operator") != "Exists"
        {
            expression.get("operator").invalid(&format!("must be 'Exists' when scope is {scope}"));
        }
        set_operator(&expression);
    }
}

/// Validates the scopes in `list`. Unknown scopes are reported at `name_field`.
fn scopes(scopes: &Seen, hard: &Field, list: &Field, name_field: &Field) {
    for scope in scopes {
        let Some(allowed) = scope_resources(scope) else {
            name_field.invalid_text(scope, "unsupported scope");
            continue;
        };
        if hard.entries().any(|(name, _)| is_quota_resource(name) && !allowed.contains(&name)) {
            list.invalid("unsupported scope applied to resource");
        }
    }
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            list.invalid("conflicting scopes");
        }
    }
}

fn quota_update(old: &Value, new: &Field) {
    let scopes = new.get("spec.scopes");
    let names = |list: &Field<'_>| -> Vec<String> {
        let names: Seen = list.items().map(|scope| scope.str()).collect();
        names.into_iter().map(str::to_owned).collect()
    };
    if names(&scopes) != names(&scopes.with(&old["spec"]["scopes"])) {
        scopes.invalid("field is immutable");
    }
}

fn quota_status(_: &Value, new: &Field) {
    new.present(["status.hard", "status.used"]).iter().for_each(quota_resources);
}

/// Validates a LimitRange.
fn limit_range(range: &Field) {
    let mut types = Seen::new();
    for limit in range.list("spec.limits") {
        let limit_type = limit.get("type");
        let is_compute = matches!(limit_type.str(), "Pod" | "Container");
        let is_claim = limit_type.str() == "PersistentVolumeClaim";
        if limit_type.check(validate_qualified_name)
            && !is_compute
            && !is_claim
            && !limit_type.str().contains('/')
        {
            limit_type.invalid("must be a standard limit type or fully qualified");
        }
        limit_type.unique(&mut types);
        let mut names = Seen::new();
        for bound in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
            if limit_type.str() == "Pod" && bound.starts_with("default") && limit.count(bound) > 0 {
                limit.get(bound).forbidden("may not be specified when `type` is 'Pod'");
                continue;
            }
            for (name, entry) in limit.get(bound).entries() {
                if is_compute {
                    container_resource_name(name, &entry);
                } else {
                    resource_name(name, &entry);
                }
                names.insert(name);
            }
        }
        if is_claim && !limit.has("min.storage") && !limit.has("max.storage") {
            let detail =
                "either minimum or maximum storage value is required, but neither was provided";
            limit.get("limits").required(detail);
        }
        names.into_iter().for_each(|name| bounds_order(&limit, name));
    }
}

/// Checks that `min <= defaultRequest <= default <= max` for one resource.
fn bounds_order<'a>(limit: &Field<'a>, name: &'a str) {
    // (lower field, its label, upper field, its label, field to report)
    const PAIRS: [(&str, &str, &str, &str, &str); 6] = [
        ("min", "min", "max", "max", "min"),
        ("min", "min", "defaultRequest", "default request", "defaultRequest"),
        ("defaultRequest", "default request", "max", "max", "defaultRequest"),
        ("defaultRequest", "default request", "default", "default limit", "defaultRequest"),
        ("min", "min", "default", "default", "default"),
        ("default", "default", "max", "max", "default"),
    ];
    let entry = |bound: &'a str| limit.get(bound).key(name);
    // Defaults on a Pod limit are already reported by the caller.
    let applies = |bound: &str| limit.text("type") != "Pod" || !bound.starts_with("default");
    let read = |bound: &'a str| entry(bound).quantity().filter(|_| applies(bound));
    for (lower, lower_label, upper, upper_label, reported) in PAIRS {
        if read(lower).zip(read(upper)).is_some_and(|(min, max)| min > max) {
            let (min, max) = (entry(lower).str(), entry(upper).str());
            entry(reported).invalid(&format!(
                "{lower_label} value {min} is greater than {upper_label} value {max}"
            ));
        }
    }
    let field = entry("maxLimitRequestRatio");
    if let Some(ratio) = field.quantity() {
        if ratio < Quantity::from_units(1) {
            field.invalid(&format!("ratio {} is less than 1", field.str()));
        }
        let milli = |quantity: Quantity| i128::from(quantity.milli());
        // Multiplying by a negative minimum reverses the comparison.
        let exceeds =
            |min: i128, max: i128| (milli(ratio) * min - max * 1000).signum() * min.signum() > 0;
        let bounds = read("min").zip(read("max"));
        if bounds.is_some_and(|(min, max)| exceeds(milli(min), milli(max))) {
            field.invalid(&format!("ratio {} is greater than max/min", field.str()));
        }
    }
    let defaults = read("default").zip(read("defaultRequest"));
    if !can_overcommit(name) && defaults.is_some_and(|(limit, request)| limit != request) {
        entry("defaultRequest").invalid(&format!("must equal the default limit of {name}"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    #[test]
    fn validates_limit_ranges_and_quotas() {
        let spec = |kind: &str, spec: Value| {
            validation_errors("v1", kind, json!({"metadata": {"name": "l"}, "spec": spec}))
        };
        let range = |limit: Value| spec("LimitRange", json!({"limits": [limit]}));
        assert_eq!(
            range(json!({"type": "Container", "max": {"cpu": "1"}, "min": {"cpu": "500m"}})),
            [""; 0]
        );
        assert_eq!(
            range(
                json!({"type": "Pod", "default": {"cpu": "1"}, "max": {"cpu": "1"}, "min": {"cpu": "2"}})
            ),
            [
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
                "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1",
            ]
        );
        assert_eq!(
            range(json!({"type": "Node"})),
            [
                "spec.limits[0].type: Invalid value: \"Node\": must be a standard limit type or fully qualified"
            ]
        );
        assert_eq!(
            spec(
                "ResourceQuota",
                json!({"hard": {"pods": "1500m", "requests.cpu": "1", "count/jobs.batch": "2", "x": "1"}})
            ),
            [
                "spec.hard[pods]: Invalid value: \"1500m\": must be an integer",
                "spec.hard[x]: Invalid value: \"x\": must be a standard resource type or fully qualified",
                "spec.hard[x]: Invalid value: \"x\": must be a standard resource for quota",
            ]
        );
    }
}
