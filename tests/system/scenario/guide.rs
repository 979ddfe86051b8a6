//! An operator who types the commands of a walkthrough, and sees what `center up` runs.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tripod_test_support::{
    binary::{repository, tool_path},
    wait::eventually_blocking,
};

/// Timeout for each step. Seven members and seven nodes share the machine with other tests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);
/// The guide's commands that set up a shell.
const SHELL_SETUP: [&str; 2] = [
    "set -a; . tripod-centers/client/env; set +a",
    "export KUBECONFIG=$PWD/tripod-centers/client/kubeconfig",
];
/// Number of lines printed from the end of each log after a failure.
const LOG_LINES: usize = 25;

/// A pod that is ready and not terminating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) ip: String,
}

/// A working directory that looks like a checkout.
pub(super) struct Guide {
    dir: TempDir,
    text: String,
    path: String,
}

impl Guide {
    /// Looks commands up in `documents`, in order. Must be called in the test's own namespaces.
    pub(super) fn new(documents: &[&str]) -> Result<Self> {
        // A private /run lets this `center up` run beside those of other tests.
        ensure!(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]).status()?.success());
        let dir = tempfile::tempdir()?;
        std::os::unix::fs::symlink(repository().join("examples"), dir.path().join("examples"))?;
        let bin = Path::new(env!("CARGO_BIN_EXE_tripod")).parent().context("no parent")?;
        let (kubectl, helm) = (tool_path("kubectl/bin")?, tool_path("helm/bin")?);
        let [bin, kubectl, helm] = [bin, &kubectl, &helm].map(Path::display);
        let path = format!("{bin}:{kubectl}:{helm}:{}", std::env::var("PATH")?);
        let texts = documents.iter().map(|name| fs::read_to_string(repository().join(name)));
        Ok(Self { dir, text: texts.collect::<Result<_, _>>()?, path })
    }

    /// Returns the guide's command that starts with `prefix`, without `sudo`.
    pub(super) fn find(&self, prefix: &str) -> Result<&str> {
        let mut lines = self.text.lines().map(|line| line.trim_start_matches("sudo "));
        let line = lines.find(|line| line.starts_with(prefix));
        let line = line.with_context(|| format!("the guide has no command {prefix}"))?;
        Ok(line.split(" #").next().unwrap_or(line).trim_end())
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(&self.dir).env("PATH", &self.path);
        shell.env("HOME", self.dir.path()).env("KUBERC", "off");
        shell
    }

    /// Runs a script in a shell that is set up as the guide says, and returns its stdout.
    pub(super) fn sh(&self, script: &str) -> Result<String> {
        let [env, kubeconfig] = SHELL_SETUP.map(|line| self.find(line));
        let setup = format!("if [ -d tripod-centers ]; then {}; {}; fi", env?, kubeconfig?);
        let output = self.shell(&format!("{setup}\n{script}")).output()?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{script}: {}\n{stdout}{stderr}", output.status);
        Ok(stdout.into_owned())
    }

    /// Runs the guide's command that starts with `prefix`, and prints and returns its output.
    pub(super) fn run(&self, prefix: &str) -> Result<String> {
        let command = self.find(prefix)?;
        let output = self.sh(command)?;
        eprint!("$ {command}\n{output}");
        Ok(output)
    }

    /// Starts `center up` and waits until it reports that everything is ready.
    pub(super) fn up(&self, prefix: &str) -> Result<Up> {
        let path = self.dir.path().join("up.log");
        let log = File::create(&path)?;
        let mut up = self.shell(&format!("exec {}", self.find(prefix)?));
        let mut up = Up(up.stdout(log.try_clone()?).stderr(log).spawn()?);
        let log = eventually_blocking("members and nodes are ready", TIMEOUT, || {
            let log = fs::read_to_string(&path)?;
            ensure!(log.contains("Press Ctrl-C") || up.0.try_wait()?.is_some(), "{log}");
            Ok(log)
        })?;
        eprint!("{log}");
        ensure!(log.contains("7 of 7 nodes ready") && log.contains("export KUBECONFIG="), "{log}");
        Ok(up)
    }

    /// Returns the ready pods, as seen through a center. Fails if there are any other pods.
    pub(super) fn pods(&self, center: &str) -> Result<Vec<Pod>> {
        self.pods_matching(center, "")
    }

    /// Like [`Self::pods`], with further arguments for `kubectl get`.
    pub(super) fn pods_matching(&self, center: &str, arguments: &str) -> Result<Vec<Pod>> {
        let get = format!(
            "kubectl --context {center} --request-timeout 10s get pods {arguments} -o json"
        );
        let list: Value = serde_json::from_str(&self.sh(&get)?)?;
        let pod = |pod: &Value| {
            let text = |path| pod.pointer(path).and_then(Value::as_str).unwrap_or("").to_owned();
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            let is_ready =
                conditions.any(|entry| entry["type"] == "Ready" && entry["status"] == "True");
            let is_terminating = !text("/metadata/deletionTimestamp").is_empty();
            ensure!(is_ready && !is_terminating, "pod is not ready: {pod}");
            Ok(Pod {
                name: text("/metadata/name"),
                node: text("/spec/nodeName"),
                ip: text("/status/podIP"),
            })
        };
        list["items"].as_array().into_iter().flatten().map(pod).collect()
    }

    /// Prints the end of every log.
    pub(super) fn print_logs(&self) {
        let tail =
            format!("tail -n {LOG_LINES} up.log tripod-centers/*/log tripod-centers/*/node.log");
        eprintln!("{}", self.sh(&tail).unwrap_or_else(|error| error.to_string()));
    }
}

/// The `center up` process. Dropping it stops it cleanly, so that no control groups are left.
pub(super) struct Up(Child);

impl Up {
    /// Sends SIGINT and expects a clean exit.
    pub(super) fn stop(&mut self) -> Result<()> {
        if self.0.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.0), Signal::INT)?;
        }
        let status = eventually_blocking("'center up' exits", TIMEOUT, || {
            self.0.try_wait()?.context("still running")
        })?;
        ensure!(status.success(), "'center up' exited with {status}");
        Ok(())
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // The test has already failed or checked the exit.
        let _ = self.stop();
    }
}

/// Returns the PID of each running web server, by pod name. The test's PID namespace contains only
/// its own processes.
pub(super) fn running_containers() -> Result<BTreeMap<String, String>> {
    let container = |entry: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(entry.path().join(file)).ok();
        // Each request is served by a child process, so select the container's first process.
        let is_first = |line: &str| line.starts_with("NSpid:") && line.ends_with("\t1");
        (read("comm")? == "httpd\n" && read("status")?.lines().any(is_first)).then_some(())?;
        let environment = read("environ")?;
        let pod = environment.split('\0').find_map(|entry| entry.strip_prefix("HOSTNAME="))?;
        Some((pod.to_owned(), entry.file_name().to_string_lossy().into_owned()))
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(container).collect())
}
