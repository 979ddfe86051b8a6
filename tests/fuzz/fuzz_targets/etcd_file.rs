//! libFuzzer entry point for the `etcd_file` harness.

#![no_main]

use tripod_test_support::fuzz::etcd_file;

libfuzzer_sys::fuzz_target!(|changes: Vec<(u16, u8)>| etcd_file::run(&changes));
