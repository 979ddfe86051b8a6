//! The certificates of `auto-tls`, and their renewal.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{CertInfo, Error, Subject, files, generate, generate::BACKDATE_S, suites};

/// Returns when a generated certificate is due for renewal, in Unix seconds: after two thirds of its
/// lifetime, or of `lifetime_s` if that has been shortened since.
pub(super) fn renewal_time(der: &[u8], lifetime_s: i64) -> Option<i64> {
    let CertInfo { not_before, not_after, .. } = CertInfo::parse(der)?;
    let issued_at = not_before + BACKDATE_S;
    Some(issued_at + lifetime_s.min(not_after - issued_at) * 2 / 3)
}

/// Returns the paths of the certificate and key in `dir`, which are named as in etcd.
fn paths(dir: &Path) -> (PathBuf, PathBuf) {
    (dir.join("cert.pem"), dir.join("key.pem"))
}

/// Returns the paths of the `auto-tls` certificate and key in `dir`, generating them if there is no
/// certificate.
///
/// # Errors
/// Returns an [`Error`] if generation fails or the certificate has no key.
pub fn self_signed(
    dir: &Path,
    hosts: &[String],
    lifetime_s: i64,
    now: i64,
) -> Result<(PathBuf, PathBuf), Error> {
    let (cert_file, key_file) = paths(dir);
    if !cert_file.exists() {
        let io = |source| Error::Io { action: "create", path: dir.to_owned(), source };
        fs::create_dir_all(dir).map_err(io)?;
        write(dir, hosts, lifetime_s, now)?;
    } else if !key_file.exists() {
        let reason = "contains a certificate but no key; remove it to regenerate them".to_owned();
        return Err(Error::File { path: dir.to_owned(), reason });
    }
    Ok((cert_file, key_file))
}

/// Replaces the `auto-tls` certificate in `dir`, if there is one and it is due or unusable.
///
/// # Errors
/// Returns an [`Error`] if generation or writing fails. The previous pair then stays valid.
pub fn renew_self_signed(
    dir: &Path,
    hosts: &[String],
    lifetime_s: i64,
    now: i64,
) -> Result<(), Error> {
    let (cert_file, key_file) = paths(dir);
    let current = files::Files::DISK.certified_key(&cert_file, &key_file, &*suites::provider(&[])?);
    let due_at = current.ok().and_then(|current| renewal_time(current.cert.first()?, lifetime_s));
    if !cert_file.exists() || due_at.is_some_and(|due_at| now < due_at) {
        return Ok(());
    }
    write(dir, hosts, lifetime_s, now)
}

fn write(dir: &Path, hosts: &[String], lifetime_s: i64, now: i64) -> Result<(), Error> {
    let (cert_file, key_file) = paths(dir);
    let subject = Subject {
        common_name: String::new(),
        organization: "tripod".to_owned(),
        hosts: hosts.to_vec(),
        server_auth: true,
        client_auth: true,
        not_before: now - BACKDATE_S,
        not_after: now + lifetime_s,
    };
    generate::sign_itself(&subject)?.replace(&cert_file, &key_file)?;
    tracing::info!(file = %cert_file.display(), "generated self-signed certificate");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::{super::read_cert_info, *};

    #[test]
    fn generates_once_and_renews_after_two_thirds() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("fixtures/client");
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let (cert, key) = self_signed(&dir, &hosts, 90, 1_000).unwrap();
        let info = || read_cert_info(&cert).unwrap().remove(0);
        assert!(info().matches_host("127.0.0.1") && info().matches_host("localhost"));
        self_signed(&dir, &hosts, 90, 1_010).unwrap();
        renew_self_signed(&dir, &hosts, 90, 1_059).unwrap();
        assert_eq!(info().not_after, 1_090);
        renew_self_signed(&dir, &hosts, 90, 1_060).unwrap();
        assert_eq!(info().not_after, 1_150);
        renew_self_signed(&dir, &hosts, 30, 1_080).unwrap();
        assert_eq!(info().not_after, 1_110, "the lifetime was shortened");
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
        fs::remove_file(&key).unwrap();
        assert!(self_signed(&dir, &hosts, 90, 1_000).is_err(), "the key is missing");
    }
}
