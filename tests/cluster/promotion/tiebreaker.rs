//! Two sites with a tiebreaker, which is a single member of another cluster.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tripod::centers::protocol::{Action, ActionResult, Grant, Phase, RequestError};
use tripod_test_support::{
    cluster::{Cluster, Options},
    process::run,
    server::Server,
    wait::{eventually, eventually_blocking},
};

use super::sites::{ALL, EAST, PROMOTE, PROMOTE_VOUCHED, Sites, TIMEOUT, WEST};

fn options(tiebreaker: &Cluster, has_tls: bool) -> Value {
    json!({ "tls": has_tls, "tiebreaker": { "endpoints": [tiebreaker.endpoints()] } })
}

/// Starts a tiebreaker and all members, and waits until it has recorded that the sites are in sync.
fn up(has_tls: bool) -> Result<(Server, Sites)> {
    let tiebreaker = Server::start(&[])?;
    let sites = Sites::up(&options(&tiebreaker.cluster, has_tls))?;
    sites.wait_grant(&ALL, Some(Grant::InSync))?;
    Ok((tiebreaker, sites))
}

/// Kills the primary site after a write, and checks that the remote site takes over with it.
fn lose_primary_site(sites: &mut Sites) -> Result<()> {
    sites.ctl("p1", "put kept acknowledged")?;
    sites.kill(&EAST)?;
    sites.wait_logged(&WEST, "this site has taken over")?;
    sites.wait_alarms(&WEST, &["PROMOTED"])?;
    ensure!(sites.report("r2")?.epoch == 1 && sites.get("r2", "kept")? == "acknowledged");
    sites.ctl("r3", "put promoted yes").map(drop)
}

#[test]
fn remote_site_takes_over_without_a_command() -> Result<()> {
    let (tiebreaker, mut sites) = up(false)?;
    lose_primary_site(&mut sites)?;
    tiebreaker.close()
}

#[test]
fn tls_members_survive_the_loss_of_the_tiebreaker_and_of_each_site() -> Result<()> {
    let (mut tiebreaker, mut sites) = up(true)?;
    tiebreaker.cluster.members[0].kill()?;
    sites.wait_alarms(&ALL, &["TIEBREAKER"])?;
    sites.ctl("p1", "put --durability site unaided yes")?;
    ensure!(sites.get("r2", "unaided")? == "yes");
    tiebreaker.cluster.members[0].start()?;
    sites.wait_grant(&ALL, Some(Grant::InSync))?;
    sites.wait_healthy()?;

    lose_primary_site(&mut sites)?;
    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Fenced)?;
    sites.run("center failback")?;
    let (writes, summary) = sites.divergence(1)?;
    ensure!(writes.is_empty() && summary["incomplete"] == json!([]), "{writes:?} {summary}");
    sites.wait_healthy()?;
    sites.wait_grant(&ALL, Some(Grant::InSync))?;

    sites.kill(&WEST)?;
    sites.ctl("p1", "put alone yes")?;
    sites.wait_alarms(&EAST, &["ALONE", "REMOTE"])?;
    sites.wait_grant(&EAST, Some(Grant::Alone))?;
    ensure!(sites.get("d1", "promoted")? == "yes");
    tiebreaker.close()
}

#[test]
fn site_that_went_on_alone_is_not_replaced_even_after_a_rollback_of_the_tiebreaker() -> Result<()> {
    let (mut tiebreaker, mut sites) = up(false)?;
    sites.ctl("p1", "put kept acknowledged")?;
    let (member, copy) = (&mut tiebreaker.cluster.members[0], sites.root().join("in-sync"));
    member.pause()?;
    run(Command::new("cp").arg("-a").arg(&member.data_dir).arg(&copy))?;
    member.resume()?;

    // Members that had restarted would not take over anyway.
    sites.signal(&WEST, Signal::STOP)?;
    sites.ctl("p1", "put alone yes")?;
    sites.wait_grant(&EAST, Some(Grant::Alone))?;
    sites.kill(&EAST)?;
    sites.signal(&WEST, Signal::CONT)?;
    sites.wait_logged(&WEST, "the primary site has gone on alone")?;
    sites.wait_promotable(&WEST)?;
    sites.wait_grant(&WEST, Some(Grant::Alone))?;
    sites.refuse(PROMOTE_VOUCHED, "--accept-data-loss")?;

    member.kill()?;
    member.wipe()?;
    fs::rename(&copy, &member.data_dir)?;
    member.start()?;
    eventually_blocking("the older record", TIMEOUT, || {
        let record = member.http().get("/kv/tripod/tiebreaker/city")?.text();
        ensure!(record.contains("inSync"), "{record}");
        Ok(())
    })?;
    sites.wait_grant(&WEST, None)?;
    // The flag that it names depends on what was in the sockets of the paused members.
    sites.refuse(PROMOTE, "pass --")?;
    sites.wait(&WEST, "no promotion has begun", |report| report.fenced_epoch == 0)?;

    ensure!(sites.run(&format!("{PROMOTE} --accept-data-loss"))?.contains("SOME MAY BE LOST"));
    ensure!(sites.get("r1", "kept")? == "acknowledged");
    tiebreaker.close()
}

/// `actions_need_the_operator_certificate_of_the_right_cluster` has the case without a tiebreaker.
#[tokio::test]
async fn member_certificate_may_send_only_the_actions_of_a_takeover() -> Result<()> {
    let tiebreaker = Cluster::start(Options::candidate(1)?).await?;
    let mut sites = Sites::render(&options(&tiebreaker, true))?;
    sites.start(&["r1"])?;
    let client = |dir: &str| sites.client_as(dir, "r1");
    let report = async || Ok(client("client")?.report(TIMEOUT).await?);
    eventually("a report", TIMEOUT, report).await?;

    let claim = Action::Claim { is_forced: false };
    let fence = Action::Fence { epoch: 1, ignore_leader: false };
    let takeover = [claim.clone(), fence.clone()];
    let others = [
        Action::Claim { is_forced: true },
        Action::GoAlone,
        Action::StartWithoutRemote,
        Action::Remove(1),
        Action::Hash,
        Action::CompleteFailback { epoch: 1 },
    ];
    for (dir, actions) in
        [("browser", &takeover[..]), ("application", &takeover[..]), ("r2", &others[..])]
    {
        for action in actions {
            let result = client(dir)?.act(action, TIMEOUT).await;
            let is_denied = matches!(result, Err(RequestError::Rejected { status: 403, .. }));
            ensure!(is_denied, "{action:?} from {dir}: {result:?}");
        }
    }
    ensure!(!report().await?.is_fenced());
    ensure!(client("r2")?.act(&claim, TIMEOUT).await? == ActionResult::Grant(None));
    client("r2")?.act(&fence, TIMEOUT).await?;
    ensure!(report().await?.is_fenced());
    tiebreaker.close()
}
