//! Finds the serving members and the leader of a deployment, for `up` and `drill`.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use futures::future::join_all;
use tripod::{
    centers::{
        deploy::{manifest::Manifest, rendered},
        protocol::MemberReport,
    },
    config::CenterMember,
};

use crate::{
    center::{observe::fetch_status, render},
    remote::RemoteClient,
};

/// A member that does not respond within this time is reported as unreachable.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the members that serve clients, each with its report, in the order of the manifest.
async fn query(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<(CenterMember, MemberReport)>> {
    let client = &RemoteClient::new(&render::read_client_env(dir)?)?;
    let queries = rendered::center_members(manifest).into_iter().map(|member| async move {
        let status = fetch_status(client, &member, STATUS_TIMEOUT).await?;
        Some((member, MemberReport::from_status(status, Vec::new())))
    });
    Ok(join_all(queries).await.into_iter().flatten().collect())
}

/// Returns the names of the members that are reachable and have a leader.
pub(super) async fn serving_members(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<String>> {
    let members = query(manifest, dir).await?.into_iter();
    Ok(members.filter_map(|(member, report)| report.leader().map(|_| member.name)).collect())
}

/// Returns the names of the leader and its center, if it is a candidate.
pub(super) async fn find_leader(
    manifest: &Manifest,
    dir: &Path,
    is_candidate: impl Fn(&str) -> bool,
) -> anyhow::Result<Option<(String, String)>> {
    let mut members = query(manifest, dir).await?;
    members.retain(|(member, _)| is_candidate(&member.name));
    Ok(newest_leader(&members).map(|leader| (leader.name.clone(), leader.center.clone())))
}

/// Transfers leadership to a voter in `target_center`.
///
/// # Errors
/// Fails if there is no leader or the center has no reachable voter.
pub(super) async fn move_leader(
    manifest: &Manifest,
    dir: &Path,
    target_center: &str,
) -> anyhow::Result<()> {
    let members = query(manifest, dir).await?;
    let leader = newest_leader(&members).context("the cluster has no leader")?;
    let is_voter = |name: &str| manifest.members().any(|(_, it)| it.name == name && !it.learner);
    let target = members.iter().find(|(it, _)| it.center == target_center && is_voter(&it.name));
    let (_, target) =
        target.with_context(|| format!("center {target_center} has no reachable voter"))?;
    let client = RemoteClient::new(&render::read_client_env(dir)?)?;
    client.for_endpoint(&leader.client_url.to_string())?.move_leader(target.member_id).await
}

/// Returns the leader with the highest term, since a partitioned leader may not know that it was
/// deposed.
fn newest_leader(members: &[(CenterMember, MemberReport)]) -> Option<&CenterMember> {
    let leaders = members.iter().filter(|(_, report)| report.is_leader());
    let newest = leaders.max_by_key(|(_, report)| report.raft.as_ref().map(|raft| raft.term));
    newest.map(|(member, _)| member)
}
