//! Deletes old CertificateSigningRequests. A node may have only a few and cannot delete them.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

use crate::{
    resources::signing_requests,
    runtime::controller::{Controller, Key, Now, Plan, Snapshot, Watches, Write},
};

/// How long a request is kept, in seconds. Kubernetes keeps a pending one for as long.
const TTL_S: i64 = 24 * 3600;

/// Deletes each request a day after its creation, whether or not it was signed.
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
        match request.created_at.saturating_add(TTL_S).saturating_sub(now.seconds) {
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
    use crate::{cache::Change, object::Object};

    #[test]
    fn deletes_a_request_after_a_day() {
        let key = Key::new("", "renewal");
        let metadata = json!({ "name": "renewal", "creationTimestamp": time::format(1000) });
        let value = json!({ "metadata": metadata }).to_string().into();
        let kv = KeyValue { value, ..KeyValue::default() };
        let request = Object::decode(signing_requests(), &key, &kv, Duration::ZERO).unwrap();
        let mut snapshot = Snapshot::default();
        snapshot.apply(&Change { revision: 1, old: None, new: Some(request.clone().into()) });
        let plan_at = |seconds| {
            CsrCleaner.reconcile(&key, &snapshot, Now { seconds, monotonic: Duration::ZERO })
        };
        let early = plan_at(1000 + TTL_S - 5);
        assert_eq!(
            (early.writes().len(), early.requeue_delay()),
            (0, Some(Duration::from_secs(5)))
        );
        assert_eq!(plan_at(1000 + TTL_S).writes(), [Write::delete(&request)]);
    }
}
