//! Conversion of custom objects between versions, including the calls to conversion webhooks.

use std::time::Duration;

use serde_json::Value;
use tripod_kube_api::{custom::conversion, kinds::Resource, meta::text, status::Status};

use crate::{
    outbound::{Client, Destination},
    settings::Environment,
};

/// Timeout of one webhook call, as in Kubernetes.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Converts custom objects of any version to the version of `target`, pruned and defaulted. Makes
/// at most one webhook call, so the caller bounds the total size. Built-in objects are unchanged.
///
/// # Errors
/// Returns an internal error if the webhook fails. Some objects may then be converted.
pub(crate) async fn convert(
    client: &Client,
    env: &(dyn Environment + 'static),
    target: &Resource,
    objects: &mut [Value],
) -> Result<(), Status> {
    let mut remaining: Vec<&mut Value> = objects
        .iter_mut()
        .filter_map(|object| (!conversion::convert_locally(target, object)).then_some(object))
        .collect();
    let config = target.definition().and_then(|definition| definition.conversion_webhook());
    let (Some(first), Some(config)) = (remaining.first(), config) else { return Ok(()) };
    let source = format!("{}, Kind={}", text(first, "apiVersion"), target.kind);
    let failed = |cause: String| {
        Status::internal(format_args!("conversion webhook for {source} failed: {cause}"))
    };
    let destination =
        Destination::from_client_config(config).map_err(|error| failed(error.to_string()))?;
    let uid = env.uid();
    let body = conversion::review(target, &uid, &remaining).to_string().into_bytes();
    let reply = client.post_json(&destination, body, WEBHOOK_TIMEOUT).await;
    let reply = reply.map_err(|error| failed(error.to_string()))?;
    conversion::apply_reply(target, &uid, reply, &mut remaining).map_err(failed)
}
