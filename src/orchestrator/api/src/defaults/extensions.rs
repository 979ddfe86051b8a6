//! Defaults of the kinds that extend the cluster: webhooks, policies, drivers and flow control.

use serde_json::{Map, Value, json};

use super::{child, nested, objects_mut, replace_zero, set_default};
use crate::meta::object_mut;

pub(crate) fn validating_webhooks(configuration: &mut Value) {
    for webhook in objects_mut(object_mut(configuration), "webhooks") {
        set_default(webhook, "failurePolicy", "Fail");
        set_default(webhook, "timeoutSeconds", 10);
        matching(webhook);
        if let Some(service) = nested(webhook, "clientConfig.service") {
            set_default(service, "port", 443);
        }
    }
}

pub(crate) fn mutating_webhooks(configuration: &mut Value) {
    validating_webhooks(configuration);
    for webhook in objects_mut(object_mut(configuration), "webhooks") {
        set_default(webhook, "reinvocationPolicy", "Never");
    }
}

/// Defaults the fields that select requests.
fn matching(owner: &mut Map<String, Value>) {
    set_default(owner, "matchPolicy", "Equivalent");
    set_default(owner, "namespaceSelector", json!({}));
    set_default(owner, "objectSelector", json!({}));
    for list in ["rules", "resourceRules", "excludeResourceRules"] {
        objects_mut(owner, list).for_each(|rule| set_default(rule, "scope", "*"));
    }
}

pub(crate) fn admission_policy(policy: &mut Value) {
    let spec = child(object_mut(policy), "spec");
    set_default(spec, "failurePolicy", "Fail");
    nested(spec, "matchConstraints").into_iter().for_each(matching);
}

pub(crate) fn admission_policy_binding(binding: &mut Value) {
    nested(object_mut(binding), "spec.matchResources").into_iter().for_each(matching);
}

pub(crate) fn api_service(object: &mut Value) {
    if let Some(service) = nested(object_mut(object), "spec.service") {
        set_default(service, "port", 443);
    }
}

pub(crate) fn csi_driver(driver: &mut Value) {
    let spec = child(object_mut(driver), "spec");
    set_default(spec, "attachRequired", true);
    set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    replace_zero(spec, "volumeLifecycleModes", json!(["Persistent"]));
    for name in ["podInfoOnMount", "requiresRepublish", "seLinuxMount", "storageCapacity"] {
        set_default(spec, name, false);
    }
}

pub(crate) fn flow_schema(schema: &mut Value) {
    replace_zero(child(object_mut(schema), "spec"), "matchingPrecedence", 1000);
}

pub(crate) fn priority_level(level: &mut Value) {
    let spec = child(object_mut(level), "spec");
    for (name, shares) in [("exempt", 0), ("limited", 30)] {
        if let Some(limits) = nested(spec, name) {
            set_default(limits, "nominalConcurrencyShares", shares);
            set_default(limits, "lendablePercent", 0);
        }
    }
    if let Some(queuing) = nested(spec, "limited.limitResponse.queuing") {
        for (name, value) in [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)] {
            replace_zero(queuing, name, value);
        }
    }
}

/// Defaults a ResourceClaim or a ResourceClaimTemplate.
pub(crate) fn resource_claim(object: &mut Value) {
    let count = |request: &mut Map<String, Value>| {
        replace_zero(request, "allocationMode", "ExactCount");
        if request["allocationMode"] == "ExactCount" {
            replace_zero(request, "count", 1);
        }
    };
    for path in ["spec.devices", "spec.spec.devices"] {
        let Some(devices) = nested(object_mut(object), path) else { continue };
        for request in objects_mut(devices, "requests") {
            nested(request, "exactly").into_iter().for_each(count);
            objects_mut(request, "firstAvailable").for_each(count);
        }
    }
}
