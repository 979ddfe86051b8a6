//! `tripod center status` in each phase of an incident.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::wait::eventually_blocking;

use super::sites::{ALL, EAST, PROMOTE, PROMOTE_VOUCHED, Sites, TIMEOUT, WEST};

/// Waits for `health`, with the members of `east` in one of the given states and those of `west` in
/// one of theirs. Checks the exit code and returns the status.
fn wait_for(sites: &Sites, health: &str, east: &[&str], west: &[&str]) -> Result<Value> {
    let (status, is_success) = eventually_blocking(health, TIMEOUT, || {
        let (status, is_success) = sites.status()?;
        ensure!(status["health"] == health, "{status:#}");
        let members = status["members"].as_array().context("no members")?;
        for (site, expected) in [("east", east), ("west", west)] {
            let local = members.iter().filter(|member| member["site"] == site);
            let mut states: Vec<_> = local.filter_map(|member| member["state"].as_str()).collect();
            states.sort_unstable();
            states.dedup();
            ensure!(states == expected, "expected {expected:?} at {site}: {status:#}");
        }
        Ok((status, is_success))
    })?;
    ensure!(is_success == (health == "healthy"), "wrong exit code for {status:#}");
    Ok(status)
}

fn wait_for_text(sites: &Sites, expected: &[&str]) -> Result<()> {
    eventually_blocking("the status text", TIMEOUT, || {
        let text = String::from_utf8(sites.command("center status").output()?.stdout)?;
        ensure!(expected.iter().all(|part| text.contains(part)), "expected {expected:?} in {text}");
        eprintln!("{text}");
        Ok(())
    })
}

/// Replaces the port at which the primary site polls the remote members.
fn redirect_polls(sites: &Sites, from: u16, to: u16) -> Result<()> {
    sites.edit_config(&EAST, |config| {
        let addresses = WEST.map(|name| sites.address(name));
        addresses.iter().fold(config, |config, address| {
            config.replace(&format!("{address}:{from}"), &format!("{address}:{to}"))
        })
    })
}

/// Leaves a member without the recovery API from its next start.
fn remove_center_members(sites: &Sites, name: &str) -> Result<()> {
    sites.edit_config(&[name], |config| {
        let is_kept = |line: &&str| !line.starts_with("center-members") && !line.contains('@');
        config.lines().filter(is_kept).collect::<Vec<_>>().join("\n")
    })
}

#[test]
fn status_names_the_next_command_at_each_step_of_a_site_loss() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "quorum" }))?;
    let serving = ["follower", "leader"];
    wait_for(&sites, "healthy", &serving, &["follower", "learner"])?;
    wait_for_text(&sites, &["Link production - remote: up", "RPO if site east fails now"])?;

    sites.kill(&EAST)?;
    let status = wait_for(&sites, "unavailable", &["unreachable"], &["leaderless"])?;
    ensure!(status["rpo"][0]["writes"].is_null() && status["rpo"][0]["lastContact"].is_string());
    let unknown = "RPO if site east does not return: unknown; last contact";
    wait_for_text(&sites, &[unknown, "\n  tripod center promote remote\n"])?;

    sites.run(PROMOTE)?;
    let status = wait_for(&sites, "degraded", &["unreachable"], &serving)?;
    ensure!(status["epoch"] == 1 && status["alarms"] == json!(["PROMOTED"]), "{status:#}");

    // The primary site returns, but cannot reach the remote site.
    redirect_polls(&sites, 2379, 1)?;
    sites.start(&EAST)?;
    wait_for(&sites, "degraded", &["waiting"], &serving)?;
    for name in EAST {
        let response = sites.http(name).post("/tripod/action", &json!("startWithoutRemote"))?;
        ensure!(response.status == 200, "{}", response.text());
    }
    wait_for(&sites, "split-brain", &["stale-epoch"], &serving)?;
    wait_for_text(&sites, &["Split brain", "Link production - remote: partial"])?;

    sites.kill(&EAST)?;
    redirect_polls(&sites, 1, 2379)?;
    sites.start(&EAST)?;
    let status = wait_for(&sites, "degraded", &["fenced"], &serving)?;
    ensure!(status["next"]["command"] == "tripod center failback", "{status:#}");
    let endpoints = ALL.map(|name| format!("{}:2379", sites.address(name))).join(",");
    sites.run(&format!("ctl --endpoints {endpoints} --command-timeout 60s put skips fenced"))?;
    ensure!(sites.get("r1", "skips")? == "fenced");
    Ok(())
}

#[test]
fn status_orders_restarts_and_waits_for_the_previous_member() -> Result<()> {
    let mut sites = Sites::up(&json!({ "cluster-version-max": 2 }))?;
    wait_for_text(&sites, &["cluster version 2,", "at a time: r2, r3, r1, ", "holds version 2"])?;
    let console = sites.http("p1").get("/ui/data")?.json()?;
    let member = &console["assessment"]["members"][0];
    ensure!(member["buildVersion"] == tripod::version::TRIPOD && member["formatVersion"] == 2);
    sites.kill(&["r2"])?;
    // The reason differs while leadership moves to the preferred center.
    let result = eventually_blocking("a refusal", TIMEOUT, || {
        match sites.run("center status --safe-to-restart r3") {
            Err(error) if !error.to_string().contains("r2 must be up and caught up first") => {
                Err(error)
            }
            result => Ok(result),
        }
    })?;
    ensure!(result.is_err(), "r3 is safe to restart while r2 is down");
    sites.start(&["r2"])?;
    eventually_blocking("r3", TIMEOUT, || sites.run("center status --safe-to-restart r3")).map(drop)
}

#[test]
fn status_shows_waiting_and_foreign_members() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.kill(&ALL)?;
    sites.start(&EAST)?;
    let status = wait_for(&sites, "unavailable", &["waiting"], &["unreachable"])?;
    ensure!(status["next"]["command"] == "tripod center start --without-remote", "{status:#}");
    sites.run("center start --without-remote")?;

    // One member is forced into a cluster of its own, with the recovery API and without it.
    let serving = ["follower", "leader"];
    sites.edit_config(&["r1"], |config| config + "force-new-cluster: true\n")?;
    sites.start(&WEST)?;
    wait_for(&sites, "split-brain", &serving, &["foreign", "learner"])?;
    sites.kill(&["r1"])?;
    remove_center_members(&sites, "r1")?;
    sites.start(&["r1"])?;
    wait_for(&sites, "split-brain", &serving, &["foreign", "learner"])?;
    Ok(())
}

#[test]
fn status_names_serving_members_that_a_promotion_cannot_use() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.ctl("p1", "put --durability site kept confirmed")?;
    sites.kill(&["d2", "r2"])?;
    remove_center_members(&sites, "d2")?;
    sites.edit_config(&["r2"], |config| {
        config.replace("election-timeout: ", "election-timeout: 1500 # ")
    })?;
    sites.start(&["d2", "r2"])?;
    wait_for_text(&sites, &["d2 has no 'center-members'", "r2 has 'election-timeout: 1500'"])?;

    std::fs::rename(sites.path("r3/data"), sites.path("r3/moved"))?;
    wait_for_text(&sites, &["disk cannot be written: r3", "has been deleted or moved"])?;
    // The promotion does not wait for that member's log.
    sites.kill(&EAST)?;
    sites.wait_leaderless(&WEST)?;
    sites.run(PROMOTE_VOUCHED)?;
    ensure!(sites.get("r1", "kept")? == "confirmed");
    Ok(())
}
