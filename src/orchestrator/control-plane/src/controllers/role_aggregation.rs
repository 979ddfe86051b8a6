//! Fills aggregated ClusterRoles with the rules of the roles that they select.

use std::collections::HashSet;

use k8s_openapi::api::rbac::v1::ClusterRole;

use super::workload::{omit_empty, ownership::is_selected};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    runtime::controller::{Controller, Index, Now, Plan, Watches, label_selector},
};

/// The roles with an aggregation rule, all under the empty string.
static AGGREGATED: Index = Index::new::<ClusterRole>("aggregated", |role| {
    let role = role.typed::<ClusterRole>().filter(|role| role.aggregation_rule.is_some());
    role.map(|_| String::new()).into_iter().collect()
});

/// Any role may be selected by any of these. Finding out would take decoding them on every change.
fn aggregated_roles(_: &Change, snapshot: &Snapshot) -> Vec<Key> {
    snapshot.indexed(&AGGREGATED, "").map(|role| role.key.clone()).collect()
}

#[derive(Debug)]
pub(super) struct RoleAggregationController;

impl Controller for RoleAggregationController {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<ClusterRole>().watches::<ClusterRole>(aggregated_roles).index(&AGGREGATED)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let (mut plan, roles) = (Plan::default(), snapshot.lister::<ClusterRole>());
        let Some(role) = roles.get(key).filter(|role| role.aggregation_rule.is_some()) else {
            return plan;
        };
        let selectors = role.aggregation_rule.iter().flat_map(|rule| &rule.cluster_role_selectors);
        let selectors: Vec<_> =
            selectors.flatten().filter_map(|it| label_selector(Some(it))).collect();
        // Each role is decoded once, however many selectors match it.
        let others = snapshot.all(&role.object().resource).filter(|other| other.key != *key);
        let selected = others.filter(|other| selectors.iter().any(|it| is_selected(it, other)));
        let selected: Vec<_> = selected.filter_map(Object::typed::<ClusterRole>).collect();
        let mut seen = HashSet::new();
        let rules =
            selected.iter().flat_map(|other| other.rules.iter().flatten()).filter(|&rule| {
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
