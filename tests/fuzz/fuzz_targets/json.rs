//! libFuzzer entry point for the `json` harness.

#![no_main]

use tripod_test_support::fuzz::json;

libfuzzer_sys::fuzz_target!(|input: (u8, &[u8])| json::run(input.0, input.1));
