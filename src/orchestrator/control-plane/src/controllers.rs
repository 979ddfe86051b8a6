//! The controllers, each in a file of its own: what is there is brought closer to what is wanted.
//!
//! All are pure: `reconcile(object, world) -> writes`. The scheduler and the simulated nodes are controllers too.

mod accounts;
mod autoscaler;
mod budgets;
mod claims;
mod create_budget;
mod cron_job;
mod daemon_set;
mod deployment;
mod endpoints;
mod foundation;
mod garbage;
mod job;
mod mirror;
mod namespaces;
mod nodes;
mod pods;
mod protection;
mod quotas;
mod ranges;
mod replicas;
mod roles;
mod signing;
mod stateful_set;
#[cfg(test)]
mod tests;
mod workload;

pub use foundation::Foundation;
pub use nodes::Nodes;
pub use signing::Signing;
pub use workload::template_hash;

use crate::{runtime::controller::Controller, settings::Settings};

/// All controllers of a cluster, without scheduler, simulated nodes, [`Nodes`] and [`Signing`], which have needs of
/// their own.
#[must_use]
pub fn all(foundation: Foundation, settings: &Settings) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(foundation),
        Box::new(accounts::Accounts),
        Box::new(namespaces::Namespaces),
        Box::new(garbage::Garbage),
        Box::new(replicas::Replicas::of_sets()),
        Box::new(replicas::Replicas::of_controllers()),
        Box::new(deployment::Deployments),
        Box::new(daemon_set::DaemonSets),
        Box::new(stateful_set::StatefulSets),
        Box::new(job::Jobs),
        Box::new(cron_job::CronJobs),
        Box::new(endpoints::Endpoints),
        Box::new(mirror::Mirror),
        Box::new(roles::Roles),
        Box::new(budgets::Budgets),
        Box::new(autoscaler::Autoscalers),
        Box::new(claims::Claims),
        Box::new(protection::Protection),
        Box::new(quotas::Quotas),
        Box::new(pods::Pods),
        Box::new(pods::Events),
        Box::new(ranges::Ranges { pods: settings.pods, services: settings.services }),
    ]
}
