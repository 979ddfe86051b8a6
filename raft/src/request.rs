//! Takes proposals and reads from the queues, and sends them to Raft or to the leader.

mod pacing;
pub(crate) mod proposer;
pub(crate) mod reads;
pub(crate) mod spin;
