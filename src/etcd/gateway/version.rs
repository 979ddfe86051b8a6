//! `/version`.

use hyper::{Method, Response, StatusCode};
use tripod_net::transport::service::HttpBody;

use super::HealthSource;
use crate::etcd::http::response;

/// The etcd release that this server is compatible with.
pub(super) const SERVER_VERSION: &str = crate::version::ETCD;

/// The cluster version that etcd reports until the members have agreed on one.
const NOT_DECIDED: &str = "not_decided";

/// Serves `/version` in etcd 3.5's format, which all clients since 3.0 understand. The `storage`
/// field of 3.6 is omitted because it describes etcd's database file.
pub(super) fn serve(method: &Method, member: &dyn HealthSource) -> Response<HttpBody> {
    if method != Method::GET {
        return response::only_get();
    }
    let cluster = member.cluster_version();
    let cluster = cluster.as_deref().unwrap_or(NOT_DECIDED);
    let body = format!(r#"{{"etcdserver":"{SERVER_VERSION}","etcdcluster":"{cluster}"}}"#);
    response::json(StatusCode::OK, body)
}
