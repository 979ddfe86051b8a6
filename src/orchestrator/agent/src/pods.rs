//! The pods of this node: a worker for each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};
use tripod_kube_api::meta::text;

use crate::{
    Parts,
    client::Followed,
    cri::proto,
    network::Network,
    pod::{UID, Worker},
};

/// Time between two looks at the engine, which tells nothing by itself.
const LOOK: Duration = Duration::from_millis(250);

struct Known {
    wanted: watch::Sender<Option<Arc<Value>>>,
    engine: Arc<Notify>,
    task: JoinHandle<()>,
}

/// See the module.
pub(crate) struct Pods {
    parts: Parts,
    network: Network,
    known: HashMap<String, Known>,
}

impl Pods {
    pub(crate) fn new(parts: Parts, network: Network) -> Self {
        Self { parts, network, known: HashMap::new() }
    }

    /// Never returns.
    pub(crate) async fn run(mut self) {
        let path =
            format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", self.parts.options.name);
        let mut pods = self.parts.client.follow(&path);
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut seen = Vec::new();
        loop {
            tokio::select! {
                next = pods.next() => match next {
                    Followed::All(all) => self.take_all(all).await,
                    Followed::Changed(pod) => self.take(pod),
                    Followed::Gone(pod) => self.lose(text(&pod, "metadata.uid")),
                },
                _ = looks.tick() => self.look(&mut seen).await,
            }
            self.known.retain(|_, known| !known.task.is_finished());
        }
    }

    fn worker(&mut self, uid: &str, pod: Option<Arc<Value>>) {
        let (wanted, receiver) = watch::channel(pod);
        let engine = Arc::new(Notify::new());
        let worker = Worker {
            parts: self.parts.clone(),
            network: self.network.clone(),
            uid: uid.to_owned(),
            wanted: receiver,
            engine: Arc::clone(&engine),
        };
        self.known
            .insert(uid.to_owned(), Known { wanted, engine, task: tokio::spawn(worker.run()) });
    }

    fn take(&mut self, pod: Value) {
        let uid = text(&pod, "metadata.uid").to_owned();
        let pod = Arc::new(pod);
        match self.known.get(&uid).filter(|known| !known.task.is_finished()) {
            Some(known) => drop(known.wanted.send_replace(Some(pod))),
            None => self.worker(&uid, Some(pod)),
        }
    }

    fn lose(&mut self, uid: &str) {
        if let Some(known) = self.known.get(uid) {
            known.wanted.send_replace(None);
        }
    }

    /// The whole list: what runs here and is not in it goes, also what an earlier agent began.
    async fn take_all(&mut self, all: Vec<Value>) {
        let uids: Vec<String> =
            all.iter().map(|pod| text(pod, "metadata.uid").to_owned()).collect();
        all.into_iter().for_each(|pod| self.take(pod));
        let lost: Vec<String> =
            self.known.keys().filter(|uid| !uids.contains(uid)).cloned().collect();
        lost.iter().for_each(|uid| self.lose(uid));
        let Ok(found) = self.parts.engine.list_pod_sandbox(proto::ListPodSandboxRequest {}).await
        else {
            return;
        };
        for sandbox in found.items {
            if let Some(uid) = sandbox.labels.get(UID).filter(|uid| !self.known.contains_key(*uid))
            {
                tracing::info!(uid, "a pod runs here that the cluster does not want");
                self.worker(&uid.clone(), None);
            }
        }
    }

    /// Wakes the workers of pods whose containers have changed.
    async fn look(&mut self, seen: &mut Vec<(String, String, i32)>) {
        let (Ok(sandboxes), Ok(containers)) = (
            self.parts.engine.list_pod_sandbox(proto::ListPodSandboxRequest {}).await,
            self.parts.engine.list_containers(proto::ListContainersRequest {}).await,
        ) else {
            return;
        };
        let uid = |labels: &HashMap<String, String>| labels.get(UID).cloned().unwrap_or_default();
        let of_sandboxes =
            sandboxes.items.iter().map(|one| (uid(&one.labels), one.id.clone(), one.state));
        let of_containers =
            containers.containers.iter().map(|one| (uid(&one.labels), one.id.clone(), one.state));
        let mut now: Vec<_> = of_sandboxes.chain(of_containers).collect();
        now.sort_unstable();
        let changed = now
            .iter()
            .filter(|one| !seen.contains(one))
            .chain(seen.iter().filter(|one| !now.contains(one)));
        for (uid, _, _) in changed {
            if let Some(known) = self.known.get(uid) {
                known.engine.notify_one();
            }
        }
        *seen = now;
    }
}
