//! Fuzzing entry point: recovery must not panic on any segment contents.

use std::{io, sync::Arc};

use super::{
    record::{Header, Kind, RecordCodec, encode_segment_header},
    recover::check_segment,
};
use crate::disk::DiskFile;

/// Maximum number of input bytes used.
const INPUT_BYTES_MAX: usize = 1 << 20;

/// Runs segment recovery on `bytes` twice: once as raw data, and once as a list of records with
/// valid checksums, to reach the code past checksum verification.
pub fn fuzz_segment(bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(INPUT_BYTES_MAX)];
    run(1, bytes.to_vec());

    let (sequence, salt) = (u64::from(bytes.first().copied().unwrap_or(1)), 0x5eed);
    let codec = RecordCodec::new(sequence, salt);
    let mut segment = vec![0; 4096];
    let mut rest = bytes.get(1..).unwrap_or_default();
    while let Some((instruction, tail)) = rest.split_first_chunk::<6>() {
        let [kind, arg, index, wide, len, synced] = *instruction;
        let (payload, tail) = tail.split_at(tail.len().min(usize::from(len)));
        rest = tail;
        let kinds = [Kind::Entry, Kind::Meta, Kind::Truncate, Kind::Purge, Kind::Base, Kind::Seal];
        // A base record needs an 8-byte payload to pass the first check.
        let first_index = u64::from(index.saturating_sub(2)).to_le_bytes();
        let payload = if kind % 6 == 4 { &first_index[..] } else { payload };
        let header = Header {
            kind: kinds[usize::from(kind) % kinds.len()],
            arg,
            // Small indexes collide with each other; large ones exercise overflow.
            index: if wide > 250 { u64::MAX - u64::from(index) } else { u64::from(index) },
            len: u32::try_from(payload.len()).unwrap_or_default(),
            synced: u32::from(synced) << 8,
        };
        codec.encode(header, &[payload], &mut segment);
        if kind > 250 {
            // Leave a gap, so that valid records follow an invalid one.
            segment.extend_from_slice(&[0; 8]);
        }
    }
    segment.resize(segment.len().next_multiple_of(4096).max(2 * 4096), 0);
    let header = encode_segment_header(sequence, salt, segment.len() as u64);
    segment[..header.len()].copy_from_slice(&header);
    run(sequence, segment);
}

fn run(sequence: u64, bytes: Vec<u8>) {
    let file: Arc<dyn DiskFile> = Arc::new(ReadOnlyFile(bytes));
    // Any result is fine as long as it does not panic or hang.
    drop(check_segment(sequence, &file));
}

/// A read-only in-memory file.
#[derive(Debug)]
struct ReadOnlyFile(Vec<u8>);

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let end = start.checked_add(buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        let bytes = self.0.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }
    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }
    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}
