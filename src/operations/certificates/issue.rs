//! Creates and revokes certificates. An existing one is never overwritten, and an existing CA is reused.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use tripod_common::fs::replace_file;
use tripod_net::tls::{BACKDATE_S, CertificateAuthority, Subject, read_cert_info, revoked_serials};

use super::{
    authority::Authority,
    cert_and_key_paths,
    error::{Error, Result},
    summary::{Summary, describe},
    trim_leading_zeros,
};
use crate::centers::deploy::{lifetime::Lifetime, manifest::CA_DIR, rendered::MANIFEST_FILE};

/// Hosts of the default member certificate, created if none is specified.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The certificates to create. Without members and clients, there is one for a local member.
#[derive(Debug)]
pub struct Order {
    pub dir: PathBuf,
    /// Each as `NAME=HOST[,HOST...]`.
    pub members: Vec<String>,
    /// User names.
    pub clients: Vec<String>,
    pub lifetime: Lifetime,
    /// Applies if `dir` has no CA yet.
    pub ca_lifetime: Lifetime,
}

/// The result of [`create`].
#[derive(Debug)]
pub struct Created {
    /// The CA, followed by the new certificates.
    pub certificates: Vec<Summary>,
    /// The file name of the first new one, without the extension.
    pub first: String,
}

/// A certificate to issue.
struct CertRequest {
    /// File name without the extension.
    file: String,
    subject: Subject,
}

/// Returns the certificates to issue. Names are validated because they become file names.
fn cert_requests(order: &Order, now: i64) -> Result<Vec<CertRequest>> {
    let subject = |name: &str, hosts: Vec<String>, server_auth| Subject {
        common_name: name.to_owned(),
        organization: String::new(),
        hosts,
        server_auth,
        client_auth: true,
        not_before: now - BACKDATE_S,
        not_after: now + order.lifetime.seconds,
    };
    let mut requests = Vec::new();
    for member in &order.members {
        let (name, hosts) =
            member.split_once('=').ok_or_else(|| Error::InvalidMember(member.clone()))?;
        let hosts: Vec<String> =
            hosts.split(',').filter(|host| !host.is_empty()).map(str::to_owned).collect();
        if hosts.is_empty() {
            return Err(Error::NoHost(member.clone()));
        }
        let file = format!("member-{}", file_name(name)?);
        requests.push(CertRequest { file, subject: subject(name, hosts, true) });
    }
    if order.members.is_empty() && order.clients.is_empty() {
        let hosts = LOCAL_HOSTS.map(str::to_owned).to_vec();
        let file = "member-local".to_owned();
        requests.push(CertRequest { file, subject: subject("local", hosts, true) });
    }
    for user in &order.clients {
        let file = format!("client-{}", file_name(user)?);
        requests.push(CertRequest { file, subject: subject(user, Vec::new(), false) });
    }
    Ok(requests)
}

fn file_name(name: &str) -> Result<&str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_allowed) {
        return Err(Error::InvalidName(name.to_owned()));
    }
    Ok(name)
}

/// Creates the certificates.
pub fn create(order: &Order, now: i64) -> Result<Created> {
    let requests = cert_requests(order, now)?;
    if order.dir.join(MANIFEST_FILE).exists() {
        return Err(Error::Rendered(order.dir.clone()));
    }
    // Check before writing anything, so that an error leaves no partial output.
    for CertRequest { file, .. } in &requests {
        let (cert, key) = cert_and_key_paths(&order.dir, file);
        if let Some(existing) = [cert, key].into_iter().find(|path| path.exists()) {
            return Err(Error::Exists(existing));
        }
    }
    fs::create_dir_all(&order.dir).map_err(Error::file("create", &order.dir))?;
    let (ca, ca_key) = cert_and_key_paths(&order.dir, "ca");
    let issuer = if ca.exists() {
        Authority::load(&order.dir)?.signer
    } else {
        let issuer = CertificateAuthority::new(&Subject {
            common_name: "Tripod certificate authority".to_owned(),
            not_before: now - BACKDATE_S,
            not_after: now + order.ca_lifetime.seconds,
            ..Subject::default()
        })?;
        issuer.key_pair().write(&ca, &ca_key)?;
        issuer
    };
    let mut certificates = describe(&ca, now)?;
    for CertRequest { file, subject } in &requests {
        let (cert, key) = cert_and_key_paths(&order.dir, file);
        issuer.issue(subject)?.write(&cert, &key)?;
        certificates.extend(describe(&cert, now)?);
    }
    Ok(Created { certificates, first: requests[0].file.clone() })
}

/// Adds the certificates in `files` to the CRL `out`, by default the CA's. Returns that file, and all
/// its serial numbers.
pub fn revoke(
    dir: &Path,
    out: Option<PathBuf>,
    files: &[PathBuf],
    lifetime: Lifetime,
    now: i64,
) -> Result<(PathBuf, Vec<String>)> {
    let dir = if dir.join(MANIFEST_FILE).exists() { dir.join(CA_DIR) } else { dir.to_owned() };
    let issuer = Authority::load(&dir)?.signer;
    let out = out.unwrap_or_else(|| dir.join("crl.pem"));
    let mut serials = if out.exists() { revoked_serials(&out)? } else { BTreeSet::new() };
    for file in files {
        serials.extend(read_cert_info(file)?.iter().map(|info| trim_leading_zeros(&info.serial)));
    }
    let serials: Vec<String> = serials.into_iter().collect();
    let crl = issuer.revoke(&serials, now, now + lifetime.seconds)?;
    replace_file(&out, crl.as_bytes(), 0o644)?;
    Ok((out, serials))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::{super::list, *};

    const NOW: i64 = 1_800_000_000;
    const DAY_SECS: i64 = 24 * 3600;

    fn lines(certificates: &[Summary]) -> String {
        certificates.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    }

    fn order(dir: &Path, members: &[&str], clients: &[&str]) -> Order {
        let strings = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect();
        Order {
            dir: dir.to_owned(),
            members: strings(members),
            clients: strings(clients),
            lifetime: "10d".parse().unwrap(),
            ca_lifetime: "20d".parse().unwrap(),
        }
    }

    #[test]
    fn creates_ca_member_and_client_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let created =
            create(&order(dir.path(), &["m1=10.0.0.1,m1.example"], &["root"]), NOW).unwrap();
        let text = lines(&created.certificates);
        assert!(text.contains("(CA") && text.contains("in 20 days"), "{text}");
        assert!(text.contains("m1.example 10.0.0.1") && text.contains("in 10 days"), "{text}");
        let user = read_cert_info(&dir.path().join("client-root.pem")).unwrap().remove(0);
        assert_eq!(user.common_name.as_deref(), Some("root"));
        assert!(user.client_auth && !user.server_auth);
        for entry in fs::read_dir(dir.path()).unwrap() {
            let path = entry.unwrap().path();
            if path.to_string_lossy().ends_with("-key.pem") {
                assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
            }
        }
        assert_eq!(list(dir.path(), NOW).unwrap().len(), 3);
        assert!(lines(&list(dir.path(), NOW + 11 * DAY_SECS).unwrap()).contains("EXPIRED"));
    }

    #[test]
    fn reuses_ca_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        create(&order(dir.path(), &[], &["a"]), NOW).unwrap();
        let ca = fs::read(dir.path().join("ca.pem")).unwrap();
        let error = create(&order(dir.path(), &[], &["b", "a"]), NOW).unwrap_err();
        assert!(error.to_string().contains("exists"), "{error}");
        assert!(!dir.path().join("client-b.pem").exists(), "no partial output");
        create(&order(dir.path(), &[], &["b"]), NOW).unwrap();
        assert_eq!(fs::read(dir.path().join("ca.pem")).unwrap(), ca);
    }

    #[test]
    fn revoke_keeps_existing_entries() {
        let dir = tempfile::tempdir().unwrap();
        create(&order(dir.path(), &[], &["a", "b"]), NOW).unwrap();
        let mut revoked = BTreeSet::new();
        for user in ["a", "b"] {
            let file = dir.path().join(format!("client-{user}.pem"));
            revoked.insert(trim_leading_zeros(&read_cert_info(&file).unwrap()[0].serial));
            revoke(dir.path(), None, &[file], Lifetime::default(), NOW).unwrap();
            assert_eq!(revoked_serials(&dir.path().join("crl.pem")).unwrap(), revoked, "{user}");
        }
        assert_eq!(revoked.len(), 2);
    }

    #[test]
    fn rejects_invalid_names() {
        let dir = tempfile::tempdir().unwrap();
        for (members, clients) in [
            (&[][..], &["../x"][..]),
            (&[], &[".."]),
            (&["m1"], &[]),
            (&["m1="], &[]),
            (&["/=a"], &[]),
        ] {
            assert!(
                create(&order(dir.path(), members, clients), NOW).is_err(),
                "{members:?} {clients:?}"
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
