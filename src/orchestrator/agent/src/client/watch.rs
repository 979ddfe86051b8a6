//! Typed watches on [`kube::runtime::watcher()`] that list again after any error.
//!
//! Invariants:
//! - a list is delivered whole or not at all, and only one of its pages is held undecoded;
//! - an object that cannot be decoded, or whose typed form exceeds the budget, is reported as such
//!   and does not affect the others. Such a NetworkPolicy is delivered without its rules;
//! - so is a waiting pod beyond the [`Backlog`], until a later list has room for it. Ended pods
//!   beyond it are reported as deleted.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::BoxStream};
use k8s_openapi::Metadata;
use kube::{
    Api, Resource,
    api::{ApiResource, ObjectMeta},
    core::DynamicResourceScope,
    runtime::watcher::{self, Config, Event},
};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};
use tripod_kube_api::{footprint, kinds::find_by_kind};

use super::{
    ApiError, Client, RETRY_BACKOFF,
    backlog::{Backlog, Stage},
    budget::{Budget, key},
    transport::Transport,
};

/// Maximum number of updates buffered for the consumer.
const QUEUE_MAX: usize = 64;
/// Maximum delay before a watch that the API server keeps failing lists again.
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// A watch that fails after this long lists again at once.
const BACKOFF_RESET: Duration = Duration::from_secs(10);
/// Refused pods are listed again after this delay, plus this multiple of the last list's duration.
const RELIST_DELAY: Duration = Duration::from_secs(3);
const RELIST_FACTOR: u32 = 10;
/// A list can also be slow because of an outage.
const RELIST_DELAY_MAX: Duration = Duration::from_secs(120);

/// The annotation of a NetworkPolicy that is delivered without its rules.
pub(crate) const RULES_DROPPED: &str = "tripod.io/rules-dropped";
/// Such a policy also loses a longer selector, in JSON, and then isolates its whole namespace.
const SELECTOR_BYTES_MAX: usize = 4096;

/// A built-in kind that can be watched.
pub(crate) trait Object:
    Metadata<Ty = ObjectMeta> + DeserializeOwned + Send + Sync + 'static
{
}

impl<K: Metadata<Ty = ObjectMeta> + DeserializeOwned + Send + Sync + 'static> Object for K {}

/// An object without its managed fields. If it cannot be decoded, only its namespace, name, UID and
/// resource version.
pub(crate) type Decoded<K> = Result<Arc<K>, Box<ObjectMeta>>;

/// An update to a watched collection.
#[derive(Debug)]
pub(crate) enum Update<K> {
    /// The full list, which replaces all previous state.
    Listed(Vec<Decoded<K>>),
    /// An object was added or modified.
    Changed(Decoded<K>),
    /// The object with this namespace, name and UID was deleted.
    Deleted(Box<ObjectMeta>),
}

/// The stream of updates returned by [`Client::watch_objects`].
pub(crate) struct Watch<K>(mpsc::Receiver<Update<K>>);

impl<K> Watch<K> {
    /// Waits for the next update. Cancel safe.
    pub(crate) async fn next(&mut self) -> Update<K> {
        match self.0.recv().await {
            Some(update) => update,
            // The task of the watch only stops when the process exits.
            None => std::future::pending().await,
        }
    }
}

/// Selects the pods that are bound to a node.
pub(crate) fn pods_of_node(node: &str) -> Config {
    Config::default().fields(&format!("spec.nodeName={node}"))
}

impl Client {
    /// Lists the selected objects of all namespaces, and then watches them until the result is
    /// dropped.
    pub(crate) fn watch_objects<K: Object>(&self, config: Config) -> Watch<K> {
        let client = Transport::for_watch(&self.members, self.watch_query).into_client();
        let api = Api::all_with(client, &ApiResource::erase::<K>(&()));
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let reflector = Reflector::new(api, config);
        tokio::spawn(async move {
            tokio::select! {
                _ = deliver(reflector, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Watch(receiver)
    }
}

/// Decodes the events of a watch, until the consumer is gone.
async fn deliver<K: Object>(
    mut reflector: Reflector,
    sender: &mpsc::Sender<Update<K>>,
) -> Result<(), mpsc::error::SendError<Update<K>>> {
    let (mut listed, mut decoder) = (BTreeMap::new(), Decoder::default());
    let (mut relist_delay, mut relist_at) = (RELIST_DELAY, None);
    loop {
        let event = tokio::select! {
            event = reflector.next() => event,
            () = sleep_until(relist_at.unwrap_or_else(Instant::now)), if relist_at.is_some() => {
                reflector = Reflector::new(reflector.api, reflector.config);
                Event::Init
            }
        };
        let update = match event {
            Event::Init => {
                (listed, relist_at) = (BTreeMap::new(), None);
                decoder.backlog.start_list();
                continue;
            }
            Event::InitApply(object) => {
                listed.insert(key(&object.metadata), decoder.decode(object));
                while let Some(pod) = decoder.pop_excess() {
                    listed.remove(&key(&pod));
                }
                continue;
            }
            Event::InitDone => {
                decoder.budget.end_list(|key| listed.contains_key(key));
                decoder.backlog.end_list(|key| listed.contains_key(key));
                let delay = RELIST_DELAY + RELIST_FACTOR * reflector.started.elapsed();
                relist_delay = delay.min(RELIST_DELAY_MAX);
                Update::Listed(std::mem::take(&mut listed).into_values().collect())
            }
            Event::Apply(object) => Update::Changed(decoder.decode(object)),
            Event::Delete(object) => {
                decoder.budget.release(&object.metadata);
                decoder.backlog.release(&object.metadata);
                Update::Deleted(object.metadata)
            }
        };
        sender.send(update).await?;
        while let Some(pod) = decoder.pop_excess() {
            sender.send(Update::Deleted(pod)).await?;
        }
        if relist_at.is_none() && decoder.backlog.needs_list() {
            relist_at = Some(Instant::now() + relist_delay);
        }
    }
}

/// A watcher that is replaced after an error. By itself, it would retry a resource version that a
/// restored cluster never reaches.
struct Reflector {
    api: Api<Encoded>,
    config: Config,
    events: BoxStream<'static, watcher::Result<Event<Encoded>>>,
    started: Instant,
    backoff: Duration,
}

impl Reflector {
    fn new(api: Api<Encoded>, config: Config) -> Self {
        let events = watcher::watcher(api.clone(), config.clone()).boxed();
        Self { api, config, events, started: Instant::now(), backoff: Duration::ZERO }
    }

    async fn next(&mut self) -> Event<Encoded> {
        loop {
            let error = match self.events.next().await {
                Some(Ok(event)) => return event,
                Some(Err(error)) => error,
                None => unreachable!("the stream of a watcher is endless"),
            };
            let path = self.api.resource_url();
            tracing::debug!(%error, path, "failed to list or watch; listing again");
            let backoff = next_backoff(self.backoff, self.started.elapsed(), &error);
            sleep(backoff).await;
            *self = Self { backoff, ..Self::new(self.api.clone(), self.config.clone()) };
        }
    }
}

/// Returns the delay after a watcher that ran for `lifetime`.
fn next_backoff(previous: Duration, lifetime: Duration, error: &watcher::Error) -> Duration {
    use watcher::Error::{InitialListFailed, WatchStartFailed};
    match error {
        _ if lifetime >= BACKOFF_RESET => Duration::ZERO,
        // The transport paces its attempts to connect, and the end of an outage must be seen soon.
        InitialListFailed(kube::Error::Service(cause))
        | WatchStartFailed(kube::Error::Service(cause))
            if cause.is::<ApiError>() =>
        {
            RETRY_BACKOFF
        }
        _ => (previous * 2).clamp(RETRY_BACKOFF, BACKOFF_MAX),
    }
}

/// An object of any kind as JSON text. Unlike [`kube::core::DeserializeGuard`], it also tolerates
/// invalid metadata, such as a time that is out of range.
#[derive(Clone, Debug)]
struct Encoded {
    metadata: Box<ObjectMeta>,
    json: String,
    /// Has a meaning only for a pod.
    stage: Stage,
}

/// Decodes the objects of one watch, as far as they fit.
#[derive(Debug, Default)]
struct Decoder {
    budget: Budget,
    backlog: Backlog,
}

impl Decoder {
    fn decode<K: Object>(&mut self, Encoded { metadata, json, stage }: Encoded) -> Decoded<K> {
        let (kind, ObjectMeta { namespace, name, .. }) = (K::KIND, &*metadata);
        let schema = find_by_kind(K::API_VERSION, kind).and_then(|resource| resource.schema());
        let bytes = json.len() + footprint::structure_bytes(schema, json.as_bytes());
        let has_warned = self.backlog.has_refused();
        if kind == "Pod" && !self.backlog.admit(&metadata, stage, bytes) {
            if !has_warned {
                tracing::warn!(
                    namespace,
                    "too many pods wait for this node; postponing the others until these have a status"
                );
            }
            return Err(metadata);
        }
        if self.budget.admit(&metadata, bytes) {
            let error = match serde_json::from_str::<K>(&json) {
                Ok(object) => return Ok(Arc::new(object)),
                Err(error) => error,
            };
            tracing::warn!(%error, kind, namespace, name, "failed to decode object; skipping");
        } else {
            tracing::warn!(
                kind,
                namespace,
                name,
                bytes,
                "object exceeds the memory budget for large objects; skipping it until it changes"
            );
        }
        if kind == "NetworkPolicy" {
            self.budget.release(&metadata);
            return without_rules(&metadata, &json).map(Arc::new).map_err(|_| metadata);
        }
        self.backlog.skip(&metadata);
        Err(metadata)
    }

    fn pop_excess(&mut self) -> Option<Box<ObjectMeta>> {
        self.backlog.pop_excess().inspect(|pod| self.budget.release(pod))
    }
}

/// Returns a small NetworkPolicy that isolates at least the pods that `policy` does, and allows nothing.
fn without_rules<K: Object>(metadata: &ObjectMeta, policy: &str) -> serde_json::Result<K> {
    let spec = serde_json::from_str::<Value>(policy)?["spec"].take();
    let selector =
        Some(&spec["podSelector"]).filter(|it| it.to_string().len() <= SELECTOR_BYTES_MAX);
    let spec = json!({ "podSelector": selector, "policyTypes": spec["policyTypes"] });
    let mut policy = json!({ "metadata": metadata, "spec": spec });
    policy["metadata"]["annotations"] = json!({ RULES_DROPPED: "" });
    serde_json::from_str(&policy.to_string())
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            // Often the larger part of an object, and of no use to a node.
            metadata.remove("managedFields");
        }
        let field = |name: &str| object["metadata"][name].as_str().map(str::to_owned);
        let metadata = Box::new(ObjectMeta {
            namespace: field("namespace"),
            name: field("name"),
            uid: field("uid"),
            resource_version: field("resourceVersion"),
            ..ObjectMeta::default()
        });
        Ok(Self { metadata, json: object.to_string(), stage: Stage::of(&object) })
    }
}

impl Resource for Encoded {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::{core::v1::Pod, networking::v1::NetworkPolicy};

    use super::*;

    fn resident_bytes() -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
    }

    #[test]
    fn pods_with_long_lists_of_empty_items_take_bounded_memory() {
        let pod = |name: usize, sources: usize| {
            let volume =
                json!({ "name": "v", "projected": { "sources": vec![json!({}); sources] } });
            let metadata =
                json!({ "namespace": format!("n{}", name % 8), "name": name.to_string() });
            let pod =
                json!({ "metadata": metadata, "spec": { "containers": [], "volumes": [volume] } });
            serde_json::from_value::<Encoded>(pod).unwrap()
        };
        let (mut decoder, before) = (Decoder::default(), resident_bytes());
        // Without a budget, these take about 300 MiB.
        let pods: Vec<Decoded<Pod>> =
            (0..40).map(|name| decoder.decode(pod(name, 16_000))).collect();
        let growth = resident_bytes().saturating_sub(before);
        assert!(growth < 150 << 20, "grew by {} MiB", growth >> 20);
        assert!(pods[0].is_ok() && pods[39].is_err());
        assert!(decoder.decode::<Pod>(pod(40, 3)).is_ok());
    }

    #[test]
    fn network_policy_over_the_budget_still_isolates() {
        let decode = |label: String| {
            let spec = json!({
                "podSelector": { "matchLabels": { "app": label } },
                "policyTypes": ["Ingress"],
                "ingress": [{ "from": vec![json!({}); 200_000] }],
            });
            let policy = json!({ "metadata": { "namespace": "n", "name": "p" }, "spec": spec });
            let policy =
                Decoder::default().decode::<NetworkPolicy>(serde_json::from_value(policy).unwrap());
            serde_json::to_value(&*policy.unwrap()).unwrap()
        };
        let policy = decode("db".into());
        let selector = json!({ "matchLabels": { "app": "db" } });
        assert_eq!(policy["spec"], json!({ "podSelector": selector, "policyTypes": ["Ingress"] }));
        assert_eq!(policy["metadata"]["annotations"][RULES_DROPPED], "");
        assert_eq!(
            decode("a".repeat(SELECTOR_BYTES_MAX))["spec"],
            json!({ "policyTypes": ["Ingress"] })
        );
    }
}
