//! The certificates of Ingresses, read from their Secrets and kept only in memory.

use std::{collections::HashMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Secret;
use parking_lot::RwLock;
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::routes::{Routes, SecretKey, SecretUse};
use crate::AgentContext;

/// Delay before Secrets that could not be read are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Limit on a PEM certificate chain, which is sent in every handshake.
const CHAIN_BYTES_MAX: usize = 64 << 10;
/// Limit on the certificates and keys of all namespaces. One may take as much as it leaves free.
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// What a namespace may have even so.
const NAMESPACE_BYTES_MIN: usize = 128 << 10;
/// Sizes are rounded up to this, so that a renewed certificate usually counts the same.
const UNIT_BYTES: usize = 8 << 10;

/// The usable certificates, by Secret.
#[derive(Default)]
pub(super) struct Certificates(RwLock<HashMap<SecretKey, (Arc<CertifiedKey>, Secret)>>);

impl std::fmt::Debug for Certificates {
    /// Omits the private keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.read().keys()).finish()
    }
}

impl Certificates {
    pub(super) fn get(&self, secret: &SecretKey) -> Option<Arc<CertifiedKey>> {
        self.0.read().get(secret).map(|(certificate, _)| Arc::clone(certificate))
    }

    /// Returns the Secrets that the certificates were read from.
    pub(super) fn secrets(&self) -> Vec<(SecretKey, Secret)> {
        self.0.read().iter().map(|(key, (_, secret))| (key.clone(), secret.clone())).collect()
    }

    /// Adds or replaces a certificate, or returns why the Secret has none.
    pub(super) fn insert(&self, key: SecretKey, secret: Secret) -> Result<(), String> {
        let mut data = secret.data.unwrap_or_default();
        data.retain(|name, _| name == "tls.crt" || name == "tls.key");
        let secret = Secret { data: Some(data), ..Secret::default() };
        let certificate = parse(&secret)?;
        let mut all = self.0.write();
        if !has_room(all.iter().map(|(key, (_, it))| (key, size(it))), &key, size(&secret)) {
            return Err("the certificates of the namespace take too much of the node's memory; \
                        remove some, and then change this Secret"
                .to_owned());
        }
        all.insert(key, (certificate, secret));
        Ok(())
    }

    /// Reads each Secret that the routes need, and again when its revision changes. If a Secret
    /// becomes invalid, its previous certificate stays in use. Never returns.
    pub(super) async fn load(
        &self,
        agent: &AgentContext,
        mut routes: watch::Receiver<Arc<Routes>>,
        changed: &Notify,
    ) {
        let mut revisions: HashMap<SecretKey, u64> = HashMap::new();
        loop {
            let current = Arc::clone(&routes.borrow_and_update());
            revisions.retain(|key, _| current.secrets.contains_key(key));
            self.0.write().retain(|key, _| current.secrets.contains_key(key));
            let mut has_failed = false;
            for (key, used) in &current.secrets {
                if revisions.get(key) == Some(&used.revision) {
                    continue;
                }
                let (namespace, name) = key;
                match agent.client.namespaced::<Secret>(namespace).get(name).await {
                    Ok(secret) => {
                        revisions.insert(key.clone(), used.revision);
                        match self.insert(key.clone(), secret) {
                            Ok(()) => changed.notify_one(),
                            Err(reason) => report(agent, name, used, &reason),
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, namespace, name, "failed to read TLS Secret");
                        has_failed = true;
                    }
                }
            }
            tokio::select! {
                _ = routes.changed() => {}
                () = sleep(RETRY_INTERVAL), if has_failed => {}
            }
        }
    }
}

fn size(secret: &Secret) -> usize {
    let bytes: usize = secret.data.iter().flatten().map(|(_, value)| value.0.len()).sum();
    bytes.next_multiple_of(UNIT_BYTES)
}

/// Returns whether the Secret `key` may take `bytes`, beside or in place of those that are `held`.
fn has_room<'a>(
    held: impl Iterator<Item = (&'a SecretKey, usize)>,
    key: &SecretKey,
    bytes: usize,
) -> bool {
    let (mut own, mut total, mut replaced) = (bytes, bytes, 0);
    for (other, size) in held {
        if other == key {
            replaced = size;
        } else {
            (own, total) = (own + if other.0 == key.0 { size } else { 0 }, total + size);
        }
    }
    bytes <= replaced || own <= NAMESPACE_BYTES_MIN || total + own <= TOTAL_BYTES_MAX
}

/// Returns the certificate of a Secret, or a reason that does not quote its data.
fn parse(secret: &Secret) -> Result<Arc<CertifiedKey>, String> {
    let field = |name: &str| {
        let bytes = secret.data.as_ref().and_then(|data| data.get(name));
        bytes.map(|bytes| &bytes.0[..]).unwrap_or_default()
    };
    if field("tls.crt").len() > CHAIN_BYTES_MAX {
        return Err(format!("tls.crt is larger than {CHAIN_BYTES_MAX} bytes"));
    }
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(field("tls.crt")).collect();
    let chain = chain.ok().filter(|it| !it.is_empty()).ok_or("tls.crt has no PEM certificate")?;
    let key = PrivateKeyDer::from_pem_slice(field("tls.key"));
    let key = key.map_err(|_| "tls.key has no PEM private key")?;
    let certified = CertifiedKey::from_der(chain, key, &crate::crypto_provider());
    certified.map(Arc::new).map_err(|error| error.to_string())
}

fn report(agent: &AgentContext, secret: &str, used: &SecretUse, reason: &str) {
    let message = format!("Failed to load the certificate in Secret {secret}: {reason}");
    agent.record_event(&*used.ingress, true, "InvalidCertificate", &message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_node_still_renews_certificates_and_serves_small_namespaces() {
        let key = |namespace: &str, name: &str| (namespace.to_owned(), name.to_owned());
        let (half, held) = (TOTAL_BYTES_MAX / 2, [key("a", "1"), key("b", "1")]);
        let fits = |count, key, bytes| has_room(held[..count].iter().zip([half; 2]), &key, bytes);
        assert!(fits(0, key("a", "1"), half) && !fits(1, key("a", "2"), UNIT_BYTES));
        assert!(fits(1, key("b", "1"), half / 2) && !fits(1, key("b", "1"), half));
        assert!(fits(2, key("b", "1"), half), "a renewal");
        assert!(fits(2, key("c", "1"), NAMESPACE_BYTES_MIN) && !fits(2, key("c", "1"), 1 << 20));
    }
}
