//! Audits the requests of the Kubernetes API.

use std::net::SocketAddr;

use hyper::{Request, Response, StatusCode, header::HeaderValue};
use tripod_control_plane::apiserver::{self, AuditAttributes, AuditContext, is_public_path};

use crate::audit::{AuditLog, Event, ObjectRef, Record, Stage, User};

/// A request in progress. It is logged when this is dropped, with what the API server has learned.
pub(super) struct AuditedRequest {
    record: Record,
    context: AuditContext,
}

impl AuditedRequest {
    /// Starts auditing `request`, unless the log is disabled or the request is a health check.
    pub(super) fn start<B>(
        log: &AuditLog,
        request: &mut Request<B>,
        remote: Option<SocketAddr>,
    ) -> Option<Self> {
        if !log.is_enabled() || is_public_path(request.uri().path()) {
            return None;
        }
        let context = AuditContext::default();
        request.extensions_mut().insert(context.clone());
        Some(Self { record: log.start(Event::from_http(request, remote)), context })
    }

    /// Logs the request, and tells the client the ID of its event.
    pub(super) fn finish<B>(mut self, response: &mut Response<B>, is_long_running: bool) {
        // kube-apiserver also logs a failed authentication at the earlier stage.
        let is_early = is_long_running
            || [StatusCode::SWITCHING_PROTOCOLS, StatusCode::UNAUTHORIZED]
                .contains(&response.status());
        let stage = if is_early { Stage::ResponseStarted } else { Stage::ResponseComplete };
        self.record.respond(stage, response.status().as_u16());
        if let Ok(id) = HeaderValue::from_str(&self.record.event.audit_id) {
            response.headers_mut().insert("audit-id", id);
        }
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        let AuditAttributes { user, impersonated_user, target, is_allowed, annotations } =
            self.context.take();
        let convert = |apiserver::User { name, groups, uid, extra }| User {
            username: name,
            uid,
            groups,
            extra,
        };
        let event = &mut self.record.event;
        event.user = user.map(convert).unwrap_or_default();
        event.impersonated_user = impersonated_user.map(convert);
        if let Some(target) = target {
            if !target.verb.is_empty() {
                target.verb.clone_into(&mut event.verb);
            }
            // A GET can also run a command.
            let is_read =
                ["get", "list", "watch"].contains(&target.verb) && target.subresource.is_empty();
            // Everybody may create reviews, and could fill the log with long ones.
            let is_review =
                target.resource.ends_with("reviews") && target.group.ends_with(".k8s.io");
            event.is_uri_kept = is_allowed == Some(true) && !is_read && !is_review;
            event.object_ref = Some(ObjectRef {
                resource: target.resource,
                namespace: target.namespace,
                name: target.name,
                api_group: target.group,
                api_version: target.version,
                subresource: target.subresource,
            });
        }
        event.annotations.extend(annotations.into_iter().map(|(key, value)| (key.into(), value)));
        if let Some(is_allowed) = is_allowed {
            let decision = if is_allowed { "allow" } else { "forbid" };
            event.annotations.insert("authorization.k8s.io/decision".into(), decision.to_owned());
        }
    }
}
