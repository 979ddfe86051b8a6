//! Version constants.

/// The etcd release whose behavior and flags Tripod implements.
pub const ETCD: &str = "3.7.0";
/// The Tripod version. `scripts/package.sh` appends the commit, as in
/// `0.1.0+git20260131120000.0123abcd`.
pub const TRIPOD: &str = match option_env!("TRIPOD_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
