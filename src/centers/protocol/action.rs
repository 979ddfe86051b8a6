//! The steps of promotion and failback, and the divergence report. Every step can be repeated.

use std::{collections::BTreeMap, fmt};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tripod_raft::LogPosition;
use tripod_storage::{Revision, apply::Promotion};

use crate::centers::protocol::{Grant, Primary};

/// The choice of the log and the voters that a new epoch starts with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Decision {
    /// The new epoch.
    pub epoch: u64,
    /// The promoted site.
    pub site: String,
    /// The ID of the member whose log is continued.
    pub seed: u64,
    /// The seed's last log entry.
    pub fork: LogPosition,
    /// The revision that the seed had applied.
    pub committed_revision: Revision,
    /// The first Raft term of the new epoch.
    pub term: u64,
    /// The voters, including the seed.
    pub voters: Vec<Voter>,
}

/// A voter of a new epoch. It keeps its ID, log and store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Voter {
    /// The member ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// Its center.
    pub center: String,
    /// Its site.
    pub site: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
}

/// A request to change a member or its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum Action {
    /// Stop, and take no further part in any epoch below `epoch`.
    Fence {
        /// The epoch that is about to start.
        epoch: u64,
        /// Whether to stop even if the member has a leader.
        ignore_leader: bool,
    },
    /// Tell the tiebreaker that this member's site takes over, if its record allows that.
    Claim {
        /// Whether to do so even if it does not.
        is_forced: bool,
    },
    /// Persist the decision. A member accepts one per epoch.
    Decide(Decision),
    /// Start as a voter of the accepted decision's epoch.
    Activate {
        /// That epoch.
        epoch: u64,
    },
    /// Set the data of a fenced member aside, and join a cluster that has added it.
    Rejoin {
        /// The cluster's epoch.
        epoch: u64,
        /// The cluster ID.
        cluster_id: u64,
        /// The ID from [`Action::AddLearner`].
        member_id: u64,
    },
    /// Start without confirmation from the remote site. Applies only to the running process.
    StartWithoutRemote,
    /// Persist a step of a switchover.
    SetPrimary {
        /// The epoch in which the switchover runs.
        epoch: u64,
        /// The new record.
        primary: Primary,
    },
    /// On the leader: perform `action`, unless another switchover has taken over.
    If {
        /// The record that the leader must have.
        primary: Primary,
        /// An action of the leader.
        action: Box<Self>,
    },
    /// On the leader: acknowledge writes without the remote site, until it returns.
    GoAlone,
    /// On the leader: apply everything that has been proposed.
    Barrier,
    /// On the leader: add a learner with a new ID, replacing a stopped member at the same URLs.
    AddLearner {
        /// The ID that the member had, which it must not get again, or 0.
        previous_id: u64,
        /// The learner's peer URLs.
        peer_urls: Vec<String>,
        /// Its center.
        center: String,
        /// Its site.
        site: String,
    },
    /// On the leader: change the address of a member.
    Move {
        /// The member's ID.
        id: u64,
        /// Its new peer URLs.
        peer_urls: Vec<String>,
    },
    /// On the leader: remove the member with this ID.
    Remove(u64),
    /// On the leader: promote the learner with this ID.
    PromoteLearner(u64),
    /// On the leader: make the member with this ID a learner that is not promoted automatically.
    DemoteVoter(u64),
    /// On the leader: transfer leadership to the voter with this ID.
    TransferLeader(u64),
    /// On the leader: hash the keyspace of every member at the current revision.
    Hash,
    /// On the leader: record that the original layout is restored.
    CompleteFailback {
        /// The current epoch.
        epoch: u64,
    },
}

impl Action {
    /// Returns whether a promotion takes this step, with the tiebreaker's consent.
    pub(crate) fn is_part_of_takeover(&self) -> bool {
        matches!(
            self,
            Self::Claim { is_forced: false }
                | Self::Fence { .. }
                | Self::Decide(_)
                | Self::Activate { .. }
                | Self::Rejoin { .. }
                | Self::AddLearner { .. }
                | Self::PromoteLearner(_)
                | Self::DemoteVoter(_)
                | Self::TransferLeader(_)
        )
    }
}

/// The result of a successful [`Action`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ActionResult {
    /// The action is persisted. Reports show its progress.
    Done,
    /// The ID of the added learner.
    MemberId(u64),
    /// What the tiebreaker allowed before an [`Action::Claim`].
    Grant(Option<Grant>),
    /// Keyspace hashes.
    Hashes {
        /// The hashed revision.
        revision: Revision,
        /// The hash by member ID. Members without a comparable hash are missing.
        hashes: BTreeMap<u64, u32>,
    },
}

/// A request for the writes that a member's old data has and the current epoch lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DivergenceRequest {
    /// The [`Archive`](super::Archive) to read, or `None` for the data of a fenced member.
    pub archive: Option<String>,
    /// The promotions of the current cluster.
    pub promotions: Vec<Promotion>,
    /// Whether to include values. Secrets and private keys are never included.
    pub include_values: bool,
}

/// A line of a divergence report. The last one is the summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum DivergenceLine {
    /// A lost write.
    Write(LostWrite),
    /// The end of the report.
    Summary(DivergenceSummary),
}

/// A write that the current epoch lacks. It may never have been acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LostWrite {
    /// The keyspace that was written.
    pub api: Api,
    /// `put` or `delete`, or the v2 action.
    pub operation: String,
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// The exact key in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key_base64: Option<String>,
    /// The revision in the old epoch, or the v2 index.
    pub revision: crate::Revision,
    /// The value in base64, if it was requested and is not secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) value_base64: Option<String>,
    /// Set if the current epoch may have this write after all.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_uncertain: bool,
}

impl LostWrite {
    /// Returns the key as it was written, which differs from `key` if it is not UTF-8.
    #[must_use]
    pub fn exact_key(&self) -> Bytes {
        decode(self.key_base64.as_deref()).unwrap_or_else(|| self.key.clone().into())
    }

    /// Returns the value, if it was requested and is not secret.
    #[must_use]
    pub fn value(&self) -> Option<Bytes> {
        decode(self.value_base64.as_deref())
    }
}

fn decode(base64: Option<&str>) -> Option<Bytes> {
    STANDARD.decode(base64?).ok().map(Bytes::from)
}

/// The version of etcd's API. Each has its own keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Api {
    /// `/v2/keys`.
    V2,
    /// Every other interface, including the library and Kubernetes.
    #[default]
    V3,
}

impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V2 => "v2",
            Self::V3 => "v3",
        })
    }
}

/// The totals of a divergence report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct DivergenceSummary {
    /// The number of writes listed.
    pub lost_writes: u64,
    /// The reasons that writes may be missing from the list. Empty if it is complete.
    pub incomplete: Vec<String>,
}
