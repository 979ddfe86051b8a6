//! A cluster in memory for tests: controllers take their turns one at a time, and every write is seen at once.
//!
//! The registry's rules by verb hold; there is no validation, no runtime and no time but what a test says.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    defaults,
    kinds::Resource,
    meta::{inner, set_condition, text},
};
use tripod_storage::{KeyValue, Revision};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::pods,
    runtime::controller::{Controller, Now, Plan, Write},
    settings::{Surroundings, letters, tests::Still},
    strategy,
    strategy::{Deleted, Deletion, Part},
};

/// Steps after which a cluster that finds no rest is a failure.
const STEPS_MAX: usize = 3_000;

/// A write that others made impossible meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overtaken;

/// See the module.
pub(crate) struct Memory {
    pub(crate) world: World,
    pub(crate) now: Now,
    controllers: Vec<Box<dyn Controller>>,
    waiting: BTreeSet<(usize, Key)>,
    timers: BTreeMap<(usize, Key), Duration>,
    revision: Revision,
    surroundings: Still,
}

impl Memory {
    pub(crate) fn new(controllers: Vec<Box<dyn Controller>>) -> Self {
        Self {
            world: World::new(0, Vec::new()),
            now: Now { seconds: 1_000, own: Duration::from_secs(1_000) },
            controllers,
            waiting: BTreeSet::new(),
            timers: BTreeMap::new(),
            revision: 0,
            surroundings: Still(AtomicU64::new(1)),
        }
    }

    /// Stores a new object; its key.
    pub(crate) fn create(
        &mut self,
        resource: &'static Resource,
        namespace: &str,
        mut object: Value,
    ) -> Key {
        if resource.is_namespaced {
            inner(&mut object, "metadata").insert("namespace".to_owned(), namespace.into());
        }
        defaults::fill(resource, &mut object);
        let status = object["status"].take();
        let surroundings: &dyn Surroundings = &self.surroundings;
        strategy::create(resource, &mut object, &surroundings.uid(), self.now.seconds);
        if !status.is_null() {
            object["status"] = status;
        }
        if text(&object, "metadata.name").is_empty() {
            let name = format!(
                "{}{}",
                text(&object, "metadata.generateName"),
                letters(self.surroundings.random(), 8)
            );
            object["metadata"]["name"] = name.into();
        }
        if resource.kind == "Job" {
            strategy::select_pods(&mut object);
        }
        let key = Key::new(namespace, text(&object, "metadata.name"));
        assert!(self.world.get(resource, &key).is_none(), "{key} is there already");
        self.put(resource, &key, Some(object));
        key
    }

    /// Replaces or removes an object, and tells the controllers.
    fn put(&mut self, resource: &'static Resource, key: &Key, value: Option<Value>) {
        self.revision += 1;
        let now = value.map(|mut value| {
            inner(&mut value, "metadata").remove("resourceVersion");
            let (value, mod_revision) = (value.to_string().into(), self.revision);
            let kv = KeyValue { value, mod_revision, ..KeyValue::default() };
            Arc::new(Object::read(resource, key, &kv, self.now.own).expect("it is an object"))
        });
        let before = self.world.get(resource, key).cloned();
        if before.is_none() && now.is_none() {
            return;
        }
        let change = Change { revision: self.revision, before, now };
        self.world.apply(&change);
        self.touch(&change);
    }

    fn touch(&mut self, change: &Change) {
        for (place, one) in self.controllers.iter().enumerate() {
            self.waiting
                .extend(one.touched(change, &self.world).into_iter().map(|key| (place, key)));
        }
    }

    /// Another leader begins: it looks at everything, and knows no timers.
    pub(crate) fn restart(&mut self) {
        (self.waiting, self.timers) = Default::default();
        let all: Vec<Arc<Object>> = self.world.everything().cloned().collect();
        for object in all {
            self.touch(&Change { revision: object.revision, before: None, now: Some(object) });
        }
    }

    /// Changes an object as its owner would.
    pub(crate) fn edit(
        &mut self,
        resource: &'static Resource,
        key: &Key,
        change: impl FnOnce(&mut Value),
    ) {
        let mut value = self.world.get(resource, key).expect("it is there").value();
        change(&mut value);
        self.write(Write::Update { resource, part: Part::Main, object: value })
            .expect("nobody is faster");
    }

    /// Makes one write of a controller.
    pub(crate) fn write(&mut self, write: Write) -> Result<(), Overtaken> {
        match write {
            Write::Create { resource, namespace, object } => {
                let name = text(&object, "metadata.name");
                if !name.is_empty()
                    && self.world.get(resource, &Key::new(&namespace, name)).is_some()
                {
                    return Err(Overtaken);
                }
                self.create(resource, &namespace, object);
            }
            Write::Update { resource, part, object } => {
                let key =
                    Key::new(text(&object, "metadata.namespace"), text(&object, "metadata.name"));
                let Some(known) = self.world.get(resource, &key).cloned() else { return Ok(()) };
                if text(&object, "metadata.resourceVersion") != known.revision.to_string() {
                    return Err(Overtaken);
                }
                let mut old = known.value();
                inner(&mut old, "metadata").remove("resourceVersion");
                let mut new = strategy::update(resource, &old, object, part);
                if part == Part::Main {
                    defaults::fill(resource, &mut new);
                }
                if strategy::is_finished(resource, &old, &new) {
                    self.put(resource, &key, None);
                } else if new != old {
                    self.put(resource, &key, Some(new));
                }
            }
            Write::Delete { resource, key, uid, how } => {
                let Some(known) = self.world.get(resource, &key).filter(|known| *known.uid == *uid)
                else {
                    return Ok(());
                };
                match strategy::delete(resource, &known.value(), &how, self.now.seconds) {
                    Deleted::Gone => self.put(resource, &key, None),
                    Deleted::Marked(new) => self.put(resource, &key, Some(new)),
                    Deleted::Already => {}
                }
            }
            Write::Bind { key, uid, node } => {
                let Some(known) = self.world.get(pods(), &key).filter(|known| *known.uid == *uid)
                else {
                    return Ok(());
                };
                assert!(known.pod().node.is_empty(), "{key} has a node already");
                let mut pod = known.value();
                strategy::bind(&mut pod, &node, self.now.seconds);
                self.put(pods(), &key, Some(pod));
            }
        }
        Ok(())
    }

    /// What a controller wants to do next, chosen by a number, and the controller's place; `None` if all are content.
    pub(crate) fn decide(&mut self, chance: usize) -> Option<(usize, Plan)> {
        let due: Vec<_> = self
            .timers
            .iter()
            .filter(|(_, at)| **at <= self.now.own)
            .map(|(job, _)| job.clone())
            .collect();
        for job in due {
            self.timers.remove(&job);
            self.waiting.insert(job);
        }
        let job = self.waiting.iter().nth(chance % self.waiting.len().max(1))?.clone();
        self.waiting.remove(&job);
        let plan = self.controllers[job.0].reconcile(&job.1, &self.world, self.now);
        if let Some(after) = plan.again {
            self.timers.insert(job.clone(), self.now.own + after);
        }
        if !plan.writes.is_empty() {
            // As the manager does: what was decided may have been a step, or have failed.
            self.waiting.insert(job.clone());
        }
        Some((job.0, plan))
    }

    /// Lets the controllers work until they are content.
    pub(crate) fn settle(&mut self) {
        let mut last = Vec::new();
        for _ in 0..STEPS_MAX {
            let Some((_, plan)) = self.decide(0) else { return };
            last.clone_from(&plan.writes);
            for write in plan.writes {
                // The controller looks again.
                let _ = self.write(write);
            }
        }
        panic!("the controllers find no rest: {last:?}");
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.now.own += time;
        self.now.seconds += i64::try_from(time.as_secs()).expect("a short time");
    }

    /// Does a node agent's work: a pod that runs and is ready, or not.
    pub(crate) fn set_ready(&mut self, key: &Key, is_ready: bool) {
        let mut pod = self.world.get(pods(), key).expect("the pod is there").value();
        pod["status"]["phase"] = "Running".into();
        let status = if is_ready { "True" } else { "False" };
        let moment = tripod_kube_api::time::format(self.now.seconds);
        set_condition(
            &mut pod,
            json!({ "type": "Ready", "status": status, "lastTransitionTime": moment }),
        );
        self.write(Write::Update { resource: pods(), part: Part::Status, object: pod })
            .expect("nobody is faster");
    }

    /// Ends a pod for good.
    pub(crate) fn end(&mut self, key: &Key, phase: &str) {
        let mut pod = self.world.get(pods(), key).expect("the pod is there").value();
        pod["status"]["phase"] = phase.into();
        self.write(Write::Update { resource: pods(), part: Part::Status, object: pod })
            .expect("nobody is faster");
    }

    /// Removes what is on its way out, as an agent does when the containers have ended.
    pub(crate) fn bury(&mut self, key: &Key) {
        let how = Deletion { grace_s: Some(0), propagation: Some("Background".to_owned()) };
        let uid = self.world.get(pods(), key).expect("the pod is there").uid.to_string();
        self.write(Write::Delete { resource: pods(), key: key.clone(), uid, how })
            .expect("nobody is faster");
    }

    pub(crate) fn pods(&self) -> Vec<Arc<Object>> {
        self.world.all(pods()).cloned().collect()
    }
}
