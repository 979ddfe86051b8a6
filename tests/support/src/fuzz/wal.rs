//! Recovers a log segment with arbitrary contents. Recovery must not panic.

pub(crate) fn run(bytes: &[u8]) {
    tripod_storage::log::fuzz_segment(bytes);
}
