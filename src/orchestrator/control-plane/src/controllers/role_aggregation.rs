//! Fills aggregated ClusterRoles with the rules of the roles that they select.

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, meta::items, selector::Selector};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    resources::kind,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

#[derive(Debug)]
pub(super) struct RoleAggregationController;

fn roles() -> &'static Resource {
    kind("rbac.authorization.k8s.io/v1", "ClusterRole")
}

impl Controller for RoleAggregationController {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    /// Requeues all roles, since any of them may aggregate the changed one.
    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if key_if_kind(change, roles()).is_none() {
            return Vec::new();
        }
        snapshot.all(roles()).map(|role| role.key.clone()).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let Some(role) = snapshot.get(roles(), key).filter(|role| !role.is_terminating) else {
            return Plan::default();
        };
        let mut value = role.value();
        if value["aggregationRule"].is_null() {
            return Plan::default();
        }
        let selectors: Vec<Selector> = items(&value, "aggregationRule.clusterRoleSelectors")
            .filter_map(Selector::from_label_selector)
            .collect();
        let mut rules: Vec<Value> = Vec::new();
        for other in snapshot.all(roles()).filter(|other| other.key != *key) {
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
