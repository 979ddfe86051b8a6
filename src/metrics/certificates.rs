//! Metric families for certificates and token keys.

use tripod_net::tls::CertificateStatus;

use super::text::TextEncoder;
use crate::service::Service;

pub(super) fn families(text: &mut TextEncoder, client: &Service) {
    let report = client.certificates().report();
    let mut times = |name, help, time: fn(&CertificateStatus) -> Option<i64>| {
        let mut family = text.family(name, "gauge", help);
        for status in &report.certificates {
            if let Some(time) = time(status) {
                let (name, fingerprint) = (status.name.as_str(), status.short_fingerprint());
                family.sample(&[("name", name), ("fingerprint", fingerprint)], time);
            }
        }
    };
    times(
        "tripod_certificate_expiry_timestamp_seconds",
        "When a certificate in use expires, or a CRL is due for an update.",
        |status| Some(status.not_after),
    );
    times(
        "tripod_certificate_renewal_timestamp_seconds",
        "When the member will renew a certificate that it has issued itself.",
        |status| status.renew_at,
    );
    text.gauge(
        "tripod_certificate_reload_errors",
        "Changed certificate or token key files that cannot be loaded.",
        report.certificate_errors.len(),
    );
    let help = "Whether a rotation of the Kubernetes CAs or the token key is unfinished.";
    let mut family = text.family("tripod_kubernetes_rotation_in_progress", "gauge", help);
    for (key, is_rotating) in client.certificates().rotations() {
        family.sample(&[("key", key)], u8::from(is_rotating));
    }
    let help = "The files in the trusted-keys directory of --auth-token that are loaded.";
    let mut family = text.family("tripod_auth_token_trusted_key", "gauge", help);
    for file in client.trusted_token_keys() {
        family.sample(&[("file", &file)], 1);
    }
}
