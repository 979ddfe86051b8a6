//! Pod templates: their hash, their comparison, and the pods made from them.
//!
//! The hash only names a new ReplicaSet or ControllerRevision. Existing ones are found by comparing
//! templates, so a release that adds a default or serializes differently restarts no pod.

use std::cell::LazyCell;

use k8s_openapi::{
    api::core::v1::{Pod, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::{Value, json};
use tripod_kube_api::{decode, defaults};

use super::ownership::controller_ref;
use crate::{object::Object, resources::kind, settings::name_suffix};

/// Label that identifies the template of a Deployment's pods.
pub(crate) const TEMPLATE_HASH_LABEL: &str = "pod-template-hash";
/// Maximum length of an object name.
const NAME_LEN_MAX: usize = 253;

/// Returns a deterministic hash of a pod template's JSON and a collision count.
#[must_use]
pub(crate) fn template_hash(template: &Value, collisions: i64) -> String {
    let mut template = template.clone();
    // Also inserts a missing `metadata` as null, which existing hashes include.
    if let Some(Value::Object(labels)) = template["metadata"].get_mut("labels") {
        labels.remove(TEMPLATE_HASH_LABEL);
    }
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let text = format!("{template}{collisions}");
    name_suffix(text.as_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step), 9)
}

/// Returns the JSON of a workload's template as it is stored, which is what is hashed.
pub(crate) fn stored_template(owner: &Object) -> Value {
    owner.value()["spec"]["template"].take()
}

/// Returns the name of a ReplicaSet or ControllerRevision, shortening the owner's name if needed.
pub(crate) fn hashed_name(owner: &Object, hash: &str) -> String {
    let name = &*owner.key.name;
    let prefix = name.get(..NAME_LEN_MAX.saturating_sub(hash.len() + 1)).unwrap_or(name);
    format!("{}-{hash}", prefix.trim_end_matches('.'))
}

/// Returns a test for templates that describe the same pod as `b`, apart from [`TEMPLATE_HASH_LABEL`].
/// It converts `b` at most once, since that can be large and have thousands of revisions.
pub(crate) fn template_matcher(b: &PodTemplateSpec) -> impl Fn(&PodTemplateSpec) -> bool {
    fn images(template: &PodTemplateSpec) -> impl Iterator<Item = Option<&String>> {
        template.spec.iter().flat_map(|spec| &spec.containers).map(|entry| entry.image.as_ref())
    }
    let metadata = |template: &PodTemplateSpec| {
        let mut metadata = template.metadata.clone().unwrap_or_default();
        metadata.labels.get_or_insert_default().remove(TEMPLATE_HASH_LABEL);
        metadata.annotations.get_or_insert_default();
        metadata
    };
    let (wanted_metadata, wanted_spec) = (metadata(b), LazyCell::new(move || canonical_spec(b)));
    // Comparing the images first avoids the conversion for most templates that differ.
    move |a| {
        metadata(a) == wanted_metadata
            && (a.spec == b.spec || images(a).eq(images(b)) && canonical_spec(a) == *wanted_spec)
    }
}

/// Returns the template's spec as this release would store it.
fn canonical_spec(template: &PodTemplateSpec) -> Value {
    let resource = kind("v1", "PodTemplate");
    let mut object = json!({ "template": { "spec": template.spec } });
    let normalize = |object: &mut Value| {
        // A typed value has no type errors.
        _ = resource.schema().map(|schema| decode::normalize(object, schema));
    };
    normalize(&mut object);
    defaults::apply_defaults(resource, &mut object);
    normalize(&mut object);
    object
}

/// Builds a pod from `template`, controlled by `owner`.
pub(crate) fn pod_from_template(template: &PodTemplateSpec, owner: &Object) -> Pod {
    let source = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        generate_name: Some(format!("{}-", owner.key.name)),
        owner_references: Some(vec![controller_ref(owner)]),
        labels: source.labels,
        annotations: source.annotations,
        finalizers: source.finalizers,
        ..ObjectMeta::default()
    };
    Pod { metadata, spec: template.spec.clone(), status: None }
}

pub(crate) fn set_label(metadata: &mut ObjectMeta, key: &str, value: impl ToString) {
    metadata.labels.get_or_insert_default().insert(key.to_owned(), value.to_string());
}

pub(crate) fn set_annotation(metadata: &mut ObjectMeta, key: &str, value: impl ToString) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_string());
}

pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
