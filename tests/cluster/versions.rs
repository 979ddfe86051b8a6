//! Clusters with mixed format versions, and data directories of newer builds.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tripod_proto::etcdserverpb as pb;
use tripod_storage::version::FORMAT_VERSION_MAX;
use tripod_test_support::{
    binary,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    runbook::Runbook,
    wait,
};

/// `--cluster-version-max`, which makes a member act as a build that supports at most this version.
const VERSION_MAX: &str = "ETCD_CLUSTER_VERSION_MAX";

/// Returns the cluster version and the sorted versions of all members, as `member` reports them.
async fn versions(member: &Member) -> Result<(u32, Vec<u32>)> {
    let request = pb::OverviewRequest::default();
    let overview = member.client().maintenance().overview(request).await?.into_inner();
    let mut members: Vec<u32> = overview.members.iter().map(|m| m.format_version_max).collect();
    members.sort_unstable();
    Ok((overview.cluster_version, members))
}

async fn wait_for_versions(member: &Member, cluster: u32, members: &[u32]) -> Result<()> {
    wait::eventually("the expected versions", START_TIMEOUT, || async {
        let found = versions(member).await?;
        ensure!(found == (cluster, members.to_vec()), "{found:?}");
        Ok(())
    })
    .await
}

/// Writes through every voter, and checks that the cluster is still at version 1 afterward.
async fn check_version_1(voters: &[Member]) -> Result<()> {
    for member in voters {
        let version = wait::eventually("a put", START_TIMEOUT, || async {
            member.client().put("key", "value").await?;
            Ok(versions(member).await?.0)
        });
        ensure!(version.await? == 1, "the cluster version was raised too early");
    }
    Ok(())
}

/// Adds a learner that supports versions up to `version`, and returns its index.
async fn add_learner(cluster: &mut Cluster, version: &str) -> Result<usize> {
    let index = cluster.prepare_member()?;
    let peer_urls = vec![cluster.members[index].peer_url()];
    let request = pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner: true };
    wait::eventually("a learner is added", START_TIMEOUT, || async {
        Ok(cluster.members[0].client().cluster().member_add(request.clone()).await?)
    })
    .await?;
    cluster.members[index].set_env(VERSION_MAX, version);
    Ok(index)
}

async fn start_at_version_2() -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    cluster.members[0].set_env(VERSION_MAX, "2");
    cluster.start_stopped().await?;
    wait_for_versions(&cluster.members[0], 2, &[2]).await?;
    Ok(cluster)
}

fn restart_as(member: &mut Member, version: &str) -> Result<()> {
    member.stop()?;
    member.set_env(VERSION_MAX, version);
    member.start()
}

#[tokio::test]
async fn cluster_version_rises_once_every_member_is_upgraded() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    cluster.members.iter_mut().for_each(|member| member.set_env(VERSION_MAX, "1"));
    cluster.start_stopped().await?;
    let learner = add_learner(&mut cluster, "1").await?;
    cluster.members[learner].start()?;
    wait_for_versions(&cluster.members[0], 1, &[1, 1, 1, 1]).await?;

    // A member can be rolled back until the cluster version rises.
    let steps = [
        (0, "2", [1, 1, 1, 2]),
        (0, "1", [1, 1, 1, 1]),
        (0, "2", [1, 1, 1, 2]),
        (1, "2", [1, 1, 2, 2]),
        (2, "2", [1, 2, 2, 2]),
    ];
    for (index, version, want) in steps {
        restart_as(&mut cluster.members[index], version)?;
        wait_for_versions(&cluster.members[index], 1, &want).await?;
        check_version_1(&cluster.members[..3]).await?;
    }

    // A new leader does not know the version of a learner that is down.
    cluster.members[learner].stop()?;
    for member in &mut cluster.members[..3] {
        member.stop()?;
    }
    for member in &mut cluster.members[..3] {
        member.start()?;
    }
    wait_for_versions(&cluster.members[0], 1, &[0, 2, 2, 2]).await?;
    check_version_1(&cluster.members[..3]).await?;

    cluster.members[learner].set_env(VERSION_MAX, "2");
    cluster.members[learner].start()?;
    for member in &cluster.members {
        wait_for_versions(member, 2, &[2, 2, 2, 2]).await?;
    }
    let metrics = cluster.members[0].http().get("/metrics")?.text();
    ensure!(metrics.contains("\ntripod_cluster_version 2\n"), "{metrics}");
    cluster.close()
}

#[tokio::test]
async fn a_member_that_is_too_old_cannot_join() -> Result<()> {
    let mut cluster = start_at_version_2().await?;
    let index = add_learner(&mut cluster, "1").await?;
    let learner = &mut cluster.members[index];
    learner.start()?;
    ensure!(!learner.wait_exit(START_TIMEOUT)?.success());
    let want = "it requires format version 2, but this member supports format version 1";
    ensure!(learner.log().contains(want), "{}", learner.log());

    learner.set_env(VERSION_MAX, "2");
    learner.start()?;
    wait_for_versions(&cluster.members[index], 2, &[2, 2]).await?;
    cluster.close()
}

#[tokio::test]
async fn one_member_holds_the_version_of_a_cluster_without_a_manifest() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    cluster.members[2].add_flag("--cluster-version-max=2");
    cluster.start_stopped().await?;
    let (dir, url) = (tempfile::tempdir()?, cluster.members[0].client_url());
    let mut runbook = Runbook::open("upgrade", binary::tripod(), dir.path())?;
    let command =
        runbook.replace("http://10.0.0.1:2379", url).find("tripod center status --end")?;
    let status = |flags: &str| runbook.sh(&format!("{command} {flags}"));
    let wait_for = |versions: Value| {
        wait::eventually_blocking("the versions", START_TIMEOUT, || {
            let status: Value = serde_json::from_str(&status("--json")?)?;
            let of_members = |field: &str| [0, 1, 2].map(|index| &status["members"][index][field]);
            let found = json!([status["upgrade"]["clusterVersion"], of_members("formatVersion")]);
            ensure!(found == versions && status["upgrade"]["isComplete"] == true, "{status:#}");
            ensure!(of_members("buildVersion") == [&json!(tripod::version::TRIPOD); 3]);
            Ok(())
        })
    };
    let max = FORMAT_VERSION_MAX;
    wait_for(json!([2, [max, max, 2]]))?;
    let text = wait::eventually_blocking("the status", START_TIMEOUT, || status(""))?;
    ensure!(text.contains("cluster version 2,") && text.contains("holds version 2"), "{text}");
    wait::eventually_blocking("m2 is safe", START_TIMEOUT, || status("--safe-to-restart m2"))?;
    let metrics = cluster.members[2].http().get("/metrics")?.text();
    ensure!(metrics.contains(&format!("\ntripod_build_format_version {max}\n")), "{metrics}");

    cluster.members[2].stop()?;
    for (flags, reason) in [
        ("--safe-to-restart m1", "m2 must be up and caught up first"),
        ("--safe-to-restart m9", "no member m9"),
        ("--restart-next", "the upgrade must wait"),
    ] {
        wait::eventually_blocking(flags, START_TIMEOUT, || {
            let result = status(flags).map_err(|error| error.to_string());
            ensure!(result.as_ref().is_err_and(|error| error.contains(reason)), "{result:?}");
            Ok(())
        })?;
    }
    cluster.members[2].remove_flag("--cluster-version-max=2");
    cluster.members[2].start()?;
    wait_for(json!([max, [max, max, max]]))?;
    cluster.close()
}

/// Returns the size and modification time of everything under `dir`.
fn list_files(dir: &Path) -> Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        if metadata.is_dir() {
            files.extend(list_files(&path)?);
        }
        files.insert(path, (metadata.len(), metadata.modified()?));
    }
    Ok(files)
}

#[tokio::test]
async fn a_newer_data_directory_is_refused_and_left_unchanged() -> Result<()> {
    const ERROR: &str = "has format version 2, but this build supports up to 1";
    let mut cluster = start_at_version_2().await?;
    let member = &mut cluster.members[0];
    member.client().put("key", "value").await?;
    member.stop()?;
    let before = list_files(&member.data_dir)?;
    member.set_env(VERSION_MAX, "1");
    member.start()?;
    ensure!(!member.wait_exit(START_TIMEOUT)?.success());
    ensure!(member.log().contains(ERROR), "{}", member.log());
    ensure!(list_files(&member.data_dir)? == before, "the directory was modified");

    // Without the version file, the version in the store still stops the member.
    let (file, errors) =
        (member.data_dir.join("member/format-version"), member.log().matches(ERROR).count());
    fs::remove_file(&file)?;
    member.start()?;
    ensure!(!member.wait_exit(START_TIMEOUT)?.success());
    ensure!(member.log().matches(ERROR).count() > errors, "{}", member.log());

    member.set_env(VERSION_MAX, "2");
    cluster.start_stopped().await?;
    ensure!(cluster.members[0].client().get("key").await?.count == 1);
    ensure!(fs::read_to_string(file)?.starts_with("2 "), "the version file was not restored");
    cluster.close()
}
