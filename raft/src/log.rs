//! The Raft log on disk, while the member runs and while it is stopped.

pub(crate) mod landmarks;
pub(crate) mod log_store;
pub(crate) mod record;
pub(crate) mod restored;
pub(crate) mod retention;
pub(crate) mod stopped;
