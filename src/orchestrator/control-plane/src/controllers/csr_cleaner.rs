//! Deletes old CertificateSigningRequests. A node may have only a few and cannot delete them.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use tripod_kube_api::meta::text;

use crate::{
    object::Object,
    resources::signing_requests,
    runtime::controller::{Controller, Key, Now, Plan, Snapshot, Watches, Write},
};

/// How long a request is kept, in seconds. Kubernetes keeps a pending one for as long.
const TTL_S: i64 = 24 * 3600;

/// Returns when the certificate in a request expires, in Unix seconds, if it has one.
fn certificate_expiry(request: &Object) -> Option<i64> {
    let pem = STANDARD.decode(text(&request.value(), "status.certificate")).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// Deletes each request a day after its creation, or earlier if its certificate expires.
#[derive(Debug)]
pub(super) struct CsrCleaner;

impl Controller for CsrCleaner {
    fn name(&self) -> &'static str {
        "certificate-cleaner"
    }

    fn watches(&self) -> Watches {
        Watches::of::<CertificateSigningRequest>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        let request = snapshot.get(signing_requests(), key);
        let Some(request) = request.filter(|request| !request.is_terminating) else { return plan };
        let expiry = certificate_expiry(request).unwrap_or(i64::MAX);
        match request.created_at.saturating_add(TTL_S).min(expiry).saturating_sub(now.seconds) {
            ..=0 => plan.push(Write::delete(request)),
            remaining_s => plan.requeue_after(Duration::from_secs(remaining_s.unsigned_abs())),
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tripod_kube_api::time;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{
        ca::{ClusterCa, Subject},
        cache::Change,
    };

    #[test]
    fn deletes_a_request_after_a_day() {
        assert_deleted_after(TTL_S, "");
    }

    #[test]
    fn deletes_a_request_when_its_certificate_expires() {
        let ca = ClusterCa::generate(0).unwrap();
        let subject = Subject { name: "node".to_owned(), ..Subject::default() };
        for (lifetime_s, kept_s) in [(60, 60), (2 * TTL_S, TTL_S)] {
            let issued = ca.with_lifetime(lifetime_s).issue(&subject, 1000).unwrap();
            assert_deleted_after(kept_s, &issued.certificate);
        }
    }

    fn assert_deleted_after(kept_s: i64, certificate: &str) {
        let key = Key::new("", "renewal");
        let metadata = json!({ "name": "renewal", "creationTimestamp": time::format(1000) });
        let status = json!({ "certificate": STANDARD.encode(certificate) });
        let value = json!({ "metadata": metadata, "status": status }).to_string().into();
        let kv = KeyValue { value, ..KeyValue::default() };
        let request = Object::decode(signing_requests(), &key, &kv, Duration::ZERO).unwrap();
        let mut snapshot = Snapshot::default();
        snapshot.apply(&Change { revision: 1, old: None, new: Some(request.clone().into()) });
        let plan_at = |seconds| {
            CsrCleaner.reconcile(&key, &snapshot, Now { seconds, monotonic: Duration::ZERO })
        };
        let early = plan_at(1000 + kept_s - 5);
        assert_eq!(
            (early.writes().len(), early.requeue_delay()),
            (0, Some(Duration::from_secs(5)))
        );
        assert_eq!(plan_at(1000 + kept_s).writes(), [Write::delete(&request)]);
    }
}
