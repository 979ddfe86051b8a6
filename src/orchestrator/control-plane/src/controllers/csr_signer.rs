//! Signs approved CertificateSigningRequests for node and user client certificates.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{items, text},
    time,
};

use crate::{
    ca::{ClusterCa, SIGNERS},
    cache::{Change, snapshot::Snapshot},
    object::Key,
    resources::signing_requests,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

/// Signs approved CSRs with the cluster CA.
#[derive(Debug)]
pub struct CsrSigner(pub ClusterCa);

fn has_condition(request: &Value, condition: &str) -> bool {
    items(request, "status.conditions").any(|entry| text(entry, "type") == condition)
}

impl CsrSigner {
    fn sign(&self, request: &Value, now: i64) -> Result<String, String> {
        let encoded = text(request, "spec.request");
        let decoded = STANDARD.decode(encoded).map_err(|error| format!("spec.request: {error}"))?;
        let pem = String::from_utf8(decoded).map_err(|error| format!("spec.request: {error}"))?;
        self.0
            .sign(
                &pem,
                text(request, "spec.signerName"),
                request["spec"]["expirationSeconds"].as_i64(),
                now,
            )
            .map_err(|error| error.to_string())
    }
}

impl Controller for CsrSigner {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        key_if_kind(change, signing_requests()).into_iter().collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(signing_requests(), key) else { return Plan::default() };
        let mut request = object.value();
        let is_approved = has_condition(&request, "Approved")
            && !has_condition(&request, "Denied")
            && !has_condition(&request, "Failed");
        // Other signer names are left to external signers.
        let is_supported = SIGNERS.contains(&text(&request, "spec.signerName"));
        if !is_supported || !is_approved || !text(&request, "status.certificate").is_empty() {
            return Plan::default();
        }
        match self.sign(&request, now.seconds) {
            Ok(certificate) => {
                request["status"]["certificate"] = STANDARD.encode(certificate).into()
            }
            Err(message) => {
                let timestamp = time::format(now.seconds);
                let failed = json!({
                    "type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": message,
                    "lastUpdateTime": timestamp, "lastTransitionTime": timestamp,
                });
                request["status"]["conditions"]
                    .as_array_mut()
                    .into_iter()
                    .for_each(|conditions| conditions.push(failed.clone()));
            }
        }
        Plan::from(vec![Write::status(object, request)])
    }
}
