//! Receives arbitrary snapshot chunks. They may be accepted or rejected, but must not cause a
//! panic.

pub(crate) fn run(chunks: &[&[u8]]) {
    tripod_storage::snapshot::fuzz_chunks(chunks);
}
