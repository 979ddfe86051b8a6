//! Runs real containers on two nodes that are isolated by namespaces. The checks are in
//! `tests/system/nodes/checks.py`.

use std::time::Duration;

use anyhow::Result;
use tripod_test_support::{
    binary::tool_path,
    process::{require_root, run_checks},
};

/// Timeout for all checks, which take about two minutes on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(840);

#[test]
fn containers_run_serve_and_reschedule() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let client = tool_path("rust-client/debug/kube-smoke")?;
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    let client = ["--client".as_ref(), &*client];
    run_checks("tests/system/nodes/checks.py", &[&arguments[..], &client].concat(), TIMEOUT)
}

#[test]
fn lone_node_keeps_dns_and_rules() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    run_checks("tests/system/nodes/lone_node.py", &arguments, TIMEOUT)
}

#[test]
fn load_balancer_addresses_are_announced_and_fail_over() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    run_checks("tests/system/nodes/load_balancing.py", &arguments, TIMEOUT)
}

#[test]
fn cni_chains_work_as_documented() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    run_checks("tests/system/nodes/cni.py", &arguments, TIMEOUT)
}

#[test]
fn nine_network_principles_hold_across_centers() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    run_checks("tests/system/nodes/network_model.py", &arguments, TIMEOUT)
}
