//! The folder that `tripod center render` writes: one folder a machine, and one for clients.
//!
//! Doing it again brings everything up to date: configurations follow the manifest, certificates are kept until they
//! no longer fit or are about to expire, and the authority is never replaced.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail};
use tripod::{
    centers::planning::{
        deploy,
        deploy::{CA_FILE, CERT_FILE, KEY_FILE},
        manifest::{AUTHORITY_DIR, BROWSER_DIR, CLIENT_DIR, Manifest, Member},
    },
    net::tls::{Authority, Subject, read_facts},
};

/// The manifest that the folder was made from.
const MANIFEST_FILE: &str = "manifest.yaml";
/// The variables of clients, one a line.
pub(super) const ENV_FILE: &str = "env";
/// The user of the client's certificate; the one that may do everything once authentication is on.
const CLIENT_USER: &str = "root";

/// Seconds of a day.
const DAY_S: i64 = 24 * 3600;
/// Clocks of machines differ.
const BACKDATE_S: i64 = 300;
/// Days that a certificate lives, and that it must have left to be kept.
const DAYS: i64 = 730;
const DAYS_LEFT_MIN: i64 = 365;
/// Days that the authority lives.
const CA_DAYS: i64 = 7_300;

/// Writes or updates the folder.
///
/// # Errors
/// The folder belongs to another cluster, or cannot be written; then nothing in it was changed.
pub(super) fn write(
    manifest: &Manifest,
    text: &str,
    dir: &Path,
    joining: &[String],
) -> anyhow::Result<()> {
    let is_known = |name: &&String| manifest.members().any(|(_, member)| member.name == **name);
    if let Some(unknown) = joining.iter().find(|name| !is_known(name)) {
        bail!("there is no member {unknown} in the manifest");
    }
    refuse_foreign(manifest, dir)?;
    let joining = &all_joining(manifest, dir, joining)?[..];
    private_dir(dir)?;
    let authority = if manifest.tls { Some(authority(manifest, dir)?) } else { None };
    for machine in deploy::machines(manifest, joining) {
        let folder = dir.join(&machine.member);
        private_dir(&folder)?;
        for (name, text) in &machine.files {
            replace(&folder.join(name), text)?;
        }
        if let Some(authority) = &authority {
            let hosts = vec![machine.address.to_string()];
            certificate(authority, &folder, &machine.member, hosts)?;
        }
    }
    let client = dir.join(CLIENT_DIR);
    private_dir(&client)?;
    if let Some(authority) = &authority {
        certificate(authority, &client, CLIENT_USER, Vec::new())?;
        let browser = dir.join(BROWSER_DIR);
        private_dir(&browser)?;
        certificate(authority, &browser, "", Vec::new())?;
    }
    replace(&client.join(ENV_FILE), &variables(manifest, &client)?)?;
    // Last: it says that the folder is whole.
    replace(&dir.join(MANIFEST_FILE), text)
}

/// What to do with the folder, for people.
pub(super) fn instructions(manifest: &Manifest, dir: &Path) -> String {
    let mut text = format!(
        "{} has a folder for each machine. As root, on a machine that reaches them all:\n\n",
        dir.display()
    );
    // Where one does not serve again the others stay as they are.
    let line = |(_, member): (_, &Member)| {
        let (dir, name, address) = (dir.display(), &member.name, member.address);
        let copied_to =
            if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
        format!(
            "  ssh {address} rm -rf tripod-{name} && scp -r {dir}/{name} {copied_to}:tripod-{name} && \
             scp \"$(command -v tripod)\" {copied_to}:tripod-{name}/ && ssh {address} sh tripod-{name}/install.sh"
        )
    };
    text += &manifest.members().map(line).collect::<Vec<_>>().join(" && \\\n");
    text += "\n";
    text += &format!(
        "\nApplications connect to\n  {}\n\nand you with\n  set -a; . {}; set +a; tripod ctl member list; tripod center status --dir {}",
        deploy::endpoints(manifest).join(","),
        dir.join(CLIENT_DIR).join(ENV_FILE).display(),
        dir.display(),
    );
    if manifest.tls {
        let authority = dir.join(AUTHORITY_DIR);
        text += &format!(
            "\n\nKeep {} offline, and bring it back to render again: whoever has it can join the cluster.",
            authority.display()
        );
    }
    text
}

/// The variables of the folder's client, as names and values.
///
/// # Errors
/// The folder was not made by `render` or `up`.
pub(super) fn client_variables(dir: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let path = dir.join(CLIENT_DIR).join(ENV_FILE);
    let text = fs::read_to_string(&path).with_context(|| {
        let path = path.display();
        format!("cannot read {path}; is the cluster up here? Else name the folder that 'render' wrote with --dir")
    })?;
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

/// The manifest that the folder was made from.
pub(super) fn manifest_of(dir: &Path) -> anyhow::Result<Manifest> {
    Ok(super::read(&dir.join(MANIFEST_FILE))?.0)
}

fn variables(manifest: &Manifest, client: &Path) -> anyhow::Result<String> {
    let client = client.canonicalize()?;
    let mut text = format!("ETCDCTL_ENDPOINTS={}\n", deploy::endpoints(manifest).join(","));
    if manifest.tls {
        for (name, file) in [("CACERT", CA_FILE), ("CERT", CERT_FILE), ("KEY", KEY_FILE)] {
            text += &format!("ETCDCTL_{name}={}\n", client.join(file).display());
        }
    }
    Ok(text)
}

/// Another cluster's folder is left alone.
fn refuse_foreign(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    let path = dir.join(MANIFEST_FILE);
    if !path.exists() {
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
            && !dir.join(AUTHORITY_DIR).exists()
        {
            bail!("{} holds other things: choose a new folder", dir.display());
        }
        return Ok(());
    }
    let old =
        manifest_of(dir).with_context(|| format!("{} was changed by hand", path.display()))?;
    let (known, new) = (&old.cluster.value, &manifest.cluster.value);
    if known != new {
        bail!("{} belongs to cluster {known}, not {new}: choose another folder", dir.display());
    }
    if old.tls != manifest.tls {
        bail!(
            "a running cluster cannot change 'tls': members with and without do not understand each other. \
             Choose a new folder if it never ran"
        );
    }
    Ok(())
}

/// Those that are named, and those that joined by an earlier configuration. Voters that the running cluster does not know
/// would found a second one.
fn all_joining(manifest: &Manifest, dir: &Path, named: &[String]) -> anyhow::Result<Vec<String>> {
    let mut joining = named.to_vec();
    if !dir.join(MANIFEST_FILE).exists() {
        return Ok(joining);
    }
    let old = manifest_of(dir)?;
    for (_, member) in manifest.members() {
        let name = &member.name;
        let config = fs::read_to_string(dir.join(name).join(deploy::CONFIG_FILE));
        let has_joined = config.is_ok_and(|text| text.contains(deploy::JOINS));
        if has_joined && !joining.contains(name) {
            joining.push(name.clone());
        }
        let is_known = old.members().any(|(_, known)| known.name == *name && !known.learner);
        if !is_known && !member.learner && !joining.contains(name) {
            bail!(
                "member {name} is new: say --joining {name} if the cluster runs already, or choose a new folder if it never did"
            );
        }
    }
    Ok(joining)
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX / 2)
}

fn authority(manifest: &Manifest, folder: &Path) -> anyhow::Result<Authority> {
    let dir = folder.join(AUTHORITY_DIR);
    let (cert, key) = (dir.join(CA_FILE), dir.join("ca-key.pem"));
    if cert.exists() {
        return Ok(Authority::read(&cert, &key)?);
    }
    let has_certificate = |entry: fs::DirEntry| entry.path().join(CERT_FILE).exists();
    if fs::read_dir(folder)?.flatten().any(has_certificate) {
        bail!(
            "{} is not here, and has signed the certificates that are: bring it back for this, or choose a new folder for \
             a new cluster",
            dir.display()
        );
    }
    private_dir(&dir)?;
    let authority = Authority::new(&Subject {
        common_name: format!("Tripod authority of cluster {}", manifest.cluster.value),
        not_before: now() - BACKDATE_S,
        not_after: now() + CA_DAYS * DAY_S,
        ..Subject::default()
    })?;
    authority.files().write(&cert, &key)?;
    Ok(authority)
}

/// A certificate in `folder`, beside the authority's: the one that is there, if it fits and lives on.
fn certificate(
    authority: &Authority,
    folder: &Path,
    name: &str,
    hosts: Vec<String>,
) -> anyhow::Result<()> {
    let (cert, key) = (folder.join(CERT_FILE), folder.join(KEY_FILE));
    let lives_until = now() + DAYS_LEFT_MIN * DAY_S;
    let ca = &authority.files().cert_pem;
    let fits = key.exists()
        && fs::read_to_string(folder.join(CA_FILE)).is_ok_and(|signed_by| signed_by == *ca)
        && read_facts(&cert).is_ok_and(|facts| {
            let own = facts.first();
            own.is_some_and(|own| {
                own.not_after > lives_until && hosts.iter().all(|host| own.has_host(host))
            })
        });
    if !fits {
        for old in [&cert, &key] {
            if old.exists() {
                fs::remove_file(old)
                    .with_context(|| format!("cannot replace {}", old.display()))?;
            }
        }
        let issued = authority.issue(&Subject {
            common_name: name.to_owned(),
            organization: String::new(),
            for_servers: !hosts.is_empty(),
            for_clients: true,
            hosts,
            not_before: now() - BACKDATE_S,
            not_after: now() + DAYS * DAY_S,
        })?;
        issued.write(&cert, &key)?;
    }
    replace(&folder.join(CA_FILE), ca)
}

fn private_dir(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir)
        .and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("cannot make the folder {}", dir.display()))
}

/// Writes a file whole or not at all.
fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let mut part: PathBuf = path.to_owned();
    part.as_mut_os_string().push(".part");
    fs::write(&part, text)
        .and_then(|()| fs::rename(&part, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CITY: &str = include_str!("../../../../examples/three-center/city.yaml");

    #[test]
    fn again_keeps_what_fits_and_follows_the_manifest() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("deploy");
        let write = |text: &str| super::write(&Manifest::parse(text).unwrap(), text, &out, &[]);
        let read = |file: &str| fs::read_to_string(out.join(file)).unwrap();
        write(CITY).unwrap();
        let (p1, p2) = (read("p1/member.pem"), read("p2/member.pem"));
        assert!(read("client/env").starts_with("ETCDCTL_ENDPOINTS=https://10.81.1.1:2379,"));
        let moved = CITY.replace("10.81.1.2", "10.81.1.9");
        write(&moved).unwrap();
        assert_eq!(read("p1/member.pem"), p1, "kept");
        assert_ne!(read("p2/member.pem"), p2, "it has moved");
        assert!(read("p1/tripod.yaml").contains("10.81.1.9:2380"));
        fs::rename(out.join("authority"), dir.path().join("offline")).unwrap();
        let without = write(CITY).unwrap_err().to_string();
        assert!(without.contains("bring it back"), "{without}");
        assert!(read("p1/tripod.yaml").contains("10.81.1.9:2380"), "nothing was changed");
        fs::rename(dir.path().join("offline"), out.join("authority")).unwrap();
        let other = write(&CITY.replace("cluster: city", "cluster: town")).unwrap_err();
        assert!(other.to_string().contains("belongs to cluster city"), "{other}");
        assert!(
            read("p1/tripod.yaml").contains("initial-cluster-token: \"city\""),
            "nothing was changed"
        );
        let mode = |file: &str| fs::metadata(out.join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(""), mode("p1/member-key.pem")), (0o700, 0o600));
    }

    #[test]
    fn new_voters_join_the_cluster_that_runs() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("deploy");
        let write = |text: &str, joining: &[&str]| {
            let joining: Vec<String> = joining.iter().map(|name| (*name).to_owned()).collect();
            super::write(&Manifest::parse(text).unwrap(), text, &out, &joining)
        };
        let small = CITY.replace("      - { name: d2, address: 10.81.2.2 }\n", "");
        write(&small, &[]).unwrap();
        let refused = write(CITY, &[]).unwrap_err().to_string();
        assert!(refused.contains("--joining d2"), "{refused}");
        write(CITY, &["d2"]).unwrap();
        write(CITY, &[]).unwrap();
        let config = fs::read_to_string(out.join("d2/tripod.yaml")).unwrap();
        assert!(config.contains(deploy::JOINS), "once it has joined it never founds one");
        let plain = write(&format!("{CITY}\ntls: false\n"), &[]).unwrap_err().to_string();
        assert!(plain.contains("cannot change 'tls'"), "{plain}");
    }

    #[test]
    fn a_folder_with_other_things_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.txt"), "x").unwrap();
        assert!(write(&Manifest::parse(CITY).unwrap(), CITY, dir.path(), &[]).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
