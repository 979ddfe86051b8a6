//! v2 response constructors and JSON encoding.

use bytes::Bytes;
use hyper::{
    Method, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
};
use tripod_common::durability::Durability;
use tripod_net::transport::service::HttpBody;
use tripod_storage::v2::{Action, Error, ErrorCode, Event, NodeView};

use super::time;
use crate::{
    etcd::{
        http::{
            context,
            path::escape,
            response::{self, json},
        },
        json::put_string,
    },
    service::{
        self,
        v2::{V2Error, V2Position},
    },
};

const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
const ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Builds etcd's response for an unknown path.
pub(super) fn not_found() -> Response<HttpBody> {
    response::text(StatusCode::NOT_FOUND, "404 page not found")
}

/// Builds a 405 response. `allowed` is the `Allow` header as etcd sends it.
pub(super) fn method_not_allowed(allowed: &'static str) -> Response<HttpBody> {
    let mut response = response::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    if !allowed.is_empty() {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    }
    response
}

/// Builds a redirect to the canonical form of a path.
pub(super) fn redirect(method: &Method, path: &[u8], query: Option<&str>) -> Response<HttpBody> {
    let mut location = escape(path);
    if let Some(query) = query {
        location.push('?');
        location.push_str(query);
    }
    response::redirect(method, &location)
}

/// Builds an error response for `members`, `stats` and `auth`.
pub(super) fn message(status: StatusCode, text: &str) -> Response<HttpBody> {
    let mut body = b"{\"message\":".to_vec();
    put_string(&mut body, text.as_bytes());
    body.push(b'}');
    json(status, body)
}

fn insert(response: &mut Response<HttpBody>, name: HeaderName, value: impl Into<HeaderValue>) {
    response.headers_mut().insert(name, value.into());
}

fn insert_cluster_id(response: &mut Response<HttpBody>, cluster_id: u64) {
    if let Ok(value) = HeaderValue::from_str(&format!("{cluster_id:x}")) {
        insert(response, CLUSTER_ID, value);
    }
}

/// Adds the cluster ID header to a members or auth response, unless it rejects the method.
pub(super) fn with_cluster_id(
    mut response: Response<HttpBody>,
    cluster_id: u64,
) -> Response<HttpBody> {
    if !response.headers().contains_key(header::ALLOW) {
        insert_cluster_id(&mut response, cluster_id);
    }
    response
}

/// Adds the cluster ID, store index and Raft position headers.
pub(super) fn with_position(
    mut response: Response<HttpBody>,
    cluster_id: u64,
    position: V2Position,
) -> Response<HttpBody> {
    insert_cluster_id(&mut response, cluster_id);
    insert(&mut response, ETCD_INDEX, position.index);
    insert(&mut response, RAFT_INDEX, position.raft_index);
    insert(&mut response, RAFT_TERM, position.raft_term);
    context::report_durability(response.headers_mut(), position.durability == Durability::Site);
    response
}

/// Builds the error response for a key request.
pub(super) fn error(error: &Error, cluster_id: Option<u64>) -> Response<HttpBody> {
    let (number, text, status) = error.code.describe();
    let mut body = format!("{{\"errorCode\":{number},\"message\":").into_bytes();
    put_string(&mut body, text.as_bytes());
    if !error.cause.is_empty() {
        body.extend_from_slice(b",\"cause\":");
        put_string(&mut body, &error.cause);
    }
    body.extend_from_slice(format!(",\"index\":{}}}\n", error.index).as_bytes());
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = json(status, body);
    if let Some(cluster_id) = cluster_id {
        insert_cluster_id(&mut response, cluster_id);
    }
    insert(&mut response, ETCD_INDEX, error.index);
    response
}

/// Builds the error response for a failed client call.
pub(super) fn failure(failure: V2Error, cluster_id: u64) -> Response<HttpBody> {
    let cause = match failure {
        V2Error::Rejected(rejection) => return error(&rejection, Some(cluster_id)),
        V2Error::Failed(cause) => cause,
    };
    // v2 has no error codes for site durability, so the status tells its failures apart.
    let (code, status) = match cause {
        service::Error::UnknownDurability => (ErrorCode::InvalidField, StatusCode::BAD_REQUEST),
        service::Error::RemoteSiteUnconfirmed { .. } => {
            (ErrorCode::RaftInternal, StatusCode::GATEWAY_TIMEOUT)
        }
        _ if cause.is_site_refusal() => (ErrorCode::RaftInternal, StatusCode::SERVICE_UNAVAILABLE),
        _ => (ErrorCode::RaftInternal, StatusCode::INTERNAL_SERVER_ERROR),
    };
    let mut response = error(&Error::new(code, cause.to_string()), Some(cluster_id));
    *response.status_mut() = status;
    response
}

/// Encodes an event as a JSON line, optionally without its nodes.
pub(super) fn event_line(event: &Event, omit_nodes: bool) -> Bytes {
    let mut out = b"{\"action\":".to_vec();
    put_string(&mut out, event.action.name().as_bytes());
    if !omit_nodes {
        out.extend_from_slice(b",\"node\":");
        put_node(&mut out, &event.node);
        if let Some(prev) = &event.prev {
            out.extend_from_slice(b",\"prevNode\":");
            put_node(&mut out, prev);
        }
    }
    out.extend_from_slice(b"}\n");
    out.into()
}

/// Returns whether `noValueOnSuccess` applies to `action`.
pub(super) fn can_omit_nodes(action: Action) -> bool {
    matches!(action, Action::Set | Action::Create | Action::Update | Action::CompareAndSwap)
}

/// Recursion is bounded by the maximum key depth.
fn put_node(out: &mut Vec<u8>, node: &NodeView) {
    let start = out.len();
    let name = |out: &mut Vec<u8>, name: &str| {
        out.extend_from_slice(if out.len() == start { b"{\"" } else { b",\"" });
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":");
    };
    if !node.key.is_empty() {
        name(out, "key");
        put_string(out, &node.key);
    }
    if let Some(value) = &node.value {
        name(out, "value");
        put_string(out, value);
    }
    if node.dir {
        name(out, "dir");
        out.extend_from_slice(b"true");
    }
    if let Some(expires_ns) = node.expires_ns {
        name(out, "expiration");
        put_string(out, time::rfc3339(expires_ns).as_bytes());
    }
    if node.ttl_s != 0 {
        name(out, "ttl");
        out.extend_from_slice(node.ttl_s.to_string().as_bytes());
    }
    if !node.nodes.is_empty() {
        name(out, "nodes");
        for (index, child) in node.nodes.iter().enumerate() {
            out.push(if index == 0 { b'[' } else { b',' });
            put_node(out, child);
        }
        out.push(b']');
    }
    for (field, index) in [("modifiedIndex", node.modified), ("createdIndex", node.created)] {
        if index != 0 {
            name(out, field);
            out.extend_from_slice(index.to_string().as_bytes());
        }
    }
    if out.len() == start {
        out.push(b'{');
    }
    out.push(b'}');
}
