//! Admission control: the plugins and webhooks that may change or reject a write.
//!
//! A built-in plugin is a synchronous function of the request's [`Attributes`] and its object, and
//! is listed in [`MUTATING`] or [`VALIDATING`]. The registry runs the mutating plugins and webhooks
//! before validation, and the validating ones after it, with the policies between those two.
//! Quota comes last.

mod claim_resize;
mod defaults;
mod external_ips;
mod ingress;
mod limit_ranger;
mod load_balancer;
mod matching;
mod node_restriction;
mod pod_security;
pub(crate) mod policy;
mod priority;
pub(crate) mod quota;
mod runtime_class;
pub(crate) mod service_account;
pub(crate) mod storage_limit;
#[cfg(test)]
mod tests;
mod view;
pub(crate) mod webhook;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tripod_kube_api::{kinds::Resource, meta::text, status::Status};

use crate::{
    authn::User,
    cache::WatchCache,
    object::Object,
    resources::namespaces,
    settings::{Environment, Settings},
    store::object_key,
};

/// Changes the object of a create or update. It runs again after a webhook changed the object and
/// after a cache miss, so it must be idempotent.
type Mutator = fn(&Attributes<'_>, &mut Value) -> Result<(), Status>;
/// Checks any operation. The object is null for a delete.
type Validator = fn(&Attributes<'_>, &Value) -> Result<(), Status>;

/// Mutating plugins, in order.
const MUTATING: &[Mutator] = &[
    limit_ranger::mutate,
    service_account::mutate,
    priority::mutate,
    defaults::add_tolerations,
    defaults::taint_new_node,
    defaults::set_class,
    defaults::add_protection_finalizer,
    runtime_class::mutate,
];

/// Validating plugins, in order.
const VALIDATING: &[Validator] = &[
    node_restriction::validate,
    limit_ranger::validate,
    pod_security::validate,
    priority::validate,
    claim_resize::validate,
    runtime_class::validate,
    external_ips::validate,
    ingress::validate,
    load_balancer::validate,
    storage_limit::validate,
];

/// Maximum number of warnings in a response, and of annotations in its audit event.
const WARNINGS_MAX: usize = 32;

/// The kind of access that is being admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
    /// Exec, attach, port-forward or proxy.
    Connect,
}

impl Operation {
    /// Returns the name used in webhook rules and reviews.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// The distinct warnings of one request, and its audit annotations. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Notes>>);

#[derive(Debug, Default)]
struct Notes {
    messages: Vec<String>,
    annotations: BTreeMap<String, String>,
}

impl Warnings {
    fn add(&self, message: String) {
        let messages = &mut self.0.lock().messages;
        if !message.is_empty() && messages.len() < WARNINGS_MAX && !messages.contains(&message) {
            messages.push(message);
        }
    }

    /// Removes and returns all warnings.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().messages)
    }

    /// Removes and returns all audit annotations.
    pub(crate) fn take_annotations(&self) -> BTreeMap<String, String> {
        std::mem::take(&mut self.0.lock().annotations)
    }
}

/// A request's place in flow control.
pub(crate) trait RequestSeat: Send + Sync {
    /// Gives up the current seat, and waits for one in `lane`. Fails with status 429.
    fn move_to(&self, lane: String) -> BoxFuture<'_, Result<(), Status>>;
}

/// Who writes, and through which API request.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    pub(crate) user: User,
    /// The resource in the request's URL. Controllers use the storage version.
    pub(crate) requested: Option<Resource>,
    /// The request's `fieldManager` and `fieldValidation`, or null.
    pub(crate) options: Value,
    /// `None` if nobody reads them.
    pub(crate) warnings: Option<Warnings>,
    /// `None` if the caller is exempt from flow control.
    pub(crate) seat: Option<Weak<dyn RequestSeat>>,
}

impl Caller {
    /// Returns `resource` in the version of the request, or unchanged if another one was requested.
    pub(crate) fn requested_version<'a>(&'a self, resource: &'a Resource) -> &'a Resource {
        self.requested.as_ref().filter(|requested| requested.is(resource)).unwrap_or(resource)
    }
}

/// Everything about a request except its object.
pub(crate) struct Attributes<'a> {
    pub(crate) user: &'a User,
    pub(crate) operation: Operation,
    /// The resource, in the version of `old` and of the object.
    pub(crate) resource: &'a Resource,
    /// Empty for the main resource.
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    /// Empty until a name is generated.
    pub(crate) name: &'a str,
    /// The stored object: for an update or delete, and the pod of a binding or eviction.
    pub(crate) old: Option<&'a Value>,
    /// The revision of `old`, which holds no `resourceVersion`.
    pub(crate) old_revision: i64,
    pub(crate) dry_run: bool,
    /// The fields of `DeleteOptions`, for a delete.
    pub(crate) delete_options: Option<&'a Value>,
    pub(crate) caller: &'a Caller,
    pub(crate) cache: &'a WatchCache,
    pub(crate) env: &'a (dyn Environment + 'static),
    pub(crate) settings: &'a Settings,
    pub(crate) misses: Mutex<CacheMisses>,
}

/// The objects that [`Attributes::lookup`] did not find, by store key.
#[derive(Debug, Default)]
pub(crate) struct CacheMisses {
    last: Option<String>,
    /// Keys that the request has already waited for.
    awaited: Vec<String>,
}

impl Attributes<'_> {
    /// Returns whether the request is for `resource` or one of its subresources.
    pub(crate) fn is(&self, resource: &Resource) -> bool {
        self.resource.is(resource)
    }

    /// Returns whether the request creates an object of `resource`.
    pub(crate) fn creates(&self, resource: &Resource) -> bool {
        self.operation == Operation::Create && self.subresource.is_empty() && self.is(resource)
    }

    /// Returns an object from the cache. If a plugin rejects the request after a miss, and the
    /// store has the object, the plugins run again once the cache has caught up.
    pub(crate) fn lookup(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Object>> {
        let found = self.cache.object(resource, namespace, name);
        if found.is_none() {
            self.misses.lock().last = Some(object_key(resource, namespace, name));
        }
        found
    }

    /// Returns the key of the last missed object, unless it was returned before.
    pub(crate) fn take_missed_key(&self) -> Option<String> {
        let mut misses = self.misses.lock();
        let key = misses.last.take().filter(|key| !misses.awaited.contains(key))?;
        misses.awaited.push(key.clone());
        Some(key)
    }

    /// Returns the request's Namespace, or `None` for a cluster-scoped resource.
    pub(crate) fn namespace_object(&self) -> Option<Arc<Object>> {
        self.resource.is_namespaced.then(|| self.lookup(namespaces(), "", self.namespace))?
    }

    /// Adds a warning to the response.
    pub(crate) fn warn(&self, message: String) {
        if let Some(warnings) = &self.caller.warnings {
            warnings.add(message);
        }
    }

    /// Adds an annotation to the audit event, unless it is empty or the key has one already.
    fn annotate(&self, key: String, value: &str) {
        let Some(warnings) = self.caller.warnings.as_ref().filter(|_| !value.is_empty()) else {
            return;
        };
        let annotations = &mut warnings.0.lock().annotations;
        if annotations.len() < WARNINGS_MAX {
            annotations.entry(key).or_insert_with(|| value.to_owned());
        }
    }

    /// Returns a `Forbidden` error that names the object, by `generateName` if it has no name yet.
    pub(crate) fn forbidden(&self, object: &Value, reason: &str) -> Status {
        let name =
            if self.name.is_empty() { text(object, "metadata.generateName") } else { self.name };
        Status::forbidden(self.resource, name, reason)
    }
}

/// Runs the mutating plugins.
pub(crate) fn mutate(attrs: &Attributes<'_>, object: &mut Value) -> Result<(), Status> {
    use tripod_allocator::measure;
    // Writes are limited by the size that they have before this, and then wait for webhooks.
    const GROWTH_BYTES_FREE: usize = 256 << 10;
    const GROWTH_FACTOR_MAX: usize = 10;
    let (result, growth) = measure(|| MUTATING.iter().try_for_each(|plugin| plugin(attrs, object)));
    let added = growth.net.max(0).unsigned_abs();
    if result.is_ok() && added > GROWTH_BYTES_FREE {
        let bytes = measure(|| object.clone()).1.peak;
        if bytes > GROWTH_BYTES_FREE && bytes > GROWTH_FACTOR_MAX * bytes.saturating_sub(added) {
            return Err(Status::entity_too_large(&format!(
                "admission adds {added} bytes of memory to the object; shorten the imagePullSecrets \
                 of its service account, or the defaults of its LimitRanges"
            )));
        }
    }
    result
}

/// Runs the validating plugins.
pub(crate) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    VALIDATING.iter().try_for_each(|plugin| plugin(attrs, object))
}
