//! Signs approved CertificateSigningRequests for client certificates and for kubelets.

use k8s_openapi::{
    ByteString,
    api::certificates::v1::{
        CertificateSigningRequest, CertificateSigningRequestCondition,
        CertificateSigningRequestSpec,
    },
};

use crate::{
    ca::{self, ClusterCa, KUBELET_SERVING_SIGNER, SIGNERS},
    cache::snapshot::Snapshot,
    object::Key,
    runtime::controller::{Controller, Now, Plan, Watches},
    settings::Subnet,
};

/// Signs approved CSRs with the cluster CA. The subnet is that of Services.
#[derive(Debug)]
pub(crate) struct CsrSigner(pub ClusterCa, pub Subnet);

/// Returns whether a request is approved and has no certificate yet.
fn needs_certificate(request: &CertificateSigningRequest) -> bool {
    let Some(status) = &request.status else { return false };
    let has = |type_: &str| {
        let mut conditions = status.conditions.iter().flatten();
        conditions.any(|entry| entry.type_ == type_ && entry.status == "True")
    };
    let is_issued = status.certificate.as_ref().is_some_and(|pem| !pem.0.is_empty());
    has("Approved") && !has("Denied") && !has("Failed") && !is_issued
}

impl CsrSigner {
    fn sign(&self, spec: &CertificateSigningRequestSpec, now: Now) -> Result<String, String> {
        let pem =
            str::from_utf8(&spec.request.0).map_err(|error| format!("spec.request: {error}"))?;
        if spec.signer_name == KUBELET_SERVING_SIGNER
            && let Some(host) = ca::api_host_in(pem, self.1)
        {
            return Err(format!(
                "a certificate for {host:.253} would let the node pose as the API"
            ));
        }
        let ttl_s = spec.expiration_seconds.map(i64::from);
        self.0.sign(pem, &spec.signer_name, ttl_s, now.seconds).map_err(|error| error.to_string())
    }
}

impl Controller for CsrSigner {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<CertificateSigningRequest>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(request) = snapshot.lister::<CertificateSigningRequest>().get(key) else {
            return plan;
        };
        // Other signer names are left to external signers.
        if !SIGNERS.contains(&request.spec.signer_name.as_str()) || !needs_certificate(&request) {
            return plan;
        }
        let signed = self.sign(&request.spec, now);
        plan.push(request.update_status(|request| {
            let status = request.status.get_or_insert_default();
            match signed {
                Ok(pem) => status.certificate = Some(ByteString(pem.into_bytes())),
                Err(message) => {
                    status.conditions.get_or_insert_default().push(
                        CertificateSigningRequestCondition {
                            type_: "Failed".to_owned(),
                            status: "True".to_owned(),
                            reason: Some("SignerValidationFailure".to_owned()),
                            message: Some(message),
                            last_update_time: Some(now.time()),
                            last_transition_time: Some(now.time()),
                        },
                    );
                }
            }
        }));
        plan
    }
}
