//! An in-memory cluster for tests. Reconciles run one at a time, and writes are visible
//! immediately.
//!
//! The create, update and delete strategies apply. There is no validation and no runtime, and time
//! advances only when the test advances it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    defaults,
    kinds::Resource,
    meta::{child_object_mut, set_condition, text},
};
use tripod_storage::{KeyValue, Revision};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::pods,
    runtime::{
        controller::{Controller, Now, Plan, PodBinding, Write},
        router::{Routed, Router},
    },
    settings::{Environment, name_suffix, tests::FakeEnvironment},
    strategy,
    strategy::{DeleteAction, DeleteOptions, Subresource},
};

/// Maximum number of reconciles before the cluster is considered not to converge.
const STEPS_MAX: usize = 3_000;

/// A write conflicted with a concurrent change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conflict;

/// A deterministic harness that runs controllers against a snapshot.
pub(crate) struct TestCluster {
    pub(crate) snapshot: Snapshot,
    pub(crate) now: Now,
    router: Router,
    reconciles: u64,
    queue: BTreeSet<(usize, Key)>,
    timers: BTreeMap<(usize, Key), Duration>,
    revision: Revision,
    env: FakeEnvironment,
}

impl TestCluster {
    pub(crate) fn new(controllers: Vec<Box<dyn Controller>>) -> Self {
        let mut cluster = Self {
            snapshot: Snapshot::new(0, Vec::new()),
            now: Now { seconds: 1_000, monotonic: Duration::from_secs(1_000) },
            router: Router::new(controllers),
            reconciles: 0,
            queue: BTreeSet::new(),
            timers: BTreeMap::new(),
            revision: 0,
            env: FakeEnvironment(AtomicU64::new(1)),
        };
        cluster.router.add_indexes(&mut cluster.snapshot);
        cluster.restart();
        cluster
    }

    /// Restarts the sequence from which UIDs and generated names are taken.
    pub(crate) fn reseed(&mut self, seed: u64) {
        self.env = FakeEnvironment(AtomicU64::new(seed));
    }

    /// Stores a new object and returns its key.
    pub(crate) fn create(
        &mut self,
        resource: &Resource,
        namespace: &str,
        mut object: Value,
    ) -> Key {
        if resource.is_namespaced {
            child_object_mut(&mut object, "metadata")
                .insert("namespace".to_owned(), namespace.into());
        }
        defaults::apply_defaults(resource, &mut object);
        let status = object["status"].take();
        let env: &dyn Environment = &self.env;
        if text(&object, "metadata.name").is_empty() {
            let name = format!(
                "{}{}",
                text(&object, "metadata.generateName"),
                name_suffix(self.env.random(), 8)
            );
            object["metadata"]["name"] = name.into();
        }
        strategy::create(resource, &mut object, &env.uid(), self.now.seconds);
        if !status.is_null() {
            object["status"] = status;
        }
        let key = Key::new(namespace, text(&object, "metadata.name"));
        assert!(self.snapshot.get(resource, &key).is_none(), "{key} already exists");
        self.put(resource, &key, Some(object));
        key
    }

    /// Replaces or removes an object and notifies the controllers.
    fn put(&mut self, resource: &Resource, key: &Key, value: Option<Value>) {
        self.revision += 1;
        let new = value.map(|mut value| {
            child_object_mut(&mut value, "metadata").remove("resourceVersion");
            let (value, mod_revision) = (value.to_string().into(), self.revision);
            let kv = KeyValue { value, mod_revision, ..KeyValue::default() };
            Arc::new(Object::decode(resource, key, &kv, self.now.monotonic).expect("valid object"))
        });
        let old = self.snapshot.get(resource, key).cloned();
        if old.is_none() && new.is_none() {
            return;
        }
        let change = Change { revision: self.revision, old, new };
        self.snapshot.apply(&change);
        let routed = self.router.route(&change, &self.snapshot);
        self.enqueue(routed);
    }

    fn enqueue(&mut self, routed: Routed) {
        assert!(routed.panics.is_empty(), "{:?}", routed.panics);
        self.queue.extend(routed.keys);
    }

    /// Simulates a leader change: clears all timers, resets the controllers and replays every
    /// object.
    pub(crate) fn restart(&mut self) {
        (self.queue, self.timers) = Default::default();
        for index in 0..self.router.registrations.len() {
            let routed = self.router.start(index, &self.snapshot).expect("the controller starts");
            self.enqueue(routed);
        }
    }

    /// Returns the number of reconciles plus the number of objects read from the snapshot so far,
    /// including the test's own reads.
    pub(crate) fn work(&self) -> u64 {
        self.reconciles + self.snapshot.reads()
    }

    /// Binds all pods at one revision, or none of them.
    fn bind_group(&mut self, namespace: &str, bindings: Vec<PodBinding>) -> Result<(), Conflict> {
        let is_bindable = |binding: &PodBinding| {
            self.snapshot.get(pods(), &Key::new(namespace, &binding.name)).is_some_and(|pod| {
                *pod.uid == *binding.uid && pod.pod().node.is_empty() && !pod.is_terminating
            })
        };
        if !bindings.iter().all(is_bindable) {
            return Err(Conflict);
        }
        let before = self.revision;
        for PodBinding { name, uid, node } in bindings {
            self.revision = before;
            self.write(Write::Bind { key: Key::new(namespace, &name), uid, node })?;
        }
        Ok(())
    }

    /// Edits an object as a user would.
    pub(crate) fn edit(&mut self, resource: &Resource, key: &Key, change: impl FnOnce(&mut Value)) {
        let mut value = self.snapshot.get(resource, key).expect("object exists").value();
        change(&mut value);
        self.write(Write::Update {
            resource: resource.clone(),
            subresource: Subresource::Main,
            object: value,
        })
        .expect("no concurrent writes");
    }

    /// Performs a controller write.
    pub(crate) fn write(&mut self, write: Write) -> Result<(), Conflict> {
        match write {
            Write::Create { ref resource, namespace, object } => {
                let name = text(&object, "metadata.name");
                if !name.is_empty()
                    && self.snapshot.get(resource, &Key::new(&namespace, name)).is_some()
                {
                    return Err(Conflict);
                }
                self.create(resource, &namespace, object);
            }
            Write::CreateCustom { namespace, object } => {
                let (api_version, kind) = (text(&object, "apiVersion"), text(&object, "kind"));
                let resource = self.snapshot.catalog().find_by_kind(api_version, kind);
                let resource = resource.expect("the kind is served").clone();
                self.write(Write::Create { resource, namespace, object })?;
            }
            Write::BindGroup { namespace, pods } => self.bind_group(&namespace, pods)?,
            Write::Update { ref resource, subresource, object } => {
                let key =
                    Key::new(text(&object, "metadata.namespace"), text(&object, "metadata.name"));
                let Some(existing) = self.snapshot.get(resource, &key).cloned() else {
                    return Ok(());
                };
                if text(&object, "metadata.resourceVersion") != existing.revision.to_string() {
                    return Err(Conflict);
                }
                let mut old = existing.value();
                child_object_mut(&mut old, "metadata").remove("resourceVersion");
                let mut new = strategy::update(resource, &old, object, subresource);
                if subresource == Subresource::Main {
                    defaults::apply_defaults(resource, &mut new);
                }
                if strategy::should_delete_after_update(resource, &old, &new) {
                    self.put(resource, &key, None);
                } else if new != old {
                    self.put(resource, &key, Some(new));
                }
            }
            Write::Delete { ref resource, key, uid, revision, options } => {
                let Some(existing) =
                    self.snapshot.get(resource, &key).filter(|existing| *existing.uid == *uid)
                else {
                    return Ok(());
                };
                if revision.is_some_and(|revision| revision != existing.revision) {
                    return Err(Conflict);
                }
                match strategy::delete(resource, &existing.value(), &options, self.now.seconds) {
                    DeleteAction::Remove => self.put(resource, &key, None),
                    DeleteAction::MarkTerminating(new) => self.put(resource, &key, Some(new)),
                    DeleteAction::Unchanged => {}
                }
            }
            Write::Bind { key, uid, node } => {
                let Some(existing) =
                    self.snapshot.get(pods(), &key).filter(|existing| *existing.uid == *uid)
                else {
                    return Ok(());
                };
                assert!(existing.pod().node.is_empty(), "{key} is already bound");
                let mut pod = existing.value();
                strategy::bind(&mut pod, &node, self.now.seconds);
                self.put(pods(), &key, Some(pod));
            }
        }
        Ok(())
    }

    /// Reconciles the queued item selected by `choice`. Returns the controller index and plan, or
    /// `None` if the queue is empty.
    pub(crate) fn reconcile_next(&mut self, choice: usize) -> Option<(usize, Plan)> {
        let due: Vec<_> = self
            .timers
            .iter()
            .filter(|(_, deadline)| **deadline <= self.now.monotonic)
            .map(|(item, _)| item.clone())
            .collect();
        for item in due {
            self.timers.remove(&item);
            self.queue.insert(item);
        }
        let item = self.queue.iter().nth(choice % self.queue.len().max(1))?.clone();
        self.queue.remove(&item);
        self.timers.remove(&item);
        self.reconciles += 1;
        let controller = &mut self.router.registrations[item.0].controller;
        let plan = controller.reconcile(&item.1, &self.snapshot, self.now);
        self.queue.extend(plan.enqueued.iter().map(|key| (item.0, key.clone())));
        if let Some(delay) = plan.requeue_delay {
            self.timers.insert(item.clone(), self.now.monotonic.saturating_add(delay));
        }
        if !plan.writes.is_empty() {
            // Requeue like the manager does, since the plan may be an intermediate step or may
            // fail.
            self.queue.insert(item.clone());
        }
        Some((item.0, plan))
    }

    /// Runs the controllers until the queue is empty.
    pub(crate) fn run_until_idle(&mut self) {
        let mut last = Vec::new();
        for _ in 0..STEPS_MAX {
            let Some((_, plan)) = self.reconcile_next(0) else { return };
            last.clone_from(&plan.writes);
            for write in plan.writes {
                // The item is already requeued, so conflicts are retried.
                let _ = self.write(write);
            }
        }
        panic!("controllers did not converge: {last:?}");
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        self.now.monotonic += time;
        self.now.seconds += i64::try_from(time.as_secs()).expect("duration fits in i64");
    }

    /// Marks a pod as running with the given readiness, as its agent would.
    pub(crate) fn set_ready(&mut self, key: &Key, is_ready: bool) {
        let mut pod = self.snapshot.get(pods(), key).expect("pod exists").value();
        pod["status"]["phase"] = "Running".into();
        let status = if is_ready { "True" } else { "False" };
        let timestamp = tripod_kube_api::time::format(self.now.seconds);
        set_condition(
            &mut pod,
            json!({ "type": "Ready", "status": status, "lastTransitionTime": timestamp }),
        );
        self.write(Write::Update {
            resource: pods().clone(),
            subresource: Subresource::Status,
            object: pod,
        })
        .expect("no concurrent writes");
    }

    /// Moves a pod to a terminal phase.
    pub(crate) fn finish_pod(&mut self, key: &Key, phase: &str) {
        let mut pod = self.snapshot.get(pods(), key).expect("pod exists").value();
        pod["status"]["phase"] = phase.into();
        self.write(Write::Update {
            resource: pods().clone(),
            subresource: Subresource::Status,
            object: pod,
        })
        .expect("no concurrent writes");
    }

    /// Deletes a pod with no grace period, as an agent does after the containers have stopped.
    pub(crate) fn force_delete_pod(&mut self, key: &Key) {
        let options =
            DeleteOptions { grace_s: Some(0), propagation: Some("Background".to_owned()) };
        let pod = self.snapshot.get(pods(), key).expect("pod exists");
        self.write(Write::delete_with(pod, options)).expect("no concurrent writes");
    }

    pub(crate) fn pods(&self) -> Vec<Arc<Object>> {
        self.snapshot.all(pods()).cloned().collect()
    }
}
