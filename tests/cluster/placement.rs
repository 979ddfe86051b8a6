//! Where members stand, and who has their data.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod::etcd::proto::etcdserverpb::{Durability, MemberListRequest};

use crate::support::{
    client::Client,
    cluster::{Cluster, Member, Options, START_LIMIT},
    program::tool,
    wait,
};

/// Longer than a write waits for another site before anything is done about it.
const PATIENCE: Duration = Duration::from_secs(6);
/// For a second process to find out that it has to wait.
const LOCKED_LIMIT: Duration = Duration::from_secs(10);

/// Name, center and site of every member, in order of the names.
async fn places(at: &Member) -> Result<Vec<(String, String, String)>> {
    let request = MemberListRequest { linearizable: true };
    let members = at.client().cluster().member_list(request).await?.into_inner().members;
    let mut places: Vec<_> =
        members.into_iter().map(|member| (member.name, member.center, member.site)).collect();
    places.sort();
    Ok(places)
}

async fn eventually_placed(at: &Member, want: [(&str, &str); 3]) -> Result<()> {
    wait::eventually("all members are where they say", START_LIMIT, || async {
        let places = places(at).await?;
        let names = ["m0", "m1", "m2"].into_iter().zip(want);
        let want: Vec<_> = names
            .map(|(name, (center, site))| (name.to_owned(), center.to_owned(), site.to_owned()))
            .collect();
        ensure!(places == want, "{places:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_say_where_they_stand_and_where_they_moved() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    for (member, center) in cluster.members.iter_mut().zip(["east-1", "east-2", "west"]) {
        member.add_flag(format!("--center={center}"));
    }
    cluster.members[0].set_env("ETCD_SITE", "oslo");
    cluster.restart_missing().await?;
    let placed = [("east-1", "oslo"), ("east-2", ""), ("west", "")];
    eventually_placed(&cluster.members[1], placed).await?;

    cluster.members[2].stop()?;
    cluster.members[2].add_flag("--center=north");
    cluster.members[2].add_flag("--site=bergen");
    cluster.restart_missing().await?;
    let placed = [("east-1", "oslo"), ("east-2", ""), ("north", "bergen")];
    eventually_placed(&cluster.members[1], placed).await?;

    let list = |mut command: Command| -> Result<String> {
        let output = command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &cluster.endpoints(), "member", "list", "-w", "table"])
            .output()?;
        Ok(String::from_utf8(output.stdout)?)
    };
    let mut ours = Command::new(env!("CARGO_BIN_EXE_tripod"));
    ours.arg("ctl");
    let table = list(ours)?;
    ensure!(
        table.contains("| CENTER |  SITE  |") && table.contains("|  north | bergen |"),
        "{table}"
    );
    let table = list(Command::new(tool("etcdctl")?))?;
    ensure!(table.contains("| IS LEARNER |\n") && table.contains(" m2 |"), "{table}");
    cluster.close()
}

/// A supervisor may start the next process before the last one has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_waits_for_the_process_that_has_its_data() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(2)?)?;
    let data = cluster.members[0].data_dir.clone();
    let (first, second) = cluster.members.split_at_mut(1);
    let (first, second) = (&mut first[0], &mut second[0]);
    for member in [&mut *first, &mut *second] {
        let alone = format!("{}={}", member.name, member.peer_url());
        member.forget_initial_cluster();
        member.add_flag(format!("--initial-cluster={alone}"));
        member.add_flag(format!("--data-dir={}", data.display()));
    }
    first.start()?;
    first.healthy_within(START_LIMIT).await?;
    first.client().put("kept", "x").await?;
    second.start()?;
    wait::eventually("it says what it waits for", LOCKED_LIMIT, || async {
        let log = second.log();
        log.contains("another process uses the data directory").then_some(()).context(log)
    })
    .await?;
    second.check_running()?;
    first.stop()?;
    second.healthy_within(START_LIMIT).await?;
    let kept = second.client().get("kept").await?;
    ensure!(kept.kvs.len() == 1, "the second has the data of the first");
    cluster.close()
}

/// A member that was away for long has the state from its own center, and not over the lines from the leader's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_comes_from_the_same_center_where_it_can() -> Result<()> {
    const KEYS: usize = 400;
    let options = Options::candidate(4)?
        .flag("--leader-preference=east,west")
        .flag("--snapshot-count=50")
        .flag("--snapshot-catchup-entries=20");
    let mut cluster = Cluster::prepare(options)?;
    for (member, center) in cluster.members.iter_mut().zip(["east", "east", "west", "west"]) {
        member.add_flag(format!("--center={center}"));
    }
    cluster.restart_missing().await?;
    wait::eventually("the leader is in the east", START_LIMIT, || async {
        ensure!(cluster.leader().await? < 2);
        Ok(())
    })
    .await?;
    wait::eventually("all members say where they stand", START_LIMIT, || async {
        let places = places(&cluster.members[0]).await?;
        ensure!(places.iter().all(|(_, center, _)| !center.is_empty()), "{places:?}");
        Ok(())
    })
    .await?;
    cluster.members[3].kill()?;
    let client = cluster.members[0].client();
    for number in 0..KEYS {
        client.put(format!("key/{number}"), "x".repeat(1_000)).await?;
    }
    cluster.restart_missing().await?;
    cluster.agree_at(client.revision().await?).await?;
    let (near, new) = (cluster.members[2].log(), cluster.members[3].log());
    ensure!(new.contains("received the state of a member in this center"), "{new}");
    ensure!(near.contains("gives its state to another member"), "{near}");
    // It goes on from there.
    client.put("after", "y").await?;
    cluster.agree_at(client.revision().await?).await?;
    cluster.close()
}

/// Every write waits for the other site. While that stands still it is as the operator has chosen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_fall_back_or_wait_while_the_other_site_stands_still() -> Result<()> {
    for choice in ["fall-back", "block"] {
        let options = Options::candidate(3)?
            .flag("--leader-preference=home")
            .flag("--default-durability=site")
            .flag(format!("--when-site-lost={choice}"));
        let mut cluster = Cluster::prepare(options)?;
        for (member, place) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
            member.add_flag(format!("--center={place}"));
            member.add_flag(format!("--site={place}"));
        }
        cluster.restart_missing().await?;
        let client = cluster.members[0].client();
        let put = || async {
            let header = client.put("a", "b").await?.header.context("a header")?;
            Ok::<_, anyhow::Error>(header.durability() == Durability::Site)
        };
        wait::eventually(
            "the leader is at home, and writes are confirmed",
            START_LIMIT,
            || async {
                ensure!(cluster.leader().await? < 2 && put().await?);
                Ok(())
            },
        )
        .await?;
        cluster.members[2].pause()?;
        // Longer than one write waits for a site.
        let patient = Client::with_limit(&cluster.members[0].client_url(), START_LIMIT);
        let late = tokio::spawn(async move { patient.put("late", "x").await });
        if choice == "block" {
            tokio::time::sleep(PATIENCE).await;
            ensure!(!late.is_finished(), "a write did not wait");
            cluster.members[2].resume()?;
        }
        let header = late.await??.header.context("a header")?;
        let is_confirmed = header.durability() == Durability::Site;
        ensure!(is_confirmed == (choice == "block"), "{choice}: {header:?}");
        if choice == "fall-back" {
            wait::eventually("writes wait no longer", START_LIMIT, || async {
                let began = Instant::now();
                ensure!(!put().await? && began.elapsed() < PATIENCE / 5, "{:?}", began.elapsed());
                Ok(())
            })
            .await?;
            cluster.members[2].resume()?;
            wait::eventually("writes are confirmed again", START_LIMIT, || async {
                ensure!(put().await?);
                Ok(())
            })
            .await?;
        }
        cluster.close()?;
    }
    Ok(())
}

/// The alarm is the leader's own doing: users and their rights have no part in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_alarm_of_a_silent_site_is_raised_with_authentication_on() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?.flag("--leader-preference=home"))?;
    for (member, place) in cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.add_flag(format!("--center={place}"));
        member.add_flag(format!("--site={place}"));
    }
    cluster.restart_missing().await?;
    let url = cluster.members[0].client_url();
    let ctl = |line: &str| -> Result<String> {
        let mut ctl = Command::new(env!("CARGO_BIN_EXE_tripod"));
        ctl.args(["ctl", "--endpoints", &url, "--command-timeout=10s"]);
        let output = ctl.args(line.split(' ')).output()?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{line}: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    };
    wait::eventually("the leader is at home, and a write is confirmed", START_LIMIT, || async {
        ensure!(cluster.leader().await? < 2);
        ctl("--durability site put a b")
    })
    .await?;
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        ctl(line)?;
    }
    cluster.members[2].pause()?;
    let late =
        ctl("--user root:pw --durability site put a c").expect_err("nobody could confirm it");
    ensure!(late.to_string().contains("has taken effect at revision"), "{late}");
    wait::eventually("an alarm", START_LIMIT, || async {
        let raised = ctl("--user root:pw alarm list")?;
        ensure!(raised.contains("alarm:REMOTE"), "{raised}");
        Ok(())
    })
    .await?;
    cluster.members[2].resume()?;
    cluster.close()
}
