//! Fuzzing entry point: importing arbitrary chunks must not panic.

use std::sync::Arc;

use super::{Importer, PAYLOAD_OFFSET, encode_chunk};
use crate::engine::MemoryEngine;

/// Imports `chunks` twice: once as they are, and once with valid sequence numbers and checksums, to
/// reach the code past checksum verification.
pub fn fuzz_chunks(chunks: &[&[u8]]) {
    import(chunks.iter().map(|chunk| chunk.to_vec()));
    let checksummed = (0_u32..).zip(chunks).map(|(sequence, chunk)| {
        let kind = chunk.first().copied().unwrap_or_default();
        encode_chunk(kind, sequence, chunk.get(PAYLOAD_OFFSET..).unwrap_or_default())
    });
    import(checksummed);
}

fn import(chunks: impl Iterator<Item = Vec<u8>>) {
    let Ok(mut importer) = Importer::new(Arc::new(MemoryEngine::default())) else { return };
    for chunk in chunks {
        if importer.add_chunk(&chunk).is_err() {
            return;
        }
    }
    drop(importer.finish());
}
