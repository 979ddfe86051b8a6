//! `tripod center drill`: takes a center away, measures what clients of the others see, and compares it with the plan.

use std::{
    cell::RefCell,
    path::PathBuf,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tripod::{
    bench::output,
    centers::planning::{
        deploy,
        manifest::Manifest,
        plan::{Fault, Outcome, Place, Plan},
    },
};

use super::{
    control::{self, How, Request},
    render, status,
};
use crate::ctl::Remote;

/// Writing before the fault, to have something to compare with.
const LEAD_IN: Duration = Duration::from_secs(1);
/// Time after a failed write before the next attempt.
const RETRY: Duration = Duration::from_millis(10);
/// Longest time for the leader to come home after its center is back.
const HOME_LIMIT: Duration = Duration::from_secs(90);
/// How often it is looked for.
const LOOK: Duration = Duration::from_millis(250);
/// Keys that the drill writes.
const KEYS: &str = "tripod/drill/";
/// Reports of drills, by their time.
const REPORTS: &str = "tripod/drills/";

/// Arguments of `center drill`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DrillArgs {
    /// The center to lose, or whose leader moves
    center: String,
    /// How it is lost
    #[arg(long, value_enum, default_value = "cut")]
    how: How,
    /// For how long, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(5..=3_600))]
    seconds: u64,
    /// What 'up' wrote
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

/// What a drill found. Times in milliseconds.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    center: String,
    how: How,
    seconds: u64,
    /// Longest time in which a client of another center had no write acknowledged.
    pause_ms: f64,
    planned_pause_ms: (f64, f64),
    /// Writes acknowledged while it lasted.
    written: u64,
    /// Of these, gone afterwards.
    lost: u64,
    /// Who led meanwhile, with its center.
    leader: Option<(String, String)>,
    planned_leader: String,
    /// From the center's return until the leader was where it belongs.
    home_ms: Option<f64>,
}

/// One client, which overwrites a key of its own with growing numbers.
struct Writer {
    remote: Remote,
    key: String,
    /// The last number that was acknowledged.
    acknowledged: u64,
    /// When that was.
    last: Instant,
    longest: Duration,
}

impl Writer {
    async fn run(&mut self, until: Instant) {
        let mut number = self.acknowledged;
        // The first one connects, and shows nothing.
        let _ = self.remote.put(&self.key, "0").await;
        self.last = Instant::now();
        while Instant::now() < until {
            number += 1;
            if self.remote.put(&self.key, &number.to_string()).await.is_ok() {
                self.acknowledged = number;
                self.longest = self.longest.max(self.last.elapsed());
                self.last = Instant::now();
            } else {
                sleep(RETRY).await;
            }
        }
        self.longest = self.longest.max(self.last.elapsed());
    }
}

/// Runs the drill.
pub(super) async fn run(args: &DrillArgs) -> anyhow::Result<()> {
    let manifest = render::manifest_of(&args.dir)?;
    let serving = status::serving(&manifest, &args.dir).await?;
    let outcome = allowed(&manifest, args, &serving)?;
    let usual = Plan::after(&manifest, &[]).leader.context("the manifest has voters")?;
    let home = usual.center.as_str();
    if args.how == How::Move && args.center != home {
        bail!("center {} does not lead: {home} does, so move the leader from there", args.center);
    }
    // Else nothing would be measured, and the plan speaks of a leader that is in its place.
    if home_after(&manifest, args, home).await?.is_none() {
        bail!("the leader is not in the center that should lead: see 'tripod center status'");
    }
    let planned = outcome.leader.as_ref().context("checked")?;
    let others = manifest.members().filter(|(center, member)| {
        center.name != args.center && !member.learner && serving.contains(&member.name)
    });
    let remote = Remote::new(&render::client_variables(&args.dir)?)?;
    let began = Instant::now();
    let away = Duration::from_secs(args.seconds);
    let end = began + LEAD_IN + away + LEAD_IN;
    let mut writers = Vec::new();
    for (_, member) in others {
        writers.push(Writer {
            remote: remote.at(&deploy::client_url(&manifest, member))?,
            key: format!("{KEYS}{}", member.name),
            acknowledged: 0,
            last: began,
            longest: Duration::ZERO,
        });
    }
    let leader = Rc::new(RefCell::new(None));
    let fault = async {
        sleep(LEAD_IN).await;
        if args.how == How::Move {
            status::move_leader(&manifest, &args.dir, &planned.center).await?;
            *leader.borrow_mut() = status::leader(&manifest, &args.dir).await?;
            return Ok(());
        }
        let request = Request { center: args.center.clone(), how: args.how, seconds: args.seconds };
        control::ask(&args.dir, &request).await?;
        if !args.json {
            output::line(&format!(
                "center {} is away for {} s; it comes back by itself",
                args.center, args.seconds
            ));
        }
        // Late enough for a successor, and before the center is back.
        let late = Instant::now() + away * 4 / 5;
        while Instant::now() < late {
            control::check(&args.dir).await?;
            sleep(LOOK).await;
        }
        *leader.borrow_mut() = status::leader(&manifest, &args.dir).await?;
        anyhow::Ok(())
    };
    let writing = async {
        join_all(writers.iter_mut().map(|writer| writer.run(end))).await;
        Ok(())
    };
    tokio::try_join!(fault, writing)?;
    let home = home_after(&manifest, args, home).await?;
    let mut lost = 0;
    for writer in &writers {
        let found = remote.get(&writer.key).await?.and_then(|text| text.parse::<u64>().ok());
        lost += writer.acknowledged.saturating_sub(found.unwrap_or(0));
    }
    let pause = writers.iter().map(|writer| writer.longest).max().unwrap_or_default();
    let report = Report {
        center: args.center.clone(),
        how: args.how,
        seconds: args.seconds,
        pause_ms: pause.as_secs_f64() * 1e3,
        planned_pause_ms: if args.how == How::Move {
            Plan::hand_over_ms(&manifest)
        } else {
            outcome.pause_ms.unwrap_or_default()
        },
        written: writers.iter().map(|writer| writer.acknowledged).sum(),
        lost,
        leader: leader.take(),
        planned_leader: planned.center.clone(),
        home_ms: home.map(|home| home.as_secs_f64() * 1e3),
    };
    let text = serde_json::to_string(&report)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    remote.put(&format!("{REPORTS}{now}"), &text).await?;
    output::line(&if args.json { text } else { report.table() });
    ensure!(
        lost == 0,
        "{lost} acknowledged writes are gone: please report this with the members' logs"
    );
    Ok(())
}

/// What the plan says of it; refused where it would stop all writes.
fn allowed(manifest: &Manifest, args: &DrillArgs, serving: &[String]) -> anyhow::Result<Outcome> {
    let names: Vec<&str> = manifest.centers().map(|center| center.name.as_str()).collect();
    if !names.contains(&args.center.as_str()) {
        bail!("there is no center {}, only {}", args.center, names.join(", "));
    }
    let missing = manifest.members().filter(|(_, member)| !serving.contains(&member.name));
    let missing: Vec<String> = missing.map(|(_, member)| member.name.clone()).collect();
    let mut faults: Vec<Fault> =
        missing.iter().map(|name| Fault::Lost(Place::Member(name.clone()))).collect();
    faults.push(Fault::Lost(Place::Center(args.center.clone())));
    let outcome = Plan::after(manifest, &faults);
    if outcome.leader.is_none() {
        let why = if missing.is_empty() {
            "the others have no majority: give them more voters in the manifest".to_owned()
        } else {
            format!("{} do not serve already: bring them back first", missing.join(", "))
        };
        bail!("without center {} nobody could write, so it stays. {why}", args.center);
    }
    let confirms = manifest.confirms_without(|center, member| {
        center.name == args.center || !serving.contains(&member.name)
    });
    if manifest.stops_unconfirmed() && !confirms && args.how != How::Move {
        bail!(
            "without center {} nobody could confirm writes, which all wait for the other site ('durability: site'), so it \
             stays. With 'when-site-lost: fall-back' they would go on",
            args.center
        );
    }
    Ok(outcome)
}

/// Waits until the leader is in the center that should lead, and tells how long that took.
async fn home_after(
    manifest: &Manifest,
    args: &DrillArgs,
    home: &str,
) -> anyhow::Result<Option<Duration>> {
    let back = Instant::now();
    while back.elapsed() < HOME_LIMIT {
        let leader = status::leader(manifest, &args.dir).await?;
        if leader.is_some_and(|(_, center)| center == home) {
            return Ok(Some(back.elapsed() + LEAD_IN));
        }
        sleep(LOOK).await;
    }
    Ok(None)
}

impl Report {
    fn table(&self) -> String {
        let seconds = |ms: f64| format!("{:.2} s", ms / 1e3);
        let (least, most) = self.planned_pause_ms;
        let planned = if most == 0.0 {
            "no time".to_owned()
        } else {
            format!("{} to {}", seconds(least), seconds(most))
        };
        let leader = self.leader.as_ref().map_or("nobody".to_owned(), |(_, center)| center.clone());
        let home = self.home_ms.map_or("not yet".to_owned(), |ms| format!("after {}", seconds(ms)));
        let row = |name: &str, planned: String, measured: String| {
            vec![name.to_owned(), planned, measured]
        };
        output::table(
            &["", "plan", "measured"],
            &[
                row("no writes for", planned, seconds(self.pause_ms)),
                row(
                    "acknowledged writes lost",
                    "none".into(),
                    format!("{} of {}", self.lost, self.written),
                ),
                row("leader meanwhile in", self.planned_leader.clone(), leader),
                row("leader home again", "by itself".into(), home),
            ],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_that_would_stop_all_writes_is_refused() {
        const CITY: &str = include_str!("../../../../examples/three-center/city.yaml");
        let try_it = |more: &str, center: &str, how, missing: &[&str]| {
            let manifest = Manifest::parse(&(CITY.to_owned() + more)).unwrap();
            let serving = manifest.members().map(|(_, member)| member.name.clone());
            let serving: Vec<_> =
                serving.filter(|name| !missing.contains(&name.as_str())).collect();
            let center = center.to_owned();
            let args = DrillArgs { center, how, seconds: 30, dir: PathBuf::new(), json: false };
            allowed(&manifest, &args, &serving).map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(try_it("", "remote", How::Cut, &[]), Ok(()));
        let refused = try_it("", "production", How::Cut, &["d1"]).unwrap_err();
        assert!(refused.contains("d1 do not serve already"), "{refused}");
        let site = "\ndurability: site\n";
        let refused = try_it(site, "remote", How::Kill, &[]).unwrap_err();
        assert!(refused.contains("nobody could confirm writes"), "{refused}");
        assert_eq!(try_it(site, "production", How::Kill, &[]), Ok(()));
        assert!(try_it(site, "production", How::Kill, &["r2", "r3"]).is_err());
        assert_eq!(
            try_it(&(site.to_owned() + "when-site-lost: fall-back\n"), "remote", How::Cut, &[]),
            Ok(())
        );
    }
}
