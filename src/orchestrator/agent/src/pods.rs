//! Watches the pods bound to this node and runs one worker for each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};
use tripod_kube_api::meta::text;

use crate::{
    AgentContext,
    client::{Update, pods_of_node},
    cri::proto,
    network::Network,
    pod::{POD_UID_LABEL, Worker, admission::AdmittedPods},
};

/// Interval for polling the runtime, which does not push state changes.
const RELIST_INTERVAL: Duration = Duration::from_millis(250);

struct WorkerHandle {
    desired: watch::Sender<Option<Arc<Value>>>,
    runtime_changed: Arc<Notify>,
    task: JoinHandle<()>,
}

/// The pod workers of this node, by pod UID.
pub(crate) struct Pods {
    agent: AgentContext,
    network: Network,
    admitted: AdmittedPods,
    workers: HashMap<String, WorkerHandle>,
}

impl Pods {
    pub(crate) fn new(agent: AgentContext, network: Network) -> Self {
        Self { agent, network, admitted: AdmittedPods::default(), workers: HashMap::new() }
    }

    /// Dispatches pod and runtime changes to the workers. Never returns.
    pub(crate) async fn run(mut self) {
        let selector = pods_of_node(&self.agent.options.name);
        let mut pods = self.agent.client.watch_objects::<k8s_openapi::api::core::v1::Pod>(selector);
        let json = |pod| serde_json::to_value(pod).unwrap_or_default();
        let mut ticker = tokio::time::interval(RELIST_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut previous = Vec::new();
        loop {
            tokio::select! {
                event = pods.next() => match event {
                    Update::Listed(listed) => self.replace_all(listed.into_iter().flatten().map(json).collect()).await,
                    Update::Changed(pod) => pod.into_iter().for_each(|pod| self.update(json(pod))),
                    Update::Deleted(pod) => self.remove(&pod.uid.unwrap_or_default()),
                },
                _ = ticker.tick() => self.relist(&mut previous).await,
            }
            self.workers.retain(|_, handle| !handle.task.is_finished());
        }
    }

    fn spawn_worker(&mut self, uid: &str, pod: Option<Arc<Value>>) {
        let (desired, receiver) = watch::channel(pod);
        let runtime_changed = Arc::new(Notify::new());
        let is_admitted = self.admitted.adopt(&receiver);
        let worker = Worker {
            agent: self.agent.clone(),
            network: self.network.clone(),
            uid: uid.to_owned(),
            desired: receiver,
            admitted: self.admitted.clone(),
            runtime_changed: Arc::clone(&runtime_changed),
        };
        self.workers.insert(
            uid.to_owned(),
            WorkerHandle { desired, runtime_changed, task: tokio::spawn(worker.run(is_admitted)) },
        );
    }

    fn update(&mut self, pod: Value) {
        let uid = text(&pod, "metadata.uid").to_owned();
        let pod = Arc::new(pod);
        match self.workers.get(&uid).filter(|handle| !handle.task.is_finished()) {
            Some(handle) => drop(handle.desired.send_replace(Some(pod))),
            None => self.spawn_worker(&uid, Some(pod)),
        }
    }

    fn remove(&mut self, uid: &str) {
        if let Some(handle) = self.workers.get(uid) {
            handle.desired.send_replace(None);
        }
    }

    /// Applies a full pod list. Tears down all other pods, including those started by a previous
    /// agent process.
    async fn replace_all(&mut self, mut listed: Vec<Value>) {
        // Pods that have been started hold their resources before any new pod is admitted.
        listed.sort_by_key(|pod| pod["status"]["startTime"].is_null());
        let uids: Vec<String> =
            listed.iter().map(|pod| text(pod, "metadata.uid").to_owned()).collect();
        listed.into_iter().for_each(|pod| self.update(pod));
        let removed: Vec<String> =
            self.workers.keys().filter(|uid| !uids.contains(uid)).cloned().collect();
        removed.iter().for_each(|uid| self.remove(uid));
        let Ok(response) =
            self.agent.runtime.list_pod_sandbox(proto::ListPodSandboxRequest {}).await
        else {
            return;
        };
        for sandbox in response.items {
            if let Some(uid) =
                sandbox.labels.get(POD_UID_LABEL).filter(|uid| !self.workers.contains_key(*uid))
            {
                tracing::info!(uid, "removing orphaned pod");
                self.spawn_worker(&uid.clone(), None);
            }
        }
    }

    /// Wakes the workers of pods whose containers have changed.
    async fn relist(&mut self, previous: &mut Vec<(String, String, i32)>) {
        let (Ok(sandboxes), Ok(containers)) = (
            self.agent.runtime.list_pod_sandbox(proto::ListPodSandboxRequest {}).await,
            self.agent.runtime.list_containers(proto::ListContainersRequest {}).await,
        ) else {
            return;
        };
        let uid = |labels: &HashMap<String, String>| {
            labels.get(POD_UID_LABEL).cloned().unwrap_or_default()
        };
        let sandbox_states = sandboxes
            .items
            .iter()
            .map(|sandbox| (uid(&sandbox.labels), sandbox.id.clone(), sandbox.state));
        let container_states = containers
            .containers
            .iter()
            .map(|container| (uid(&container.labels), container.id.clone(), container.state));
        let mut current: Vec<_> = sandbox_states.chain(container_states).collect();
        current.sort_unstable();
        let changed = current
            .iter()
            .filter(|entry| !previous.contains(entry))
            .chain(previous.iter().filter(|entry| !current.contains(entry)));
        for (uid, _, _) in changed {
            if let Some(handle) = self.workers.get(uid) {
                handle.runtime_changed.notify_one();
            }
        }
        *previous = current;
    }
}
