//! Keeps one namespace from exhausting the members' memory or the store's backend quota.
//!
//! Unlike a ResourceQuota, the limits apply by default and count bytes. They also apply to what
//! controllers create. Usage comes from the watch cache, so concurrent writes can exceed a limit
//! by their own size. Only `system:masters` is exempt from the limit on history, and a write that
//! removes an object from the store is never refused.

use serde_json::Value;
use tripod_kube_api::{
    meta::{is_terminating, items, text},
    status::Status,
};

use super::{Attributes, Operation};
use crate::{
    authz::node::{LEASE_NAMESPACE, node_name},
    ca::MASTERS_GROUP,
    cache::usage::Account,
    memory::{DECODED_BYTES_MAX, Pressure},
    object::typed_bytes,
    resources::{custom_resource_definitions, events, leases, nodes, pods},
    strategy::should_delete_after_update,
};

/// The default limit, plus an allowance for the pods that each node can run.
const BASE_BYTES: u64 = 128 << 20;
const BYTES_PER_NODE: u64 = 512 << 10;
/// Events have a separate limit, and existing objects may grow beyond theirs, by this fraction.
const EXTRA_DIVISOR: u64 = 4;
/// Essential writes go on until their account has written this multiple of the free space.
const ESSENTIAL_FACTOR: u64 = 3;
/// A member that restarts forgets what was written. So once less than this fraction of the store is
/// free, a tenant may write only this fraction of the rest, and an object only that fraction again.
const LAST_RESERVE_DIVISOR: u64 = 16;
/// A tenant with many namespaces gets a share in each. So ordinary and then essential writes to any
/// namespace stop once less than these fractions of the store are free.
const ORDINARY_FLOOR_DIVISOR: u64 = 32;
const ESSENTIAL_FLOOR_DIVISOR: u64 = 64;
/// A node can write to many namespaces, and would get the share of each. Its Events, and then its
/// other writes to a namespace, stop once less than these fractions of the store are free.
const NODE_EVENT_RESERVE_DIVISOR: u64 = 4;
const NODE_WRITE_RESERVE_DIVISOR: u64 = 8;
/// JSON size to which a node may grow its Lease, and any other object or status.
const NODE_LEASE_BYTES_MAX: usize = 16 << 10;
const NODE_OBJECT_BYTES_MAX: usize = 256 << 10;
/// The objects of all tenants may take this fraction of the memory limit.
const OBJECT_MEMORY_DIVISOR: u64 = 4;
/// An object with at most this many values is far below [`DECODED_BYTES_MAX`] in every form.
const SMALL_OBJECT_VALUES: usize = 2000;
/// Decoded size that an update may reach without a longer text. A map's memory depends on the order
/// of its insertions, and an object at the limit must be able to lose its finalizers.
const SHORTENED_BYTES_MAX: usize = DECODED_BYTES_MAX + DECODED_BYTES_MAX / 4;
/// JSON size to which a status, a heartbeat or a step toward deletion may take an object, however
/// short memory is.
const SMALL_OBJECT_BYTES: usize = 16 << 10;
/// JSON size to which a controller may grow a status, however full the namespace is.
const CONTROLLER_STATUS_BYTES: usize = 2 << 10;
const RETRY_AFTER_S: u64 = 10;

/// How long a write is still allowed while the store fills up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    Ordinary,
    /// A step toward the removal of an object, a binding, or a write of the system.
    Essential,
}

fn is_exempt(attrs: &Attributes<'_>) -> bool {
    attrs.user.is_in_group(MASTERS_GROUP) || !attrs.resource.is_stored()
}

fn is_system_scope(attrs: &Attributes<'_>) -> bool {
    ["", "kube-system", LEASE_NAMESPACE].contains(&attrs.namespace)
}

/// Rejects a write that takes a namespace or a node over its limits.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    check_memory(attrs, object)?;
    if is_exempt(attrs) {
        return Ok(());
    }
    if attrs.operation == Operation::Create && ["binding", "eviction"].contains(&attrs.subresource)
    {
        // Both store the pod again.
        return check_history(attrs, object, Priority::Essential);
    }
    if !attrs.creates(attrs.resource) && attrs.operation != Operation::Update
        || attrs.old.is_some_and(|old| should_delete_after_update(attrs.resource, old, object))
    {
        return Ok(());
    }
    let finalizers = |object| items(object, "metadata.finalizers").count();
    let is_node = node_name(attrs.user).is_some();
    // A node could give its Events any number of finalizers to remove.
    let is_node_event = is_node && attrs.is(events());
    let is_release = |old| {
        finalizers(object) < finalizers(old) && !attrs.cache.grows(attrs.resource, old, object)
    };
    if !is_node_event && attrs.old.is_some_and(is_release) {
        return check_history(attrs, object, Priority::Essential);
    }
    if is_node {
        check_node_size(attrs, object)?;
    }
    // A node may create any number of Events, in any namespace.
    if !is_system_scope(attrs) || is_node_event {
        check_objects(attrs, object)?;
    }
    let is_system = is_system_scope(attrs) && !is_node;
    check_history(attrs, object, if is_system { Priority::Essential } else { Priority::Ordinary })
}

/// Throttles a delete that stores `new` in place of the object. Changing the propagation policy or
/// shortening the grace period of a terminating object can be repeated without end, so it is an
/// ordinary write.
pub(crate) fn validate_delete(attrs: &Attributes<'_>, new: &Value) -> Result<(), Status> {
    if is_exempt(attrs) {
        return Ok(());
    }
    let has_grace = |object: &Value| object["metadata"]["deletionGracePeriodSeconds"] != 0;
    let is_repeated =
        attrs.old.is_some_and(|old| is_terminating(old) && (!has_grace(old) || has_grace(new)));
    check_history(attrs, new, if is_repeated { Priority::Ordinary } else { Priority::Essential })
}

fn count_values(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(count_values).sum(),
        Value::Object(fields) => fields.values().map(count_values).sum(),
        _ => 0,
    }
}

/// Returns the memory of the larger of an object's two decoded forms.
fn decoded_bytes(attrs: &Attributes<'_>, object: &Value) -> usize {
    let untyped = tripod_allocator::measure(|| object.clone()).1.peak;
    // A definition is never decoded into its type, in which a schema would be very large.
    if attrs.is(custom_resource_definitions()) {
        return untyped;
    }
    untyped.max(typed_bytes(attrs.resource, object.to_string().as_bytes()))
}

/// Keeps each object, and all of them together, within the member's memory limit.
fn check_memory(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    if !attrs.resource.is_stored()
        || !attrs.creates(attrs.resource) && attrs.operation != Operation::Update
    {
        return Ok(());
    }
    let length = |object: &Value| object.to_string().len();
    if count_values(object) > SMALL_OBJECT_VALUES {
        let bytes = decoded_bytes(attrs, object);
        let grows = |old| {
            length(object) > length(old)
                || bytes > decoded_bytes(attrs, old).max(SHORTENED_BYTES_MAX)
        };
        if bytes > DECODED_BYTES_MAX && attrs.old.is_none_or(grows) {
            return Err(Status::entity_too_large(&format!(
                "the object takes {bytes} bytes of memory when it is decoded, but the limit is \
                 {DECODED_BYTES_MAX}; shorten its lists"
            )));
        }
    }
    let memory = &attrs.cache.memory;
    let account = Account::Namespace(attrs.namespace.into());
    let ((total, own), budget) =
        (attrs.cache.object_memory(&account), memory.limit_bytes() / OBJECT_MEMORY_DIVISOR);
    let is_system = is_exempt(attrs) || is_system_scope(attrs) && node_name(attrs.user).is_none();
    let is_over = match memory.pressure() {
        _ if is_system => total > budget + budget / 2,
        Pressure::Critical => true,
        Pressure::High if own > memory.heavy_bytes() as u64 => true,
        // Small namespaces keep a quarter more, whatever the large ones have taken.
        _ if own < memory.heavy_bytes() as u64 / 8 => total > budget + budget / EXTRA_DIVISOR,
        // A namespace takes at most as much as it leaves free.
        _ => total + own > budget,
    };
    let is_slight = |old| {
        let (from, to) = (length(old), length(object));
        let finalizers = |object| items(object, "metadata.finalizers").count();
        let is_routine = attrs.subresource == "status"
            || is_system_scope(attrs)
            || finalizers(object) < finalizers(old);
        is_routine && to <= SMALL_OBJECT_BYTES
            || to <= from && !attrs.cache.grows(attrs.resource, old, object)
    };
    if !is_over || attrs.old.is_some_and(is_slight) {
        return Ok(());
    }
    let message = format!(
        "the member is short of memory: objects take {total} bytes, {own} of them in {account}, and \
         its limit is {}; delete objects, or raise --memory-limit-bytes",
        memory.limit_bytes()
    );
    let mut status = Status::too_many_requests(message, "MemoryLimit");
    status.details["retryAfterSeconds"] = RETRY_AFTER_S.into();
    Err(status)
}

/// Limits the size of what a node writes. The rest of a pod is not the node's, and does not count.
fn check_node_size(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    let is_status = attrs.subresource == "status";
    let size =
        |object: &Value| if is_status { &object["status"] } else { object }.to_string().len();
    let limit = if attrs.is(leases()) { NODE_LEASE_BYTES_MAX } else { NODE_OBJECT_BYTES_MAX };
    let bytes = size(object);
    if bytes <= limit || attrs.old.is_some_and(|old| bytes <= size(old)) {
        return Ok(());
    }
    let part = if is_status { "status" } else { "object" };
    let reason =
        format!("the {part} has {bytes} bytes, but a node may write at most {limit} bytes");
    Err(attrs.forbidden(object, &reason))
}

/// Limits the memory of a namespace's objects.
fn check_objects(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    let namespace = attrs.namespace;
    let usage = attrs.cache.usage(&Account::Namespace(namespace.into()));
    let default = || BASE_BYTES + BYTES_PER_NODE * attrs.cache.count(nodes()) as u64;
    let limit = attrs.settings.namespace_storage_bytes.unwrap_or_else(default);
    let (what, used, limit) = match attrs.is(events()) {
        true => ("Events", usage.events, limit / EXTRA_DIVISOR),
        false => ("objects", usage.objects, limit),
    };
    // One batch of pods can overshoot the limit, and their owner must still say why it has too few.
    let is_report = || {
        attrs.subresource == "status"
            && attrs.user.name.starts_with("system:serviceaccount:kube-system:")
            && object["status"].to_string().len() <= CONTROLLER_STATUS_BYTES
    };
    let is_over = match attrs.old {
        None => used >= limit,
        Some(old) => {
            used >= limit.saturating_add(limit / EXTRA_DIVISOR)
                && !is_report()
                && attrs.cache.grows(attrs.resource, old, object)
        }
    };
    if !is_over {
        return Ok(());
    }
    let reason = format!(
        "exceeded the storage limit of namespace {namespace}: its {what} use {used} of {limit} \
         bytes; delete some, or raise --namespace-storage-bytes"
    );
    Err(attrs.forbidden(object, &reason))
}

/// Lets an account take only as much of the store as it leaves free, or a fixed multiple of that,
/// so that space remains for the others.
fn check_history(attrs: &Attributes<'_>, object: &Value, priority: Priority) -> Result<(), Status> {
    let (store_used, free) = attrs.cache.store_space();
    if free >= store_used {
        return Ok(());
    }
    let stored = attrs.old.unwrap_or(object);
    let label = |key: &str| stored["metadata"]["labels"][key].as_str();
    let name = text(stored, "metadata.name");
    let account = Account::of(attrs.resource, &attrs.namespace.into(), name, label);
    let usage = attrs.cache.usage(&account);
    let is_last = free < (store_used + free) / LAST_RESERVE_DIVISOR && !is_system_scope(attrs);
    // The writes that run at once are not counted yet.
    let burst = || LAST_RESERVE_DIVISOR * stored.to_string().len() as u64;
    let is_over = match priority {
        _ if is_last && usage.written.max(burst()) > free / LAST_RESERVE_DIVISOR => true,
        Priority::Ordinary => usage.written.max(usage.stored) > free,
        Priority::Essential => usage.written / ESSENTIAL_FACTOR > free,
    };
    let divisor =
        if attrs.is(events()) { NODE_EVENT_RESERVE_DIVISOR } else { NODE_WRITE_RESERVE_DIVISOR };
    // A node deletes a pod only after it has reported its end.
    let has_ended = |pod: &Value| matches!(text(pod, "status.phase"), "Succeeded" | "Failed");
    let ends_pod = attrs.is(pods()) && has_ended(object) && !has_ended(stored);
    let is_reserved = priority == Priority::Ordinary
        && node_name(attrs.user).is_some()
        && matches!(&account, Account::Namespace(name) if !name.is_empty())
        && !ends_pod
        && free < (store_used + free) / divisor;
    let floor_divisor = match priority {
        Priority::Ordinary if !ends_pod => ORDINARY_FLOOR_DIVISOR,
        _ => ESSENTIAL_FLOOR_DIVISOR,
    };
    let cause = match (is_over, is_reserved) {
        (true, _) => format!("{account} has stored or recently written too much for"),
        _ if is_last && free < (store_used + free) / floor_divisor => {
            format!("{account} may not use any of")
        }
        (false, true) => format!("a node may not write to {account} with only"),
        (false, false) => return Ok(()),
    };
    let message = format!(
        "{cause} the {free} bytes that are free in the store; retry after the next compaction, \
         delete objects, or raise --quota-backend-bytes"
    );
    let mut status = Status::too_many_requests(message, "StorageThrottled");
    status.details["retryAfterSeconds"] = RETRY_AFTER_S.into();
    Err(status)
}
