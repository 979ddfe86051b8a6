//! Version constants.

/// The etcd release whose behavior and flags Tripod implements.
pub const ETCD: &str = "3.6.0";
/// The Tripod version.
pub const TRIPOD: &str = env!("CARGO_PKG_VERSION");
