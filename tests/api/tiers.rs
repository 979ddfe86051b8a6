//! Checks that every test is in a tier of `tests/verify.sh`, and that the workflow runs every tier.

use std::{fs, process::Command};

use anyhow::{Context as _, Result};
use serde_json::Value;
use tripod_test_support::{binary::repository, process::run};

use crate::source_lints::{expect_none, sources};

fn read(path: &str) -> Result<String> {
    fs::read_to_string(repository().join(path)).with_context(|| path.to_owned())
}

/// Returns the targets that `script` runs as a whole, as opposed to a sample.
fn complete_targets(script: &str) -> Vec<&str> {
    let commands = script.lines().map(str::trim).filter(|line| {
        line.starts_with("optimized ") || line.starts_with("step \"${run[@]}\" --lib --bins")
    });
    let names = commands.flat_map(|line| line.split(" --test ").skip(1));
    names.filter_map(|rest| rest.split(' ').next()).collect()
}

#[test]
fn every_test_target_is_in_a_tier() -> Result<()> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--offline", "--no-deps", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&run(cargo.current_dir(repository()))?)?;
    let packages = metadata["packages"].as_array().context("no packages")?;
    let targets = packages.iter().filter_map(|package| package["targets"].as_array()).flatten();
    let tests = targets.filter(|target| target["kind"][0] == "test");
    let mut tests: Vec<&str> = tests.filter_map(|target| target["name"].as_str()).collect();
    let script = read("tests/verify.sh")?;
    let mut in_tiers = complete_targets(&script);
    tests.sort_unstable();
    in_tiers.sort_unstable();
    assert_eq!(tests, in_tiers, "each test target must be in one tier of tests/verify.sh");
    Ok(())
}

#[test]
fn no_test_is_ignored() -> Result<()> {
    let mut findings = Vec::new();
    for source in sources(&["src", "raft", "storage", "tests"])? {
        let text = read(&source.path)?;
        if text.lines().any(|line| line.trim_start().starts_with("#[ignore")) {
            findings.push(source.path);
        }
    }
    expect_none("no tier runs an ignored test; put it into a longer tier", &findings);
    Ok(())
}

#[test]
fn workflow_runs_every_tier() -> Result<()> {
    let script = read("tests/verify.sh")?;
    let tiers = script.split("|| tiers=(").nth(1).and_then(|rest| rest.split(')').next());
    let matrix = format!("tier: [{}]", tiers.context("no list of tiers")?.replace(' ', ", "));
    assert!(read(".github/workflows/test.yml")?.contains(&matrix), "the workflow lacks {matrix}");
    Ok(())
}
