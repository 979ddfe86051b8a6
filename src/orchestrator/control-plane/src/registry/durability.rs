//! Site durability of Kubernetes writes.
//!
//! An operation is refused or admitted before it changes anything, writes at quorum, and then waits
//! once for the remote site. So no key lock is held during the wait, and an operation that finds
//! its work done, such as the retry of an unconfirmed write, waits like the write itself.

use tripod_kube_api::{kinds::Resource, status::Status};

use super::Registry;
use crate::store::{StoreError, WriteDurability};

/// Kinds that the cluster needs to write in order to heal. Their writers also recreate them.
const QUORUM_KINDS: [&str; 5] = ["Binding", "CertificateSigningRequest", "Event", "Lease", "Node"];
/// Subresources that report on or move workloads, without changing what should run.
const QUORUM_SUBRESOURCES: [&str; 3] = ["binding", "eviction", "status"];

/// Returns the durability of a write that requests none, or `None` for the configured default.
pub(crate) fn implied_durability(
    resource: &Resource,
    subresource: &str,
) -> Option<WriteDurability> {
    (QUORUM_KINDS.contains(&resource.builtin_kind()) || QUORUM_SUBRESOURCES.contains(&subresource))
        .then_some(WriteDurability::Quorum)
}

/// What a write must reach before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Required {
    Quorum,
    /// The remote site, by the request or else by default.
    Site {
        is_requested: bool,
    },
}

impl Registry {
    /// Returns what a write with the `requested` durability must reach, or refuses it.
    pub(crate) fn required(
        &self,
        requested: Option<WriteDurability>,
    ) -> Result<Required, StoreError> {
        Ok(match self.store.effective_durability(requested)? {
            WriteDurability::Quorum => Required::Quorum,
            WriteDurability::Site => Required::Site { is_requested: requested.is_some() },
        })
    }

    /// Returns a registry whose writes wait for `durability` instead of the configured default.
    /// The default does not apply to Leases, Events, Nodes, CSRs, bindings and status.
    #[must_use]
    pub fn with_durability(&self, durability: impl Into<WriteDurability>) -> Self {
        Self { durability: Some(durability.into()), ..self.clone() }
    }

    /// Returns the durability to pass to [`Registry::confirm`], or refuses the write.
    pub(super) fn required_durability(
        &self,
        resource: &Resource,
        subresource: &str,
        dry_run: bool,
    ) -> Result<Required, Status> {
        if dry_run {
            return Ok(Required::Quorum);
        }
        let requested = self.durability.or_else(|| implied_durability(resource, subresource));
        Ok(self.required(requested)?)
    }

    /// Waits until the outcome of a write has the `required` durability. Returns the outcome and
    /// the level reached.
    pub(crate) async fn confirm<T>(
        &self,
        required: Required,
        outcome: Result<T, Status>,
    ) -> Result<(T, WriteDurability), Status> {
        // A client that retries a create or delete takes these errors as success.
        let is_acknowledgment = outcome
            .as_ref()
            .err()
            .is_none_or(|error| error.is_already_exists() || error.is_not_found());
        let (Required::Site { is_requested }, true) = (required, is_acknowledgment) else {
            return Ok((outcome?, WriteDurability::Quorum));
        };
        match self.store.wait_for_remote_site(is_requested).await {
            Ok(reached) => Ok((outcome?, reached)),
            Err(error @ StoreError::Unconfirmed) => {
                let result = outcome.err().map(|rejection| rejection.message);
                let result = result.as_deref().unwrap_or("the request has taken effect");
                Err(Status::timeout(format!("{result}, but {error}")))
            }
            Err(error) => Err(Status::timeout(error.to_string())),
        }
    }
}
