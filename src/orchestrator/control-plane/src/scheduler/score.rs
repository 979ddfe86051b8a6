//! Which of several nodes is best for a pod: spread, room, wishes.

use std::collections::BTreeMap;

use tripod_kube_api::meta::items;

use super::{
    filter::{Wishes, fits},
    nodes::Node,
};
use crate::object::ZONE;

/// The highest score of one kind.
const FULL: i64 = 100;

/// How much of something is left, of [`FULL`].
fn room(wanted: i64, used: i64, has: i64) -> i64 {
    if has <= 0 { 0 } else { ((has - used - wanted).max(0).saturating_mul(FULL)) / has }
}

/// Pods of the same owner, so that they spread over nodes and zones.
pub(super) struct Siblings<'a> {
    owner: &'a str,
    zones: BTreeMap<&'a str, i64>,
}

impl<'a> Siblings<'a> {
    pub(super) fn of(wishes: &'a Wishes, all: &'a [Node]) -> Self {
        let mut siblings = Self { owner: &wishes.owner, zones: BTreeMap::new() };
        for node in all.iter().filter(|_| !wishes.owner.is_empty()) {
            if let (count @ 1.., Some(zone)) = (siblings.on(node), node.object.label(ZONE)) {
                *siblings.zones.entry(zone).or_default() += count;
            }
        }
        siblings
    }

    fn on(&self, node: &Node) -> i64 {
        node.siblings.get(self.owner).copied().unwrap_or(0)
    }

    /// Their number, those on the same node several times.
    fn near(&self, node: &Node) -> i64 {
        let zone = node.object.label(ZONE).and_then(|zone| self.zones.get(zone));
        self.on(node) * 4 + zone.copied().unwrap_or(0)
    }
}

/// The more, the better; equal ones differ by a number that only pod and node decide.
pub(super) fn score(wishes: &Wishes, node: &Node, siblings: &Siblings<'_>) -> i64 {
    let (wanted, used, has) = (&wishes.requests, &node.used, &node.allocatable);
    let cpu = room(wanted.cpu_milli, used.cpu_milli, has.cpu_milli);
    let memory = room(wanted.memory, used.memory, has.memory);
    let balance = FULL - (cpu - memory).abs();
    let avoided = node
        .taints
        .iter()
        .filter(|taint| taint.effect == "PreferNoSchedule" && !wishes.tolerates(taint))
        .count();
    let avoided = i64::try_from(avoided).unwrap_or(FULL).min(1) * FULL;
    let preferred = &wishes.affinity["nodeAffinity"];
    let preferred: i64 = items(preferred, "preferredDuringSchedulingIgnoredDuringExecution")
        .filter(|one| fits(&one["preference"], &node.object))
        .filter_map(|one| one["weight"].as_i64())
        .sum();
    let chance = wishes.uid.bytes().chain(node.name.bytes());
    let chance =
        chance.fold(7_u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into())) % 997;
    let sum = (cpu + memory) / 2 + balance - 3 * avoided - 10 * siblings.near(node) + 2 * preferred;
    sum * 1000 + chance.cast_signed()
}
