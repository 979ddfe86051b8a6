//! Describes the certificates in files.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use time::OffsetDateTime;
use tripod_net::tls::{CertInfo, read_cert_info};

use super::error::{Error, Result};

const DAY_SECS: i64 = 24 * 3600;

/// A certificate in a file, at some time. It displays as one line for an operator.
#[derive(Clone, Debug)]
pub struct Summary {
    path: PathBuf,
    info: CertInfo,
    now: i64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path.display(), format_cert(&self.info, self.now))
    }
}

/// Describes each certificate in a file.
pub fn describe(path: &Path, now: i64) -> Result<Vec<Summary>> {
    let summary = |info| Summary { path: path.to_owned(), info, now };
    Ok(read_cert_info(path)?.into_iter().map(summary).collect())
}

/// Describes the certificates in a directory and its subdirectories.
pub fn list(dir: &Path, now: i64) -> Result<Vec<Summary>> {
    let entries = fs::read_dir(dir).map_err(Error::file("read", dir))?;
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
    let found: Vec<_> = files.iter().flat_map(|path| describe(path, now)).flatten().collect();
    if found.is_empty() { Err(Error::Empty(dir.to_owned())) } else { Ok(found) }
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
