//! Discovery, version, OpenAPI and health endpoints.

use hyper::header::{ACCEPT, HeaderValue};
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{GROUPS, Resource, builtin, versions},
    openapi,
    status::Status,
};

use super::{
    RequestContext,
    response::{Content, Reply},
};

/// Minor version of the Kubernetes API that is served.
pub(super) const MINOR: u8 = 36;
/// Verbs supported by stored resources.
const VERBS: [&str; 8] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// An empty OpenAPI v2 document. kubectl requests one before it reads a `List`.
const EMPTY_OPENAPI_V2: &[u8] = b"\x0a\x032.0";

/// Handles a non-resource URL.
pub(super) fn handle(path: &str, ctx: &RequestContext, version: &str) -> Result<Reply, Status> {
    let accept = ctx.headers.get(ACCEPT).and_then(|value: &HeaderValue| value.to_str().ok());
    let is_aggregated = accept.is_some_and(|accept| {
        accept.split(',').any(|entry| {
            entry.contains("as=APIGroupDiscoveryList")
                && entry.contains("v=v2")
                && !entry.contains("v2beta1")
        })
    });
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    Ok(match parts.as_slice() {
        ["api"] if is_aggregated => aggregated_discovery(&[""]),
        ["apis"] if is_aggregated => aggregated_discovery(GROUPS.get(1..).unwrap_or_default()),
        ["api"] => {
            json!({ "kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [] })
                .into()
        }
        ["apis"] => {
            let groups: Vec<Value> = GROUPS.iter().skip(1).map(|group| api_group(group)).collect();
            json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups }).into()
        }
        ["api", "v1"] => resources("", "v1").into(),
        ["apis", group] if GROUPS.contains(group) && !group.is_empty() => {
            let mut object = api_group(group);
            object["kind"] = "APIGroup".into();
            object["apiVersion"] = "v1".into();
            object.into()
        }
        ["apis", group, version] if !group.is_empty() && versions(group).contains(version) => {
            resources(group, version).into()
        }
        ["version"] => version_info(version).into(),
        [name @ ("healthz" | "livez" | "readyz")] if ctx.query.is_true("verbose") => {
            Reply::text(&format!("[+]ping ok\n[+]etcd ok\n{name} check passed\n"))
        }
        ["healthz" | "livez" | "readyz", ..] => Reply::text("ok"),
        ["openapi", "v2"] => Reply::new(Content::Bytes {
            content_type: "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
            bytes: EMPTY_OPENAPI_V2.into(),
            is_gzipped: false,
        }),
        ["openapi", "v3"] => openapi_index().into(),
        ["openapi", "v3", rest @ ..] => {
            let document = openapi::document(&rest.join("/")).ok_or_else(Status::no_such_path)?;
            let bytes = document.gzipped.into();
            Reply::new(Content::Bytes { content_type: "application/json", bytes, is_gzipped: true })
        }
        [""] => {
            let groups = GROUPS.iter().skip(1).map(|group| format!("/apis/{group}"));
            let paths: Vec<String> =
                ["/api", "/api/v1", "/apis"].map(str::to_owned).into_iter().chain(groups).collect();
            json!({ "paths": paths }).into()
        }
        _ => return Err(Status::no_such_path()),
    })
}

fn version_info(version: &str) -> Value {
    json!({
        "major": "1", "minor": MINOR.to_string(), "gitVersion": format!("v1.{MINOR}.0+{version}"),
        "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "", "compiler": "rustc", "platform": "linux/amd64",
    })
}

fn openapi_index() -> Value {
    let paths = openapi::DOCUMENTS.iter().map(|document| {
        let path = document.path();
        let location =
            json!({ "serverRelativeURL": format!("/openapi/v3/{path}?hash={}", document.hash) });
        (path, location)
    });
    json!({ "paths": paths.collect::<serde_json::Map<_, _>>() })
}

fn api_group(group: &str) -> Value {
    let version =
        |version: &str| json!({ "groupVersion": format!("{group}/{version}"), "version": version });
    let versions: Vec<Value> = versions(group).into_iter().map(version).collect();
    json!({ "name": group, "versions": versions, "preferredVersion": versions.first() })
}

fn verbs(resource: &Resource) -> Vec<&'static str> {
    if !resource.is_stored() {
        return vec!["create"];
    }
    let is_served =
        |verb: &&str| *verb != "deletecollection" || resource.builtin_kind() != "Namespace";
    VERBS.into_iter().filter(is_served).collect()
}

fn categories(resource: &Resource) -> Option<Value> {
    (!resource.categories.is_empty()).then(|| json!(resource.categories))
}

/// Builds the unaggregated `APIResourceList` of a group version.
fn resources(group: &str, version: &str) -> Value {
    let mut list = Vec::new();
    for resource in
        builtin().iter().filter(|resource| resource.group == group && resource.version == version)
    {
        let mut entry = json!({
            "name": resource.plural, "singularName": resource.kind.to_lowercase(), "namespaced": resource.is_namespaced,
            "kind": resource.kind, "verbs": verbs(resource),
        });
        if !resource.short_names.is_empty() {
            entry["shortNames"] = json!(resource.short_names);
        }
        if let Some(categories) = categories(resource) {
            entry["categories"] = categories;
        }
        list.push(entry);
        for sub in &resource.subresources {
            let (sub_group, version, kind) = sub.kind.unwrap_or(("", "", &resource.kind));
            let mut entry = json!({
                "name": format!("{}/{}", resource.plural, sub.name), "singularName": "",
                "namespaced": resource.is_namespaced, "kind": kind, "verbs": sub.verbs,
            });
            if sub.kind.is_some() {
                entry["group"] = sub_group.into();
                entry["version"] = version.into();
            }
            list.push(entry);
        }
    }
    let version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": list })
}

/// Builds the aggregated discovery response, which lists all resources of `groups`.
fn aggregated_discovery(groups: &[&str]) -> Reply {
    let gvk = |(group, version, kind): (&str, &str, &str)| json!({ "group": group, "version": version, "kind": kind });
    let entry = |resource: &Resource| {
        let subresources = resource.subresources.iter().map(|sub| {
            let kind = sub.kind.unwrap_or((&resource.group, &resource.version, &resource.kind));
            json!({ "subresource": sub.name, "responseKind": gvk(kind), "verbs": sub.verbs })
        });
        let mut entry = json!({
            "resource": resource.plural, "responseKind": gvk((&resource.group, &resource.version, &resource.kind)),
            "scope": if resource.is_namespaced { "Namespaced" } else { "Cluster" },
            "singularResource": resource.kind.to_lowercase(), "verbs": verbs(resource),
            "subresources": subresources.collect::<Vec<_>>(),
        });
        if !resource.short_names.is_empty() {
            entry["shortNames"] = json!(resource.short_names);
        }
        if let Some(categories) = categories(resource) {
            entry["categories"] = categories;
        }
        entry
    };
    let items: Vec<Value> = groups
        .iter()
        .map(|group| {
            let version = |version: &str| {
                let resources = builtin()
                    .iter()
                    .filter(|resource| resource.group == *group && resource.version == version);
                let resources: Vec<Value> = resources.map(entry).collect();
                json!({ "version": version, "resources": resources, "freshness": "Current" })
            };
            let versions: Vec<Value> = versions(group).into_iter().map(version).collect();
            json!({ "metadata": { "name": group }, "versions": versions })
        })
        .collect();
    let list = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items,
    });
    Reply::new(Content::Bytes {
        content_type: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        bytes: list.to_string().into(),
        is_gzipped: false,
    })
}
