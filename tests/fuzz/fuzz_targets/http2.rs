//! libFuzzer entry point for the `http2` harness.

#![no_main]

use tripod_test_support::fuzz::http2;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| http2::run(bytes));
