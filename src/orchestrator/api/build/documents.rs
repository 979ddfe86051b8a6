//! Generates one gzipped OpenAPI document per group version.
//!
//! kubectl uses them for three things: checking that `PATCH` supports `fieldValidation`, mapping
//! paths to kinds, and the descriptions for `explain`.

use std::{collections::BTreeSet, fmt::Write as _, io::Write as _, path::Path};

use flate2::{Compression, GzBuilder};
use serde_json::{Map, Value, json};

use super::{Definitions, kinds, short_name};

/// Writes each document and the `DOCUMENTS` table.
pub(super) fn write(out: &Path, definitions: &Definitions) {
    let mut table =
        "/// All OpenAPI documents, ordered by group.\npub static DOCUMENTS: &[Document] = &[\n"
            .to_owned();
    let group_versions = kinds::GROUPS
        .iter()
        .flat_map(|group| kinds::versions(group).into_iter().map(move |version| (*group, version)));
    for (group, version) in group_versions {
        let text = document(group, version, definitions).to_string();
        // A fixed mtime keeps the output reproducible.
        let mut encoder = GzBuilder::new().mtime(0).write(Vec::new(), Compression::best());
        encoder.write_all(text.as_bytes()).expect("writing to a Vec cannot fail");
        let bytes = encoder.finish().expect("writing to a Vec cannot fail");
        let file = if group.is_empty() { "core" } else { group };
        let path = out.join(format!("{file}.{version}.json.gz"));
        std::fs::write(&path, &bytes).expect("failed to write to OUT_DIR");
        let hash = fnv(&bytes);
        let _ = writeln!(
            table,
            "Document {{ group: {group:?}, version: {version:?}, hash: \"{hash:016X}\", gzipped: include_bytes!({path:?}) }},"
        );
    }
    table.push_str("];\n");
    super::write(&out.join("documents.rs"), &table);
}

/// 64-bit FNV-1a, used only as a cache key.
fn fnv(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

fn document(group: &str, version: &str, definitions: &Definitions) -> Value {
    let resources = || {
        kinds::builtin()
            .iter()
            .filter(|resource| resource.group == group && resource.version == version)
    };
    let mut paths = Map::new();
    let mut pending: Vec<String> = Vec::new();
    for resource in resources() {
        add_paths(resource, &mut paths);
        pending.push(resource.schema_name());
    }
    let mut schemas = Map::new();
    let mut seen = BTreeSet::new();
    while let Some(name) = pending.pop() {
        let Some((full_name, schema)) =
            definitions.iter().find(|(full_name, _)| short_name(full_name) == name)
        else {
            panic!("{name} is served but has no schema");
        };
        if !seen.insert(full_name.clone()) {
            continue;
        }
        collect_references(schema, &mut pending);
        let mut schema = schema.clone();
        if let Some(resource) = resources().find(|resource| resource.schema_name() == name) {
            schema["x-kubernetes-group-version-kind"] = json!([group_version_kind(resource)]);
        }
        schemas.insert(full_name.clone(), schema);
    }
    json!({
        "openapi": "3.0.0",
        "info": { "title": "Tripod", "version": "unversioned" },
        "paths": paths,
        "components": { "schemas": schemas },
    })
}

fn collect_references(schema: &Value, names: &mut Vec<String>) {
    match schema {
        Value::Object(fields) => {
            if let Some(Value::String(reference)) = fields.get("$ref") {
                names.push(short_name(reference.rsplit('/').next().unwrap_or(reference)));
            }
            fields.values().for_each(|value| collect_references(value, names));
        }
        Value::Array(items) => items.iter().for_each(|value| collect_references(value, names)),
        _ => {}
    }
}

fn group_version_kind(resource: &kinds::Resource) -> Value {
    json!({ "group": resource.group, "version": resource.version, "kind": resource.kind })
}

fn add_paths(resource: &kinds::Resource, paths: &mut Map<String, Value>) {
    let kinds::ResourceInfo { group, version, plural, .. } = &**resource;
    let root = if group.is_empty() {
        format!("/api/{version}")
    } else {
        format!("/apis/{group}/{version}")
    };
    let scope = if resource.is_namespaced { "/namespaces/{namespace}" } else { "" };
    let operation = |action: &str, takes_validation: bool| {
        let parameter = json!({
            "name": "fieldValidation", "in": "query", "schema": { "type": "string", "uniqueItems": true },
        });
        json!({
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": group_version_kind(resource),
            "parameters": if takes_validation { vec![parameter] } else { vec![] },
            "responses": { "200": { "description": "OK" } },
        })
    };
    let mut collection = json!({ "post": operation("post", true) });
    if resource.is_stored() {
        collection["get"] = operation("list", false);
        collection["delete"] = operation("deletecollection", false);
        let item = json!({
            "get": operation("get", false),
            "put": operation("put", true),
            "patch": operation("patch", true),
            "delete": operation("delete", false),
        });
        paths.insert(format!("{root}{scope}/{plural}/{{name}}"), item);
    }
    if resource.is_stored() && resource.is_namespaced {
        paths.insert(format!("{root}/{plural}"), json!({ "get": operation("list", false) }));
    }
    paths.insert(format!("{root}{scope}/{plural}"), collection);
}
