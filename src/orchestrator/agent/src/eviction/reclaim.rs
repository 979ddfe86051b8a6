//! Frees disk space that no pod needs, before a pod is evicted for it.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Pod;

use crate::{
    AgentContext,
    cri::{CriError, proto},
    images, log_files,
    pod::{POD_UID_LABEL, object::PodExt as _, pod_log_dir},
};

/// Exited instances that each container keeps. With fewer, it would restart without a backoff.
const EXITED_KEPT: usize = 2;

/// Removes dead containers with their logs, and then unused images. `pods` are those of this node.
pub(super) async fn run(agent: &AgentContext, pods: &[Arc<Pod>]) -> Result<(), CriError> {
    let listed = agent.runtime.list_containers(proto::ListContainersRequest {}).await?;
    for (uid, metadata, id) in dead_containers(&listed.containers) {
        let request = proto::RemoveContainerRequest { container_id: id.to_owned() };
        match agent.runtime.remove_container(request).await {
            Ok(_) => {
                log_files::remove(&pod_log_dir(agent, uid).join(&metadata.name), metadata.attempt)
            }
            Err(error) => tracing::warn!(%error, id, "failed to remove dead container"),
        }
    }
    // A pod that is starting has pulled images that no container uses yet.
    let specs =
        pods.iter().filter(|pod| !pod.has_terminal_phase()).filter_map(|pod| pod.spec.as_ref());
    let needed = specs.flat_map(super::policy::containers).filter_map(|it| it.image.as_deref());
    let needed = needed.collect();
    images::remove_unused(agent, &needed).await
}

/// Returns the pod UID, the metadata and the ID of the exited containers beyond [`EXITED_KEPT`].
fn dead_containers(all: &[proto::Container]) -> Vec<(&str, &proto::ContainerMetadata, &str)> {
    let mut exited = BTreeMap::<_, Vec<_>>::new();
    for container in all {
        if container.state == i32::from(proto::ContainerState::ContainerExited)
            && let Some(uid) = container.labels.get(POD_UID_LABEL)
            && let Some(metadata) = &container.metadata
        {
            let instance = (uid.as_str(), metadata, container.id.as_str());
            exited.entry((uid, &metadata.name)).or_default().push(instance);
        }
    }
    let mut dead = Vec::new();
    for mut instances in exited.into_values() {
        instances.sort_by_key(|(_, metadata, _)| Reverse(metadata.attempt));
        dead.extend(instances.into_iter().skip(EXITED_KEPT));
    }
    dead
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_container_keeps_its_newest_exited_instances() {
        use proto::ContainerState::{ContainerExited, ContainerRunning};
        let instance = |(uid, name, attempt, state): (&str, &str, u32, proto::ContainerState)| {
            proto::Container {
                id: format!("{uid}/{name}/{attempt}"),
                metadata: Some(proto::ContainerMetadata { name: name.to_owned(), attempt }),
                labels: [(POD_UID_LABEL.to_owned(), uid.to_owned())].into(),
                state: state.into(),
                ..proto::Container::default()
            }
        };
        let all = [
            ("a", "web", 10, ContainerExited),
            ("a", "web", 8, ContainerExited),
            ("a", "web", 11, ContainerRunning),
            ("a", "web", 9, ContainerExited),
            ("a", "init", 0, ContainerExited),
            ("b", "web", 0, ContainerExited),
        ];
        let all = all.map(instance);
        let dead: Vec<_> = dead_containers(&all).into_iter().map(|(_, _, id)| id).collect();
        assert_eq!(dead, ["a/web/8"]);
    }
}
