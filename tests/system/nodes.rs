//! Runs real containers on nodes that are isolated by namespaces. Each test starts a lab of its own
//! with a script in `tests/system/nodes`.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use tripod_test_support::{
    binary::tool_path,
    process::{require_root, run_checks, run_with_timeout},
};

/// Timeout for all checks of a script. The longest takes a few minutes.
const TIMEOUT: Duration = Duration::from_secs(840);

/// Runs all checks of a script that needs only Tripod and kubectl.
fn run_script(name: &str) -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    run_checks(&format!("tests/system/nodes/{name}"), &arguments, TIMEOUT)
}

#[test]
fn script_that_times_out_can_stop_its_lab() -> Result<()> {
    let mut script = Command::new("sh");
    script.args(["-c", "trap 'echo $0 up; exit' TERM; while :; do sleep 0.1; done", "cleaned"]);
    let result = run_with_timeout(&mut script, Duration::from_secs(5));
    ensure!(result.as_ref().is_err_and(|error| error.to_string() == "cleaned up\n"), "{result:?}");
    Ok(())
}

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
fn kubelet_kube_proxy_and_kube_scheduler_work() -> Result<()> {
    require_root()?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let kubelet = tool_path("kube-apiserver/bin/kubelet")?;
    let arguments = ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl];
    let client = ["--client".as_ref(), &*kubelet];
    run_checks("tests/system/nodes/kubelet.py", &[&arguments[..], &client].concat(), TIMEOUT)
}

#[test]
fn probes_restarts_volumes_and_resources_work() -> Result<()> {
    run_script("pod_features.py")
}

#[test]
fn agent_stays_within_bounds_and_keeps_serving() -> Result<()> {
    run_script("agent.py")
}

#[test]
fn apply_and_switchover_work_with_systemd_and_sshd() -> Result<()> {
    require_root()?;
    tool_path("sshd/usr/sbin/sshd")?;
    let (tripod, kubectl) = (env!("CARGO_BIN_EXE_tripod"), tool_path("kubectl/bin/kubectl")?);
    let arguments =
        ["--tripod".as_ref(), tripod.as_ref(), "--kubectl".as_ref(), &*kubectl, "--short".as_ref()];
    run_checks("tests/system/nodes/deploy.py", &arguments, TIMEOUT)
}

#[test]
fn lone_node_keeps_dns_and_rules() -> Result<()> {
    run_script("lone_node.py")
}

#[test]
fn agent_and_pod_follow_renewals_and_rotations() -> Result<()> {
    run_script("rotation.py")
}

#[test]
fn load_balancer_addresses_are_announced_and_fail_over() -> Result<()> {
    run_script("load_balancing.py")
}

#[test]
fn cni_chains_work_as_documented() -> Result<()> {
    run_script("cni.py")
}

#[test]
fn nine_network_principles_hold_across_centers() -> Result<()> {
    run_script("network_model.py")
}

#[test]
fn pod_scenarios_behave_as_on_kubernetes() -> Result<()> {
    run_script("pod_scenarios.py")
}

#[test]
fn node_outages_behave_as_on_kubernetes() -> Result<()> {
    run_script("node_outages.py")
}

#[test]
fn eight_isolation_dimensions_resist_violations() -> Result<()> {
    run_script("isolation.py")
}

#[test]
fn agent_handles_containerd_faults_and_configurations() -> Result<()> {
    run_script("runtimes.py")
}

#[test]
fn upgrade_from_the_previous_release_and_restore_keep_containers() -> Result<()> {
    run_script("upgrade.py")
}

#[test]
fn built_ins_can_be_turned_off() -> Result<()> {
    run_script("built_ins.py")
}

#[test]
fn full_disk_is_cleaned_up_before_pods_are_evicted() -> Result<()> {
    run_script("disk_pressure.py")
}
