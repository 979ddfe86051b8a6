//! Raft consensus on top of `tripod-storage`. This is the only crate that depends on openraft.
//!
//! Each member has one OS thread that runs Raft, log fsyncs, apply and the peer connections.
//! Front-end threads use [`Submitter`]s, which batch requests from all connections into one Raft
//! entry and deliver the responses with one wakeup per batch.
//!
//! | module | contents |
//! |---|---|
//! | `types`, `record`, `applied` | openraft type configuration; entry and log ID encoding |
//! | `log_store`, `state_machine`, `flusher` | openraft's storage traits |
//! | `snapshot`, `transfers` | snapshot transfer between members |
//! | `submitter`, `queue`, `responses`, `shared_state` | request queues and response delivery |
//! | `proposer`, `reads`, `members`, `sole_voter` | request processing on the consensus thread |
//! | `wire`, `link`, `network`, `server`, `transport` | peer protocol: framing, client and server |
//! | `versions` | format version negotiation and the version file |
//! | `heartbeats` | leader heartbeat timer |
//! | `append_stream` | pipelined log replication |
//! | `addresses` | peer address table |
//! | `info` | cluster discovery for joining members |
//! | `repair` | replaces a corrupt state with a peer's snapshot |
//! | `stopped` | promotion and replay of a stopped member's log |
//! | `platform` | operating system abstraction |
//! | `lifecycle`, `consensus`, `node` | startup and shutdown; the consensus thread and its handle |
//! | `counters`, `metrics` | counters and histograms |
//! | `idle` | releases the memory of idle threads |

mod addresses;
mod append_stream;
mod applied;
pub mod config;
mod consensus;
mod counters;
pub mod error;
mod fatal;
mod flusher;
mod fuzz;
mod heartbeats;
mod identity;
mod idle;
mod info;
mod leadership;
mod lifecycle;
mod link;
mod log_store;
mod members;
mod metrics;
mod network;
mod node;
mod platform;
mod probe;
mod proposer;
mod queue;
mod reads;
mod record;
mod repair;
mod responses;
mod restored;
mod route;
mod server;
mod shared_state;
mod slow_log;
mod snapshot;
mod sole_voter;
mod spin;
mod state_machine;
mod status;
mod stopped;
#[cfg(test)]
mod storage_suite;
mod submitter;
pub mod testing;
mod transfers;
mod transport;
pub mod types;
mod versions;
mod wire;

pub use config::Config;
pub use error::{CallError, Error, MemberError, ProposeError, ReadError};
pub use fatal::{Divergence, Failure, FatalHook};
pub use fuzz::{decode_untrusted, sample_frames};
pub use idle::release_idle_memory;
pub use info::{ClusterInfo, ClusterMember};
pub use leadership::{LeaderState, Leadership};
pub use lifecycle::Bootstrap;
pub use log_store::ReplicationLag;
pub use metrics::{Distribution, Histogram, MetricsSnapshot, PeerStats};
pub use node::{RaftNode, SiteLoss, WeakRaftNode};
pub use platform::{Platform, SystemPlatform};
pub use repair::{fetch_snapshot, log_owner};
pub use responses::ProposeResponse;
pub use restored::{bootstrap_restored, bootstrap_restored_with_learners};
pub use server::CallHandler;
pub use slow_log::SlowLogLimiter;
pub use status::{MemberStatus, Metrics, Status};
pub use stopped::{LogPosition, LogSummary, NewEpoch, StoppedLog};
pub use submitter::Submitter;
pub use transport::{Lane, PeerCertificate, PeerIdentity, PeerStream, PeerTransport};
pub use types::{NodeId, Peer};
pub use versions::check_data_dir;
