//! Persistence of the v2 tree: one engine row per node and per event, plus one for the counters.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Event, path,
    tree::{Data, Node, Tree},
};
use crate::{
    Error, codec,
    keys::{self, corrupt},
};

/// A stored node.
#[derive(Debug, Serialize, Deserialize)]
struct NodeRow {
    /// `None`: a directory.
    value: Option<Bytes>,
    modified: u64,
    created: u64,
    expires_ns: Option<i64>,
}

/// A node in a backup file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExportedNode {
    path: Bytes,
    row: NodeRow,
}

impl ExportedNode {
    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Converts an encoded node to an engine key and row. Returns `None` if it is malformed.
    pub(crate) fn to_row(encoded: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let Self { path, row } = codec::decode(encoded).ok()?;
        Some((keys::v2_node_key(&path), codec::encode(&row)))
    }
}

/// Returns the counters row of a tree at `index` that has no past events to watch.
pub(crate) fn counters_without_history(index: u64) -> Vec<u8> {
    codec::encode(&(index, index.saturating_add(1)))
}

impl Tree {
    /// Returns all nodes, parents first. It runs under the state lock, so it copies no values.
    pub(crate) fn export(&self) -> Vec<ExportedNode> {
        let nodes = self.nodes.iter().filter(|(path, _)| path.len() > 1);
        nodes.map(|(path, node)| ExportedNode { path: path.clone(), row: node.into() }).collect()
    }

    /// Returns a function that hashes the nodes as they are now, and needs no lock.
    pub fn hasher(&self) -> impl FnOnce() -> u32 + use<> {
        let nodes = self.export();
        move || nodes.iter().fold(0, |hash, node| crc32c::crc32c_append(hash, &node.encode()))
    }

    /// Passes each row changed since the last call to `put`. A `None` value deletes the row.
    pub(crate) fn take_dirty(&mut self, mut put: impl FnMut(Vec<u8>, Option<Vec<u8>>)) {
        let dirty = std::mem::take(&mut self.dirty);
        if dirty.is_empty() {
            return;
        }
        for path in &dirty.nodes {
            put(keys::v2_node_key(path), self.nodes.get(path).map(node_row));
        }
        for &index in &dirty.events {
            let event = self.history.events.get(&index);
            put(keys::v2_event_key(index), event.map(|event| codec::encode(&**event)));
        }
        put(keys::V2_ROW.to_vec(), Some(self.counters()));
    }

    /// Returns the approximate size of the changed rows.
    pub(crate) fn dirty_bytes(&self) -> u64 {
        self.dirty.bytes
    }

    /// Returns all rows, for a snapshot.
    pub(crate) fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let nodes = self.nodes.iter().filter(|(path, _)| path.len() > 1);
        let mut rows: Vec<_> =
            nodes.map(|(path, node)| (keys::v2_node_key(path), node_row(node))).collect();
        let event = |(&index, event): (&u64, &Arc<Event>)| {
            (keys::v2_event_key(index), codec::encode(&**event))
        };
        rows.extend(self.history.events.iter().map(event));
        rows.push((keys::V2_ROW.to_vec(), self.counters()));
        rows
    }

    fn counters(&self) -> Vec<u8> {
        codec::encode(&(self.index, self.history.start))
    }

    /// Loads the stored counters.
    pub(crate) fn load_counters(&mut self, row: &[u8]) -> Result<(), Error> {
        (self.index, self.history.start) = codec::decode(row)
            .map_err(|error| corrupt("counters of the v2 tree", error.to_string()))?;
        Ok(())
    }

    /// Loads a stored node. Its parent must already be loaded.
    pub(crate) fn load_node(&mut self, key: &[u8], row: &[u8]) -> Result<(), Error> {
        let path = Bytes::copy_from_slice(key.get(1..).unwrap_or_default());
        let corrupt_node = |detail: String| corrupt("a node of the v2 tree", detail);
        let row: NodeRow = codec::decode(row).map_err(|error| corrupt_node(error.to_string()))?;
        let has_parent = self.nodes.get(path::split(&path).0).is_some_and(Node::is_dir);
        if path.len() < 2 || path::clean(&path) != path || !has_parent {
            return Err(corrupt_node("invalid path or missing parent directory".to_owned()));
        }
        let NodeRow { value, modified, created, expires_ns } = row;
        let data = value.map_or_else(Data::empty_dir, Data::File);
        self.insert(path, Node { data, modified, created, expires_ns });
        Ok(())
    }

    /// Loads a stored event.
    pub(crate) fn load_event(&mut self, row: &[u8]) -> Result<(), Error> {
        let event = codec::decode(row)
            .map_err(|error| corrupt("an event of the v2 tree", error.to_string()))?;
        self.history.load(event);
        Ok(())
    }

    /// Clears the dirty state after loading, because the engine already has all rows.
    pub(crate) fn finish_load(&mut self) {
        let _ = std::mem::take(&mut self.dirty);
    }
}

impl From<&Node> for NodeRow {
    fn from(node: &Node) -> Self {
        let value = match &node.data {
            Data::File(value) => Some(value.clone()),
            Data::Dir(_) => None,
        };
        let Node { modified, created, expires_ns, .. } = *node;
        Self { value, modified, created, expires_ns }
    }
}

fn node_row(node: &Node) -> Vec<u8> {
    codec::encode(&NodeRow::from(node))
}
