//! The recent changes of one resource, indexed by the scopes that are being watched.
//!
//! Watchers of the same scope share one list of changes. A change is appended only to the lists of
//! its own node, name and namespace, so it wakes no other watcher, and the eviction of unrelated
//! changes never expires an idle watch.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use tokio::sync::watch;
use tripod_storage::Revision;

use super::{Change, TooOld};

/// Maximum number of changes that one read returns, unless they share a revision.
const READ_CHANGES_MAX: usize = 1024;
/// JSON size of the objects after which a read ends. A stalled watcher retains its last read.
const READ_BYTES_MAX: usize = 64 << 10;

/// The subset of a resource's objects that a list or watch is limited to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Scope {
    /// All objects.
    #[default]
    All,
    /// The objects in a namespace.
    Namespace(Arc<str>),
    /// The objects with a name, in any namespace.
    Name(Arc<str>),
    /// The pods bound to a node.
    Node(Arc<str>),
}

impl Scope {
    fn includes(&self, change: &Change) -> bool {
        let key = &change.object().key;
        match self {
            Self::All => true,
            Self::Namespace(namespace) => key.namespace == *namespace,
            Self::Name(name) => key.name == *name,
            Self::Node(node) => change.states().any(|pod| *pod.pod().node == **node),
        }
    }

    /// Returns the scopes that include a change, except for [`Scope::All`].
    fn of(change: &Change) -> Vec<Self> {
        let key = &change.object().key;
        let mut scopes =
            vec![Self::Namespace(Arc::clone(&key.namespace)), Self::Name(Arc::clone(&key.name))];
        let pods = change.states().filter_map(|object| object.pod.as_deref());
        scopes.extend(pods.map(|pod| Self::Node((*pod.node).into())));
        scopes.dedup();
        scopes
    }
}

/// The changes within one scope.
#[derive(Debug)]
struct Feed {
    changes: VecDeque<Arc<Change>>,
    /// Every change of the scope after this revision is in `changes`.
    oldest_revision: Revision,
    notifier: watch::Sender<()>,
    watchers: usize,
}

impl Feed {
    fn new(oldest_revision: Revision) -> Self {
        let notifier = watch::Sender::new(());
        Self { changes: VecDeque::new(), oldest_revision, notifier, watchers: 0 }
    }

    fn push(&mut self, change: &Arc<Change>) {
        self.changes.push_back(Arc::clone(change));
        self.notifier.send_replace(());
    }

    fn after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Change>> {
        self.changes.range(self.changes.partition_point(|change| change.revision <= revision)..)
    }
}

/// The recent changes of one resource.
#[derive(Debug)]
pub(super) struct History {
    all: Feed,
    /// Subsets of `all`, for the scopes that have watchers.
    scoped: HashMap<Scope, Feed>,
    /// Sum of [`Change::retained_bytes`].
    bytes: usize,
}

impl History {
    pub(super) fn new(oldest_revision: Revision) -> Self {
        Self { all: Feed::new(oldest_revision), scoped: HashMap::new(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.all.changes.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, change: &Arc<Change>) {
        self.bytes += change.retained_bytes();
        self.all.push(change);
        if self.scoped.is_empty() {
            return;
        }
        for scope in Scope::of(change) {
            if let Some(feed) = self.scoped.get_mut(&scope) {
                feed.push(change);
            }
        }
    }

    /// Drops the oldest change. Returns the bytes that it retained.
    pub(super) fn evict(&mut self) -> usize {
        let Some(change) = self.all.changes.pop_front() else { return 0 };
        self.all.oldest_revision = change.revision;
        let scopes = if self.scoped.is_empty() { Vec::new() } else { Scope::of(&change) };
        for scope in scopes {
            if let Some(feed) = self.scoped.get_mut(&scope)
                && feed.changes.front().is_some_and(|first| Arc::ptr_eq(first, &change))
            {
                feed.changes.pop_front();
                feed.oldest_revision = change.revision;
            }
        }
        self.bytes -= change.retained_bytes();
        change.retained_bytes()
    }

    /// Drops the changes up to and including `revision`. Returns the bytes that they retained.
    pub(super) fn evict_through(&mut self, revision: Revision) -> usize {
        let count = self.all.changes.partition_point(|change| change.revision <= revision);
        (0..count).map(|_| self.evict()).sum()
    }

    /// Drops all changes, which expires the watches that have not reached `revision`.
    pub(super) fn clear(&mut self, revision: Revision) {
        self.bytes = 0;
        for feed in self.scoped.values_mut().chain([&mut self.all]) {
            feed.changes.clear();
            feed.oldest_revision = revision;
        }
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        for feed in self.scoped.values().chain([&self.all]) {
            feed.notifier.send_replace(());
        }
    }

    pub(super) fn has_watchers(&self) -> bool {
        self.all.watchers > 0 || !self.scoped.is_empty()
    }

    /// Registers a watcher that starts `after` a revision that the cache has reached.
    pub(super) fn subscribe(&mut self, scope: &Scope, after: Revision) -> watch::Receiver<()> {
        let feed = if *scope == Scope::All {
            &mut self.all
        } else {
            let feed = self.scoped.entry(scope.clone()).or_insert_with(|| Feed::new(Revision::MAX));
            let start = after.max(self.all.oldest_revision);
            if start < feed.oldest_revision {
                let changes = self.all.after(start).filter(|change| scope.includes(change));
                feed.changes = changes.cloned().collect();
                feed.oldest_revision = start;
            }
            feed
        };
        feed.watchers += 1;
        feed.notifier.subscribe()
    }

    pub(super) fn unsubscribe(&mut self, scope: &Scope) {
        match self.scoped.get_mut(scope) {
            Some(feed) if feed.watchers == 1 => drop(self.scoped.remove(scope)),
            Some(feed) => feed.watchers -= 1,
            None => self.all.watchers -= 1,
        }
    }

    /// Returns the next changes of a subscribed scope, and whether more follow. A revision is
    /// never split.
    pub(super) fn read(
        &self,
        scope: &Scope,
        after: Revision,
    ) -> Result<(Vec<Arc<Change>>, bool), TooOld> {
        let feed = self.scoped.get(scope).unwrap_or(&self.all);
        if feed.oldest_revision > after {
            return Err(TooOld { requested: after, oldest: feed.oldest_revision });
        }
        let (mut changes, mut bytes) = (Vec::<Arc<Change>>::new(), 0);
        for change in feed.after(after) {
            let is_full = changes.len() >= READ_CHANGES_MAX || bytes >= READ_BYTES_MAX;
            if is_full && changes.last().is_some_and(|last| last.revision < change.revision) {
                return Ok((changes, true));
            }
            bytes += change.object().raw.len();
            changes.push(Arc::clone(change));
        }
        Ok((changes, false))
    }
}
