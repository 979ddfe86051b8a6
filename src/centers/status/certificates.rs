//! Warns about certificates that are about to expire or cannot be loaded, and lists the trusted CAs.

use jiff::Timestamp;
use serde::Serialize;
use tripod_net::tls::CertificateStatus;

use super::{NextStep, Observations};

/// The name of the operator's certificate in [`Observations::local_certificates`].
pub const OPERATOR_CERTIFICATE: &str = "operator";
/// How long before its expiry a certificate causes a warning.
pub const EXPIRY_WARNING_S: i64 = 30 * DAY_S;
const DAY_S: i64 = 24 * 3600;
const READ_LOG: &str = "journalctl -u tripod";

/// A certificate that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateWarning {
    /// What the certificate is used for. Empty for files that cannot be loaded.
    pub names: Vec<String>,
    /// The members or local files that hold it.
    pub holders: Vec<String>,
    /// Its expiry in RFC 3339 format.
    pub not_after: Option<String>,
    /// A sentence with all of the above.
    pub message: String,
    /// The next command to run.
    pub command: String,
    /// Whether connections fail because of it.
    #[serde(skip)]
    is_outage: bool,
}

/// A CA that members trust on all of the store's ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TrustedCa {
    /// Its subject.
    pub subject: String,
    /// Its SHA-256 fingerprint, in hexadecimal.
    pub fingerprint: String,
    /// The members that trust it.
    pub members: Vec<String>,
}

/// Returns whether `status` is close to its expiry. If a member renews it, half of the time that was
/// left for the renewal must also have passed.
fn is_expiring(status: &CertificateStatus, now: i64) -> bool {
    let is_overdue = |renew_at: i64| now > renew_at.midpoint(status.not_after);
    status.not_after.saturating_sub(now) < EXPIRY_WARNING_S
        && status.renew_at.is_none_or(is_overdue)
}

fn push_new(list: &mut Vec<String>, item: &str) {
    if !list.iter().any(|known| known == item) {
        list.push(item.to_owned());
    }
}

/// Returns one warning per certificate, earliest expiry first, and then the reload errors.
pub(super) fn warnings(observations: &Observations) -> Vec<CertificateWarning> {
    let now = observations.time.as_second();
    let members = &observations.members;
    let reports = members.iter().filter_map(|member| Some((&member.name, member.report.as_ref()?)));
    let reported = reports
        .clone()
        .flat_map(|(name, report)| report.certificates.iter().map(move |status| (name, status)));
    let local = observations.local_certificates.iter().map(|(file, status)| (file, status));
    let mut expiring: Vec<_> =
        reported.chain(local).filter(|(_, status)| is_expiring(status, now)).collect();
    expiring.sort_by_key(|(_, status)| (status.not_after, status.fingerprint.clone()));
    let same_certificate = expiring
        .chunk_by(|(_, a), (_, b)| (a.not_after, &a.fingerprint) == (b.not_after, &b.fingerprint));
    let errors = reports.flat_map(|(name, report)| {
        report.certificate_errors.iter().map(move |error| CertificateWarning {
            names: Vec::new(),
            holders: vec![name.clone()],
            not_after: None,
            message: format!("{name} still uses its previous certificates or keys: {error}."),
            command: READ_LOG.to_owned(),
            is_outage: false,
        })
    });
    same_certificate.filter_map(|uses| warning(observations, uses)).chain(errors).collect()
}

/// Describes one certificate, given each of its holders and uses.
fn warning(
    observations: &Observations,
    uses: &[(&String, &CertificateStatus)],
) -> Option<CertificateWarning> {
    let (_, status) = uses.first()?;
    let (mut names, mut holders) = (Vec::new(), Vec::new());
    for (holder, status) in uses {
        push_new(&mut names, &status.name);
        push_new(&mut holders, holder);
    }
    let not_after = Timestamp::from_second(status.not_after).ok()?.to_string();
    let left_s = status.not_after - observations.time.as_second();
    let when = match left_s {
        ..0 => "expired".to_owned(),
        0..7_200 => format!("expires in {left_s} s,"),
        7_200..172_800 => format!("expires in {} hours,", left_s / 3_600),
        _ => format!("expires in {} days,", left_s / DAY_S),
    };
    let kind = if status.name.ends_with("-crl") { "CRL" } else { "Certificate" };
    let note = if status.renew_at.is_some() { " Its automatic renewal is overdue." } else { "" };
    let message = format!(
        "{kind} {} ({}) of {} {when} at {not_after}.{note}",
        names.join(", "),
        status.subject,
        holders.join(", "),
    );
    let is_member = |holder: &String| observations.members.iter().any(|it| it.name == *holder);
    let is_in_use = status.name == OPERATOR_CERTIFICATE || holders.iter().any(is_member);
    let is_outage = left_s < 0 && status.is_leaf() && is_in_use;
    let command = command(observations, status);
    Some(CertificateWarning {
        names,
        holders,
        not_after: Some(not_after),
        message,
        command,
        is_outage,
    })
}

fn command(observations: &Observations, status: &CertificateStatus) -> String {
    // Without a manifest, the directory is unknown. The guide calls it `certs`.
    let dir = observations.dir.as_deref().or(observations.cluster.is_empty().then_some("certs"));
    let dir = dir.map(|dir| format!(" --dir {dir}")).unwrap_or_default();
    if !status.command.is_empty() {
        status.command.clone()
    } else if status.renew_at.is_some() {
        READ_LOG.to_owned()
    } else if status.fingerprint.is_empty() {
        format!("tripod certs revoke{dir}")
    } else if !status.is_leaf() {
        format!("tripod rotate ca{dir}")
    } else {
        format!("tripod certs renew{dir}")
    }
}

/// Returns the holders of each expired certificate that a member or the operator presents.
pub(super) fn expired(warnings: &[CertificateWarning]) -> Vec<String> {
    warnings.iter().filter(|it| it.is_outage).map(|it| it.holders.join(", ")).collect()
}

/// Returns the step for the first expired certificate.
pub(super) fn next_step(warnings: &[CertificateWarning]) -> Option<NextStep> {
    let expired = warnings.iter().find(|warning| warning.is_outage)?;
    let reason = "Replace the expired certificates.".to_owned();
    Some(NextStep { reason, command: expired.command.clone() })
}

/// Returns whether the operator's certificate has expired, which makes every member look lost.
pub(super) fn is_locked_out(warnings: &[CertificateWarning]) -> bool {
    warnings.iter().any(|warning| warning.is_outage && warning.names == [OPERATOR_CERTIFICATE])
}

pub(super) fn trusted_cas(observations: &Observations) -> Vec<TrustedCa> {
    let mut cas: Vec<TrustedCa> = Vec::new();
    for member in &observations.members {
        let Some(report) = &member.report else { continue };
        let trusted = report.certificates.iter();
        for status in trusted.filter(|status| report.trusted_cas.contains(&status.fingerprint)) {
            let CertificateStatus { subject, fingerprint, .. } = status.clone();
            match cas.iter_mut().find(|ca| ca.fingerprint == fingerprint) {
                Some(ca) => push_new(&mut ca.members, &member.name),
                None => {
                    cas.push(TrustedCa {
                        subject,
                        fingerprint,
                        members: vec![member.name.clone()],
                    });
                }
            }
        }
    }
    cas
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_30_days_ahead_unless_a_renewal_is_pending() {
        let cases = [
            ("31 days left", 31 * DAY_S, None, false),
            ("29 days left", 29 * DAY_S, None, true),
            ("expired", -1, None, true),
            ("renewal ahead", 60, Some(30), false),
            ("renewal just due", 60, Some(-10), false),
            ("renewal overdue", 60, Some(-70), true),
            ("renewal overdue, but far from expiry", 40 * DAY_S, Some(-80 * DAY_S), false),
        ];
        for (name, not_after, renew_at, want) in cases {
            let status = CertificateStatus { not_after, renew_at, ..CertificateStatus::default() };
            assert_eq!(is_expiring(&status, 0), want, "{name}");
        }
    }
}
