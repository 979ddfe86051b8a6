//! The seeds that CI runs. `scripts/simulate.sh` searches new ones.

#![cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]

use std::process::Command;

/// Returns the output of a seed, which must pass.
fn simulate(seed: u64) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod-simulator"));
    let output = command.args([&seed.to_string(), "1"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && text.ends_with("1 seeds, 0 violations\n"), "{text}");
    text
}

#[test]
fn seed_gives_the_same_trace_in_another_process() {
    let trace = |seed| simulate(seed).split_whitespace().nth(3).unwrap().to_owned();
    let first = trace(1);
    assert_eq!(first, trace(1));
    assert_ne!(first, trace(39));
}

/// Seeds that have found a fault, or that find it again when `planted.patch` puts it back. Each takes
/// a minute or more without optimization.
#[test]
fn regression_seeds_pass() {
    for (seed, fault) in [
        (16, "a leader with a slow disk keeps its role"),
        (152, "status is healthy while the ack set is incomplete"),
    ] {
        eprintln!("seed {seed}: {fault}");
        simulate(seed);
    }
}

#[test]
fn planted_bugs_still_apply() {
    let mut patch = Command::new("patch");
    patch.args(["--dry-run", "--strip=1", "--input=tests/simulator/planted.patch"]);
    let output = patch.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}
