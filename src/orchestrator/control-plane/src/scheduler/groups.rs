//! Pod groups for gang scheduling: their labels and their members.
//!
//! Source of the labels: the coscheduling plugin of <https://github.com/kubernetes-sigs/scheduler-plugins>.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use crate::object::{Key, Object, Phase};

/// Labels that name a pod's group within its namespace. The first takes precedence.
const NAME_LABELS: [&str; 2] =
    ["scheduling.x-k8s.io/pod-group", "pod-group.scheduling.sigs.k8s.io/name"];
/// Label with the number of members that must be bound together.
const MIN_AVAILABLE_LABEL: &str = "pod-group.scheduling.sigs.k8s.io/min-available";
/// Maximum number of pods bound in one transaction, and therefore the largest minimum.
pub(super) const GROUP_SIZE_MAX: usize = 256;
/// Maximum JSON size of those pods. It leaves room below the store's default request limit.
pub(super) const GROUP_BYTES_MAX: usize = 1 << 20;

/// Returns the namespace and name of a pod's group.
pub(super) fn group_of(pod: &Object) -> Option<Key> {
    let name =
        NAME_LABELS.iter().find_map(|label| pod.label(label).filter(|name| !name.is_empty()));
    name.map(|name| Key::new(&pod.key.namespace, name))
}

/// Returns the minimum size of a member's group, or the message for an invalid label.
pub(super) fn min_available(pod: &Object) -> Result<usize, String> {
    let min = pod.label(MIN_AVAILABLE_LABEL).and_then(|text| text.parse().ok());
    min.filter(|min| (1..=GROUP_SIZE_MAX).contains(min)).ok_or_else(|| {
        format!(
            "a member of a pod group needs the label {MIN_AVAILABLE_LABEL} with a number from 1 to \
             {GROUP_SIZE_MAX}"
        )
    })
}

/// The members of one group. Terminating and failed pods are not members.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) pending: BTreeSet<Key>,
    running: BTreeSet<Key>,
    /// By controller UID.
    succeeded: BTreeMap<Box<str>, BTreeSet<Key>>,
    /// Number of the group's latest binding.
    pub(super) binding: Option<u64>,
}

impl Group {
    /// Returns how many members count toward the minimum of `pod`.
    ///
    /// Succeeded pods of the same controller count, so that a Job can replace a failed pod after
    /// others have finished. Those of an earlier run with the same group name do not.
    pub(super) fn bound(&self, pod: &Object) -> usize {
        let succeeded = pod.controller().and_then(|owner| self.succeeded.get(&owner.uid));
        self.running.len() + succeeded.map_or(0, BTreeSet::len)
    }
}

/// All groups that have members.
#[derive(Debug, Default)]
pub(super) struct Groups {
    pub(super) by_name: HashMap<Key, Group>,
    members: HashMap<Key, (Key, Role)>,
}

/// How a pod counts in its group.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Role {
    Pending,
    Running,
    /// With the UID of its controller.
    Succeeded(Box<str>),
}

fn role(pod: &Object, is_pending: bool) -> Option<Role> {
    match pod.pod().phase {
        _ if is_pending => Some(Role::Pending),
        _ if pod.is_terminating || pod.pod().node.is_empty() => None,
        Phase::Succeeded => Some(Role::Succeeded(pod.controller()?.uid.clone())),
        Phase::Failed => None,
        _ => Some(Role::Running),
    }
}

impl Groups {
    /// Records the new version or deletion of a pod. Returns the groups whose waiting members should
    /// be tried again. A new pending member is tried anyway, and takes the others along.
    pub(super) fn update(
        &mut self,
        key: &Key,
        pod: Option<&Arc<Object>>,
        is_pending: bool,
    ) -> Vec<Key> {
        let new = pod.and_then(|pod| Some((group_of(pod)?, role(pod, is_pending)?)));
        if self.members.get(key) == new.as_ref() {
            return Vec::new();
        }
        let mut changed = Vec::new();
        if let Some((name, role)) = self.members.remove(key) {
            self.edit(&name, &role, |members| members.remove(key));
            changed.push(name);
        }
        if let Some((name, role)) = new {
            self.edit(&name, &role, |members| members.insert(key.clone()));
            changed.extend((role != Role::Pending).then(|| name.clone()));
            self.members.insert(key.clone(), (name, role));
        }
        changed
    }

    fn edit(&mut self, name: &Key, role: &Role, edit: impl FnOnce(&mut BTreeSet<Key>) -> bool) {
        let group = self.by_name.entry(name.clone()).or_default();
        edit(match role {
            Role::Pending => &mut group.pending,
            Role::Running => &mut group.running,
            Role::Succeeded(owner) => group.succeeded.entry(owner.clone()).or_default(),
        });
        if let Role::Succeeded(owner) = role
            && group.succeeded.get(owner).is_some_and(BTreeSet::is_empty)
        {
            group.succeeded.remove(owner);
        }
        if group.pending.is_empty() && group.running.is_empty() && group.succeeded.is_empty() {
            self.by_name.remove(name);
        }
    }
}
