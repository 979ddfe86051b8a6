//! Accessors for a typed [`Pod`], in which most fields are optional.

use std::{borrow::Cow, collections::BTreeMap, sync::LazyLock};

use k8s_openapi::{
    api::core::v1::{
        Container, ContainerStateTerminated, ContainerStatus, Pod, PodSecurityContext, PodSpec,
        PodStatus, ResourceRequirements, SecurityContext,
    },
    apimachinery::pkg::api::resource,
};
use tripod_kube_api::{defaults::pod_totals, quantity::Quantity};

/// The reason in the status of a pod that is evicted, or rejected under pressure.
pub(crate) const EVICTED: &str = "Evicted";
/// The priority of `system-cluster-critical`. Pressure affects no pod from this priority up.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Amounts by resource name.
pub(super) type ResourceList = BTreeMap<String, resource::Quantity>;

/// Returns the value of a field, or an empty string if it is not set.
pub(super) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// Returns the items of a field, or none if it is not set.
pub(super) fn items<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

/// Returns the `requests` of a resource if `kind` is that word, and otherwise its `limits`.
pub(super) fn quantity(
    resources: &Option<ResourceRequirements>,
    kind: &str,
    name: &str,
) -> Option<Quantity> {
    let resources = resources.as_ref()?;
    let amounts = if kind == "requests" { &resources.requests } else { &resources.limits };
    Quantity::parse(&amounts.as_ref()?.get(name)?.0)
}

/// Returns a pod's effective `requests` or `limits`, computed as the scheduler does.
pub(super) fn totals(pod: &Pod, kind: &str) -> BTreeMap<String, Quantity> {
    let spec = serde_json::to_value(pod.spec()).unwrap_or_default();
    pod_totals(&spec, kind).into_iter().map(|(name, total)| (name.to_owned(), total)).collect()
}

/// Returns how a container ended, if its current state is terminated.
pub(super) fn terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

/// One of the container lists of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum List {
    Init,
    Regular,
    Ephemeral,
}

impl List {
    /// Returns the containers of this list. An ephemeral container has the fields of a regular one,
    /// and `targetContainerName`, which is left out.
    pub(super) fn containers(self, pod: &Pod) -> Cow<'_, [Container]> {
        match self {
            Self::Init => pod.init_containers().into(),
            Self::Regular => pod.spec().containers.as_slice().into(),
            Self::Ephemeral => serde_json::to_value(items(&pod.spec().ephemeral_containers))
                .and_then(serde_json::from_value)
                .map_or(Cow::Borrowed(&[]), Cow::Owned),
        }
    }

    /// Returns the statuses of the containers of this list.
    pub(super) fn statuses(self, status: &PodStatus) -> &[ContainerStatus] {
        items(match self {
            Self::Init => &status.init_container_statuses,
            Self::Regular => &status.container_statuses,
            Self::Ephemeral => &status.ephemeral_container_statuses,
        })
    }
}

/// Fields of a pod. One that is not set reads as empty.
pub(crate) trait PodExt {
    fn name(&self) -> &str;
    fn namespace(&self) -> &str;
    fn uid(&self) -> &str;
    fn spec(&self) -> &PodSpec;
    fn status(&self) -> &PodStatus;
    fn is_terminating(&self) -> bool;

    fn security(&self) -> &PodSecurityContext {
        static EMPTY: LazyLock<PodSecurityContext> = LazyLock::new(PodSecurityContext::default);
        self.spec().security_context.as_ref().unwrap_or(&EMPTY)
    }

    fn is_host_network(&self) -> bool {
        self.spec().host_network == Some(true)
    }

    /// Returns whether the pod's status says that it has ended.
    fn has_terminal_phase(&self) -> bool {
        matches!(text(&self.status().phase), "Succeeded" | "Failed")
    }

    fn init_containers(&self) -> &[Container] {
        items(&self.spec().init_containers)
    }

    fn sidecars(&self) -> impl DoubleEndedIterator<Item = &Container> {
        self.init_containers().iter().filter(|container| container.is_sidecar())
    }

    /// Iterates over the init containers, and then the regular ones.
    fn init_and_regular_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers().iter().chain(&self.spec().containers)
    }

    /// Finds an init container or a regular one.
    fn container(&self, name: &str) -> Option<&Container> {
        self.init_and_regular_containers().find(|container| container.name == name)
    }
}

impl PodExt for Pod {
    fn name(&self) -> &str {
        text(&self.metadata.name)
    }

    fn namespace(&self) -> &str {
        text(&self.metadata.namespace)
    }

    fn uid(&self) -> &str {
        text(&self.metadata.uid)
    }

    fn spec(&self) -> &PodSpec {
        static EMPTY: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    fn status(&self) -> &PodStatus {
        static EMPTY: LazyLock<PodStatus> = LazyLock::new(PodStatus::default);
        self.status.as_ref().unwrap_or(&EMPTY)
    }

    fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
}

/// Returns whether any init, regular or ephemeral container of a pod satisfies `predicate`.
pub(super) fn any_container(pod: &Pod, predicate: impl Fn(&Container) -> bool) -> bool {
    let lists = [List::Init, List::Regular, List::Ephemeral];
    lists.iter().any(|list| list.containers(pod).iter().any(&predicate))
}

/// Fields of a container. One that is not set reads as empty.
pub(super) trait ContainerExt {
    fn security(&self) -> &SecurityContext;
    /// Returns whether this init container is a sidecar.
    fn is_sidecar(&self) -> bool;
}

impl ContainerExt for Container {
    fn security(&self) -> &SecurityContext {
        static EMPTY: LazyLock<SecurityContext> = LazyLock::new(SecurityContext::default);
        self.security_context.as_ref().unwrap_or(&EMPTY)
    }

    fn is_sidecar(&self) -> bool {
        text(&self.restart_policy) == "Always"
    }
}

/// Decodes an object that a test has written as JSON.
#[cfg(test)]
pub(super) fn typed<T: serde::de::DeserializeOwned>(json: &serde_json::Value) -> T {
    T::deserialize(json).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ephemeral_container_keeps_its_fields() {
        let mut container = json!({
            "name": "debug", "image": "i", "tty": true, "securityContext": { "runAsUser": 7 },
        });
        let expected: Container = typed(&container);
        container["targetContainerName"] = "main".into();
        let pod = typed(&json!({ "spec": { "ephemeralContainers": [container] } }));
        assert_eq!(*List::Ephemeral.containers(&pod), [expected]);
    }
}
