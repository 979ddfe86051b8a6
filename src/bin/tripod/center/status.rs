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
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What a member said, if it did.
struct Found<'a> {
    center: &'a Center,
    member: &'a Member,
    status: Option<StatusResponse>,
}

impl Found<'_> {
    fn leads(&self) -> bool {
        self.status.as_ref().is_some_and(|status| {
            let id = status.header.as_ref().map_or(0, |header| header.member_id);
            id != 0 && status.leader == id
        })
    }
}

/// Asks all members of the manifest at once.
async fn ask<'a>(manifest: &'a Manifest, dir: &Path) -> anyhow::Result<Vec<Found<'a>>> {
    let remote = Remote::new(&render::client_variables(dir)?)?;
    let ask = |(center, member): (&'a Center, &'a Member)| {
        let one = remote.at(&deploy::client_url(manifest, member));
        async move {
            let status = match one {
                Ok(one) => timeout(ANSWER_LIMIT, one.status()).await.ok().and_then(Result::ok),
                Err(_) => None,
            };
            Found { center, member, status }
        }
    };
    Ok(join_all(manifest.members().map(ask)).await)
}

/// Names of the members that serve and know a leader.
pub(super) async fn serving(manifest: &Manifest, dir: &Path) -> anyhow::Result<Vec<String>> {
    let found = ask(manifest, dir).await?;
    let serves =
        |found: &&Found<'_>| found.status.as_ref().is_some_and(|status| status.leader != 0);
    Ok(found.iter().filter(serves).map(|found| found.member.name.clone()).collect())
}

/// The member that leads, and its center.
pub(super) async fn leader(
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<Option<(String, String)>> {
    let found = ask(manifest, dir).await?;
    let leader = newest_leader(&found);
    Ok(leader.map(|leader| (leader.member.name.clone(), leader.center.name.clone())))
}

/// Has the leader hand over to a voter of this center.
///
/// # Errors
/// Nobody leads, or nobody there can.
pub(super) async fn move_leader(manifest: &Manifest, dir: &Path, to: &str) -> anyhow::Result<()> {
    let found = ask(manifest, dir).await?;
    let leader = newest_leader(&found).context("nobody leads")?;
    let is_fit = |one: &&Found<'_>| one.center.name == to && !one.member.learner;
    let status = found.iter().filter(is_fit).find_map(|one| one.status.as_ref());
    let target = status.and_then(|status| status.header.as_ref());
    let target = target.with_context(|| format!("no member of center {to} could lead"))?;
    let remote = Remote::new(&render::client_variables(dir)?)?;
    remote.at(&deploy::client_url(manifest, leader.member))?.move_leader(target.member_id).await
}

/// A deposed leader that is cut off may not know it yet: the newest term counts.
fn newest_leader<'a, 'b>(found: &'a [Found<'b>]) -> Option<&'a Found<'b>> {
    let leaders = found.iter().filter(|found| found.leads());
    leaders.max_by_key(|found| found.status.as_ref().map_or(0, |status| status.raft_term))
}

/// Prints it.
///
/// # Errors
/// Nobody leads: after the table, so that scripts see it.
pub(super) async fn show(dir: &Path) -> anyhow::Result<()> {
    let manifest = render::manifest_of(dir)?;
    let found = ask(&manifest, dir).await?;
    let leader = newest_leader(&found);
    let last = leader.and_then(|leader| leader.status.as_ref()).map(|status| status.raft_index);
    let rows: Vec<Vec<String>> = found
        .iter()
        .map(|found| {
            let is_leader = leader.is_some_and(|leader| leader.member.name == found.member.name);
            let role = match &found.status {
                None => "does not answer",
                Some(_) if is_leader => "leads",
                Some(status) if status.is_learner => "learner",
                Some(_) => "follows",
            };
            let behind = match (&found.status, last) {
                (Some(status), Some(last)) => {
                    last.saturating_sub(status.raft_applied_index).to_string()
                }
                _ => "?".to_owned(),
            };
            let Found { center, member, .. } = found;
            vec![
                member.name.clone(),
                center.name.clone(),
                center.site.clone(),
                role.to_owned(),
                behind,
            ]
        })
        .collect();
    output::line(&output::table(&["member", "center", "site", "role", "entries behind"], &rows));
    let Some(status) = leader.and_then(|leader| leader.status.as_ref()) else {
        let left = found.iter().filter_map(|found| found.status.as_ref());
        // Whoever has most is the one to go on from.
        let most = left.max_by_key(|status| status.raft_applied_index);
        for loss in most.iter().flat_map(|status| &status.site_losses) {
            let (site, writes, seconds) = (&loss.site, loss.writes, loss.milliseconds / 1_000);
            output::line(&format!(
                "\nsite {site} was last heard of {seconds} s ago; at most about {writes} of its writes are not here"
            ));
        }
        bail!(
            "\nnobody leads, so writes wait: start the members that do not answer, or look at their logs"
        );
    };
    output::line("");
    for loss in &status.site_losses {
        output::line(&loss_line(loss));
    }
    Ok(())
}

/// What would be gone with a site, for people.
fn loss_line(loss: &SiteLoss) -> String {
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
    fn a_loss_is_told_in_writes_bytes_and_time() {
        let loss = |writes, bytes| SiteLoss { site: "a".into(), writes, bytes, milliseconds: 41 };
        assert_eq!(
            loss_line(&loss(3, 1_234)),
            "if site a died now: 3 writes, 1.2 kB, the last 41 ms would be lost"
        );
        assert_eq!(
            loss_line(&loss(0, 0)),
            "if site a died now: no acknowledged write would be lost"
        );
    }
}
