//! Keeps one namespace from exhausting the members' memory or the store's backend quota.
//!
//! Unlike a ResourceQuota, the limits apply by default and count bytes. They also apply to what
//! controllers create. Usage comes from the watch cache, so concurrent writes can exceed a limit
//! by their own size. A delete is refused only if it rewrites an object that is already
//! terminating.

use serde_json::Value;
use tripod_kube_api::{
    meta::{is_terminating, items},
    status::Status,
};

use super::{Attributes, Operation};
use crate::{
    authz::node::{LEASE_NAMESPACE, node_name},
    ca::MASTERS_GROUP,
    object::estimate_cost,
    resources::{events, nodes},
};

/// The default limit, plus an allowance for the pods that each node can run.
const BASE_BYTES: u64 = 128 << 20;
const BYTES_PER_NODE: u64 = 512 << 10;
/// Events have a separate limit, and existing objects may grow beyond theirs, by this fraction.
const EXTRA_DIVISOR: u64 = 4;
/// An object with at most this many finalizers can lose them even while writes are throttled,
/// provided that it does not grow.
const FINALIZERS_MAX: usize = 8;
const RETRY_AFTER_S: u64 = 10;

fn is_exempt(attrs: &Attributes<'_>) -> bool {
    // A node may create any number of Events, in any namespace.
    let is_node_event = attrs.is(events()) && node_name(attrs.user).is_some();
    ["", "kube-system", LEASE_NAMESPACE].contains(&attrs.namespace) && !is_node_event
        || attrs.user.is_in_group(MASTERS_GROUP)
        || !attrs.resource.is_stored()
}

/// Rejects a write that takes a namespace over its limits.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    let namespace = attrs.namespace;
    if !attrs.creates(attrs.resource) && attrs.operation != Operation::Update || is_exempt(attrs) {
        return Ok(());
    }
    let finalizers = |object| items(object, "metadata.finalizers").count();
    let cost = |object: &Value| estimate_cost(attrs.resource, object.to_string().as_bytes());
    if attrs.old.is_some_and(|old| {
        (finalizers(object) + 1..=FINALIZERS_MAX).contains(&finalizers(old))
            && cost(object) <= cost(old)
    }) {
        return Ok(());
    }
    let usage = attrs.cache.namespace_usage(namespace);
    let default = || BASE_BYTES + BYTES_PER_NODE * attrs.cache.count(nodes()) as u64;
    let limit = attrs.settings.namespace_storage_bytes.unwrap_or_else(default);
    let (what, used, limit) = match attrs.is(events()) {
        true => ("Events", usage.events, limit / EXTRA_DIVISOR),
        false => ("objects", usage.objects, limit),
    };
    let is_over = match attrs.old {
        None => used >= limit,
        Some(old) => {
            used >= limit.saturating_add(limit / EXTRA_DIVISOR) && cost(object) > cost(old)
        }
    };
    if is_over {
        let reason = format!(
            "exceeded the storage limit of namespace {namespace}: its {what} use {used} of {limit} \
             bytes; delete some, or raise --namespace-storage-bytes"
        );
        return Err(attrs.forbidden(object, &reason));
    }
    check_history(attrs)
}

/// Throttles a delete that stores `new` in place of a terminating object. Changing the propagation
/// policy or shortening the grace period can be repeated without end.
pub(crate) fn validate_delete(attrs: &Attributes<'_>, new: &Value) -> Result<(), Status> {
    let Some(old) = attrs.old.filter(|old| is_terminating(old)) else { return Ok(()) };
    let has_grace = |object: &Value| object["metadata"]["deletionGracePeriodSeconds"] != 0;
    let ends_grace = has_grace(old) && !has_grace(new);
    if ends_grace || is_exempt(attrs) { Ok(()) } else { check_history(attrs) }
}

fn check_history(attrs: &Attributes<'_>) -> Result<(), Status> {
    let namespace = attrs.namespace;
    let usage = attrs.cache.namespace_usage(namespace);
    // A namespace may take only as much as it leaves free, so space remains for all others
    // however many namespaces try.
    let (store_used, free) = attrs.cache.store_space();
    if free < store_used && usage.written.max(usage.stored) > free {
        let message = format!(
            "namespace {namespace} has stored or recently written more than the {free} bytes that \
             are free in the store; retry after the next compaction, delete objects, or raise \
             --quota-backend-bytes"
        );
        let mut status = Status::too_many_requests(message, "StorageThrottled");
        status.details["retryAfterSeconds"] = RETRY_AFTER_S.into();
        return Err(status);
    }
    Ok(())
}
