//! A first start waits for all initial members, so that members without data found no second cluster.

use anyhow::{Context as _, Result, ensure};
use tripod_proto::etcdserverpb::{MemberAddRequest, MemberPromoteRequest};
use tripod_test_support::{
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    wait::eventually,
};

const PARTIAL: &str = "--allow-partial-bootstrap";

/// Waits until `member` says that it waits for `absent`, and checks that it has created nothing.
async fn waits_for(member: &Member, absent: &Member) -> Result<()> {
    eventually("the member says for whom it waits", START_TIMEOUT, || async {
        let log = member.log();
        ensure!(log.lines().any(|it| it.contains(&absent.name) && it.contains(PARTIAL)), "{log}");
        Ok(())
    })
    .await?;
    ensure!(!member.data_dir.join("member/wal").exists());
    ensure!(member.client().put("early", "1").await.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_majority_founds_no_cluster() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    cluster.members[2].client().put("kept", "1").await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    for member in &mut cluster.members[..2] {
        member.wipe()?;
        member.start()?;
    }
    for member in &cluster.members[..2] {
        waits_for(member, &cluster.members[2]).await?;
    }
    cluster.members[2].start()?;
    for member in &mut cluster.members[..2] {
        member.wait_exit(START_TIMEOUT)?;
        ensure!(member.log().contains("has already been bootstrapped"), "{}", member.log());
    }
    cluster.members[2].stop()?;
    cluster.members[2].add_flag("--force-new-cluster");
    cluster.members[2].start()?;
    cluster.wait_healthy().await?;
    ensure!(cluster.members[2].client().get("kept").await?.count == 1);
    cluster.close()
}

/// kubespray and Pigsty give each host the whole list, and start them with a skew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_may_start_in_turn() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    for index in 0..2 {
        cluster.members[index].start()?;
        waits_for(&cluster.members[index], &cluster.members[2]).await?;
    }
    cluster.start_stopped().await?;
    cluster.members[0].client().put("k", "1").await?;
    cluster.close()
}

/// k3s and kubeadm start one member alone, and add each further one as a learner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_may_grow_from_one_member() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let first = cluster.members[0].client();
    for _ in 0..2 {
        let index = cluster.prepare_member()?;
        let request = MemberAddRequest {
            peer_ur_ls: vec![cluster.members[index].peer_url()],
            is_learner: true,
        };
        let add = || async { Ok(first.cluster().member_add(request.clone()).await?) };
        let added = eventually("a learner is added", START_TIMEOUT, add).await?;
        let id = added.into_inner().member.context("the response has no member")?.id;
        cluster.members[index].start()?;
        let promote =
            || async { Ok(first.cluster().member_promote(MemberPromoteRequest { id }).await?) };
        eventually("it is promoted", START_TIMEOUT, promote).await?;
    }
    cluster.wait_healthy().await?;
    cluster.members[2].client().put("k", "1").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flag_lets_a_majority_start_without_the_rest() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?.flag(PARTIAL))?;
    cluster.members[..2].iter_mut().try_for_each(Member::start)?;
    cluster.wait_healthy().await?;
    cluster.members[0].client().put("k", "1").await?;
    cluster.start_stopped().await?;
    ensure!(cluster.members[2].client().get("k").await?.count == 1);
    cluster.close()
}
