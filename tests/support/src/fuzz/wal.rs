//! Recovers a log segment with arbitrary contents. Recovery must not panic.

/// Runs the harness on one input.
pub fn run(bytes: &[u8]) {
    tripod_storage::log::fuzz_segment(bytes);
}
