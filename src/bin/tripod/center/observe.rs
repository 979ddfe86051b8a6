//! Asks the members of a cluster for their reports.

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use futures::future::join;
use tokio::time::timeout;
use tripod::{
    centers::{
        deploy::{
            coordinator::{REPORT_TIMEOUT, observe_all},
            rendered,
        },
        protocol::{Build, MemberReport, RequestError},
        status::{Observation, Observations},
    },
    config::CenterMember,
    deployment::{Coordinator, HttpMembers, Members as _},
};
use tripod_proto::etcdserverpb::{Member, StatusResponse};
use tripod_raft::{ReplicationLag, SiteLoss};

use super::{DEFAULT_DIR, expiry, render};
use crate::{
    output,
    remote::{RemoteClient, environment},
};

/// Observes the members of the manifest in `dir`.
pub(super) async fn deployment(dir: &Path) -> anyhow::Result<Observations> {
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
        Some((member, _)) => fetch_status(&client, member, REPORT_TIMEOUT).await,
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
pub(super) async fn endpoints(endpoints: &str) -> anyhow::Result<Observations> {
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
        cluster: id.map_or_else(|| "?".to_owned(), |id| format!("{id:x}")),
        build: Some(Build::current()),
        members,
        time: jiff::Timestamp::now(),
        ..Observations::default()
    })
}

/// Asks a member without the recovery API over gRPC.
async fn derive_report(client: &RemoteClient, url: &str) -> anyhow::Result<MemberReport> {
    let client = client.for_endpoint(url)?;
    let local = timeout(REPORT_TIMEOUT, join(client.status(), client.members()));
    // The overview needs a leader.
    let (local, overview) = join(local, timeout(REPORT_TIMEOUT, client.overview())).await;
    let (status, members) = local?;
    // A learner does not list the members.
    let mut report = MemberReport::from_status(status?, members.unwrap_or_default());
    if let Ok(Ok(overview)) = overview {
        report.add_overview(overview);
    }
    Ok(report)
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

/// Returns the status of `member`, if it serves clients and responds within `limit`.
pub(super) async fn fetch_status(
    client: &RemoteClient,
    member: &CenterMember,
    limit: Duration,
) -> Option<StatusResponse> {
    let client = client.for_endpoint(&member.client_url.to_string()).ok()?;
    timeout(limit, client.status()).await.ok()?.ok()
}

fn site_losses(status: StatusResponse) -> Vec<SiteLoss> {
    let losses = status.site_losses.into_iter().map(|loss| {
        let (writes, bytes) = (loss.writes.unsigned_abs(), loss.bytes.unsigned_abs());
        let age = Duration::from_millis(loss.milliseconds.unsigned_abs());
        SiteLoss { site: loss.site, lag: ReplicationLag { writes, bytes, age } }
    });
    losses.collect()
}
