//! etcd's v2 HTTP API: keys, members, machines, statistics.
//!
//! Invariants:
//! - statuses, headers and bodies match etcd 3.5.1 with `--enable-v2`;
//! - request parsing (`request`, `form`) does no I/O;
//! - a waiting client holds a queue but no thread, and is cleaned up on disconnect.
//!
//! v2 users and roles are not implemented, so `auth` responds as etcd does when there are none.
//! Because v3 permissions do not cover v2 keys, every v2 request is rejected while authentication
//! is enabled.

mod auth;
mod keys;
mod members;
mod request;
mod response;
mod stats;
#[cfg(test)]
mod tests;
mod time;
mod wait;

use std::sync::Arc;

use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use tripod_common::role::ClientRole;
use tripod_net::transport::service::{HttpBody, Unsent};
use tripod_storage::v2::{Error, ErrorCode};

use crate::{
    etcd::http::form,
    service::{Service, v2::V2Service},
};

/// The v2 API handler. There is one per front-end thread.
#[derive(Debug)]
pub(crate) struct V2 {
    client: Service,
    service: Arc<V2Service>,
    max_request_bytes: usize,
}

/// A request without its body.
struct Head<'a> {
    method: &'a Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    unsent: &'a Unsent,
}

/// Rejects the request if authentication is enabled.
fn v2_allowed(auth_enabled: bool) -> Result<(), Error> {
    if auth_enabled {
        let cause = "Insufficient credentials";
        return Err(Error::new(ErrorCode::Unauthorized, cause));
    }
    Ok(())
}

/// Returns the lowest certificate role that may use `method` on `/v2/RESOURCE`. The v2 store has no
/// reserved keys.
fn required_role(method: &Method, resource: &[u8]) -> ClientRole {
    let is_read = method == Method::GET || method == Method::HEAD;
    match (resource, is_read) {
        (b"keys", true) => ClientRole::Viewer,
        (b"keys", false) => ClientRole::Application,
        (b"members" | b"machines" | b"stats", true) => ClientRole::Member,
        _ => ClientRole::Operator,
    }
}

/// Returns the decoded path if the request is for the v2 API, whether or not the path is canonical.
pub(crate) fn match_path(uri: &Uri) -> Option<Vec<u8>> {
    let path = form::unescape(uri.path().as_bytes(), false).ok()?;
    let is_v2 = path.starts_with(b"/v2/") || path == b"/v2" || clean(&path).starts_with(b"/v2/");
    is_v2.then_some(path)
}

/// Returns the canonical form of a path, keeping a trailing slash.
fn clean(path: &[u8]) -> Vec<u8> {
    let mut clean = tripod_storage::v2::path::clean(path).to_vec();
    if path.ends_with(b"/") && clean.len() > 1 {
        clean.push(b'/');
    }
    clean
}

impl V2 {
    /// Creates a handler on top of `client`.
    #[must_use]
    pub(crate) fn new(client: Service, service: Arc<V2Service>, max_request_bytes: usize) -> Self {
        Self { client: client.with_default_durability(), service, max_request_bytes }
    }

    /// Serves a request. `path` is the result of [`match_path`], and `role` limits the client.
    pub(super) async fn serve(
        &self,
        path: &[u8],
        request: Request<HttpBody>,
        auth_enabled: bool,
        role: Option<ClientRole>,
        unsent: &Unsent,
    ) -> Response<HttpBody> {
        let clean = clean(path);
        if clean != path {
            return response::redirect(request.method(), &clean, request.uri().query());
        }
        let (parts, body) = request.into_parts();
        let head = Head { method: &parts.method, uri: &parts.uri, headers: &parts.headers, unsent };
        let Some(rest) = path.strip_prefix(b"/v2/") else { return response::not_found() };
        let (first, rest) = split_first(rest);
        if let Err(error) = v2_allowed(auth_enabled) {
            return match first {
                b"keys" => response::error(&error, Some(self.client.identity().cluster_id)),
                _ => response::message(StatusCode::UNAUTHORIZED, "Insufficient credentials"),
            };
        }
        if let Err(denied) = required_role(head.method, first).require(role) {
            return response::message(StatusCode::FORBIDDEN, &denied.to_string());
        }
        match (first, rest) {
            (b"keys", rest) => self.keys(&head, rest.unwrap_or_default(), body).await,
            (b"members", rest) => {
                let response = self.members(&head, rest, body).await;
                response::with_cluster_id(response, self.client.identity().cluster_id)
            }
            (b"machines", None) => self.machines(&head),
            (b"stats", Some(b"self")) => self.self_stats(&head),
            (b"stats", Some(b"store")) => self.store_stats(&head),
            (b"stats", Some(b"leader")) => self.leader_stats(&head),
            (b"auth", Some(rest)) => {
                let response = auth::serve(&head, rest);
                response::with_cluster_id(response, self.client.identity().cluster_id)
            }
            _ => response::not_found(),
        }
    }
}

/// Splits a path at its first slash.
fn split_first(path: &[u8]) -> (&[u8], Option<&[u8]>) {
    match path.iter().position(|&byte| byte == b'/') {
        Some(index) => (&path[..index], path.get(index + 1..)),
        None => (path, None),
    }
}
