//! The Raft log on disk.

pub(crate) mod applied;
pub(crate) mod landmarks;
pub(crate) mod log_store;
pub(crate) mod record;
pub(crate) mod restored;
