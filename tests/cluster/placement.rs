//! Member placement in centers and sites, snapshot sources and site durability.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod_proto::etcdserverpb::{Durability, MemberListRequest};
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    process::run,
    purged_log, wait,
};

/// Longer than the timeout of a write that waits for another site.
const SITE_WAIT: Duration = Duration::from_secs(6);
/// Timeout for a second process to detect that the data directory is locked.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the name, center and site of every member, sorted by name.
async fn placements(via: &Member) -> Result<Vec<(String, String, String)>> {
    let request = MemberListRequest { linearizable: true };
    let members = via.client().cluster().member_list(request).await?.into_inner().members;
    let mut placements: Vec<_> =
        members.into_iter().map(|member| (member.name, member.center, member.site)).collect();
    placements.sort();
    Ok(placements)
}

async fn wait_for_placements(via: &Member, want: [(&str, &str); 3]) -> Result<()> {
    wait::eventually("member list shows the configured placements", START_TIMEOUT, || async {
        let placements = placements(via).await?;
        let names = ["m0", "m1", "m2"].into_iter().zip(want);
        let want: Vec<_> = names
            .map(|(name, (center, site))| (name.to_owned(), center.to_owned(), site.to_owned()))
            .collect();
        ensure!(placements == want, "{placements:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_publish_and_update_placement() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    for (member, center) in cluster.members.iter_mut().zip(["east-1", "east-2", "west"]) {
        member.add_flag(format!("--center={center}"));
    }
    cluster.members[0].set_env("ETCD_SITE", "oslo");
    cluster.start_stopped().await?;
    let expected = [("east-1", "oslo"), ("east-2", ""), ("west", "")];
    wait_for_placements(&cluster.members[1], expected).await?;

    cluster.members[2].stop()?;
    cluster.members[2].add_flag("--center=north");
    cluster.members[2].add_flag("--site=bergen");
    cluster.start_stopped().await?;
    let expected = [("east-1", "oslo"), ("east-2", ""), ("north", "bergen")];
    wait_for_placements(&cluster.members[1], expected).await?;

    let table = run(Command::new(env!("CARGO_BIN_EXE_tripod")).args([
        "ctl",
        "--endpoints",
        &cluster.endpoints(),
        "member",
        "list",
        "-w",
        "table",
    ]))?;
    ensure!(
        table.contains("| CENTER |  SITE  |") && table.contains("|  north | bergen |"),
        "{table}"
    );

    cluster.close()
}

/// A supervisor may start a new process before the previous one has exited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_waits_for_data_directory_lock() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(2)?)?;
    let data = cluster.members[0].data_dir.clone();
    let (first, second) = cluster.members.split_at_mut(1);
    let (first, second) = (&mut first[0], &mut second[0]);
    // Under another name too, the second process would be refused as a different member.
    let name = first.name.clone();
    for member in [&mut *first, &mut *second] {
        let initial_cluster = format!("{name}={}", member.peer_url());
        member.add_flag(format!("--name={name}"));
        member.clear_initial_cluster();
        member.add_flag(format!("--initial-cluster={initial_cluster}"));
        member.add_flag(format!("--data-dir={}", data.display()));
    }
    first.start()?;
    first.wait_healthy(START_TIMEOUT).await?;
    first.client().put("kept", "x").await?;
    second.start()?;
    wait::eventually("member logs that it waits for the lock", LOCK_TIMEOUT, || async {
        let log = second.log();
        log.contains("another process uses the data directory").then_some(()).context(log)
    })
    .await?;
    second.check_running()?;
    first.stop()?;
    second.wait_healthy(START_TIMEOUT).await?;
    let response = second.client().get("kept").await?;
    ensure!(response.kvs.len() == 1, "second process should have the first one's data");
    cluster.close()
}

/// A lagging member fetches the snapshot from its own center, avoiding the link to the leader's
/// center.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefers_snapshot_from_same_center() -> Result<()> {
    const KEYS: usize = 400;
    let options = Options::candidate(4)?
        .flag("--leader-preference=east,west")
        .flag("--snapshot-count=50")
        .flag("--snapshot-catchup-entries=20");
    let mut cluster = Cluster::prepare(options)?;
    for (member, center) in cluster.members.iter_mut().zip(["east", "east", "west", "west"]) {
        member.add_flag(format!("--center={center}"));
    }
    cluster.start_stopped().await?;
    wait::eventually("the leader is in the east", START_TIMEOUT, || async {
        ensure!(cluster.leader().await? < 2);
        Ok(())
    })
    .await?;
    wait::eventually("all members publish their placement", START_TIMEOUT, || async {
        let placements = placements(&cluster.members[0]).await?;
        ensure!(placements.iter().all(|(_, center, _)| !center.is_empty()), "{placements:?}");
        Ok(())
    })
    .await?;
    cluster.members[3].kill()?;
    let stopped_index = purged_log::raft_index(&cluster).await?;
    let client = cluster.members[0].client();
    for number in 0..KEYS {
        client.put(format!("key/{number}"), "x".repeat(1_000)).await?;
    }
    purged_log::wait_purged(&cluster, stopped_index).await?;
    cluster.start_stopped().await?;
    cluster.wait_consistent(client.revision().await?).await?;
    let (source_log, target_log) = (cluster.members[2].log(), cluster.members[3].log());
    ensure!(target_log.contains("fetched snapshot from a nearby member"), "{target_log}");
    ensure!(source_log.contains("serving snapshot to peer"), "{source_log}");
    // Replication resumes after the snapshot.
    client.put("after", "y").await?;
    cluster.wait_consistent(client.revision().await?).await?;
    cluster.close()
}

/// With site durability as the default, `--when-site-lost` decides how writes behave while the
/// remote site is paused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_fall_back_or_block_while_remote_site_is_paused() -> Result<()> {
    for policy in ["fall-back", "block"] {
        let options = Options::candidate(3)?
            .flag("--leader-preference=home")
            .flag("--default-durability=site")
            .flag(format!("--when-site-lost={policy}"));
        let mut cluster = Cluster::prepare(options)?;
        for (member, location) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
            member.add_flag(format!("--center={location}"));
            member.add_flag(format!("--site={location}"));
        }
        cluster.start_stopped().await?;
        let client = cluster.members[0].client();
        let put = || async {
            let header = client.put("a", "b").await?.header.context("missing header")?;
            Ok::<_, anyhow::Error>(header.durability() == Durability::Site)
        };
        wait::eventually(
            "preferred center leads and writes are confirmed",
            START_TIMEOUT,
            || async {
                ensure!(cluster.leader().await? < 2 && put().await?);
                Ok(())
            },
        )
        .await?;
        cluster.members[2].pause()?;
        // The client timeout must exceed the server's wait for the remote site.
        let slow_client = Client::with_timeout(&cluster.members[0].client_url(), START_TIMEOUT);
        let pending = tokio::spawn(async move { slow_client.put("late", "x").await });
        if policy == "block" {
            tokio::time::sleep(SITE_WAIT).await;
            ensure!(!pending.is_finished(), "a write did not wait");
            cluster.members[2].resume()?;
        }
        let header = pending.await??.header.context("missing header")?;
        let is_confirmed = header.durability() == Durability::Site;
        ensure!(is_confirmed == (policy == "block"), "{policy}: {header:?}");
        if policy == "fall-back" {
            wait::eventually("writes stop waiting", START_TIMEOUT, || async {
                let started = Instant::now();
                ensure!(
                    !put().await? && started.elapsed() < SITE_WAIT / 5,
                    "{:?}",
                    started.elapsed()
                );
                Ok(())
            })
            .await?;
            cluster.members[2].resume()?;
            wait::eventually("writes are confirmed again", START_TIMEOUT, || async {
                ensure!(put().await?);
                Ok(())
            })
            .await?;
        }
        cluster.close()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raises_and_clears_remote_alarm_without_any_write() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?.flag("--leader-preference=home"))?;
    for (member, location) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.add_flag(format!("--center={location}"));
        member.add_flag(format!("--site={location}"));
    }
    cluster.start_stopped().await?;
    wait::eventually("the remote member joins the ack set", START_TIMEOUT, || async {
        let mut logs = cluster.members.iter().map(Member::log);
        ensure!(logs.any(|log| log.contains("updating the members that acknowledge")));
        ensure!(cluster.leader().await? < 2);
        Ok(())
    })
    .await?;
    let client = cluster.members[0].client();
    let wait_for_alarm = async |is_raised: bool| {
        wait::eventually("the alarm follows the remote site", START_TIMEOUT, || async {
            let errors = client.status().await?.errors.concat();
            ensure!(errors.contains("alarm:REMOTE") == is_raised, "{errors:?}");
            Ok(())
        })
        .await
    };
    cluster.members[2].pause()?;
    wait_for_alarm(true).await?;
    cluster.members[2].resume()?;
    wait_for_alarm(false).await?;
    cluster.close()
}

/// The leader raises the alarm internally, so user permissions do not apply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raises_remote_alarm_with_auth_enabled() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?.flag("--leader-preference=home"))?;
    for (member, location) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.add_flag(format!("--center={location}"));
        member.add_flag(format!("--site={location}"));
    }
    cluster.start_stopped().await?;
    let url = cluster.members[0].client_url();
    let ctl = |line: &str| -> Result<String> {
        let mut ctl = Command::new(env!("CARGO_BIN_EXE_tripod"));
        ctl.args(["ctl", "--endpoints", &url, "--command-timeout=10s"]);
        let output = ctl.args(line.split(' ')).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{line}: {stderr}");
        Ok(String::from_utf8(output.stdout)?)
    };
    wait::eventually("preferred center leads and a write is confirmed", START_TIMEOUT, || async {
        ensure!(cluster.leader().await? < 2);
        ctl("--durability site put a b")
    })
    .await?;
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        ctl(line)?;
    }
    cluster.members[2].pause()?;
    let error = ctl("--user root:pw --durability site put a c").expect_err("remote site is paused");
    ensure!(error.to_string().contains("has taken effect at revision"), "{error}");
    wait::eventually("an alarm", START_TIMEOUT, || async {
        let raised = ctl("--user root:pw alarm list")?;
        ensure!(raised.contains("alarm:REMOTE"), "{raised}");
        Ok(())
    })
    .await?;
    cluster.members[2].resume()?;
    cluster.close()
}
