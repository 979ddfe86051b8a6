//! Limits the plans whose writes are in flight.
//!
//! Writes can be slow for one namespace alone, for example behind a webhook that does not respond.
//! The limits are therefore per namespace, and a namespace with nothing in flight is exempt from
//! the shared one.

use std::{collections::HashMap, sync::Arc};

use tokio::sync::Semaphore;

use super::{executor::PARSE_BYTES_MAX, write::Write};

/// Maximum plans of one controller in one namespace.
const PLANS_MAX: usize = 128;
/// Size of the writes in one namespace at which it pauses.
const NAMESPACE_BYTES_MAX: usize = 1 << 20;
/// Size of all writes at which the namespaces that have writes in flight pause. A parsed
/// object takes about ten times its JSON size, so more writes at once only add CPU cache misses.
const SHARED_BYTES_MAX: usize = 4 << 20;
/// Size of all writes at which reconciling pauses.
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// The least that a write counts as, for its future and the object that it may parse.
const WRITE_BYTES_MIN: usize = 2 << 10;

#[derive(Debug)]
struct NamespaceLoad {
    /// Number of plans by controller position.
    plans: HashMap<usize, usize>,
    bytes: usize,
    parse_permits: Arc<Semaphore>,
}

/// The share of the limits that one plan holds.
#[derive(Debug)]
pub(super) struct Reservation {
    controller: usize,
    namespace: Arc<str>,
    bytes: usize,
}

/// The plans whose writes are in flight.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    namespaces: HashMap<Arc<str>, NamespaceLoad>,
    bytes: usize,
}

impl InFlight {
    /// Returns whether no plan at all may start.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= TOTAL_BYTES_MAX
    }

    /// Returns whether a controller may start a plan in `namespace`. If not, a plan in that
    /// namespace is in flight.
    pub(super) fn has_capacity(&self, controller: usize, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_none_or(|load| {
            load.plans.get(&controller).is_none_or(|plans| *plans < PLANS_MAX)
                && load.bytes < NAMESPACE_BYTES_MAX
                && self.bytes < SHARED_BYTES_MAX
        })
    }

    /// Accounts for a plan. Also returns the permits that its deletes and binds share.
    pub(super) fn reserve(
        &mut self,
        controller: usize,
        namespace: &Arc<str>,
        writes: &[Write],
    ) -> (Reservation, Arc<Semaphore>) {
        let size = |write: &Write| write.object_size().unwrap_or(0).max(WRITE_BYTES_MIN);
        let bytes = writes.iter().map(size).sum();
        let load = self.namespaces.entry(Arc::clone(namespace)).or_insert_with(|| NamespaceLoad {
            plans: HashMap::new(),
            bytes: 0,
            parse_permits: Arc::new(Semaphore::new(PARSE_BYTES_MAX as usize)),
        });
        *load.plans.entry(controller).or_default() += 1;
        load.bytes += bytes;
        self.bytes += bytes;
        let namespace = Arc::clone(namespace);
        (Reservation { controller, namespace, bytes }, Arc::clone(&load.parse_permits))
    }

    pub(super) fn release(&mut self, Reservation { controller, namespace, bytes }: Reservation) {
        self.bytes -= bytes;
        let Some(load) = self.namespaces.get_mut(&namespace) else { return };
        load.bytes -= bytes;
        load.plans.entry(controller).and_modify(|plans| *plans -= 1);
        if load.bytes == 0 {
            self.namespaces.remove(&namespace);
        }
    }
}
