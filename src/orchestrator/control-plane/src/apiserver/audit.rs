//! What the API server learns about a request, for the host's audit log.

use std::{collections::BTreeMap, sync::Arc};

use hyper::Method;
use parking_lot::Mutex;

use super::target::{Query, Target};
use crate::authn::User;

/// A request extension that the API server fills in as it handles the request. The host can read it
/// even if the request is canceled.
#[derive(Clone, Debug, Default)]
pub struct AuditContext(Arc<Mutex<AuditAttributes>>);

/// The attributes of a request. Each is `None` until it is known.
#[derive(Debug, Default)]
pub struct AuditAttributes {
    /// The authenticated user.
    pub user: Option<User>,
    /// The user that `user` was allowed to impersonate.
    pub impersonated_user: Option<User>,
    /// The target, if the path names a resource of the catalog.
    pub target: Option<AuditTarget>,
    /// The authorizer's decision.
    pub is_allowed: Option<bool>,
    /// What admission policies have noted, and whether the body asks for a dry run.
    pub annotations: BTreeMap<String, String>,
}

/// The verb and target of a resource request. Fields that do not apply are empty.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are the authorization attributes of the same names")]
pub struct AuditTarget {
    pub verb: &'static str,
    pub group: String,
    pub version: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
}

impl AuditContext {
    /// Removes and returns the attributes.
    #[must_use]
    pub fn take(&self) -> AuditAttributes {
        std::mem::take(&mut self.0.lock())
    }
}

/// Records attributes, if the request is audited.
#[derive(Clone, Debug, Default)]
pub(super) struct Auditor(pub(super) Option<AuditContext>);

impl Auditor {
    pub(super) fn record(&self, update: impl FnOnce(&mut AuditAttributes)) {
        if let Some(context) = &self.0 {
            update(&mut context.0.lock());
        }
    }

    pub(super) fn record_target(&self, target: &Target, method: &Method, query: &Query) {
        self.record(|attributes| {
            let action = target.action(method, query);
            attributes.target = Some(AuditTarget {
                verb: target.verb(method, query),
                group: action.group.to_owned(),
                version: target.resource.version.to_string(),
                resource: action.resource.to_owned(),
                subresource: action.subresource.to_owned(),
                namespace: action.namespace.to_owned(),
                name: action.name.to_owned(),
            });
        });
    }

    /// Records the name of a new object, which is in the body instead of the path.
    pub(super) fn record_name(&self, name: &str) {
        self.record(|attributes| {
            if let Some(target) = &mut attributes.target {
                name.clone_into(&mut target.name);
            }
        });
    }
}
