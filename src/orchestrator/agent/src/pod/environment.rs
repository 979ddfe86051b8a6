//! Container environment variables and the downward API.

use std::collections::BTreeMap;

use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text, value_at},
    quantity::Quantity,
};

use crate::AgentContext;

/// Maximum size of one variable or argument, which is Linux's `MAX_ARG_STRLEN`.
const STRING_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a container's variables, and of its arguments. Linux usually allows 2 MiB.
const TOTAL_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the ConfigMaps and Secrets that one container's variables refer to.
const SOURCE_BYTES_MAX: usize = 32 << 20;

/// The ConfigMaps and Secrets that variables refer to, keyed by `(is_secret, name)`.
#[derive(Debug, Default)]
pub(super) struct Sources(BTreeMap<(bool, String), Value>);

impl Sources {
    /// Fetches all objects that a container references.
    ///
    /// # Errors
    /// Fails if a required object cannot be read.
    pub(super) async fn read(
        agent: &AgentContext,
        pod: &Value,
        container: &Value,
    ) -> Result<Self, String> {
        let mut references: BTreeMap<(bool, String), bool> = BTreeMap::new();
        let mut add_reference = |is_secret: bool, reference: &Value| {
            if let Some(name) = reference["name"].as_str() {
                let is_optional = reference["optional"] == true;
                let all_optional =
                    references.entry((is_secret, name.to_owned())).or_insert(is_optional);
                *all_optional = *all_optional && is_optional;
            }
        };
        for variable in items(container, "env") {
            add_reference(false, &variable["valueFrom"]["configMapKeyRef"]);
            add_reference(true, &variable["valueFrom"]["secretKeyRef"]);
        }
        for source in items(container, "envFrom") {
            add_reference(false, &source["configMapRef"]);
            add_reference(true, &source["secretRef"]);
        }
        let (mut objects, mut bytes) = (BTreeMap::new(), 0);
        let namespace = text(pod, "metadata.namespace");
        for ((is_secret, name), is_optional) in references {
            let kind = if is_secret { "secrets" } else { "configmaps" };
            match agent.client.get(&format!("/api/v1/namespaces/{namespace}/{kind}/{name}")).await {
                Ok(object) => {
                    bytes += object.to_string().len();
                    if bytes > SOURCE_BYTES_MAX {
                        return Err(format!(
                            "the sources of the environment exceed {SOURCE_BYTES_MAX} bytes"
                        ));
                    }
                    objects.insert((is_secret, name), object);
                }
                Err(error) if is_optional && error.is_not_found() => {}
                Err(error) => return Err(error.message),
            }
        }
        Ok(Self(objects))
    }

    fn data(&self, is_secret: bool, name: &str) -> &Value {
        self.0.get(&(is_secret, name.to_owned())).map_or(&Value::Null, |object| &object["data"])
    }
}

/// Returns a value of a ConfigMap or Secret as text.
fn decode(is_secret: bool, value: &Value) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let text = value.as_str().unwrap_or_default();
    if !is_secret {
        return text.to_owned();
    }
    STANDARD
        .decode(text)
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .unwrap_or_default()
}

/// Expands `$(NAME)` references to `variables`, which are sorted by name. `$$` is a literal dollar
/// sign, and unknown names are left as is. Expansion stops once the result is longer than
/// [`STRING_BYTES_MAX`], which is too long for a path, a variable or an argument.
pub(super) fn expand(template: &str, variables: &[(String, String)]) -> String {
    expand_with(template, |name| {
        let index = variables.binary_search_by(|(key, _)| key.as_str().cmp(name)).ok()?;
        Some(&variables[index].1)
    })
}

fn expand_with<'a>(template: &str, lookup: impl Fn(&str) -> Option<&'a String>) -> String {
    let (mut text, mut rest) = (String::new(), template);
    // Knowing where the last reference can end keeps the scan linear.
    let tail_bytes = template.len() - template.rfind(')').unwrap_or(0);
    while let Some(index) = rest.find('$').filter(|_| text.len() <= STRING_BYTES_MAX) {
        text.push_str(&rest[..index]);
        rest = &rest[index + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            text.push('$');
            rest = after;
        } else if rest.len() > tail_bytes
            && let Some((name, after)) = rest.strip_prefix('(').and_then(|it| it.split_once(')'))
        {
            match lookup(name) {
                Some(value) => text.push_str(value),
                None => text.extend(["$(", name, ")"]),
            }
            rest = after;
        } else {
            text.push('$');
        }
    }
    text + rest
}

/// Adds a string of `bytes` to `total`, and fails if no process could be started with it.
fn charge(total: &mut usize, bytes: usize, what: &str) -> Result<(), String> {
    // Each string also takes a terminator and a pointer.
    *total += bytes + 1 + size_of::<usize>();
    if bytes > STRING_BYTES_MAX || *total > TOTAL_BYTES_MAX {
        return Err(format!(
            "{what} is too long after expansion: the limits are {STRING_BYTES_MAX} bytes for each \
             and {TOTAL_BYTES_MAX} bytes in all"
        ));
    }
    Ok(())
}

/// Expands the arguments of a command, as [`expand`] does.
///
/// # Errors
/// Fails if the result is too large.
pub(super) fn expand_all<'a>(
    arguments: impl Iterator<Item = &'a str>,
    variables: &[(String, String)],
) -> Result<Vec<String>, String> {
    let mut total = 0;
    let expanded = arguments.map(|argument| expand(argument, variables));
    expanded.map(|it| charge(&mut total, it.len(), "an argument").map(|()| it)).collect()
}

/// Returns the variables that exec probes can refer to, sorted by name. As with the kubelet, those
/// with `valueFrom` are empty.
pub(super) fn literal_variables(container: &Value) -> Vec<(String, String)> {
    let pair = |it| (text(it, "name").to_owned(), text(it, "value").to_owned());
    items(container, "env").map(pair).collect::<BTreeMap<_, _>>().into_iter().collect()
}

/// Returns a pod field in downward API format.
pub(super) fn field(pod: &Value, path: &str) -> String {
    let format_map = |map: &Value| {
        let pairs = map.as_object().into_iter().flatten();
        pairs.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("\n")
    };
    if let Some((map, rest)) = path.split_once('[') {
        let key = rest.trim_end_matches(']').trim_matches(['\'', '"']);
        return value_at(pod, map)[key].as_str().unwrap_or_default().to_owned();
    }
    match path {
        "metadata.labels" | "metadata.annotations" => format_map(value_at(pod, path)),
        "status.podIPs" | "status.hostIPs" => {
            items(pod, path).map(|entry| text(entry, "ip")).collect::<Vec<_>>().join(",")
        }
        _ => text(pod, path).to_owned(),
    }
}

/// Returns a copy of the pod with missing limits set to the node's allocatable resources.
pub(super) fn with_limits(pod: &Value, options: &crate::Options) -> Value {
    let (mut pod, [_, allocatable]) = (pod.clone(), crate::node::capacity_and_allocatable(options));
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for container in pod["spec"][list].as_array_mut().into_iter().flatten() {
            for name in ["cpu", "memory", "ephemeral-storage"] {
                let limit = &mut container["resources"]["limits"][name];
                if limit.is_null() {
                    *limit = allocatable[name].0.clone().into();
                }
            }
        }
    }
    pod
}

/// Resolves a `resourceFieldRef`, in units of its divisor.
pub(super) fn resource(pod: &Value, current: &Value, reference: &Value) -> String {
    let container_name = text(reference, "containerName");
    let container = items(pod, "spec.containers")
        .chain(items(pod, "spec.initContainers"))
        .find(|container| text(container, "name") == container_name)
        .unwrap_or(current);
    let name = text(reference, "resource");
    let (kind, name) = name.split_once('.').unwrap_or(("limits", name));
    let quantity =
        container["resources"][kind][name].as_str().and_then(Quantity::parse).unwrap_or_default();
    let divisor = reference["divisor"]
        .as_str()
        .and_then(Quantity::parse)
        .filter(|divisor| divisor.milli() > 0);
    let divisor = divisor.unwrap_or(Quantity::from_milli(1000));
    let (quantity, divisor) = (i128::from(quantity.milli()), i128::from(divisor.milli()));
    ((quantity + divisor - 1) / divisor).to_string()
}

/// Builds a container's environment, sorted by name. The spec overrides Service variables.
///
/// # Errors
/// Returns the kubelet's error message if a required key is missing. Also fails if the
/// environment is too large.
pub(super) fn variables(
    pod: &Value,
    container: &Value,
    sources: &Sources,
    services: Vec<(String, String)>,
) -> Result<Vec<(String, String)>, String> {
    let mut env: BTreeMap<String, String> = services.into_iter().collect();
    let mut total = 0;
    let mut set = |env: &mut BTreeMap<String, String>, name: String, value: String| {
        let what = format!("environment variable {name:.100}");
        charge(&mut total, name.len() + value.len(), &what).map(|()| drop(env.insert(name, value)))
    };
    for source in items(container, "envFrom") {
        let prefix = text(source, "prefix");
        let is_secret = source["secretRef"].is_object();
        let reference = if is_secret { &source["secretRef"] } else { &source["configMapRef"] };
        let data = sources.data(is_secret, text(reference, "name"));
        for (key, value) in data.as_object().into_iter().flatten() {
            set(&mut env, format!("{prefix}{key}"), decode(is_secret, value))?;
        }
    }
    for variable in items(container, "env") {
        let (name, value_from) = (text(variable, "name").to_owned(), &variable["valueFrom"]);
        let by_key = |is_secret: bool, reference: &Value| {
            let (object, key) = (text(reference, "name"), text(reference, "key"));
            match sources.data(is_secret, object).get(key).map(|value| decode(is_secret, value)) {
                None if reference["optional"] == true => Ok(None),
                None => {
                    let kind = if is_secret { "Secret" } else { "ConfigMap" };
                    Err(format!(
                        "couldn't find key {key} in {kind} {}/{object}",
                        text(pod, "metadata.namespace")
                    ))
                }
                value => Ok(value),
            }
        };
        let value = if value_from["configMapKeyRef"].is_object() {
            by_key(false, &value_from["configMapKeyRef"])?
        } else if value_from["secretKeyRef"].is_object() {
            by_key(true, &value_from["secretKeyRef"])?
        } else if value_from["fieldRef"].is_object() {
            Some(field(pod, text(value_from, "fieldRef.fieldPath")))
        } else if value_from["resourceFieldRef"].is_object() {
            Some(resource(pod, container, &value_from["resourceFieldRef"]))
        } else {
            Some(expand_with(text(variable, "value"), |name| env.get(name)))
        };
        if let Some(value) = value {
            set(&mut env, name, value)?;
        }
    }
    Ok(env.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resolves_all_sources_and_references() {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "labels": {"app": "web"}}, "status": {"podIP": "10.0.0.1"}});
        let container = json!({"resources": {"limits": {"memory": "64Mi"}}, "envFrom": [{"prefix": "C_", "configMapRef": {"name": "m"}}], "env": [
            {"name": "A", "value": "1"}, {"name": "B", "value": "$(A)$(C_k) $$(A) $(X)"},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
            {"name": "MB", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
            {"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
        ]});
        let sources = Sources(BTreeMap::from([
            ((false, "m".to_owned()), json!({"data": {"k": "v"}})),
            ((true, "s".to_owned()), json!({"data": {"k": "dg=="}})),
        ]));
        let env = variables(
            &pod,
            &container,
            &sources,
            vec![("WEB_SERVICE_HOST".into(), "10.96.0.7".into())],
        )
        .unwrap();
        let value = |name: &str| env.iter().find(|(key, _)| key == name).unwrap().1.as_str();
        assert_eq!((value("B"), value("IP"), value("APP")), ("1v $(A) $(X)", "10.0.0.1", "web"));
        assert_eq!((value("MB"), value("S"), value("C_k")), ("64", "v", "v"));
        let invalid = json!({"env": [{"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "gone"}}}]});
        assert_eq!(
            variables(&pod, &invalid, &sources, vec![]),
            Err("couldn't find key gone in Secret n/s".into())
        );
    }

    #[test]
    fn expansion_is_bounded() {
        let environment = |seed: usize, value: &str, count: usize| {
            let mut env = vec![json!({ "name": "A", "value": "x".repeat(seed) })];
            env.extend(vec![json!({ "name": "A", "value": value }); count]);
            variables(&Value::Null, &json!({ "env": env }), &Sources::default(), vec![])
        };
        assert_eq!(environment(1, "$(A)$(A)", 3).unwrap(), [("A".to_owned(), "x".repeat(8))]);
        assert!(environment(1, "$(A)$(A)", 64).unwrap_err().contains("variable A is too long"));
        assert!(environment(100_000, "$(A)", 30).is_err(), "the total is limited");
        let large = environment(100_000, "", 0).unwrap();
        assert!(expand(&"$(A)".repeat(100_000), &large).len() < 1 << 20);
        assert!(expand_all(std::iter::repeat_n("$(A)", 30), &large).is_err());
        assert_eq!(expand("$() $(B) $$ $( $$ $", &large), "$() $(B) $ $( $ $");
    }
}
