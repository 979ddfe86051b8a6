//! Consensus glue: openraft over `tripod-storage`. The only crate that names openraft.
//!
//! One OS thread for each member runs consensus, the log's sync, applying and the peer
//! connections; front-end threads reach it through [`Submitter`]s, which collect the requests of all
//! connections into one Raft entry and bring answers back with one wake for a whole batch.
//!
//! | room | what it holds |
//! |---|---|
//! | `types`, `row`, `applied` | the openraft type configuration; entries and marks as bytes, encoded once |
//! | `log_store`, `state_machine`, `flusher` | openraft's storage over the storage crate |
//! | `snapshot`, `transfers` | whole states between members |
//! | `submitter`, `queue`, `answers`, `progress` | requests in, answers out |
//! | `proposer`, `reads`, `members`, `sole_voter` | what the consensus thread does with them |
//! | `wire`, `link`, `network`, `server`, `transport` | peers: frames, clients, connections served |
//! | `heartbeats` | the leader's, as often as the settings say |
//! | `appending` | log entries to distant members, several messages at a time |
//! | `addresses` | where every member is reached |
//! | `info` | what a member on its way in asks before it has an identity |
//! | `repair` | a state from a peer for a member whose own is damaged |
//! | `platform` | the machine as a parameter |
//! | `lifecycle`, `consensus`, `node` | how a member begins and ends; the thread and its handle |
//! | `counters`, `measures` | what metrics tell |
//! | `idle` | memory that threads give back |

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
mod progress;
mod proposer;
mod queue;
mod reads;
mod record;
mod repair;
mod responses;
mod restored;
mod route;
mod server;
mod slow;
mod snapshot;
mod sole_voter;
mod spin;
mod state_machine;
mod status;
#[cfg(test)]
mod storage_suite;
mod submitter;
pub mod testing;
mod transfers;
mod transport;
pub mod types;
mod wire;

pub use config::Config;
pub use error::{CallError, Error, MemberError, ProposeError, ReadError};
pub use fatal::{FatalHook, REMOVED};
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
pub use restored::bootstrap_restored;
pub use server::CallHandler;
pub use slow::SlowLogLimiter;
pub use status::{MemberStatus, Metrics, Status};
pub use submitter::Submitter;
pub use transport::{Lane, PeerCertificate, PeerIdentity, PeerStream, PeerTransport};
pub use types::{NodeId, Peer};
