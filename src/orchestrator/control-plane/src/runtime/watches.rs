//! Declares which changes a controller receives and which indexes it needs.

use std::time::Duration;

use crate::{
    cache::{Change, index::Index, snapshot::Snapshot},
    object::{
        Key,
        typed::{GroupKind, Kind},
    },
};

type Mapper = Box<dyn Fn(&Change, &Snapshot) -> Vec<Key>>;
type Predicate = Box<dyn Fn(&Change) -> bool>;

/// What a change is turned into.
pub(super) enum Handler {
    /// The keys that a function returns.
    Map(Mapper),
    /// A call of `Controller::observe`.
    Observe,
}

/// One declared watch.
pub(super) struct Source {
    /// `None` for all resources.
    pub(super) kind: Option<GroupKind>,
    pub(super) predicate: Option<Predicate>,
    pub(super) handler: Handler,
}

/// The inputs of a controller. A change reaches only the controllers that declare its kind.
///
/// When a controller starts, every existing object of a declared kind is delivered as a creation.
#[derive(Default)]
#[must_use]
pub struct Watches {
    pub(super) primary: Option<GroupKind>,
    pub(super) sources: Vec<Source>,
    pub(super) indexes: Vec<&'static Index>,
    pub(super) start_keys: Vec<Key>,
    pub(super) resync_period: Option<Duration>,
}

impl std::fmt::Debug for Watches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watches").field("primary", &self.primary).finish_non_exhaustive()
    }
}

impl Watches {
    /// Starts a declaration without a primary kind, for a controller whose keys are not objects.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a declaration whose keys are the objects of kind `K`. Each change enqueues its own
    /// object.
    pub fn of<K: Kind>() -> Self {
        let watches = Self { primary: Some(GroupKind::of::<K>()), ..Self::default() };
        watches.watches::<K>(|change, _| vec![change.object().key.clone()])
    }

    /// Enqueues the old and new controller of a changed `K`, if that is of the primary kind.
    ///
    /// # Panics
    /// Panics if the declaration did not start with [`Watches::of`].
    pub fn owns<K: Kind>(self) -> Self {
        let primary = self.primary.expect("Watches::owns needs the primary kind of Watches::of");
        self.watches::<K>(move |change, snapshot| controller_keys(primary, change, snapshot))
    }

    /// Enqueues the keys that `mapper` returns for a changed `K`. Their objects need not exist.
    pub fn watches<K: Kind>(
        self,
        mapper: impl Fn(&Change, &Snapshot) -> Vec<Key> + 'static,
    ) -> Self {
        self.source(Some(GroupKind::of::<K>()), Handler::Map(Box::new(mapper)))
    }

    /// Like [`Watches::watches`], for all resources, including custom ones.
    pub fn watches_all(self, mapper: impl Fn(&Change, &Snapshot) -> Vec<Key> + 'static) -> Self {
        self.source(None, Handler::Map(Box::new(mapper)))
    }

    /// Passes each change of a `K` to [`Controller::observe`](super::controller::Controller::observe).
    pub fn observes<K: Kind>(self) -> Self {
        self.source(Some(GroupKind::of::<K>()), Handler::Observe)
    }

    /// Like [`Watches::observes`], for all resources, including custom ones.
    pub fn observes_all(self) -> Self {
        self.source(None, Handler::Observe)
    }

    fn source(mut self, kind: Option<GroupKind>, handler: Handler) -> Self {
        self.sources.push(Source { kind, predicate: None, handler });
        self
    }

    /// Limits the preceding watch to updates that satisfy `predicate`. Creations and deletions
    /// always pass.
    ///
    /// # Panics
    /// Panics if no watch precedes it.
    pub fn when(mut self, predicate: impl Fn(&Change) -> bool + 'static) -> Self {
        let source = self.sources.last_mut().expect("Watches::when follows a watch");
        source.predicate = Some(Box::new(predicate));
        self
    }

    /// Maintains `index` in the snapshot. Controllers may share an index.
    pub fn index(mut self, index: &'static Index) -> Self {
        self.indexes.push(index);
        self
    }

    /// Enqueues `key` whenever the controller starts, even in an empty cluster.
    pub fn on_start(mut self, key: Key) -> Self {
        self.start_keys.push(key);
        self
    }

    /// Enqueues all objects of the primary kind and the start keys once per `period`, which is
    /// kept between a second and a day.
    pub fn resync(mut self, period: Duration) -> Self {
        let day = Duration::from_secs(24 * 3600);
        self.resync_period = Some(period.clamp(Duration::from_secs(1), day));
        self
    }
}

/// Returns the keys of the old and new controller of an object, if they are of kind `primary`.
fn controller_keys(primary: GroupKind, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let mut keys: Vec<Key> = Vec::new();
    for object in change.states() {
        let Some(owner) = object.controller() else { continue };
        if *owner.kind != *primary.kind
            || *owner.group != *primary.group
            || keys.iter().any(|key| *key.name == *owner.name)
        {
            continue;
        }
        let resource = snapshot.catalog().find_group_kind(primary.group, primary.kind);
        let is_namespaced = resource.is_none_or(|resource| resource.is_namespaced);
        keys.push(Key::new(if is_namespaced { &object.key.namespace } else { "" }, &owner.name));
    }
    keys
}
