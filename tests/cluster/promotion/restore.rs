//! Restores all seven members from a backup that was taken after a promotion.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use tripod::centers::protocol::Phase;

use super::sites::{ALL, EAST, PROMOTE, PROMOTE_VOUCHED, Sites, WEST};

#[test]
fn backup_of_a_promoted_cluster_restores_the_manifest_layout() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.kill(&EAST)?;
    sites.wait_leaderless(&WEST)?;
    sites.run(PROMOTE_VOUCHED)?;
    sites.ctl("r1", "put kept yes")?;
    sites.ctl("r1", "snapshot save backup.db")?;
    sites.ctl("r1", "put lost yes")?;
    let before = sites.report("r1")?;
    sites.kill(&WEST)?;

    // A member without its directory stops the replacement after the others.
    let restore = "backup restore --backup backup.db --move-aside";
    fs::rename(sites.path("r3"), sites.path("old-r3"))?;
    sites.refuse(restore, "restore again")?;
    sites.refuse("center render city.yaml --out tripod-centers", "was interrupted")?;
    fs::create_dir(sites.path("r3"))?;
    fs::copy(sites.path("old-r3/tripod.yaml"), sites.path("r3/tripod.yaml"))?;
    // As after an interrupted `apply`.
    let (path, text) =
        (sites.path("p1/manifest.yaml"), fs::read_to_string(sites.path("manifest.yaml"))?);
    fs::write(&path, text.replace("r3", "r4"))?;
    sites.refuse("backup restore --backup backup.db", "has not finished")?;
    fs::write(&path, text)?;
    sites.run("backup restore --backup backup.db")?;
    // One voter misses the restore.
    fs::remove_dir_all(sites.path("d1/data"))?;
    sites.start(&["p1", "p2", "d2", "r1", "r2", "r3"])?;
    sites.wait_phase(&["p1"], Phase::Serving)?;
    sites.start(&["d1"])?;
    sites.wait_healthy()?;
    for name in ALL {
        let report = sites.report(name)?;
        let raft = report.raft.clone().unwrap_or_default();
        ensure!(report.cluster_id != before.cluster_id && report.epoch == 0, "{report:?}");
        ensure!(raft.promotions.is_empty(), "{raft:?}");
        ensure!(raft.revision > before.raft.clone().unwrap_or_default().revision, "{raft:?}");
        ensure!(sites.ctl(name, "get kept --consistency=s")? == "kept\nyes\n");
        ensure!(sites.ctl(name, "get lost --consistency=s")?.is_empty());
    }

    // A machine returns with data of epoch 1. It neither joins nor fences the cluster.
    sites.kill(&["r3"])?;
    fs::remove_dir_all(sites.path("r3/data"))?;
    fs::rename(sites.path("old-r3/data"), sites.path("r3/data"))?;
    sites.start(&["r3"])?;
    sites.wait(&["r3"], "its old data", |report| report.raft.is_some() && report.epoch == 1)?;
    sites.wait_polled(&ALL[..6], "r3")?;
    sites.ctl("p1", "put --durability site after yes")?;
    sites.wait_phase(&ALL[..6], Phase::Serving)?;
    let old = sites.report("r3")?;
    ensure!(old.cluster_id == before.cluster_id && old.leader().is_none(), "{old:?}");
    sites.refuse("center status", "foreign")?;
    // Nor does it keep the primary site from starting without the rest of the remote one.
    sites.kill(&ALL[..6])?;
    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Waiting)?;
    sites.refuse(PROMOTE, "r3 has data from before the cluster was restored")?;
    sites.run("center start --without-remote")?;
    sites.wait_phase(&EAST, Phase::Serving)?;
    sites.start(&["r1", "r2"])?;
    sites.wait_phase(&ALL[..6], Phase::Serving)?;

    sites.kill(&["r3"])?;
    fs::remove_dir_all(sites.path("r3/data"))?;
    sites.start(&["r3"])?;
    sites.wait_healthy()?;

    // A voter that loses its disk later does not bootstrap the original cluster.
    for name in ["r1", "d2"] {
        sites.kill(&[name])?;
        fs::remove_dir_all(sites.path(name).join("data"))?;
        sites.start(&[name])?;
        sites.wait(&[name], "the restore", |report| report.restored_us > Some(0))?;
        sites.wait_healthy()?;
        ensure!(sites.ctl(name, "get after --consistency=s")? == "after\nyes\n");
    }
    Ok(())
}

#[test]
fn repeated_restore_passes_the_revision_of_a_promotion() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.ctl("p1", "snapshot save backup.db")?;
    let revision =
        |sites: &Sites| anyhow::Ok(sites.report("r1")?.raft.unwrap_or_default().revision);
    let restore = |sites: &mut Sites| {
        sites.run("backup restore --backup backup.db --move-aside")?;
        sites.start(&ALL)?;
        sites.wait_healthy()
    };
    sites.kill(&ALL)?;
    restore(&mut sites)?;
    sites.kill(&EAST)?;
    sites.wait_leaderless(&WEST)?;
    sites.run(PROMOTE_VOUCHED)?;
    sites.ctl("r1", "put lost yes")?;
    let promoted = revision(&sites)?;

    sites.kill(&WEST)?;
    sites.run("center render city.yaml --out tripod-centers")?;
    restore(&mut sites)?;
    let restored = revision(&sites)?;
    ensure!(restored > promoted, "the revision went back from {promoted} to {restored}");
    Ok(())
}
