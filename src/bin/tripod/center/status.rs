//! `tripod center status`: asks every member for its report and prints the library's assessment.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures::future::join;
use tokio::time::timeout;
use tripod::{
    centers::{
        deploy::{
            coordinator::{REPORT_TIMEOUT, observe_all},
            rendered,
        },
        protocol::{Build, MemberReport, MembershipEntry, Phase, RaftReport, RequestError},
        status::{
            Assessment, Health, LinkState, MemberAssessment, MemberState, Observation,
            Observations, assess,
        },
    },
    config::CenterMember,
    deployment::{Coordinator, HttpMembers, Members as _},
};
use tripod_proto::etcdserverpb::{Member, OverviewResponse, StatusResponse};
use tripod_raft::{ReplicationLag, SiteLoss};
use tripod_storage::version::FormatVersion;

use super::{DEFAULT_DIR, expiry, render, restart};
use crate::{
    output,
    remote::{RemoteClient, environment},
};

/// Arguments of `center status`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Directory created by 'apply', 'render' or 'up' [default: tripod-centers, unless
    /// ETCDCTL_ENDPOINTS names another cluster]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Comma-separated client URLs of a cluster without a manifest; credentials are taken from the
    /// ETCDCTL_* variables [default without a directory: those of 'tripod ctl']
    #[arg(long, value_name = "URLS", conflicts_with = "dir")]
    endpoints: Option<String>,
    /// Print the status as JSON
    #[arg(long)]
    json: bool,
    /// Only check that this member is safe to restart; fails with the reason if it is not
    #[arg(long, value_name = "NAME", conflicts_with_all = ["json", "restart_next"])]
    safe_to_restart: Option<String>,
    /// Only print the member to upgrade next, or nothing if the upgrade is complete; fails with the
    /// reason if it must wait
    #[arg(long, conflicts_with = "json")]
    restart_next: bool,
}

/// Prints the cluster's status.
///
/// # Errors
/// Fails after printing it unless the cluster is healthy, so that scripts can detect that.
pub(super) async fn show(args: &StatusArgs) -> anyhow::Result<()> {
    let assessment = assess(&match (&args.endpoints, super::deployment_dir(args.dir.as_deref())) {
        (Some(endpoints), _) => Box::pin(observe_endpoints(endpoints)).await?,
        (None, Some(dir)) => Box::pin(observe(dir)).await?,
        (None, None) => {
            let endpoints = std::env::var("ETCDCTL_ENDPOINTS");
            let observed =
                Box::pin(observe_endpoints(endpoints.as_deref().unwrap_or("127.0.0.1:2379")));
            observed.await.context("cannot find a cluster; pass --dir or --endpoints")?
        }
    });
    if let Some(name) = &args.safe_to_restart {
        return restart::check(&assessment.upgrade, name);
    }
    if args.restart_next {
        if let Some(name) = restart::next(&assessment.upgrade)? {
            output::print_line(name);
        }
        return Ok(());
    }
    let text =
        if args.json { serde_json::to_string_pretty(&assessment)? } else { format(&assessment) };
    output::print_line(&text);
    let Assessment { cluster, health, .. } = assessment;
    ensure!(health == Health::Healthy, "cluster {cluster} is not healthy");
    Ok(())
}

async fn observe(dir: &Path) -> anyhow::Result<Observations> {
    let client = RemoteClient::new(&render::read_client_env(dir)?)?;
    let manifest = render::load_manifest(dir)?;
    let (members, http) =
        (rendered::center_members(&manifest), HttpMembers::rendered(&manifest, dir)?);
    let observe = async |member: &CenterMember| {
        let report = fetch_report(&http, &client, member).await;
        Observation::new(member.clone(), report.map_err(|error| format!("{error:#}")))
    };
    // Reports arrive at once, whereas unreachable members take until the timeout.
    let time = jiff::Timestamp::now();
    let observed = observe_all(&members, observe).await;
    let reports = members.iter().zip(&observed);
    let reports =
        reports.filter_map(|(member, observed)| Some((member, observed.report.as_ref()?)));
    // Only the leader knows the RPO. A deposed, stale or foreign one ranks lower.
    let leaders = reports.filter(|(_, report)| report.is_leader());
    let leader = leaders.max_by_key(|(_, report)| {
        (report.epoch, report.raft.as_ref().map(|raft| (raft.members.len(), raft.term)))
    });
    let status = match leader {
        Some((member, _)) => fetch_status(&client, member).await.ok(),
        None => None,
    };
    Ok(Observations {
        local_certificates: expiry::local_certificates(dir, &observed),
        site_losses: status.map(site_losses).unwrap_or_default(),
        dir: (dir != Path::new(DEFAULT_DIR)).then(|| output::shell_quote(dir)),
        ..Coordinator::new(&manifest, http).observations(observed, time).await
    })
}

/// Observes the members that one of `endpoints` lists.
async fn observe_endpoints(endpoints: &str) -> anyhow::Result<Observations> {
    let env = environment([("ETCDCTL_ENDPOINTS".to_owned(), endpoints.to_owned())]);
    let client = RemoteClient::new(&env)?;
    let members = client.members().await;
    let mut members = members.with_context(|| format!("cannot list the members at {endpoints}"))?;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let sites: BTreeSet<&String> = members.iter().map(|member| &member.site).collect();
    ensure!(
        sites.iter().filter(|site| !site.is_empty()).count() < 2,
        "the cluster spans several sites, and --endpoints cannot assess site durability; use --dir, \
         or open /ui on a member"
    );
    let observe = async |Member { id, name, center, site, client_ur_ls: urls, .. }: Member| {
        let report = match urls.first() {
            Some(url) => derive_report(&client, url).await,
            None => Err(anyhow::anyhow!("the member has never started")),
        };
        let error = report.as_ref().err().map(|error| format!("{error:#}"));
        let name = if name.is_empty() { format!("{id:x}") } else { name };
        Observation { name, center, site, report: report.ok(), error, ..Observation::default() }
    };
    let members = observe_all(&members, |member| observe(member.clone())).await;
    let id = members.iter().find_map(|member| Some(member.report.as_ref()?.cluster_id));
    Ok(Observations {
        cluster: or_unknown(id.map(|id| format!("{id:x}"))),
        build: Some(Build::current()),
        members,
        time: jiff::Timestamp::now(),
        ..Observations::default()
    })
}

/// Builds the report of a member without the recovery API from its gRPC responses.
async fn derive_report(client: &RemoteClient, url: &str) -> anyhow::Result<MemberReport> {
    let client = client.for_endpoint(url)?;
    let local = timeout(REPORT_TIMEOUT, join(client.status(), client.members()));
    // The overview needs a leader.
    let (local, overview) = join(local, timeout(REPORT_TIMEOUT, client.overview())).await;
    let (status, members) = local?;
    // A learner does not list the members.
    let mut report = report_from_status(status?, members.unwrap_or_default());
    if let Ok(Ok(overview)) = overview {
        add_overview(&mut report, overview);
    }
    Ok(report)
}

fn add_overview(report: &mut MemberReport, overview: OverviewResponse) {
    let version = |number: u32| FormatVersion::try_from(number).unwrap_or(FormatVersion::MAX);
    let own = overview.members.iter().find(|member| member.id == report.member_id);
    report.format_version_max = own.map_or(0, |own| version(own.format_version_max));
    if let Some(raft) = &mut report.raft {
        raft.cluster_version = version(overview.cluster_version);
    }
    report.near_limits =
        overview.near_limits.into_iter().map(|it| (it.limit, it.percent)).collect();
    let format_version = version(overview.build_format_version);
    let build = Build { version: overview.build_version, format_version };
    report.build = (format_version != 0).then_some(build);
}

async fn fetch_report(
    http: &HttpMembers,
    client: &RemoteClient,
    member: &CenterMember,
) -> anyhow::Result<MemberReport> {
    match http.report(member, REPORT_TIMEOUT).await {
        // A member that was restored by hand has no recovery API.
        Err(RequestError::Rejected { status: 404, .. }) => {
            Box::pin(derive_report(client, &member.client_url.to_string())).await
        }
        report => Ok(report?),
    }
}

async fn fetch_status(
    client: &RemoteClient,
    member: &CenterMember,
) -> anyhow::Result<StatusResponse> {
    timeout(REPORT_TIMEOUT, client.for_endpoint(&member.client_url.to_string())?.status()).await?
}

fn report_from_status(status: StatusResponse, members: Vec<Member>) -> MemberReport {
    let entry = |Member { id, name, is_learner, peer_ur_ls: peer_urls, .. }| MembershipEntry {
        id,
        name,
        is_learner,
        peer_urls,
    };
    let header = status.header.unwrap_or_default();
    let alarms = status.errors.iter().filter_map(|error| error.split_once("alarm:"));
    let raft = RaftReport {
        leader: Some(status.leader).filter(|id| *id != 0),
        term: status.raft_term,
        last_log_index: status.raft_index,
        applied_index: status.raft_applied_index,
        revision: header.revision,
        alarms: alarms.map(|(_, name)| name.trim().to_owned()).collect(),
        members: members.into_iter().map(entry).collect(),
        ..RaftReport::default()
    };
    MemberReport {
        phase: Phase::Serving,
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        raft: Some(raft),
        ..MemberReport::default()
    }
}

fn site_losses(status: StatusResponse) -> Vec<SiteLoss> {
    let losses = status.site_losses.into_iter().map(|loss| {
        let (writes, bytes) = (loss.writes.unsigned_abs(), loss.bytes.unsigned_abs());
        let age = Duration::from_millis(loss.milliseconds.unsigned_abs());
        SiteLoss { site: loss.site, lag: ReplicationLag { writes, bytes, age } }
    });
    losses.collect()
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "?".to_owned(), |value| value.to_string())
}

fn format(assessment: &Assessment) -> String {
    let Assessment { cluster, summary, alarms, members, links, rpo, problems, .. } = assessment;
    let alarms = if alarms.is_empty() { "none".to_owned() } else { alarms.join(", ") };
    let (epoch, revision) = (or_unknown(assessment.epoch), or_unknown(assessment.revision));
    let version = or_unknown(assessment.upgrade.cluster_version);
    let headings =
        ["member", "center", "site", "state", "build", "format", "epoch", "lag (entries)"];
    let links = links.iter().map(|link| {
        let state = match (link.state, link.round_trip_ms) {
            (LinkState::Up, Some(ms)) => format!("up ({ms:.1} ms)"),
            (state, _) => format!("{state:?}").to_lowercase(),
        };
        format!("Link {}: {state}", link.centers.join(" - "))
    });
    let rpo = rpo.iter().map(|rpo| {
        let event = if rpo.writes.is_some() { "fails now" } else { "does not return" };
        format!("RPO if site {} {event}: {}", rpo.site, rpo.description)
    });
    let primary = assessment.primary_site.iter().map(|site| format!("Primary site: {site}"));
    let problems = problems.iter().map(|problem| format!("- {}", problem.message));
    let next =
        assessment.next.iter().map(|next| format!("Next: {}\n  {}", next.reason, next.command));
    let sections: &[Vec<String>] = &[
        vec![format!(
            "Cluster {cluster}: {summary}\nEpoch {epoch}, revision {revision}, \
             cluster version {version}, alarms: {alarms}"
        )],
        vec![output::table(&headings, &members.iter().map(row).collect::<Vec<_>>())],
        primary.chain(links).chain(rpo).chain(restart::describe(&assessment.upgrade)).collect(),
        problems.chain(members.iter().filter_map(explain)).collect(),
        expiry::format(assessment),
        next.collect(),
    ];
    let sections = sections.iter().filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n"));
    sections.collect::<Vec<_>>().join("\n\n")
}

fn row(member: &MemberAssessment) -> Vec<String> {
    let MemberAssessment { name, center, site, state, epoch, lag_entries, .. } = member.clone();
    let (build, format) =
        (or_unknown(member.build_version.as_ref()), or_unknown(member.format_version));
    vec![
        name,
        center,
        site,
        state.name().to_owned(),
        build,
        format,
        or_unknown(epoch),
        or_unknown(lag_entries),
    ]
}

/// Describes a member's error, such as a refused connection or an expired certificate.
fn explain(member: &MemberAssessment) -> Option<String> {
    let contact = member.last_contact_ms.filter(|_| member.state == MemberState::Unreachable);
    let contact = contact.map(|ms| format!("; last contact {} s ago", ms / 1_000));
    Some(format!("- {}: {}{}", member.name, member.error.as_ref()?, contact.unwrap_or_default()))
}
