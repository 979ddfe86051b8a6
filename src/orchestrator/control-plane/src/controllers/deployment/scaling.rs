//! Sizes a Deployment's ReplicaSets within `maxSurge` and `maxUnavailable`.
//!
//! Every step sets replica counts so that the limits hold however far the ReplicaSets have
//! converged: `maxSurge` uses the larger of desired and active pods, and availability uses the
//! smaller of desired and available pods.

use std::cmp::Reverse;

use k8s_openapi::{api::apps::v1::DeploymentSpec, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use super::{COMPONENT, DESIRED_REPLICAS, MAX_REPLICAS, ReplicaSetState, Rollout};
use crate::{
    controllers::workload::{
        resolve_int_or_percent,
        template::{annotation, set_annotation},
        to_i32,
    },
    runtime::controller::Plan,
};

/// The replica count and the strategy's limits as absolute numbers.
#[derive(Clone, Copy, Debug)]
pub(super) struct RolloutLimits {
    pub(super) desired: i64,
    /// `replicas + maxSurge`.
    max_pods: i64,
    /// `replicas - maxUnavailable`.
    pub(super) min_available: i64,
    is_recreate: bool,
}

impl RolloutLimits {
    pub(super) fn new(spec: &DeploymentSpec) -> Self {
        let (desired, strategy) = (i64::from(spec.replicas.unwrap_or(1)), spec.strategy.as_ref());
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate") {
            return Self { desired, max_pods: desired, min_available: desired, is_recreate: true };
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let surge = rolling.and_then(|rolling| rolling.max_surge.as_ref());
        let surge = resolve_int_or_percent(surge, desired, true);
        let unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let unavailable = resolve_int_or_percent(unavailable, desired, false);
        // If both round to zero, allow one unavailable pod so that the rollout can progress.
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        let max_pods = if desired == 0 { 0 } else { desired + surge };
        Self {
            desired,
            max_pods,
            min_available: (desired - unavailable).max(0),
            is_recreate: false,
        }
    }

    pub(super) fn annotate(&self, metadata: &mut ObjectMeta) {
        set_annotation(metadata, DESIRED_REPLICAS, self.desired);
        set_annotation(metadata, MAX_REPLICAS, self.max_pods);
    }
}

impl ReplicaSetState {
    /// Returns an upper bound on the number of active pods.
    pub(super) fn max_pods(&self) -> i64 {
        self.desired.max(self.pods.active)
    }

    /// Returns the number of pods that remain available after scaling.
    fn min_available(&self) -> i64 {
        self.desired.min(self.pods.available)
    }

    /// Returns the Deployment's replica count at the time this ReplicaSet was last scaled.
    fn annotated_replicas(&self) -> Option<i64> {
        annotation(&self.set.metadata, DESIRED_REPLICAS)?.parse().ok()
    }
}

impl Rollout<'_> {
    pub(super) fn record_scaling(&self, set: &str, from: i64, to: i64, plan: &mut Plan) {
        if from != to {
            let direction = if to > from { "up" } else { "down" };
            let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
            plan.event(self.deployment.normal_event(COMPONENT, "ScalingReplicaSet", message));
        }
    }

    /// Sets the size of a ReplicaSet and the annotations that record the Deployment's size.
    fn scale_to(&self, state: &ReplicaSetState, replicas: i64, plan: &mut Plan) {
        let replicas = i64::from(to_i32(replicas));
        let is_current = state.annotated_replicas() == Some(self.limits.desired);
        if plan.is_full() || replicas == state.desired && (is_current || replicas == 0) {
            return;
        }
        self.record_scaling(&state.set.object().key.name, state.desired, replicas, plan);
        plan.push(state.set.update(|set| {
            set.spec.get_or_insert_default().replicas = Some(to_i32(replicas));
            self.limits.annotate(&mut set.metadata);
        }));
    }

    /// Returns how many replicas the new ReplicaSet may have next to the old ones.
    pub(super) fn new_set_capacity(&self) -> i64 {
        let is_running = |old: &ReplicaSetState| old.max_pods() + old.pods.terminating > 0;
        if self.limits.is_recreate && self.old.iter().any(is_running) {
            return 0;
        }
        let old_pods: i64 = self.old.iter().map(ReplicaSetState::max_pods).sum();
        (self.limits.max_pods - old_pods).min(self.limits.desired).max(0)
    }

    /// Follows a change of `replicas` while the Deployment is paused or has several active
    /// ReplicaSets. Otherwise [`Self::roll_out`] does.
    pub(super) fn scale(&self, plan: &mut Plan) {
        let active: Vec<_> = self.sets().filter(|state| state.desired > 0).collect();
        let was_resized = |state: &&ReplicaSetState| {
            state.annotated_replicas().is_some_and(|replicas| replicas != self.limits.desired)
        };
        if active.len() > 1 {
            if !self.limits.is_recreate && active.iter().any(was_resized) {
                self.scale_proportionally(active, plan);
            }
        } else if self.is_paused()
            && let Some(state) = active.first().copied().or_else(|| self.sets().next())
        {
            self.scale_to(state, self.limits.desired, plan);
        }
    }

    /// Resizes ReplicaSets in proportion, so that a template that never becomes ready neither gets
    /// all added replicas nor keeps all of its own.
    fn scale_proportionally(&self, mut sets: Vec<&ReplicaSetState>, plan: &mut Plan) {
        let (allowed, total) =
            (self.limits.max_pods, sets.iter().map(|set| set.desired).sum::<i64>());
        // Pods that are still to be deleted count against `maxSurge`.
        let headroom = allowed - self.sets().map(ReplicaSetState::max_pods).sum::<i64>();
        let mut remaining = if allowed < total { allowed - total } else { headroom.max(0) };
        sets.sort_by_key(|set| Reverse(set.desired));
        let mut sizes = Vec::new();
        for set in &sets {
            let product = i128::from(set.desired) * i128::from(allowed);
            let rounded = (product + i128::from(total / 2)) / i128::from(total);
            let share = i64::try_from(rounded).unwrap_or(allowed) - set.desired;
            let share = share.clamp(remaining.min(0), remaining.max(0));
            remaining -= share;
            sizes.push(set.desired + share);
        }
        // The largest ReplicaSets absorb the rounding error.
        for size in &mut sizes {
            let share = remaining.max(-*size);
            (*size, remaining) = (*size + share, remaining - share);
        }
        // Shift replicas from unavailable to available pods if availability would fall too low.
        let available: i64 = sets.iter().map(|set| set.min_available()).sum();
        let kept: i64 =
            sets.iter().zip(&sizes).map(|(set, size)| set.min_available().min(*size)).sum();
        let shortfall = (available.min(self.limits.min_available) - kept).max(0);
        let (mut to_add, mut to_remove) = (shortfall, shortfall);
        for (set, size) in sets.into_iter().zip(sizes) {
            let added = (set.min_available() - size).clamp(0, to_add);
            let removed = (size - set.min_available()).clamp(0, to_remove);
            (to_add, to_remove) = (to_add - added, to_remove - removed);
            self.scale_to(set, size + added - removed, plan);
        }
    }

    /// Advances the rollout by one step.
    pub(super) fn roll_out(&self, plan: &mut Plan) {
        let Some(new) = self.new.as_ref().filter(|_| !self.is_paused()) else { return };
        // Scale the new ReplicaSet down only if the desired count dropped, never because of old pods.
        let target = self.new_set_capacity().max(new.desired.min(self.limits.desired));
        self.scale_to(new, target, plan);
        let needed = self.limits.min_available;
        let (mut spare, mut cleanup_max) = (i64::MAX, i64::MAX);
        if !self.limits.is_recreate {
            spare = self.sets().map(ReplicaSetState::min_available).sum::<i64>() - needed;
            // Do not replace old pods that may still become ready with new pods that are also unready.
            let total: i64 = self.sets().map(|state| state.desired).sum();
            cleanup_max = total - needed - (new.desired - new.min_available());
            if cleanup_max <= 0 {
                return;
            }
        }
        for old in self.old.iter().rev().filter(|old| old.desired > 0) {
            // Remove unavailable pods first, since that does not reduce availability.
            let unhealthy = (old.desired - old.min_available()).min(cleanup_max);
            cleanup_max -= unhealthy;
            let healthy = (old.desired - unhealthy).min(spare.max(0));
            spare -= healthy;
            if unhealthy + healthy > 0 {
                self.scale_to(old, old.desired - unhealthy - healthy, plan);
            }
        }
    }
}
