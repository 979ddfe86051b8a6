//! Compares the keys of a cluster with an earlier state, and plans their return to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tripod_proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use tripod_storage::{LeaseId, Revision};

use super::{
    Decision, Options, Versions,
    cursor::{Cursor, Merge, first_key},
    decide,
    error::{Error, Result},
    kubernetes::{self, AllocationKeys, Planner},
};
use crate::operations::{
    backup::LocalBackup,
    remote::client::{Client, Retry},
};

/// Maximum number of leases whose state is remembered.
const LEASES_CACHED_MAX: usize = 100_000;

/// The keys to compare.
#[derive(Debug)]
pub enum Selection {
    Prefix(Bytes),
    /// A Kubernetes namespace, and all objects in it.
    Namespace(String),
}

/// The state to compare with.
#[derive(Debug)]
pub enum Earlier {
    Revision(Revision),
    Backup(LocalBackup),
}

/// The cluster, and the earlier state of the selected keys.
pub struct Comparison {
    pub(super) client: Client,
    pub prefix: Bytes,
    pub namespace: Option<String>,
    pub backup: Option<LocalBackup>,
    /// The earlier revision, or that of the backup.
    pub then: Revision,
    /// The revision when the comparison was opened.
    pub now: Revision,
    pub(super) cluster_id: String,
    allocation_keys: Result<AllocationKeys, String>,
}

impl Comparison {
    /// Reads the cluster's revision. `allocation_keys` may be a reason that Kubernetes objects
    /// cannot be planned.
    pub async fn open(
        client: Client,
        selection: Selection,
        earlier: Earlier,
        allocation_keys: Result<AllocationKeys, String>,
    ) -> Result<Self> {
        let (prefix, namespace) = match selection {
            Selection::Prefix(prefix) => (prefix, None),
            Selection::Namespace(name) => (kubernetes::ROOT.into(), Some(name)),
        };
        let (then, backup) = match earlier {
            Earlier::Revision(revision) => (revision, None),
            Earlier::Backup(backup) => (backup.revision, Some(backup)),
        };
        let request = RangeRequest { key: first_key(&prefix), ..RangeRequest::default() };
        let response = client.call(Retry::Allowed, &request).await;
        let header = response.map_err(Error::ReadCluster)?.header.unwrap_or_default();
        let (now, cluster_id) = (header.revision, format!("{:x}", header.cluster_id));
        Ok(Self { client, prefix, namespace, backup, then, now, cluster_id, allocation_keys })
    }

    /// Pairs the earlier state of the keys under `prefix` with that at `revision`.
    fn merge(&self, prefix: &Bytes, revision: Revision) -> Result<Merge<'_>> {
        let then = match &self.backup {
            Some(backup) => Cursor::file(&backup.path, prefix)?,
            None => {
                let advice = "use --backup with a backup from before the mistake (see 'tripod \
                              backup list')";
                Cursor::cluster(&self.client, prefix, self.then, advice)
            }
        };
        Ok(Merge::new(then, Cursor::cluster(&self.client, prefix, revision, "preview again")))
    }

    /// Returns whether `key` has the prefix, and is in the namespace.
    pub fn is_selected(&self, key: &[u8]) -> bool {
        let is_in = |namespace: &String| kubernetes::is_in_namespace(key, namespace);
        key.starts_with(&self.prefix) && self.namespace.as_ref().is_none_or(is_in)
    }

    /// Returns the keys under the prefix, then and now. Not all of them may be selected.
    pub fn keys(&self) -> Result<Merge<'_>> {
        self.merge(&self.prefix, self.now)
    }

    /// Returns whether any key is selected in either state.
    pub async fn has_keys(&self) -> Result<bool> {
        let mut keys = self.keys()?;
        while let Some(versions) = keys.next().await? {
            if self.is_selected(&versions.key) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the keys are Kubernetes objects.
    pub fn is_kubernetes(&self) -> bool {
        self.prefix.starts_with(kubernetes::ROOT.as_bytes())
    }

    /// Returns the plan for the preview at `revision`.
    pub async fn plan(&self, revision: Revision, options: Options) -> Result<Decisions<'_>> {
        if !self.is_kubernetes() {
            let merge = Box::new(self.merge(&self.prefix, revision)?);
            let (client, leases) = (&self.client, BTreeMap::new());
            return Ok(Decisions(Plan::Keys { merge, client, options, leases }));
        }
        let (mut merge, mut planner) =
            (self.merge(&kubernetes::ROOT.into(), revision)?, Planner::default());
        while let Some(versions) = merge.next().await? {
            let is_selected = self.is_selected(&versions.key);
            planner.observe(versions, is_selected)?;
        }
        let allocation_keys = self.allocation_keys.clone().map_err(Error::Unsupported)?;
        Ok(Decisions(Plan::Objects(planner.plan(options, allocation_keys)?.into_iter())))
    }
}

/// The decisions about the changed keys, in the order in which they are applied.
pub struct Decisions<'a>(Plan<'a>);

enum Plan<'a> {
    /// Computed page by page.
    Keys {
        merge: Box<Merge<'a>>,
        client: &'a Client,
        options: Options,
        leases: BTreeMap<LeaseId, bool>,
    },
    Objects(std::vec::IntoIter<(Versions, Decision)>),
}

impl Decisions<'_> {
    /// Returns the next changed key, and what to do about it.
    pub async fn next(&mut self) -> Result<Option<(Versions, Decision)>> {
        let (merge, client, options, leases) = match &mut self.0 {
            Plan::Objects(decisions) => return Ok(decisions.next()),
            Plan::Keys { merge, client, options, leases } => (merge, client, *options, leases),
        };
        while let Some(versions) = merge.next().await? {
            let then = versions.then.as_ref().filter(|_| versions.change().is_some());
            let id = then.map_or(0, |then| then.lease);
            if id != 0 && !leases.contains_key(&id) {
                if leases.len() >= LEASES_CACHED_MAX {
                    leases.clear();
                }
                let request = LeaseTimeToLiveRequest { id, keys: false };
                let lease = client.call(Retry::Allowed, &request).await;
                leases.insert(id, lease.map_err(|error| Error::ReadLease(id, error))?.ttl >= 0);
            }
            if let Some(decision) = decide(&versions, leases.get(&id) == Some(&true), options) {
                return Ok(Some((versions, decision)));
            }
        }
        Ok(None)
    }
}
