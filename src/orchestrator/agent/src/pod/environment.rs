//! Container environment variables and the downward API.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvFromSource, EnvVar, EnvVarSource, HostIP, Pod, PodIP,
    ResourceFieldSelector, Secret,
};
use tokio::sync::Semaphore;
use tripod_kube_api::quantity::Quantity;

use super::{
    Worker,
    object::{PodExt as _, ResourceList, items, quantity, text},
};
use crate::{AgentContext, ApiError, shares::Turns};

/// Maximum size of one variable or argument, which is Linux's `MAX_ARG_STRLEN`.
const STRING_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a container's variables, and of its arguments. Linux usually allows 2 MiB.
const TOTAL_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the ConfigMaps and Secrets that one container's variables refer to.
const SOURCE_BYTES_MAX: usize = 32 << 20;
/// Size charged for each key of a source, in addition to its text.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Size up to which a pod holds the contents of a volume or an environment without a [`large_turn`].
pub(super) const SMALL_BYTES: usize = 1 << 20;
/// Number of pods that may hold more at a time.
const LARGE_TURNS: usize = 4;
/// How long a pod may read its sources in such a turn, while others wait.
const LARGE_TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// How much variables may add to the command of a probe. All probes of a node can run at once.
const PROBE_GROWTH_BYTES_MAX: usize = 16 << 10;

/// Waits until `pod` may gather more than [`SMALL_BYTES`]. The limits of a pod would otherwise add up
/// over all pods. A turn can take long, so a namespace gets only one of them. Drop what has been
/// gathered before calling this.
pub(super) async fn large_turn(pod: &Pod) -> impl Send + use<> {
    static NAMESPACES: Turns = Turns::new();
    static NODE: Semaphore = Semaphore::const_new(LARGE_TURNS);
    (NAMESPACES.wait(pod.namespace()).await, NODE.acquire().await)
}

/// Awaits `read`, which gathers up to `bytes_max`. In a [`large_turn`], it has a deadline.
pub(super) async fn in_time<T>(
    bytes_max: usize,
    read: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let limit = if bytes_max > SMALL_BYTES { LARGE_TURN_TIMEOUT } else { Duration::MAX };
    let late = |_| format!("reading the sources timed out after {limit:?}; use fewer of them");
    tokio::time::timeout(limit, read).await.map_err(late)?
}

/// Returns the size that is charged for a container's variables.
pub(super) fn held_bytes(variables: &[(String, String)]) -> usize {
    variables.iter().map(|(name, value)| KEY_OVERHEAD_BYTES + name.len() + value.len()).sum()
}

/// A reference to a ConfigMap or Secret in the pod's namespace.
#[derive(Clone, Copy)]
pub(super) struct Reference<'a> {
    pub(super) is_secret: bool,
    pub(super) name: &'a str,
    pub(super) is_optional: bool,
}

/// The values of a ConfigMap or Secret, by key.
pub(super) type Data = BTreeMap<String, Vec<u8>>;

impl<'a> Reference<'a> {
    pub(super) fn config_map(name: &'a str, optional: Option<bool>) -> Self {
        Self { is_secret: false, name, is_optional: optional == Some(true) }
    }

    pub(super) fn secret(name: &'a str, optional: Option<bool>) -> Self {
        Self { is_secret: true, ..Self::config_map(name, optional) }
    }

    /// Returns the object's `data` and `binaryData`, or `None` if it is optional and missing.
    ///
    /// # Errors
    /// Returns the API server's message if the object cannot be read.
    pub(super) async fn read(
        self,
        agent: &AgentContext,
        pod: &Pod,
    ) -> Result<Option<[Data; 2]>, String> {
        let result = if self.is_secret {
            let secret = agent.client.namespaced::<Secret>(pod.namespace()).get(self.name).await;
            secret.map(|it| [to_data(it.data, |bytes| bytes.0), Data::new()])
        } else {
            let map = agent.client.namespaced::<ConfigMap>(pod.namespace()).get(self.name).await;
            map.map(|it| [to_data(it.data, String::into_bytes), to_data(it.binary_data, |it| it.0)])
        };
        match result.map_err(ApiError::from) {
            Err(error) if self.is_optional && error.is_not_found() => Ok(None),
            result => result.map(Some).map_err(|error| error.message),
        }
    }

    fn of_all_keys(source: &'a EnvFromSource) -> Option<Self> {
        let secret = source.secret_ref.as_ref().map(|it| Self::secret(&it.name, it.optional));
        secret.or(source.config_map_ref.as_ref().map(|it| Self::config_map(&it.name, it.optional)))
    }

    /// Returns the object from which a variable takes its value, and the key.
    fn of_one_key(source: &'a EnvVarSource) -> Option<(Self, &'a str)> {
        match (&source.config_map_key_ref, &source.secret_key_ref) {
            (Some(it), _) => Some((Self::config_map(&it.name, it.optional), &it.key)),
            (_, Some(it)) => Some((Self::secret(&it.name, it.optional), &it.key)),
            _ => None,
        }
    }
}

fn to_data<T>(values: Option<BTreeMap<String, T>>, to_bytes: fn(T) -> Vec<u8>) -> Data {
    values.into_iter().flatten().map(|(key, value)| (key, to_bytes(value))).collect()
}

fn references_of(container: &Container) -> impl Iterator<Item = Reference<'_>> {
    let keys = items(&container.env).iter().filter_map(|it| it.value_from.as_ref());
    let keys = keys.filter_map(Reference::of_one_key).map(|(reference, _)| reference);
    let all = keys.chain(items(&container.env_from).iter().filter_map(Reference::of_all_keys));
    all.filter(|reference| !reference.name.is_empty())
}

/// Returns whether a container's environment refers to a ConfigMap or Secret.
pub(super) fn has_sources(container: &Container) -> bool {
    references_of(container).next().is_some()
}

/// What variables can refer to, other than the pod.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// ConfigMaps and Secrets, keyed by `(is_secret, name)`.
    objects: BTreeMap<(bool, String), Data>,
    allocatable: ResourceList,
}

impl Sources {
    /// Fetches all objects that a container references. Returns `None` if they exceed `bytes_max`.
    ///
    /// # Errors
    /// Fails if a required object cannot be read.
    pub(super) async fn read(
        agent: &AgentContext,
        pod: &Pod,
        container: &Container,
        bytes_max: usize,
    ) -> Result<Option<Self>, String> {
        let mut references: BTreeMap<(bool, &str), Reference<'_>> = BTreeMap::new();
        for reference in references_of(container) {
            let entry = references.entry((reference.is_secret, reference.name));
            entry.or_insert(reference).is_optional &= reference.is_optional;
        }
        let (mut objects, mut bytes) = (BTreeMap::new(), 0);
        for ((is_secret, name), reference) in references {
            let Some([data, _]) = reference.read(agent, pod).await? else { continue };
            let sizes =
                data.iter().map(|(key, value)| KEY_OVERHEAD_BYTES + key.len() + value.len());
            bytes += sizes.sum::<usize>();
            if bytes > SOURCE_BYTES_MAX {
                return Err(format!(
                    "the sources of the environment exceed {SOURCE_BYTES_MAX} bytes"
                ));
            }
            if bytes > bytes_max {
                return Ok(None);
            }
            objects.insert((is_secret, name.to_owned()), data);
        }
        let [_, allocatable] = crate::node::capacity_and_allocatable(&agent.options);
        Ok(Some(Self { objects, allocatable }))
    }

    fn data(&self, reference: Reference<'_>) -> Option<&Data> {
        self.objects.get(&(reference.is_secret, reference.name.to_owned()))
    }
}

impl Worker {
    /// Resolves a container's environment, in the sandbox with the address `sandbox_ip`. Returns `None`
    /// if it or its sources exceed `bytes_max`.
    pub(super) async fn variables(
        &self,
        pod: &Pod,
        container: &Container,
        sandbox_ip: &str,
        bytes_max: usize,
    ) -> Result<Option<Vec<(String, String)>>, String> {
        let sources =
            in_time(bytes_max, Sources::read(&self.agent, pod, container, bytes_max)).await?;
        let Some(sources) = sources else { return Ok(None) };
        let host_ip = self.agent.address.to_string();
        let pod_ip = if pod.is_host_network() { &host_ip } else { sandbox_ip }.to_owned();
        // The addresses may not have been reported yet.
        let mut pod = pod.clone();
        let status = pod.status.get_or_insert_default();
        status.pod_ips = Some(vec![PodIP { ip: pod_ip.clone() }]);
        status.host_ips = Some(vec![HostIP { ip: host_ip.clone() }]);
        (status.pod_ip, status.host_ip) = (Some(pod_ip), Some(host_ip));
        let variables = variables(&pod, container, &sources, self.network.service_env(&pod))?;
        Ok(Some(variables).filter(|variables| held_bytes(variables) <= bytes_max))
    }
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

/// Expands the command of an exec probe. As with the kubelet, variables with `valueFrom` are empty.
///
/// # Errors
/// Fails if the result is too large.
pub(super) fn expand_probe(
    container: &Container,
    command: &[String],
) -> Result<Vec<String>, String> {
    let pair = |it: &EnvVar| (it.name.clone(), text(&it.value).to_owned());
    let variables: BTreeMap<_, _> = items(&container.env).iter().map(pair).collect();
    let expanded = expand_all(command.iter().map(String::as_str), &Vec::from_iter(variables))?;
    let bytes = |command: &[String]| command.iter().map(String::len).sum::<usize>();
    if bytes(&expanded) > bytes(command) + PROBE_GROWTH_BYTES_MAX {
        return Err(format!(
            "variables add over {PROBE_GROWTH_BYTES_MAX} bytes to the command; let it read them \
             from its environment"
        ));
    }
    Ok(expanded)
}

/// Returns a pod field in downward API format, or an empty string if the API has no such field.
pub(super) fn field(pod: &Pod, path: &str) -> String {
    let (spec, status) = (pod.spec(), pod.status());
    let (path, key) = path.split_once('[').map_or((path, None), |(path, key)| (path, Some(key)));
    let from_map = |map: &Option<BTreeMap<String, String>>| match key {
        Some(key) => {
            let key = key.trim_end_matches(']').trim_matches(['\'', '"']);
            map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default()
        }
        None => {
            let line = |(key, value)| format!("{key}={}", serde_json::json!(value));
            map.iter().flatten().map(line).collect::<Vec<_>>().join("\n")
        }
    };
    match path {
        "metadata.labels" => from_map(&pod.metadata.labels),
        "metadata.annotations" => from_map(&pod.metadata.annotations),
        "metadata.name" => pod.name().to_owned(),
        "metadata.namespace" => pod.namespace().to_owned(),
        "metadata.uid" => pod.uid().to_owned(),
        "spec.nodeName" | "spec.host" => text(&spec.node_name).to_owned(),
        "spec.serviceAccountName" => text(&spec.service_account_name).to_owned(),
        "status.hostIP" => text(&status.host_ip).to_owned(),
        "status.podIP" => text(&status.pod_ip).to_owned(),
        "status.hostIPs" => {
            items(&status.host_ips).iter().map(|it| &*it.ip).collect::<Vec<_>>().join(",")
        }
        "status.podIPs" => {
            items(&status.pod_ips).iter().map(|it| &*it.ip).collect::<Vec<_>>().join(",")
        }
        _ => String::new(),
    }
}

/// Resolves a `resourceFieldRef`, in units of its divisor. A missing limit is the node's
/// `allocatable` amount.
pub(super) fn resource(
    pod: &Pod,
    current: Option<&Container>,
    reference: &ResourceFieldSelector,
    allocatable: &ResourceList,
) -> String {
    let container = pod.container(text(&reference.container_name)).or(current);
    let (kind, name) =
        reference.resource.split_once('.').unwrap_or(("limits", &reference.resource));
    let default = allocatable.get(name).filter(|_| kind == "limits");
    let default = default.and_then(|amount| Quantity::parse(&amount.0));
    let quantity = container.and_then(|it| quantity(&it.resources, kind, name).or(default));
    let quantity = quantity.unwrap_or_default();
    let divisor = reference.divisor.as_ref().and_then(|divisor| Quantity::parse(&divisor.0));
    let divisor = divisor.filter(|it| it.milli() > 0).unwrap_or(Quantity::from_milli(1000));
    let (quantity, divisor) = (i128::from(quantity.milli()), i128::from(divisor.milli()));
    ((quantity + divisor - 1) / divisor).to_string()
}

/// Builds a container's environment, sorted by name. The spec overrides Service variables.
///
/// # Errors
/// Returns the kubelet's error message if a required key is missing. Also fails if the
/// environment is too large.
pub(super) fn variables(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    services: Vec<(String, String)>,
) -> Result<Vec<(String, String)>, String> {
    let mut env: BTreeMap<String, String> = services.into_iter().collect();
    let mut total = 0;
    let mut set = |env: &mut BTreeMap<String, String>, name: String, value: String| {
        let what = format!("environment variable {name:.100}");
        charge(&mut total, name.len() + value.len(), &what).map(|()| drop(env.insert(name, value)))
    };
    let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    for source in items(&container.env_from) {
        let data = Reference::of_all_keys(source).and_then(|reference| sources.data(reference));
        for (key, value) in data.into_iter().flatten() {
            set(&mut env, format!("{}{key}", text(&source.prefix)), decode(value))?;
        }
    }
    for variable in items(&container.env) {
        let source = variable.value_from.as_ref();
        let value = if let Some((reference, key)) = source.and_then(Reference::of_one_key) {
            match sources.data(reference).and_then(|data| data.get(key)) {
                Some(value) => decode(value),
                None if reference.is_optional => continue,
                None => {
                    let kind = if reference.is_secret { "Secret" } else { "ConfigMap" };
                    let (namespace, name) = (pod.namespace(), reference.name);
                    return Err(format!("couldn't find key {key} in {kind} {namespace}/{name}"));
                }
            }
        } else if let Some(selector) = source.and_then(|it| it.field_ref.as_ref()) {
            field(pod, &selector.field_path)
        } else if let Some(selector) = source.and_then(|it| it.resource_field_ref.as_ref()) {
            resource(pod, Some(container), selector, &sources.allocatable)
        } else {
            expand_with(text(&variable.value), |name| env.get(name))
        };
        set(&mut env, variable.name.clone(), value)?;
    }
    Ok(env.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::object::typed, *};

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
        let data = Data::from([("k".to_owned(), b"v".to_vec())]);
        let objects = [((false, "m".to_owned()), data.clone()), ((true, "s".to_owned()), data)];
        let sources = Sources { objects: objects.into(), ..Sources::default() };
        let (pod, container) = (typed(&pod), typed(&container));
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
            variables(&pod, &typed(&invalid), &sources, vec![]),
            Err("couldn't find key gone in Secret n/s".into())
        );
    }

    #[test]
    fn downward_api_quotes_maps_and_defaults_limits_to_the_node() {
        let metadata = json!({ "annotations": { "b": "x\ny", "a": "1" } });
        let pod =
            typed(&json!({ "metadata": metadata, "spec": { "containers": [{ "name": "c" }] } }));
        assert_eq!(field(&pod, "metadata.annotations"), "a=\"1\"\nb=\"x\\ny\"");
        let allocatable = typed(&json!({ "cpu": "2" }));
        for (name, expected) in [("limits.cpu", "2"), ("requests.cpu", "0")] {
            let selector = typed(&json!({ "containerName": "c", "resource": name }));
            assert_eq!(resource(&pod, None, &selector, &allocatable), expected);
        }
    }

    #[test]
    fn expansion_is_bounded() {
        let environment = |seed: usize, value: &str, count: usize| {
            let mut env = vec![json!({ "name": "A", "value": "x".repeat(seed) })];
            env.extend(vec![json!({ "name": "A", "value": value }); count]);
            variables(&Pod::default(), &typed(&json!({ "env": env })), &Sources::default(), vec![])
        };
        assert_eq!(environment(1, "$(A)$(A)", 3).unwrap(), [("A".to_owned(), "x".repeat(8))]);
        assert!(environment(1, "$(A)$(A)", 64).unwrap_err().contains("variable A is too long"));
        assert!(environment(100_000, "$(A)", 30).is_err(), "the total is limited");
        let large = environment(100_000, "", 0).unwrap();
        assert!(expand(&"$(A)".repeat(100_000), &large).len() < 1 << 20);
        assert!(expand_all(std::iter::repeat_n("$(A)", 30), &large).is_err());
        let container = typed(&json!({ "env": [{ "name": "A", "value": "x".repeat(10_000) }] }));
        let probe = |count| expand_probe(&container, &vec!["$(A)".to_owned(); count]);
        assert!(probe(1).unwrap()[0].len() == 10_000 && probe(2).is_err());
        assert_eq!(expand("$() $(B) $$ $( $$ $", &large), "$() $(B) $ $( $ $");
    }
}
