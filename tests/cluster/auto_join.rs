//! Members that manage themselves: `--auto-join`, `--enable-auth` and `tripod ctl member retain`.

use std::process::{Command, Output};

use anyhow::{Result, ensure};
use tripod_proto::etcdserverpb::MemberListRequest;
use tripod_test_support::{
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    tls::{Certificates, client_flags},
    wait::eventually,
};

const WAITING: &str = "this member has no data";
const BOOTSTRAPPING: &str = "bootstrapping a cluster";

fn options(size: usize) -> Result<Options> {
    Ok(Options::candidate(size)?.flag("--auto-join"))
}

async fn wait_for_log(member: &Member, text: &str) -> Result<()> {
    eventually(text, START_TIMEOUT, || async {
        ensure!(member.log().contains(text), "not in the log of {}", member.name);
        Ok(())
    })
    .await
}

/// Returns the ID of `member` once it has the key `kept`, and `voters` started voters.
async fn settled_id(member: &Member, voters: usize) -> Result<u64> {
    eventually("the membership settles", START_TIMEOUT, || async {
        let request = MemberListRequest { linearizable: true };
        let list = member.client().cluster().member_list(request).await?.into_inner();
        let are_voters = list.members.iter().all(|it| !it.is_learner && !it.name.is_empty());
        ensure!(list.members.len() == voters && are_voters, "{list:?}");
        ensure!(member.client().get("kept").await?.count == 1, "the key is missing");
        Ok(list.header.unwrap_or_default().member_id)
    })
    .await
}

fn ctl(member: &Member, flags: &[String], args: &[&str]) -> Result<Output> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
    command.args(["ctl", "--endpoints", &member.client_url()]).args(flags).args(args);
    Ok(command.output()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grows_shrinks_and_takes_removed_members_back() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    for _ in 0..2 {
        let index = cluster.prepare_member()?;
        cluster.members[index].remove_flag("--initial-cluster-state=existing");
    }
    cluster.start_stopped().await?;
    let ids =
        [settled_id(&cluster.members[1], 3).await?, settled_id(&cluster.members[2], 3).await?];

    let retain = |member, url: &str| ctl(member, &[], &["member", "retain", "--peer-urls", url]);
    assert!(
        !retain(
            &cluster.members[0],
            &format!("{},http://127.0.0.1:1", cluster.members[0].peer_url())
        )?
        .status
        .success()
    );
    settled_id(&cluster.members[0], 3).await?;
    // One member witnesses its removal, and the other learns of it at its next start.
    cluster.members[2].stop()?;
    let first = &cluster.members[0];
    for kept in
        [format!("{},{}", first.peer_url(), cluster.members[1].peer_url()), first.peer_url()]
    {
        let output = ctl(first, &[], &["member", "retain", "--peer-urls", &kept])?;
        assert!(output.status.success(), "{output:?}");
    }
    wait_for_log(&cluster.members[1], "not a member anymore").await?;
    settled_id(&cluster.members[0], 1).await?;
    cluster.members[1].check_running()?;
    assert!(cluster.members[1].stop()?.success());

    cluster.start_stopped().await?;
    for (member, old_id) in cluster.members[1..].iter().zip(ids) {
        assert_ne!(settled_id(member, 3).await?, old_id);
        assert!(member.data_dir.join("member.removed/identity.json").is_file());
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_founder_does_not_bootstrap_and_a_duplicate_replaces_nobody() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    cluster.prepare_member()?;
    cluster.start_stopped().await?;
    let id = settled_id(&cluster.members[1], 2).await?;
    let (name, url) = (cluster.members[1].name.clone(), cluster.members[1].peer_url());
    let list =
        format!("{}={},{name}={url}", cluster.members[0].name, cluster.members[0].peer_url());
    let duplicate = cluster.prepare_member()?;
    let duplicate = &mut cluster.members[duplicate];
    duplicate.add_flag(format!("--name={name}"));
    duplicate.add_flag(format!("--initial-advertise-peer-urls={url}"));
    duplicate.add_flag(format!("--initial-cluster={list}"));
    duplicate.start()?;
    wait_for_log(duplicate, "still responds").await?;
    duplicate.kill()?;
    assert_eq!(settled_id(&cluster.members[1], 2).await?, id);

    let output = ctl(&cluster.members[1], &[], &["member", "retain", "--peer-urls", &url])?;
    assert!(output.status.success(), "{output:?}");
    let founder = &mut cluster.members[0];
    wait_for_log(founder, "not a member anymore").await?;
    founder.stop()?;
    founder.start()?;
    wait_for_log(founder, "must list a current member").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_returns_after_its_peers_were_replaced() -> Result<()> {
    let mut cluster = Cluster::start(options(4)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    let old_id = settled_id(&cluster.members[3], 4).await?;
    cluster.members[3].stop()?;
    let kept: Vec<_> = cluster.members[..3].iter().map(Member::peer_url).collect();
    let output =
        ctl(&cluster.members[0], &[], &["member", "retain", "--peer-urls", &kept.join(",")])?;
    assert!(output.status.success(), "{output:?}");
    for member in &mut cluster.members[..3] {
        settled_id(member, 3).await?;
        member.stop()?;
        member.wipe()?;
        member.start()?;
        settled_id(member, 3).await?;
    }
    cluster.members[3].start()?;
    assert_ne!(settled_id(&cluster.members[3], 4).await?, old_id);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_leader_returns_under_a_new_id() -> Result<()> {
    let mut cluster = Cluster::start(options(3)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    let leader = cluster.leader().await?;
    let old_id = settled_id(&cluster.members[leader], 3).await?;
    cluster.members[leader].kill()?;
    cluster.members[leader].wipe()?;
    cluster.start_stopped().await?;
    assert_ne!(settled_id(&cluster.members[leader], 3).await?, old_id);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_finds_a_leader_that_it_does_not_list() -> Result<()> {
    let mut cluster = Cluster::start(options(3)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    let leader = cluster.leader().await?;
    let (wiped, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let old_id = settled_id(&cluster.members[wiped], 3).await?;
    cluster.members[wiped].kill()?;
    cluster.members[wiped].wipe()?;
    cluster.set_initial_cluster(wiped, &[wiped, other]);
    cluster.start_stopped().await?;
    assert_ne!(settled_id(&cluster.members[wiped], 3).await?, old_id);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_majority_waits_for_the_last_copy() -> Result<()> {
    let mut cluster = Cluster::start(options(3)?).await?;
    cluster.members[2].client().put("kept", "1").await?;
    for member in &mut cluster.members {
        member.stop()?;
    }
    let starts: Vec<usize> = cluster.members.iter().map(|it| it.log().len()).collect();
    for member in &mut cluster.members[..2] {
        member.wipe()?;
        member.start()?;
    }
    // Each has heard that the other is empty: first without the third member, and then with it.
    let both_log = async |cluster: &Cluster, text: &str| {
        eventually(text, START_TIMEOUT, || async {
            for (member, start) in cluster.members[..2].iter().zip(&starts) {
                let log = member.log().split_off(*start);
                assert!(!log.contains(BOOTSTRAPPING), "{log}");
                let parts = [WAITING, "it has no data", text];
                ensure!(log.lines().any(|line| parts.iter().all(|it| line.contains(it))), "{log}");
            }
            Ok(())
        })
        .await
    };
    both_log(&cluster, "Connection refused").await?;
    cluster.members[2].start()?;
    both_log(&cluster, &format!("{}: it ", cluster.members[2].name)).await?;

    cluster.members[2].stop()?;
    cluster.members[2].add_flag("--force-new-cluster");
    cluster.start_stopped().await?;
    settled_id(&cluster.members[0], 3).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_different_lists_do_not_bootstrap() -> Result<()> {
    let mut cluster = Cluster::prepare(options(3)?)?;
    cluster.set_initial_cluster(0, &[0, 1]);
    for member in &mut cluster.members {
        member.start()?;
    }
    for member in &cluster.members {
        wait_for_log(member, "another --initial-cluster").await?;
    }
    assert!(cluster.members.iter().all(|member| !member.log().contains(BOOTSTRAPPING)));
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_without_the_flag_admits_nobody() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    let index = cluster.prepare_member()?;
    cluster.members[index].add_flag("--auto-join");
    cluster.members[index].start()?;
    wait_for_log(&cluster.members[index], "does it have --auto-join?").await?;
    settled_id(&cluster.members[0], 1).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_another_token_is_not_admitted() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    cluster.members[0].client().put("kept", "1").await?;
    let index = cluster.prepare_member()?;
    cluster.members[index].add_flag("--initial-cluster-token=staging");
    cluster.members[index].start()?;
    wait_for_log(&cluster.members[index], "--initial-cluster-token").await?;
    settled_id(&cluster.members[0], 1).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_a_client_cannot_join() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = options(1)?;
    options.flags.extend(certificates.flags());
    options.tls = Some(certificates.connector(Some("root"))?);
    let mut cluster = Cluster::start(options).await?;
    let index = cluster.prepare_member()?;
    let member = &mut cluster.members[index];
    member.add_flag(format!("--peer-client-cert-file={}", certificates.path_string("eve")));
    member.add_flag(format!("--peer-client-key-file={}", certificates.path_string("eve-key")));
    member.start()?;
    wait_for_log(member, "certificate does not match a host").await?;
    let list = ctl(&cluster.members[0], &client_flags(&certificates, "root"), &["member", "list"])?;
    assert_eq!(String::from_utf8(list.stdout)?.lines().count(), 1);
    cluster.close()
}

#[test]
fn unusable_combinations_are_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (flags, message) in [
        (&["--auto-join", "--wal-dir=wal"][..], "--auto-join cannot be combined with --wal-dir"),
        // No interface has this address, so the member could not listen even if it were accepted.
        (&["--auto-join", "--listen-peer-urls=http://192.0.2.1:1"], "would admit anyone"),
        (&["--enable-auth"], "--enable-auth requires --client-cert-auth"),
    ] {
        let mut command = Command::new("timeout");
        command.args(["60", env!("CARGO_BIN_EXE_tripod"), "serve"]).args(flags);
        let output = command.current_dir(dir.path()).output()?;
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_is_on_from_the_first_request() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = options(3)?.flag("--enable-auth");
    options.flags.extend(certificates.flags());
    options.tls = Some(certificates.connector(Some("root"))?);
    let cluster = Cluster::start(options).await?;
    for member in &cluster.members {
        let put = |user| ctl(member, &client_flags(&certificates, user), &["put", "a", "1"]);
        assert!(String::from_utf8(put("eve")?.stderr)?.contains("permission denied"));
        assert!(put("root")?.status.success());
    }
    cluster.close()
}
