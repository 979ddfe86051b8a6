//! Fills aggregated ClusterRoles with the rules of the roles that they select.

use std::collections::{BTreeMap, HashSet};

use k8s_openapi::api::rbac::v1::ClusterRole;
use tripod_kube_api::selector::Selector;

use super::workload::{omit_empty, ownership::is_selected};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    runtime::controller::{Controller, Index, Now, Plan, Watches, label_selector},
};

/// The roles with an aggregation rule, all under the empty string.
static AGGREGATED: Index = Index::new::<ClusterRole>("aggregated", |role| {
    let role = role.typed::<ClusterRole>().filter(|role| role.aggregation_rule.is_some());
    role.map(|_| String::new()).into_iter().collect()
});

fn selectors(role: &ClusterRole) -> impl Iterator<Item = Selector> {
    let selectors = role.aggregation_rule.iter().flat_map(|rule| &rule.cluster_role_selectors);
    selectors.flatten().filter_map(|selector| label_selector(Some(selector)))
}

/// Maps a role to the roles that select its old or new labels.
fn aggregating_roles(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let is_match = |selector: Selector| change.states().any(|role| is_selected(&selector, role));
    let aggregated = snapshot.lister::<ClusterRole>().indexed(&AGGREGATED, "");
    let affected = aggregated.filter(|role| selectors(role).any(is_match));
    affected.map(|role| role.object().key.clone()).collect()
}

#[derive(Debug)]
pub(super) struct RoleAggregationController;

impl Controller for RoleAggregationController {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<ClusterRole>().watches::<ClusterRole>(aggregating_roles).index(&AGGREGATED)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let (mut plan, roles) = (Plan::default(), snapshot.lister::<ClusterRole>());
        let Some(role) = roles.get(key).filter(|role| role.aggregation_rule.is_some()) else {
            return plan;
        };
        let mut selected = BTreeMap::new();
        for selector in selectors(&role) {
            selected.extend(
                roles.matching("", &selector).map(|other| (other.object().key.clone(), other)),
            );
        }
        selected.remove(key);
        let mut seen = HashSet::new();
        let rules =
            selected.values().flat_map(|other| other.rules.iter().flatten()).filter(|&rule| {
                let lists = [
                    &rule.api_groups,
                    &rule.resources,
                    &rule.resource_names,
                    &rule.non_resource_urls,
                ];
                seen.insert((&rule.verbs, lists))
            });
        let rules: Vec<_> = rules.cloned().collect();
        if role.rules.as_deref().unwrap_or_default() != rules && !role.object().is_terminating {
            plan.push(role.update(|role| role.rules = omit_empty(rules)));
        }
        plan
    }
}
