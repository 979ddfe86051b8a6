//! How far the log is known to be durable, beside it: what a record can only say of those before it.
//!
//! A record that does not verify at the end of the log may have been torn by a power cut, and then no answer
//! depended on it, or it was damaged since, and then one may have. The mark tells. It is written after every
//! sync and never synced itself, so it costs a copy to the system's memory. It outlives the process; after a
//! power cut it may be older than the truth, never newer.

use std::{io, sync::Arc};

use crate::disk::{Disk, DiskFile};

/// The file inside the log's directory.
pub(super) const FILE: &str = "synced";
/// Segment, offset, checksum of both.
const BYTES: usize = 20;

/// A place in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedPosition {
    pub(super) sequence: u64,
    /// End of what is durable in that segment.
    pub(super) offset: u64,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Watermark {
    file: Arc<dyn DiskFile>,
}

impl Watermark {
    pub(super) fn open(disk: &dyn Disk) -> io::Result<Self> {
        let opened = match disk.open(FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(FILE),
            opened => opened,
        };
        Ok(Self { file: opened? })
    }

    /// What was noted last, if it is legible.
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

    /// Notes what has just been synced. A failure costs no more than the diagnosis.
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
