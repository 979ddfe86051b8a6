//! The built-in controllers, one per module.
//!
//! Each computes writes from a snapshot, without I/O or a clock of its own. The scheduler and the
//! simulated nodes implement the same trait.

mod autoscaler;
mod bootstrap;
mod cleanup;
mod cron_job;
mod csr_cleaner;
mod csr_signer;
mod custom_resource_definition;
mod daemon_set;
mod deployment;
mod disruption;
mod endpoint_slices;
mod endpoints;
mod endpoints_mirroring;
mod ephemeral_volume;
mod garbage_collector;
mod ingress;
mod job;
mod load_balancer;
mod namespace;
mod node_lifecycle;
mod pod_cidr;
mod replica_set;
mod resource_quota;
mod role_aggregation;
mod service_account;
mod stateful_set;
#[cfg(test)]
mod tests;
mod token_secret;
mod volume_binder;
mod volume_protection;
mod volume_provisioner;
mod workload;

use std::net::SocketAddr;

pub(crate) use node_lifecycle::Outages;
pub use node_lifecycle::{CENTER_LOST_TAINT, OUT_OF_SERVICE_TAINT};

use crate::{
    ca::ClusterCa, metrics::Metrics, runtime::controller::Controller, scheduler::Scheduler,
    settings::Settings, sim::NodeSimulator, usage::UsageStore,
};

/// What the controllers of one term know beyond their snapshot.
pub(crate) struct Dependencies<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) ca: ClusterCa,
    /// The address of this member's API server, if it has one.
    pub(crate) api_address: Option<SocketAddr>,
    pub(crate) metrics: &'a Metrics,
    pub(crate) usage: &'a UsageStore,
    /// Returns the current outages.
    pub(crate) outages: Box<dyn Fn() -> Outages>,
}

/// Returns all built-in controllers, including the scheduler and the simulated nodes.
pub(crate) fn all(dependencies: Dependencies<'_>) -> Vec<Box<dyn Controller>> {
    let Dependencies { settings, ca, api_address, metrics, usage, outages } = dependencies;
    let bootstrap = bootstrap::BootstrapController {
        settings: settings.clone(),
        local_address: api_address,
        fork_revision: outages().promotion.map_or(0, |promotion| promotion.fork_revision),
    };
    vec![
        Box::new(bootstrap),
        Box::new(service_account::ServiceAccountController {
            root_ca: ca.bundle().as_str().into(),
        }),
        Box::new(namespace::NamespaceController),
        Box::new(custom_resource_definition::CustomResourceDefinitionController),
        Box::new(garbage_collector::GarbageCollector),
        Box::new(replica_set::ReplicaSetController::for_replica_sets()),
        Box::new(replica_set::ReplicaSetController::for_replication_controllers()),
        Box::new(deployment::DeploymentController::default()),
        Box::new(daemon_set::DaemonSetController::default()),
        Box::new(stateful_set::StatefulSetController),
        Box::new(job::JobController::default()),
        Box::new(cron_job::CronJobController),
        Box::new(endpoints::EndpointsController),
        Box::new(endpoints_mirroring::MirroringController),
        Box::new(ingress::IngressController::default()),
        Box::new(load_balancer::LoadBalancerController::new(settings.load_balancer_pools.clone())),
        Box::new(role_aggregation::RoleAggregationController),
        Box::new(disruption::DisruptionController::default()),
        Box::new(autoscaler::HpaController::new(usage.clone())),
        Box::new(volume_binder::VolumeBinder::default()),
        Box::new(volume_protection::VolumeProtectionController),
        Box::new(volume_provisioner::LocalProvisioner),
        Box::new(ephemeral_volume::EphemeralVolumeController),
        Box::new(resource_quota::ResourceQuotaController::default()),
        Box::new(cleanup::PodGcController),
        Box::new(cleanup::EventGcController::default()),
        Box::new(csr_cleaner::CsrCleaner),
        Box::new(pod_cidr::PodCidrAllocator::new(settings)),
        Box::new(csr_signer::CsrSigner(ca.clone(), settings.services)),
        Box::new(token_secret::TokenSecretController(ca)),
        Box::new(node_lifecycle::NodeLifecycleController::new(outages)),
        Box::new(Scheduler::new(metrics)),
        Box::new(NodeSimulator::from_settings(settings)),
    ]
}
