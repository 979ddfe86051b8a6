//! libFuzzer entry point for the `wal` harness.

#![no_main]

use tripod_test_support::fuzz::wal;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| wal::run(bytes));
