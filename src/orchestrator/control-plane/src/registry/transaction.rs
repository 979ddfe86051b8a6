//! The last step of a write: one conditional store transaction, which also charges quota.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, meta::is_terminating, status::Status};
use tripod_storage::{
    Revision,
    command::{Compare, CompareTarget, Put, Txn, TxnOp, TxnOpResponse},
};

use super::{ATTEMPTS_MAX, Registry, put, read, remove, service_allocator};
use crate::{
    admission::{Attributes, quota},
    resources::{custom_resource_definitions, quotas, services},
    store::{StoreError, object_key},
};

/// etcd's `Compare.CompareResult.EQUAL`.
const EQUAL: i32 = 0;
/// What an object leaves free of a store request, so that it can still be bound and marked as deleted.
const DELETION_RESERVE_BYTES: usize = 4 << 10;

/// Writes that take effect together, and only if all conditions hold.
#[derive(Clone, Debug, Default)]
pub(super) struct Transaction(Txn);

impl Transaction {
    fn require_equal(&mut self, key: &str, target: CompareTarget) {
        let (key, range_end) = (Bytes::from(key.to_owned()), Bytes::new());
        self.0.compare.push(Compare { result: EQUAL, target, key, range_end });
    }

    /// Requires `key` to be at `revision`, or to be absent if it is 0.
    pub(super) fn require(&mut self, key: &str, revision: Revision) {
        self.require_equal(key, CompareTarget::Mod(revision));
    }

    pub(super) fn extend(&mut self, writes: impl IntoIterator<Item = TxnOp>) {
        self.0.success.extend(writes);
    }

    /// Creates, replaces or removes the object at `key`, which must be at `revision`. A Service's
    /// allocations are claimed and released with it, and a custom object's definition must be
    /// unchanged.
    pub(super) fn write(
        &mut self,
        resource: &Resource,
        key: &str,
        revision: Revision,
        old: Option<&Value>,
        new: Option<&Value>,
    ) {
        self.require(key, revision);
        self.extend([new.map_or_else(|| remove(key), |new| put(key, new))]);
        if let Some(definition) = resource.definition() {
            let key = object_key(custom_resource_definitions(), "", &definition.name);
            self.require(&key, definition.revision);
        }
        if !resource.is(services()) {
            return;
        }
        let [held, wanted] = [old, new]
            .map(|service| service.map_or_else(BTreeSet::new, service_allocator::allocation_keys));
        for claim in wanted.difference(&held) {
            self.require(claim, 0);
            self.extend([put(claim, &json!(key))]);
        }
        self.extend(held.difference(&wanted).map(|claim| remove(claim)));
    }
}

impl Registry {
    /// Commits a transaction. Returns its revision, or `None` if a condition does not hold.
    pub(super) async fn commit(
        &self,
        transaction: Transaction,
    ) -> Result<Option<Revision>, Status> {
        let (revision, response) = self.store.txn(transaction.0, self.term).await?;
        Ok(response.succeeded.then_some(revision))
    }

    /// Like [`Registry::commit`], but also charges `object` to its namespace's quotas. A dry run
    /// only checks them, and returns revision 0. Refuses to grow an object into what its deletion needs.
    pub(super) async fn commit_with_quota(
        &self,
        attrs: &Attributes<'_>,
        object: &Value,
        transaction: Transaction,
    ) -> Result<Option<Revision>, Status> {
        let bytes_max = self.settings.request_bytes_max.saturating_sub(DELETION_RESERVE_BYTES);
        let is_exempt = |bytes: usize, old: &Value| {
            attrs.subresource == "status" && is_terminating(old) || bytes <= old.to_string().len()
        };
        let is_too_large = |op: &TxnOp| {
            let TxnOp::Put(Put { value, .. }) = op else { return false };
            value.len() > bytes_max && !attrs.old.is_some_and(|old| is_exempt(value.len(), old))
        };
        if !attrs.dry_run && transaction.0.success.iter().any(is_too_large) {
            return Err(StoreError::TooLarge.into());
        }
        if quota::may_charge(attrs, object)
            && !self.cache.objects(quotas(), attrs.namespace).is_empty()
        {
            return Box::pin(self.commit_charged(attrs, object, transaction)).await;
        }
        if attrs.dry_run { Ok(Some(0)) } else { self.commit(transaction).await }
    }

    /// A conflict on a quota is retried here, because it does not affect admission.
    async fn commit_charged(
        &self,
        attrs: &Attributes<'_>,
        object: &Value,
        transaction: Transaction,
    ) -> Result<Option<Revision>, Status> {
        let ledger = &self.quota_ledger;
        for _ in 0..ATTEMPTS_MAX {
            let charges = match ledger.charge(attrs, object) {
                Ok(charges) => charges,
                // Usage may just have been released, or a limit raised.
                Err(_) => {
                    self.reload_quotas(attrs.namespace).await?;
                    ledger.charge(attrs, object)?
                }
            };
            if attrs.dry_run {
                return Ok(Some(0));
            }
            let mut charged = transaction.clone();
            for charge in &charges {
                charged.require_equal(&charge.key, CompareTarget::Value(charge.expected.clone()));
                let (key, value) = (charge.key.clone().into(), charge.value.clone());
                charged.extend([TxnOp::Put(Put { key, value, ..Put::default() })]);
                charged.0.failure.push(TxnOp::Range(read(&charge.key)));
            }
            let (revision, response) = self.store.txn(charged.0, self.term).await?;
            if response.succeeded {
                ledger.confirm(&charges, revision);
                return Ok(Some(revision));
            }
            let mut is_quota_conflict = false;
            for (charge, response) in charges.iter().zip(response.responses) {
                let TxnOpResponse::Range(mut found) = response else { continue };
                let stored = found.kvs.pop().map(|kv| kv.value);
                is_quota_conflict |= stored.as_ref() != Some(&charge.expected);
                ledger.abandon(charge, stored, revision);
            }
            if !is_quota_conflict {
                return Ok(None);
            }
        }
        let reason = "the namespace's quota changes too often; retry the request";
        Err(Status::conflict(attrs.resource, attrs.name, reason))
    }

    /// Replaces the ledger's view of a namespace's quotas with the store's.
    async fn reload_quotas(&self, namespace: &str) -> Result<(), Status> {
        for quota in self.cache.objects(quotas(), namespace) {
            let key = object_key(quotas(), namespace, &quota.key.name);
            let (revision, mut found) = self.store.range(read(&key), true).await?;
            self.quota_ledger.reset(key, found.kvs.pop().map(|kv| kv.value), revision);
        }
        Ok(())
    }
}
