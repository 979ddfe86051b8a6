//! Five voters in three sites, of which any two have a quorum.

use anyhow::{Result, ensure};
use serde_json::json;
use tripod::centers::protocol::Phase;
use tripod_test_support::{deployment::center, wait::eventually_blocking};

use super::sites::{PROMOTE, PROMOTE_VOUCHED, Sites, TIMEOUT};

const ALL: [&str; 5] = ["p1", "p2", "n1", "r1", "r2"];

/// Retries during an election, but not after a response that does not confirm `site` durability.
fn put_in_two_sites(sites: &Sites, name: &str, key: &str) -> Result<()> {
    let put = || sites.put(name, key, &[("Tripod-Durability", "site")]);
    ensure!(eventually_blocking(key, TIMEOUT, put)?, "{key} was not confirmed");
    Ok(())
}

#[test]
fn one_lost_site_needs_no_command_and_two_need_a_promotion() -> Result<()> {
    let (others, west) = ALL.split_at(3);
    let mut sites = Sites::render(&json!({
        "centers": [
            center("production", "east", "production", &others[..2]),
            center("remote", "west", "remote-recovery", west),
            center("third", "north", "remote-recovery", &others[2..]),
        ],
    }))?;
    sites.start(&ALL)?;
    sites.wait_alarms(&ALL, &[])?;
    put_in_two_sites(&sites, "p1", "healthy")?;

    sites.kill(west)?;
    put_in_two_sites(&sites, "p1", "without-west")?;
    // No quorum remains, so no peer with a leader can vouch for the restart.
    sites.kill(&["p1"])?;
    sites.wait_leaderless(&["p2", "n1"])?;
    sites.start(&["p1"])?;
    put_in_two_sites(&sites, "p1", "restarted")?;
    sites.wait_alarms(others, &[])?;

    sites.start(west)?;
    sites.wait_alarms(&ALL, &[])?;
    sites.kill(&others[..2])?;
    put_in_two_sites(&sites, "r1", "without-east")?;
    sites.kill(&["n1"])?;
    sites.wait_promotable(west)?;
    sites.refuse(PROMOTE, "--accept-data-loss")?;
    sites.refuse(PROMOTE_VOUCHED, "--accept-data-loss")?;
    ensure!(sites.run(&format!("{PROMOTE} --accept-data-loss"))?.contains("SOME MAY BE LOST"));
    sites.ctl("r1", "put promoted written")?;

    sites.start(others)?;
    sites.wait_phase(others, Phase::Fenced)?;
    sites.run("center failback")?;
    sites.wait_alarms(&ALL, &[])?;
    sites.wait(&ALL, "five voters", |report| {
        let members = report.raft.clone().unwrap_or_default().members;
        members.len() == ALL.len() && members.iter().all(|member| !member.is_learner)
    })?;
    put_in_two_sites(&sites, "p1", "failed-back")?;
    for key in ["healthy", "without-west", "restarted", "without-east", "promoted"] {
        ensure!(sites.get("p2", key)? == "written", "{key} is lost");
    }
    Ok(())
}
