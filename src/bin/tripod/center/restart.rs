//! The answers of `tripod center status` about restarts and rolling upgrades.

use anyhow::{bail, ensure};
use tripod::centers::status::Upgrade;

/// Returns the lines for the full status.
pub(super) fn describe(upgrade: &Upgrade) -> Vec<String> {
    let Upgrade { safe_to_restart, unsafe_to_restart, summary, .. } = upgrade;
    let safe = match unsafe_to_restart.values().next() {
        Some(reason) if safe_to_restart.is_empty() => format!("none; {reason}"),
        _ => safe_to_restart.join(", "),
    };
    let summary = (!summary.is_empty()).then(|| format!("Upgrade: {summary}"));
    [format!("Safe to restart, one at a time: {safe}")].into_iter().chain(summary).collect()
}

/// Fails with the reason unless member `name` is safe to restart.
pub(super) fn check(upgrade: &Upgrade, name: &str) -> anyhow::Result<()> {
    if let Some(reason) = upgrade.unsafe_to_restart.get(name) {
        bail!("{name} is not safe to restart: {reason}");
    }
    ensure!(
        upgrade.safe_to_restart.iter().any(|safe| safe == name),
        "the cluster has no member {name}; 'tripod center status' lists them"
    );
    Ok(())
}

/// Returns the member to upgrade next, or `None` if the upgrade is complete.
///
/// # Errors
/// Fails if the upgrade must wait.
pub(super) fn next(upgrade: &Upgrade) -> anyhow::Result<Option<&str>> {
    if upgrade.next.is_some() || upgrade.is_complete {
        return Ok(upgrade.next.as_deref());
    }
    let Upgrade { outdated, unsafe_to_restart, .. } = upgrade;
    let mut blocked = outdated.iter().chain(unsafe_to_restart.keys());
    match blocked.find_map(|name| unsafe_to_restart.get_key_value(name)) {
        Some((name, reason)) => {
            bail!("the upgrade must wait; {name} is not safe to restart: {reason}")
        }
        None => {
            bail!("the upgrade must wait until all members have caught up and report a version")
        }
    }
}
