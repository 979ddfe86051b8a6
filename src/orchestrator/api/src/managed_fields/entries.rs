//! The entries of `metadata.managedFields`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{FieldManager, FieldSet, types::Type, walk::collapse_atomic};
use crate::{
    meta::{child_object_mut, text},
    schema::{Schema, abbreviate},
};

/// Maximum number of Update entries. As in Kubernetes, the oldest are merged beyond this.
const UPDATERS_MAX: usize = 10;
const ANCIENT_MANAGER: &str = "ancient-changes";

/// The fields of one manager and operation.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    manager: String,
    is_apply: bool,
    api_version: String,
    subresource: String,
    pub(super) time: String,
    pub(super) fields: FieldSet,
}

impl Entry {
    pub(super) fn new(manager: &FieldManager, is_apply: bool, fields: FieldSet) -> Self {
        Self {
            manager: manager.name.clone(),
            is_apply,
            api_version: manager.api_version.clone(),
            subresource: manager.subresource.clone(),
            time: manager.time.clone(),
            fields,
        }
    }

    fn parse(value: &Value, schema: &Schema) -> Option<Self> {
        let get = |field: &str| text(value, field).to_owned();
        let is_valid = ["Apply", "Update"].contains(&text(value, "operation"))
            && !text(value, "apiVersion").is_empty()
            && value["fieldsType"] == "FieldsV1";
        let mut fields = FieldSet::parse(&value["fieldsV1"]);
        collapse_atomic(&mut fields, Type::root(schema));
        is_valid.then(|| Self {
            manager: get("manager"),
            is_apply: value["operation"] == "Apply",
            api_version: get("apiVersion"),
            subresource: get("subresource"),
            time: get("time"),
            fields,
        })
    }

    /// Returns what distinguishes entries. An applier keeps its entry across API versions.
    pub(super) fn identity(&self) -> (&str, Option<&str>, &str) {
        (&self.manager, (!self.is_apply).then_some(&self.api_version), &self.subresource)
    }

    fn order(&self) -> (bool, &str, (&str, Option<&str>, &str)) {
        (!self.is_apply, &self.time, self.identity())
    }

    fn to_json(&self) -> Value {
        let operation = if self.is_apply { "Apply" } else { "Update" };
        let mut entry = json!({
            "operation": operation, "apiVersion": self.api_version, "fieldsType": "FieldsV1",
        });
        entry["fieldsV1"] = self.fields.to_json();
        let optional =
            [("manager", &self.manager), ("subresource", &self.subresource), ("time", &self.time)];
        for (field, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
            entry[field] = value.as_str().into();
        }
        entry
    }

    /// Describes the manager for conflict messages.
    pub(super) fn describe(&self) -> String {
        let mut text = format!("{:?}", abbreviate(&self.manager));
        if !self.subresource.is_empty() {
            text += &format!(" with subresource {:?}", abbreviate(&self.subresource));
        }
        if !self.is_apply {
            text += &format!(" using {}", abbreviate(&self.api_version));
        }
        text
    }
}

/// Parses `managedFields`. Returns no entries if any is invalid.
pub(super) fn parse(managed_fields: &Value, schema: &Schema) -> Vec<Entry> {
    let values = managed_fields.as_array().into_iter().flatten();
    let entries: Option<Vec<Entry>> = values.map(|value| Entry::parse(value, schema)).collect();
    let mut entries = entries.unwrap_or_default();
    entries.sort_by(|a, b| a.identity().cmp(&b.identity()));
    entries.dedup_by(|a, b| a.identity() == b.identity());
    entries
}

/// Sets `managedFields` to the non-empty entries: Apply before Update, each oldest first.
pub(super) fn store(object: &mut Value, mut entries: Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    entries.sort_by(|a, b| a.order().cmp(&b.order()));
    let metadata = child_object_mut(object, "metadata");
    if entries.is_empty() {
        metadata.remove("managedFields");
    } else {
        metadata.insert("managedFields".to_owned(), entries.iter().map(Entry::to_json).collect());
    }
}

/// Merges the oldest Update entries of each API version until [`UPDATERS_MAX`] remain.
pub(super) fn cap_updaters(entries: &mut Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    entries.sort_by(|a, b| a.order().cmp(&b.order()));
    let first = entries.partition_point(|entry| entry.is_apply);
    let mut excess = (entries.len() - first).saturating_sub(UPDATERS_MAX);
    let mut oldest = BTreeMap::new();
    for index in first..entries.len() {
        let target = *oldest.entry(entries[index].api_version.clone()).or_insert(index);
        if excess > 0 && target != index {
            let fields = std::mem::take(&mut entries[index].fields);
            let time = entries[index].time.clone();
            let bucket = &mut entries[target];
            bucket.fields = std::mem::take(&mut bucket.fields).union(&fields);
            (bucket.manager, bucket.subresource) = (ANCIENT_MANAGER.to_owned(), String::new());
            bucket.time = time;
            excess -= 1;
        }
    }
}
