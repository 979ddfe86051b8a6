//! ClusterRoles that gather the rules of others by their labels.

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, meta::items, selector::Selector};

use crate::{
    cache::{Change, snapshot::World},
    object::Key,
    resources::kind,
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// See the module.
#[derive(Debug)]
pub(super) struct Roles;

fn roles() -> &'static Resource {
    kind("rbac.authorization.k8s.io/v1", "ClusterRole")
}

impl Controller for Roles {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    /// Any role may be part of any other.
    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if own(change, roles()).is_none() {
            return Vec::new();
        }
        world.all(roles()).map(|role| role.key.clone()).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let Some(role) = world.get(roles(), key).filter(|one| !one.is_terminating) else {
            return Plan::default();
        };
        let mut value = role.value();
        if value["aggregationRule"].is_null() {
            return Plan::default();
        }
        let selectors: Vec<Selector> = items(&value, "aggregationRule.clusterRoleSelectors")
            .filter_map(Selector::of_object)
            .collect();
        let mut rules: Vec<Value> = Vec::new();
        for other in world.all(roles()).filter(|other| other.key != *key) {
            if selectors.iter().any(|selector| selector.matches(|key| other.label(key))) {
                for rule in items(&other.value(), "rules") {
                    if !rules.contains(rule) {
                        rules.push(rule.clone());
                    }
                }
            }
        }
        if items(&value, "rules").eq(&rules) {
            return Plan::default();
        }
        value["rules"] = rules.into();
        vec![Write::update(role, value)].into()
    }
}
