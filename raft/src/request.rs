//! The path of proposals and reads, from a front-end thread to their responses.

mod pacing;
pub(crate) mod proposer;
pub(crate) mod queue;
pub(crate) mod reads;
pub(crate) mod responses;
pub(crate) mod route;
pub(crate) mod shared_state;
pub(crate) mod sole_voter;
pub(crate) mod spin;
pub(crate) mod submitter;
