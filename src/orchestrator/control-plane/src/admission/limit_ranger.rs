//! LimitRange admission: default requests and limits, and their bounds.

use serde_json::{Map, Value};
use tripod_kube_api::{
    defaults::pod_totals,
    meta::{child_object_mut, items, object_mut, text},
    quantity::Quantity,
    status::Status,
};

use super::{Attributes, Operation};
use crate::resources::{claims, limit_ranges, pods};

const LIMIT_RANGER_ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// Number of violations after which the remaining containers are not checked.
const VIOLATIONS_MAX: usize = 100;

/// Returns the limits of all LimitRanges in the request's namespace.
fn limits(attrs: &Attributes<'_>) -> Vec<Value> {
    let ranges = attrs.cache.objects(limit_ranges(), attrs.namespace);
    ranges
        .iter()
        .flat_map(|range| items(&range.value(), "spec.limits").cloned().collect::<Vec<_>>())
        .collect()
}

/// Applies the default requests and limits to a new pod.
pub(super) fn mutate(attrs: &Attributes<'_>, pod: &mut Value) -> Result<(), Status> {
    if !attrs.creates(pods()) {
        return Ok(());
    }
    let mut notes = Vec::new();
    for limit in limits(attrs).iter().filter(|limit| text(limit, "type") == "Container") {
        for list in ["containers", "initContainers"] {
            let containers =
                child_object_mut(pod, "spec").get_mut(list).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                notes.extend(apply_defaults(limit, container, list == "initContainers"));
            }
        }
    }
    if !notes.is_empty() {
        let note = format!("LimitRanger plugin set: {}", notes.join("; "));
        child_object_mut(&mut pod["metadata"], "annotations")
            .insert(LIMIT_RANGER_ANNOTATION.to_owned(), note.into());
    }
    Ok(())
}

/// Rejects a new pod, or a new or resized claim, that is out of bounds.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    let resizes_claim = || {
        let requests = |claim: &Value| claim["spec"]["resources"]["requests"].clone();
        attrs.is(claims())
            && attrs.operation == Operation::Update
            && attrs.old.is_some_and(|old| requests(old) != requests(object))
    };
    let violations = if attrs.creates(pods()) {
        check_pod(&limits(attrs), object)
    } else if attrs.creates(claims()) || resizes_claim() {
        let limits = limits(attrs);
        let limits = limits.iter().filter(|limit| text(limit, "type") == "PersistentVolumeClaim");
        limits.filter_map(|limit| check_claim(limit, object)).take(1).collect()
    } else {
        return Ok(());
    };
    match violations.as_slice() {
        [] => Ok(()),
        [only] => Err(attrs.forbidden(object, only)),
        _ => Err(attrs.forbidden(object, &format!("[{}]", violations.join(", ")))),
    }
}

/// Returns the bounds that a pod violates, at most about [`VIOLATIONS_MAX`].
fn check_pod(limits: &[Value], pod: &Value) -> Vec<String> {
    let mut violations = Vec::new();
    for limit in limits {
        match text(limit, "type") {
            "Container" => {
                for container in
                    items(pod, "spec.containers").chain(items(pod, "spec.initContainers"))
                {
                    let lookup = |kind: &str, name: &str| {
                        Quantity::parse(container["resources"][kind][name].as_str()?)
                    };
                    check_bounds(limit, &lookup, &mut violations);
                    if violations.len() >= VIOLATIONS_MAX {
                        return violations;
                    }
                }
            }
            "Pod" => {
                let [requests, limits] =
                    ["requests", "limits"].map(|kind| pod_totals(&pod["spec"], kind));
                let lookup = |kind: &str, name: &str| {
                    if kind == "requests" { &requests } else { &limits }.get(name).copied()
                };
                check_bounds(limit, &lookup, &mut violations);
            }
            _ => {}
        }
    }
    violations
}

/// Returns the reason if a claim's storage request is out of bounds.
fn check_claim(limit: &Value, claim: &Value) -> Option<String> {
    let requested = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let bound = |field: &str| limit[field]["storage"].as_str();
    let (min, max) = (bound("min"), bound("max"));
    let parse = |text: &str| Quantity::parse(text).unwrap_or_default();
    let (label, bound) = match (min, max) {
        (Some(min), _) if parse(requested) < parse(min) => ("minimum", min),
        (_, Some(max)) if parse(requested) > parse(max) => ("maximum", max),
        _ => return None,
    };
    Some(format!(
        "{label} storage usage per PersistentVolumeClaim is {bound}, but request is {requested}"
    ))
}

/// Sets a container's missing requests and limits. Returns descriptions of the defaulted values.
fn apply_defaults(limit: &Value, container: &mut Value, is_init: bool) -> Vec<String> {
    let name = text(container, "name").to_owned();
    let resources = child_object_mut(container, "resources");
    let mut notes = Vec::new();
    for (kind, default) in [("requests", "defaultRequest"), ("limits", "default")] {
        let Some(defaults) = limit[default].as_object().filter(|defaults| !defaults.is_empty())
        else {
            continue;
        };
        let specified =
            object_mut(resources.entry(kind).or_insert_with(|| Value::Object(Map::new())));
        let mut defaulted: Vec<&str> = Vec::new();
        for (resource, amount) in defaults {
            if !specified.contains_key(resource) {
                specified.insert(resource.clone(), amount.clone());
                defaulted.push(resource);
            }
        }
        if !defaulted.is_empty() {
            let label = if is_init { "init container" } else { "container" };
            notes.push(format!(
                "{} {} for {label} {name}",
                defaulted.join(", "),
                kind.trim_end_matches('s')
            ));
        }
    }
    notes
}

fn check_bounds(
    limit: &Value,
    lookup: &dyn Fn(&str, &str) -> Option<Quantity>,
    violations: &mut Vec<String>,
) {
    let limit_type = text(limit, "type");
    let bounds = |field: &str| {
        let entries = limit[field].as_object().into_iter().flatten();
        let bound = |(name, value): (&String, &Value)| {
            let text = value.as_str()?.to_owned();
            Some((name.clone(), Quantity::parse(&text)?, text))
        };
        entries.filter_map(bound).collect::<Vec<_>>()
    };
    let display = |name: &str, amount: Quantity| amount.format(name != "cpu");
    for (name, min, text) in bounds("min") {
        let (request, limit) = (lookup("requests", &name), lookup("limits", &name));
        let prefix = format!("minimum {name} usage per {limit_type} is {text}");
        match (request, limit) {
            (None, _) => violations.push(format!("{prefix}.  No request is specified")),
            (Some(request), _) if request < min => {
                violations.push(format!("{prefix}, but request is {}", display(&name, request)));
            }
            (_, Some(limit)) if limit < min => {
                violations.push(format!("{prefix}, but limit is {}", display(&name, limit)))
            }
            _ => {}
        }
    }
    for (name, max, text) in bounds("max") {
        let (request, limit) = (lookup("requests", &name), lookup("limits", &name));
        let prefix = format!("maximum {name} usage per {limit_type} is {text}");
        match (request, limit) {
            (_, None) => violations.push(format!("{prefix}.  No limit is specified")),
            (_, Some(limit)) if limit > max => {
                violations.push(format!("{prefix}, but limit is {}", display(&name, limit)))
            }
            (Some(request), _) if request > max => {
                violations.push(format!("{prefix}, but request is {}", display(&name, request)));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn applies_container_defaults() {
        let limit = json!({"type": "Container", "default": {"cpu": "2"}, "defaultRequest": {"cpu": "1", "memory": "1Gi"}});
        let mut container = json!({"name": "a", "resources": {"requests": {"memory": "2Gi"}}});
        let notes = apply_defaults(&limit, &mut container, false);
        assert_eq!(
            container["resources"],
            json!({"requests": {"cpu": "1", "memory": "2Gi"}, "limits": {"cpu": "2"}})
        );
        assert_eq!(notes, ["cpu request for container a", "cpu limit for container a"]);
    }

    #[test]
    fn overhead_is_not_a_limit() {
        let limits = [json!({"type": "Pod", "max": {"cpu": "1"}})];
        let pod = json!({"spec": {"containers": [{"name": "a"}], "overhead": {"cpu": "100m"}}});
        let want = "maximum cpu usage per Pod is 1.  No limit is specified";
        assert_eq!(check_pod(&limits, &pod), [want]);
    }

    #[test]
    fn pod_level_limit_does_not_hide_the_containers() {
        let limits = [json!({"type": "Pod", "max": {"cpu": "1"}})];
        let resources = json!({"limits": {"cpu": "1"}});
        for container in [json!({}), json!({"resources": resources})] {
            let spec = json!({"containers": [container, container], "resources": resources});
            assert_eq!(check_pod(&limits, &json!({"spec": spec})).len(), 1, "{container}");
        }
    }

    #[test]
    fn enforces_claim_bounds() {
        let limit = json!({"min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}});
        let reason = |size: &str| {
            check_claim(&limit, &json!({"spec": {"resources": {"requests": {"storage": size}}}}))
        };
        assert_eq!(reason("1Gi"), None);
        assert_eq!(
            reason("3Gi").as_deref(),
            Some("maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi")
        );
    }

    #[test]
    fn violation_messages_match_kubernetes() {
        let limit = json!({"type": "Container", "max": {"cpu": "1"}, "min": {"cpu": "100m"}});
        let mut violations = Vec::new();
        check_bounds(&limit, &|_, _| Quantity::parse("2"), &mut violations);
        assert_eq!(violations, ["maximum cpu usage per Container is 1, but limit is 2"]);
        check_bounds(&limit, &|_, _| None, &mut violations);
        assert_eq!(
            violations[1..],
            [
                "minimum cpu usage per Container is 100m.  No request is specified",
                "maximum cpu usage per Container is 1.  No limit is specified",
            ]
        );
    }
}
