//! Runs unmodified Helm, OpenTofu and the clients for Python, Java and Ruby against `tripod dev`. The
//! checks are in `tests/compat/clients`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;
use tripod_test_support::{
    binary::{repository, tool_path},
    dev::Dev,
    process::{run, run_checks, run_with_timeout},
    wait::eventually_blocking,
};

/// Client ports of the first members. Must differ from the base ports of other tests.
const HELM_BASE_PORT: u16 = 2_130;
const PYTHON_BASE_PORT: u16 = 2_160;
/// Timeout for the cluster to start, and for a whole check script.
const TIMEOUT: Duration = Duration::from_secs(420);

/// Starts a cluster in `dir`, waits for its nodes, and returns it with its kubeconfig file.
fn start(dir: &Path, base_port: u16) -> Result<(Dev, PathBuf)> {
    let dev = Dev::start(dir, &dir.join("stdout"), base_port)?;
    let kubeconfig = dir.join("tripod-data/kubeconfig");
    let mut wait = Command::new(tool_path("kubectl/bin/kubectl")?);
    wait.env("KUBECONFIG", &kubeconfig).env("HOME", dir);
    wait.args(["wait", "--for=condition=Ready", "nodes", "--all"]);
    eventually_blocking("the nodes", TIMEOUT, || run(&mut wait))?;
    Ok((dev, kubeconfig))
}

#[test]
fn helm_installs_upgrades_rolls_back_and_uninstalls() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (helm, kubectl) = (tool_path("helm/bin/helm")?, tool_path("kubectl/bin/kubectl")?);
    let (dev, kubeconfig) = start(dir.path(), HELM_BASE_PORT)?;
    run_checks("tests/compat/clients/helm.py", &[&helm, &kubectl, &kubeconfig], TIMEOUT)?;
    dev.stop()
}

#[test]
fn clients_for_python_java_ruby_and_opentofu_manage_objects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dev, kubeconfig) = start(dir.path(), PYTHON_BASE_PORT)?;
    for major in ["36", "37"] {
        let mut python = Command::new(tool_path(&format!("kubernetes-{major}/bin/python"))?);
        python.arg(repository().join("tests/compat/clients/kubernetes_smoke.py"));
        run_with_timeout(python.arg(&kubeconfig).arg(major), TIMEOUT)?;
    }
    let clients = repository().join("tests/compat/clients");
    let mut java = Command::new("java");
    java.arg("--class-path")
        .arg(tool_path("fabric8")?.join("*"))
        .arg(clients.join("Fabric8Smoke.java"));
    let mut ruby = Command::new("ruby");
    ruby.arg(clients.join("kubeclient_smoke.rb"));
    let mut tofu = Command::new(clients.join("opentofu.sh"));
    tofu.args([tool_path("opentofu/bin/tofu")?, tool_path("terraform-provider/plugins")?]);
    for mut client in [java, ruby, tofu] {
        run_with_timeout(client.env("KUBECONFIG", &kubeconfig), TIMEOUT)?;
    }
    dev.stop()
}
