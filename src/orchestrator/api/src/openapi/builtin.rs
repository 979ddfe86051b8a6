//! The schemas of the built-in types, which the build script embeds in OpenAPI v3 form.

use std::{collections::BTreeMap, io::Read as _};

use flate2::read::GzDecoder;
use serde_json::{Map, Value, json};

use super::{Dialect, reference};
use crate::schema::{Field, Merge, Schema};

/// One line per type: short name, full name and JSON schema, separated by spaces.
static DEFINITIONS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/definitions.gz"));
/// Changes with the definitions and with the code that publishes them.
pub(super) const HASH: &str =
    concat!(include_str!(concat!(env!("OUT_DIR"), "/definitions.hash")), env!("CARGO_PKG_VERSION"));

/// The built-in schemas. Each is parsed only when a document needs it.
pub(super) struct Definitions {
    /// Short name and JSON text by full name.
    by_full_name: BTreeMap<String, (String, String)>,
    full_names: BTreeMap<String, String>,
}

impl Definitions {
    pub(super) fn load() -> Self {
        let mut text = String::new();
        GzDecoder::new(DEFINITIONS).read_to_string(&mut text).expect("the build script wrote it");
        let mut definitions = Self { by_full_name: BTreeMap::new(), full_names: BTreeMap::new() };
        for line in text.lines() {
            let mut words = line.splitn(3, ' ').map(str::to_owned);
            let [short, full, schema] = [(); 3].map(|()| words.next().unwrap_or_default());
            definitions.full_names.insert(short.clone(), full.clone());
            definitions.by_full_name.insert(full, (short, schema));
        }
        definitions
    }

    /// Adds a type such as `core.v1.Pod` to `schemas`, with all types that it refers to. Returns
    /// its full name.
    pub(super) fn move_to(
        &mut self,
        short_name: &str,
        schemas: &mut Map<String, Value>,
        dialect: Dialect,
    ) -> Option<String> {
        let root = self.full_names.get(short_name)?.clone();
        let mut pending = vec![root.clone()];
        while let Some(name) = pending.pop() {
            let Some((short_name, text)) = self.by_full_name.remove(&name) else { continue };
            let mut schema: Value = serde_json::from_str(&text).ok()?;
            // Raw values and unions in a CRD have no type, or client-side validation rejects it.
            if short_name.starts_with("apiextensions.v1.JSON") && !short_name.ends_with("Props") {
                schema = json!({ "description": schema["description"] });
            }
            let union = |types: [&str; 2]| json!({ "description": schema["description"], "oneOf": types.map(|it| json!({ "type": it })) });
            if short_name == "meta.v1.Quantity" {
                schema = union(["string", "number"]);
            } else if short_name == "meta.v1.IntOrString" {
                schema = union(["integer", "string"]);
                // Terraform needs this to send a number as a number.
                schema["format"] = "int-or-string".into();
            }
            translate(&mut schema, dialect, &mut pending);
            add_merge_strategies(&short_name, &mut schema);
            schemas.insert(name, schema);
        }
        Some(root)
    }
}

/// Rewrites a schema for `dialect` and collects the names of the types that it refers to.
fn translate(schema: &mut Value, dialect: Dialect, referenced: &mut Vec<String>) {
    let Value::Object(fields) = schema else { return };
    if dialect == Dialect::V2 {
        // v3 wraps a reference that has a description, and v2 has no unions.
        if let Some(Value::Array(mut parts)) = fields.remove("allOf")
            && let Some(Value::Object(part)) = parts.pop()
        {
            fields.extend(part);
        }
        let is_union = ["oneOf", "anyOf"].map(|keyword| fields.remove(keyword).is_some());
        if is_union.contains(&true) {
            fields.insert("type".to_owned(), "string".into());
        }
    }
    if let Some(Value::String(target)) = fields.get("$ref") {
        let name = target.rsplit('/').next().unwrap_or_default().to_owned();
        fields.insert("$ref".to_owned(), reference(&name, dialect)["$ref"].take());
        referenced.push(name);
    }
    for (keyword, value) in fields {
        let children: Vec<&mut Value> = match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().collect(),
            ("allOf", Value::Array(parts)) => parts.iter_mut().collect(),
            ("items" | "additionalProperties", child) => vec![child],
            _ => continue,
        };
        children.into_iter().for_each(|child| translate(child, dialect, referenced));
    }
}

/// Adds the extensions that clients need to merge objects as the server does.
fn add_merge_strategies(short_name: &str, schema: &mut Value) {
    let Some(known) = Schema::by_name(short_name) else { return };
    if known.is_atomic {
        schema["x-kubernetes-map-type"] = "atomic".into();
    }
    for field in known.fields {
        let properties = schema.get_mut("properties");
        let Some(property) = properties.and_then(|all| all.get_mut(field.name)) else { continue };
        add_field_strategy(field, property);
        // A list key that may be omitted needs its default.
        if field.name == "protocol" && short_name.ends_with("Port") {
            property["default"] = "TCP".into();
        }
    }
}

fn add_field_strategy(field: &Field, property: &mut Value) {
    let mut strategies = Vec::new();
    match field.merge {
        Merge::ByKey(key) => {
            strategies.push("merge");
            if !key.is_empty() {
                property["x-kubernetes-patch-merge-key"] = key.into();
            }
        }
        Merge::Replace => strategies.push("replace"),
        Merge::Plain => {}
    }
    strategies.extend(field.retains_keys.then_some("retainKeys"));
    if !strategies.is_empty() {
        property["x-kubernetes-patch-strategy"] = strategies.join(",").into();
    }
    if !field.map_keys.is_empty() {
        property["x-kubernetes-list-type"] = "map".into();
        property["x-kubernetes-list-map-keys"] = json!(field.map_keys);
    } else if field.is_set {
        property["x-kubernetes-list-type"] = "set".into();
    } else if field.is_atomic && property["type"] != "array" {
        property["x-kubernetes-map-type"] = "atomic".into();
    }
}
