//! Opens the audit log, and audits the administrative requests of the client port that are plain
//! HTTP: the recovery API and the v2 API's members and users.

use std::{
    rc::Rc,
    sync::{Arc, OnceLock},
};

use futures::future::LocalBoxFuture;
use hyper::{Request, Response};
use tripod_net::transport::service::{CallContext, HttpBody, HttpHandler};

use super::StartError;
use crate::{
    audit::{AuditLog, Event, ObjectRef, Record, Stage, User},
    centers::protocol::PATH_PREFIX,
    config::Config,
    etcd::v2,
};

/// Opens the member's audit log.
pub(super) fn open(config: &Config) -> Result<AuditLog, StartError> {
    AuditLog::open(&config.audit_log).map_err(|source| StartError::Io {
        action: format!("open the audit log {}", config.audit_log.path.display()),
        source,
    })
}

/// A request extension through which a handler adds the parameters from the body to the event.
#[derive(Clone, Debug, Default)]
pub(super) struct Parameters(Arc<OnceLock<String>>);

impl Parameters {
    pub(super) fn set(&self, text: String) {
        self.0.get_or_init(|| text);
    }
}

/// Audits the administrative requests that `inner` serves.
pub(super) fn with_audit(log: &AuditLog, inner: Rc<dyn HttpHandler>) -> Rc<dyn HttpHandler> {
    if log.is_enabled() { Rc::new(Handler { log: log.clone(), inner }) } else { inner }
}

struct Handler {
    log: AuditLog,
    inner: Rc<dyn HttpHandler>,
}

/// A request in progress, which may be canceled at any time.
struct InProgress(Record, Parameters);

impl Drop for InProgress {
    fn drop(&mut self) {
        let parameters = self.1.0.get().map(|text| ("tripod.io/request".into(), text.clone()));
        self.0.event.annotations.extend(parameters);
    }
}

/// Returns the target of an administrative request, or `None` for any other.
fn target(request: &Request<HttpBody>) -> Option<ObjectRef> {
    let path = request.uri().path();
    // The JSON gateway's calls are audited as gRPC methods.
    if path.starts_with("/v3/") || request.method().is_safe() {
        return None;
    }
    if let Some(name) = path.strip_prefix(PATH_PREFIX) {
        return Some(ObjectRef::in_store("operations", name.to_owned()));
    }
    let path = v2::match_path(request.uri())?;
    let path = String::from_utf8_lossy(path.strip_prefix(b"/v2/")?);
    let (resource, name) = path.split_once('/').unwrap_or((&path, ""));
    ["members", "auth"].contains(&resource).then(|| ObjectRef::in_store(resource, name.to_owned()))
}

impl HttpHandler for Handler {
    fn handle(
        &self,
        mut request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let Some(target) = target(&request) else { return self.inner.handle(request, context) };
        let mut event = Event::from_http(&request, context.remote);
        (event.user, event.object_ref) = (User::from_certificate(&context), Some(target));
        let mut in_progress = InProgress(self.log.start(event), Parameters::default());
        request.extensions_mut().insert(in_progress.1.clone());
        let response = self.inner.handle(request, context);
        Box::pin(async move {
            let response = response.await;
            in_progress.0.respond(Stage::ResponseComplete, response.status().as_u16());
            drop(in_progress);
            response
        })
    }
}
