//! The certificate parts of `tripod center status`.

use std::{fs, path::Path};

use tripod::centers::{
    deploy::{
        manifest::{APPLICATION_DIR, BROWSER_DIR, CLIENT_DIR},
        rendered::{CA_FILE, CERT_FILE},
    },
    status::{Assessment, OPERATOR_CERTIFICATE, Observation},
};
use tripod_net::tls::CertificateStatus;

/// Returns the clients' certificates in `dir`, and those of the members that did not respond, which
/// an expired certificate would explain.
pub(super) fn local_certificates(
    dir: &Path,
    members: &[Observation],
) -> Vec<(String, CertificateStatus)> {
    let clients = [
        (OPERATOR_CERTIFICATE, CLIENT_DIR, CERT_FILE),
        ("client-ca", CLIENT_DIR, CA_FILE),
        ("application", APPLICATION_DIR, CERT_FILE),
        ("viewer", BROWSER_DIR, CERT_FILE),
    ];
    let silent = members.iter().filter(|member| member.report.is_none());
    let silent = silent.map(|member| ("member", member.name.as_str(), CERT_FILE));
    let read = |(name, holder, file): (&str, &str, &str)| {
        let path = dir.join(holder).join(file);
        // Without TLS there are no files, and an operator may have been given only some of them.
        let pem = fs::read_to_string(&path).unwrap_or_default();
        let statuses = CertificateStatus::from_pem(name, &pem).into_iter();
        statuses.map(move |status| (path.display().to_string(), status)).collect::<Vec<_>>()
    };
    clients.into_iter().chain(silent).flat_map(read).collect()
}

/// Lists the CAs during a rotation, and the warnings with their commands.
pub(super) fn format(assessment: &Assessment) -> Vec<String> {
    let Assessment { trusted_cas, certificate_warnings, .. } = assessment;
    let mut lines = Vec::new();
    for ca in trusted_cas.iter().filter(|_| trusted_cas.len() > 1) {
        let (fingerprint, members) = (&ca.fingerprint, ca.members.join(", "));
        lines.push(format!("CA {fingerprint:.16} ({}) is trusted by {members}", ca.subject));
    }
    for warnings in certificate_warnings.chunk_by(|a, b| a.command == b.command) {
        lines.extend(warnings.iter().map(|warning| format!("Warning: {}", warning.message)));
        lines.extend(warnings.first().map(|warning| format!("  {}", warning.command)));
    }
    lines
}
