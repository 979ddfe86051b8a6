//! A data directory goes back in time in a rendered cluster, and the runbook recovers from it.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use serde_json::json;
use tripod::centers::recovery::Phase;
use tripod_test_support::{
    deployment::{Deployment, center},
    port::Port,
    process,
    wait::eventually_blocking,
};

const DIVERGED: &str = "has diverged";

#[test]
fn member_with_another_history_stops_and_keeps_its_writes() -> Result<()> {
    let all = ["m1", "m2", "m3"];
    let centers = [center("only", "east", "production", &all)];
    let mut cluster =
        Deployment::render(json!({ "cluster": "c", "tls": false, "centers": centers }))?;
    let timeout = cluster.timeout;
    let ctl = |cluster: &Deployment, name, args: &str| {
        let args = format!("ctl --endpoints http://{}:2379 {args}", cluster.address(name));
        eventually_blocking(&args, timeout, || cluster.stdout(&args))
    };
    cluster.start(&all)?;
    cluster.wait_for_healthy_status()?;

    cluster.kill(&["m2"])?;
    let (data, yesterday) = (cluster.path("m2/data"), cluster.root().join("yesterday"));
    process::run(Command::new("cp").arg("-a").arg(&data).arg(&yesterday))?;
    cluster.start(&["m2"])?;
    cluster.wait_phase(&["m2"], Phase::Serving)?;
    cluster.kill(&["m3"])?;
    for number in 0..20 {
        ctl(&cluster, "m1", &format!("put lost/{number} x"))?;
    }
    cluster.kill(&["m1", "m2"])?;
    fs::remove_dir_all(&data)?;
    fs::rename(&yesterday, &data)?;
    cluster.start(&["m2", "m3"])?;
    ctl(&cluster, "m3", "put kept/0 x")?;

    // The second start must fail without the leader's help.
    let served = cluster.member("m1").log().matches("ready to serve").count();
    for _ in 0..2 {
        let stops = cluster.member("m1").log().matches("member stopped").count();
        cluster.start(&["m1"])?;
        eventually_blocking("m1 stops", timeout, || {
            let log = cluster.member("m1").log();
            let reason = log.lines().filter(|line| line.contains("member stopped")).nth(stops);
            ensure!(reason.is_some_and(|line| line.contains(DIVERGED)), "{reason:?}");
            Ok(())
        })?;
        cluster.kill(&["m1"])?;
    }
    ensure!(cluster.member("m1").log().matches("ready to serve").count() == served);
    ensure!(!cluster.status()?.1, "status must not be healthy");

    let (client, peer) = (Port::claim()?, Port::claim()?);
    let url = format!("http://127.0.0.1:{}", client.number);
    let aside = cluster.root().join("data-diverged");
    fs::rename(cluster.path("m1/data"), &aside)?;
    let mut copy = cluster.command(&format!(
        "serve --data-dir data-diverged --force-new-cluster --listen-client-urls {url} \
         --advertise-client-urls {url} --listen-peer-urls http://127.0.0.1:{}",
        peer.number
    ));
    let mut copy = copy.spawn()?;
    let get = format!("ctl --endpoints {url} get --keys-only --from-key a");
    let keys = eventually_blocking("the copy serves", timeout, || cluster.stdout(&get));
    copy.kill()?;
    copy.wait()?;
    let keys = keys?;
    ensure!(keys.matches("lost/").count() == 20 && !keys.contains("kept/"), "{keys}");

    cluster.start(&["m1"])?;
    cluster.wait(&["m1"], "an empty member", |report| report.member_id == 0)?;
    cluster.run("center failback")?;
    cluster.wait_for_healthy_status()?;
    ensure!(ctl(&cluster, "m1", "get --keys-only --from-key a")?.trim() == "kept/0");
    Ok(())
}
