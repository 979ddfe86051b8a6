//! Replicated changes to the v2 tree.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Action, EXPIRES_NS_MIN, Error, ErrorCode, Event, NodeView, PATH_DEPTH_MAX, path,
    tree::{Data, Node, Tree, display_key, path_cost},
};

/// Maximum number of nodes removed per [`Change::Expire`], counting a directory and its contents as
/// one. The next change removes the rest.
const EXPIRED_MAX: usize = 10_000;

/// A replicated change to the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A client's request.
    Write(Write),
    /// Removes the nodes whose deadline has passed. Proposed by the leader.
    Expire {
        /// The leader's time, in Unix nanoseconds.
        cutoff_ns: i64,
    },
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// The operation.
    pub op: Op,
    /// Deadline in Unix nanoseconds, or `None` for no expiry.
    pub expires_ns: Option<i64>,
    /// Refresh the TTL without changing the value or notifying watchers.
    pub refresh: bool,
    /// Time on the member that received the request, in Unix nanoseconds. TTLs in the response are
    /// relative to it.
    pub now_ns: i64,
}

/// The operation of a [`Write`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates a node or replaces a file.
    Set {
        /// Create a directory, ignoring `value`.
        dir: bool,
        /// The value.
        value: Bytes,
    },
    /// Creates a node that must not exist yet.
    Create {
        /// Create a directory, ignoring `value`.
        dir: bool,
        /// The value.
        value: Bytes,
        /// Create an in-order key under `key`, named after the next index.
        unique: bool,
    },
    /// Updates the value and deadline of an existing file, or the deadline of a directory.
    Update {
        /// The value.
        value: Bytes,
    },
    /// Changes a file if the condition holds.
    CompareAndSwap {
        /// The value.
        value: Bytes,
        /// The precondition.
        condition: Condition,
    },
    /// Deletes a node.
    Delete {
        /// Allow deleting an empty directory.
        dir: bool,
        /// Allow deleting a directory with children.
        recursive: bool,
    },
    /// Deletes a file if the condition holds.
    CompareAndDelete {
        /// The precondition.
        condition: Condition,
    },
}

/// A precondition on a file. Empty or zero fields are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The expected value.
    pub value: Bytes,
    /// The expected modified index.
    pub index: u64,
}

impl Condition {
    /// Describes the mismatch in etcd's notation, or returns `None` if the condition holds.
    fn mismatch(&self, node: &Node) -> Option<Bytes> {
        let actual = node.value();
        let value_differs = !self.value.is_empty() && self.value != actual;
        let index_differs = self.index != 0 && self.index != node.modified;
        let mut parts: Vec<Vec<u8>> = Vec::new();
        if value_differs {
            parts.push([b"[", &self.value[..], b" != ", &actual, b"]"].concat());
        }
        if index_differs {
            parts.push(format!("[{} != {}]", self.index, node.modified).into_bytes());
        }
        (!parts.is_empty()).then(|| parts.join(&b' ').into())
    }
}

impl Tree {
    /// Returns the most that `write` can add to [`Tree::bytes`], including the directories that it
    /// creates. Deletes cost 0, so they are always allowed.
    pub(crate) fn cost_bytes(&self, write: &Write) -> u64 {
        let (value, unique) = match &write.op {
            Op::Set { value, .. } => (value, false),
            Op::Create { value, unique, .. } => (value, *unique),
            Op::Update { value } | Op::CompareAndSwap { value, .. } => {
                return (write.key.len() + value.len()) as u64;
            }
            Op::Delete { .. } | Op::CompareAndDelete { .. } => return 0,
        };
        let mut path = path::clean(&write.key);
        if unique {
            path = path::join(&path, u64::MAX.to_string().as_bytes());
        }
        let mut cost = path_cost(&path) + value.len() as u64;
        // A deeper path is rejected.
        if path::depth(&path) <= PATH_DEPTH_MAX {
            let parents = path::prefixes(path::split(&path).0);
            cost +=
                parents.filter(|dir| !self.nodes.contains_key(*dir)).map(path_cost).sum::<u64>();
        }
        cost
    }

    /// Applies a write and returns its event, whose `modified` is the tree's new index.
    pub(crate) fn write(&mut self, write: &Write) -> Result<Event, Error> {
        let path = path::clean(&write.key);
        let result = match &write.op {
            Op::Set { dir, value } => self.set(&path, write, *dir, value),
            Op::Create { dir, value, unique } => self.create(&path, write, *dir, value, *unique),
            Op::Update { value } => self.update(&path, write, value),
            Op::CompareAndSwap { value, condition } => {
                self.compare_and_swap(&path, write, value, condition)
            }
            Op::Delete { dir, recursive } => self.delete(&path, write, *dir, *recursive),
            Op::CompareAndDelete { condition } => self.compare_and_delete(&path, write, condition),
        };
        let stats = &mut self.stats;
        let counts = match &write.op {
            Op::Set { .. } => &mut stats.sets,
            Op::Create { .. } => &mut stats.creates,
            Op::Update { .. } => &mut stats.updates,
            Op::CompareAndSwap { .. } => &mut stats.swaps,
            Op::Delete { .. } => &mut stats.deletes,
            Op::CompareAndDelete { .. } => &mut stats.compare_deletes,
        };
        counts[usize::from(result.is_err())] += 1;
        result
    }

    /// Removes the nodes whose deadline is at or before `cutoff_ns`.
    pub(crate) fn expire(&mut self, cutoff_ns: i64) {
        for _ in 0..EXPIRED_MAX {
            let Some(path) = self.next_due(cutoff_ns) else { return };
            let Some(node) = self.nodes.get(&path) else { return };
            let event = self.removal_event(Action::Expire, &path, node, cutoff_ns);
            self.remove_subtree(&path, &event);
            self.commit(event);
            self.stats.expired += 1;
        }
    }

    fn reject_root(&self, path: &[u8]) -> Result<(), Error> {
        if path == b"/" { Err(self.error(ErrorCode::RootReadOnly, "/")) } else { Ok(()) }
    }

    fn set(
        &mut self,
        path: &Bytes,
        write: &Write,
        dir: bool,
        value: &Bytes,
    ) -> Result<Event, Error> {
        let mut value = value.clone();
        let prev = match self.find(path) {
            Ok(node) => {
                if write.refresh {
                    value = node.value();
                }
                Some(node.view(path, write.now_ns))
            }
            Err(error) if error.code != ErrorCode::KeyNotFound || write.refresh => {
                return Err(error);
            }
            Err(_) => None,
        };
        self.reject_root(path)?;
        if prev.as_ref().is_some_and(|prev| prev.dir) {
            return Err(self.error(ErrorCode::NotFile, path.clone()));
        }
        self.create_parents(path)?;
        self.remove(path);
        let node = self.insert_node(path, write, dir, value);
        let event = Event { action: Action::Set, node, prev, refresh: write.refresh };
        Ok(self.commit(Arc::new(event)))
    }

    fn create(
        &mut self,
        path: &Bytes,
        write: &Write,
        dir: bool,
        value: &Bytes,
        unique: bool,
    ) -> Result<Event, Error> {
        let path = if unique {
            path::join(path, format!("{:020}", self.index + 1).as_bytes())
        } else {
            path.clone()
        };
        self.reject_root(&path)?;
        self.create_parents(&path)?;
        if self.nodes.contains_key(&path) {
            return Err(self.error(ErrorCode::NodeExists, path));
        }
        let node = self.insert_node(&path, write, dir, value.clone());
        let event = Event { action: Action::Create, node, prev: None, refresh: false };
        Ok(self.commit(Arc::new(event)))
    }

    /// Inserts a new node and returns its view.
    fn insert_node(&mut self, path: &Bytes, write: &Write, dir: bool, value: Bytes) -> NodeView {
        let index = self.index + 1;
        let expires_ns = write.expires_ns.filter(|&expires_ns| expires_ns >= EXPIRES_NS_MIN);
        let data = if dir { Data::empty_dir() } else { Data::File(value) };
        let node = Node { data, modified: index, created: index, expires_ns };
        let view = node.view(path, write.now_ns);
        self.insert(path.clone(), node);
        view
    }

    fn update(&mut self, path: &Bytes, write: &Write, value: &Bytes) -> Result<Event, Error> {
        self.reject_root(path)?;
        let node = self.find(path)?;
        let is_dir = node.is_dir();
        if is_dir && !value.is_empty() {
            return Err(self.error(ErrorCode::NotFile, path.clone()));
        }
        let value = if write.refresh { node.value() } else { value.clone() };
        // A directory keeps its index, as in etcd 3.4. (3.5.1 rejects the update due to a bug.)
        let value = (!is_dir).then_some(value);
        Ok(self.update_node(Action::Update, path, write, value))
    }

    fn compare_and_swap(
        &mut self,
        path: &Bytes,
        write: &Write,
        value: &Bytes,
        condition: &Condition,
    ) -> Result<Event, Error> {
        self.reject_root(path)?;
        self.check_condition(path, condition)?;
        let node = self.find(path)?;
        let value = if write.refresh { node.value() } else { value.clone() };
        Ok(self.update_node(Action::CompareAndSwap, path, write, Some(value)))
    }

    /// Checks that `path` is a file that satisfies `condition`.
    fn check_condition(&self, path: &Bytes, condition: &Condition) -> Result<(), Error> {
        let node = self.find(path)?;
        if node.is_dir() {
            return Err(self.error(ErrorCode::NotFile, display_key(path)));
        }
        match condition.mismatch(node) {
            Some(cause) => Err(self.error(ErrorCode::CompareFailed, cause)),
            None => Ok(()),
        }
    }

    /// Updates an existing node and commits the event.
    fn update_node(
        &mut self,
        action: Action,
        path: &Bytes,
        write: &Write,
        value: Option<Bytes>,
    ) -> Event {
        let prev = self.nodes.get(path).map(|node| node.view(path, write.now_ns));
        self.rewrite(path, value, write.expires_ns);
        let node = self.nodes.get(path).map(|node| node.view(path, write.now_ns));
        let node = NodeView { modified: self.index + 1, ..node.unwrap_or_default() };
        self.commit(Arc::new(Event { action, node, prev, refresh: write.refresh }))
    }

    fn delete(
        &mut self,
        path: &Bytes,
        write: &Write,
        dir: bool,
        recursive: bool,
    ) -> Result<Event, Error> {
        self.reject_root(path)?;
        let node = self.find(path)?;
        if node.is_dir() && !dir && !recursive {
            return Err(self.error(ErrorCode::NotFile, path.clone()));
        }
        if node.has_children() && !recursive {
            return Err(self.error(ErrorCode::DirNotEmpty, path.clone()));
        }
        let event = self.removal_event(Action::Delete, path, node, write.now_ns);
        self.remove_subtree(path, &event);
        Ok(self.commit(event))
    }

    fn compare_and_delete(
        &mut self,
        path: &Bytes,
        write: &Write,
        condition: &Condition,
    ) -> Result<Event, Error> {
        self.check_condition(path, condition)?;
        let node = self.find(path)?;
        let event = self.removal_event(Action::CompareAndDelete, path, node, write.now_ns);
        self.remove_subtree(path, &event);
        Ok(self.commit(event))
    }

    /// Builds the event for a deleted or expired node.
    fn removal_event(&self, action: Action, path: &Bytes, node: &Node, now_ns: i64) -> Arc<Event> {
        let view = NodeView {
            key: display_key(path),
            dir: node.is_dir(),
            modified: self.index + 1,
            created: node.created,
            ..NodeView::default()
        };
        let prev = Some(node.view(path, now_ns));
        Arc::new(Event { action, node: view, prev, refresh: false })
    }

    /// Removes a node and its descendants, notifying the watchers of each removed path.
    fn remove_subtree(&mut self, root: &Bytes, event: &Arc<Event>) {
        let is_watched = self.watchers.has_watchers();
        for path in self.subtree(root) {
            self.remove(&path);
            if is_watched {
                self.watchers.notify_removed(event, &path);
            }
        }
    }

    /// Increments the index, records the event and notifies watchers.
    fn commit(&mut self, event: Arc<Event>) -> Event {
        self.index += 1;
        debug_assert_eq!(self.index, event.node.modified);
        self.dirty.events.insert(self.index);
        self.dirty.events.extend(self.history.push(Arc::clone(&event)));
        if !event.refresh {
            self.watchers.notify(&event);
        }
        Event::clone(&event)
    }
}
