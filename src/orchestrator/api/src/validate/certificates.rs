//! Validation of CertificateSigningRequests.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{
    Rules,
    field::{Field, Seen, same_except},
};
use crate::{
    meta::{condition, items},
    names::{validate_fqdn, validate_subdomain},
};

pub(crate) const CERTIFICATE_SIGNING_REQUEST: Rules =
    Rules::new(signing_request).name(crate::names::validate_path_segment).status(status);

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
const EXPIRATION_MIN_S: i64 = 600;
/// A domain, a slash, a namespace, a dot and a name.
const SIGNER_BYTES_MAX: usize = 253 + 1 + 63 + 1 + 253;

fn signing_request(object: &Field) {
    let spec = object.get("spec");
    let request = spec.get("request");
    if pem_labels(request.str()).first().is_none_or(|label| label != "CERTIFICATE REQUEST") {
        request.invalid("PEM block type must be CERTIFICATE REQUEST");
    }
    spec.get("usages").require();
    let mut usages = Seen::new();
    for usage in spec.list("usages") {
        usage.one_of(&USAGES);
        usage.unique(&mut usages);
    }
    let signer = spec.get("signerName");
    match signer.str().split_once('/') {
        _ if !signer.require() => {}
        Some(("kubernetes.io", "legacy-unknown")) => {
            signer.invalid("the legacy signerName is not allowed via this API version");
        }
        Some((domain, path)) if !path.contains('/') => {
            signer.check_text(domain, validate_fqdn);
            path.split('.').for_each(|part| _ = signer.check_text(part, validate_subdomain));
            signer.max_len(SIGNER_BYTES_MAX);
        }
        _ => signer.invalid(
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        ),
    }
    spec.get("expirationSeconds").at_least(EXPIRATION_MIN_S);
}

/// Returns the labels of the PEM blocks in base64-encoded text. A block whose content is not a DER
/// sequence has an empty label.
fn pem_labels(encoded: &str) -> Vec<String> {
    let bytes = STANDARD.decode(encoded).unwrap_or_default();
    let label = |block: &str| {
        let (label, rest) = block.split_once("-----")?;
        let (body, _) = rest.split_once("-----END ")?;
        let der = STANDARD.decode(body.split_whitespace().collect::<String>()).ok()?;
        (der.first() == Some(&0x30)).then(|| label.to_owned())
    };
    let text = String::from_utf8_lossy(&bytes);
    text.split("-----BEGIN ").skip(1).map(|block| label(block).unwrap_or_default()).collect()
}

/// Validates a write to `/status`, which may issue the certificate but not approve or deny.
fn status(old: &Value, new: &Field) {
    conditions(old, new);
    for name in ["Approved", "Denied"] {
        let (before, after) = (condition(old, name), condition(new.value, name));
        // Only the content counts, since the server fills in missing times.
        let times = ["lastUpdateTime", "lastTransitionTime"];
        if after
            .is_some_and(|after| !before.is_some_and(|before| same_except(before, after, &times)))
        {
            let verb = if before.is_none() { "add" } else { "modify" };
            let detail = format!("updates may not {verb} a condition of type \"{name}\"");
            new.get("status.conditions").forbidden(&detail);
        }
    }
    for certificate in new.changed(old, &["status.certificate"]) {
        let labels = pem_labels(certificate.str());
        if new.with(old).count("status.certificate") > 0 {
            certificate.forbidden("updates may not modify existing certificate content");
        } else if labels.is_empty() || labels.iter().any(|label| label != "CERTIFICATE") {
            certificate
                .invalid_text("<certificate data>", "must contain only CERTIFICATE PEM blocks");
        }
    }
}

/// Validates a write to `/approval`, which may approve or deny but not issue the certificate.
pub(super) fn approval(old: &Value, new: &Field) {
    conditions(old, new);
    for certificate in new.changed(old, &["status.certificate"]) {
        certificate.forbidden("updates may not set certificate content");
    }
}

fn conditions(old: &Value, new: &Field) {
    let (list, mut types) = (new.get("status.conditions"), Seen::new());
    for entry in list.items() {
        let name = entry.get("type");
        name.require();
        let is_final = matches!(name.str(), "Approved" | "Denied" | "Failed");
        entry.get("status").required_one_of(if is_final {
            &["True"]
        } else {
            &["False", "True", "Unknown"]
        });
        name.unique(&mut types);
        if matches!(name.str(), "Approved" | "Denied")
            && types.contains("Approved")
            && types.contains("Denied")
        {
            list.invalid_text(name.str(), "Approved and Denied conditions are mutually exclusive");
        }
    }
    for name in ["Approved", "Denied", "Failed"] {
        if !types.contains(name) && items(old, "status.conditions").any(|it| it["type"] == name) {
            list.forbidden(&format!("updates may not remove a condition of type \"{name}\""));
        }
    }
}
