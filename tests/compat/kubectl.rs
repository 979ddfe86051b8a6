//! Runs unmodified kubectl against the README's quick start. The checks are in
//! `tests/compat/clients/kubectl.py`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    binary::{repository, tool_path},
    dev::Dev,
    latency,
    process::{run, run_checks},
    target::mib,
    wait::eventually_blocking,
};

/// Client port of the first member. Must differ from the base ports of other tests.
const BASE_PORT: u16 = 2_490;
/// Timeout for three members to serve and for pods to start.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the whole check script.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(420);
/// Maximum idle memory of `tripod dev` with three members and the Kubernetes API. Excludes the
/// binary, which is several times larger in a debug build.
const IDLE_BYTES_MAX: u64 = 100 << 20;

/// Returns the paths of a current kubectl and of one that is four releases older.
fn kubectl_binaries() -> Result<[PathBuf; 2]> {
    Ok([tool_path("kubectl/bin/kubectl")?, tool_path("kubectl-older/bin/kubectl")?])
}

/// Runs kubectl and returns its stdout.
fn kubectl(dir: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new(&kubectl_binaries()?[0])
        .env("KUBECONFIG", dir.join("tripod-data/kubeconfig"))
        .env("HOME", dir)
        .args(arguments)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kubectl {arguments:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn kubectl_checks_pass() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dev = Dev::start(dir.path(), &dir.path().join("stdout"), BASE_PORT)?;
    eventually_blocking("the API", TIMEOUT, || {
        kubectl(dir.path(), &["wait", "--for=condition=Ready", "nodes", "--all"])
    })?;
    let kubeconfig = dir.path().join("tripod-data/kubeconfig");
    // Run the README's commands.
    let readme = fs::read_to_string(repository().join("README.md"))?;
    let lines: Vec<&str> =
        readme.lines().filter_map(|line| line.strip_prefix("kubectl ")).collect();
    ensure!(lines.len() >= 2, "the README shows {lines:?}");
    let started = Instant::now();
    for line in lines {
        let words = line.split('#').next().unwrap_or(line).split_whitespace();
        kubectl(dir.path(), &words.collect::<Vec<_>>())?;
    }
    latency::report("quick start", started.elapsed());
    check_simulation_is_labeled(dir.path())?;
    kubectl(dir.path(), &["delete", "deployment", "web", "--cascade=foreground"])?;
    for binary in kubectl_binaries()? {
        let arguments =
            [Path::new("--kubeconfig"), &kubeconfig, Path::new("--kubectl"), binary.as_path()];
        run_checks("tests/compat/clients/kubectl.py", &arguments, CHECKS_TIMEOUT)?;
    }
    let smoke = tool_path("rust-client/debug/kube-smoke")?;
    run(Command::new(smoke).env("KUBECONFIG", &kubeconfig))?;
    dev.stop()
}

/// Returns the anonymous resident memory of a process.
fn anonymous_rss_bytes(id: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{id}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().split(' ').next());
    Ok(kib.context("no RssAnon")?.parse::<u64>()? << 10)
}

/// Checks that there is one node per center, and that nodes and pods are clearly marked as
/// simulated.
fn check_simulation_is_labeled(dir: &Path) -> Result<()> {
    let column = "custom-columns=A:.metadata.labels.topology\\.kubernetes\\.io/zone";
    let centers =
        kubectl(dir, &["get", "nodes", "--no-headers", "--sort-by=.metadata.name", "-o", column])?;
    let mut centers: Vec<&str> = centers.split_whitespace().collect();
    centers.sort_unstable();
    ensure!(centers == ["local-recovery", "production", "remote-recovery"], "{centers:?}");
    let table = kubectl(dir, &["get", "nodes", "-o", "wide", "--no-headers"])?;
    ensure!(table.lines().all(|line| line.matches("simulated").count() >= 4), "{table}");
    let log = kubectl(dir, &["logs", "deployment/web"])?;
    ensure!(log.contains("no container runs here"), "{log}");
    let rejected = kubectl(dir, &["exec", "deployment/web", "--", "true"]);
    let rejected = rejected.err().context("a command ran in a simulated pod")?.to_string();
    ensure!(rejected.contains("this pod is on a simulated node"), "{rejected}");
    Ok(())
}

#[test]
fn restart_keeps_all_pods() -> Result<()> {
    const LIST_PODS: &[&str] =
        &["get", "pods", "-o", "jsonpath={range .items[*]}{.metadata.uid} {.status.podIP} {end}"];
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("stdout");
    let base_port = BASE_PORT + 100;
    let dev = Dev::start(dir.path(), &output, base_port)?;
    let create = ["create", "deployment", "web", "--image=nginx", "--replicas=3"];
    eventually_blocking("the API", TIMEOUT, || kubectl(dir.path(), &create))?;
    kubectl(dir.path(), &["rollout", "status", "deployment/web", "--timeout=60s"])?;
    let before = kubectl(dir.path(), LIST_PODS)?;
    dev.stop()?;
    let dev = Dev::start(dir.path(), &output, base_port)?;
    // Once the controllers handle this change, they have reconciled all earlier state.
    let change = ["scale", "deployment", "web", "--replicas=4"];
    eventually_blocking("the API again", TIMEOUT, || kubectl(dir.path(), &change))?;
    kubectl(dir.path(), &["rollout", "status", "deployment/web", "--timeout=60s"])?;
    let after = kubectl(dir.path(), LIST_PODS)?;
    for part in before.split_whitespace() {
        ensure!(after.contains(part), "{part} is gone: {before:?}, then {after:?}");
    }
    let bytes = anonymous_rss_bytes(dev.id())?;
    eprintln!("tripod dev uses {} MB", mib(bytes));
    ensure!(bytes < IDLE_BYTES_MAX, "{} MB", mib(bytes));
    dev.stop()
}
