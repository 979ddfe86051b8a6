//! The ControllerRevisions of DaemonSets and StatefulSets, which `kubectl rollout undo` reads.

use std::{cmp::Reverse, sync::Arc};

use k8s_openapi::{
    api::{
        apps::v1::ControllerRevision,
        core::v1::{Pod, PodTemplateSpec},
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, runtime::RawExtension},
};
use serde_json::json;
use tripod_kube_api::selector::Selector;

use super::{
    ownership::{adopt, controller_ref, is_adoptable},
    template::{hashed_name, set_label, stored_template, template_hash, template_matcher},
    to_usize,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::controller_revisions,
    runtime::controller::{Index, Plan, Typed, Write},
};

/// Label that identifies a pod's revision: by hash for DaemonSets and by name for StatefulSets.
pub(crate) const REVISION_HASH_LABEL: &str = "controller-revision-hash";
const HISTORY_LIMIT_DEFAULT: i32 = 10;

/// Pods by `controller UID/revision label`. A controller that syncs a [`History`] must declare it.
pub(crate) static PODS_BY_REVISION: Index = Index::new::<Pod>("revision", |pod| {
    let entry = pod.controller().zip(pod.label(REVISION_HASH_LABEL));
    entry.map(|(owner, label)| format!("{}/{label}", owner.uid)).into_iter().collect()
});

/// The fields of a DaemonSet or StatefulSet that determine its history.
pub(crate) struct History<'a> {
    pub(crate) owner: &'a Object,
    pub(crate) metadata: &'a ObjectMeta,
    pub(crate) template: &'a PodTemplateSpec,
    pub(crate) selector: &'a Selector,
    pub(crate) limit: Option<i32>,
    /// Name of a revision that is kept even if no pod uses it.
    pub(crate) pinned: Option<&'a str>,
}

/// Maps a ControllerRevision to the set whose name it has, whether or not that set controls it.
pub(crate) fn revision_owner(change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
    let key = &change.object().key;
    let owner = key.name.rsplit_once('-').map(|(owner, _)| Key::new(&key.namespace, owner));
    owner.into_iter().collect()
}

/// Returns the pod template that a revision records.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    // From bytes, like cached objects. A second deserializer would compile all of `PodSpec` again.
    let template = revision.data.as_ref()?.0.pointer("/spec/template")?;
    serde_json::from_slice(template.to_string().as_bytes()).ok()
}

fn hash_of(revision: &Object) -> &str {
    revision.key.name.rsplit('-').next().unwrap_or_default()
}

impl History<'_> {
    /// Returns the hash of the current template. Makes its revision the newest, creating it if
    /// needed, and deletes unused revisions beyond the limit.
    pub(crate) fn sync(&self, snapshot: &Snapshot, plan: &mut Plan) -> String {
        let owner = self.owner;
        let is_orphan = |revision: &&Arc<Object>| {
            is_adoptable(revision) && *revision.key.name == *hashed_name(owner, hash_of(revision))
        };
        let selected =
            snapshot.matching(controller_revisions(), &owner.key.namespace, self.selector);
        let orphans: Vec<_> = selected.filter(is_orphan).collect();
        let owned = snapshot.controlled_by(controller_revisions(), &owner.uid);
        let mut revisions: Vec<Typed<ControllerRevision>> =
            owned.chain(orphans.iter().copied()).filter_map(|revision| revision.typed()).collect();
        revisions.sort_by_key(|revision| Reverse(revision.revision));
        let newest = revisions.first().map_or(0, |revision| revision.revision);
        let is_current = template_matcher(self.template);
        let current = revisions.iter().position(|revision| {
            template_of(revision).is_some_and(|template| is_current(&template))
        });
        let current = current.map(|position| revisions.remove(position));
        let hash = match &current {
            Some(current) => hash_of(current.object()).to_owned(),
            None => template_hash(&stored_template(owner), 0),
        };
        if owner.is_terminating {
            return hash;
        }
        if !orphans.is_empty() {
            plan.extend(
                orphans.iter().filter_map(|orphan| adopt::<ControllerRevision>(owner, orphan)),
            );
            return hash;
        }
        let (name, next) = (hashed_name(owner, &hash), newest.saturating_add(1));
        let key = Key::new(&owner.key.namespace, &name);
        match current {
            Some(current) if current.revision < newest => {
                plan.push(current.update(|current| current.revision = next));
            }
            // If the name is taken, its hash says that the other owner has the same template.
            None if snapshot.get(controller_revisions(), &key).is_none() => {
                plan.push(Write::create(&key.namespace, &self.build(name, &hash, next)));
            }
            _ => {}
        }
        let limit = to_usize(self.limit.unwrap_or(HISTORY_LIMIT_DEFAULT));
        if revisions.len() > limit {
            let old = revisions.iter().map(Typed::object).filter(|old| !old.is_terminating);
            let unused = old.filter(|old| !self.is_in_use(old, snapshot));
            plan.extend(unused.skip(limit).map(|old| Write::delete(old)));
        }
        hash
    }

    fn is_in_use(&self, revision: &Object, snapshot: &Snapshot) -> bool {
        let has_pod = |label: &str| {
            snapshot.indexed_count(&PODS_BY_REVISION, &format!("{}/{label}", self.owner.uid)) > 0
        };
        let name = &*revision.key.name;
        self.pinned == Some(name) || has_pod(name) || has_pod(hash_of(revision))
    }

    fn build(&self, name: String, hash: &str, revision: i64) -> ControllerRevision {
        let mut metadata = ObjectMeta {
            name: Some(name),
            labels: self.template.metadata.as_ref().and_then(|metadata| metadata.labels.clone()),
            annotations: self.metadata.annotations.clone(),
            owner_references: Some(vec![controller_ref(self.owner)]),
            ..ObjectMeta::default()
        };
        set_label(&mut metadata, REVISION_HASH_LABEL, hash);
        // kubectl applies the data as a strategic merge patch.
        let mut template = stored_template(self.owner);
        template["$patch"] = "replace".into();
        let data = Some(RawExtension(json!({ "spec": { "template": template } })));
        ControllerRevision { metadata, data, revision }
    }
}
