//! libFuzzer entry point for the `peer_frames` harness.

#![no_main]

use tripod_test_support::fuzz::peer_frames;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| peer_frames::run(bytes));
