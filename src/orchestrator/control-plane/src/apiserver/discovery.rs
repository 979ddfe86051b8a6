//! Discovery, version and OpenAPI endpoints.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::header::{ACCEPT, HeaderValue};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tripod_kube_api::{catalog::Catalog, kinds::Resource, status::Status};

use super::{
    ApiServer, RequestContext, resource_metrics,
    response::{Content, Reply},
};

/// Minor version of the Kubernetes API that is served.
pub(super) const MINOR: u8 = 36;

impl ApiServer {
    /// Handles a non-resource URL.
    pub(super) async fn discovery(
        &self,
        path: &str,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let accept = ctx.headers.get(ACCEPT).and_then(|value: &HeaderValue| value.to_str().ok());
        let accept = accept.unwrap_or_default();
        let is_aggregated = accept.split(',').any(|entry| {
            entry.contains("as=APIGroupDiscoveryList")
                && entry.contains("v=v2")
                && !entry.contains("v2beta1")
        });
        let catalog = self.registry.cache.catalog();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        Ok(match parts.as_slice() {
            ["api"] if is_aggregated => aggregated_list(vec![aggregated_group(&catalog, "")]),
            ["apis"] if is_aggregated => aggregated_list(self.aggregated_groups(&catalog).await),
            ["api"] => {
                json!({ "kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [] })
                    .into()
            }
            ["apis"] => {
                json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": self.api_groups(&catalog) }).into()
            }
            ["api", "v1"] => resource_list(&catalog, "", "v1").into(),
            ["apis", group] => {
                let found = self.api_groups(&catalog).into_iter().find(|found| found["name"] == *group);
                let mut object = found.ok_or_else(Status::no_such_path)?;
                object["kind"] = "APIGroup".into();
                object["apiVersion"] = "v1".into();
                object.into()
            }
            ["apis", group, version] if !group.is_empty() && catalog.versions(group).contains(version) => {
                resource_list(&catalog, group, version).into()
            }
            ["apis", resource_metrics::GROUP, resource_metrics::VERSION] if self.serves_metrics_api(&catalog) => {
                resource_metrics::resource_list().into()
            }
            ["version"] => version_info(concat!("tripod.", env!("CARGO_PKG_VERSION"))).into(),
            ["openapi", rest @ ..] => self.shared.openapi.handle(catalog, rest, accept, &ctx.headers).await?,
            [""] => {
                let groups = catalog.groups().skip(1).map(|group| format!("/apis/{group}"));
                let paths: Vec<String> =
                    ["/api", "/api/v1", "/apis"].map(str::to_owned).into_iter().chain(groups).collect();
                json!({ "paths": paths }).into()
            }
            _ => return Err(Status::no_such_path()),
        })
    }

    /// Returns the `APIGroup` of every named group, including those of aggregated servers.
    fn api_groups(&self, catalog: &Catalog) -> Vec<Value> {
        let remote = self.remote_apis();
        let mut groups: Vec<(&str, Vec<&str>)> =
            catalog.groups().skip(1).map(|group| (group, catalog.versions(group))).collect();
        if self.serves_metrics_api(catalog) {
            groups.push((resource_metrics::GROUP, vec![resource_metrics::VERSION]));
        }
        for api in &remote {
            match groups.iter_mut().find(|(group, _)| *group == api.group) {
                Some((_, versions)) if versions.contains(&api.version.as_str()) => {}
                Some((_, versions)) => versions.push(&api.version),
                None => groups.push((&api.group, vec![&api.version])),
            }
        }
        groups.iter().map(|(group, versions)| api_group(group, versions)).collect()
    }

    /// Like [`Self::api_groups`], but returns each group's `APIGroupDiscovery`.
    async fn aggregated_groups(&self, catalog: &Catalog) -> Vec<Value> {
        let remote = self.remote_apis();
        let mut groups: Vec<Value> =
            catalog.groups().skip(1).map(|group| aggregated_group(catalog, group)).collect();
        groups.extend(self.serves_metrics_api(catalog).then(resource_metrics::group_discovery));
        for (api, version) in remote.iter().zip(self.discover_remote_apis(&remote).await) {
            let group = groups.iter_mut().find(|group| group["metadata"]["name"] == api.group);
            match group.and_then(|group| group["versions"].as_array_mut()) {
                Some(versions) => {
                    versions.retain(|local| local["version"] != api.version);
                    versions.push(version);
                }
                None => {
                    groups.push(json!({ "metadata": { "name": api.group }, "versions": [version] }))
                }
            }
        }
        groups
    }
}

fn version_info(version: &str) -> Value {
    json!({
        "major": "1", "minor": MINOR.to_string(), "gitVersion": format!("v1.{MINOR}.0+{version}"),
        "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "", "compiler": "rustc", "platform": "linux/amd64",
    })
}

/// Builds an `APIGroup`. The first of `versions` is the preferred one.
fn api_group(group: &str, versions: &[&str]) -> Value {
    let version = |version: &&str| json!({ "groupVersion": format!("{group}/{version}"), "version": version });
    let versions: Vec<Value> = versions.iter().map(version).collect();
    json!({ "name": group, "versions": versions, "preferredVersion": versions.first() })
}

/// Returns the resources of a group version, sorted by name.
fn sorted<'a>(catalog: &'a Catalog, group: &str, version: &'a str) -> Vec<&'a Resource> {
    let mut resources: Vec<&Resource> = catalog.in_version(group, version).collect();
    resources.sort_by_key(|resource| &resource.plural);
    resources
}

fn with_aliases(resource: &Resource, mut entry: Value) -> Value {
    for (field, names) in
        [("shortNames", &resource.short_names), ("categories", &resource.categories)]
    {
        if !names.is_empty() {
            entry[field] = json!(names);
        }
    }
    entry
}

/// Returns the value by which storage migrators notice that a resource is stored in a new version.
fn storage_version_hash(stored: &Resource) -> String {
    let name = format!("{}/{}/{}", stored.group, stored.version, stored.kind);
    STANDARD.encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8])
}

/// Builds the unaggregated `APIResourceList` of a group version.
fn resource_list(catalog: &Catalog, group: &str, version: &str) -> Value {
    let mut list = Vec::new();
    for resource in sorted(catalog, group, version) {
        let mut entry = json!({
            "name": resource.plural, "singularName": resource.singular,
            "namespaced": resource.is_namespaced, "kind": resource.kind, "verbs": resource.verbs,
        });
        if resource.is_stored() {
            entry["storageVersionHash"] = storage_version_hash(resource.storage_resource()).into();
        }
        list.push(with_aliases(resource, entry));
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

/// Builds the `APIGroupDiscovery` of a group, which lists all its resources.
fn aggregated_group(catalog: &Catalog, group: &str) -> Value {
    let gvk = |(group, version, kind): (&str, &str, &str)| json!({ "group": group, "version": version, "kind": kind });
    let entry = |resource: &Resource| {
        let own_kind = (&*resource.group, &*resource.version, &*resource.kind);
        let subresources = resource.subresources.iter().map(|sub| {
            let kind = gvk(sub.kind.unwrap_or(own_kind));
            json!({ "subresource": sub.name, "responseKind": kind, "verbs": sub.verbs })
        });
        let entry = json!({
            "resource": resource.plural, "responseKind": gvk(own_kind),
            "scope": if resource.is_namespaced { "Namespaced" } else { "Cluster" },
            "singularResource": resource.singular, "verbs": resource.verbs,
            "subresources": subresources.collect::<Vec<_>>(),
        });
        with_aliases(resource, entry)
    };
    let version = |version: &str| {
        let resources: Vec<Value> =
            sorted(catalog, group, version).into_iter().map(entry).collect();
        json!({ "version": version, "resources": resources, "freshness": "Current" })
    };
    let versions: Vec<Value> = catalog.versions(group).into_iter().map(version).collect();
    json!({ "metadata": { "name": group }, "versions": versions })
}

fn aggregated_list(groups: Vec<Value>) -> Reply {
    let mut list = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {},
    });
    list["items"] = groups.into();
    Reply::new(Content::Bytes {
        content_type: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        bytes: list.to_string().into(),
        is_gzipped: false,
    })
}
