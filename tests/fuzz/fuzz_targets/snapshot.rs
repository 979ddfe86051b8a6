//! libFuzzer entry point for the `snapshot` harness.

#![no_main]

use tripod_test_support::fuzz::snapshot;

libfuzzer_sys::fuzz_target!(|chunks: Vec<&[u8]>| snapshot::run(&chunks));
