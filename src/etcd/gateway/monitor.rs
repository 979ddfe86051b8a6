//! The handler for `--listen-metrics-urls`.

use std::rc::Rc;

use futures::future::LocalBoxFuture;
use hyper::{Request, Response, StatusCode};
use tripod_net::transport::service::{CallContext, HttpBody, HttpHandler};

use super::{HealthSource, Observer, health, observe};
use crate::etcd::http::response;

/// Serves only metrics and health.
#[derive(Clone)]
pub(crate) struct MetricsHandler {
    health: Rc<dyn HealthSource>,
    observer: Rc<dyn Observer>,
}

impl MetricsHandler {
    /// Creates a handler from a member's health and metrics sources.
    pub(crate) fn new(health: Rc<dyn HealthSource>, observer: Rc<dyn Observer>) -> Self {
        Self { health, observer }
    }

    async fn serve(self, request: Request<HttpBody>) -> Response<HttpBody> {
        let (method, uri) = (request.method(), request.uri());
        match uri.path() {
            "/metrics" => observe::metrics(&*self.observer, request.headers()).await,
            "/health" => health::health(method, uri, &*self.health).await,
            path => match health::Probe::find(path) {
                Some(probe) => probe.serve(method, uri, &*self.health).await,
                None => response::text(StatusCode::NOT_FOUND, "404 page not found"),
            },
        }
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
