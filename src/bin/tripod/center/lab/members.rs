//! Finds the serving members and the leader of a deployment, for `up` and `drill`.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use futures::future::join_all;
use tokio::time::timeout;
use tripod::centers::deploy::{
    manifest::{Center, Manifest, Member},
    rendered,
};
use tripod_proto::etcdserverpb::StatusResponse;

use super::render;
use crate::remote::RemoteClient;

/// A member that does not respond within this time is reported as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A member and its status, if it responded.
struct MemberStatus<'a> {
    center: &'a Center,
    member: &'a Member,
    status: Option<StatusResponse>,
}

impl MemberStatus<'_> {
    fn is_leader(&self) -> bool {
        self.status.as_ref().is_some_and(|status| {
            let id = status.header.as_ref().map_or(0, |header| header.member_id);
            id != 0 && status.leader == id
        })
    }
}

/// Queries all members of the manifest concurrently.
async fn query_members<'a>(
    manifest: &'a Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<MemberStatus<'a>>> {
    let cluster_client = RemoteClient::new(&render::read_client_env(dir)?)?;
    let query = |(center, member): (&'a Center, &'a Member)| {
        let client = cluster_client.for_endpoint(&rendered::client_url(manifest, member));
        async move {
            let status = match client {
                Ok(client) => {
                    timeout(STATUS_TIMEOUT, client.status()).await.ok().and_then(Result::ok)
                }
                Err(_) => None,
            };
            MemberStatus { center, member, status }
        }
    };
    Ok(join_all(manifest.members().map(query)).await)
}

/// Returns the names of the members that are reachable and have a leader.
pub(super) async fn serving_members(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<String>> {
    let statuses = query_members(manifest, dir).await?;
    let is_serving =
        |entry: &&MemberStatus<'_>| entry.status.as_ref().is_some_and(|status| status.leader != 0);
    Ok(statuses.iter().filter(is_serving).map(|entry| entry.member.name.clone()).collect())
}

/// Returns the names of the leader and its center.
pub(super) async fn find_leader(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Option<(String, String)>> {
    let statuses = query_members(manifest, dir).await?;
    let leader = newest_leader(&statuses);
    Ok(leader.map(|leader| (leader.member.name.clone(), leader.center.name.clone())))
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
    let statuses = query_members(manifest, dir).await?;
    let leader = newest_leader(&statuses).context("the cluster has no leader")?;
    let is_candidate =
        |entry: &&MemberStatus<'_>| entry.center.name == target_center && !entry.member.learner;
    let status = statuses.iter().filter(is_candidate).find_map(|entry| entry.status.as_ref());
    let target = status.and_then(|status| status.header.as_ref());
    let target =
        target.with_context(|| format!("center {target_center} has no reachable voter"))?;
    let client = RemoteClient::new(&render::read_client_env(dir)?)?;
    client
        .for_endpoint(&rendered::client_url(manifest, leader.member))?
        .move_leader(target.member_id)
        .await
}

/// Returns the leader with the highest term, since a partitioned leader may not know that it was
/// deposed.
fn newest_leader<'a, 'b>(statuses: &'a [MemberStatus<'b>]) -> Option<&'a MemberStatus<'b>> {
    let leaders = statuses.iter().filter(|entry| entry.is_leader());
    leaders.max_by_key(|entry| entry.status.as_ref().map_or(0, |status| status.raft_term))
}
