//! `tripod center drill`: fails a center or a site, measures the RTO and RPO that clients see, and
//! compares them with the plan.

mod application;
mod target;

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use futures::future::{OptionFuture, join_all};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};
use tripod::{
    centers::{
        deploy::{manifest::Manifest, plan::Plan, rendered},
        protocol::Grant,
    },
    deployment::{Coordinator, HttpMembers, Members as _},
};
use tripod_proto::etcdserverpb::PutRequest;

use self::{
    application::{Application, ApplicationReport},
    target::Target,
};
use super::{
    control::{self, FaultKind, Request},
    members,
};
use crate::{
    center::{DEFAULT_DIR, render},
    output,
    remote::{RemoteClient, client::Retry},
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
    /// Center or site to fail, or to transfer leadership out of; write site/NAME if it is ambiguous
    target: String,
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
    /// The center or site that has failed.
    center: String,
    fault: FaultKind,
    seconds: u64,
    /// Measured RTO: the longest gap between acknowledged writes for a client of another center.
    rto_ms: f64,
    planned_rto_ms: Option<(f64, f64)>,
    /// Number of writes acknowledged during the drill.
    written: u64,
    /// Measured RPO: the number of acknowledged writes missing afterward.
    lost: u64,
    /// The leader during the fault, and its center.
    leader: Option<(String, String)>,
    planned_leader: String,
    /// Time from the end of the fault until leadership returned to the preferred center.
    failback_ms: Option<f64>,
    /// Whether the remote site took over, so that the drill ran a failback.
    has_taken_over: bool,
    /// Absent unless `up` runs nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    application: Option<ApplicationReport>,
}

/// A client that keeps writing a key of its own. The key's version is its ledger: each write must find
/// at least the version that the last acknowledged one has left.
struct Writer {
    client: RemoteClient,
    key: String,
    /// Whether its member is spared by the fault.
    survives: bool,
    version: i64,
    acknowledged: u64,
    lost: u64,
    longest_gap: Duration,
}

impl Writer {
    /// Returns whether the write is acknowledged by `deadline`.
    async fn write(&mut self, deadline: Instant) -> bool {
        let put = PutRequest { key: self.key.clone().into(), prev_kv: true, ..Default::default() };
        let call = self.client.client.call(Retry::Never, &put);
        let Ok(Ok(response)) = timeout_at(deadline, call).await else {
            sleep(RETRY_BACKOFF).await;
            return false;
        };
        let found = response.prev_kv.map_or(0, |it| it.version);
        self.lost += u64::try_from(self.version - found).unwrap_or(0);
        (self.version, self.acknowledged) = (found + 1, self.acknowledged + 1);
        true
    }

    async fn run(&mut self, deadline: Instant) {
        // The first write establishes the connection and is not measured.
        self.write(deadline).await;
        let mut last_ack = Instant::now();
        while Instant::now() < deadline {
            let is_acknowledged = self.write(deadline).await;
            self.longest_gap = self.longest_gap.max(last_ack.elapsed());
            if is_acknowledged {
                last_ack = Instant::now();
            }
        }
    }
}

/// Runs the drill.
pub(in crate::center) async fn run(args: &DrillArgs) -> anyhow::Result<()> {
    let written = render::load_manifest(&args.dir)?;
    let coordinator = Coordinator::open(&args.dir)?;
    let status = coordinator.status().await;
    ensure!(
        status.promoted_site.is_none(),
        "drill rejected because the remote site is promoted; first run 'tripod center failback'"
    );
    let primary = status.primary_site.as_deref();
    let manifest = written.reversed().filter(|it| Some(it.primary_site()) == primary);
    let manifest = manifest.unwrap_or(written);
    let target = Target::find(&manifest, &args.target)?;
    let (serving, is_in_sync) = wait_for_members(&manifest, &args.dir).await?;
    let expected = target.check(&manifest, args.fault, &serving, is_in_sync)?;
    let preferred =
        Plan::simulate(&manifest, &[]).leader.context("the manifest has voters")?.center;
    let moves_leader = args.fault == FaultKind::MoveLeader;
    ensure!(
        !moves_leader || manifest.centers().any(|it| it.name == preferred && target.contains(it)),
        "{} is not the preferred leader center; transfer leadership from {preferred} instead",
        target.name
    );
    // The plan assumes that the leader starts in the preferred center; otherwise the measurement is
    // meaningless.
    if restore(&coordinator, &preferred).await?.0.is_none() {
        bail!("the leader is not in the preferred center; see 'tripod center status'");
    }
    let voters = manifest.members().filter(|(_, it)| !it.learner && serving.contains(&it.name));
    let voters: Vec<_> = voters.collect();
    let survivors = manifest
        .members()
        .filter(|(center, member)| !target.contains(center) && serving.contains(&member.name));
    let survivors: Vec<_> = survivors.collect();
    let mut application =
        Application::prepare(&manifest, &args.dir, &survivors, &args.services).await?;
    let client = RemoteClient::new(&render::read_client_env(&args.dir)?)?;
    let (fault_start, fault_duration) =
        (Instant::now() + WARMUP, Duration::from_secs(args.seconds));
    let end = fault_start + fault_duration + WARMUP;
    let mut writers = Vec::new();
    // The writes that are most at risk are those that the failing members acknowledge.
    let writing = voters.iter().filter(|(center, _)| target.contains(center));
    let has_voter = voters.iter().any(|(center, _)| !target.contains(center));
    for (center, member) in writing.chain(survivors.iter().filter(|it| !it.1.learner || !has_voter))
    {
        writers.push(Writer {
            client: client.for_endpoint(&rendered::client_url(&manifest, member))?,
            key: format!("{KEY_PREFIX}{}", member.name),
            survives: !target.contains(center),
            version: 0,
            acknowledged: 0,
            lost: 0,
            longest_gap: Duration::ZERO,
        });
    }
    let fault = async {
        sleep(WARMUP).await;
        if moves_leader {
            members::move_leader(&manifest, &args.dir, &expected.leader).await?;
        } else {
            inject(args, &target, expected.is_takeover).await?;
        }
        let is_spared = |name: &str| survivors.iter().any(|(_, member)| member.name == name);
        members::find_leader(&manifest, &args.dir, |name| moves_leader || is_spared(name)).await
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
    let (leader, (), ()) = tokio::try_join!(fault, workload, application_workload)?;
    let (failback, has_taken_over) = restore(&coordinator, &preferred).await?;
    let deadline = Instant::now() + FAILBACK_TIMEOUT;
    for writer in &mut writers {
        while !writer.write(deadline).await {
            let key = &writer.key;
            ensure!(Instant::now() < deadline, "cannot check {key}; see 'tripod center status'");
        }
    }
    let rto = writers.iter().filter(|it| it.survives).map(|it| it.longest_gap).max();
    let planned_application_rto_ms =
        if moves_leader { (0.0, 0.0) } else { application::PLANNED_RTO_MS };
    let application = application.as_ref().map(|application| {
        application.report(fault_start.into_std(), fault_duration, planned_application_rto_ms)
    });
    let report = Report {
        application: OptionFuture::from(application).await.transpose()?,
        center: target.name.clone(),
        fault: args.fault,
        seconds: args.seconds,
        rto_ms: rto.unwrap_or_default().as_secs_f64() * 1e3,
        planned_rto_ms: moves_leader
            .then(|| Plan::leader_transfer_ms(&manifest))
            .or(expected.rto_ms),
        written: writers.iter().map(|writer| writer.acknowledged).sum(),
        lost: writers.iter().map(|writer| writer.lost).sum(),
        leader,
        planned_leader: expected.leader,
        failback_ms: failback.map(|failback| (failback + WARMUP).as_secs_f64() * 1e3),
        has_taken_over,
    };
    let text = serde_json::to_string(&report)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    client.put(&format!("{REPORT_PREFIX}{now}"), &text).await?;
    output::print_line(&if args.json { text } else { report.table() });
    let lost = report.lost + report.application.as_ref().map_or(0, |application| application.lost);
    ensure!(
        lost == 0,
        "{lost} acknowledged writes were lost; please report this bug and include the \
         member logs"
    );
    Ok(())
}

/// Has `up` inject the fault. Returns after the failover, but before the machines are restored.
async fn inject(args: &DrillArgs, target: &Target, is_takeover: bool) -> anyhow::Result<()> {
    let (Target { scope, name }, DrillArgs { fault, seconds, .. }) = (target, args);
    let request =
        Request::Drill { target: format!("{scope}/{name}"), fault: *fault, seconds: *seconds };
    control::send(&args.dir, &request).await?;
    if !args.json {
        output::print_line(&format!(
            "{scope} {name} is unavailable for {seconds} s and will be restored automatically"
        ));
        if is_takeover {
            output::print_line(
                "if you interrupt the drill, run 'tripod center failback' after that",
            );
        }
    }
    let sample_at = Instant::now() + Duration::from_secs(*seconds) * 4 / 5;
    while Instant::now() < sample_at {
        control::check_running(&args.dir).await?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the members that have a leader, and whether the tiebreaker shows both sites in sync. Neither
/// holds for a moment after a start or a leadership transfer, so this waits up to [`ELECTION_GRACE`].
async fn wait_for_members(manifest: &Manifest, dir: &Path) -> anyhow::Result<(Vec<String>, bool)> {
    let (started, access) = (Instant::now(), HttpMembers::rendered(manifest, dir)?);
    let members = rendered::center_members(manifest);
    loop {
        let reports = join_all(members.iter().map(|it| access.report(it, members::STATUS_TIMEOUT)));
        let reports = reports.await.into_iter().flatten().filter(|it| it.leader().is_some());
        let (serving, tiebreakers): (Vec<_>, Vec<_>) =
            reports.map(|it| (it.name, it.tiebreaker)).unzip();
        let mut tiebreakers = tiebreakers.into_iter().flatten();
        let is_in_sync = tiebreakers.all(|it| it.grant == Some(Grant::InSync));
        if serving.len() == members.len() && is_in_sync || started.elapsed() >= ELECTION_GRACE {
            return Ok((serving, is_in_sync));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the leader is in the `preferred` center, and fails back if the remote site has taken
/// over. Returns the elapsed time, or `None` on timeout, and whether it has failed back.
async fn restore(
    coordinator: &Coordinator,
    preferred: &str,
) -> anyhow::Result<(Option<Duration>, bool)> {
    let (started, mut has_failed_back) = (Instant::now(), false);
    let advice =
        "the machines are restored, but the drill cannot fail back; run 'tripod center failback'";
    let mut deadline = started + FAILBACK_TIMEOUT;
    while Instant::now() < deadline {
        let status = coordinator.status().await;
        let mut members = coordinator.manifest().members();
        let leader = members.find(|(_, member)| status.leader.as_ref() == Some(&member.name));
        if status.promoted_site.is_some() && !has_failed_back {
            let plan = coordinator.plan_failback(&[]).await.context(advice)?;
            Box::pin(plan.run()).await.context(advice)?;
            (has_failed_back, deadline) = (true, Instant::now() + FAILBACK_TIMEOUT);
        } else if leader.is_some_and(|(center, _)| center.name == preferred) {
            return Ok((Some(started.elapsed()), has_failed_back));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok((None, has_failed_back))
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
            row(
                "store RTO (write downtime)",
                self.planned_rto_ms.map_or("unknown".to_owned(), range),
                seconds(self.rto_ms),
            ),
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
            if application.pods_lost > 0 {
                let measured = application
                    .pods_replaced_ms
                    .map_or("longer than the fault; raise --seconds".to_owned(), seconds);
                rows.push(row(
                    &format!("lost pods are replaced ({})", application.pods_lost),
                    "automatic".into(),
                    measured,
                ));
            }
            let measured = lost_of(application.lost, application.written);
            rows.push(row("application RPO (object updates lost)", "0".into(), measured));
        }
        rows.push(row("leader center during fault", self.planned_leader.clone(), leader));
        let means = if self.has_taken_over { "by a failback" } else { "automatic" };
        rows.push(row("leader returns to preferred center", means.into(), failback));
        output::table(&["", "planned", "measured"], &rows)
    }
}
