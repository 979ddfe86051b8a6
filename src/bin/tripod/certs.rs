//! `tripod certs`: creates, inspects and replaces a CA and member and client certificates.
//!
//! Intended for clusters without an existing PKI. `create` never overwrites a certificate, and reuses
//! a CA that is already in the directory.

pub(crate) mod authority;
mod directory;
mod rotate;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail};
use time::OffsetDateTime;
use tripod::centers::deploy::{lifetime::Lifetime, manifest::CA_DIR, rendered::MANIFEST_FILE};
use tripod_common::fs::replace_file;
use tripod_net::tls::{CertInfo, CertificateAuthority, Subject, read_cert_info, revoked_serials};

use self::authority::Authority;
pub(crate) use self::rotate::RotateArgs;
use super::{DEFAULT_DIR, EXIT_FAILURE, output};
use crate::output::note;

const DAY_SECS: i64 = 24 * 3600;
/// Certificates are backdated to tolerate clock skew.
const BACKDATE_SECS: i64 = 300;
/// Hosts of the default member certificate, created if none is specified.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Subcommands of `certs`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CertsCommand {
    /// Create certificates, and a CA if the directory has none
    Create(CreateArgs),
    /// Show the subject, alternative names and expiry of certificates
    Show {
        /// PEM files
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// List the certificates in a directory
    List {
        /// Certificate directory
        #[arg(long, default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Create or update a certificate revocation list (CRL) for --client-crl-file and
    /// --peer-crl-file
    Revoke(RevokeArgs),
    /// Reissue the certificates that are close to expiry
    Renew(directory::RenewArgs),
    /// Check new certificate files and put them in place; a running member loads them
    Install(directory::InstallArgs),
}

/// Arguments of `certs create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Output directory
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Member name and hosts for a server and peer certificate; may be repeated
    #[arg(long = "member", value_name = "NAME=HOST[,HOST...]")]
    members: Vec<String>,
    /// User name (common name) for a client certificate; may be repeated
    #[arg(long = "client", value_name = "USER")]
    clients: Vec<String>,
    /// Validity period of the certificates, such as 90d or 12h [default: 730d]
    #[arg(long, value_name = "DURATION")]
    lifetime: Option<Lifetime>,
    /// Validity period of a new CA
    #[arg(long, value_name = "DURATION", default_value = "7300d")]
    ca_lifetime: Lifetime,
}

/// Arguments of `certs revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// Directory created by 'certs create', 'center apply' or 'center render'
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// CRL file; existing entries are kept [default: crl.pem in the CA directory]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Time until the next CRL update is due
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    lifetime: Lifetime,
    /// Certificates to revoke; without any, only the CRL's dates are updated
    files: Vec<PathBuf>,
}

/// Runs a subcommand.
pub(crate) fn run(command: &CertsCommand) -> ExitCode {
    report(match command {
        CertsCommand::Create(args) => create(args, now()),
        CertsCommand::Show { files } => {
            files.iter().try_fold(String::new(), |text, file| Ok(text + &describe(file, now())?))
        }
        CertsCommand::List { dir } => list(dir, now()),
        CertsCommand::Revoke(args) => revoke(args, now()),
        CertsCommand::Renew(args) => directory::renew(args, now()),
        CertsCommand::Install(args) => directory::install(args, now()),
    })
}

/// Runs `tripod rotate ca`.
pub(crate) fn rotate_ca(args: &RotateArgs) -> ExitCode {
    report(rotate::run(args, now()))
}

fn report(result: anyhow::Result<String>) -> ExitCode {
    match result {
        Ok(text) => {
            output::print_line(text.trim_end());
            ExitCode::SUCCESS
        }
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX / 2)
}

/// A certificate to issue.
struct CertRequest {
    /// File name without the extension.
    file: String,
    subject: Subject,
}

/// Returns the certificates to issue. Names are validated because they become file names.
fn cert_requests(args: &CreateArgs, now: i64) -> anyhow::Result<Vec<CertRequest>> {
    let subject = |name: &str, hosts: Vec<String>, server_auth| Subject {
        common_name: name.to_owned(),
        organization: String::new(),
        hosts,
        server_auth,
        client_auth: true,
        not_before: now - BACKDATE_SECS,
        not_after: now + args.lifetime.unwrap_or_default().seconds,
    };
    let mut requests = Vec::new();
    for member in &args.members {
        let (name, hosts) = member
            .split_once('=')
            .with_context(|| format!("--member {member}: expected NAME=HOST[,HOST...]"))?;
        let hosts: Vec<String> =
            hosts.split(',').filter(|host| !host.is_empty()).map(str::to_owned).collect();
        if hosts.is_empty() {
            bail!("--member {member}: a member needs at least one host");
        }
        let file = format!("member-{}", file_name(name)?);
        requests.push(CertRequest { file, subject: subject(name, hosts, true) });
    }
    if args.members.is_empty() && args.clients.is_empty() {
        let hosts = LOCAL_HOSTS.map(str::to_owned).to_vec();
        let file = "member-local".to_owned();
        requests.push(CertRequest { file, subject: subject("local", hosts, true) });
    }
    for user in &args.clients {
        let file = format!("client-{}", file_name(user)?);
        requests.push(CertRequest { file, subject: subject(user, Vec::new(), false) });
    }
    Ok(requests)
}

fn file_name(name: &str) -> anyhow::Result<&str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_allowed) {
        bail!("invalid name {name:?}: use letters, digits, '-', '_', '.' and '@'");
    }
    Ok(name)
}

fn cert_and_key_paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")))
}

/// Creates the certificates and returns a summary for the user.
fn create(args: &CreateArgs, now: i64) -> anyhow::Result<String> {
    let requests = cert_requests(args, now)?;
    if args.dir.join(MANIFEST_FILE).exists() {
        bail!(
            "the certificates in {} follow from its manifest; choose another --dir",
            args.dir.display()
        );
    }
    // Check before writing anything, so that an error leaves no partial output.
    for CertRequest { file, .. } in &requests {
        let (cert, key) = cert_and_key_paths(&args.dir, file);
        if let Some(existing) = [cert, key].iter().find(|path| path.exists()) {
            bail!("{} exists; remove it or choose another --dir", existing.display());
        }
    }
    fs::create_dir_all(&args.dir)
        .with_context(|| format!("cannot create {}", args.dir.display()))?;
    let (ca, ca_key) = cert_and_key_paths(&args.dir, "ca");
    let issuer = if ca.exists() {
        Authority::load(&args.dir)?.signer
    } else {
        let issuer = CertificateAuthority::new(&Subject {
            common_name: "Tripod certificate authority".to_owned(),
            not_before: now - BACKDATE_SECS,
            not_after: now + args.ca_lifetime.seconds,
            ..Subject::default()
        })?;
        issuer.key_pair().write(&ca, &ca_key)?;
        issuer
    };
    let mut text = describe(&ca, now)?;
    for CertRequest { file, subject } in &requests {
        let (cert, key) = cert_and_key_paths(&args.dir, file);
        issuer.issue(subject)?.write(&cert, &key)?;
        text += &describe(&cert, now)?;
    }
    if let Some(CertRequest { file, .. }) = requests.first() {
        let (cert, key) = cert_and_key_paths(&args.dir, file);
        let [cert, key, ca] = [&cert, &key, &ca].map(crate::output::shell_quote);
        text += &if file.starts_with("client-") {
            format!("\nClient flags: --cert {cert} --key {key} --cacert {ca}\n")
        } else {
            format!(
                "\nMember flags: --cert-file {cert} --key-file {key} --trusted-ca-file {ca} \
                 --client-cert-auth, and their --peer-* equivalents\n"
            )
        };
    }
    text += &format!(
        "Store {} offline. Anyone with the CA key can join the cluster.",
        ca_key.display()
    );
    Ok(text)
}

/// Writes a CRL with the serial numbers of the files' certificates.
fn revoke(args: &RevokeArgs, now: i64) -> anyhow::Result<String> {
    let is_rendered = args.dir.join(MANIFEST_FILE).exists();
    let dir = if is_rendered { args.dir.join(CA_DIR) } else { args.dir.clone() };
    let issuer = Authority::load(&dir)?.signer;
    let out = args.out.clone().unwrap_or_else(|| dir.join("crl.pem"));
    let mut serials = if out.exists() { revoked_serials(&out)? } else { BTreeSet::new() };
    for file in &args.files {
        serials.extend(read_cert_info(file)?.iter().map(|info| trim_leading_zeros(&info.serial)));
    }
    let serials: Vec<String> = serials.into_iter().collect();
    let crl = issuer.revoke(&serials, now, now + args.lifetime.seconds)?;
    replace_file(&out, crl.as_bytes(), 0o644)?;
    let serials = if serials.is_empty() { "no certificates".into() } else { serials.join(" ") };
    Ok(format!(
        "{0}: revokes {serials}\nPass it to each member with --client-crl-file {0}",
        out.display()
    ))
}

/// Strips the leading zero bytes that keep a hex serial number positive.
fn trim_leading_zeros(serial: &str) -> String {
    let mut serial = serial;
    while let Some(rest) = serial.strip_prefix("00").filter(|rest| !rest.is_empty()) {
        serial = rest;
    }
    serial.to_owned()
}

fn list(dir: &Path, now: i64) -> anyhow::Result<String> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    // A rendered directory has one for each member and client.
    let nested = files.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let nested: Vec<PathBuf> = nested.collect();
    files.extend(nested);
    files.retain(|path| path.extension().is_some_and(|ext| ext == "pem" || ext == "crt"));
    files.sort();
    // Skip key and CRL files, which contain no certificates.
    let texts: Vec<String> = files.iter().filter_map(|path| describe(path, now).ok()).collect();
    if texts.is_empty() {
        bail!("no certificates found in {}", dir.display());
    }
    Ok(texts.concat())
}

/// Describes each certificate in a file, one per line.
fn describe(path: &Path, now: i64) -> anyhow::Result<String> {
    let certs = read_cert_info(path)?;
    Ok(certs
        .iter()
        .map(|info| format!("{}: {}\n", path.display(), format_cert(info, now)))
        .collect())
}

fn format_cert(info: &CertInfo, now: i64) -> String {
    let ips = info.ips.iter().map(ToString::to_string);
    let names: Vec<String> = info.dns.iter().cloned().chain(ips).collect();
    let names = if names.is_empty() { String::new() } else { format!(", for {}", names.join(" ")) };
    let usages = [(info.is_ca, "CA"), (info.server_auth, "server"), (info.client_auth, "client")];
    let usages: Vec<&str> = usages.iter().filter(|(has, _)| *has).map(|(_, name)| *name).collect();
    format!(
        "{} ({}{names}), serial {}, {}",
        info.subject,
        usages.join(", "),
        info.serial,
        expiry(info, now)
    )
}

fn expiry(info: &CertInfo, now: i64) -> String {
    let date = |seconds| {
        OffsetDateTime::from_unix_timestamp(seconds)
            .map_or_else(|_| "?".to_owned(), |time| time.date().to_string())
    };
    let days = (info.not_after - now) / DAY_SECS;
    if now < info.not_before {
        format!("not valid before {}", date(info.not_before))
    } else if now > info.not_after {
        format!("EXPIRED {}", date(info.not_after))
    } else {
        format!("expires {} (in {days} days)", date(info.not_after))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn args(dir: &Path, members: &[&str], clients: &[&str]) -> CreateArgs {
        let strings = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect();
        CreateArgs {
            dir: dir.to_owned(),
            members: strings(members),
            clients: strings(clients),
            lifetime: "10d".parse().ok(),
            ca_lifetime: "20d".parse().unwrap(),
        }
    }

    #[test]
    fn creates_ca_member_and_client_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let now = now();
        let text = create(&args(dir.path(), &["m1=10.0.0.1,m1.example"], &["root"]), now).unwrap();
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
        assert_eq!(list(dir.path(), now).unwrap().lines().count(), 3);
        assert!(list(dir.path(), now + 11 * DAY_SECS).unwrap().contains("EXPIRED"));
    }

    #[test]
    fn reuses_ca_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        create(&args(dir.path(), &[], &["a"]), now()).unwrap();
        let ca = fs::read(dir.path().join("ca.pem")).unwrap();
        let error = create(&args(dir.path(), &[], &["b", "a"]), now()).unwrap_err();
        assert!(error.to_string().contains("exists"), "{error}");
        assert!(!dir.path().join("client-b.pem").exists(), "no partial output");
        create(&args(dir.path(), &[], &["b"]), now()).unwrap();
        assert_eq!(fs::read(dir.path().join("ca.pem")).unwrap(), ca);
    }

    #[test]
    fn revoke_keeps_existing_entries() {
        let dir = tempfile::tempdir().unwrap();
        create(&args(dir.path(), &[], &["a", "b"]), now()).unwrap();
        let mut revoked = BTreeSet::new();
        for user in ["a", "b"] {
            let file = dir.path().join(format!("client-{user}.pem"));
            revoked.insert(trim_leading_zeros(&read_cert_info(&file).unwrap()[0].serial));
            let args = RevokeArgs {
                dir: dir.path().to_owned(),
                out: None,
                lifetime: Lifetime::default(),
                files: vec![file],
            };
            revoke(&args, now()).unwrap();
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
                create(&args(dir.path(), members, clients), now()).is_err(),
                "{members:?} {clients:?}"
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
