//! The tiebreaker's record, and what a member reports about it. `rules::tiebreaker` says who changes it.

use serde::{Deserialize, Serialize};

/// What the tiebreaker allows.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Grant {
    /// Both sites have every acknowledged write. The first to ask may go on without the other.
    InSync,
    /// The primary site may acknowledge writes that the remote site lacks.
    Alone,
    /// This site takes over, and has every acknowledged write.
    Promoted(String),
    /// An operator promotes this site, although it may lack acknowledged writes.
    Forced(String),
}

/// The cluster ID and the Raft term in a response of the tiebreaker. A restart changes them.
pub type Incarnation = (u64, u64);

/// The value of the tiebreaker's key, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// What it allows.
    pub grant: Grant,
    /// The cluster that it is about. A promotion and a restore change that ID.
    pub cluster_id: u64,
    /// That of the tiebreaker when the previous value was read.
    pub incarnation: Incarnation,
    /// A random number, so that no two writes have the same value.
    pub nonce: u64,
}

impl Record {
    /// Returns the grant, if it binds the cluster `cluster_id` and was read from `incarnation`.
    ///
    /// A tiebreaker that has restarted may have an older disk, and nothing tells that from an intact one.
    #[must_use]
    pub fn grant_for(&self, cluster_id: u64, incarnation: Incarnation) -> Option<&Grant> {
        ((self.cluster_id, self.incarnation) == (cluster_id, incarnation)).then_some(&self.grant)
    }
}

/// The result of a member's last request to the tiebreaker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TiebreakerReport {
    /// What it allows, or `None` if it has no record that counts, or did not respond.
    pub grant: Option<Grant>,
    /// Why the member cannot use it.
    pub error: Option<String>,
}
