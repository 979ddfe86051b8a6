//! How a log lies on disk.

/// How the log lies on disk.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of one segment file in bytes, made ahead of need. Taken as 16 KiB to 1 GiB, in whole
    /// pages of 4 KiB.
    pub segment_bytes: u64,
    /// How a segment's space is made.
    pub preallocation: Preallocation,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, preallocation: Preallocation::Zeroed }
    }
}

/// How the space of a new segment is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Preallocation {
    /// Filled with zeros: a sync has no metadata of the file system to write. For a log that is
    /// synced all the time.
    #[default]
    Zeroed,
    /// Reserved: nothing is written twice. For a log that is synced now and then.
    Reserved,
}
