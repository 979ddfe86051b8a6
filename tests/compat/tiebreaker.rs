//! A real etcd with authentication as the tiebreaker of two sites.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use tripod::centers::protocol::{Grant, Record};
use tripod_test_support::{
    binary::tool,
    cluster::{Cluster, Options},
    deployment::{Deployment, center},
    process::run,
    wait::eventually_blocking,
};

const ALL: [&str; 3] = ["p1", "d1", "r1"];

/// Runs an idempotent `tripod ctl` command against one member, with retries.
fn ctl(sites: &Deployment, name: &str, args: &str) -> Result<String> {
    let args = format!("ctl --endpoints http://{}:2379 {args}", sites.address(name));
    eventually_blocking(&args, sites.timeout, || sites.stdout(&args))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_grants_a_takeover_once_its_record_is_renewed_after_a_restart() -> Result<()> {
    let mut etcd = Cluster::start(Options::reference()?).await?;
    let url = etcd.endpoints();
    let etcdctl = |args: &str| -> Result<String> {
        run(Command::new(tool("etcdctl")?).args(["--endpoints", &url]).args(args.split(' ')))
    };
    for args in [
        "user add root:pw",
        "role add root",
        "user grant-role root root",
        "user add city:secret",
        "role add city",
        "role grant-permission city readwrite tripod/tiebreaker/city",
        "user grant-role city city",
        "auth enable",
    ] {
        etcdctl(args)?;
    }
    let record = || -> Result<Record> {
        let json = etcdctl("--user root:pw get tripod/tiebreaker/city --print-value-only")?;
        Ok(serde_json::from_str(&json)?)
    };

    let mut sites = Deployment::render(json!({
        "cluster": "city", "tls": false, "tiebreaker": { "endpoints": [url] },
        "centers": [
            center("production", "east", "production", &["p1"]),
            center("recovery", "east", "local-recovery", &["d1"]),
            center("remote", "west", "remote-recovery", &["r1"]),
        ],
    }))?;
    let password = sites.root().join("password");
    fs::write(&password, "secret\n")?;
    let login = format!("\ntiebreaker:\n  user: city\n  password-file: {}", password.display());
    sites.edit_config(&ALL, |config| config.replace("\ntiebreaker:", &login))?;
    sites.start(&ALL)?;
    sites.wait_grant(&ALL, Some(Grant::InSync))?;
    let first = record()?;
    ensure!(first.cluster_id == sites.report("r1")?.cluster_id, "{first:?}");

    // A leader would renew the record before a member could be seen to ignore it.
    sites.signal(&ALL[..2], Signal::STOP)?;
    etcd.members[0].kill()?;
    etcd.members[0].start()?;
    sites.wait_grant(&["r1"], None)?;
    ensure!(record()?.grant == Grant::InSync, "etcd has lost the record");
    sites.signal(&ALL[..2], Signal::CONT)?;
    sites.wait_grant(&ALL, Some(Grant::InSync))?;
    let renewed = record()?;
    ensure!(renewed.incarnation > first.incarnation, "{first:?} {renewed:?}");
    sites.wait_alarms(&ALL, &[])?;

    ctl(&sites, "p1", "put kept acknowledged")?;
    sites.kill(&ALL[..2])?;
    sites.wait_alarms(&["r1"], &["PROMOTED"])?;
    ensure!(ctl(&sites, "r1", "get kept")? == "kept\nacknowledged\n");
    ensure!(record()?.grant == Grant::Promoted("west".to_owned()));
    etcd.close()
}
