//! API aggregation: the servers that APIServices register, and their availability.
//!
//! The leader probes each server and reports the `Available` condition. Every member forwards
//! requests to available servers (`apiserver::aggregated`), and names the user in `X-Remote-*`
//! headers that the server trusts because of the member's front-proxy client certificate.
//!
//! Source: <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use hyper::Request;
use serde_json::{Value, json};
use tripod_kube_api::{
    catalog::Catalog,
    meta::{condition, is_condition_true, set_condition, text},
    status::Status,
    time,
};

use crate::{
    ca::{FRONT_PROXY_USER, MASTERS_GROUP},
    object::Object,
    outbound::{self, Destination},
    registry::{Registry, credentials::AUTHENTICATION_CONFIG_MAP},
    resources::{api_services, config_maps},
    strategy::Subresource,
};

pub(crate) const USER_HEADER: &str = "X-Remote-User";
pub(crate) const UID_HEADER: &str = "X-Remote-Uid";
pub(crate) const GROUP_HEADER: &str = "X-Remote-Group";
pub(crate) const EXTRA_HEADER_PREFIX: &str = "X-Remote-Extra-";
/// Timeout of a discovery request to an aggregated server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between probes while all servers are available.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between probes while one is not.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 16;

/// An APIService that names a Service.
#[derive(Clone, Debug)]
pub(crate) struct RemoteApi {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) is_available: bool,
    pub(crate) spec: Value,
}

impl RemoteApi {
    /// Returns `None` for a local APIService. A built-in API is always local.
    pub(crate) fn parse(mut api_service: Value) -> Option<Self> {
        let is_available = is_condition_true(&api_service, "Available");
        let spec = api_service["spec"].take();
        let (group, version) = (text(&spec, "group").to_owned(), text(&spec, "version").to_owned());
        let is_builtin = Catalog::builtin().in_group(&group).any(|found| found.version == version);
        (spec["service"].is_object() && !is_builtin).then_some(Self {
            group,
            version,
            is_available,
            spec,
        })
    }

    /// Fetches the server's `APIResourceList`.
    pub(crate) async fn discover(&self, client: &outbound::Client) -> Result<Value, String> {
        let request = Request::get(format!("/apis/{}/{}", self.group, self.version))
            .header(USER_HEADER, "system:kube-aggregator")
            .header(GROUP_HEADER, MASTERS_GROUP)
            .body(Bytes::new())
            .map_err(|error| error.to_string())?;
        let destination =
            Destination::from_api_service(&self.spec).map_err(|error| error.to_string())?;
        let list = client.fetch_json(&destination, request, PROBE_TIMEOUT).await;
        list.map_err(|error| error.to_string())
    }
}

/// Maintains the `Available` condition of all APIServices and the ConfigMap
/// `extension-apiserver-authentication`, until it is dropped. `registry` must be fenced.
pub(crate) async fn monitor(registry: &Registry) {
    registry.wait_for_bootstrap().await;
    loop {
        let mut changes = registry.cache.watch(api_services(), registry.cache.revision());
        let checks = stream::iter(registry.cache.objects(api_services(), ""))
            .map(|api_service| update_availability(registry, api_service))
            .buffer_unordered(PROBES_MAX)
            .collect::<Vec<_>>();
        let (published, checks) = tokio::join!(publish_authentication(registry), checks);
        let mut interval = PROBE_INTERVAL;
        for outcome in checks.into_iter().chain([published.map(|()| true)]) {
            if let Err(error) = &outcome {
                tracing::debug!(%error, "failed to update API aggregation state; retrying");
            }
            if outcome != Ok(true) {
                interval = RETRY_INTERVAL;
            }
        }
        let _ = tokio::time::timeout(interval, changes.next()).await;
    }
}

/// Probes an APIService and records a changed result. Returns whether it is available.
async fn update_availability(registry: &Registry, object: Arc<Object>) -> Result<bool, Status> {
    let mut api_service = object.value();
    let (is_available, reason, message) = match RemoteApi::parse(api_service.clone()) {
        None => (true, "Local", "Local APIServices are always available".to_owned()),
        Some(remote) => match remote.discover(&registry.outbound).await {
            Ok(_) => (true, "Passed", "all checks passed".to_owned()),
            Err(error) => (false, failure_reason(registry, &remote.spec["service"]), error),
        },
    };
    // The message of a failure varies with the endpoint, so it alone causes no write.
    let is_current = is_condition_true(&api_service, "Available") == is_available
        && condition(&api_service, "Available").is_some_and(|old| old["reason"] == reason);
    if !is_current {
        let available = json!({
            "type": "Available", "status": if is_available { "True" } else { "False" },
            "reason": reason, "message": message, "lastTransitionTime": time::format(registry.env.now()),
        });
        set_condition(&mut api_service, available);
        let (name, replace) = (&object.key.name, |_: &Value| Ok(api_service.clone()));
        registry.update(api_services(), "", name, Subresource::Status, false, replace).await?;
    }
    Ok(is_available)
}

/// Returns Kubernetes' reason for a failed probe of the server behind a Service reference.
fn failure_reason(registry: &Registry, reference: &Value) -> &'static str {
    let (namespace, name) = (text(reference, "namespace"), text(reference, "name"));
    let port = reference["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443);
    match outbound::service(&registry.cache, namespace, name) {
        Err(_) => "ServiceNotFound",
        Ok(service) if text(&service, "spec.type") == "ExternalName" => "FailedDiscoveryCheck",
        Ok(service) => match outbound::port_endpoints(&registry.cache, &service, port) {
            Ok(_) => "FailedDiscoveryCheck",
            Err(_) => "MissingEndpoints",
        },
    }
}

/// Creates or repairs the authentication ConfigMap.
async fn publish_authentication(registry: &Registry) -> Result<(), Status> {
    const NAMESPACE: &str = "kube-system";
    let list = |entry: &str| json!([entry]).to_string();
    let data = json!({
        "client-ca-file": registry.ca_certificate.get(),
        "requestheader-client-ca-file": registry.front_proxy_ca_certificate.get(),
        "requestheader-allowed-names": list(FRONT_PROXY_USER),
        "requestheader-username-headers": list(USER_HEADER),
        "requestheader-uid-headers": list(UID_HEADER),
        "requestheader-group-headers": list(GROUP_HEADER),
        "requestheader-extra-headers-prefix": list(EXTRA_HEADER_PREFIX),
    });
    let name = AUTHENTICATION_CONFIG_MAP;
    let Some(existing) = registry.cache.object(config_maps(), NAMESPACE, name) else {
        let config_map = json!({ "metadata": { "name": name }, "data": data });
        return registry.create(config_maps(), NAMESPACE, config_map, false).await.map(drop);
    };
    let mut config_map = existing.value();
    if config_map["data"] == data {
        return Ok(());
    }
    config_map["data"] = data;
    let replace = |_: &Value| Ok(config_map.clone());
    registry
        .update(config_maps(), NAMESPACE, name, Subresource::Main, false, replace)
        .await
        .map(drop)
}
