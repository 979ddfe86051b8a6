//! OpenAPI documents: v3 for each group version, and v2 for the whole API.
//!
//! kubectl and Helm use them to check that `PATCH` supports `fieldValidation`, to map paths to
//! kinds, to compute strategic merge patches and for `explain`. Building one is expensive, so
//! callers cache it by [`hash`].

mod builtin;
mod gnostic;

use serde_json::{Map, Value, json};

use crate::{resource::Resource, resource_info::fingerprint, structural};

pub use gnostic::encode_v2;

/// The version of the OpenAPI specification.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    V2,
    V3,
}

/// Returns a value that changes whenever the document for `resources` does.
#[must_use]
pub fn hash<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> String {
    let describe = |resource: &Resource| {
        let generation = resource.definition().map(|definition| definition.generation);
        format!("{resource:?} {:?} {} {generation:?}", resource.id, resource.kind)
    };
    let parts: Vec<String> = resources.into_iter().map(describe).collect();
    let parts = parts.iter().map(String::as_bytes).chain([builtin::HASH.as_bytes()]);
    format!("{:016X}", fingerprint(parts))
}

/// Builds the OpenAPI v3 document of some resources.
#[must_use]
pub fn v3(resources: &[Resource]) -> Value {
    let (paths, schemas) = paths_and_schemas(resources, Dialect::V3);
    let mut document = json!({ "openapi": "3.0.0", "info": info() });
    document["paths"] = paths.into();
    document["components"]["schemas"] = schemas.into();
    document
}

/// Builds the OpenAPI v2 document of some resources.
#[must_use]
pub fn v2(resources: &[Resource]) -> Value {
    let (paths, schemas) = paths_and_schemas(resources, Dialect::V2);
    let mut document = json!({ "swagger": "2.0", "info": info() });
    document["paths"] = paths.into();
    document["definitions"] = schemas.into();
    document
}

fn info() -> Value {
    json!({ "title": "Tripod", "version": "unversioned" })
}

fn paths_and_schemas(
    resources: &[Resource],
    dialect: Dialect,
) -> (Map<String, Value>, Map<String, Value>) {
    let mut definitions = builtin::Definitions::load();
    let (mut paths, mut schemas) = (Map::new(), Map::new());
    for resource in resources {
        let name = if let Some(definition) = resource.definition() {
            definitions.move_to("meta.v1.ObjectMeta", &mut schemas, dialect);
            let publish = if dialect == Dialect::V2 {
                structural::publish_v2
            } else {
                structural::publish_v3
            };
            let group: Vec<&str> = resource.group.rsplit('.').collect();
            let name = format!("{}.{}.{}", group.join("."), resource.version, resource.kind);
            schemas.insert(name.clone(), publish(&definition.raw_schema(&resource.version)));
            name
        } else {
            definitions.move_to(&resource.schema_name(), &mut schemas, dialect).unwrap_or_default()
        };
        if let Some(schema) = schemas.get_mut(&name) {
            schema["x-kubernetes-group-version-kind"] = json!([group_version_kind(resource)]);
        }
        add_paths(resource, &name, dialect, &mut paths);
    }
    (paths, schemas)
}

fn reference(name: &str, dialect: Dialect) -> Value {
    let root = if dialect == Dialect::V2 { "definitions" } else { "components/schemas" };
    json!({ "$ref": format!("#/{root}/{name}") })
}

fn group_version_kind(resource: &Resource) -> Value {
    json!({ "group": resource.group, "version": resource.version, "kind": resource.kind })
}

fn add_paths(resource: &Resource, schema: &str, dialect: Dialect, paths: &mut Map<String, Value>) {
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let root = format!("/{root}/{}", resource.api_version());
    let scope = if resource.is_namespaced { "/namespaces/{namespace}" } else { "" };
    let collection = format!("{root}{scope}/{}", resource.plural);
    let item = format!("{collection}/{{name}}");
    let all_namespaces = format!("{root}/{}", resource.plural);
    for (verb, path, method, action) in [
        ("create", &collection, "post", "post"),
        ("list", &collection, "get", "list"),
        ("list", &all_namespaces, "get", "list"),
        ("deletecollection", &collection, "delete", "deletecollection"),
        ("get", &item, "get", "get"),
        ("update", &item, "put", "put"),
        ("patch", &item, "patch", "patch"),
        ("delete", &item, "delete", "delete"),
    ] {
        // The verbs of a terminating custom resource are not part of the hash.
        if resource.verbs.contains(&verb) || resource.is_custom() {
            paths.entry(path).or_insert(Value::Null)[method] =
                operation(resource, schema, action, dialect);
        }
    }
}

fn operation(resource: &Resource, schema: &str, action: &str, dialect: Dialect) -> Value {
    let mut operation = json!({
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": group_version_kind(resource),
        "responses": { "200": { "description": "OK" } },
    });
    let (media_types, body) = match action {
        "post" | "put" => (vec!["application/json"], reference(schema, dialect)),
        "patch" => {
            let mut media_types = vec![
                "application/apply-patch+yaml",
                "application/json-patch+json",
                "application/merge-patch+json",
            ];
            if !resource.is_custom() {
                media_types.push("application/strategic-merge-patch+json");
            }
            (media_types, json!({ "type": "object" }))
        }
        _ => return operation,
    };
    let parameter = |name| match dialect {
        Dialect::V2 => json!({ "name": name, "in": "query", "type": "string" }),
        Dialect::V3 => json!({ "name": name, "in": "query", "schema": { "type": "string" } }),
    };
    operation["parameters"] = json!(["dryRun", "fieldManager", "fieldValidation"].map(parameter));
    if dialect == Dialect::V2 {
        operation["consumes"] = media_types.into();
    } else {
        for media_type in media_types {
            operation["requestBody"]["content"][media_type]["schema"] = body.clone();
        }
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds;

    fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
        match value {
            Value::Object(fields) => {
                found.extend(fields.get("$ref").and_then(Value::as_str));
                fields.values().for_each(|value| references(value, found));
            }
            Value::Array(items) => items.iter().for_each(|value| references(value, found)),
            _ => {}
        }
    }

    #[test]
    fn every_reference_resolves() {
        for document in [v2(kinds::builtin()), v3(kinds::builtin())] {
            let mut found = Vec::new();
            references(&document, &mut found);
            assert!(found.len() > 500, "{}", found.len());
            for reference in found {
                assert!(document.pointer(&reference[1..]).is_some(), "{reference}");
            }
        }
    }

    /// kubectl validates a `List` against these schemas, and Helm 3 validates every object.
    #[test]
    fn raw_values_and_unions_of_a_definition_have_no_type() {
        let definitions = kinds::find("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        let document = v2(std::slice::from_ref(definitions.unwrap()));
        for suffix in ["", "SchemaPropsOrArray", "SchemaPropsOrBool", "SchemaPropsOrStringArray"] {
            let name =
                format!("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON{suffix}");
            let schema = &document["definitions"][&name];
            assert!(
                schema["description"].is_string() && schema["type"].is_null(),
                "{name}: {schema}"
            );
        }
    }

    /// The expected values are those of kube-apiserver 1.34.
    #[test]
    fn publishes_merge_strategies() {
        let document = v2(&[kinds::find("", "v1", "pods").unwrap().clone()]);
        let property = |name: &str, field: &str| {
            &document["definitions"][format!("io.k8s.api.core.v1.{name}")]["properties"][field]
        };
        let ports = property("Container", "ports");
        assert_eq!(ports["x-kubernetes-patch-merge-key"], "containerPort");
        assert_eq!(ports["x-kubernetes-list-map-keys"], json!(["containerPort", "protocol"]));
        assert_eq!(
            property("PodSpec", "volumes")["x-kubernetes-patch-strategy"],
            "merge,retainKeys"
        );
        assert_eq!(property("Pod", "spec")["$ref"], "#/definitions/io.k8s.api.core.v1.PodSpec");
        assert!(document["definitions"]["io.k8s.api.core.v1.Node"].is_null());
    }
}
