//! `tripod center drill`: fails a center, measures the RTO and RPO seen by clients of the other
//! centers, and compares them with the plan.

mod application;

use std::{
    cell::RefCell,
    path::PathBuf,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use futures::future::{OptionFuture, join_all};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tripod::centers::deploy::{
    manifest::Manifest,
    plan::{FailureDomain, Fault, Outcome, Plan},
    rendered,
};

use self::application::{Application, ApplicationReport};
use super::{
    control::{self, FaultKind, Request},
    members,
};
use crate::{
    center::{DEFAULT_DIR, render},
    output,
    remote::RemoteClient,
};

/// How long clients write before the fault to establish a baseline, and again after it.
const WARMUP: Duration = Duration::from_secs(1);
/// Delay before retrying a failed write.
const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// How long to wait for leadership to return to the preferred center.
const FAILBACK_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a member may be without a leader before the drill counts it as down.
const ELECTION_GRACE: Duration = Duration::from_secs(5);
/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Prefix of the keys written during a drill.
const KEY_PREFIX: &str = "tripod/drill/";
/// Prefix of stored drill reports, which are keyed by Unix time.
const REPORT_PREFIX: &str = "tripod/drills/";

/// Arguments of `center drill`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DrillArgs {
    /// Center to fail, or to transfer leadership out of
    center: String,
    /// Fault to inject
    #[arg(long, value_enum, default_value = "partition")]
    fault: FaultKind,
    /// Duration of the fault (5 to 3600)
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(5..=3_600))]
    seconds: u64,
    /// Service to call from the other centers; may be repeated [default: all with ready endpoints]
    #[arg(long = "service", value_name = "NAMESPACE/NAME")]
    services: Vec<String>,
    /// Directory created by 'up' or 'render'
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

/// The results of a drill. Times are in milliseconds.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    center: String,
    fault: FaultKind,
    seconds: u64,
    /// Measured RTO: the longest gap between acknowledged writes for a client of another center.
    rto_ms: f64,
    planned_rto_ms: (f64, f64),
    /// Number of writes acknowledged during the drill.
    written: u64,
    /// Measured RPO: the number of acknowledged writes missing afterward.
    lost: u64,
    /// The leader during the fault, and its center.
    leader: Option<(String, String)>,
    planned_leader: String,
    /// Time from the center's recovery until leadership returned to the preferred center.
    failback_ms: Option<f64>,
    /// Absent unless `up` runs nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    application: Option<ApplicationReport>,
}

/// A client that repeatedly writes an increasing counter to its own key.
struct Writer {
    client: RemoteClient,
    key: String,
    /// The last acknowledged counter value.
    acknowledged: u64,
    /// Time of the last acknowledgment.
    last_ack: Instant,
    longest_gap: Duration,
}

impl Writer {
    async fn run(&mut self, deadline: Instant) {
        let mut counter = self.acknowledged;
        // The first write establishes the connection and is not measured.
        let _ = self.client.put(&self.key, "0").await;
        self.last_ack = Instant::now();
        while Instant::now() < deadline {
            counter += 1;
            if self.client.put(&self.key, &counter.to_string()).await.is_ok() {
                self.acknowledged = counter;
                self.longest_gap = self.longest_gap.max(self.last_ack.elapsed());
                self.last_ack = Instant::now();
            } else {
                sleep(RETRY_BACKOFF).await;
            }
        }
        self.longest_gap = self.longest_gap.max(self.last_ack.elapsed());
    }
}

/// Runs the drill.
pub(in crate::center) async fn run(args: &DrillArgs) -> anyhow::Result<()> {
    let written = render::load_manifest(&args.dir)?;
    let primary = tripod::deployment::Coordinator::open(&args.dir)?.status().await.primary_site;
    let reversed = written.reversed().filter(|it| Some(it.primary_site()) == primary.as_deref());
    let manifest = reversed.unwrap_or(written);
    let serving = wait_for_members(&manifest, args).await?;
    let outcome = check_drill(&manifest, args, &serving)?;
    let preferred_leader =
        Plan::simulate(&manifest, &[]).leader.context("the manifest has voters")?;
    let preferred_center = preferred_leader.center.as_str();
    if args.fault == FaultKind::MoveLeader && args.center != preferred_center {
        bail!(
            "center {} is not the preferred leader center; transfer leadership from \
         {preferred_center} instead",
            args.center
        );
    }
    // The plan assumes that the leader starts in the preferred center; otherwise the measurement is
    // meaningless.
    if wait_for_preferred_leader(&manifest, args, preferred_center).await?.is_none() {
        bail!("the leader is not in the preferred center; see 'tripod center status'");
    }
    let planned = outcome.leader.as_ref().context("the plan predicts no leader")?;
    let survivors = manifest.members().filter(|(center, member)| {
        center.name != args.center && !member.learner && serving.contains(&member.name)
    });
    let survivors: Vec<_> = survivors.collect();
    let mut application =
        Application::prepare(&manifest, &args.dir, &survivors, &args.services).await?;
    let client = RemoteClient::new(&render::read_client_env(&args.dir)?)?;
    let started = Instant::now();
    let fault_duration = Duration::from_secs(args.seconds);
    let end = started + WARMUP + fault_duration + WARMUP;
    let mut writers = Vec::new();
    for (_, member) in survivors {
        writers.push(Writer {
            client: client.for_endpoint(&rendered::client_url(&manifest, member))?,
            key: format!("{KEY_PREFIX}{}", member.name),
            acknowledged: 0,
            last_ack: started,
            longest_gap: Duration::ZERO,
        });
    }
    let leader = Rc::new(RefCell::new(None));
    let fault = async {
        sleep(WARMUP).await;
        if args.fault == FaultKind::MoveLeader {
            members::move_leader(&manifest, &args.dir, &planned.center).await?;
            *leader.borrow_mut() = members::find_leader(&manifest, &args.dir).await?;
            return Ok(());
        }
        let request = Request::Drill {
            center: args.center.clone(),
            fault: args.fault,
            seconds: args.seconds,
        };
        control::send(&args.dir, &request).await?;
        if !args.json {
            output::print_line(&format!(
                "center {} is unavailable for {} s and will be restored automatically",
                args.center, args.seconds
            ));
        }
        // Sample the leader after the election but before the center is restored.
        let sample_at = Instant::now() + fault_duration * 4 / 5;
        while Instant::now() < sample_at {
            control::check_running(&args.dir).await?;
            sleep(POLL_INTERVAL).await;
        }
        *leader.borrow_mut() = members::find_leader(&manifest, &args.dir).await?;
        anyhow::Ok(())
    };
    let workload = async {
        join_all(writers.iter_mut().map(|writer| writer.run(end))).await;
        Ok(())
    };
    let application_workload = async {
        match &mut application {
            Some(application) => application.run(end.into_std()).await,
            None => Ok(()),
        }
    };
    tokio::try_join!(fault, workload, application_workload)?;
    let failback = wait_for_preferred_leader(&manifest, args, preferred_center).await?;
    let mut lost = 0;
    for writer in &writers {
        let stored = client.get(&writer.key).await?.and_then(|text| text.parse::<u64>().ok());
        lost += writer.acknowledged.saturating_sub(stored.unwrap_or(0));
    }
    let rto = writers.iter().map(|writer| writer.longest_gap).max().unwrap_or_default();
    let planned_application_rto_ms =
        if args.fault == FaultKind::MoveLeader { (0.0, 0.0) } else { application::PLANNED_RTO_MS };
    let fault_start = (started + WARMUP).into_std();
    let application = application.as_ref().map(|application| {
        application.report(fault_start, fault_duration, planned_application_rto_ms)
    });
    let report = Report {
        application: OptionFuture::from(application).await.transpose()?,
        center: args.center.clone(),
        fault: args.fault,
        seconds: args.seconds,
        rto_ms: rto.as_secs_f64() * 1e3,
        planned_rto_ms: if args.fault == FaultKind::MoveLeader {
            Plan::leader_transfer_ms(&manifest)
        } else {
            outcome.rto_ms.unwrap_or_default()
        },
        written: writers.iter().map(|writer| writer.acknowledged).sum(),
        lost,
        leader: leader.take(),
        planned_leader: planned.center.clone(),
        failback_ms: failback.map(|failback| failback.as_secs_f64() * 1e3),
    };
    let text = serde_json::to_string(&report)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    client.put(&format!("{REPORT_PREFIX}{now}"), &text).await?;
    output::print_line(&if args.json { text } else { report.table() });
    let lost = lost + report.application.as_ref().map_or(0, |application| application.lost);
    ensure!(
        lost == 0,
        "{lost} acknowledged writes were lost; please report this bug and include the \
         member logs"
    );
    Ok(())
}

/// Returns the members that have a leader. Healthy members briefly have none during a leadership
/// transfer, so this waits up to [`ELECTION_GRACE`] for all of them.
async fn wait_for_members(manifest: &Manifest, args: &DrillArgs) -> anyhow::Result<Vec<String>> {
    let started = Instant::now();
    loop {
        let serving = members::serving_members(manifest, &args.dir).await?;
        if serving.len() == manifest.members().count() || started.elapsed() >= ELECTION_GRACE {
            return Ok(serving);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the planned outcome of the drill, or an error if it would stop all writes.
fn check_drill(
    manifest: &Manifest,
    args: &DrillArgs,
    serving: &[String],
) -> anyhow::Result<Outcome> {
    let names: Vec<&str> = manifest.centers().map(|center| center.name.as_str()).collect();
    if !names.contains(&args.center.as_str()) {
        bail!("unknown center {}; expected one of: {}", args.center, names.join(", "));
    }
    let missing = manifest.members().filter(|(_, member)| !serving.contains(&member.name));
    let missing: Vec<String> = missing.map(|(_, member)| member.name.clone()).collect();
    let mut faults: Vec<Fault> =
        missing.iter().map(|name| Fault::Lost(FailureDomain::Member(name.clone()))).collect();
    faults.push(Fault::Lost(FailureDomain::Center(args.center.clone())));
    let outcome = Plan::simulate(manifest, &faults);
    if outcome.leader.is_none() {
        let reason = if missing.is_empty() {
            "the other centers have no quorum; add voters to them in the manifest".to_owned()
        } else {
            format!("members already down: {}; restore them first", missing.join(", "))
        };
        bail!(
            "drill rejected because losing center {} would stop all writes: {reason}",
            args.center
        );
    }
    let can_confirm = manifest.has_remote_quorum_without(|center, member| {
        center.name == args.center || !serving.contains(&member.name)
    });
    if manifest.requires_remote_quorum() && !can_confirm && args.fault != FaultKind::MoveLeader {
        bail!(
            "drill rejected: without center {}, no other site could confirm writes as \
             required by 'durability: site'; set 'when-site-lost: fall-back' to let writes \
             continue",
            args.center
        );
    }
    Ok(outcome)
}

/// Waits until the leader is in the preferred center. Returns the elapsed time, or `None` on
/// timeout.
async fn wait_for_preferred_leader(
    manifest: &Manifest,
    args: &DrillArgs,
    preferred_center: &str,
) -> anyhow::Result<Option<Duration>> {
    let started = Instant::now();
    while started.elapsed() < FAILBACK_TIMEOUT {
        let leader = members::find_leader(manifest, &args.dir).await?;
        if leader.is_some_and(|(_, center)| center == preferred_center) {
            return Ok(Some(started.elapsed() + WARMUP));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

impl Report {
    fn table(&self) -> String {
        let seconds = |ms: f64| format!("{:.2} s", ms / 1e3);
        let range = |(min, max): (f64, f64)| {
            if max == 0.0 {
                "0 s".to_owned()
            } else {
                format!("{} to {}", seconds(min), seconds(max))
            }
        };
        let leader = self.leader.as_ref().map_or("none".to_owned(), |(_, center)| center.clone());
        let failback =
            self.failback_ms.map_or("timed out".to_owned(), |ms| format!("after {}", seconds(ms)));
        let row = |name: &str, planned: String, measured: String| {
            vec![name.to_owned(), planned, measured]
        };
        let lost_of = |lost: u64, written: u64| format!("{lost} of {written}");
        let mut rows = vec![
            row("store RTO (write downtime)", range(self.planned_rto_ms), seconds(self.rto_ms)),
            row(
                "store RPO (acknowledged writes lost)",
                "0".into(),
                lost_of(self.lost, self.written),
            ),
        ];
        if let Some(application) = &self.application {
            for service in &application.services {
                let rto = service
                    .rto_ms
                    .map_or("longer than the fault; raise --seconds".to_owned(), seconds);
                let measured =
                    format!("{rto} ({} of {} calls failed)", service.failed, service.calls);
                let name = format!("application RTO ({})", service.name);
                rows.push(row(&name, range(application.planned_rto_ms), measured));
            }
            let measured = lost_of(application.lost, application.written);
            rows.push(row("application RPO (object updates lost)", "0".into(), measured));
        }
        rows.push(row("leader center during fault", self.planned_leader.clone(), leader));
        rows.push(row("leader returns to preferred center", "automatic".into(), failback));
        output::table(&["", "planned", "measured"], &rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_drill_that_would_stop_writes() {
        const CITY: &str = include_str!("../../../../../examples/three-center/city.yaml");
        let check = |extra_yaml: &str, center: &str, fault, missing: &[&str]| {
            let manifest = Manifest::parse(&(CITY.to_owned() + extra_yaml)).unwrap();
            let serving = manifest.members().map(|(_, member)| member.name.clone());
            let serving: Vec<_> =
                serving.filter(|name| !missing.contains(&name.as_str())).collect();
            let center = center.to_owned();
            let args = DrillArgs {
                center,
                fault,
                seconds: 30,
                services: Vec::new(),
                dir: PathBuf::new(),
                json: false,
            };
            check_drill(&manifest, &args, &serving).map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(check("", "remote", FaultKind::Partition, &[]), Ok(()));
        let error = check("", "production", FaultKind::Partition, &["d1"]).unwrap_err();
        assert!(error.contains("members already down: d1"), "{error}");
        let site = "\ndurability: site\n";
        let error = check(site, "remote", FaultKind::Kill, &[]).unwrap_err();
        assert!(error.contains("no other site could confirm writes"), "{error}");
        assert_eq!(check(site, "production", FaultKind::Kill, &[]), Ok(()));
        assert!(check(site, "production", FaultKind::Kill, &["r2", "r3"]).is_err());
        assert_eq!(
            check(
                &(site.to_owned() + "when-site-lost: fall-back\n"),
                "remote",
                FaultKind::Partition,
                &[]
            ),
            Ok(())
        );
    }
}
