//! `tripod center status`: prints the library's assessment of a cluster.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use tripod::centers::status::{
    Assessment, Health, LinkState, MemberAssessment, MemberState, assess,
};

use super::{expiry, observe, restart};
use crate::output;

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
        (Some(endpoints), _) => Box::pin(observe::endpoints(endpoints)).await?,
        (None, Some(dir)) => Box::pin(observe::deployment(dir)).await?,
        (None, None) => {
            let endpoints = std::env::var("ETCDCTL_ENDPOINTS");
            let observed =
                Box::pin(observe::endpoints(endpoints.as_deref().unwrap_or("127.0.0.1:2379")));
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
    let sites = assessment.sites.iter().flat_map(|sites| {
        let lost = sites.if_lost.iter();
        let lost = lost.map(|it| format!("If site {} is lost: {}", it.site, it.description));
        std::iter::once(sites.description.clone()).chain(lost)
    });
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
        sites.collect(),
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
