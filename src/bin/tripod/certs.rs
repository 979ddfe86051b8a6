//! `tripod certs`: creates, inspects and replaces a CA and member and client certificates.

mod rotate;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use tripod::{
    centers::deploy::{
        lifetime::Lifetime,
        manifest::{APPLICATION_DIR, BROWSER_DIR, CLIENT_DIR},
        rendered::{CA_FILE, CERT_FILE, KEY_FILE},
    },
    operations::certificates::{self, Created, Directory, Order, Summary, cert_and_key_paths},
};

pub(crate) use self::rotate::RotateArgs;
use super::{DEFAULT_DIR, EXIT_FAILURE, output};
use crate::output::{note, shell_quote};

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
    Renew(RenewArgs),
    /// Check new certificate files and put them in place; a running member loads them
    Install(InstallArgs),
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

/// Arguments of `certs renew`.
#[derive(Debug, clap::Args)]
pub(crate) struct RenewArgs {
    /// Directory created by 'certs create' or 'center render'
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Validity period, such as 730d or 12h [default: that of the certificate]
    #[arg(long, value_name = "DURATION")]
    lifetime: Option<Lifetime>,
    /// Certificates to renew, by file or subdirectory name [default: those past half of their
    /// lifetime or within 30 days of expiry]
    names: Vec<String>,
}

/// Arguments of `certs install`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    /// Directory with the new ca.pem, NAME.pem and NAME-key.pem
    from: PathBuf,
    /// Directory with the files in use, such as /var/lib/tripod
    to: PathBuf,
    /// Name of the certificate file, without .pem
    #[arg(long, default_value = "member")]
    name: String,
}

/// Runs a subcommand.
pub(crate) fn run(command: &CertsCommand) -> ExitCode {
    report(execute(command, now()))
}

fn execute(command: &CertsCommand, now: i64) -> anyhow::Result<String> {
    Ok(match command {
        CertsCommand::Create(args) => create(args, now)?,
        CertsCommand::Show { files } => {
            let described = files.iter().map(|file| certificates::describe(file, now));
            lines(&described.collect::<Result<Vec<_>, _>>()?.concat())
        }
        CertsCommand::List { dir } => lines(&certificates::list(dir, now)?),
        CertsCommand::Revoke(RevokeArgs { dir, out, lifetime, files }) => {
            let (out, serials) = certificates::revoke(dir, out.clone(), files, *lifetime, now)?;
            let serials =
                if serials.is_empty() { "no certificates".into() } else { serials.join(" ") };
            format!(
                "{0}: revokes {serials}\nPass it to each member with --client-crl-file {0}",
                out.display()
            )
        }
        CertsCommand::Renew(RenewArgs { dir, lifetime, names }) => {
            let directory = open(dir)?;
            let mut text = lines(&directory.renew(names, *lifetime, now)?);
            if text.is_empty() {
                text = format!("No certificate in {} is due for renewal.\n", dir.display());
            }
            format!("{text}\n{}", instructions(&directory))
        }
        CertsCommand::Install(InstallArgs { from, to, name }) => {
            lines(&certificates::install(from, to, name, now)?)
        }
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

fn open(dir: &Path) -> Result<Directory, certificates::Error> {
    Directory::open(dir, |skipped| note!("{skipped}"))
}

fn lines(certificates: &[Summary]) -> String {
    certificates.iter().map(|it| format!("{it}\n")).collect()
}

/// Creates the certificates and returns a summary for the user.
fn create(args: &CreateArgs, now: i64) -> anyhow::Result<String> {
    let order = Order {
        dir: args.dir.clone(),
        members: args.members.clone(),
        clients: args.clients.clone(),
        lifetime: args.lifetime.unwrap_or_default(),
        ca_lifetime: args.ca_lifetime,
    };
    let Created { certificates, first } = certificates::create(&order, now)?;
    let [(cert, key), (ca, ca_key)] =
        [first.as_str(), "ca"].map(|name| cert_and_key_paths(&args.dir, name));
    let [cert, key, ca] = [&cert, &key, &ca].map(shell_quote);
    let mut text = lines(&certificates);
    text += &if first.starts_with("client-") {
        format!("\nClient flags: --cert {cert} --key {key} --cacert {ca}\n")
    } else {
        format!(
            "\nMember flags: --cert-file {cert} --key-file {key} --trusted-ca-file {ca} \
             --client-cert-auth, and their --peer-* equivalents\n"
        )
    };
    Ok(format!(
        "{text}Store {} offline. Anyone with the CA key can join the cluster.",
        ca_key.display()
    ))
}

/// Explains how to get the files to the members and clients.
fn instructions(directory: &Directory) -> String {
    let dir = shell_quote(&directory.path);
    let Some(manifest) = &directory.manifest else {
        return format!(
            "Copy ca.pem and its own certificate and key from {dir} to each member and client. \
                 On a member, run:\n  tripod certs install --name member-NAME FROM TO\n"
        );
    };
    let mut text = "Install the files on every member. No restart is needed:\n".to_owned();
    for member in manifest.machines() {
        let (name, address) = (&member.name, member.address);
        text += &format!(
            "  tar -C {dir}/{name} -c {CA_FILE} {CERT_FILE} {KEY_FILE} | ssh {address} \
                 'cd $(mktemp -d) && tar -xo && tripod certs install . /var/lib/tripod && rm *.pem'\n"
        );
    }
    if manifest.pki().has_server_certificate() {
        text += "The certificates of the manifest's pki are not among these; 'tripod center apply' renews them.\n";
    }
    text + &format!(
        "Give each client the files in {dir}/{CLIENT_DIR}, {dir}/{APPLICATION_DIR} or \
             {dir}/{BROWSER_DIR}.\n"
    )
}
