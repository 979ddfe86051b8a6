//! The OpenAPI documents, one for each version of a group, packed as they are sent.
//!
//! kubectl reads three things in them: that `PATCH` of a kind takes `fieldValidation`, the kind behind a path, and
//! the descriptions for `explain`.

use std::{collections::BTreeSet, fmt::Write as _, io::Write as _, path::Path};

use flate2::{Compression, GzBuilder};
use serde_json::{Map, Value, json};

use super::{Definitions, kinds, short};

/// Writes each document and the table that names them.
pub(super) fn write(out: &Path, definitions: &Definitions) {
    let mut table =
        "/// All of them, by group.\npub static DOCUMENTS: &[Document] = &[\n".to_owned();
    let all = kinds::GROUPS
        .iter()
        .flat_map(|group| kinds::versions(group).into_iter().map(move |version| (*group, version)));
    for (group, version) in all {
        let text = document(group, version, definitions).to_string();
        // A fixed time, so that equal sources give equal bytes.
        let mut packed = GzBuilder::new().mtime(0).write(Vec::new(), Compression::best());
        packed.write_all(text.as_bytes()).expect("memory can be written to");
        let bytes = packed.finish().expect("memory can be written to");
        let file = if group.is_empty() { "core" } else { group };
        let path = out.join(format!("{file}.{version}.json.gz"));
        std::fs::write(&path, &bytes).expect("the output folder can be written to");
        let hash = fnv(&bytes);
        let _ = writeln!(
            table,
            "Document {{ group: {group:?}, version: {version:?}, hash: \"{hash:016X}\", packed: include_bytes!({path:?}) }},"
        );
    }
    table.push_str("];\n");
    super::write(&out.join("documents.rs"), &table);
}

/// FNV-1a of 64 bits: tells documents apart, nothing more.
fn fnv(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

fn document(group: &str, version: &str, definitions: &Definitions) -> Value {
    let resources =
        || kinds::RESOURCES.iter().filter(|one| one.group == group && one.version == version);
    let mut paths = Map::new();
    let mut open: Vec<String> = Vec::new();
    for resource in resources() {
        add_paths(resource, &mut paths);
        open.push(resource.shape());
    }
    let mut schemas = Map::new();
    let mut seen = BTreeSet::new();
    while let Some(name) = open.pop() {
        let Some((full, schema)) = definitions.iter().find(|(full, _)| short(full) == name) else {
            panic!("{name} is served and has no shape");
        };
        if !seen.insert(full.clone()) {
            continue;
        }
        references(schema, &mut open);
        let mut schema = schema.clone();
        if let Some(resource) = resources().find(|one| one.shape() == name) {
            schema["x-kubernetes-group-version-kind"] = json!([kind_of(resource)]);
        }
        schemas.insert(full.clone(), schema);
    }
    json!({
        "openapi": "3.0.0",
        "info": { "title": "Tripod", "version": "unversioned" },
        "paths": paths,
        "components": { "schemas": schemas },
    })
}

fn references(schema: &Value, found: &mut Vec<String>) {
    match schema {
        Value::Object(fields) => {
            if let Some(Value::String(reference)) = fields.get("$ref") {
                found.push(short(reference.rsplit('/').next().unwrap_or(reference)));
            }
            fields.values().for_each(|value| references(value, found));
        }
        Value::Array(items) => items.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}

fn kind_of(resource: &kinds::Resource) -> Value {
    json!({ "group": resource.group, "version": resource.version, "kind": resource.kind })
}

fn add_paths(resource: &kinds::Resource, paths: &mut Map<String, Value>) {
    let kinds::Resource { group, version, plural, .. } = resource;
    let root = if group.is_empty() {
        format!("/api/{version}")
    } else {
        format!("/apis/{group}/{version}")
    };
    let below = if resource.is_namespaced { "/namespaces/{namespace}" } else { "" };
    let operation = |action: &str, takes_validation: bool| {
        let parameter = json!({
            "name": "fieldValidation", "in": "query", "schema": { "type": "string", "uniqueItems": true },
        });
        json!({
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": kind_of(resource),
            "parameters": if takes_validation { vec![parameter] } else { vec![] },
            "responses": { "200": { "description": "OK" } },
        })
    };
    let mut all = json!({ "post": operation("post", true) });
    if resource.is_stored() {
        all["get"] = operation("list", false);
        all["delete"] = operation("deletecollection", false);
        let one = json!({
            "get": operation("get", false),
            "put": operation("put", true),
            "patch": operation("patch", true),
            "delete": operation("delete", false),
        });
        paths.insert(format!("{root}{below}/{plural}/{{name}}"), one);
    }
    if resource.is_stored() && resource.is_namespaced {
        paths.insert(format!("{root}/{plural}"), json!({ "get": operation("list", false) }));
    }
    paths.insert(format!("{root}{below}/{plural}"), all);
}
