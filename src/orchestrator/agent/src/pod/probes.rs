//! Probes: whether a container has started, lives, and can take requests.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::Value;
use tokio::{sync::Notify, task::JoinHandle, time::sleep};
use tripod_kube_api::meta::{items, text};

use super::{
    handlers::{self, Subject},
    plan::{Probed, Ran, Seen},
};
use crate::Parts;

type Results = Arc<Mutex<BTreeMap<String, Probed>>>;

/// The probes of one pod.
pub(super) struct Probes {
    parts: Parts,
    woken: Arc<Notify>,
    results: Results,
    running: HashMap<String, JoinHandle<()>>,
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.running.values().for_each(JoinHandle::abort);
    }
}

impl Probes {
    pub(super) fn new(parts: Parts, woken: Arc<Notify>) -> Self {
        Self { parts, woken, results: Results::default(), running: HashMap::new() }
    }

    pub(super) fn results(&self) -> BTreeMap<String, Probed> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Begins with containers that run, and ends with those that do not.
    pub(super) fn follow(&mut self, pod: &Arc<Value>, seen: &Seen) {
        let live: Vec<&Ran> = seen.containers.iter().filter(|one| one.is_running).collect();
        self.running.retain(|id, task| {
            let stays = live.iter().any(|one| one.id == *id);
            if !stays {
                task.abort();
                self.results.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
            }
            stays
        });
        let ip = seen.sandbox().map(|sandbox| sandbox.ip.as_str()).unwrap_or_default();
        let address = handlers::address_of(pod, ip);
        for one in live {
            if self.running.contains_key(&one.id) {
                continue;
            }
            let all = items(pod, "spec.containers").chain(items(pod, "spec.initContainers"));
            let Some(container) =
                all.into_iter().find(|container| text(container, "name") == one.name)
            else {
                continue;
            };
            let mut container = container.clone();
            if let Some(known) = known_before(pod, &one.id) {
                // An agent that was replaced goes on where it was.
                let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
                results.insert(one.id.clone(), known);
                go_on(&mut container, crate::client::now() - one.started);
            }
            let subject = Subject {
                parts: self.parts.clone(),
                id: one.id.clone(),
                container,
                address: address.clone(),
            };
            let (results, woken) = (Arc::clone(&self.results), Arc::clone(&self.woken));
            let task = watch(subject, Arc::clone(pod), results, woken);
            self.running.insert(one.id.clone(), tokio::spawn(task));
        }
    }
}

/// What the cluster has been told of a container that had started.
fn known_before(pod: &Value, id: &str) -> Option<Probed> {
    let first = items(pod, "status.initContainerStatuses");
    let mut all = first.chain(items(pod, "status.containerStatuses"));
    let is_it = |one: &&Value| text(one, "containerID").ends_with(id) && one["started"] == true;
    let is_ready = all.find(is_it)?["ready"] == true;
    Some(Probed { is_started: true, is_ready, is_sick: false })
}

/// Leaves out what only a container that begins needs; this one has run for so many seconds.
fn go_on(container: &mut Value, age_s: i64) {
    let Some(fields) = container.as_object_mut() else { return };
    fields.remove("startupProbe");
    for probe in ["livenessProbe", "readinessProbe"] {
        if let Some(Value::Object(probe)) = fields.get_mut(probe) {
            let delay = probe.get("initialDelaySeconds").and_then(Value::as_i64).unwrap_or(0);
            probe.insert("initialDelaySeconds".to_owned(), (delay - age_s).max(0).into());
        }
    }
}

/// Runs all probes of a container for as long as it lives.
async fn watch(subject: Subject, pod: Arc<Value>, results: Results, woken: Arc<Notify>) {
    let change = |change: &dyn Fn(&mut Probed)| {
        let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
        let known = results.entry(subject.id.clone()).or_default();
        let before = *known;
        change(known);
        if *known != before {
            woken.notify_one();
        }
    };
    let probe = |name: &str| subject.container.get(name).cloned();
    if let Some(startup) = probe("startupProbe")
        && !repeat(&subject, &pod, &startup, "Startup", true, |_| {}).await
    {
        change(&|known| known.is_sick = true);
        return;
    }
    let ready = probe("readinessProbe");
    change(&|known| {
        (known.is_started, known.is_ready) = (true, known.is_ready || ready.is_none());
    });
    let liveness = async {
        if let Some(liveness) = probe("livenessProbe") {
            repeat(&subject, &pod, &liveness, "Liveness", false, |_| {}).await;
            change(&|known| known.is_sick = true);
        }
        std::future::pending::<()>().await;
    };
    let readiness = async {
        if let Some(ready) = &ready {
            repeat(&subject, &pod, ready, "Readiness", false, |is_good| {
                change(&|known| known.is_ready = is_good)
            })
            .await;
        }
        std::future::pending::<()>().await;
    };
    tokio::join!(liveness, readiness);
}

/// Asks again and again. Ends at the first success with `until_good`, else only when it fails for good; readiness
/// never ends. Whether it ended well.
async fn repeat(
    subject: &Subject,
    pod: &Value,
    probe: &Value,
    what: &str,
    until_good: bool,
    mut tell: impl FnMut(bool),
) -> bool {
    let number = |field: &str, default: u64| probe[field].as_u64().unwrap_or(default);
    sleep(Duration::from_secs(number("initialDelaySeconds", 0))).await;
    let period = Duration::from_secs(number("periodSeconds", 10).max(1));
    let limit = Duration::from_secs(number("timeoutSeconds", 1).max(1));
    let (mut good, mut bad) = (0, 0);
    loop {
        match subject.ask(probe, limit).await {
            Ok(()) => {
                (good, bad) = (good + 1, 0);
                if good >= number("successThreshold", 1) {
                    tell(true);
                    if until_good {
                        return true;
                    }
                }
            }
            Err(why) => {
                (good, bad) = (0, bad + 1);
                let node = &subject.parts.options.name;
                let message = format!("{what} probe failed: {why}");
                subject.parts.client.event(pod, true, "Unhealthy", &message, node);
                if bad >= number("failureThreshold", 3) {
                    tell(false);
                    if what != "Readiness" {
                        return false;
                    }
                }
            }
        }
        sleep(period).await;
    }
}
