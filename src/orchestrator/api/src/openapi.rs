//! OpenAPI documents: v3 for each group version, and v2 for the whole API.
//!
//! kubectl and Helm use them to check that `PATCH` supports `fieldValidation`, to map paths to
//! kinds, to compute strategic merge patches and for `explain`. Building one is expensive, so
//! callers cache it by [`hash`].

mod builtin;
mod gnostic;
mod paths;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use self::builtin::Definitions;
use crate::{
    kinds,
    resource::Resource,
    resource_info::{fingerprint, schema_name},
    structural,
};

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

/// Returns the paths of the built-in discovery documents above the group versions, such as `apis/apps`.
pub fn discovery_roots() -> impl Iterator<Item = String> {
    let groups = kinds::builtin().iter().map(|it| &it.group).filter(|group| !group.is_empty());
    let groups: BTreeSet<_> = groups.map(|group| format!("apis/{group}")).collect();
    ["api", "apis", "version"].map(str::to_owned).into_iter().chain(groups)
}

/// Returns the path of a group version, such as `apis/apps/v1`.
#[must_use]
pub fn root(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Builds the OpenAPI v3 document of a [`root`] and its resources, or of one of [`discovery_roots`].
#[must_use]
pub fn v3(resources: &[Resource], root: &str) -> Value {
    let is_described = !resources.iter().any(|resource| resource.is_custom());
    let roots = is_described.then(|| root.to_owned());
    let (paths, schemas) = paths_and_schemas(resources, roots, Dialect::V3);
    let mut document = json!({ "openapi": "3.0.0", "info": info() });
    document["paths"] = paths.into();
    document["components"]["schemas"] = schemas.into();
    document
}

/// Builds the OpenAPI v2 document of some resources.
#[must_use]
pub fn v2(resources: &[Resource]) -> Value {
    let builtin = resources.iter().filter(|resource| !resource.is_custom());
    let roots: BTreeSet<_> = builtin.map(|it| root(&it.group, &it.version)).collect();
    let roots = discovery_roots().chain(roots);
    let (paths, schemas) = paths_and_schemas(resources, roots, Dialect::V2);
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
    roots: impl IntoIterator<Item = String>,
    dialect: Dialect,
) -> (Map<String, Value>, Map<String, Value>) {
    let mut schemas = Schemas { definitions: Definitions::load(), all: Map::new(), dialect };
    let mut paths = Map::new();
    for resource in resources {
        paths::add(resource, &mut schemas, &mut paths);
    }
    for root in roots {
        paths::add_discovery(&root, &mut schemas, &mut paths);
    }
    (paths, schemas.all)
}

/// The schemas of a document, which are added as its paths refer to them.
struct Schemas {
    definitions: Definitions,
    all: Map<String, Value>,
    dialect: Dialect,
}

impl Schemas {
    /// Adds a built-in type such as `meta.v1.Status`, and returns its full name.
    fn builtin(&mut self, short_name: &str) -> String {
        self.definitions.move_to(short_name, &mut self.all, self.dialect).unwrap_or_default()
    }

    /// Adds a built-in kind, and returns its full name.
    fn kind(&mut self, kind: (&str, &str, &str)) -> String {
        let name = self.builtin(&schema_name(kind.0, kind.1, kind.2));
        self.set_kind(&name, kind);
        name
    }

    fn set_kind(&mut self, name: &str, kind: (&str, &str, &str)) {
        if let Some(schema) = self.all.get_mut(name) {
            schema["x-kubernetes-group-version-kind"] = json!([group_version_kind(kind)]);
        }
    }

    /// Adds the kind of a resource, and returns its full name.
    fn resource(&mut self, resource: &Resource) -> String {
        let kind = (&*resource.group, &*resource.version, &*resource.kind);
        let Some(definition) = resource.definition() else { return self.kind(kind) };
        self.builtin("meta.v1.ObjectMeta");
        let publish = if self.dialect == Dialect::V2 {
            structural::publish_v2
        } else {
            structural::publish_v3
        };
        let group: Vec<&str> = resource.group.rsplit('.').collect();
        let name = format!("{}.{}.{}", group.join("."), resource.version, resource.kind);
        self.all.insert(name.clone(), publish(&definition.raw_schema(&resource.version)));
        self.set_kind(&name, kind);
        name
    }

    /// Adds the list of the kind with the full name `item`, and returns its own.
    fn list(&mut self, resource: &Resource, item: &str) -> String {
        let package = item.rsplit_once('.').map_or("", |(package, _)| package);
        let name = format!("{package}.{}", resource.list_kind);
        let metadata = reference(&self.builtin("meta.v1.ListMeta"), self.dialect);
        let schema = json!({
            "description": format!("A list of {} objects.", resource.kind),
            "type": "object",
            "required": ["items"],
            "properties": {
                "apiVersion": { "type": "string" },
                "items": { "type": "array", "items": reference(item, self.dialect) },
                "kind": { "type": "string" },
                "metadata": metadata,
            },
        });
        self.all.insert(name.clone(), schema);
        self.set_kind(&name, (&resource.group, &resource.version, &resource.list_kind));
        name
    }
}

fn reference(name: &str, dialect: Dialect) -> Value {
    let root = if dialect == Dialect::V2 { "definitions" } else { "components/schemas" };
    json!({ "$ref": format!("#/{root}/{name}") })
}

fn group_version_kind((group, version, kind): (&str, &str, &str)) -> Value {
    json!({ "group": group, "version": version, "kind": kind })
}

#[cfg(test)]
mod tests {
    use super::*;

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
        for document in [v2(kinds::builtin()), v3(kinds::builtin(), "api/v1")] {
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
