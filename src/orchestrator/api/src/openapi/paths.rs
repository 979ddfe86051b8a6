//! The paths and operations of a resource, with the IDs from which generated clients take the names
//! of their methods.
//!
//! Absent: `pretty`, the deprecated paths under `watch/`, and those of discovery and `proxy`.

use serde_json::{Map, Value, json};

use super::{Dialect, Schemas, group_version_kind, reference};
use crate::resource::Resource;

/// Query parameters, each as `NAME` for a string or as `NAME:TYPE`.
const WRITE: &str = "dryRun fieldManager fieldValidation";
const SELECT: &str = "continue fieldSelector labelSelector limit:integer resourceVersion \
                      resourceVersionMatch timeoutSeconds:integer";
const WATCH: &str = "allowWatchBookmarks:boolean sendInitialEvents:boolean watch:boolean";
const DELETE: &str = "dryRun gracePeriodSeconds:integer orphanDependents:boolean propagationPolicy";
const STREAMS: &str = "container stderr:boolean stdin:boolean stdout:boolean tty:boolean";
const LOG: &str = "container follow:boolean limitBytes:integer previous:boolean \
                   sinceSeconds:integer tailLines:integer timestamps:boolean";
const PATCH_TYPES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// A collection, an object or a subresource.
#[derive(Clone, Copy)]
struct Path<'a> {
    resource: &'a Resource,
    url: &'a str,
    /// The end of its operation IDs, such as `NamespacedPodStatus`.
    suffix: &'a str,
    subresource: &'a str,
    kind: (&'a str, &'a str, &'a str),
    /// The full name of the schema of `kind`.
    schema: &'a str,
}

/// Adds the paths of a resource, and the schemas that they refer to.
pub(super) fn add(resource: &Resource, schemas: &mut Schemas, paths: &mut Map<String, Value>) {
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let root = format!("/{root}/{}", resource.api_version());
    let (scope, namespaced) =
        if resource.is_namespaced { ("/namespaces/{namespace}", "Namespaced") } else { ("", "") };
    let (url, suffix) =
        (&format!("{root}{scope}/{}", resource.plural), &format!("{namespaced}{}", resource.kind));
    let (kind, schema) =
        ((&*resource.group, &*resource.version, &*resource.kind), &schemas.resource(resource));
    let collection = Path { resource, url, suffix, subresource: "", kind, schema };
    let item = Path { url: &format!("{url}/{{name}}"), ..collection };
    // The verbs of a terminating custom resource are not part of the document's hash.
    let verbs =
        if resource.is_custom() { crate::resource_info::STORAGE_VERBS } else { resource.verbs };
    for verb in verbs {
        let path =
            if ["create", "list", "deletecollection"].contains(verb) { collection } else { item };
        path.add_operation(verb, schemas, paths);
    }
    if resource.is_namespaced && verbs.contains(&"list") {
        let (url, suffix) =
            (&format!("{root}/{}", resource.plural), &format!("{}ForAllNamespaces", resource.kind));
        Path { url, suffix, ..collection }.add_operation("list", schemas, paths);
    }
    for sub in resource.subresources.iter().filter(|sub| sub.name != "proxy") {
        let path = Path {
            url: &format!("{}/{}", item.url, sub.name),
            suffix: &format!("{suffix}{}", capitalize(sub.name)),
            subresource: sub.name,
            kind: sub.kind.unwrap_or(kind),
            schema: &sub.kind.map_or_else(|| schema.clone(), |kind| schemas.kind(kind)),
            resource,
        };
        sub.verbs.iter().for_each(|verb| path.add_operation(verb, schemas, paths));
    }
}

impl Path<'_> {
    fn add_operation(&self, verb: &str, schemas: &mut Schemas, paths: &mut Map<String, Value>) {
        // The method, the action, the start of the ID, and the parameters.
        let (method, mut action, mut id, mut parameters): (_, _, _, &[&str]) = match verb {
            "get" if self.subresource == "log" => ("get", "get", "read", &[LOG]),
            "get" => ("get", "get", "read", &[]),
            "list" => ("get", "list", "list", &[SELECT, WATCH]),
            "create" => ("post", "post", "create", &[WRITE]),
            "update" => ("put", "put", "replace", &[WRITE]),
            "patch" => ("patch", "patch", "patch", &[WRITE, "force:boolean"]),
            "delete" => ("delete", "delete", "delete", &[DELETE]),
            "deletecollection" => ("delete", "deletecollection", "delete", &[SELECT, DELETE]),
            _ => return,
        };
        let mut infix = if verb == "deletecollection" { "Collection" } else { "" }.to_owned();
        if let Some(streams) = stream_parameters(self.subresource) {
            (action, id, parameters, infix) = ("connect", "connect", streams, capitalize(method));
        }
        let dialect = schemas.dialect;
        let group = if self.resource.group.is_empty() { "core" } else { &self.resource.group };
        let group: String =
            group.trim_end_matches(".k8s.io").split(['.', '-']).map(capitalize).collect();
        let version = &self.resource.version;
        let parameters = parameters.iter().flat_map(|list| list.split(' ')).map(|parameter| {
            let (name, value_type) = parameter.split_once(':').unwrap_or((parameter, "string"));
            with_type(json!({ "name": name, "in": "query" }), value_type, dialect)
        });
        let mut operation = json!({
            "operationId": format!("{id}{group}{}{infix}{}", capitalize(version), self.suffix),
            "tags": [format!("{}{}_{version}", group[..1].to_lowercase(), &group[1..])],
            "parameters": parameters.collect::<Vec<_>>(),
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": group_version_kind(self.kind),
        });
        self.add_body(action, schemas, &mut operation);
        self.add_responses(action, schemas, &mut operation);
        let entry = paths.entry(self.url).or_insert_with(|| {
            let names =
                self.url.split('/').filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'));
            let parameter = |name| json!({ "name": name, "in": "path", "required": true });
            let parameters = names.map(|name| with_type(parameter(name), "string", dialect));
            json!({ "parameters": parameters.collect::<Vec<_>>() })
        });
        entry[method] = operation;
    }

    fn add_body(&self, action: &str, schemas: &mut Schemas, operation: &mut Value) {
        let (media_types, schema): (&[&str], _) = match action {
            "post" | "put" => (&["application/json"], self.schema.to_owned()),
            // A custom resource has no patch strategies.
            "patch" if self.resource.is_custom() => {
                (&PATCH_TYPES[..3], schemas.builtin("meta.v1.Patch"))
            }
            "patch" => (&PATCH_TYPES, schemas.builtin("meta.v1.Patch")),
            "delete" | "deletecollection" => {
                (&["application/json"], schemas.builtin("meta.v1.DeleteOptions"))
            }
            _ => return,
        };
        let (schema, is_required) =
            (reference(&schema, schemas.dialect), !action.starts_with("delete"));
        if schemas.dialect == Dialect::V3 {
            let content = media_types.iter().map(|it| (*it, json!({ "schema": schema })));
            operation["requestBody"] =
                json!({ "content": Value::from_iter(content), "required": is_required });
        } else if let Some(parameters) = operation["parameters"].as_array_mut() {
            parameters.push(
                json!({ "name": "body", "in": "body", "required": is_required, "schema": schema }),
            );
            operation["consumes"] = json!(media_types);
        }
    }

    fn add_responses(&self, action: &str, schemas: &mut Schemas, operation: &mut Value) {
        let dialect = schemas.dialect;
        let schema = match action {
            _ if action == "connect" || self.subresource == "log" => json!({ "type": "string" }),
            "list" => reference(&schemas.list(self.resource, self.schema), dialect),
            "delete" if self.resource.returns_deleted_object => reference(self.schema, dialect),
            "delete" | "deletecollection" => reference(&schemas.builtin("meta.v1.Status"), dialect),
            _ => reference(self.schema, dialect),
        };
        let is_write = ["post", "put", "patch"].contains(&action);
        for (code, description) in
            [("200", "OK")].into_iter().chain(is_write.then_some(("201", "Created")))
        {
            operation["responses"][code] = match dialect {
                Dialect::V2 => json!({ "description": description, "schema": schema }),
                Dialect::V3 => json!({
                    "description": description, "content": { "application/json": { "schema": schema } },
                }),
            };
        }
    }
}

fn stream_parameters(subresource: &str) -> Option<&'static [&'static str]> {
    match subresource {
        "attach" => Some(&[STREAMS]),
        "exec" => Some(&["command", STREAMS]),
        "portforward" => Some(&["ports:integer"]),
        _ => None,
    }
}

fn with_type(mut parameter: Value, value_type: &str, dialect: Dialect) -> Value {
    match dialect {
        Dialect::V2 => parameter["type"] = value_type.into(),
        Dialect::V3 => parameter["schema"] = json!({ "type": value_type }),
    }
    parameter
}

/// Capitalizes an ASCII word.
fn capitalize(word: &str) -> String {
    let (first, rest) = word.split_at_checked(1).unwrap_or((word, ""));
    format!("{}{rest}", first.to_uppercase())
}
