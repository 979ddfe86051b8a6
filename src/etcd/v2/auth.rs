//! `/v2/auth`. Responds like etcd with v2 authentication disabled, and rejects creating users and
//! roles.

use hyper::{Method, Response, StatusCode};
use tripod_net::transport::service::HttpBody;

use super::{Head, response, split_first};
use crate::etcd::http::response::json;

const ROOT: &str =
    "{\"role\":\"root\",\"permissions\":{\"kv\":{\"read\":[\"/*\"],\"write\":[\"/*\"]}}}";

/// Serves a request. `rest` is the path after `/v2/auth/`.
pub(super) fn serve(head: &Head<'_>, rest: &[u8]) -> Response<HttpBody> {
    let (first, name) = split_first(rest);
    let name = String::from_utf8_lossy(name.unwrap_or_default()).into_owned();
    match (first, name.as_str()) {
        (b"enable", "") if rest == b"enable" => enable(head.method),
        (b"users", "") => list(head.method, "{\"users\":null}\n".to_owned()),
        (b"roles", "") => list(head.method, format!("{{\"roles\":[{ROOT}]}}\n")),
        (b"roles", "root") if head.method == Method::GET => {
            json(StatusCode::OK, format!("{ROOT}\n"))
        }
        (b"roles", "root") if head.method == Method::DELETE => {
            let text = "auth: Cannot modify role root: is root role.";
            response::message(StatusCode::FORBIDDEN, text)
        }
        (b"users" | b"roles", name) if name.contains('/') => {
            response::message(StatusCode::BAD_REQUEST, "Invalid path")
        }
        (b"users", name) => missing_entry(head.method, "User", name, "does not exist"),
        (b"roles", name) => missing_entry(head.method, "Role", name, "doesn't exist."),
        _ => response::not_found(),
    }
}

fn enable(method: &Method) -> Response<HttpBody> {
    match *method {
        Method::GET => json(StatusCode::OK, "{\"enabled\":false}\n"),
        Method::PUT => response::message(
            StatusCode::CONFLICT,
            "auth: No root user available, please create one",
        ),
        Method::DELETE => response::message(StatusCode::CONFLICT, "auth: already disabled"),
        _ => response::method_not_allowed("GET,PUT,DELETE"),
    }
}

fn list(method: &Method, body: String) -> Response<HttpBody> {
    if method == Method::GET {
        json(StatusCode::OK, body)
    } else {
        response::method_not_allowed("GET")
    }
}

/// Responds for a user or role that does not exist. `delete_message` is etcd's wording for DELETE.
fn missing_entry(
    method: &Method,
    kind: &str,
    name: &str,
    delete_message: &str,
) -> Response<HttpBody> {
    match *method {
        Method::GET => {
            let text = format!("auth: {kind} {name} does not exist.");
            response::message(StatusCode::NOT_FOUND, &text)
        }
        Method::DELETE => response::message(
            StatusCode::NOT_FOUND,
            &format!("auth: {kind} {name} {delete_message}"),
        ),
        Method::PUT => response::message(
            StatusCode::NOT_IMPLEMENTED,
            "v2 users and roles are not supported; use v3 authentication, which disables \
             the v2 API",
        ),
        _ => response::method_not_allowed("GET,PUT,DELETE"),
    }
}
