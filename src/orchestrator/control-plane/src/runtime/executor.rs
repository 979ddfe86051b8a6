//! Performs the writes of one plan.

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures::{FutureExt as _, future::join_all};
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tripod_kube_api::{
    kinds::Resource,
    meta::{object_mut, text},
    status::Status,
};
use tripod_storage::Revision;

use super::{router::panic_message, write::Write};
use crate::{
    object::Key,
    registry::{DeleteOutcome, Event, Preconditions, Registry},
    resources::pods,
};

/// Maximum JSON size of the objects being deleted or bound at once in a namespace. These writes
/// hold no object in the plan, but parse one while they run.
pub(super) const PARSE_BYTES_MAX: u32 = 4 << 20;

/// The result of a plan's writes.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The revision that the snapshot must reach to include all of them.
    pub(super) revision: Revision,
    /// The most informative error, if a write failed.
    pub(super) error: Option<Status>,
}

impl Outcome {
    fn add(&mut self, other: Self) {
        self.revision = self.revision.max(other.revision);
        if other.error.is_some() && !self.is_rejected() {
            self.error = other.error;
        }
    }

    /// Returns whether a write failed for another reason than a stale snapshot.
    pub(super) fn is_rejected(&self) -> bool {
        self.error.as_ref().is_some_and(|error| !error.is_conflict())
    }
}

/// What the writes of one plan need.
pub(super) struct Executor {
    /// Fenced by the term, with the controller's identity.
    pub(super) registry: Arc<Registry>,
    /// One permit per byte of [`PARSE_BYTES_MAX`].
    pub(super) parse_permits: Arc<Semaphore>,
    pub(super) events: mpsc::Sender<Event>,
}

impl Executor {
    /// Runs the writes concurrently, except that pods are created in batches of 1, 2, 4 and so on
    /// until one is rejected. Pods from one template tend to be rejected alike.
    ///
    /// Source: slow start in the Kubernetes ReplicaSet controller.
    pub(super) async fn run(&self, writes: Vec<Write>) -> Outcome {
        let is_new_pod =
            |write: &Write| matches!(write, Write::Create { resource, .. } if resource.is(pods()));
        let (new_pods, others): (Vec<_>, Vec<_>) = writes.into_iter().partition(is_new_pod);
        let slow_start = async {
            let (mut outcome, mut batch_size) = (Outcome::default(), 1);
            let mut remaining = new_pods.into_iter();
            while remaining.len() > 0 && !outcome.is_rejected() {
                outcome.add(self.run_batch(remaining.by_ref().take(batch_size).collect()).await);
                batch_size *= 2;
            }
            outcome
        };
        let (mut outcome, rest) = futures::join!(slow_start, self.run_batch(others));
        outcome.add(rest);
        outcome
    }

    async fn run_batch(&self, writes: Vec<Write>) -> Outcome {
        let (mut outcome, mut is_uncertain) = (Outcome::default(), false);
        let guarded = |write| AssertUnwindSafe(Box::pin(self.write(write))).catch_unwind();
        let futures: Vec<_> = writes.into_iter().map(guarded).collect();
        for result in join_all(futures).await {
            let result = result.unwrap_or_else(|payload| {
                is_uncertain = true;
                Err(Status::internal(format!("write panicked: {}", panic_message(&*payload))))
            });
            is_uncertain |= result.as_ref().is_err_and(|error| error.reason == "Timeout");
            outcome.add(match result {
                Ok(revision) => Outcome { revision, error: None },
                Err(error) => Outcome { revision: 0, error: Some(error) },
            });
        }
        if is_uncertain {
            // Such a write may still commit. The barrier is ordered after it.
            outcome.revision = outcome.revision.max(self.registry.write_barrier().await);
            self.registry.cache.request_progress();
        }
        outcome
    }

    /// Performs one write. Returns the revision that includes it.
    async fn write(&self, write: Write) -> Result<Revision, Status> {
        let registry = &self.registry;
        match write {
            Write::Create { resource, namespace, object } => {
                self.create(&resource, &namespace, object).await
            }
            Write::CreateCustom { namespace, object } => {
                let (api_version, kind) = (text(&object, "apiVersion"), text(&object, "kind"));
                let resource = registry.cache.catalog().find_by_kind(api_version, kind).cloned();
                let resource = resource.ok_or_else(|| {
                    Status::bad_request(format!(
                        "failed to create {kind}: {api_version} does not serve this kind; \
                         install its CustomResourceDefinition"
                    ))
                })?;
                self.create(&resource, &namespace, object).await
            }
            Write::Update { resource, subresource, object } => {
                let (namespace, name) =
                    (text(&object, "metadata.namespace"), text(&object, "metadata.name"));
                let replace = |_: &Value| Ok(object.clone());
                let updated =
                    registry.update(&resource, namespace, name, subresource, false, replace).await;
                ignore_not_found(updated.map(|object| revision_of(&object)))
            }
            Write::Delete { resource, key, uid, revision, options } => {
                let _permit = self.reserve(self.cached_size(&resource, &key)).await;
                let preconditions = Preconditions { uid: Some(uid), revision };
                let deleted = registry
                    .delete(&resource, &key.namespace, &key.name, &options, &preconditions, false)
                    .await
                    .map(
                        |(DeleteOutcome::Deleted(object) | DeleteOutcome::Terminating(object))| {
                            revision_of(&object)
                        },
                    );
                ignore_not_found(deleted)
            }
            Write::Bind { key, uid, node } => {
                let _permit = self.reserve(self.cached_size(pods(), &key)).await;
                let bound = registry.bind(&key.namespace, &key.name, &uid, &node).await;
                ignore_not_found(bound.map(|object| revision_of(&object)))
            }
            Write::BindGroup { namespace, pods: bindings } => {
                let keys = bindings.iter().map(|binding| Key::new(&namespace, &binding.name));
                let bytes = keys.map(|key| self.cached_size(pods(), &key)).sum();
                let _permit = self.reserve(bytes).await;
                registry.bind_group(&namespace, &bindings).await
            }
        }
    }

    async fn create(
        &self,
        resource: &Resource,
        namespace: &str,
        object: Value,
    ) -> Result<Revision, Status> {
        match self.registry.create(resource, namespace, object, false).await {
            Ok(object) => {
                if let Some(event) = Event::pod_created(&object).filter(|_| resource.is(pods())) {
                    // Events are best effort.
                    let _ = self.events.try_send(event);
                }
                Ok(revision_of(&object))
            }
            // Created concurrently. Treat it as a conflict until the snapshot catches up.
            Err(error) if error.reason == "AlreadyExists" => {
                Err(Status { reason: "Conflict", ..error })
            }
            // A webhook's denial does not say what it denied, but controllers need to know.
            Err(mut error) => {
                let details = object_mut(&mut error.details);
                details.insert("kind".to_owned(), resource.plural.as_str().into());
                details.insert("verb".to_owned(), "create".into());
                Err(error)
            }
        }
    }

    fn cached_size(&self, resource: &Resource, key: &Key) -> usize {
        let cached = self.registry.cache.object(resource, &key.namespace, &key.name);
        cached.map_or(0, |object| object.raw.len())
    }

    async fn reserve(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(PARSE_BYTES_MAX);
        // The semaphore is never closed.
        self.parse_permits.acquire_many(permits).await.ok()
    }
}

fn revision_of(object: &Value) -> Revision {
    text(object, "metadata.resourceVersion").parse().unwrap_or(0)
}

/// Treats `NotFound` as success.
fn ignore_not_found(outcome: Result<Revision, Status>) -> Result<Revision, Status> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(0),
        other => other,
    }
}
