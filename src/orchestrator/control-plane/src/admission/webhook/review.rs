//! Builds an `AdmissionReview`, and interprets a webhook's response.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::{
    decode, defaults,
    kinds::schema_name,
    meta::{child_object_mut, items, text},
    patch,
    schema::Schema,
    status::Status,
};

use super::{Invocation, config::Webhook};
use crate::{
    admission::{
        Attributes, Operation,
        view::{View, own_kind},
    },
    outbound, scale,
};

/// Maximum length of a denial's message, in characters.
const MESSAGE_CHARS_MAX: usize = 32 << 10;
/// Reasons of a denial that are passed on. Clients act on these.
const REASONS: [&str; 12] = [
    "AlreadyExists",
    "BadRequest",
    "Conflict",
    "Forbidden",
    "Gone",
    "InternalError",
    "Invalid",
    "MethodNotAllowed",
    "NotFound",
    "ServiceUnavailable",
    "TooManyRequests",
    "Unauthorized",
];

/// Why a webhook did not allow a request.
pub(super) enum Failure {
    /// The webhook denied it.
    Denied(Status),
    /// The call failed or its response is malformed. The failure policy applies.
    Call(String),
}

/// A request as one webhook sees it.
pub(super) struct Review<'a> {
    attrs: &'a Attributes<'a>,
    invocation: &'a Invocation,
    client: &'a outbound::Client,
    view: View<'a>,
}

impl<'a> Review<'a> {
    pub(super) async fn new(
        attrs: &'a Attributes<'a>,
        invocation: &'a Invocation,
        object: &Value,
        client: &'a outbound::Client,
    ) -> Result<Self, Status> {
        let view = View::new(attrs, &invocation.resource, object, client).await?;
        Ok(Self { attrs, invocation, client, view })
    }

    pub(super) fn webhook(&self) -> &'a Webhook {
        &self.invocation.webhook
    }

    /// Evaluates the match conditions. One that is false outweighs one that fails.
    pub(super) fn matches_conditions(&self) -> Result<bool, String> {
        let variables = [
            ("object", &self.view.object),
            ("oldObject", &self.view.old_object),
            ("request", &self.view.request),
        ];
        let mut outcome = Ok(true);
        for (source, program) in &self.webhook().conditions {
            let result = match program {
                Ok(program) => program.matches(&variables).map_err(|error| error.to_string()),
                Err(error) => Err(error.clone()),
            };
            match result {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => {
                    outcome = Err(format!("expression '{source}' resulted in error: {error}"));
                }
            }
        }
        outcome
    }

    /// Sends the review. Returns the JSON patch of an allowing response, if it has one.
    pub(super) async fn send(&self) -> Result<Option<Value>, Failure> {
        let webhook = self.webhook();
        let failed =
            |error: &outbound::Error| Failure::Call(format!("failed to call webhook: {error}"));
        let version = webhook.review_version.ok_or_else(|| {
            Failure::Call("the webhook accepts neither AdmissionReview v1 nor v1beta1".to_owned())
        })?;
        let api_version = format!("admission.k8s.io/{version}");
        let mut review = json!({ "apiVersion": api_version, "kind": "AdmissionReview", "request": self.view.request });
        review["request"]["object"] = self.view.object.clone();
        review["request"]["oldObject"] = self.view.old_object.clone();
        let body = std::mem::take(&mut review).to_string().into_bytes();
        let destination = webhook.destination.as_ref().map_err(failed)?;
        let reply = self.client.post_json(destination, body, webhook.timeout).await;
        let reply = reply.map_err(|error| failed(&error))?;
        let invalid =
            |reason: String| Failure::Call(format!("received invalid webhook response: {reason}"));
        let response = &reply["response"];
        if !response.is_object() {
            return Err(invalid("webhook response was absent".to_owned()));
        }
        if version == "v1" {
            self.verify_v1(&reply, &api_version).map_err(invalid)?;
        }
        for warning in items(response, "warnings").filter_map(Value::as_str) {
            self.attrs.warn(warning.to_owned());
        }
        if response["allowed"] != true {
            return Err(Failure::Denied(denial(&webhook.name, &response["status"])));
        }
        if text(response, "patch").is_empty() || !webhook.is_mutating {
            return Ok(None);
        }
        let patch = STANDARD.decode(text(response, "patch")).ok();
        match patch.and_then(|patch| serde_json::from_slice(&patch).ok()) {
            Some(Value::Null) => Ok(None),
            Some(Value::Array(steps)) => Ok((!steps.is_empty()).then_some(Value::Array(steps))),
            _ => Err(Failure::Call("received undecodable patch in webhook response".to_owned())),
        }
    }

    /// Checks what `admission.k8s.io/v1` requires of a response.
    fn verify_v1(&self, reply: &Value, api_version: &str) -> Result<(), String> {
        let response = &reply["response"];
        let (uid, patch_type) = (&self.view.request["uid"], text(response, "patchType"));
        let has_patch = !text(response, "patch").is_empty();
        let problem = if response["uid"] != *uid {
            return Err(format!("expected response.uid={uid}, got {:?}", text(response, "uid")));
        } else if reply["apiVersion"] != api_version || reply["kind"] != "AdmissionReview" {
            return Err(format!(
                "expected webhook response of {api_version}, Kind=AdmissionReview, got {}, Kind={}",
                text(reply, "apiVersion"),
                text(reply, "kind")
            ));
        } else if !self.webhook().is_mutating && (has_patch || !patch_type.is_empty()) {
            "validating webhook may not return response.patch"
        } else if has_patch && patch_type != "JSONPatch" {
            "webhook returned response.patch but not response.patchType JSONPatch"
        } else if !has_patch && !patch_type.is_empty() {
            "webhook returned response.patchType but not response.patch"
        } else {
            return Ok(());
        };
        Err(problem.to_owned())
    }

    /// Returns `current` with the webhook's patch applied, decoded and defaulted like a request.
    pub(super) async fn apply_patch(
        &self,
        patch: &Value,
        current: &Value,
    ) -> Result<Value, Status> {
        let (attrs, resource, name) = (self.attrs, &self.invocation.resource, &self.webhook().name);
        let invalid = |error: &dyn std::fmt::Display| {
            Status::internal(format!("failed to apply the patch of webhook {name:?}: {error}"))
        };
        if current.is_null() {
            return Err(Status::internal(format!(
                "admission webhook {name:?} attempted to modify the object, which is not supported \
                 for this operation"
            )));
        }
        let mut patched = self.view.object.clone();
        patch::json(&mut patched, patch).map_err(|error| invalid(&error))?;
        if ["apiVersion", "kind"].into_iter().any(|field| patched[field] != self.view.object[field])
        {
            return Err(invalid(&"apiVersion and kind are immutable"));
        }
        let kind = own_kind(resource, attrs.subresource);
        let schema = match kind {
            Some((group, version, kind)) => Schema::by_name(&schema_name(group, version, kind)),
            None => resource.schema(),
        };
        if let Some(schema) = schema {
            decode::normalize(&mut patched, schema).map_err(|error| invalid(&error))?;
        }
        if attrs.subresource == "scale" {
            return Ok(scale::apply_to_parent(attrs.resource, current.clone(), &patched));
        }
        if kind.is_none() {
            patched = self.view.convert(resource, attrs.resource, patched).await?;
            defaults::apply_defaults(attrs.resource, &mut patched);
        }
        // Authorization and the storage key rest on these fields.
        let names_new_object = attrs.operation == Operation::Create && kind.is_none();
        for field in ["namespace", "resourceVersion", "name"] {
            match current["metadata"].get(field) {
                _ if attrs.operation == Operation::Connect
                    || field == "name" && names_new_object =>
                {
                    None
                }
                Some(value) => child_object_mut(&mut patched, "metadata")
                    .insert(field.to_owned(), value.clone()),
                None => child_object_mut(&mut patched, "metadata").remove(field),
            };
        }
        Ok(patched)
    }
}

/// Builds the error for a response that does not allow the request.
fn denial(name: &str, status: &Value) -> Status {
    let explanation = [text(status, "message"), text(status, "reason")]
        .into_iter()
        .find(|explanation| !explanation.is_empty())
        .map(|explanation| explanation.chars().take(MESSAGE_CHARS_MAX).collect::<String>());
    let denied = format!("admission webhook {name:?} denied the request");
    let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
    Status {
        code: code.filter(|code| (400..600).contains(code)).unwrap_or(400),
        reason: REASONS.into_iter().find(|reason| status["reason"] == *reason).unwrap_or_default(),
        message: match explanation {
            Some(explanation) => format!("{denied}: {explanation}"),
            None => format!("{denied} without explanation"),
        },
        details: if status["details"].is_object() {
            status["details"].clone()
        } else {
            Value::Null
        },
    }
}
