//! Checks with strace that commands sync the files that they replace before they report success.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::binary::{repository, tripod};

/// Runs `tripod` in `dir`, and returns its system calls that write, sync or rename.
fn trace(dir: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new("timeout")
        .args(["60", "strace", "-f", "-qq", "-y", "-s", "512", "-o", "trace"])
        .args(["-e", "trace=/^(write|fsync|rename.*)$"])
        .arg(tripod())
        .args(args)
        .current_dir(dir)
        .output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(fs::read_to_string(dir.join("trace"))?)
}

/// Checks that `dir/name` is written, synced and renamed, and that its directory is synced next, all
/// before the command prints anything.
fn check_durable(trace: &str, dir: &str, name: &str) -> Result<()> {
    let part = format!("/{dir}/{name}.part>");
    let steps = [
        ("write(", part.clone()),
        ("fsync(", part),
        ("rename", format!("{dir}/{name}\"")),
        ("fsync(", format!("/{dir}>")),
    ];
    let (before_output, _) = trace.split_once("write(1<").context("nothing was printed")?;
    let mut calls = before_output.lines().skip_while(|line| !line.contains(&steps[0].1));
    for (call, file) in &steps {
        let line = calls.next().with_context(|| format!("no {call} {file} in:\n{trace}"))?;
        ensure!(line.contains(call) && line.contains(file), "not {call} {file}: {line}\n{trace}");
    }
    Ok(())
}

#[test]
fn certs_revoke_syncs_the_crl_before_it_reports_success() -> Result<()> {
    let dir = tempfile::tempdir()?;
    trace(dir.path(), &["certs", "create", "--dir", "certs", "--client", "eve"])?;
    let calls = trace(dir.path(), &["certs", "revoke", "--dir", "certs", "certs/client-eve.pem"])?;
    check_durable(&calls, "certs", "crl.pem")
}

#[test]
fn render_syncs_its_files_before_it_reports_success() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::copy(repository().join("examples/three-center/city.yaml"), dir.path().join("city.yaml"))?;
    let calls = trace(dir.path(), &["center", "render", "city.yaml", "--out", "deploy"])?;
    check_durable(&calls, "deploy/p1", tripod::centers::deploy::rendered::CONFIG_FILE)?;
    check_durable(&calls, "deploy", "manifest.yaml")
}
