//! Who leads, and which members' API servers live: leases in `kube-system`, where people look for them.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, text},
    status::Status,
};
use tripod_storage::{Revision, command::Txn};

use super::{Registry, put, remove, without_revision};
use crate::{
    object::Object,
    resources::leases,
    store::{StoreError, object_key},
    strategy,
};

/// Where they lie.
const NAMESPACE: &str = "kube-system";
/// The lease of the controllers' leader.
const LEADER_LEASE: &str = "kube-controller-manager";
/// What the names of members' leases begin with.
const PREFIX: &str = "apiserver-";
/// Where the API server of a lease answers.
const ADDRESS_ANNOTATION: &str = "tripod.io/address";
/// A key that is never there.
const BARRIER_KEY: &str = "/registry/tripod.io/mark";
/// Pause before a question to the store is asked again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Seconds after its last renewal for which a member counts as alive.
pub const LEASE_DURATION_S: u32 = 30;

/// The address in a member's lease; `None` for any other object.
#[must_use]
pub fn advertised_address(lease: &Object) -> Option<SocketAddr> {
    let is_member = &*lease.key.namespace == NAMESPACE && lease.key.name.starts_with(PREFIX);
    let value = is_member.then(|| lease.value())?;
    value["metadata"]["annotations"][ADDRESS_ANNOTATION].as_str()?.parse().ok()
}

impl Registry {
    /// Says that this member leads, where people look for it; the revision at which everything that earlier
    /// leaders wrote is done.
    ///
    /// # Errors
    /// [`Status`].
    pub async fn acquire_leader_lease(&self, identity: &str) -> Result<Revision, Status> {
        self.renew(LEADER_LEASE, identity, json!({})).await
    }

    /// Says that the API server of a member answers at an address, for the next [`LEASE_DURATION_S`] seconds.
    ///
    /// # Errors
    /// [`Status`].
    pub async fn renew_member_lease(
        &self,
        member: &str,
        address: SocketAddr,
    ) -> Result<Revision, Status> {
        let meta = json!({
            "labels": { "apiserver.kubernetes.io/identity": "kube-apiserver" },
            "annotations": { ADDRESS_ANNOTATION: address.to_string() },
        });
        self.renew(&format!("{PREFIX}{member}"), member, meta).await
    }

    /// Waits until everything that this member has sent to the store is done, or will never be; the revision then.
    pub(crate) async fn write_barrier(&self) -> Revision {
        loop {
            // A write that changes nothing has its turn behind all others.
            let txn = Txn { success: vec![remove(BARRIER_KEY)], ..Txn::default() };
            match self.store.txn(txn, self.term).await {
                Ok((revision, _)) => return revision,
                // Whoever decides in a term that is over decides nothing any more.
                Err(StoreError::StaleTerm) => return 0,
                Err(_) => tokio::time::sleep(RETRY_BACKOFF).await,
            }
        }
    }

    /// Writes a lease without comparing: it has one writer.
    async fn renew(&self, name: &str, holder: &str, meta: Value) -> Result<Revision, Status> {
        let timestamp = self.env.micro_time();
        let existing = self
            .cache
            .object(leases(), NAMESPACE, name)
            .map(|existing| without_revision(existing.value()));
        let is_held = |existing: &Value| text(existing, "spec.holderIdentity") == holder;
        let mut lease = existing.filter(is_held).unwrap_or_else(|| {
            let mut lease = json!({
                "metadata": { "name": name, "namespace": NAMESPACE },
                "spec": { "holderIdentity": holder, "leaseDurationSeconds": LEASE_DURATION_S, "acquireTime": timestamp },
            });
            strategy::create(leases(), &mut lease, &self.env.uid(), self.env.now());
            lease
        });
        lease["spec"]["renewTime"] = timestamp.into();
        for (field, value) in meta.as_object().into_iter().flatten() {
            child_object_mut(&mut lease, "metadata").insert(field.clone(), value.clone());
        }
        let write = put(&object_key(leases(), NAMESPACE, name), &lease);
        let txn = Txn { success: vec![write], ..Txn::default() };
        Ok(self.store.txn(txn, self.term).await?.0)
    }
}
