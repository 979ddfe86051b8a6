//! The last synced position of the log, stored in a separate file because a record can only vouch
//! for earlier records.
//!
//! An invalid record at the tail is either a torn write, which was never acknowledged, or
//! corruption of data that may have been. The watermark distinguishes the two. It is written after
//! every sync but synced only in the background, so it costs only a page cache write. It survives a process
//! crash. After a power loss it may lag, but it is never ahead.

use std::{io, sync::Arc};

use crate::disk::{Disk, DiskFile};

/// File name within the log directory.
pub(super) const FILE: &str = "synced";
/// Encoded size: sequence number, offset and checksum.
const BYTES: usize = 20;

/// A position up to which the log is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedPosition {
    pub(super) sequence: u64,
    /// Synced offset within the segment.
    pub(super) offset: u64,
}

/// The file that stores the last [`SyncedPosition`].
#[derive(Debug)]
pub(super) struct Watermark {
    pub(super) file: Arc<dyn DiskFile>,
}

impl Watermark {
    pub(super) fn open(disk: &dyn Disk) -> io::Result<Self> {
        let opened = match disk.open(FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(FILE),
            opened => opened,
        };
        Ok(Self { file: opened? })
    }

    /// Returns the stored position, or `None` if it is missing or invalid.
    pub(super) fn read(&self) -> Option<SyncedPosition> {
        let mut bytes = [0; BYTES];
        self.file.read_at(&mut bytes, 0).ok()?;
        let (numbers, crc) = bytes.split_at(BYTES - 4);
        if crc32c::crc32c(numbers).to_le_bytes() != *crc {
            return None;
        }
        let (sequence, offset) = numbers.split_first_chunk::<8>()?;
        let (sequence, offset) = (u64::from_le_bytes(*sequence), offset.try_into().ok()?);
        Some(SyncedPosition { sequence, offset: u64::from_le_bytes(offset) })
    }

    /// Stores the position. Errors are ignored, because they only weaken corruption detection.
    pub(super) fn write(&self, synced: SyncedPosition) {
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&synced.sequence.to_le_bytes());
        bytes[8..16].copy_from_slice(&synced.offset.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..16]);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        let _ = self.file.write_at(&bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::FaultDisk;

    #[test]
    fn round_trips_and_ignores_corrupt_file() {
        let disk = FaultDisk::new(1);
        let watermark = Watermark::open(&disk).unwrap();
        assert_eq!(watermark.read(), None);
        let synced = SyncedPosition { sequence: 3, offset: 4096 };
        watermark.write(synced);
        assert_eq!(Watermark::open(&disk).unwrap().read(), Some(synced));
        watermark.file.sync().unwrap();
        assert!(disk.flip_bit(FILE, 9, 2));
        assert_eq!(watermark.read(), None);
    }
}
