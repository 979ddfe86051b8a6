//! The peer protocol: connections, admission, and both sides of each RPC.

pub(crate) mod addresses;
pub(crate) mod append_stream;
pub(crate) mod breaks;
pub(crate) mod identity;
pub(crate) mod info;
pub(crate) mod link;
pub(crate) mod link_test;
pub(crate) mod network;
pub(crate) mod pre_vote;
pub(crate) mod probe;
pub(crate) mod server;
pub(crate) mod unstable;
