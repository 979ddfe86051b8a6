mod crash;
mod limits;
mod model;
mod promotion;
mod quotas;
mod ranges;
mod response_size;
mod rules;

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::{
    KeyValue, Revision,
    command::{
        Compact, Compare, CompareTarget, DeleteRange, DeleteRangeResponse, Event, EventKind, Put,
        PutResponse, Range, RangeResponse, Txn, TxnOp, TxnOpResponse, TxnResponse,
    },
    engine::{Engine, MemoryEngine},
    types::KeyRange,
};

pub(crate) fn options() -> Options {
    Options {
        cache_bytes: 1 << 20,
        events_max: 1000,
        events_bytes_max: 1 << 20,
        quota_bytes: 0,
        holds_history: false,
    }
}

/// Creates an empty state machine that buffers events.
pub(crate) fn machine() -> StateMachine {
    let machine = StateMachine::open(Arc::new(MemoryEngine::default()), options()).unwrap();
    std::mem::forget(machine.listen());
    machine
}

/// Creates a state machine with the keys a, b and c, each set to its own name.
fn abc_machine() -> StateMachine {
    let mut machine = machine();
    for key in ["a", "b", "c"] {
        machine.put(key, key);
    }
    machine
}

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put(key: &str, value: &str) -> Put {
    Put { key: b(key), value: b(value), ..Put::default() }
}

fn delete(key: &str, end: &str) -> DeleteRange {
    DeleteRange { key: b(key), range_end: b(end), prev_kv: false }
}

fn range(key: &str, end: &str) -> Range {
    Range { key: b(key), range_end: b(end), ..Range::default() }
}

fn all() -> Range {
    range("\0", "\0")
}

impl StateMachine {
    /// Applies a single command in its own entry.
    pub(crate) fn apply_one(&mut self, command: Command) -> Applied {
        let index = self.last_applied().map_or(1, |last_applied| last_applied.index + 1);
        let last_applied = LastApplied { index, payload: Bytes::from(index.to_string()) };
        self.apply(last_applied, vec![command]).unwrap().remove(0)
    }

    fn apply_ok(&mut self, command: Command) -> Response {
        self.apply_one(command).outcome.unwrap()
    }

    fn apply_err(&mut self, command: Command) -> Rejected {
        let before = (self.revision(), self.hash_kv(0).unwrap());
        let rejected = self.apply_one(command).outcome.unwrap_err();
        assert_eq!(
            (self.revision(), self.hash_kv(0).unwrap()),
            before,
            "a rejected command must not change state"
        );
        rejected
    }

    fn put(&mut self, key: &str, value: &str) -> Response {
        self.apply_ok(Command::Put(put(key, value)))
    }

    fn delete(&mut self, key: &str, end: &str) -> Response {
        self.apply_ok(Command::DeleteRange(delete(key, end)))
    }

    fn txn(
        &mut self,
        compare: Vec<Compare>,
        success: Vec<TxnOp>,
        failure: Vec<TxnOp>,
    ) -> TxnResponse {
        match self.apply_ok(Command::Txn(Txn { compare, success, failure })) {
            Response::Txn(response) => response,
            other => panic!("{other:?}"),
        }
    }

    fn get(&self, range: &Range) -> RangeResponse {
        self.range(range).unwrap().unwrap()
    }

    /// Formats the result of a range as "key=value@mod" strings.
    fn get_formatted(&self, range: &Range) -> Vec<String> {
        self.get(range).kvs.iter().map(format_kv).collect()
    }

    pub(crate) fn flush(&mut self, engine: &dyn Engine) {
        if let Some(flush) = self.begin_flush() {
            flush.write(engine).unwrap();
            self.end_flush(flush);
        }
    }
}

fn format_kv(kv: &KeyValue) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    format!("{}={}@{}", text(&kv.key), text(&kv.value), kv.mod_revision)
}

fn format_event(event: &Event) -> String {
    let kind = match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
    };
    let prev =
        event.prev_kv.as_ref().map(|kv| format!(" was {}", format_kv(kv))).unwrap_or_default();
    format!("{kind} {}{prev}", format_kv(&event.kv))
}

fn compare(key: &str, target: CompareTarget, result: i32) -> Compare {
    Compare { result, target, key: b(key), range_end: Bytes::new() }
}
