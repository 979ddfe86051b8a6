//! The primary site goes on without the remote one: by default, and by `tripod center go-alone`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::{
    sites::{EAST, PROMOTE, PROMOTE_VOUCHED, Sites, WEST},
    wait_for_production_leader,
};

const ALONE: [&str; 2] = ["ALONE", "REMOTE"];
/// How long the loss of the remote site may pause writes on a busy machine.
const PAUSE_MAX: Duration = Duration::from_secs(8);
const LEASE_TTL: Duration = Duration::from_secs(12);

fn check_probe(sites: &Sites, path: &str, status: u16, text: &str) -> Result<()> {
    let response = sites.http("p1").get(path)?;
    let body = response.text();
    ensure!(response.status == status && body.contains(text), "{path}: {} {body}", response.status);
    Ok(())
}

fn check_probes_pass(sites: &Sites) -> Result<()> {
    check_probe(sites, "/health", 200, "true")?;
    check_probe(sites, "/readyz", 200, "ok")
}

#[test]
fn default_survives_the_loss_of_either_site() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    wait_for_production_leader(&sites)?;
    ensure!(sites.put("p1", "before", &[])?, "the default is not site durability");
    let granted = sites.ctl("p1", &format!("lease grant {}", LEASE_TTL.as_secs()))?;
    let lease = granted.split(' ').nth(1).context("no lease ID")?;
    sites.ctl("p1", &format!("put leased held --lease {lease}"))?;

    sites.kill(&WEST)?;
    let lost_at = Instant::now();
    ensure!(!sites.put("p1", "waited", &[])?, "a lost site confirmed a write");
    ensure!(lost_at.elapsed() < PAUSE_MAX, "writes paused for {:?}", lost_at.elapsed());
    let renew = format!("lease keep-alive --once {lease}");
    sites.ctl("p1", &renew)?;
    sites.wait_alarms(&EAST, &ALONE)?;
    sites.refuse(&sites.ctl_args("p1", "put --durability site refused b"), "alarm REMOTE")?;
    check_probes_pass(&sites)?;
    sites.ctl("p1", "alarm disarm")?;
    ensure!(sites.ctl("p1", "alarm list")?.contains("alarm:ALONE"), "a client ended that state");
    ensure!(!sites.put("d1", "alone", &[])?);
    sites.wait_alarms(&EAST, &ALONE)?;
    while lost_at.elapsed() < LEASE_TTL + Duration::from_secs(1) {
        sites.ctl("d1", &renew)?;
        std::thread::sleep(Duration::from_secs(1));
    }
    ensure!(sites.get("p1", "leased")? == "held");

    sites.start(&WEST)?;
    sites.wait_healthy()?;
    ensure!(sites.put("p1", "after", &[])?, "writes do not wait for the remote site again");
    sites.kill(&EAST)?;
    sites.wait_promotable(&WEST)?;
    sites.refuse(PROMOTE, "--primary-is-down")?;
    sites.wait(&WEST, "the refusal changed nothing", |report| report.fenced_epoch == 0)?;
    sites.run(PROMOTE_VOUCHED)?;
    for key in ["before", "waited", "alone", "after"] {
        ensure!(sites.get("r2", key)? == "written", "{key} is lost");
    }
    ensure!(sites.get("r2", "refused")?.is_empty());
    Ok(())
}

/// Kills the remote site, checks that writes are refused, and has `key` acknowledged without it.
fn go_alone_and_write(sites: &mut Sites, key: &str) -> Result<()> {
    sites.kill(&WEST)?;
    sites.wait(&EAST, "refused writes", |report| report.refuses_writes)?;
    sites.refuse(&sites.ctl_args("p1", "put refused b"), "alarm REMOTE")?;
    check_probe(sites, "/health", 503, "ALARM REMOTE")?;
    check_probe(sites, "/readyz", 503, "writes are refused")?;
    check_probe(sites, "/health?exclude=REMOTE", 200, "true")?;
    check_probe(sites, "/readyz?exclude=remote_site", 200, "ok")?;
    check_probe(sites, "/livez", 200, "ok")?;

    sites.run("center go-alone")?;
    sites.wait_alarms(&EAST, &ALONE)?;
    sites.run("center go-alone").context("a second run")?;
    ensure!(!sites.put("p1", key, &[])?, "a lost site confirmed a write");
    sites.refuse(&sites.ctl_args("p1", "put --durability site refused b"), "alarm REMOTE")?;
    check_probes_pass(sites)
}

#[test]
fn named_site_durability_goes_on_alone_only_by_a_command() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    wait_for_production_leader(&sites)?;
    sites.refuse("center go-alone", "writes are not being refused")?;
    check_probes_pass(&sites)?;
    go_alone_and_write(&mut sites, "replicated")?;

    sites.start(&WEST)?;
    sites.wait_healthy()?;
    ensure!(sites.put("p1", "confirmed", &[])?, "writes do not wait for the remote site again");

    // The command covered one outage. The remote site never learns of the second.
    go_alone_and_write(&mut sites, "lost")?;
    sites.kill(&EAST)?;
    sites.start(&WEST)?;
    sites.wait_promotable(&WEST)?;
    sites.refuse(PROMOTE, "--primary-is-down")?;
    let output = sites.run(PROMOTE_VOUCHED)?;
    ensure!(output.contains("SOME MAY BE LOST") && !output.contains("none is lost"), "{output}");
    for (key, value) in [("replicated", "written"), ("confirmed", "written"), ("lost", "")] {
        ensure!(sites.get("r1", key)? == value, "{key}");
    }
    Ok(())
}
