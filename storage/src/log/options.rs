//! Log configuration.

/// Options for the log's segment files.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of a preallocated segment file. Clamped to between 16 KiB and 1 GiB, and rounded up to
    /// a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// How segments are preallocated.
    pub preallocation: Preallocation,
    /// Whether recovery keeps the records that it drops from the tail, and logs that. A log that can be
    /// refilled from another has no need to.
    pub keeps_dropped: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, preallocation: Preallocation::Zeroed, keeps_dropped: false }
    }
}

/// The method used to preallocate a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preallocation {
    /// Write zeros, so that syncs need no file system metadata updates. Best for frequent syncs.
    #[default]
    Zeroed,
    /// Use fallocate, which avoids writing the file twice. Best for occasional syncs.
    Reserved,
}
