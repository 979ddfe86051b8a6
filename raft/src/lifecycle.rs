//! Startup and shutdown modes, and the task type of the consensus thread.

use std::collections::BTreeMap;

use futures_util::future::LocalBoxFuture;

use crate::{
    apply::state_machine::StateStore,
    types::{NodeId, Peer, TypeConfig},
};

/// openraft's handle with our types.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateStore>;

/// A task for the consensus thread.
pub(crate) type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// How a member shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopMode {
    Graceful,
    Kill,
}

/// How a member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// Bootstraps a new cluster. All voters must start with the same map. A member that already has
    /// a log resumes from it.
    New {
        /// All voters of the new cluster.
        members: BTreeMap<NodeId, Peer>,
    },
    /// Waits to be added to a running cluster. A member that already has a log resumes from it.
    Join,
    /// Resumes from the existing log, and fails if there is none.
    Existing,
    /// Resumes from the existing log and removes all other members. Use this after a permanent loss
    /// of quorum, and on only one surviving member.
    ForceNewCluster,
}
