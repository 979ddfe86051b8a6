//! Members of a rendered cluster start with an empty, outdated or damaged directory.

use std::{fs, path::Path, process::Command, time::UNIX_EPOCH};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tripod::centers::protocol::Phase;
use tripod_test_support::{
    deployment::{Deployment, center},
    port::Port,
    process,
    wait::eventually_blocking,
};

const DIVERGED: &str = "has diverged";

fn ctl(cluster: &Deployment, name: &str, args: &str) -> Result<String> {
    let args = format!("ctl --endpoints http://{}:2379 {args}", cluster.address(name));
    eventually_blocking(&args, cluster.timeout, || cluster.stdout(&args))
}

fn sh(dir: &Path, script: &str) -> Result<String> {
    process::run(Command::new("sh").args(["-ec", script]).current_dir(dir))
}

/// Stops all members, after m2 has forgotten 20 keys that only it and m1 had.
fn forget_writes() -> Result<Deployment> {
    let all = ["m1", "m2", "m3"];
    let centers = [center("only", "east", "production", &all)];
    let mut cluster =
        Deployment::render(json!({ "cluster": "c", "tls": false, "centers": centers }))?;
    cluster.start(&all)?;
    cluster.wait_for_healthy_status()?;
    cluster.wait(&["m2"], "a record that it serves", |report| report.served_us > 0)?;
    cluster.kill(&["m2"])?;
    sh(&cluster.path("m2"), "cp -a data yesterday")?;
    let stopped_us = UNIX_EPOCH.elapsed()?.as_micros();
    cluster.start(&["m2"])?;
    eventually_blocking("m3 records that", cluster.timeout, || {
        let file = fs::read_to_string(cluster.path("m3/data/member/served"))?;
        let times: Value =
            serde_json::from_str(file.lines().next().and_then(|it| it.get(9..)).unwrap_or(""))?;
        ensure!(times["peers"]["m2"][1].as_u64().map(u128::from) > Some(stopped_us), "{file}");
        Ok(())
    })?;
    cluster.kill(&["m3"])?;
    for number in 0..20 {
        ctl(&cluster, "m1", &format!("put lost/{number} x"))?;
    }
    cluster.kill(&["m1", "m2"])?;
    sh(&cluster.path("m2"), "rm -r data; mv yesterday data")?;
    Ok(cluster)
}

#[test]
fn member_rejoins_by_itself_once_the_others_have_a_quorum() -> Result<()> {
    let mut cluster = forget_writes()?;
    cluster.start(&["m2", "m3"])?;
    cluster.wait(&["m2"], "its reason to wait", |report| {
        let says = |text| report.join_error.as_ref().is_some_and(|it| it.contains(text));
        says("data/outdated-") && says("once the other members have a quorum")
    })?;
    cluster.start(&["m1"])?;
    cluster.wait_for_healthy_status()?;
    for damage in [
        "rm -r data",
        "rm data/member/identity.json; find data/member/wal -type f -exec truncate -s 5 {} +",
        "find data/member -type f -exec dd if=/dev/urandom of={} bs=64 seek=0 count=1 conv=notrunc \\;",
        "rm -r data/member/wal data/member/store",
        "cd data/member; echo > identity.json; for log in wal/*.wal; do dd if=/dev/urandom of=$log seek=1 bs=100 count=100 conv=notrunc; done",
    ] {
        let old_id = cluster.report("m2")?.member_id;
        cluster.kill(&["m2"])?;
        sh(&cluster.path("m2"), damage)?;
        cluster.start(&["m2"])?;
        cluster.wait(&["m2"], damage, |it| it.phase == Phase::Serving && it.member_id != old_id)?;
        cluster.wait_for_healthy_status()?;
    }
    ensure!(sh(&cluster.path("m2"), "ls -d data/damaged-*")?.lines().count() == 4);
    // An empty majority waits for the last member.
    cluster.kill(&["m1", "m2", "m3"])?;
    sh(cluster.root(), "cd tripod-centers; mv m2/data m2/unmounted; rm -r m3/data")?;
    cluster.start(&["m2", "m3"])?;
    cluster.wait(&["m2", "m3"], "its reason to wait", |report| {
        report.join_error.as_ref().is_some_and(|it| it.contains("there is none; start m1, or"))
    })?;
    // One that is told to start takes its original ID, and must give it up again.
    cluster.kill(&["m2"])?;
    sh(&cluster.path("m2"), "mv -T unmounted data")?;
    cluster.run("center start --without-remote")?;
    cluster.wait(&["m3"], "its original ID", |report| report.raft.is_some())?;
    cluster.start(&["m1", "m2"])?;
    cluster.wait_for_healthy_status()?;
    // With one site, that file holds nothing that matters.
    cluster.kill(&["m2", "m3"])?;
    sh(
        cluster.root(),
        "for name in m2 m3; do echo > tripod-centers/$name/data/recovery.json; done",
    )?;
    cluster.start(&["m2", "m3"])?;
    cluster.wait_for_healthy_status()?;
    // Both vote again.
    cluster.kill(&["m1"])?;
    ensure!(ctl(&cluster, "m2", "get --keys-only --prefix lost/")?.matches("lost/").count() == 20);
    Ok(())
}

#[test]
fn member_with_another_history_stops_and_keeps_its_writes() -> Result<()> {
    let mut cluster = forget_writes()?;
    let timeout = cluster.timeout;
    // As if no peer had noticed.
    fs::remove_file(cluster.path("m2/data/member/served"))?;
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
    cluster.wait_for_healthy_status()?;
    ensure!(ctl(&cluster, "m1", "get --keys-only --from-key a")?.trim() == "kept/0");
    Ok(())
}
