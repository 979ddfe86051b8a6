//! The handler for `--listen-metrics-urls`.

use std::rc::Rc;

use futures::future::LocalBoxFuture;
use hyper::{Request, Response, StatusCode, header};

use super::{HealthSource, Observer, health, observe, response};
use crate::net::transport::service::{CallContext, HttpBody, HttpHandler};

/// Serves only metrics and health. As in etcd, responses have no CORS headers.
#[derive(Clone)]
pub struct MetricsHandler {
    health: Rc<dyn HealthSource>,
    observer: Rc<dyn Observer>,
}

impl MetricsHandler {
    /// Creates a handler from a member's health and metrics sources.
    pub fn new(health: Rc<dyn HealthSource>, observer: Rc<dyn Observer>) -> Self {
        Self { health, observer }
    }

    async fn serve(self, request: Request<HttpBody>) -> Response<HttpBody> {
        let (method, uri) = (request.method(), request.uri());
        let mut response = match uri.path() {
            "/metrics" => observe::metrics(&*self.observer, request.headers()).await,
            "/health" => health::health(method, uri, &*self.health).await,
            path => match health::Probe::find(path) {
                Some(probe) => probe.serve(method, uri, &*self.health).await,
                None => response::text(StatusCode::NOT_FOUND, "404 page not found"),
            },
        };
        for name in [
            header::ACCESS_CONTROL_ALLOW_ORIGIN,
            header::ACCESS_CONTROL_ALLOW_METHODS,
            header::ACCESS_CONTROL_ALLOW_HEADERS,
        ] {
            response.headers_mut().remove(name);
        }
        response
    }
}

impl HttpHandler for MetricsHandler {
    fn handle(
        &self,
        request: Request<HttpBody>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        Box::pin(self.clone().serve(request))
    }
}
