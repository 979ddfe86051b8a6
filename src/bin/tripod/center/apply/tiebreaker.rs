//! Inspects the tiebreaker's current and former machines, and takes the steps for them.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use tokio::time::{Instant, sleep};
use tripod::{
    centers::deploy::{
        apply::{Machine, Step, TiebreakerPlan},
        coordinator::Machines,
        rendered,
    },
    config::CenterMember,
    deployment::Manifest,
};

use crate::center::deployment::Stopwatch;

/// How long the tiebreaker may take to serve.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

async fn inspect(machines: &dyn Machines, member: CenterMember) -> Machine {
    let state = machines.inspect(&member).await;
    Machine::new(member, state)
}

fn failed(step: &Step, reason: &str) -> anyhow::Error {
    anyhow!("apply is incomplete: cannot {step}: {reason}. Run it again to resume.")
}

/// `previous` are the earlier manifests, of which the members run `applied`.
pub(super) async fn plan(
    manifest: &Manifest,
    previous: &[Manifest],
    applied: Option<&Manifest>,
    machines: &dyn Machines,
) -> anyhow::Result<TiebreakerPlan> {
    let (mut plan, mut former) = (TiebreakerPlan::default(), Vec::new());
    former.extend(previous.iter().filter_map(rendered::tiebreaker_member));
    former.dedup();
    // One that Tripod has installed may now be named as an existing one.
    let named: Vec<_> = manifest.tiebreaker.iter().flat_map(|it| &it.value.endpoints).collect();
    let names = previous.iter().filter_map(Manifest::tiebreaker_machine);
    for kept in names.filter(|it| named.iter().any(|url| it.is_at(url.host()))) {
        former.retain(|it| !kept.is_at(it.client_url.host()));
    }
    if let Some(member) = rendered::tiebreaker_member(manifest) {
        let is_in_use = applied.and_then(rendered::tiebreaker_member).as_ref() == Some(&member);
        let machine = inspect(machines, member).await;
        plan = TiebreakerPlan::new(manifest, &machine, is_in_use)
            .map_err(|reason| anyhow!("apply refused: {reason}. Nothing was changed."))?;
        // The same machine may have a new address.
        former.retain(|it| {
            *it != machine.member && !machine.is_tiebreaker_at(manifest, it.client_url.host())
        });
    }
    for member in former {
        plan.retire(manifest, inspect(machines, member).await);
    }
    Ok(plan)
}

/// Takes the step that precedes those of the members, and waits until the tiebreaker serves.
pub(super) async fn update(
    plan: &TiebreakerPlan,
    machines: &dyn Machines,
    stopwatch: &Stopwatch,
) -> anyhow::Result<()> {
    let Some((step, Machine { member, .. }, config)) = &plan.update else { return Ok(()) };
    let failed = |reason: String| failed(step, &reason);
    machines.prepare(member).await.map_err(failed)?;
    machines.install(member, config.clone(), step.kind).await.map_err(failed)?;
    let deadline = Instant::now() + START_TIMEOUT;
    while machines.inspect(member).await.map_err(failed)?.status != "serving" {
        let reason = "it does not serve; see 'journalctl -u tripod' on its machine";
        ensure!(Instant::now() < deadline, failed(reason.to_owned()));
        sleep(POLL_INTERVAL).await;
    }
    stopwatch.print(format_args!("done: {step}"));
    Ok(())
}

/// Takes the steps that follow those of the members.
pub(super) async fn retire(
    plan: &TiebreakerPlan,
    machines: &dyn Machines,
    stopwatch: &Stopwatch,
) -> anyhow::Result<()> {
    for (step, Machine { member, .. }) in &plan.removals {
        // The connection may have ended while the members were changed.
        machines.inspect(member).await.map_err(|reason| failed(step, &reason))?;
        machines.uninstall(member).await.map_err(|reason| failed(step, &reason))?;
        stopwatch.print(format_args!("done: {step}"));
    }
    Ok(())
}
