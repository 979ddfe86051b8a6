//! The v2 tree: nodes by path, expiry deadlines and reads.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::{
    Action, Error, ErrorCode, Event, FIRST_INDEX, NodeView, PATH_DEPTH_MAX, Watch,
    history::History,
    path,
    watchers::{WatchSpec, Watchers},
};

const ROOT: Bytes = Bytes::from_static(b"/");
const NANOS_PER_SEC: i64 = 1_000_000_000;
/// Size counted per node, in addition to its path and value.
const NODE_OVERHEAD_BYTES: u64 = 128;

/// The contents of a node.
#[derive(Debug)]
pub(super) enum Data {
    File(Bytes),
    /// Names of its children.
    Dir(BTreeSet<Bytes>),
}

impl Data {
    pub(super) fn empty_dir() -> Self {
        Self::Dir(BTreeSet::new())
    }
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) data: Data,
    pub(super) modified: u64,
    pub(super) created: u64,
    pub(super) expires_ns: Option<i64>,
}

impl Node {
    pub(super) fn is_dir(&self) -> bool {
        matches!(self.data, Data::Dir(_))
    }

    pub(super) fn has_children(&self) -> bool {
        matches!(&self.data, Data::Dir(children) if !children.is_empty())
    }

    /// Returns the value; empty for a directory.
    pub(super) fn value(&self) -> Bytes {
        match &self.data {
            Data::File(value) => value.clone(),
            Data::Dir(_) => Bytes::new(),
        }
    }

    fn value_len(&self) -> u64 {
        match &self.data {
            Data::File(value) => value.len() as u64,
            Data::Dir(_) => 0,
        }
    }

    /// Returns a view of the node without its children.
    pub(super) fn view(&self, path: &Bytes, now_ns: i64) -> NodeView {
        NodeView {
            key: display_key(path),
            value: if self.is_dir() { None } else { Some(self.value()) },
            dir: self.is_dir(),
            expires_ns: self.expires_ns,
            ttl_s: ttl_s(self.expires_ns, now_ns),
            nodes: Vec::new(),
            modified: self.modified,
            created: self.created,
        }
    }
}

/// Returns the key reported to clients, which is empty for the root.
pub(super) fn display_key(path: &Bytes) -> Bytes {
    if path.len() > 1 { path.clone() } else { Bytes::new() }
}

/// Returns the seconds left, rounded up; 0 without a deadline.
pub(super) fn ttl_s(expires_ns: Option<i64>, now_ns: i64) -> i64 {
    let Some(expires_ns) = expires_ns else { return 0 };
    let remaining = expires_ns.saturating_sub(now_ns);
    remaining / NANOS_PER_SEC + i64::from(remaining % NANOS_PER_SEC > 0)
}

/// Changes that have not been flushed yet.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    pub(super) nodes: BTreeSet<Bytes>,
    pub(super) events: BTreeSet<u64>,
    /// Whether the index changed without an event.
    pub(super) has_skipped: bool,
    pub(super) bytes: u64,
}

impl Dirty {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.events.is_empty() && !self.has_skipped
    }
}

/// Operation counts since this member started. Each pair is `[successes, failures]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "names match etcd")]
pub struct Stats {
    pub gets: [u64; 2],
    pub sets: [u64; 2],
    pub deletes: [u64; 2],
    pub updates: [u64; 2],
    pub creates: [u64; 2],
    pub swaps: [u64; 2],
    pub compare_deletes: [u64; 2],
    pub expired: u64,
    pub watchers: usize,
}

/// The v2 keyspace, with its event history and watchers.
#[derive(Debug)]
pub struct Tree {
    pub(super) nodes: BTreeMap<Bytes, Node>,
    /// Nodes by deadline.
    deadlines: BTreeSet<(i64, Bytes)>,
    pub(super) index: u64,
    pub(super) history: History,
    pub(super) watchers: Arc<Watchers>,
    pub(super) dirty: Dirty,
    /// Approximate size of all paths and values.
    bytes: u64,
    pub(super) stats: Stats,
    gets: [AtomicU64; 2],
}

impl Default for Tree {
    fn default() -> Self {
        let root = Node { data: Data::empty_dir(), modified: 0, created: 0, expires_ns: None };
        Self {
            nodes: BTreeMap::from([(ROOT, root)]),
            deadlines: BTreeSet::new(),
            index: FIRST_INDEX,
            history: History::default(),
            watchers: Arc::default(),
            dirty: Dirty::default(),
            bytes: 0,
            stats: Stats::default(),
            gets: Default::default(),
        }
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.watchers.close();
    }
}

impl Tree {
    /// Returns the index of the last change.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Advances the index by `count` and clears the history, so that watches of earlier indexes
    /// fail instead of missing events.
    pub(crate) fn skip_indexes(&mut self, count: u64) {
        self.index = self.index.saturating_add(count);
        let cleared = std::mem::take(&mut self.history);
        self.history.start = self.index.saturating_add(1);
        self.dirty.events.extend(cleared.events.into_keys());
        self.dirty.has_skipped = true;
    }

    /// Returns the nodes that changed after `index`, without their children, in path order.
    pub fn modified_after(&self, index: u64) -> impl Iterator<Item = NodeView> + '_ {
        let changed = self.nodes.iter().filter(move |(_, node)| node.modified > index);
        changed.map(|(path, node)| node.view(path, 0))
    }

    /// Returns the retained events after `index`, oldest first, and whether none has been evicted.
    pub fn events_after(&self, index: u64) -> (impl Iterator<Item = &Event>, bool) {
        let next = index.saturating_add(1);
        let events = self.history.events.range(next..).map(|(_, event)| &**event);
        (events, self.history.start <= next || self.index <= index)
    }

    /// Returns the approximate size of all paths and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the earliest deadline, in Unix nanoseconds.
    #[must_use]
    pub fn next_deadline_ns(&self) -> Option<i64> {
        self.deadlines.first().map(|(expires_ns, _)| *expires_ns)
    }

    /// Returns the operation counts.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let gets = [0, 1].map(|i: usize| self.gets[i].load(Ordering::Relaxed));
        Stats { gets, watchers: self.watchers.count(), ..self.stats }
    }

    /// Returns the node at `key`. A directory includes its non-hidden children, and their
    /// descendants if `recursive` is set.
    ///
    /// # Errors
    /// [`ErrorCode::KeyNotFound`], [`ErrorCode::NotDir`].
    pub fn get(&self, key: &[u8], recursive: bool, now_ns: i64) -> Result<Event, Error> {
        let path = path::clean(key);
        let node = self.find(&path);
        self.gets[usize::from(node.is_err())].fetch_add(1, Ordering::Relaxed);
        let mut view = node?.view(&path, now_ns);
        view.nodes = self.children(&path, recursive, now_ns);
        Ok(Event { action: Action::Get, node: view, prev: None, refresh: false })
    }

    /// Lists the children of `dir`. Recursion is bounded by [`PATH_DEPTH_MAX`].
    fn children(&self, dir: &Bytes, recursive: bool, now_ns: i64) -> Vec<NodeView> {
        let Some(Data::Dir(names)) = self.nodes.get(dir).map(|node| &node.data) else {
            return Vec::new();
        };
        let child = |name: &Bytes| {
            let path = path::join(dir, name);
            let mut view = self.nodes.get(&path)?.view(&path, now_ns);
            if recursive && view.dir {
                view.nodes = self.children(&path, true, now_ns);
            }
            Some(view)
        };
        names.iter().filter(|name| !path::is_hidden(name)).filter_map(child).collect()
    }

    /// Watches `key`, and its descendants if `recursive` is set. Delivers one event, or all events
    /// if `stream` is set. Starts at `wait_index`, which may be in the past, or at the next change
    /// if it is 0.
    ///
    /// # Errors
    /// Returns [`ErrorCode::EventIndexCleared`] if `wait_index` is no longer in the history, or
    /// [`ErrorCode::RaftInternal`] if there are already [`super::WATCHERS_MAX`] watchers.
    pub fn watch(
        &self,
        key: &[u8],
        recursive: bool,
        stream: bool,
        wait_index: u64,
    ) -> Result<Watch, Error> {
        let path = path::clean(key);
        let since = if wait_index == 0 { self.index + 1 } else { wait_index };
        let past = self.history.find(&path, recursive, since);
        let past = past.map_err(|error| Error { index: self.index, ..error })?;
        let spec = WatchSpec { path, recursive, stream, since };
        self.watchers.add(spec, past, self.index).ok_or_else(|| {
            self.error(ErrorCode::RaftInternal, "too many watchers; try again later")
        })
    }

    pub(super) fn error(&self, code: ErrorCode, cause: impl Into<Bytes>) -> Error {
        Error { code, cause: cause.into(), index: self.index }
    }

    /// Returns the node at a normalized path. An error names the first component that is missing or
    /// not a directory.
    pub(super) fn find(&self, path: &[u8]) -> Result<&Node, Error> {
        if let Some(node) = self.nodes.get(path) {
            return Ok(node);
        }
        for prefix in path::prefixes(path) {
            let copy = || Bytes::copy_from_slice(prefix);
            match self.nodes.get(prefix) {
                None => return Err(self.error(ErrorCode::KeyNotFound, copy())),
                Some(node) if !node.is_dir() => return Err(self.error(ErrorCode::NotDir, copy())),
                Some(_) => {}
            }
        }
        Err(self.error(ErrorCode::KeyNotFound, Bytes::copy_from_slice(path)))
    }

    /// Creates the missing parent directories of a normalized path.
    pub(super) fn create_parents(&mut self, path: &[u8]) -> Result<(), Error> {
        if path::depth(path) > PATH_DEPTH_MAX {
            let cause = format!("key has more than {PATH_DEPTH_MAX} components");
            return Err(self.error(ErrorCode::InvalidField, cause));
        }
        let index = self.index + 1;
        for prefix in path::prefixes(path::split(path).0) {
            let prefix = Bytes::copy_from_slice(prefix);
            match self.nodes.get(&prefix) {
                Some(node) if node.is_dir() => {}
                Some(_) => return Err(self.error(ErrorCode::NotDir, prefix)),
                None => {
                    let data = Data::empty_dir();
                    let node = Node { data, modified: index, created: index, expires_ns: None };
                    self.insert(prefix, node);
                }
            }
        }
        Ok(())
    }

    fn mark_dirty(&mut self, path: &Bytes, value_len: u64) {
        self.dirty.bytes += path.len() as u64 + value_len;
        self.dirty.nodes.insert(path.clone());
    }

    /// Inserts a node. Its parent must exist and the node must not.
    pub(super) fn insert(&mut self, path: Bytes, node: Node) {
        let (dir, name) = path::split(&path);
        if let Some(Data::Dir(names)) = self.nodes.get_mut(dir).map(|node| &mut node.data) {
            names.insert(Bytes::copy_from_slice(name));
        }
        if let Some(expires_ns) = node.expires_ns {
            self.deadlines.insert((expires_ns, path.clone()));
        }
        self.mark_dirty(&path, node.value_len());
        self.bytes += cost(&path, &node);
        let replaced = self.nodes.insert(path, node);
        assert!(replaced.is_none(), "node already exists");
    }

    /// Removes a node that has no children.
    pub(super) fn remove(&mut self, path: &Bytes) {
        let Some(node) = self.nodes.remove(path) else { return };
        debug_assert!(!node.has_children());
        let (dir, name) = path::split(path);
        if let Some(Data::Dir(names)) = self.nodes.get_mut(dir).map(|node| &mut node.data) {
            names.remove(name);
        }
        if let Some(expires_ns) = node.expires_ns {
            self.deadlines.remove(&(expires_ns, path.clone()));
        }
        self.mark_dirty(path, 0);
        self.bytes -= cost(path, &node);
    }

    /// Returns the paths of `root` and its descendants, children before parents.
    pub(super) fn subtree(&self, root: &Bytes) -> Vec<Bytes> {
        let mut paths = vec![root.clone()];
        let mut i = 0;
        while let Some(path) = paths.get(i).cloned() {
            if let Some(Data::Dir(names)) = self.nodes.get(&path).map(|node| &node.data) {
                paths.extend(names.iter().map(|name| path::join(&path, name)));
            }
            i += 1;
        }
        paths.reverse();
        paths
    }

    /// Sets the deadline of an existing node, and its value if one is given.
    pub(super) fn rewrite(&mut self, path: &Bytes, value: Option<Bytes>, expires_ns: Option<i64>) {
        let index = self.index + 1;
        let Some(node) = self.nodes.get_mut(path) else { return };
        let before = cost(path, node);
        if let Some(value) = value {
            node.data = Data::File(value);
            node.modified = index;
        }
        let old = std::mem::replace(&mut node.expires_ns, expires_ns);
        let (after, len) = (cost(path, node), node.value_len());
        self.bytes = self.bytes + after - before;
        if let Some(old) = old {
            self.deadlines.remove(&(old, path.clone()));
        }
        if let Some(expires_ns) = expires_ns {
            self.deadlines.insert((expires_ns, path.clone()));
        }
        self.mark_dirty(path, len);
    }

    /// Returns the path with the earliest deadline, if that is at or before `cutoff_ns`.
    pub(super) fn next_due(&self, cutoff_ns: i64) -> Option<Bytes> {
        let (expires_ns, path) = self.deadlines.first()?;
        (*expires_ns <= cutoff_ns).then(|| path.clone())
    }
}

fn cost(path: &Bytes, node: &Node) -> u64 {
    path_cost(path) + node.value_len()
}

/// Returns the size counted for a node without its value.
pub(super) fn path_cost(path: &[u8]) -> u64 {
    NODE_OVERHEAD_BYTES + 2 * path.len() as u64
}
