//! Client-facing v2 types: events, nodes, and errors with etcd's codes and messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The action of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "names match etcd")]
pub enum Action {
    Get,
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

impl Action {
    /// Returns the name used in the etcd API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Set => "set",
            Self::Create => "create",
            Self::Update => "update",
            Self::CompareAndSwap => "compareAndSwap",
            Self::Delete => "delete",
            Self::CompareAndDelete => "compareAndDelete",
            Self::Expire => "expire",
        }
    }
}

/// A point-in-time view of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// The path. Empty for the root.
    pub key: Bytes,
    /// The value, or `None` for a directory or a deleted node.
    pub value: Option<Bytes>,
    /// Whether the node is a directory.
    pub dir: bool,
    /// Deadline in Unix nanoseconds.
    pub expires_ns: Option<i64>,
    /// Remaining TTL in seconds, rounded up, or 0 if there is no deadline.
    pub ttl_s: i64,
    /// Children, sorted by name. Only set in read responses.
    pub nodes: Vec<NodeView>,
    /// Index of the last write.
    pub modified: u64,
    /// Index at which the node was created.
    pub created: u64,
}

/// A change to a node, or the response to a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The action performed.
    pub action: Action,
    /// The node after the action.
    pub node: NodeView,
    /// The node before the action.
    pub prev: Option<NodeView>,
    /// Whether only the TTL was refreshed, in which case watchers are not notified.
    pub refresh: bool,
}

impl Event {
    /// Returns true if the change created the node.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.action == Action::Create || self.action == Action::Set && self.prev.is_none()
    }
}

/// etcd's v2 error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "documented by their messages")]
#[non_exhaustive]
pub enum ErrorCode {
    KeyNotFound,
    CompareFailed,
    NotFile,
    NotDir,
    NodeExists,
    RootReadOnly,
    DirNotEmpty,
    Unauthorized,
    PrevValueRequired,
    TtlNotANumber,
    IndexNotANumber,
    InvalidField,
    InvalidForm,
    RefreshValue,
    RefreshTtlRequired,
    RaftInternal,
    EventIndexCleared,
}

impl ErrorCode {
    /// Returns the numeric code, message and HTTP status.
    #[must_use]
    pub fn describe(self) -> (u16, &'static str, u16) {
        match self {
            Self::KeyNotFound => (100, "Key not found", 404),
            Self::CompareFailed => (101, "Compare failed", 412),
            Self::NotFile => (102, "Not a file", 403),
            Self::NotDir => (104, "Not a directory", 400),
            Self::NodeExists => (105, "Key already exists", 412),
            Self::RootReadOnly => (107, "Root is read only", 400),
            Self::DirNotEmpty => (108, "Directory not empty", 403),
            Self::Unauthorized => (110, "The request requires user authentication", 401),
            Self::PrevValueRequired => (201, "PrevValue is Required in POST form", 400),
            Self::TtlNotANumber => (202, "The given TTL in POST form is not a number", 400),
            Self::IndexNotANumber => (203, "The given index in POST form is not a number", 400),
            Self::InvalidField => (209, "Invalid field", 400),
            Self::InvalidForm => (210, "Invalid POST form", 400),
            Self::RefreshValue => (211, "Value provided on refresh", 400),
            Self::RefreshTtlRequired => (212, "A TTL must be provided on refresh", 400),
            Self::RaftInternal => (300, "Raft Internal Error", 500),
            Self::EventIndexCleared => {
                (401, "The event in requested index is outdated and cleared", 400)
            }
        }
    }
}

/// A v2 API error. For writes, it is part of the replicated result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    /// The error code.
    pub code: ErrorCode,
    /// The affected key, or a description of the mismatch.
    pub cause: Bytes,
    /// The tree's index.
    pub index: u64,
}

impl Error {
    /// Creates an error with index 0, for a request that did not reach the tree.
    pub fn new(code: ErrorCode, cause: impl Into<Bytes>) -> Self {
        Self { code, cause: cause.into(), index: 0 }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.code.describe().1)
    }
}

impl std::error::Error for Error {}
