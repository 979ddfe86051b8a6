//! The paths and operations of a resource, with the IDs from which generated clients take the names
//! of their methods.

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
const PROXY_METHODS: [&str; 7] = ["delete", "get", "head", "options", "patch", "post", "put"];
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
    let (all_url, all_suffix) =
        (&format!("{root}/{}", resource.plural), &format!("{}ForAllNamespaces", resource.kind));
    let all =
        resource.is_namespaced.then_some(Path { url: all_url, suffix: all_suffix, ..collection });
    for verb in verbs {
        let targets = match *verb {
            "list" => vec![Some(collection), all],
            "create" | "deletecollection" => vec![Some(collection)],
            "watch" => continue,
            _ => vec![Some(item)],
        };
        targets.iter().flatten().for_each(|path| path.add_operation(verb, schemas, paths));
    }
    if verbs.contains(&"watch") && !resource.is_custom() {
        let lists = [
            (Some(collection), format!("{suffix}List")),
            (all, format!("{}ListForAllNamespaces", resource.kind)),
        ];
        let lists =
            lists.into_iter().filter_map(|(path, suffix)| Some(("watchlist", path?, suffix)));
        for (verb, path, suffix) in lists.chain([("watch", item, suffix.clone())]) {
            let url = &path.url.replacen(&root, &format!("{root}/watch"), 1);
            Path { url, suffix: &suffix, ..path }.add_operation(verb, schemas, paths);
        }
    }
    for sub in &resource.subresources {
        let path = Path {
            url: &format!("{}/{}", item.url, sub.name),
            suffix: &format!("{suffix}{}", capitalize(sub.name)),
            subresource: sub.name,
            kind: sub.kind.unwrap_or(kind),
            schema: &sub.kind.map_or_else(|| schema.clone(), |kind| schemas.kind(kind)),
            resource,
        };
        if sub.name != "proxy" {
            sub.verbs.iter().for_each(|verb| path.add_operation(verb, schemas, paths));
            continue;
        }
        let (url, suffix) =
            (&format!("{}/{{path}}", path.url), &format!("{}WithPath", path.suffix));
        for path in [path, Path { url, suffix, ..path }] {
            PROXY_METHODS.iter().for_each(|method| path.add_operation(method, schemas, paths));
        }
    }
}

/// Returns a group's name in operation IDs, and in tags.
fn group_names(group: &str) -> (String, String) {
    let group = if group.is_empty() { "core" } else { group };
    let name: String =
        group.trim_end_matches(".k8s.io").split(['.', '-']).map(capitalize).collect();
    let tag = format!("{}{}", name[..1].to_lowercase(), &name[1..]);
    (name, tag)
}

/// Adds the discovery path below `root`: `version`, `api`, `apis`, or a group with or without a version.
pub(super) fn add_discovery(root: &str, schemas: &mut Schemas, paths: &mut Map<String, Value>) {
    let of_version = |group, version| {
        let (name, tag) = group_names(group);
        let id = format!("get{name}{}APIResources", capitalize(version));
        (id, format!("{tag}_{version}"), "APIResourceList")
    };
    let (id, tag, kind) = match root.split('/').collect::<Vec<_>>()[..] {
        ["api"] => ("getCoreAPIVersions".to_owned(), "core".to_owned(), "APIVersions"),
        ["apis"] => ("getAPIVersions".to_owned(), "apis".to_owned(), "APIGroupList"),
        ["api", version] => of_version("", version),
        ["apis", group, version] => of_version(group, version),
        ["apis", group] => {
            let (name, tag) = group_names(group);
            (format!("get{name}APIGroup"), tag, "APIGroup")
        }
        _ => ("getCodeVersion".to_owned(), "version".to_owned(), "Info"),
    };
    let schema = reference(&schemas.builtin(&format!("meta.v1.{kind}")), schemas.dialect);
    let responses = json!({ "200": response("OK", &schema, schemas.dialect) });
    let operation = json!({ "operationId": id, "tags": [tag], "responses": responses });
    paths.insert(format!("/{root}/"), json!({ "get": operation }));
}

fn response(description: &str, schema: &Value, dialect: Dialect) -> Value {
    match dialect {
        Dialect::V2 => json!({ "description": description, "schema": schema }),
        Dialect::V3 => json!({
            "description": description, "content": { "application/json": { "schema": schema } },
        }),
    }
}

impl Path<'_> {
    fn add_operation(&self, verb: &str, schemas: &mut Schemas, paths: &mut Map<String, Value>) {
        // The method, the action, the start of the ID, and the parameters.
        let (method, mut action, mut id, mut parameters): (_, _, _, &[&str]) = match verb {
            method if self.subresource == "proxy" => (method, "connect", "connect", &[]),
            "watch" | "watchlist" => ("get", verb, "watch", &[SELECT, WATCH]),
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
        let (group, tag) = group_names(&self.resource.group);
        let version = &self.resource.version;
        let parameters = parameters.iter().flat_map(|list| list.split(' ')).map(|parameter| {
            let (name, value_type) = parameter.split_once(':').unwrap_or((parameter, "string"));
            with_type(json!({ "name": name, "in": "query" }), value_type, dialect)
        });
        let mut operation = json!({
            "operationId": format!("{id}{group}{}{infix}{}", capitalize(version), self.suffix),
            "tags": [format!("{tag}_{version}")],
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
            let pretty = (action != "connect").then(|| json!({ "name": "pretty", "in": "query" }));
            let parameters = names.map(parameter).chain(pretty);
            let parameters = parameters.map(|parameter| with_type(parameter, "string", dialect));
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
            "watch" | "watchlist" => reference(&schemas.builtin("meta.v1.WatchEvent"), dialect),
            "list" => reference(&schemas.list(self.resource, self.schema), dialect),
            "delete" if self.resource.returns_deleted_object => reference(self.schema, dialect),
            "delete" | "deletecollection" => reference(&schemas.builtin("meta.v1.Status"), dialect),
            _ => reference(self.schema, dialect),
        };
        let is_write = ["post", "put", "patch"].contains(&action);
        for (code, description) in
            [("200", "OK")].into_iter().chain(is_write.then_some(("201", "Created")))
        {
            operation["responses"][code] = response(description, &schema, dialect);
        }
    }
}

fn stream_parameters(subresource: &str) -> Option<&'static [&'static str]> {
    match subresource {
        "attach" => Some(&[STREAMS]),
        "exec" => Some(&["command", STREAMS]),
        "proxy" => Some(&["path"]),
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
