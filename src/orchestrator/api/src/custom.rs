//! Custom resources: what a CustomResourceDefinition serves, and how its objects behave.

pub mod conversion;
pub mod lifecycle;
mod strategy;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde_json::Value;

use self::strategy::Custom;
use crate::{
    definition::{Definition, Version},
    meta::{items, text},
    resource::Resource,
    resource_info::{ResourceInfo, STORAGE_VERBS, ScalePaths, Subresource, version_rank},
};

/// Returns the storage version and the served versions of a definition, or `None` if it is not
/// established.
pub(crate) fn resources(definition: &Arc<Definition>) -> Option<(Resource, Vec<Resource>)> {
    let versions = &definition.spec.versions;
    let stored = versions.iter().find(|version| version.storage)?;
    if !definition.is_established() {
        return None;
    }
    let build = |version: &Version, definition_or_none: Option<Arc<Definition>>, base| {
        let info = info(definition, version);
        let strategy = Custom::new(&info, version, definition_or_none.clone());
        Resource::custom(info, Box::new(strategy), definition_or_none, base)
    };
    let detached = build(stored, None, None);
    let storage = build(stored, Some(Arc::clone(definition)), Some(detached));
    let served = versions.iter().filter(|version| version.served).map(|version| {
        if version.storage {
            return storage.clone();
        }
        build(version, Some(Arc::clone(definition)), Some(storage.clone()))
    });
    let served = served.collect();
    Some((storage, served))
}

/// Converts `.spec.replicas` to `spec.replicas`.
fn relative_path(path: &Value) -> Option<String> {
    path.as_str()?.strip_prefix('.').map(str::to_owned)
}

fn info(definition: &Definition, version: &Version) -> ResourceInfo {
    let (group, names) = (definition.group(), &definition.status["acceptedNames"]);
    let name = |field| text(names, field).to_owned();
    let list = |field| items(names, field).filter_map(Value::as_str).map(str::to_owned).collect();
    // Unlike the accepted names, this one cannot be changed through the status.
    let plural = text(&definition.spec.names, "plural");
    let scale = &version.subresources["scale"];
    let scale_paths = relative_path(&scale["specReplicasPath"]).map(|spec_replicas| ScalePaths {
        spec_replicas,
        status_replicas: relative_path(&scale["statusReplicasPath"]).unwrap_or_default(),
        label_selector: relative_path(&scale["labelSelectorPath"]),
    });
    let subresources = [
        version.has_status().then_some(Subresource::STATUS),
        scale_paths.is_some().then_some(Subresource::SCALE),
    ];
    let selectable = version.selectable_fields.as_array().into_iter().flatten();
    ResourceInfo {
        id: definition.id,
        group: group.to_owned(),
        version: version.name.clone(),
        kind: name("kind"),
        list_kind: name("listKind"),
        plural: plural.to_owned(),
        singular: name("singular"),
        short_names: list("shortNames"),
        categories: list("categories"),
        verbs: if definition.is_terminating {
            &["delete", "deletecollection", "get", "list", "watch"]
        } else {
            STORAGE_VERBS
        },
        is_namespaced: definition.spec.scope == "Namespaced",
        key_prefix: format!("{group}/{plural}"),
        subresources: subresources.into_iter().flatten().collect(),
        selectable_fields: selectable
            .filter_map(|field| relative_path(&field["jsonPath"]))
            .collect(),
        has_generation: true,
        requires_resource_version: true,
        returns_deleted_object: false,
        orphans_by_default: false,
        deprecation_warning: version.deprecated.then(|| deprecation_warning(definition, version)),
        scale_paths,
        builtin_kind: "",
    }
}

/// Returns the version's own warning, or one that names the best newer version.
fn deprecation_warning(definition: &Definition, version: &Version) -> String {
    if let Some(warning) = &version.deprecation_warning {
        return warning.clone();
    }
    let (group, kind) = (definition.group(), text(&definition.spec.names, "kind"));
    let warning = format!("{group}/{} {kind} is deprecated", version.name);
    let current = definition.spec.versions.iter().filter(|other| other.served && !other.deprecated);
    match current.map(|other| other.name.as_str()).min_by_key(|name| version_rank(name)) {
        Some(best) if version_rank(best) < version_rank(&version.name) => {
            format!("{warning}; use {group}/{best} {kind}")
        }
        _ => warning,
    }
}
