//! LimitRanges: what containers get that say nothing, and what they may say.

use serde_json::{Map, Value};
use tripod_kube_api::{
    meta::{fields, inner, items, text},
    quantity::Quantity,
    status::Status,
};

use crate::{
    object::Amounts,
    registry::Registry,
    resources::{claims, limit_ranges, pods},
};

const NOTE: &str = "kubernetes.io/limit-ranger";

impl Registry {
    /// Completes a new pod by the limits of its namespace, and refuses what is beyond them.
    pub(super) fn admit_limits(&self, namespace: &str, pod: &mut Value) -> Result<(), Status> {
        let ranges = self.hub.objects(limit_ranges(), namespace);
        let limits: Vec<Value> = ranges
            .iter()
            .flat_map(|range| items(&range.value(), "spec.limits").cloned().collect::<Vec<_>>())
            .collect();
        let mut notes = Vec::new();
        for limit in limits.iter().filter(|limit| text(limit, "type") == "Container") {
            for list in ["containers", "initContainers"] {
                let containers = inner(pod, "spec").get_mut(list).and_then(Value::as_array_mut);
                for container in containers.into_iter().flatten() {
                    notes.extend(complete(limit, container, list == "initContainers"));
                }
            }
        }
        if !notes.is_empty() {
            let note = format!("LimitRanger plugin set: {}", notes.join("; "));
            inner(&mut pod["metadata"], "annotations").insert(NOTE.to_owned(), note.into());
        }
        let mut wrong = Vec::new();
        for limit in &limits {
            match text(limit, "type") {
                "Container" => {
                    for container in
                        items(pod, "spec.containers").chain(items(pod, "spec.initContainers"))
                    {
                        let of = |kind: &str, name: &str| {
                            Quantity::parse(container["resources"][kind][name].as_str()?)
                        };
                        check(limit, &of, &mut wrong);
                    }
                }
                "Pod" => {
                    let of = |kind: &str, name: &str| sum(&pod["spec"], kind, name);
                    check(limit, &of, &mut wrong);
                }
                _ => {}
            }
        }
        let why = match wrong.as_slice() {
            [] => return Ok(()),
            [only] => only.clone(),
            _ => format!("[{}]", wrong.join(", ")),
        };
        Err(Status::forbidden(pods(), crate::admission::called(pod), &why))
    }

    /// Refuses a new claim that is beyond the limits of its namespace.
    pub(super) fn admit_claim(&self, namespace: &str, claim: &Value) -> Result<(), Status> {
        for range in self.hub.objects(limit_ranges(), namespace) {
            let range = range.value();
            let mut limits = items(&range, "spec.limits")
                .filter(|limit| text(limit, "type") == "PersistentVolumeClaim");
            if let Some(why) = limits.find_map(|limit| check_claim(limit, claim)) {
                return Err(Status::forbidden(claims(), text(claim, "metadata.name"), &why));
            }
        }
        Ok(())
    }
}

/// Why a claim asks for too little or too much storage.
fn check_claim(limit: &Value, claim: &Value) -> Option<String> {
    let asked = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let bound = |field: &str| limit[field]["storage"].as_str();
    let (least, most) = (bound("min"), bound("max"));
    let read = |text: &str| Quantity::parse(text).unwrap_or_default();
    let (what, bound) = match (least, most) {
        (Some(least), _) if read(asked) < read(least) => ("minimum", least),
        (_, Some(most)) if read(asked) > read(most) => ("maximum", most),
        _ => return None,
    };
    Some(format!(
        "{what} storage usage per PersistentVolumeClaim is {bound}, but request is {asked}"
    ))
}

/// What all containers of a pod say together, if any says something.
fn sum(spec: &Value, kind: &str, name: &str) -> Option<Quantity> {
    items(spec, "containers").find(|one| !one["resources"][kind][name].is_null())?;
    let amounts = Amounts::of_pod(spec, kind);
    Some(match name {
        "cpu" => Quantity::of_milli(amounts.cpu_milli),
        "memory" => Quantity::of(amounts.memory),
        "ephemeral-storage" => Quantity::of(amounts.storage),
        other => Quantity::of(amounts.other(other)),
    })
}

/// Fills in what a container does not say; tells what it was given.
fn complete(limit: &Value, container: &mut Value, is_init: bool) -> Vec<String> {
    let name = text(container, "name").to_owned();
    let resources = inner(container, "resources");
    let mut notes = Vec::new();
    for (kind, default) in [("requests", "defaultRequest"), ("limits", "default")] {
        let Some(wanted) = limit[default].as_object().filter(|wanted| !wanted.is_empty()) else {
            continue;
        };
        let said = fields(resources.entry(kind).or_insert_with(|| Value::Object(Map::new())));
        let mut given: Vec<&str> = Vec::new();
        for (resource, amount) in wanted {
            if !said.contains_key(resource) {
                said.insert(resource.clone(), amount.clone());
                given.push(resource);
            }
        }
        if !given.is_empty() {
            let what = if is_init { "init container" } else { "container" };
            notes.push(format!(
                "{} {} for {what} {name}",
                given.join(", "),
                kind.trim_end_matches('s')
            ));
        }
    }
    notes
}

fn check(limit: &Value, said: &dyn Fn(&str, &str) -> Option<Quantity>, wrong: &mut Vec<String>) {
    let of_type = text(limit, "type");
    let bounds = |field: &str| {
        let all = limit[field].as_object().into_iter().flatten();
        let bound = |(name, value): (&String, &Value)| {
            let text = value.as_str()?.to_owned();
            Some((name.clone(), Quantity::parse(&text)?, text))
        };
        all.filter_map(bound).collect::<Vec<_>>()
    };
    let shown = |name: &str, amount: Quantity| amount.text(name != "cpu");
    for (name, least, text) in bounds("min") {
        let (request, limit) = (said("requests", &name), said("limits", &name));
        let start = format!("minimum {name} usage per {of_type} is {text}");
        match (request, limit) {
            (None, _) => wrong.push(format!("{start}.  No request is specified")),
            (Some(request), _) if request < least => {
                wrong.push(format!("{start}, but request is {}", shown(&name, request)));
            }
            (_, Some(limit)) if limit < least => {
                wrong.push(format!("{start}, but limit is {}", shown(&name, limit)))
            }
            _ => {}
        }
    }
    for (name, most, text) in bounds("max") {
        let (request, limit) = (said("requests", &name), said("limits", &name));
        let start = format!("maximum {name} usage per {of_type} is {text}");
        match (request, limit) {
            (_, None) => wrong.push(format!("{start}.  No limit is specified")),
            (_, Some(limit)) if limit > most => {
                wrong.push(format!("{start}, but limit is {}", shown(&name, limit)))
            }
            (Some(request), _) if request > most => {
                wrong.push(format!("{start}, but request is {}", shown(&name, request)));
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
    fn containers_get_what_they_do_not_say() {
        let limit = json!({"type": "Container", "default": {"cpu": "2"}, "defaultRequest": {"cpu": "1", "memory": "1Gi"}});
        let mut container = json!({"name": "a", "resources": {"requests": {"memory": "2Gi"}}});
        let notes = complete(&limit, &mut container, false);
        assert_eq!(
            container["resources"],
            json!({"requests": {"cpu": "1", "memory": "2Gi"}, "limits": {"cpu": "2"}})
        );
        assert_eq!(notes, ["cpu request for container a", "cpu limit for container a"]);
    }

    #[test]
    fn claims_stay_within_bounds() {
        let limit = json!({"min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}});
        let why = |size: &str| {
            check_claim(&limit, &json!({"spec": {"resources": {"requests": {"storage": size}}}}))
        };
        assert_eq!(why("1Gi"), None);
        assert_eq!(
            why("3Gi").as_deref(),
            Some("maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi")
        );
    }

    #[test]
    fn bounds_are_told_in_kubernetes_words() {
        let limit = json!({"type": "Container", "max": {"cpu": "1"}, "min": {"cpu": "100m"}});
        let mut wrong = Vec::new();
        check(&limit, &|_, _| Quantity::parse("2"), &mut wrong);
        assert_eq!(wrong, ["maximum cpu usage per Container is 1, but limit is 2"]);
        check(&limit, &|_, _| None, &mut wrong);
        assert_eq!(
            wrong[1..],
            [
                "minimum cpu usage per Container is 100m.  No request is specified",
                "maximum cpu usage per Container is 1.  No limit is specified",
            ]
        );
    }
}
