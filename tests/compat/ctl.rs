//! Compares how `tripod ctl` and etcdctl parse endpoints, environment variables and flags.

use std::{path::PathBuf, process::Command};

use anyhow::{Result, ensure};
use tripod_test_support::{
    binary::tool,
    cluster::{Cluster, Options},
};

/// Runs the command and returns its exit code and stdout.
fn run(
    mut command: Command,
    env_vars: &[(&str, String)],
    arguments: &[String],
) -> Result<(Option<i32>, String)> {
    let output = command
        .env("ETCDCTL_API", "3")
        .envs(env_vars.iter().map(|(name, value)| (name, value)))
        .arg("--command-timeout=5s")
        .args(arguments)
        .output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

/// Environment variable names and values.
type EnvVars = &'static [(&'static str, &'static str)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parses_endpoints_env_and_flags_like_etcdctl() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    cluster.members[0].client().put("a", "1").await?;
    // PORT is a placeholder. The last element of each case is the expected output.
    let cases: [(EnvVars, &[&str], &str); 12] = [
        (&[], &["--endpoints=:PORT", "get", "a"], "a\n1\n"),
        (&[], &["--endpoints=http://:PORT", "get", "a"], "a\n1\n"),
        (&[], &["--endpoints=127.0.0.1:PORT, 127.0.0.1:PORT", "get", "a"], "a\n1\n"),
        (&[], &["--endpoints=127.0.0.1:PORT,", "get", "a"], "a\n1\n"),
        (&[("ETCDCTL_ENDPOINTS", "127.0.0.1:PORT, 127.0.0.1:PORT")], &["get", "a"], "a\n1\n"),
        (&[("ETCDCTL_ENDPOINTS", ":PORT"), ("ETCDCTL_HEX", "1")], &["get", "a"], "\\x61\n\\x31\n"),
        (&[("ETCDCTL_ENDPOINTS", ":PORT"), ("ETCDCTL_HEX", "t")], &["get", "a"], "\\x61\n\\x31\n"),
        (&[("ETCDCTL_ENDPOINTS", ":PORT"), ("ETCDCTL_HEX", "no")], &["get", "a"], "a\n1\n"),
        (
            &[("ETCDCTL_HEX", ""), ("ETCDCTL_WRITE_OUT", ""), ("ETCDCTL_DIAL_TIMEOUT", "")],
            &["--endpoints=:PORT", "get", "a"],
            "a\n1\n",
        ),
        (&[], &["--limit", "1", "--endpoints=:PORT", "get", "a"], "a\n1\n"),
        (&[], &["--print-value-only=true", "--endpoints=:PORT", "get", "a"], "1\n"),
        (&[], &["--endpoints=", "get", "a"], ""),
    ];
    let with_port = |text: &str| text.replace("PORT", &port.to_string());
    for (env_vars, arguments, want) in cases {
        let env: Vec<_> = env_vars.iter().map(|(name, value)| (*name, with_port(value))).collect();
        let arguments: Vec<String> = arguments.iter().map(|text| with_port(text)).collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.arg("ctl");
        let actual = run(command, &env, &arguments)?;
        let reference = run(Command::new(tool("etcdctl")?), &env, &arguments)?;
        ensure!(
            actual == reference,
            "{env_vars:?} {arguments:?}: {actual:?}, etcdctl {reference:?}"
        );
        ensure!(actual.1 == want, "{env_vars:?} {arguments:?}: {actual:?}");
    }
    cluster.close()
}

/// A Unix socket needs no port, and file permissions control access.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_clients_on_unix_socket() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("member.sock");
    let url = format!("unix://{}", file.display());
    let member = &mut cluster.members[0];
    member.add_flag(format!("--listen-client-urls={},{url}", member.client_url()));
    cluster.start_stopped().await?;
    let http_get = |path: &str| {
        let url = format!("http://member{path}");
        tripod_test_support::process::run(
            Command::new("curl").arg("-sS").arg("--unix-socket").arg(&file).arg(url),
        )
    };
    let endpoint = format!("--endpoints={url}");
    for (binary, base_args) in
        [(tool("etcdctl")?, &[][..]), (PathBuf::from(env!("CARGO_BIN_EXE_tripod")), &["ctl"][..])]
    {
        let ctl = |arguments: [&str; 3]| {
            let mut command = Command::new(&binary);
            command.env("ETCDCTL_API", "3").args(base_args).arg(&endpoint).args(arguments);
            tripod_test_support::process::run(&mut command)
        };
        ensure!(ctl(["put", "by", "file"])? == "OK\n");
        ensure!(ctl(["get", "by", "--print-value-only"])? == "file\n");
        ensure!(http_get("/version")?.contains("etcdserver"));
        // A stale socket left by a killed member must not block the restart.
        cluster.members[0].kill()?;
        cluster.start_stopped().await?;
        ensure!(ctl(["get", "by", "--print-value-only"])? == "file\n");
    }
    cluster.close()
}
