//! WebSocket upgrades for paths under `/v3/`.

use hyper::{
    Request, Response, StatusCode,
    header::{self, HeaderValue},
};
use tripod_net::transport::{
    service::{CallContext, HttpBody, Websocket},
    websocket::{self, Accepted},
};

use super::Gateway;
use crate::etcd::http::{
    path::{self, Target},
    response,
};

impl Gateway {
    /// Responds to a WebSocket handshake. Returns `None` for other requests and for paths that do
    /// not support WebSockets.
    pub(super) fn handshake(
        &self,
        request: &Request<HttpBody>,
        context: &CallContext,
    ) -> Option<Response<HttpBody>> {
        if context.websocket != Websocket::Upgradable
            || !self.config.grpc_gateway
            || !websocket::is_upgrade_request(request.headers())
        {
            return None;
        }
        let Target::Path(path) = path::resolve(request.uri().path()) else { return None };
        path.starts_with("/v3/").then(|| self.upgrade(request, context))
    }

    fn upgrade(&self, request: &Request<HttpBody>, context: &CallContext) -> Response<HttpBody> {
        if let Some(rejection) = self.reject_common_name(context) {
            return rejection;
        }
        let headers = match websocket::accept(request.method(), request.headers()) {
            Ok(headers) => headers,
            Err(status) => {
                let reason = status.canonical_reason().unwrap_or_default();
                let mut rejection = response::text(status, reason);
                let version = HeaderValue::from_static("13");
                rejection.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, version);
                return rejection;
            }
        };
        let mut response = response::empty(StatusCode::SWITCHING_PROTOCOLS);
        *response.headers_mut() = headers.into_iter().collect();
        let message_bytes_max = self.config.json_bytes_max();
        response.extensions_mut().insert(Accepted { message_bytes_max });
        response
    }
}
