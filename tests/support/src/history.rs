//! The history of client requests and responses, shared by all consistency tests.

use std::{
    ops::RangeInclusive,
    sync::Mutex,
    time::{Duration, Instant},
};

use tripod_proto::mvccpb;

/// The value and metadata of an existing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The value. Unique within a history, so it identifies the operation that wrote it.
    pub value: String,
    /// Revision at which the key was created.
    pub create_revision: i64,
    /// Revision of the last change.
    pub mod_revision: i64,
    /// Number of writes since the key was created.
    pub version: i64,
}

impl From<&mvccpb::KeyValue> for Pair {
    fn from(kv: &mvccpb::KeyValue) -> Self {
        Self {
            value: text(&kv.value),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
        }
    }
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write `value` unconditionally.
    Put { key: String, value: String },
    /// Remove the key.
    Delete { key: String },
    /// Linearizable read of the key.
    Read { key: String },
    /// Write `value` if the key's mod revision is `expected` (0: absent), else read the key.
    Swap { key: String, expected: i64, value: String },
}

impl Action {
    /// Returns the key that the action accesses.
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::Read { key }
            | Self::Swap { key, .. } => key,
        }
    }
}

/// The part of a response that depends on the store's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observed {
    /// A put or a successful swap.
    Wrote,
    /// A put that returned the previous value.
    Replaced(Option<Pair>),
    /// A delete and the number of keys it removed.
    Deleted(i64),
    /// A read or a failed swap.
    Value(Option<Pair>),
}

/// The outcome of an operation as seen by its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A response, with its header revision and result.
    Completed { revision: i64, observed: Observed },
    /// An error or timeout. The operation may have taken effect, may do so later, or never.
    Unknown,
}

/// One operation. Times are nanoseconds on one monotonic clock.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The issuing client, which has at most one operation in flight.
    pub client: usize,
    /// Before the request was sent.
    pub called_ns: u64,
    /// After the response arrived.
    pub returned_ns: u64,
    /// The request.
    pub action: Action,
    /// The result.
    pub outcome: Outcome,
}

/// A change to one key, observed by a watch on all keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Revision of the change.
    pub revision: i64,
    /// The key.
    pub key: String,
    /// The new pair; `None` for a delete.
    pub pair: Option<Pair>,
}

impl Change {
    /// The change in a watch event; `None` if the event carries no key.
    pub fn from_event(event: &mvccpb::Event) -> Option<Self> {
        let kv = event.kv.as_ref()?;
        let is_put = event.r#type() == mvccpb::event::EventType::Put;
        Some(Self {
            revision: kv.mod_revision,
            key: text(&kv.key),
            pair: is_put.then(|| Pair::from(kv)),
        })
    }
}

/// All operations of a run and all changes of the store during it, oldest first.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Unordered.
    pub operations: Vec<Operation>,
    /// Ordered by revision.
    pub changes: Vec<Change>,
    /// The revisions before and after each promotion, which skips those in between.
    pub jumps: Vec<(i64, i64)>,
    /// The revisions that a promotion took over although nobody saw their changes. No operation
    /// has completed at them.
    pub unobserved: Vec<RangeInclusive<i64>>,
}

/// Collects operations from many tasks on one clock.
#[derive(Debug)]
pub struct Recorder {
    start: Instant,
    operations: Mutex<Vec<Operation>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self::new()
    }
}

impl Recorder {
    /// A recorder whose clock starts now.
    pub fn new() -> Self {
        Self { start: Instant::now(), operations: Mutex::default() }
    }

    /// Returns the current time on the recorder's clock.
    pub fn now_ns(&self) -> u64 {
        nanoseconds(self.start.elapsed())
    }

    /// Records a finished operation.
    pub fn record(&self, operation: Operation) {
        self.operations.lock().expect("mutex poisoned").push(operation);
    }

    /// Returns the operations recorded so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.operations.lock().expect("mutex poisoned").clone()
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a recorded key or value to a string.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
