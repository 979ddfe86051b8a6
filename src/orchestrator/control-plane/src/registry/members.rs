//! Leases in `kube-system` that identify the leader and the live API servers.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, text},
    status::{FieldError, Status},
    validate,
};
use tripod_storage::{Revision, command::Txn};

use super::{Registry, credentials::VERSION_ANNOTATION, put, remove, without_revision};
use crate::{
    object::Object,
    resources::leases,
    store::{StoreError, object_key},
    strategy,
};

const NAMESPACE: &str = "kube-system";
/// Name of the Lease held by the member that runs the controllers.
const LEADER_LEASE: &str = "kube-controller-manager";
/// Name prefix of API server Leases.
const PREFIX: &str = "apiserver-";
/// Lease annotation with the API server's address.
const ADDRESS_ANNOTATION: &str = "tripod.io/address";
/// Name of the controller that publishes the members as endpoints of the `kubernetes` Service.
pub(crate) const BOOTSTRAP_CONTROLLER: &str = "bootstrap-controller";
/// A key that never exists, so deleting it is a no-op.
const BARRIER_KEY: &str = "/registry/tripod.io/mark";
/// Delay before retrying a failed store request.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How long a member is considered alive after renewing its Lease, in seconds.
pub(crate) const LEASE_DURATION_S: u32 = 30;

/// Returns the address in a member's Lease, or `None` for any other object.
#[must_use]
pub(crate) fn advertised_address(lease: &Object) -> Option<SocketAddr> {
    let is_member = &*lease.key.namespace == NAMESPACE && lease.key.name.starts_with(PREFIX);
    let value = is_member.then(|| lease.value())?;
    value["metadata"]["annotations"][ADDRESS_ANNOTATION].as_str()?.parse().ok()
}

impl Registry {
    /// Lets the bootstrap controller publish members that listen on loopback, as in a development
    /// cluster. Agents on that host find the members this way. Nobody else may use such addresses.
    pub(super) fn allow_member_addresses(&self, errors: &mut Vec<FieldError>) {
        let account = self.caller.user.name.strip_prefix("system:serviceaccount:kube-system:");
        if account == Some(BOOTSTRAP_CONTROLLER) {
            errors.retain(|error| !validate::is_loopback_error(error));
        }
    }

    /// Records this member as the leader. Returns a revision that includes all writes of earlier
    /// leaders.
    ///
    /// # Errors
    /// Fails if the store write fails.
    pub async fn acquire_leader_lease(&self, identity: &str) -> Result<Revision, Status> {
        self.renew(LEADER_LEASE, identity, json!({})).await
    }

    /// Advertises a member's API server address for the next `LEASE_DURATION_S` seconds, and
    /// the version of the CAs and the token key that it uses.
    ///
    /// # Errors
    /// Fails if the store write fails.
    pub async fn renew_member_lease(
        &self,
        member: &str,
        address: SocketAddr,
        credentials_version: &str,
    ) -> Result<Revision, Status> {
        let meta = json!({
            "labels": { "apiserver.kubernetes.io/identity": "kube-apiserver" },
            "annotations": { ADDRESS_ANNOTATION: address.to_string(), VERSION_ANNOTATION: credentials_version },
        });
        self.renew(&format!("{PREFIX}{member}"), member, meta).await
    }

    /// Waits until all earlier writes of this member have been applied or dropped. Returns the
    /// revision at that point.
    pub(crate) async fn write_barrier(&self) -> Revision {
        loop {
            // The no-op write is ordered after all earlier writes.
            let txn = Txn { success: vec![remove(BARRIER_KEY)], ..Txn::default() };
            match self.store.txn(txn, self.term).await {
                Ok((revision, _)) => return revision,
                // The term is over, so all further writes are rejected anyway.
                Err(StoreError::StaleTerm) => return 0,
                Err(_) => tokio::time::sleep(RETRY_BACKOFF).await,
            }
        }
    }

    /// Writes a Lease unconditionally, which is safe because it has a single writer.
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
