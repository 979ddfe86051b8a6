//! Renders `/ui` and the HTML plan in Chromium, and checks the documents that their scripts build.

use std::{process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tripod_test_support::{
    binary::repository,
    cluster::{Cluster, Member, Options},
    process::run,
    wait::eventually_blocking,
};

/// Chromium takes several seconds to start on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const CHROMIUM_FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run \
    --disable-background-networking --disable-component-update --disable-sync \
    --disable-dev-shm-usage --no-proxy-server --virtual-time-budget=900 --dump-dom";

/// Returns the markup of the page at `url` once it has loaded its data, without styles or scripts.
fn render(url: &str) -> Result<String> {
    let profile = tempfile::tempdir()?;
    let mut chromium = Command::new("timeout");
    chromium.args(["--kill-after=5", "90", "chromium"]).args(CHROMIUM_FLAGS.split_whitespace());
    chromium.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    chromium.arg(format!("--user-data-dir={}", profile.path().display()));
    // Chromium refuses to start its sandbox as root.
    chromium.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    let page = run(chromium.arg(url)).context("is Chromium installed? Run scripts/setup.sh")?;
    let body = page.split_once("<body").context("the page has no body")?.1;
    let (before, scripts) = body.split_once("<script").context("the page has no script")?;
    Ok(format!("{before}{}", scripts.rsplit_once("</script>").map_or("", |(_, after)| after)))
}

/// Waits until the member's page contains all of `expected`, and returns it.
fn wait_for_page(member: &Member, expected: &[&str]) -> Result<String> {
    eventually_blocking("the page", TIMEOUT, || {
        let page = render(&format!("{}/ui", member.client_url()))?;
        for text in expected {
            ensure!(page.contains(text), "{text} is missing from {page}");
        }
        Ok(page)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_plain_cluster_with_and_without_leader() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    cluster.members[0].client().put("key", "value").await?;
    let healthy = [
        ">healthy<",
        r#"data-state="leader""#,
        r#"data-state="follower""#,
        "Write rate",
        "Commit latency",
        "Replication lag",
        r#"class="curve" d="M"#,
    ];
    wait_for_page(&cluster.members[0], &healthy)?;

    cluster.members[1].kill()?;
    cluster.members[2].kill()?;
    let leaderless = [
        ">unavailable<",
        r#"data-member="m0" data-state="leaderless""#,
        r#"data-member="m1" data-state="unreachable""#,
        "<code>systemctl status tripod</code>",
        r#"class="gap" d="M"#,
        r#"class="curve" d="M"#,
    ];
    wait_for_page(&cluster.members[0], &leaderless)?;
    cluster.close()
}

/// Starts one member per center, with the recovery API.
async fn start_centers() -> Result<Cluster> {
    let options = Options::candidate(3)?.flag("--leader-preference=production,recovery,remote");
    let mut cluster = Cluster::prepare(options.flag("--sim-nodes=1"))?;
    cluster.members.iter_mut().try_for_each(|member| member.serve_kubernetes("127.0.0.1:0"))?;
    let locations = [("east", "production"), ("east", "recovery"), ("west", "remote")];
    let entries = cluster.members.iter().zip(locations).map(|(member, (site, center))| {
        format!("{}={site}/{center}@{}", member.name, member.client_url())
    });
    let entries = entries.collect::<Vec<_>>().join(",");
    for (member, (site, center)) in cluster.members.iter_mut().zip(locations) {
        member.add_flag(format!("--site={site}"));
        member.add_flag(format!("--center={center}"));
        member.add_flag(format!("--center-members={entries}"));
    }
    cluster.start_stopped().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_guides_through_loss_of_primary_site() -> Result<()> {
    let mut cluster = start_centers().await?;
    let drill = json!({
        "center": "<img src=x>", "fault": "kill", "seconds": 30, "rtoMs": 1_700.0,
        "plannedRtoMs": [1_000.0, 2_000.0], "written": 512, "lost": 0,
    });
    let client = cluster.members[0].client();
    client.put("tripod/drills/1700000000", drill.to_string()).await?;
    client.put("tripod/drills/1700000001", "not JSON").await?;
    let drills = ["<td>&lt;img src=x&gt;</td>", "<td>1.7 s</td>", "0 of 512", "invalid report"];
    let healthy = [">healthy<", r#"data-link="up""#, "0 pods on 1 ready node", "RPO if it is lost"];
    let versions =
        ["<dt>Cluster version</dt>", r#"class="version muted">"#, "at a time: m", ", format "];
    let page = wait_for_page(&cluster.members[2], &[healthy, drills, versions].concat())?;
    ensure!(!page.contains("<img"), "stored data became markup: {page}");

    cluster.members[0].kill()?;
    cluster.members[1].kill()?;
    let promote = "<code>tripod center promote remote</code>";
    let lost = [">unavailable<", r#"data-link="down""#, "unknown; last contact", promote];
    wait_for_page(&cluster.members[2], &[lost, drills].concat())?;

    // Members that do not serve clients still serve the page.
    cluster.members[2].kill()?;
    cluster.members[0].start()?;
    let waiting = [r#"data-state="waiting""#, "<code>tripod center start --without-remote</code>"];
    wait_for_page(&cluster.members[0], &waiting)?;
    cluster.members[0].kill()?;
    cluster.members[2].start()?;
    wait_for_page(&cluster.members[2], &[r#"data-state="starting""#, promote])?;
    let fence = json!({ "fence": { "epoch": 1, "ignoreLeader": true } });
    let response = cluster.members[2].http().post("/tripod/action", &fence)?;
    ensure!(response.status == 200, "{}", response.text());
    wait_for_page(&cluster.members[2], &[r#"data-state="fenced""#, "epoch 1 has not finished"])?;
    cluster.close()
}

#[test]
fn plan_page_shows_outcome_and_site_recovery() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("plan.html");
    // With a tiebreaker, the loss of a site needs no command.
    let example = std::fs::read_to_string(repository().join("examples/three-center/city.yaml"))?;
    let lines: Vec<_> = example.lines().filter(|line| !line.starts_with("tiebreaker:")).collect();
    let manifest = dir.path().join("city.yaml");
    std::fs::write(&manifest, lines.join("\n"))?;
    let mut plan = Command::new(env!("CARGO_BIN_EXE_tripod"));
    plan.args(["center", "plan"]).arg(manifest);
    run(plan.arg("--html").arg(&file))?;
    let page = render(&format!("file://{}", file.display()))?;
    for text in ["p1 (production)", "tripod center promote remote", "--without-remote"] {
        ensure!(page.contains(text), "{text} is missing from {page}");
    }
    Ok(())
}
