//! Compatibility with data directories written by earlier builds.

use std::fs;

use anyhow::{Result, ensure};

use crate::support::cluster::{Cluster, Options, START_LIMIT};

#[tokio::test]
async fn the_pre_release_storage_format_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &mut cluster.members[0];
    member.stop()?;
    let dir = member.data_dir.join("member");
    fs::rename(dir.join("store"), dir.join("db"))?;
    member.start()?;
    ensure!(!member.exit_within(START_LIMIT)?.success());
    ensure!(member.log().contains("unsupported pre-release storage format"));
    ensure!(dir.join("db").exists() && !dir.join("store").exists(), "the directory was modified");
    cluster.close()
}
