//! Failed links between centers and between a client and its endpoints.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tripod::centers::rules::preference::STABLE_MIN;
use tripod_test_support::{
    cluster::{Cluster, Options},
    namespaces::{self, NetNs, PacketLoss},
    process::run,
    wait::eventually,
};

/// Allows for the cooldown between two leadership transfers.
const TIMEOUT: Duration = Duration::from_secs(90);
const PRODUCTION: usize = 0;
const RECOVERY: usize = 1;
const REMOTE: usize = 2;

/// Starts one member in each center, and waits until production leads and confirms a write.
async fn start() -> Result<Cluster> {
    let namespaces = (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<_>>()?;
    let options = Options { namespaces, ..Options::candidate(3)? };
    let mut cluster =
        Cluster::prepare(options.flag("--leader-preference=production,recovery,remote"))?;
    let locations = [("production", "home"), ("recovery", "home"), ("remote", "away")];
    for (member, (center, site)) in cluster.members.iter_mut().zip(locations) {
        member.add_flag(format!("--center={center}"));
        member.add_flag(format!("--site={site}"));
    }
    cluster.start_stopped().await?;
    wait_for_site_write(&cluster, PRODUCTION).await?;
    Ok(cluster)
}

fn ctl(endpoints: &str, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
    command.args(["ctl", "--endpoints", endpoints]).args(args.split(' '));
    command
}

/// Waits until `leader` leads and a site-durable write through production succeeds.
async fn wait_for_site_write(cluster: &Cluster, leader: usize) -> Result<()> {
    let endpoint = cluster.members[PRODUCTION].client_url();
    eventually("a site-durable write", TIMEOUT, || async {
        let current = cluster.leader().await?;
        ensure!(current == leader, "member {current} leads");
        run(&mut ctl(&endpoint, "--durability=site put key value")).map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_follows_the_link_to_the_remote_site() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let cluster = start().await?;
    let (production, remote) =
        (cluster.members[PRODUCTION].netns()?, cluster.members[REMOTE].netns()?);
    production.set_link_down(remote, true)?;
    wait_for_site_write(&cluster, RECOVERY).await?;

    // Leader preference alone would move leadership back within this time. The log tells such a
    // transfer from an election on an overloaded machine.
    let transfers = || cluster.members[RECOVERY].log().matches("to preferred center").count();
    let (before, started) = (transfers(), Instant::now());
    while started.elapsed() < 3 * STABLE_MIN {
        wait_for_site_write(&cluster, RECOVERY).await?;
        ensure!(transfers() == before, "leadership moved back to the center without a link");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    production.set_link_down(remote, false)?;
    wait_for_site_write(&cluster, PRODUCTION).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctl_skips_unreachable_endpoint_and_just_partitioned_leader() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let cluster = start().await?;
    // This namespace does not forward packets, so those for its neighbor address vanish.
    let silent = NetNs::create(3)?;
    run(&mut silent.wrap(Command::new("sh").args(["-c", "echo 0 >/proc/sys/net/ipv4/ip_forward"])))?;
    run(Command::new("ip").args([
        "route",
        "add",
        "10.77.3.2",
        "dev",
        "member3",
        "via",
        "10.77.3.1",
    ]))?;
    let endpoints = format!("http://10.77.3.2:2379,{}", cluster.endpoints());

    cluster.members[PRODUCTION].netns()?.drop_packets(PacketLoss::All)?;
    run(&mut ctl(&endpoints, "--dial-timeout=60s --command-timeout=40s put once value"))?;
    ensure!(cluster.members[RECOVERY].client().get("once").await?.kvs[0].version == 1);
    cluster.close()
}
