//! Forwards requests to aggregated API servers, and merges their groups into discovery.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use hyper::header::{HeaderName, HeaderValue, LOCATION};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::Instant;
use tripod_kube_api::{
    catalog::Catalog,
    kinds::version_rank,
    meta::{items, text},
    status::Status,
};

use super::{
    ApiServer, RequestContext,
    response::{Content, Reply},
    target::{split_watch_prefix, verb},
};
use crate::{
    aggregation::{EXTRA_HEADER_PREFIX, GROUP_HEADER, RemoteApi, UID_HEADER, USER_HEADER},
    authz::Action,
    outbound::Destination,
    resources::api_services,
};

/// Age at which a server's resource list is fetched again, in the background.
const DISCOVERY_TTL: Duration = Duration::from_secs(10);
/// How long discovery waits for the first resource list of a server.
const DISCOVERY_WAIT: Duration = Duration::from_secs(1);

/// The resources of aggregated servers, by group and version. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemoteDiscovery(Arc<Mutex<BTreeMap<(String, String), Discovered>>>);

#[derive(Debug, Default)]
struct Discovered {
    requested_at: Option<Instant>,
    /// `APIResourceDiscovery` entries from the last successful request.
    resources: Option<Vec<Value>>,
}

impl ApiServer {
    /// Returns the aggregated server that a path belongs to, if any.
    pub(super) fn remote_api(&self, path: &str) -> Option<RemoteApi> {
        let mut segments = path.strip_prefix("/apis/")?.split('/');
        let (group, version) = (segments.next()?, segments.next()?);
        // The APIService of a built-in group need not be decoded for each request.
        if Catalog::builtin().in_version(group, version).next().is_some() {
            return None;
        }
        let api_service =
            self.registry.cache.object(api_services(), "", &format!("{version}.{group}"))?;
        RemoteApi::parse(api_service.value())
            .filter(|api| api.group == group && api.version == version)
    }

    /// Returns all aggregated servers, with the preferred groups and versions first.
    pub(super) fn remote_apis(&self) -> Vec<RemoteApi> {
        let api_services = self.registry.cache.objects(api_services(), "");
        let mut apis: Vec<RemoteApi> =
            api_services.iter().filter_map(|object| RemoteApi::parse(object.value())).collect();
        let priority = |api: &RemoteApi| {
            ["groupPriorityMinimum", "versionPriority"].map(|field| api.spec[field].as_i64())
        };
        apis.sort_by(|a, b| {
            let by_priority = priority(b).cmp(&priority(a));
            by_priority.then_with(|| version_rank(&a.version).cmp(&version_rank(&b.version)))
        });
        apis
    }

    /// Authorizes a request and forwards it in the user's name.
    pub(super) async fn forward_to_remote_api(
        &self,
        api: &RemoteApi,
        path: &str,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        self.authorize_remote(api, path, &ctx)?;
        let unavailable = |cause: &dyn std::fmt::Display| {
            Status::unavailable(format!(
                "failed to reach APIService {}.{}: {cause}",
                api.version, api.group
            ))
        };
        if !api.is_available {
            return Err(unavailable(&"service unavailable; see its Available condition"));
        }
        let mut request = ctx.forwarded_request(path)?;
        let user = &ctx.user;
        let groups = user.groups.iter().map(|group| (GROUP_HEADER, group));
        let identity =
            [(USER_HEADER, &user.name), (UID_HEADER, &user.uid)].into_iter().chain(groups);
        let extra = user.extra.iter().flat_map(|(key, values)| {
            let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
            values.iter().map(move |value| (format!("{EXTRA_HEADER_PREFIX}{key}"), value))
        });
        let identity = identity.map(|(name, value)| (name.to_owned(), value)).chain(extra);
        for (name, value) in identity.filter(|(_, value)| !value.is_empty()) {
            // Surrounding spaces would be trimmed in transit, which names another user.
            let header =
                HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value);
            let invalid = || Status::bad_request(format!("failed to send {value:?} as {name}"));
            let name = HeaderName::try_from(&name).map_err(|_| invalid())?;
            let header = header.ok_or_else(invalid)?;
            request.headers_mut().try_append(name, header).map_err(|_| invalid())?;
        }
        let destination =
            Destination::from_api_service(&api.spec).map_err(|error| unavailable(&error))?;
        let response = self.registry.outbound.forward(&destination, request).await;
        let response = response.map_err(|error| unavailable(&error))?;
        // A client would follow the redirect with its credentials (CVE-2022-3172).
        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            return Err(Status {
                code: 502,
                ..unavailable(&"the server responded with a redirect")
            });
        }
        let response = ctx.relay(response)?;
        Ok(Reply::new(Content::Forwarded(Box::new(response))))
    }

    /// Authorizes a request for a resource that the catalog does not know.
    fn authorize_remote(
        &self,
        api: &RemoteApi,
        path: &str,
        ctx: &RequestContext,
    ) -> Result<(), Status> {
        let (cache, authorizer) = (&self.registry.cache, &self.shared.authorizer);
        // Split after decoding, as the other server will.
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let segments: Vec<&str> =
            decoded.strip_suffix('/').unwrap_or(&decoded).split('/').skip(4).collect();
        if segments.iter().any(|segment| ["", ".", ".."].contains(segment)) {
            return Err(Status::no_such_path());
        }
        let (is_watch_path, segments) = split_watch_prefix(&segments);
        let (namespace, rest) = match segments {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            all => ("", all),
        };
        let [resource, name, subresource] =
            [0, 1, 2].map(|index| rest.get(index).copied().unwrap_or_default());
        if resource.is_empty() {
            let verb = ctx.method.as_str().to_lowercase();
            let is_allowed = authorizer.allows_path(cache, &ctx.user, &verb, path);
            return if is_allowed {
                Ok(())
            } else {
                Err(Status::forbidden_path(&ctx.user.name, &verb, path))
            };
        }
        let verb = verb(&ctx.method, &ctx.query, name, is_watch_path);
        let field_selector = ctx.query.get("fieldSelector");
        let action = Action {
            verb,
            group: &api.group,
            resource,
            subresource,
            namespace,
            name,
            field_selector,
            label_selector: ctx.query.get("labelSelector"),
        };
        self.authorize_uncataloged(&ctx.user, &action)
    }

    /// Returns one `APIVersionDiscovery` per server. A server that does not respond is `Stale`.
    pub(super) async fn discover_remote_apis(&self, apis: &[RemoteApi]) -> Vec<Value> {
        let (known, now) = (&self.shared.remote_discovery, Instant::now());
        let key = |api: &RemoteApi| (api.group.clone(), api.version.clone());
        known
            .0
            .lock()
            .retain(|known, _| apis.iter().any(|api| api.is_available && key(api) == *known));
        let mut first_requests = Vec::new();
        for api in apis.iter().filter(|api| api.is_available) {
            let mut entries = known.0.lock();
            let entry = entries.entry(key(api)).or_default();
            if entry.requested_at.is_some_and(|at| now.duration_since(at) < DISCOVERY_TTL) {
                continue;
            }
            let is_first = entry.requested_at.replace(now).is_none();
            let (api, known, client) =
                (api.clone(), known.clone(), Arc::clone(&self.registry.outbound));
            let request = tokio::spawn(async move {
                let list = api.discover(&client).await;
                if let (Ok(list), Some(entry)) = (list, known.0.lock().get_mut(&key(&api))) {
                    entry.resources = Some(discovery_entries(&api, &list));
                }
            });
            first_requests.extend(is_first.then_some(request));
        }
        let _ = tokio::time::timeout(DISCOVERY_WAIT, join_all(first_requests)).await;
        let entries = known.0.lock();
        let version = |api: &RemoteApi| match entries
            .get(&key(api))
            .and_then(|entry| entry.resources.as_ref())
        {
            Some(resources) => {
                json!({ "version": api.version, "resources": resources, "freshness": "Current" })
            }
            None => json!({ "version": api.version, "freshness": "Stale" }),
        };
        apis.iter().map(version).collect()
    }
}

/// Converts an `APIResourceList` to the entries of aggregated discovery.
fn discovery_entries(api: &RemoteApi, list: &Value) -> Vec<Value> {
    let mut entries: BTreeMap<&str, Value> = BTreeMap::new();
    for resource in items(list, "resources") {
        let name = text(resource, "name");
        let (plural, subresource) = name.split_once('/').unwrap_or((name, ""));
        let kind = json!({
            "group": resource["group"].as_str().unwrap_or(&api.group),
            "version": resource["version"].as_str().unwrap_or(&api.version),
            "kind": text(resource, "kind"),
        });
        // A subresource may be listed without its parent, as in the custom metrics API.
        let entry = entries.entry(plural).or_insert_with(|| {
            json!({
                "resource": plural, "singularResource": "", "verbs": [], "subresources": [],
                "responseKind": { "group": "", "version": "", "kind": "" },
                "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
            })
        });
        // One server's malformed list must not make the whole document undecodable.
        let strings =
            |field| json!(items(resource, field).filter_map(Value::as_str).collect::<Vec<_>>());
        if subresource.is_empty() {
            entry["responseKind"] = kind;
            entry["singularResource"] = text(resource, "singularName").into();
            for field in ["verbs", "shortNames", "categories"] {
                entry[field] = strings(field);
            }
        } else if let Some(subresources) = entry["subresources"].as_array_mut() {
            subresources.push(json!({ "subresource": subresource, "responseKind": kind, "verbs": strings("verbs") }));
        }
    }
    entries.into_values().collect()
}
