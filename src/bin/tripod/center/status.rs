//! `tripod center status`: who leads, who lags, and what the loss of a site would take with it.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail};
use futures::future::join_all;
use tokio::time::timeout;
use tripod::{
    bench::output,
    centers::planning::{
        deploy,
        manifest::{Center, Manifest, Member},
    },
    etcd::proto::etcdserverpb::{SiteLoss, StatusResponse},
};

use super::render;
use crate::ctl::Remote;

/// A member that takes longer does not answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// What a member said, if it did.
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

/// Asks all members of the manifest at once.
async fn query_members<'a>(
    manifest: &'a Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<MemberStatus<'a>>> {
    let remote = Remote::new(&render::read_client_env(dir)?)?;
    let query = |(center, member): (&'a Center, &'a Member)| {
        let client = remote.for_endpoint(&deploy::client_url(manifest, member));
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

/// Names of the members that serve and know a leader.
pub(super) async fn serving_members(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Vec<String>> {
    let statuses = query_members(manifest, dir).await?;
    let is_serving =
        |entry: &&MemberStatus<'_>| entry.status.as_ref().is_some_and(|status| status.leader != 0);
    Ok(statuses.iter().filter(is_serving).map(|entry| entry.member.name.clone()).collect())
}

/// The member that leads, and its center.
pub(super) async fn find_leader(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Option<(String, String)>> {
    let statuses = query_members(manifest, dir).await?;
    let leader = newest_leader(&statuses);
    Ok(leader.map(|leader| (leader.member.name.clone(), leader.center.name.clone())))
}

/// Has the leader hand over to a voter of this center.
///
/// # Errors
/// Nobody leads, or nobody there can.
pub(super) async fn move_leader(
    manifest: &Manifest,
    dir: &Path,
    target_center: &str,
) -> anyhow::Result<()> {
    let statuses = query_members(manifest, dir).await?;
    let leader = newest_leader(&statuses).context("nobody leads")?;
    let is_candidate =
        |entry: &&MemberStatus<'_>| entry.center.name == target_center && !entry.member.learner;
    let status = statuses.iter().filter(is_candidate).find_map(|entry| entry.status.as_ref());
    let target = status.and_then(|status| status.header.as_ref());
    let target =
        target.with_context(|| format!("no member of center {target_center} could lead"))?;
    let remote = Remote::new(&render::read_client_env(dir)?)?;
    remote
        .for_endpoint(&deploy::client_url(manifest, leader.member))?
        .move_leader(target.member_id)
        .await
}

/// A deposed leader that is cut off may not know it yet: the newest term counts.
fn newest_leader<'a, 'b>(statuses: &'a [MemberStatus<'b>]) -> Option<&'a MemberStatus<'b>> {
    let leaders = statuses.iter().filter(|entry| entry.is_leader());
    leaders.max_by_key(|entry| entry.status.as_ref().map_or(0, |status| status.raft_term))
}

/// Prints it.
///
/// # Errors
/// Nobody leads: after the table, so that scripts see it.
pub(super) async fn show(dir: &Path) -> anyhow::Result<()> {
    let manifest = render::load_manifest(dir)?;
    let statuses = query_members(&manifest, dir).await?;
    let leader = newest_leader(&statuses);
    let leader_index =
        leader.and_then(|leader| leader.status.as_ref()).map(|status| status.raft_index);
    let rows: Vec<Vec<String>> = statuses
        .iter()
        .map(|entry| {
            let is_leader = leader.is_some_and(|leader| leader.member.name == entry.member.name);
            let role = match &entry.status {
                None => "does not answer",
                Some(_) if is_leader => "leads",
                Some(status) if status.is_learner => "learner",
                Some(_) => "follows",
            };
            let lag = match (&entry.status, leader_index) {
                (Some(status), Some(leader_index)) => {
                    leader_index.saturating_sub(status.raft_applied_index).to_string()
                }
                _ => "?".to_owned(),
            };
            let MemberStatus { center, member, .. } = entry;
            vec![
                member.name.clone(),
                center.name.clone(),
                center.site.clone(),
                role.to_owned(),
                lag,
            ]
        })
        .collect();
    output::print_line(&output::table(
        &["member", "center", "site", "role", "lag (entries)"],
        &rows,
    ));
    let Some(status) = leader.and_then(|leader| leader.status.as_ref()) else {
        let survivors = statuses.iter().filter_map(|entry| entry.status.as_ref());
        // Whoever has most is the one to go on from.
        let most_recent = survivors.max_by_key(|status| status.raft_applied_index);
        for loss in most_recent.iter().flat_map(|status| &status.site_losses) {
            let (site, writes, seconds) = (&loss.site, loss.writes, loss.milliseconds / 1_000);
            output::print_line(&format!(
                "\nsite {site} was last heard of {seconds} s ago; at most about {writes} of its writes are not here"
            ));
        }
        bail!(
            "\nnobody leads, so writes wait: start the members that do not answer, or look at their logs"
        );
    };
    output::print_line("");
    for loss in &status.site_losses {
        output::print_line(&format_rpo(loss));
    }
    Ok(())
}

/// What would be gone with a site, for people.
fn format_rpo(loss: &SiteLoss) -> String {
    let SiteLoss { site, writes, bytes, milliseconds } = loss;
    if *writes == 0 {
        return format!("if site {site} died now: no acknowledged write would be lost");
    }
    #[expect(clippy::cast_precision_loss, reason = "for people")]
    let size = match *bytes as f64 {
        bytes if bytes < 1e3 => format!("{bytes} B"),
        bytes if bytes < 1e6 => format!("{:.1} kB", bytes / 1e3),
        bytes => format!("{:.1} MB", bytes / 1e6),
    };
    format!(
        "if site {site} died now: {writes} writes, {size}, the last {milliseconds} ms would be lost"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_rpo() {
        let loss = |writes, bytes| SiteLoss { site: "a".into(), writes, bytes, milliseconds: 41 };
        assert_eq!(
            format_rpo(&loss(3, 1_234)),
            "if site a died now: 3 writes, 1.2 kB, the last 41 ms would be lost"
        );
        assert_eq!(
            format_rpo(&loss(0, 0)),
            "if site a died now: no acknowledged write would be lost"
        );
    }
}
