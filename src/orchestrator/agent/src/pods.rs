//! Watches the pods bound to this node and runs one worker for each.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};

use crate::{
    AgentContext,
    client::{self, Decoded, Update},
    cri::proto,
    network::Network,
    pod::{POD_UID_LABEL, Worker, admission::Admission, object::PodExt as _, pod_dir, pod_log_dir},
};

/// Interval between searches for what is left of pods that no longer exist.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for polling the runtime, which does not push state changes.
const RELIST_INTERVAL: Duration = Duration::from_millis(250);

struct WorkerHandle {
    desired: watch::Sender<Option<Arc<Pod>>>,
    runtime_changed: Arc<Notify>,
    /// The version of the credentials in the pod's volumes.
    credentials: watch::Receiver<String>,
    task: JoinHandle<()>,
}

/// The pod workers of this node, by pod UID.
pub(crate) struct Pods {
    agent: AgentContext,
    network: Network,
    admission: Admission,
    workers: HashMap<String, WorkerHandle>,
    /// UIDs of all pods that are bound to this node, including those that cannot be decoded.
    bound: HashSet<String>,
}

impl Pods {
    pub(crate) fn new(agent: AgentContext, network: Network) -> Self {
        let (workers, bound) = (HashMap::new(), HashSet::new());
        Self { admission: Admission::start(agent.clone()), agent, network, workers, bound }
    }

    /// Dispatches pod and runtime changes to the workers. Never returns.
    pub(crate) async fn run(mut self) {
        let selector = client::pods_of_node(&self.agent.options.name);
        let mut pods = self.agent.client.watch_objects::<Pod>(selector);
        let mut ticker = tokio::time::interval(RELIST_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut orphan_ticker = tokio::time::interval(ORPHAN_INTERVAL);
        orphan_ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut previous, mut is_listed) = (Vec::new(), false);
        loop {
            tokio::select! {
                update = pods.next() => match update {
                    Update::Listed(listed) => {
                        self.replace_all(listed);
                        is_listed = true;
                        orphan_ticker.reset_immediately();
                    }
                    Update::Changed(pod) => self.update(pod),
                    Update::Deleted(metadata) => self.remove(&metadata.uid.unwrap_or_default()),
                },
                _ = ticker.tick() => self.relist(&mut previous).await,
                // Before the first list, every pod would look like an orphan.
                _ = orphan_ticker.tick(), if is_listed => self.remove_orphans().await,
            }
            self.workers.retain(|_, handle| !handle.task.is_finished());
            let credentials = &self.agent.credentials;
            let wanted = credentials.wanted.borrow().clone();
            if is_listed
                && *credentials.reached.borrow() != wanted
                && self.workers.values().all(|handle| *handle.credentials.borrow() == wanted)
            {
                credentials.reached.send_replace(wanted);
            }
        }
    }

    fn spawn_worker(&mut self, uid: &str, pod: Option<Arc<Pod>>) {
        let (desired, receiver) = watch::channel(pod);
        let runtime_changed = Arc::new(Notify::new());
        let admission = self.admission.request(&receiver);
        // The volumes of a new pod will be up to date. Those of an earlier agent may not be.
        let wanted = self.agent.credentials.wanted.borrow().clone();
        let is_new = !pod_dir(&self.agent, uid).exists();
        let (version, credentials) = watch::channel(if is_new { wanted } else { String::new() });
        let worker = Worker {
            credentials: version,
            agent: self.agent.clone(),
            network: self.network.clone(),
            uid: uid.to_owned(),
            desired: receiver,
            runtime_changed: Arc::clone(&runtime_changed),
        };
        self.workers.insert(
            uid.to_owned(),
            WorkerHandle {
                desired,
                runtime_changed,
                credentials,
                task: tokio::spawn(worker.run(admission)),
            },
        );
    }

    /// Passes a pod to its worker. A pod that cannot be decoded is left as it is.
    fn update(&mut self, pod: Decoded<Pod>) {
        let uid = uid_of(&pod).to_owned();
        self.bound.insert(uid.clone());
        let Ok(pod) = pod else { return };
        match self.workers.get(&uid).filter(|handle| !handle.task.is_finished()) {
            // A list must not make every worker query the runtime.
            Some(handle) if handle.desired.borrow().as_ref() == Some(&pod) => {}
            Some(handle) => drop(handle.desired.send_replace(Some(pod))),
            None => self.spawn_worker(&uid, Some(pod)),
        }
    }

    fn remove(&mut self, uid: &str) {
        self.bound.remove(uid);
        if let Some(handle) = self.workers.get(uid) {
            handle.desired.send_replace(None);
        }
    }

    /// Applies a full pod list, and tears down all other pods that have a worker.
    fn replace_all(&mut self, mut listed: Vec<Decoded<Pod>>) {
        // Pods that have been started hold their resources before any new pod is admitted. Among
        // new pods, the oldest comes first, as with the kubelet.
        listed.sort_by_key(|pod| {
            let pod = pod.as_ref().ok().filter(|pod| pod.status().start_time.is_none())?;
            Some(pod.metadata.creation_timestamp.clone())
        });
        let previous = std::mem::take(&mut self.bound);
        listed.into_iter().for_each(|pod| self.update(pod));
        for uid in &(&previous - &self.bound) {
            self.remove(uid);
        }
    }

    /// Tears down the sandboxes and directories of pods that no longer exist. They were deleted
    /// while no agent was running, or their removal has failed.
    async fn remove_orphans(&mut self) {
        let listed = self.agent.runtime.list_pod_sandbox(proto::ListPodSandboxRequest {}).await;
        let sandboxes = listed.map(|response| response.items).unwrap_or_default().into_iter();
        let parents = [pod_dir(&self.agent, ""), pod_log_dir(&self.agent, "")];
        let entries = parents.iter().flat_map(fs::read_dir).flatten().flatten();
        let uids: BTreeSet<String> = sandboxes
            .filter_map(|mut sandbox| sandbox.labels.remove(POD_UID_LABEL))
            .chain(entries.filter_map(|entry| entry.file_name().into_string().ok()))
            .filter(|uid| !self.bound.contains(uid) && !self.workers.contains_key(uid))
            // A disk that is mounted there has `lost+found`, and a label could hold any path.
            .filter(|uid| is_uid(uid))
            .collect();
        for uid in uids {
            tracing::info!(uid, "removing orphaned pod");
            self.spawn_worker(&uid, None);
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
            .filter(|entry| previous.binary_search(entry).is_err())
            .chain(previous.iter().filter(|entry| current.binary_search(entry).is_err()));
        for (uid, _, _) in changed {
            if let Some(handle) = self.workers.get(uid) {
                handle.runtime_changed.notify_one();
            }
        }
        *previous = current;
    }
}

fn uid_of(pod: &Decoded<Pod>) -> &str {
    match pod {
        Ok(pod) => pod.uid(),
        Err(metadata) => metadata.uid.as_deref().unwrap_or_default(),
    }
}

fn is_uid(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}
