//! Selects handlers per listener when gRPC and HTTP use separate ports.
//!
//! Source: etcd `--listen-client-http-urls`, <https://etcd.io/docs/latest/op-guide/configuration/>.

use std::rc::Rc;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, StatusCode};

use super::{Handlers, Protocols};
use crate::transport::{
    connection::{BufferUsage, Drain, Environment, Http1Limits},
    limits::Limits,
    service::{CallContext, HttpBody, HttpHandler, NoServices, Services},
};

/// Per-thread connection environments. They have different handlers but share limits and memory
/// accounting.
pub(super) struct Environments {
    both: Rc<Environment>,
    grpc: Rc<Environment>,
    http: Rc<Environment>,
}

impl Environments {
    pub(super) fn new(handlers: Handlers, limits: Limits, http1: &Http1Limits) -> Self {
        let limits = Rc::new(limits);
        let drain = Rc::new(Drain::default());
        let buffered = Rc::new(BufferUsage::default());
        let environment = |services: Rc<dyn Services>, http: Rc<dyn HttpHandler>| {
            Rc::new(Environment {
                services,
                http,
                limits: Rc::clone(&limits),
                http1: http1.clone(),
                drain: Rc::clone(&drain),
                buffered: Rc::clone(&buffered),
            })
        };
        let Handlers { services, http, .. } = handlers;
        Self {
            both: environment(Rc::clone(&services), Rc::clone(&http)),
            grpc: environment(services, Rc::new(RejectHttp)),
            http: environment(Rc::new(NoServices(HTTP_ONLY_MESSAGE)), http),
        }
    }

    pub(super) fn get(&self, protocols: Protocols) -> &Rc<Environment> {
        match protocols {
            Protocols::Both => &self.both,
            Protocols::Grpc => &self.grpc,
            Protocols::Http => &self.http,
        }
    }

    /// Starts draining the connections of all environments.
    pub(super) fn begin_drain(&self) {
        self.both.drain.start();
    }
}

/// Error message for gRPC calls on an HTTP-only listener.
const HTTP_ONLY_MESSAGE: &str = "this port serves only HTTP; use --listen-client-urls for gRPC";

/// Rejects plain HTTP requests on a gRPC-only listener.
struct RejectHttp;

impl HttpHandler for RejectHttp {
    fn handle(
        &self,
        _request: Request<HttpBody>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let text = "this port serves only gRPC; use --listen-client-http-urls for HTTP\n";
        let body = Full::new(Bytes::from_static(text.as_bytes())).map_err(|never| match never {});
        let mut response = Response::new(body.boxed_unsync());
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        Box::pin(std::future::ready(response))
    }
}
