//! One request of a trace: its body, method and transport.

use std::fmt;

use serde_json::{Value, json};

use super::runner::Revisions;

/// The protocol used to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// The HTTP gateway.
    Json,
    /// gRPC.
    Grpc,
}

/// A unary method that traces use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Grant,
    Revoke,
    TimeToLive,
    Leases,
}

impl Method {
    /// Returns the JSON path, the gRPC path and the message name without its `Request` suffix.
    fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Range => ("/v3/kv/range", "KV/Range", "Range"),
            Self::Put => ("/v3/kv/put", "KV/Put", "Put"),
            Self::DeleteRange => ("/v3/kv/deleterange", "KV/DeleteRange", "DeleteRange"),
            Self::Txn => ("/v3/kv/txn", "KV/Txn", "Txn"),
            Self::Compact => ("/v3/kv/compaction", "KV/Compact", "Compaction"),
            Self::Grant => ("/v3/lease/grant", "Lease/LeaseGrant", "LeaseGrant"),
            Self::Revoke => ("/v3/lease/revoke", "Lease/LeaseRevoke", "LeaseRevoke"),
            Self::TimeToLive => {
                ("/v3/lease/timetolive", "Lease/LeaseTimeToLive", "LeaseTimeToLive")
            }
            Self::Leases => ("/v3/lease/leases", "Lease/LeaseLeases", "LeaseLeases"),
        }
    }

    /// Path of the HTTP gateway.
    pub(crate) fn json_path(self) -> &'static str {
        self.names().0
    }

    /// Path of the gRPC method.
    pub(crate) fn grpc_path(self) -> String {
        format!("/etcdserverpb.{}", self.names().1)
    }

    /// Full name of the request message.
    pub(crate) fn request(self) -> String {
        format!("etcdserverpb.{}Request", self.names().2)
    }

    /// Full name of the response message.
    pub(crate) fn response(self) -> String {
        format!("etcdserverpb.{}Response", self.names().2)
    }
}

/// One step of a trace. Bodies use the gateway's JSON. Revisions may be placeholders such as
/// `@now-3` or `@compacted+1`, so that a step keeps its meaning when others are removed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// A unary call.
    Call { transport: Transport, method: Method, body: Value },
    /// Renews leases on one stream.
    KeepAlive { transport: Transport, ids: Vec<i64> },
    /// Opens these watches on one stream and makes the calls in `during`. Then puts and deletes the
    /// start key of each range, and reads until those events arrive.
    Watch { transport: Transport, creates: Vec<Value>, during: Vec<Step> },
}

impl Step {
    /// Returns the step with its revision placeholders resolved.
    pub(crate) fn resolve(&self, revisions: Revisions) -> Self {
        match self.clone() {
            Self::Call { transport, method, mut body } => {
                resolve_placeholders(&mut body, revisions);
                Self::Call { transport, method, body }
            }
            Self::Watch { transport, mut creates, during } => {
                for create in &mut creates {
                    resolve_placeholders(create, revisions);
                    adjust_start_revision(create, revisions);
                }
                let during = during.iter().map(|step| step.resolve(revisions)).collect();
                Self::Watch { transport, creates, during }
            }
            other @ Self::KeepAlive { .. } => other,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { transport, method, body } => {
                write!(formatter, "{transport:?} {} {body}", method.json_path())
            }
            Self::KeepAlive { transport, ids } => {
                write!(formatter, "{transport:?} /v3/lease/keepalive {}", json!(ids))
            }
            Self::Watch { transport, creates, during } => {
                write!(formatter, "{transport:?} /v3/watch {}", json!(creates))?;
                during.iter().try_for_each(|step| write!(formatter, "\n    during {step}"))
            }
        }
    }
}

fn resolve_placeholders(value: &mut Value, revisions: Revisions) {
    match value {
        Value::String(text) if text.starts_with('@') => {
            *value = Value::String(revisions.revision(text).to_string());
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(|inner| resolve_placeholders(inner, revisions))
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|item| resolve_placeholders(item, revisions))
        }
        _ => {}
    }
}

/// Avoids start revisions that etcd releases handle differently: the compacted revision and
/// negative ones.
fn adjust_start_revision(create: &mut Value, revisions: Revisions) {
    let Some(start) = create.get_mut("start_revision") else { return };
    let revision = integer(start).unwrap_or(0).max(1);
    let adjusted = if revision == revisions.compact_revision() { revision + 1 } else { revision };
    *start = Value::String(adjusted.to_string());
}

/// Parses a 64-bit integer from a JSON string or number.
pub(crate) fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::String(text) => text.parse().ok(),
        Value::Number(number) => number.as_i64(),
        _ => None,
    }
}
