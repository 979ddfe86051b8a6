//! The cache of a member: every object as it is now, and the latest changes of each kind.
//!
//! One task feeds it with what the store has applied; API threads, controllers and informers read it. Invariants:
//! - whoever reads changes from a revision on misses none: what is no longer held is refused ([`TooOld`]);
//! - an object is decoded once for all its readers;
//! - a reader that does not read costs nothing: it has a revision, no queue.

pub mod snapshot;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::RwLock;
use tokio::sync::watch;
use tripod_kube_api::kinds::{RESOURCES, Resource};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, EventKind},
};

use crate::{
    object::{Key, Object},
    store::{Followed, ROOT},
};

/// Changes of one kind that are held for watchers.
const CHANGES_MAX: usize = 4096;
/// Bytes of objects that they may keep alive.
const CHANGE_BYTES_MAX: usize = 8 << 20;
/// Changes of all kinds held for the controllers of this member.
const LOG_MAX: usize = 65_536;
/// Bytes of objects that these may keep alive: who falls behind by more takes the state as it is.
const LOG_BYTES_MAX: usize = 64 << 20;

/// One object that came, changed or went.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of it.
    pub revision: Revision,
    /// As it was before; `None` if it was not there.
    pub before: Option<Arc<Object>>,
    /// As it is since; `None` if it is gone.
    pub now: Option<Arc<Object>>,
}

impl Change {
    /// The object, or what it was last.
    ///
    /// # Panics
    /// Never: there is no change of nothing.
    #[must_use]
    pub fn object(&self) -> &Arc<Object> {
        self.now.as_ref().or(self.before.as_ref()).expect("a change is of an object")
    }

    /// Bytes that it keeps alive.
    fn bytes(&self) -> usize {
        [&self.before, &self.now].into_iter().flatten().map(|object| object.raw.len()).sum()
    }
}

/// The changes asked for are no longer held: read the present state and go on from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {wanted} ({oldest})")]
pub struct TooOld {
    /// The revision asked for.
    pub wanted: Revision,
    /// The oldest one that changes are known from.
    pub oldest: Revision,
}

/// All objects of one kind.
#[derive(Debug)]
struct Shelf {
    objects: BTreeMap<Key, Arc<Object>>,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Every change after this revision is in `changes`.
    floor: Revision,
}

/// See the module.
#[derive(Debug)]
pub struct Hub {
    shelves: Vec<RwLock<Shelf>>,
    /// One for each shelf: the revision of its last change.
    told: Vec<watch::Sender<Revision>>,
    /// The latest changes of all kinds, each with its number.
    log: RwLock<Log>,
    revision: watch::Sender<Revision>,
}

#[derive(Debug, Default)]
struct Log {
    first: u64,
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// Counts listings: who sees another number must begin anew.
    epoch: u64,
}

/// What a reader of all changes sees next.
#[derive(Debug)]
pub(crate) enum News {
    /// Changes in order.
    Changes(Vec<Arc<Change>>),
    /// Too much happened: take the state as it is.
    Restart,
}

impl Default for Hub {
    fn default() -> Self {
        let shelf = || Shelf {
            objects: BTreeMap::new(),
            changes: VecDeque::new(),
            bytes: 0,
            floor: Revision::MAX,
        };
        Self {
            shelves: RESOURCES.iter().map(|_| RwLock::new(shelf())).collect(),
            told: RESOURCES.iter().map(|_| watch::Sender::new(0)).collect(),
            log: RwLock::default(),
            revision: watch::Sender::new(0),
        }
    }
}

/// The place of a resource's shelf; resources that share a folder share it.
#[must_use]
pub fn place_of(resource: &Resource) -> usize {
    let same = |one: &Resource| one.folder == resource.folder && one.is_stored();
    RESOURCES.iter().position(same).unwrap_or(0)
}

/// The resource and place of a stored key.
fn resource_of(key: &str) -> Option<(&'static Resource, usize, Key)> {
    let rest = key.strip_prefix(ROOT)?;
    let (place, below) = RESOURCES.iter().enumerate().find_map(|(place, one)| {
        let below = rest.strip_prefix(one.folder)?.strip_prefix('/')?;
        one.is_stored().then_some((place, below))
    })?;
    let resource = &RESOURCES[place];
    let key = match below.split_once('/') {
        Some((namespace, name)) if resource.is_namespaced => Key::new(namespace, name),
        None if !resource.is_namespaced => Key::new("", below),
        _ => return None,
    };
    Some((resource, place, key))
}

impl Hub {
    /// Takes in what the store has applied. `at` is this member's own time.
    pub fn take(&self, followed: Followed, at: Duration) {
        match followed {
            Followed::Listing { revision, kvs } => self.list_anew(revision, &kvs, at),
            Followed::Events(events) => {
                let (mut revision, mut touched) = (self.revision(), BTreeMap::new());
                for event in &events {
                    revision = revision.max(event.kv.mod_revision);
                    touched.extend(self.change(event, at));
                }
                // Only now: changes of one revision are seen together.
                self.revision.send_replace(revision);
                for (place, revision) in touched {
                    self.told[place].send_replace(revision);
                }
            }
        }
    }

    fn list_anew(&self, revision: Revision, kvs: &[KeyValue], at: Duration) {
        let mut objects: Vec<BTreeMap<Key, Arc<Object>>> =
            RESOURCES.iter().map(|_| BTreeMap::new()).collect();
        for kv in kvs {
            if let Some((place, key, object)) = decode(kv, at) {
                objects[place].insert(key, Arc::new(object));
            }
        }
        for ((shelf, objects), told) in self.shelves.iter().zip(objects).zip(&self.told) {
            let mut shelf = shelf.write();
            *shelf = Shelf { objects, changes: VecDeque::new(), bytes: 0, floor: revision };
            drop(shelf);
            told.send_replace(revision);
        }
        {
            let mut log = self.log.write();
            log.first += u64::try_from(log.changes.len()).unwrap_or(0);
            log.changes.clear();
            log.bytes = 0;
            log.epoch += 1;
        }
        self.revision.send_replace(revision);
    }

    /// Takes in one change; the place of its shelf and its revision, if it is one of an object.
    fn change(&self, event: &Event, at: Duration) -> Option<(usize, Revision)> {
        let text = std::str::from_utf8(&event.kv.key).ok()?;
        let (_, place, key) = resource_of(text)?;
        let revision = event.kv.mod_revision;
        let now = match event.kind {
            EventKind::Delete => None,
            EventKind::Put => decode(&event.kv, at).map(|(_, _, object)| Arc::new(object)),
        };
        let mut shelf = self.shelves[place].write();
        let before = match &now {
            Some(now) => shelf.objects.insert(key, Arc::clone(now)),
            None => shelf.objects.remove(&key),
        };
        if before.is_none() && now.is_none() {
            return None;
        }
        let change = Arc::new(Change { revision, before, now });
        shelf.bytes += change.bytes();
        shelf.changes.push_back(Arc::clone(&change));
        while shelf.changes.len() > CHANGES_MAX
            || shelf.bytes > CHANGE_BYTES_MAX && shelf.changes.len() > 1
        {
            let Some(gone) = shelf.changes.pop_front() else { break };
            shelf.bytes -= gone.bytes();
            shelf.floor = gone.revision;
        }
        drop(shelf);
        {
            let mut log = self.log.write();
            log.bytes += change.bytes();
            log.changes.push_back(change);
            while log.changes.len() > LOG_MAX || log.bytes > LOG_BYTES_MAX {
                let Some(gone) = log.changes.pop_front() else { break };
                log.bytes -= gone.bytes();
                log.first += 1;
            }
        }
        Some((place, revision))
    }

    /// Every change up to this revision is in it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until every change up to a revision is in it.
    pub async fn reach(&self, revision: Revision) {
        let mut known = self.revision.subscribe();
        // It never closes before the hub goes.
        let _ = known.wait_for(|known| *known >= revision).await;
    }

    /// Follows the revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// The revision of the last change of any of these kinds.
    #[must_use]
    pub fn latest_of(&self, resources: &[&Resource]) -> Revision {
        resources.iter().map(|one| *self.told[place_of(one)].borrow()).max().unwrap_or(0)
    }

    /// One object as it is now.
    #[must_use]
    pub fn object(&self, resource: &Resource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let shelf = self.shelves[place_of(resource)].read();
        shelf.objects.get(&Key::new(namespace, name)).cloned()
    }

    /// All objects of a kind, of one namespace if one is given.
    #[must_use]
    pub fn objects(&self, resource: &Resource, namespace: &str) -> Vec<Arc<Object>> {
        let shelf = self.shelves[place_of(resource)].read();
        if namespace.is_empty() {
            return shelf.objects.values().cloned().collect();
        }
        let from = shelf.objects.range(Key::new(namespace, "")..);
        from.take_while(|(key, _)| &*key.namespace == namespace)
            .map(|(_, object)| Arc::clone(object))
            .collect()
    }

    /// Everything that is there, and from where to read on.
    pub(crate) fn snapshot(&self) -> (Cursor, Revision, Vec<Arc<Object>>) {
        // First: what comes in meanwhile is read again as news, which does no harm.
        let cursor = {
            let log = self.log.read();
            let length = u64::try_from(log.changes.len()).unwrap_or(0);
            Cursor { next: log.first + length, epoch: log.epoch }
        };
        let all = self
            .shelves
            .iter()
            .flat_map(|shelf| shelf.read().objects.values().cloned().collect::<Vec<_>>());
        (cursor, self.revision(), all.collect())
    }

    /// What happened since.
    pub(crate) fn news(&self, cursor: &mut Cursor) -> News {
        let log = self.log.read();
        if log.epoch != cursor.epoch || cursor.next < log.first {
            return News::Restart;
        }
        let skipped = usize::try_from(cursor.next - log.first).unwrap_or(usize::MAX);
        let changes: Vec<_> =
            log.changes.range(skipped.min(log.changes.len())..).cloned().collect();
        cursor.next += u64::try_from(changes.len()).unwrap_or(0);
        News::Changes(changes)
    }

    /// Follows the changes of a kind after a revision.
    #[must_use]
    pub fn watch(self: &Arc<Self>, resource: &Resource, after: Revision) -> Watch {
        let place = place_of(resource);
        let mut told = self.told[place].subscribe();
        told.mark_changed();
        Watch { hub: Arc::clone(self), place, after, told }
    }
}

/// Where a reader of all changes is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    next: u64,
    epoch: u64,
}

fn decode(kv: &KeyValue, at: Duration) -> Option<(usize, Key, Object)> {
    let text = std::str::from_utf8(&kv.key).ok()?;
    let (resource, place, key) = resource_of(text)?;
    let object = Object::read(resource, &key, kv, at);
    if object.is_none() {
        tracing::warn!(key = text, "what is stored there is no object; it is left alone");
    }
    Some((place, key, object?))
}

/// A reader of one kind's changes.
#[derive(Debug)]
pub struct Watch {
    hub: Arc<Hub>,
    place: usize,
    after: Revision,
    told: watch::Receiver<Revision>,
}

impl Watch {
    /// Waits for changes; never returns none. Cancel safe.
    ///
    /// # Errors
    /// [`TooOld`] when they are no longer held.
    pub async fn next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        loop {
            // The hub lives as long as this one.
            let _ = self.told.changed().await;
            self.told.borrow_and_update();
            let found = self.now()?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
    }

    /// What is there already.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub fn now(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        // Before the shelf: what is in it up to here is whole.
        let whole = self.hub.revision();
        let shelf = self.hub.shelves[self.place].read();
        if shelf.floor > self.after {
            return Err(TooOld { wanted: self.after, oldest: shelf.floor });
        }
        let start = shelf.changes.partition_point(|change| change.revision <= self.after);
        let rest = shelf.changes.iter().skip(start);
        let found = rest.take_while(|change| change.revision <= whole).cloned().collect();
        self.after = self.after.max(whole);
        Ok(found)
    }

    /// Everything of the kind up to this revision has been delivered by the last call.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.after
    }
}
