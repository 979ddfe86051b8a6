//! Signs the requests for certificates that somebody has approved: those of nodes, and those of users.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{items, text},
    time,
};

use crate::{
    authority::{SIGNERS, Stored},
    cache::{Change, snapshot::World},
    object::Key,
    resources::signing_requests,
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// See the module.
#[derive(Debug)]
pub struct Signing(pub Stored);

fn has(request: &Value, condition: &str) -> bool {
    items(request, "status.conditions").any(|one| text(one, "type") == condition)
}

impl Signing {
    fn sign(&self, request: &Value, now: i64) -> Result<String, String> {
        let encoded = text(request, "spec.request");
        let decoded = STANDARD.decode(encoded).map_err(|error| format!("spec.request: {error}"))?;
        let asked = String::from_utf8(decoded).map_err(|error| format!("spec.request: {error}"))?;
        self.0
            .sign(
                &asked,
                text(request, "spec.signerName"),
                request["spec"]["expirationSeconds"].as_i64(),
                now,
            )
            .map_err(|error| error.to_string())
    }
}

impl Controller for Signing {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        own(change, signing_requests()).into_iter().collect()
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(found) = world.get(signing_requests(), key) else { return Plan::default() };
        let mut request = found.value();
        let is_open =
            has(&request, "Approved") && !has(&request, "Denied") && !has(&request, "Failed");
        // Others sign for their own names.
        let is_ours = SIGNERS.contains(&text(&request, "spec.signerName"));
        if !is_ours || !is_open || !text(&request, "status.certificate").is_empty() {
            return Plan::default();
        }
        match self.sign(&request, now.seconds) {
            Ok(certificate) => {
                request["status"]["certificate"] = STANDARD.encode(certificate).into()
            }
            Err(why) => {
                let moment = time::format(now.seconds);
                let failed = json!({
                    "type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": why,
                    "lastUpdateTime": moment, "lastTransitionTime": moment,
                });
                request["status"]["conditions"]
                    .as_array_mut()
                    .into_iter()
                    .for_each(|all| all.push(failed.clone()));
            }
        }
        Plan::from(vec![Write::status(found, request)])
    }
}
