//! `tripod ctl` beside etcdctl: how endpoints, variables and flags may be written.

use std::{path::PathBuf, process::Command};

use anyhow::{Result, ensure};
use tripod::etcd::proto::etcdserverpb::SnapshotRequest;

use crate::support::{
    cluster::{Cluster, Options},
    program::tool,
};

/// Exit code and standard output.
fn run(
    mut command: Command,
    variables: &[(&str, String)],
    arguments: &[String],
) -> Result<(Option<i32>, String)> {
    let output = command
        .env("ETCDCTL_API", "3")
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .arg("--command-timeout=5s")
        .args(arguments)
        .output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

/// Names and values of variables.
type Variables = &'static [(&'static str, &'static str)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_variables_and_flags_are_written_as_for_etcdctl() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    cluster.members[0].client().put("a", "1").await?;
    // PORT stands for the port; the last word of a case is the whole output.
    let cases: [(Variables, &[&str], &str); 12] = [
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
    for (variables, arguments, want) in cases {
        let named: Vec<_> =
            variables.iter().map(|(name, value)| (*name, with_port(value))).collect();
        let arguments: Vec<String> = arguments.iter().map(|text| with_port(text)).collect();
        let mut ours = Command::new(env!("CARGO_BIN_EXE_tripod"));
        ours.arg("ctl");
        let ours = run(ours, &named, &arguments)?;
        let etcds = run(Command::new(tool("etcdctl")?), &named, &arguments)?;
        ensure!(ours == etcds, "{variables:?} {arguments:?}: {ours:?}, etcdctl {etcds:?}");
        ensure!(ours.1 == want, "{variables:?} {arguments:?}: {ours:?}");
    }
    cluster.close()
}

/// What etcdctl 3.6 has and 3.5 has not yet; and a member that lost its quorum still tells what it knows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_flags_do_what_they_say() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(2)?).await?;
    let client = cluster.members[0].client();
    for key in ["a", "b", "a"] {
        client.put(key, "1").await?;
    }
    let first = client.get("b").await?.kvs[0].mod_revision;
    let ours = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.arg("ctl").arg(format!("--endpoints={}", cluster.members[0].client_url()));
        run(command, &[], &arguments.iter().map(|&text| text.to_owned()).collect::<Vec<_>>())
    };
    for (flag, revision, want) in [
        ("--min-create-rev", first, "b\n"),
        ("--max-create-rev", first - 1, "a\n"),
        ("--min-mod-rev", first + 1, "a\n"),
        ("--max-mod-rev", first, "b\n"),
    ] {
        let flag = format!("{flag}={revision}");
        let (code, said) = ours(&["get", "--prefix", "", "--keys-only", &flag])?;
        let keys: String =
            said.lines().filter(|line| !line.is_empty()).map(|line| format!("{line}\n")).collect();
        ensure!(code == Some(0) && keys == want, "{flag}: {code:?} {said:?}");
    }
    let status = client.status().await?;
    ensure!(status.storage_version == status.version, "{status:?}");
    let mut snapshot = client.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
    let version = snapshot.message().await?.map(|first| first.version);
    ensure!(version == Some(status.storage_version), "a snapshot is of {version:?}");
    drop(snapshot);
    cluster.members[1].kill()?;
    let ours = |consistency: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.arg("ctl").arg(format!("--endpoints={}", cluster.members[0].client_url()));
        run(command, &[], &["member", "list", "--consistency", consistency].map(str::to_owned))
    };
    let (code, said) = ours("s")?;
    ensure!(code == Some(0) && said.lines().count() == 2, "{code:?} {said:?}");
    let (code, _) = ours("l")?;
    ensure!(code != Some(0), "nobody could confirm it");
    cluster.close()
}

/// Without a port, where a file's permissions say who may come.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_reached_by_its_socket_file() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("member.sock");
    let url = format!("unix://{}", file.display());
    let member = &mut cluster.members[0];
    member.add_flag(format!("--listen-client-urls={},{url}", member.client_url()));
    cluster.restart_missing().await?;
    let asked = |path: &str| {
        let url = format!("http://member{path}");
        crate::clients::run(
            Command::new("curl").arg("-sS").arg("--unix-socket").arg(&file).arg(url),
        )
    };
    let endpoint = format!("--endpoints={url}");
    for (program, given) in
        [(tool("etcdctl")?, &[][..]), (PathBuf::from(env!("CARGO_BIN_EXE_tripod")), &["ctl"][..])]
    {
        let ctl = |arguments: [&str; 3]| {
            let mut command = Command::new(&program);
            command.env("ETCDCTL_API", "3").args(given).arg(&endpoint).args(arguments);
            crate::clients::run(&mut command)
        };
        ensure!(ctl(["put", "by", "file"])? == "OK\n");
        ensure!(ctl(["get", "by", "--print-value-only"])? == "file\n");
        ensure!(asked("/version")?.contains("etcdserver"));
        // The file of a member that was killed is in nobody's way.
        cluster.members[0].kill()?;
        cluster.restart_missing().await?;
        ensure!(ctl(["get", "by", "--print-value-only"])? == "file\n");
    }
    cluster.close()
}
