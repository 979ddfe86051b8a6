//! Tells the author of a LoadBalancer Service when the built-in load balancer is off.

use serde_json::Value;
use tripod_kube_api::{load_balancer::CLASS, status::Status};

use super::Attributes;
use crate::resources::services;

/// Warns if a Service starts to ask for an address, but the cluster has no pool. Never rejects,
/// because a third-party controller may serve it.
pub(super) fn validate(attrs: &Attributes<'_>, service: &Value) -> Result<(), Status> {
    let is_served = |service: &Value| {
        let spec = &service["spec"];
        spec["type"] == "LoadBalancer"
            && spec["loadBalancerClass"].as_str().is_none_or(|class| class == CLASS)
    };
    if attrs.is(services())
        && attrs.settings.load_balancer_pools.is_empty()
        && is_served(service)
        && !attrs.old.is_some_and(is_served)
    {
        let message = "spec.type: the Service gets no load balancer address without \
                       --load-balancer-pools or a third-party controller";
        attrs.warn(message.to_owned());
    }
    Ok(())
}
