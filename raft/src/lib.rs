//! Raft consensus on top of `tripod-storage`. This is the only crate that depends on openraft.
//!
//! Each member has one OS thread that runs Raft, log fsyncs, apply and the peer connections.
//! Front-end threads use [`Submitter`]s, which batch requests from all connections into one Raft
//! entry and deliver the responses with one wakeup per batch.
//!
//! | module | contents |
//! |---|---|
//! | `types` | openraft's type configuration, and batches |
//! | `log` | openraft's log storage, and the log of a restored member |
//! | `wire`, `transport` | the peer protocol's frames, and its streams |
//! | `queue` | request queues and response delivery |
//! | `apply` | openraft's state machine, the flusher, snapshots, and promotion of a stopped member |
//! | `peer` | both sides of the peer protocol: replication and probes |
//! | `request` | proposals and reads |
//! | `repair` | replacing damaged data from a peer |
//! | `members` | membership changes |
//! | `versions` | format version negotiation and the version file |
//! | `heartbeats` | leader heartbeat timer |
//! | `platform` | operating system abstraction |
//! | `lifecycle`, `consensus`, `node` | startup and shutdown; the consensus thread and its handle |
//! | `counters`, `metrics` | counters and histograms |

mod apply;
pub mod config;
mod consensus;
mod counters;
pub mod error;
mod fatal;
#[cfg(any(test, feature = "testing"))]
mod fuzz;
mod heartbeats;
mod leadership;
mod lifecycle;
mod log;
mod members;
mod metrics;
mod node;
mod peer;
mod platform;
mod queue;
mod repair;
mod request;
mod slow_log;
mod status;
#[cfg(test)]
mod storage_suite;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transport;
pub mod types;
mod versions;
mod wire;

pub use apply::stopped::{LogSummary, NewEpoch, StoppedLog};
pub use config::Config;
pub use error::{CallError, Error, MemberError, ProposeError, ReadError};
pub use fatal::{Divergence, Failure, FatalHook};
#[cfg(any(test, feature = "testing"))]
pub use fuzz::{decode_untrusted, sample_frames};
pub use leadership::{LeaderState, Leadership};
pub use lifecycle::Bootstrap;
pub use log::log_store::ReplicationLag;
pub use log::restored::{bootstrap_restored, bootstrap_restored_with_learners};
pub use metrics::{Distribution, Histogram, MetricsSnapshot, PeerStats};
pub use node::{RaftNode, SiteLoss, WeakRaftNode};
pub use peer::info::{ClusterInfo, ClusterMember, JoinRequest};
pub use peer::link_test::LinkTest;
pub use peer::network::CallHandler;
pub use platform::{Platform, SystemPlatform};
pub use queue::responses::ProposeResponse;
pub use queue::submitter::Submitter;
pub use repair::{fetch_snapshot, log_owner, replace_log};
pub use slow_log::SlowLogLimiter;
pub use status::{MemberStatus, Metrics, Status};
pub use transport::{Lane, PeerCertificate, PeerIdentity, PeerStream, PeerTransport};
pub use types::{LogPosition, NodeId, Peer};
pub use versions::check_data_dir;
