//! Promotion, fencing and failback with real members. Members are killed here; `tests/system` adds
//! packet loss, partitions and power failures.

mod alone;
mod restore;
mod sites;
mod status;
mod three_sites;
mod tiebreaker;

use std::{fs, io::Write as _, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use sites::{ALL, EAST, PROMOTE, PROMOTE_VOUCHED, Sites, TIMEOUT, WEST};
use tripod::centers::protocol::{Action, Decision, Phase, RequestError, Voter};
use tripod_test_support::{recovery::is_settled, wait::eventually_blocking};

fn keys(writes: &[Value]) -> Vec<&str> {
    writes.iter().filter_map(|write| write["key"].as_str()).collect()
}

/// Loses the primary site after it has acknowledged writes that the remote site never received.
fn write_and_lose_primary_site(sites: &mut Sites) -> Result<()> {
    sites.ctl("p1", "put --durability site kept confirmed")?;
    sites.http("p1").form("PUT", "/v2/keys/old", "value=v2")?;
    sites.ctl("p1", "role add reader")?;
    sites.ctl("p1", "put deleted-later value")?;
    sites.kill(&WEST)?;
    for write in ["put lost plain", "put /registry/secrets/a/b hunter2", "del deleted-later"] {
        sites.ctl("p1", &format!("{write} --durability quorum"))?;
    }
    let quorum = [("Tripod-Durability", "quorum")];
    sites.http("p1").request("PUT", "/v2/keys/lost?value=v2", &quorum, b"")?;
    sites.kill(&EAST)
}

fn check_promoted_cluster(sites: &Sites, old_cluster_id: u64) -> Result<()> {
    let report = sites.report("r2")?;
    ensure!(report.epoch == 1 && report.cluster_id != old_cluster_id, "{report:?}");
    ensure!(sites.get("r2", "kept")? == "confirmed" && sites.get("r2", "lost")?.is_empty());
    ensure!(sites.ctl("r2", "role list")?.contains("reader"));
    ensure!(sites.http("r2").get("/v2/keys/old")?.json()?["node"]["value"] == "v2");
    ensure!(sites.ctl("r2", "alarm list")?.contains("alarm:PROMOTED"));
    sites.refuse(&sites.ctl_args("r2", "watch kept --rev 3"), "compacted")?;
    sites.refuse(&sites.ctl_args("r2", "put --durability site a b"), "until failback")?;
    // The manifest's default durability is `site`.
    sites.ctl("r2", "put promoted yes").map(drop)
}

#[test]
fn promotes_restarted_members_and_fails_back() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    let old_cluster_id = sites.report("p1")?.cluster_id;
    sites.refuse(PROMOTE, "still has a leader")?;
    sites.refuse("center promote recovery", "expected one of: remote")?;
    sites.refuse("center failback", "no site was promoted")?;
    sites.refuse("center start --without-remote", "no member is waiting")?;
    write_and_lose_primary_site(&mut sites)?;

    // The only voter stays down, so the learners have to do.
    sites.start(&["r2"])?;
    sites.wait_leaderless(&["r2"])?;
    sites.refuse(PROMOTE, "--accept-data-loss")?;
    sites.start(&["r3"])?;
    sites.wait_leaderless(&["r3"])?;
    // They have restarted, so they cannot know what the primary site did meanwhile.
    sites.refuse(PROMOTE, "--primary-is-down")?;
    let vouched = "center promote remote --primary-is-down";
    let preview = sites.run(&format!("{vouched} --dry-run"))?;
    ensure!(preview.contains("SOME MAY BE LOST unless east is down"), "{preview}");
    sites.refuse(vouched, "not confirmed")?;
    sites.refuse(&format!("{vouched} --confirm east"), "not confirmed")?;
    sites.wait(&WEST[1..], "refusals changed nothing", |report| report.fenced_epoch == 0)?;
    let mut promote = sites.command(vouched).stdin(Stdio::piped()).spawn()?;
    promote.stdin.take().context("piped")?.write_all(b"west\n")?;
    ensure!(promote.wait()?.success(), "promotion failed");
    check_promoted_cluster(&sites, old_cluster_id)?;
    sites.refuse("center failback", "some members are unreachable")?;

    sites.start(&["r1"])?;
    sites.wait_phase(&["r1"], Phase::Fenced)?;
    ensure!(sites.run(PROMOTE)?.contains("already promoted"));
    ensure!(sites.get("r1", "promoted")? == "yes");

    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Fenced)?;
    let response = sites.http("p1").post("/v3/kv/put", &json!({ "key": "YQ==" }))?;
    ensure!(response.status == 503 && response.text().contains("fenced"), "{}", response.text());
    let preview = sites.run("center failback --dry-run")?;
    ensure!(
        preview.contains("4 lost writes") && preview.contains("objects: secrets 1."),
        "{preview}"
    );
    ensure!(!sites.path("divergence-1.jsonl").exists() && sites.report("p1")?.is_fenced());

    // The second run reads the archived data, and is the only one to ask for values.
    for (flags, value) in [("", Value::Null), (" --values", json!("cGxhaW4="))] {
        sites.run(&format!("center failback{flags}"))?;
        let (writes, summary) = sites.divergence(1)?;
        let expected = ["lost", "/registry/secrets/a/b", "deleted-later", "/lost"];
        ensure!(
            keys(&writes) == expected && summary["incomplete"] == json!([]),
            "{writes:?} {summary}"
        );
        ensure!(
            writes[0]["valueBase64"] == value && writes[1]["valueBase64"].is_null(),
            "{writes:?}"
        );
    }
    sites.wait_healthy()?;
    ensure!(sites.get("p1", "promoted")? == "yes");
    let archive = sites.report("p1")?.archives.pop().context("no archive")?;
    ensure!(sites.path("p1/data").join(archive.dir).join("wal").is_dir());

    sites.kill(&ALL)?;
    sites.start(&ALL)?;
    sites.wait_healthy()
}

/// Waits until leadership has moved to the preferred center, and returns the leader's name.
fn wait_for_production_leader(sites: &Sites) -> Result<&'static str> {
    eventually_blocking("a leader in production", TIMEOUT, || {
        let leads = |name: &&str| sites.report(name).is_ok_and(|report| report.is_leader());
        ["p1", "p2"].into_iter().find(leads).context("it is elsewhere")
    })
}

#[test]
fn surviving_member_of_the_primary_site_supplies_the_log() -> Result<()> {
    let mut sites = Sites::up(&json!({ "kubernetes": true, "durability": "quorum" }))?;
    // As the leader, d1 would replicate its log to the remote members when they restart.
    wait_for_production_leader(&sites)?;
    sites.kill(&WEST)?;
    sites.ctl("d1", "put only-in-east kept")?;
    sites.kill(&["p1", "p2", "d2"])?;
    sites.start(&WEST)?;
    sites.wait_leaderless(&["d1", "r1", "r2", "r3"])?;
    sites.wait(&WEST, "contact with the survivor", |report| report.reaches("d1"))?;
    // The command gives the survivor only a second to respond. A refusal ends the wait.
    eventually_blocking("the survivor responds in time", TIMEOUT, || {
        match sites.run("center promote remote --dry-run") {
            Ok(preview) if !preview.contains("serving") => anyhow::bail!("{preview}"),
            result => Ok(result),
        }
    })??;
    ensure!(sites.run(PROMOTE)?.contains("chose the log of d1"));
    ensure!(sites.get("r3", "only-in-east")? == "kept");

    // The promoted cluster does not depend on the survivor, and can be promoted again.
    sites.kill(&["d1", "r1"])?;
    sites.ctl("r2", "put second epoch")?;
    sites.kill(&["r2"])?;
    sites.wait_leaderless(&["r3"])?;
    sites.refuse(PROMOTE, "--accept-data-loss")?;
    ensure!(sites.run(&format!("{PROMOTE} --accept-data-loss"))?.contains("MAY BE LOST"));
    ensure!(sites.report("r3")?.epoch == 2 && sites.get("r3", "only-in-east")? == "kept");

    sites.start(&["p1", "p2", "d1", "r1", "r2"])?;
    sites.wait_phase(&["p1", "p2", "d1", "r1", "r2"], Phase::Fenced)?;
    sites.run("center failback --without d2")?;
    sites.start(&["d2"])?;
    sites.wait_phase(&["d2"], Phase::Fenced)?;
    sites.run("center failback")?;
    sites.wait_healthy()
}

#[test]
fn leader_without_a_quorum_does_not_prevent_promotion() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    let leader = wait_for_production_leader(&sites)?;
    let others: Vec<&str> = EAST.into_iter().filter(|name| *name != leader).collect();
    sites.kill(&others)?;
    sites.wait_leaderless(&WEST)?;
    ensure!(sites.run(PROMOTE)?.contains("none is lost"));
    // Loading the store again would take time for each key.
    for name in WEST {
        ensure!(sites.member(name).log().contains("continuing with the store in memory"), "{name}");
    }
    sites.ctl("r1", "put promoted yes").map(drop)
}

#[test]
fn primary_site_waits_for_the_remote_site_after_a_cold_start() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    // One member restarts without the remote site, because its peers have a leader.
    sites.kill(&["r1", "r2", "r3", "d2"])?;
    sites.start(&["d2"])?;
    sites.wait_phase(&["d2"], Phase::Serving)?;

    sites.kill(&EAST)?;
    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Waiting)?;
    // After its restart, r2 remembers the former leader but must not vouch for it.
    sites.start(&["r2"])?;
    sites.wait(&["r2"], "Raft runs", |report| report.raft.is_some())?;
    ensure!(sites.report("r2")?.leader().is_none());
    // One remote member cannot rule out that the other two were promoted.
    sites.wait(&EAST, "contact with r2", |report| report.reaches("r2"))?;
    sites.refuse(&sites.ctl_args("p1", "put a b"), "Error")?;
    ensure!(sites.report("p1")?.phase == Phase::Waiting);
    sites.run("center start --without-remote")?;
    sites.ctl("p1", "put a b").map(drop)
}

#[test]
fn empty_members_found_no_cluster_while_a_learner_is_down() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.ctl("p1", "put --durability site kept confirmed")?;
    sites.kill(&ALL)?;
    let empty = ["p1", "p2", "d1", "d2", "r1", "r2"];
    for name in empty {
        fs::remove_dir_all(sites.path(name).join("data"))?;
    }
    sites.start(&empty)?;
    let waits_for_r3 = |it: &str| it.contains("start r3, or run");
    sites.wait(&EAST, "the reason", |it| it.join_error.as_deref().is_some_and(waits_for_r3))?;
    // The learners already wait for the rest of their site.
    sites.wait(&empty, "no ID", |it| it.phase == Phase::Waiting && it.member_id == 0)
}

#[test]
fn new_machines_and_lost_disks_rejoin_without_forming_a_cluster() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    sites.ctl("p1", "put --durability site kept confirmed")?;
    sites.kill(&ALL)?;
    for name in ["p1", "p2", "d1", "d2", "r1"] {
        fs::remove_dir_all(sites.path(name).join("data"))?;
    }
    // With no peer to ask, r1 must not start again under its old ID.
    sites.start(&["r1"])?;
    sites.wait_phase(&["r1"], Phase::Waiting)?;
    sites.refuse(PROMOTE, "no remote member is reachable with its data")?;
    ensure!(sites.report("r1")?.member_id == 0);
    sites.start(&["r2", "r3"])?;
    sites.wait_leaderless(&["r2", "r3"])?;
    sites.run(PROMOTE_VOUCHED)?;
    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Fenced)?;
    ensure!(sites.run("center failback")?.contains("INCOMPLETE: no member has returned"));
    sites.wait_healthy()?;
    ensure!(sites.get("p1", "kept")? == "confirmed");

    // Failback never drops a remote majority.
    sites.kill(&["r2", "r3"])?;
    sites.refuse("center failback --without r2,r3", "may have been promoted")?;
    fs::remove_dir_all(sites.path("r2/data"))?;
    // Only r3 could tell r2 that it has forgotten a promotion.
    sites.start(&["r2"])?;
    sites.wait_polled(&["r2"], "p1")?;
    ensure!(sites.report("r2")?.member_id == 0);
    sites.start(&["r3"])?;
    sites.wait_healthy()?;
    sites.run("center failback").map(drop)
}

/// Kills the command after each of its progress lines in turn, until one run gets through. Returns
/// the number of runs that failed without being killed.
fn run_with_kills(sites: &Sites, args: &str) -> Result<usize> {
    use std::io::BufRead as _;
    let mut failures = 0;
    for steps in 1..40 {
        sites.wait(&WEST, "the last action is complete", is_settled)?;
        let mut command = sites.command(args).stdout(Stdio::piped()).spawn()?;
        let lines = std::io::BufReader::new(command.stdout.take().context("piped")?).lines();
        let mut progress = lines.map_while(Result::ok).filter(|line| line.starts_with('['));
        let is_killed = progress.nth(steps - 1).is_some();
        if is_killed {
            command.kill()?;
        }
        if command.wait()?.success() {
            return Ok(failures);
        }
        failures += usize::from(!is_killed);
    }
    anyhow::bail!("tripod {args} never completed")
}

#[test]
fn killed_commands_resume_and_report_compacted_writes() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "quorum" }))?;
    sites.kill(&WEST)?;
    sites.ctl("p1", "put lost first")?;
    sites.ctl("p1", "put lost second")?;
    let last: Value = serde_json::from_str(&sites.ctl("p1", "put other value -w json")?)?;
    sites.run(
        &sites.ctl_args("p1", &format!("compact {} --physical", last["header"]["revision"])),
    )?;
    sites.kill(&EAST)?;
    sites.start(&WEST)?;
    sites.wait_leaderless(&WEST)?;
    ensure!(run_with_kills(&sites, PROMOTE)? == 0, "a resumed promotion failed");
    sites.start(&EAST)?;
    sites.wait_phase(&EAST, Phase::Fenced)?;
    run_with_kills(&sites, "center failback")?;
    sites.wait_healthy()?;
    let (writes, summary) = sites.divergence(sites.report("p1")?.epoch)?;
    ensure!(keys(&writes).starts_with(&["lost", "lost", "other"]), "{writes:?}");
    ensure!(!summary["incomplete"].to_string().contains("compacted"), "{summary}");
    Ok(())
}

/// `etcdctl lock` would take the lock, while its holder may be renewing at a promoted site.
#[test]
fn lock_does_not_expire_while_the_remote_site_is_unreachable() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    let grant = |ttl_s: u64| -> Result<String> {
        let granted = sites.ctl("p1", &format!("lease grant {ttl_s}"))?;
        Ok(granted.split(' ').nth(1).context("no lease ID")?.to_owned())
    };
    let (lock, waiter) = (grant(15)?, grant(18)?);
    let lock_key = format!("mutex/{}", lock.trim_start_matches('0'));
    sites.ctl("p1", &format!("put {lock_key} held --lease {lock}"))?;
    let waiter_key = format!("mutex/{}", waiter.trim_start_matches('0'));
    sites.ctl("p1", &format!("put {waiter_key} waiting --lease {waiter}"))?;
    sites.kill(&WEST)?;
    let wait_gone = |sites: &Sites, key: &str| {
        eventually_blocking("the lease expires", TIMEOUT, || {
            ensure!(sites.get("p1", key)?.is_empty(), "{key} is still there");
            Ok(())
        })
    };
    wait_gone(&sites, &waiter_key)?;
    ensure!(sites.get("p1", &lock_key)? == "held");
    sites.start(&WEST)?;
    wait_gone(&sites, &lock_key)
}

/// A leader without a quorum sends heartbeats until it is fenced. They must not count afterwards.
#[test]
fn fenced_leader_does_not_block_the_fencing_of_its_followers() -> Result<()> {
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    let leader_id = sites.report("r1")?.member_id;
    eventually_blocking("r1 leads", TIMEOUT, || {
        let leader = wait_for_production_leader(&sites)?;
        sites.run(&sites.ctl_args(leader, &format!("move-leader {leader_id:x}")))?;
        ensure!(sites.report("r1")?.is_leader());
        Ok(())
    })?;
    sites.kill(&EAST)?;
    sites.wait_leaderless(&WEST)?;
    let fence = Action::Fence { epoch: 1, ignore_leader: false };
    ensure!(sites.act("r1", &fence)? == 200);
    sites.wait_polled(&["r2"], "r1")?;
    ensure!(sites.act("r2", &fence)? == 200, "r2 still has a leader");
    sites.wait(&WEST[..2], "frozen logs", |report| report.log.is_some())?;
    sites.run(PROMOTE).map(drop)
}

#[test]
fn promote_succeeds_if_the_interrupted_promotion_completes_first() -> Result<()> {
    use std::io::BufRead as _;
    let mut sites = Sites::up(&json!({ "durability": "site" }))?;
    sites.kill(&EAST)?;
    sites.wait_leaderless(&WEST)?;
    let seed = sites.report("r1")?.member_id;
    let voters = vec![Voter { id: seed, ..Voter::default() }];
    let decision = Decision { epoch: 1, seed, term: 1, voters, ..Decision::default() };
    for action in [Action::Fence { epoch: 1, ignore_leader: true }, Action::Decide(decision)] {
        ensure!(sites.act("r1", &action)? == 200, "{action:?}");
    }
    sites.wait(&["r1"], "a frozen log", |report| report.log.is_some())?;
    // The prompt holds the command between its survey and its first action.
    let mut command = sites.command("center promote remote");
    let mut promote = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let stdout = std::io::BufReader::new(promote.stdout.take().context("piped")?);
    let mut lines = stdout.lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.starts_with("Promoting site")), "no preview");
    sites.run(PROMOTE)?;
    promote.stdin.take().context("piped")?.write_all(b"west\n")?;
    let output: Vec<String> = lines.collect();
    ensure!(
        promote.wait()?.success() && output.concat().contains("already promoted"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn failback_repairs_a_promotion_that_was_abandoned_after_fencing() -> Result<()> {
    let mut sites = Sites::up(&json!({}))?;
    // r1 has no leader for a moment while leadership moves to the preferred center.
    let leader_id = sites.report(wait_for_production_leader(&sites)?)?.member_id;
    sites.wait(&WEST, "the preferred leader", |report| report.leader() == Some(leader_id))?;
    let fence = |ignore_leader| sites.act("r1", &Action::Fence { epoch: 1, ignore_leader });
    ensure!(fence(false)? == 409);
    ensure!(fence(true)? == 200);
    sites.kill(&["r1"])?;
    // The fence outlives the process, and the setting that enables fencing.
    let config = fs::read_to_string(sites.path("r1/tripod.yaml"))?;
    let is_kept = |line: &&str| !line.starts_with("center-members") && !line.contains('@');
    let without: Vec<&str> = config.lines().filter(is_kept).collect();
    fs::write(sites.path("r1/unsupervised.yaml"), without.join("\n"))?;
    let mut serve = sites.command("serve --config-file unsupervised.yaml");
    let output = serve.current_dir(sites.path("r1")).output()?;
    ensure!(String::from_utf8(output.stderr)?.contains("fenced by the promotion to epoch 1"));
    sites.start(&["r1"])?;
    sites.wait_phase(&["r1"], Phase::Fenced)?;

    sites.ctl("p1", "put still serving")?;
    sites.refuse(PROMOTE, "still has a leader")?;
    sites.run("center failback")?;
    sites.wait_healthy()
}

#[tokio::test]
async fn actions_need_the_operator_certificate_of_the_right_cluster() -> Result<()> {
    let mut sites = Sites::render(&json!({ "tls": true }))?;
    sites.start(&["r1"])?;
    let client = |dir: &str| sites.client_as(dir, "r1");
    let report = async || Ok(client("browser")?.report(TIMEOUT).await?);
    tripod_test_support::wait::eventually("a report", TIMEOUT, report).await?;
    let fence = Action::Fence { epoch: 1, ignore_leader: false };
    for dir in ["browser", "application", "p1"] {
        let result = client(dir)?.act(&fence, TIMEOUT).await;
        ensure!(matches!(result, Err(RequestError::Rejected { status: 403, .. })), "{result:?}");
    }
    let manifest = fs::read_to_string(sites.path("manifest.yaml"))?;
    fs::write(sites.path("manifest.yaml"), manifest.replace("city", "other"))?;
    sites.refuse(PROMOTE, "is member r1 of cluster city")?;
    ensure!(!report().await?.is_fenced());
    client("client")?.act(&fence, TIMEOUT).await?;
    ensure!(report().await?.is_fenced());
    Ok(())
}
