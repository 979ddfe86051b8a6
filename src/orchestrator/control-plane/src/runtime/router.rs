//! Delivers each change to the controllers that declared its kind, and contains their panics.

use std::{
    any::Any,
    collections::HashMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use tripod_kube_api::kinds::{Resource, ResourceId};

use super::{
    controller::Controller,
    watches::{Handler, Source, Watches},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
};

/// A panic while a controller handled a change.
#[derive(Debug)]
pub(crate) struct Panic {
    pub(crate) controller: usize,
    pub(crate) object: Arc<Object>,
    pub(crate) message: String,
    /// Whether it happened in `Controller::observe`, which may have left its state inconsistent.
    pub(crate) is_in_observer: bool,
}

/// The outcome of delivering changes.
#[derive(Debug, Default)]
pub(crate) struct Routed {
    /// The keys to enqueue, each with the position of its controller.
    pub(crate) keys: Vec<(usize, Key)>,
    pub(crate) panics: Vec<Panic>,
}

/// A controller and its declared inputs.
pub(crate) struct Registration {
    pub(crate) controller: Box<dyn Controller>,
    /// The panic message if the controller failed to declare them.
    pub(super) watches: Result<Watches, String>,
    /// Whether the controller receives changes. It does not until it is started.
    pub(super) is_running: bool,
}

impl Registration {
    /// Returns whether the controller keeps state that is derived from changes.
    pub(super) fn is_stateful(&self) -> bool {
        self.sources().iter().any(|source| matches!(source.handler, Handler::Observe))
    }

    fn sources(&self) -> &[Source] {
        self.watches.as_ref().map_or(&[], |watches| &watches.sources)
    }

    fn declares(&self, resource: &Resource) -> bool {
        self.sources().iter().any(|source| source.kind.is_none_or(|kind| kind.matches(resource)))
    }

    fn deliver(&mut self, index: usize, change: &Change, snapshot: &Snapshot, out: &mut Routed) {
        let Ok(watches) = &self.watches else { return };
        let is_update = change.old.is_some() && change.new.is_some();
        let resource = &change.object().resource;
        for Source { kind, predicate, handler } in &watches.sources {
            if kind.is_some_and(|kind| !kind.matches(resource)) {
                continue;
            }
            let keys = catch_panic(|| {
                if is_update && predicate.as_ref().is_some_and(|predicate| !predicate(change)) {
                    return Vec::new();
                }
                match handler {
                    Handler::Map(mapper) => mapper(change, snapshot),
                    Handler::Observe => self.controller.observe(change, snapshot),
                }
            });
            match keys {
                Ok(keys) => out.keys.extend(keys.into_iter().map(|key| (index, key))),
                Err(message) => out.panics.push(Panic {
                    controller: index,
                    object: Arc::clone(change.object()),
                    message,
                    is_in_observer: matches!(handler, Handler::Observe),
                }),
            }
        }
    }
}

/// A set of controllers, addressed by position.
pub(crate) struct Router {
    pub(crate) registrations: Vec<Registration>,
    /// The controllers that declare each resource seen so far.
    routes: HashMap<ResourceId, Vec<usize>>,
}

impl Router {
    pub(crate) fn new(controllers: Vec<Box<dyn Controller>>) -> Self {
        let register = |controller: Box<dyn Controller>| {
            let watches = catch_panic(|| controller.watches());
            Registration { controller, watches, is_running: false }
        };
        let registrations = controllers.into_iter().map(register).collect();
        Self { registrations, routes: HashMap::new() }
    }

    /// Builds the indexes of all controllers in `snapshot`.
    pub(crate) fn add_indexes(&self, snapshot: &mut Snapshot) {
        let declared = self.registrations.iter().flat_map(|registration| &registration.watches);
        for index in declared.flat_map(|watches| &watches.indexes) {
            snapshot.add_index(index);
        }
    }

    /// Resets a controller and delivers every existing object to it as a creation.
    ///
    /// # Errors
    /// Returns the panic message if the controller cannot be reset or has no valid watches.
    pub(crate) fn start(&mut self, index: usize, snapshot: &Snapshot) -> Result<Routed, String> {
        let registration = &mut self.registrations[index];
        let start_keys = &registration.watches.as_ref().map_err(String::clone)?.start_keys;
        let keys = start_keys.iter().map(|key| (index, key.clone())).collect();
        let mut routed = Routed { keys, panics: Vec::new() };
        catch_panic(|| registration.controller.reset())?;
        // Each of many objects can name the same many keys.
        let mut seen = std::collections::HashSet::new();
        for resource in snapshot.catalog().stored() {
            if !registration.declares(resource) {
                continue;
            }
            for object in snapshot.all(resource) {
                let new = Some(Arc::clone(object));
                let change = Change { revision: object.revision, old: None, new };
                let earlier = routed.keys.len();
                registration.deliver(index, &change, snapshot, &mut routed);
                let mut keys = routed.keys.split_off(earlier);
                keys.retain(|(_, key)| seen.insert(key.clone()));
                routed.keys.append(&mut keys);
            }
        }
        registration.is_running = true;
        Ok(routed)
    }

    /// Delivers a change that `snapshot` already includes.
    pub(crate) fn route(&mut self, change: &Change, snapshot: &Snapshot) -> Routed {
        let resource = &change.object().resource;
        let route = self.routes.entry(resource.id).or_insert_with(|| {
            let indexes = 0..self.registrations.len();
            indexes.filter(|index| self.registrations[*index].declares(resource)).collect()
        });
        let mut routed = Routed::default();
        for index in route.iter().copied() {
            let registration = &mut self.registrations[index];
            if registration.is_running {
                registration.deliver(index, change, snapshot, &mut routed);
            }
        }
        routed
    }

    /// Returns the keys of a controller's periodic resync.
    pub(super) fn resync_keys(&self, index: usize, snapshot: &Snapshot) -> Vec<Key> {
        let Ok(watches) = &self.registrations[index].watches else { return Vec::new() };
        let objects = self.primary(index, snapshot).into_iter().flat_map(|kind| snapshot.all(kind));
        objects.map(|object| &object.key).chain(&watches.start_keys).cloned().collect()
    }

    /// Returns the resource of a controller's primary kind, if it has one that is installed.
    pub(super) fn primary<'a>(&self, index: usize, snapshot: &'a Snapshot) -> Option<&'a Resource> {
        let primary = self.registrations[index].watches.as_ref().ok()?.primary?;
        snapshot.catalog().find_group_kind(primary.group, primary.kind)
    }
}

/// Calls into a controller. Returns the message if it panics.
pub(super) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|payload| panic_message(&*payload))
}

pub(super) fn panic_message(payload: &(dyn Any + Send)) -> String {
    let literal = payload.downcast_ref::<&str>().copied();
    let text = literal.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("unknown cause").to_owned()
}
