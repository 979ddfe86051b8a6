//! Writes the output of `tripod center render`: one directory per machine and one per client role.
//!
//! Rendering again updates the output in place. Configuration files follow the manifest,
//! certificates are reused until they no longer match or are close to expiry, and only
//! `tripod rotate ca` replaces the CA.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail};
use tripod::{
    admin::ClientRole,
    centers::deploy::{
        apply::Installed,
        backup,
        manifest::{APPLICATION_DIR, BROWSER_DIR, CA_DIR, CLIENT_DIR, Manifest, Member},
        pki::{SERVER_CERT_FILE, SERVER_KEY_FILE},
        rendered::{self, CA_FILE, CERT_FILE, KEY_FILE, MANIFEST_FILE},
    },
    config::ClusterState,
    operations::{
        certificates::authority::{Authority, CA_KEY_FILE, is_due, parse_leaf},
        restore::INCOMPLETE_FILE,
    },
};
use tripod_common::{fs::replace_file, text::shell_quote};
use tripod_net::tls::{CertKeyPair, CertificateAuthority, Subject};

use super::{copied_files::CopiedFiles, pki};

/// Environment variables for clients, one per line.
pub(super) const ENV_FILE: &str = "env";
/// The subdirectory, role and common name of each client certificate. Once authentication is
/// enabled, the operator is the `root` user. The others have no common name and log in with a
/// password because, as in etcd, the JSON gateway then rejects certificates that have one.
const CLIENTS: [(&str, ClientRole, &str); 3] = [
    (CLIENT_DIR, ClientRole::Operator, "root"),
    (APPLICATION_DIR, ClientRole::Application, ""),
    (BROWSER_DIR, ClientRole::Viewer, ""),
];

/// The variable that names each file of a client.
const CLIENT_FILES: [(&str, &str); 3] =
    [("ETCDCTL_CACERT", CA_FILE), ("ETCDCTL_CERT", CERT_FILE), ("ETCDCTL_KEY", KEY_FILE)];

const DAY_SECS: i64 = 24 * 3600;
/// Certificates are backdated to tolerate clock skew.
const BACKDATE_SECS: i64 = 300;
/// CA lifetime.
const CA_DAYS: i64 = 7_300;

/// Creates or updates the output directory. Returns what its members do if they have no data.
///
/// # Errors
/// Fails on I/O errors, or without changing anything if the directory belongs to another cluster.
pub(super) fn write(manifest: &Manifest, text: &str, dir: &Path) -> anyhow::Result<ClusterState> {
    let state = cluster_state(manifest, dir);
    write_files(manifest, text, dir, state)?;
    // Written last, to mark the directory as complete.
    write_manifest(text, dir)?;
    Ok(state)
}

pub(super) fn write_manifest(text: &str, dir: &Path) -> anyhow::Result<()> {
    Ok(replace_file(&dir.join(MANIFEST_FILE), text.as_bytes(), 0o644)?)
}

/// Writes everything but the directory's own manifest.
pub(super) fn write_files(
    manifest: &Manifest,
    text: &str,
    dir: &Path,
    state: ClusterState,
) -> anyhow::Result<()> {
    check_output_dir(manifest, dir)?;
    let backup_files = CopiedFiles::read("backup", backup::files(manifest))?;
    let tiebreaker_files = CopiedFiles::read("tiebreaker", manifest.tiebreaker_files())?;
    let keys = super::encryption_keys::load_or_generate(manifest, dir)?;
    let (trusted, machines) = (pki::trusted(manifest)?, rendered::machines(manifest, state));
    let servers = machines
        .iter()
        .map(|it| pki::server_certificate(manifest, it, &dir.join(&it.member), now()));
    let servers = servers.collect::<anyhow::Result<Vec<_>>>()?;
    create_private_dir(dir)?;
    let ca = manifest
        .tls
        .then(|| anyhow::Ok(load_or_create_ca(manifest, dir)?.also_trusting(trusted)?))
        .transpose()?;
    let lifetime_s = manifest.certificate_lifetime.seconds;
    let write_keys = |dir: &Path| {
        keys.as_ref().map_or(Ok(()), |keys| keys.write(&dir.join(rendered::ENCRYPTION_KEY_FILE)))
    };
    write_keys(dir)?;
    for (machine, server) in machines.into_iter().zip(servers) {
        let member_dir = write_machine(&machine, dir)?;
        backup_files.write(&member_dir)?;
        tiebreaker_files.write(&member_dir)?;
        write_keys(&member_dir)?;
        write_manifest(text, &member_dir)?;
        if let Some(server) = server {
            server
                .replace(&member_dir.join(SERVER_CERT_FILE), &member_dir.join(SERVER_KEY_FILE))?;
        }
        if let Some(ca) = &ca {
            let hosts = machine.hosts.into_iter().chain(rendered::tiebreaker_client_name(manifest));
            let role = Some(ClientRole::Member);
            ensure_certificate(
                ca,
                lifetime_s,
                &member_dir,
                role,
                &machine.member,
                hosts.collect(),
            )?;
        }
    }
    if let Some(machine) = rendered::tiebreaker(manifest) {
        let own_dir = write_machine(&machine, dir)?;
        if let Some(ca) = &ca {
            ensure_certificate(ca, lifetime_s, &own_dir, None, &machine.member, machine.hosts)?;
        }
    }
    for (name, role, common_name) in CLIENTS {
        // Without TLS there are no roles, and all clients share one environment.
        if ca.is_none() && role != ClientRole::Operator {
            continue;
        }
        let client_dir = dir.join(name);
        create_private_dir(&client_dir)?;
        if let Some(ca) = &ca {
            ensure_certificate(ca, lifetime_s, &client_dir, Some(role), common_name, Vec::new())?;
        }
        let env = client_env(manifest, &client_dir)?;
        replace_file(&client_dir.join(ENV_FILE), env.as_bytes(), 0o644)?;
    }
    backup_files.write(&dir.join(CLIENT_DIR))
}

/// Writes the rendered files of `machine`, and returns their directory.
fn write_machine(machine: &rendered::Machine, root: &Path) -> anyhow::Result<PathBuf> {
    let dir = root.join(&machine.member);
    create_private_dir(&dir)?;
    for (name, text) in &machine.files {
        replace_file(&dir.join(name), text.as_bytes(), 0o644)?;
    }
    Ok(dir)
}

/// Returns what it means that `manifest` makes `site` the default durability of the files in `dir`.
pub(super) fn durability_change(manifest: &Manifest, dir: &Path) -> Option<String> {
    manifest.members().find_map(|(_, member)| {
        let config = fs::read_to_string(dir.join(&member.name).join(rendered::CONFIG_FILE)).ok()?;
        Installed::parse(&config).durability_change(manifest)
    })
}

/// Returns the tiebreaker, and then the members with the least preferred first. The primary site needs the
/// remote one in order to start, and would be replaced by it if it stopped first.
pub(crate) fn machines_in_order(manifest: &Manifest) -> impl Iterator<Item = &Member> {
    let (mut members, order) = (manifest.members().collect::<Vec<_>>(), manifest.preference());
    members.sort_by_key(|(center, _)| order.iter().rev().position(|name| *name == center.name));
    manifest.tiebreaker_machine().into_iter().chain(members.into_iter().map(|it| it.1))
}

/// Returns deployment instructions for the operator.
pub(super) fn instructions(manifest: &Manifest, dir: &Path) -> String {
    let mut text = format!(
        "{} contains one directory per machine. Run as root on a host with SSH access to \
         all of them:\n\n",
        dir.display()
    );
    // Chain with `&&` so that the rollout stops at the first member that fails to come up.
    let line = |member: &Member| {
        let (dir, name, address) = (shell_quote(dir), &member.name, member.host());
        let scp_host = if address.contains(':') { format!("[{address}]") } else { address.clone() };
        format!(
            "  ssh {address} rm -rf tripod-{name} && scp -r {dir}/{name} {scp_host}:tripod-{name} && \
             scp \"$(command -v tripod)\" {scp_host}:tripod-{name}/ && ssh {address} sh tripod-{name}/install.sh && \
             ssh {address} rm -r tripod-{name}"
        )
    };
    text += &machines_in_order(manifest).map(line).collect::<Vec<_>>().join(" && \\\n");
    text + "\n" + &usage(manifest, dir)
}

/// Returns how to reach the cluster, and what to keep safe.
pub(super) fn usage(manifest: &Manifest, dir: &Path) -> String {
    let mut text = format!(
        "\nClient endpoints:\n  {}\n\nTo check the cluster:\n  set -a; . {}; set +a; tripod ctl member list; tripod center status --dir {}",
        rendered::endpoints(manifest).join(","),
        shell_quote(dir.join(CLIENT_DIR).join(ENV_FILE)),
        shell_quote(dir),
    );
    if manifest.tls {
        text += &format!(
            "\n\nClient certificates:\n  {}  operator: unrestricted\n  {}  applications: read and \
             write keys outside /registry/\n  {}  viewers: read those keys",
            dir.join(CLIENT_DIR).display(),
            dir.join(APPLICATION_DIR).display(),
            dir.join(BROWSER_DIR).display(),
        );
        let ca_dir = dir.join(CA_DIR);
        text += &format!(
            "\n\nStore {} offline and restore it before the next change. Anyone with the \
             CA key can join the cluster.",
            ca_dir.display()
        );
    }
    if manifest.is_encrypted() {
        text += &super::encryption_keys::instructions(dir);
    }
    text
}

/// Returns the client environment variables as name-value pairs.
///
/// # Errors
/// Fails if `dir` was not created by `render` or `up`.
pub(super) fn read_client_env(dir: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let path = dir.join(CLIENT_DIR).join(ENV_FILE);
    let text = fs::read_to_string(&path).with_context(|| {
        let path = path.display();
        format!(
            "failed to read {path}; use --dir to specify the directory created by 'apply', 'render' or 'up'"
        )
    })?;
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    // The file has absolute paths, and the directory may have been moved.
    let resolve = |(name, value): (&str, &str)| {
        let file = CLIENT_FILES.iter().find(|(variable, _)| *variable == name);
        let path = file.map(|(_, file)| dir.join(CLIENT_DIR).join(file).display().to_string());
        (name.to_owned(), path.unwrap_or_else(|| value.to_owned()))
    };
    Ok(pairs.map(resolve).collect())
}

/// Loads the manifest from which `dir` was rendered.
pub(super) fn load_manifest(dir: &Path) -> anyhow::Result<Manifest> {
    Ok(Manifest::read(dir.join(MANIFEST_FILE))?)
}

fn client_env(manifest: &Manifest, client_dir: &Path) -> anyhow::Result<String> {
    let client_dir = client_dir.canonicalize()?;
    let mut text = format!("ETCDCTL_ENDPOINTS={}\n", rendered::endpoints(manifest).join(","));
    if manifest.tls {
        for (name, file) in CLIENT_FILES {
            text += &format!("{name}={}\n", shell_quote(client_dir.join(file)));
        }
    }
    Ok(text)
}

/// Rejects a directory that holds unrelated files or an incompatible cluster.
pub(super) fn check_output_dir(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    if dir.join(INCOMPLETE_FILE).exists() {
        bail!("a restore in {} was interrupted; run 'tripod backup restore' again", dir.display());
    }
    let path = dir.join(MANIFEST_FILE);
    if !path.exists() {
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
            && !dir.join(CA_DIR).exists()
        {
            bail!(
                "{} contains unrelated files, such as those of 'certs create'; choose another --dir",
                dir.display()
            );
        }
        return Ok(());
    }
    let old = load_manifest(dir).with_context(|| {
        format!("failed to load {}; it may have been edited manually", path.display())
    })?;
    let (old_name, new_name) = (&old.cluster.value, &manifest.cluster.value);
    if old_name != new_name {
        bail!(
            "{} belongs to cluster {old_name}, not {new_name}; choose another directory",
            dir.display()
        );
    }
    if old.tls != manifest.tls {
        bail!(
            "cannot change 'tls' for an existing cluster, because TLS and plaintext \
             members cannot communicate; choose a new directory if the cluster was never \
             started"
        );
    }
    Ok(())
}

/// Once the voters have changed, a member without data would bootstrap a second cluster, with another
/// ID. So from then on, it can only join.
pub(super) fn cluster_state(manifest: &Manifest, dir: &Path) -> ClusterState {
    let Ok(old) = load_manifest(dir) else { return ClusterState::New };
    let voters = |manifest| {
        rendered::peers(manifest, false).split(',').map(Into::into).collect::<BTreeSet<String>>()
    };
    let has_joined = old.members().any(|(_, member)| {
        let config = fs::read_to_string(dir.join(&member.name).join(rendered::CONFIG_FILE));
        config.is_ok_and(|text| text.contains(rendered::JOIN_EXISTING_LINE))
    });
    if has_joined || voters(&old) != voters(manifest) {
        ClusterState::Existing
    } else {
        ClusterState::New
    }
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX / 2)
}

fn load_or_create_ca(manifest: &Manifest, root: &Path) -> anyhow::Result<Authority> {
    let dir = root.join(CA_DIR);
    let (cert, key) = (dir.join(CA_FILE), dir.join(CA_KEY_FILE));
    if cert.exists() {
        let authority = Authority::load(&dir)?;
        authority.check_not_stale(&root.join(CLIENT_DIR).join(CERT_FILE))?;
        return Ok(authority);
    }
    let has_certificate = |entry: fs::DirEntry| entry.path().join(CERT_FILE).exists();
    if fs::read_dir(root)?.flatten().any(has_certificate) {
        bail!(
            "CA directory {} is missing, but certificates signed by it exist; restore it, \
             or choose a new directory for a new cluster",
            dir.display()
        );
    }
    create_private_dir(&dir)?;
    let ca = CertificateAuthority::new(&Subject {
        common_name: format!("Tripod authority of cluster {}", manifest.cluster.value),
        not_before: now() - BACKDATE_SECS,
        not_after: now() + CA_DAYS * DAY_SECS,
        ..Subject::default()
    })?;
    ca.key_pair().write(&cert, &key)?;
    Ok(Authority::load(&dir)?)
}

/// Writes a certificate and the trusted CAs to `dir`. An existing certificate is reused if it
/// still matches and is not close to expiry. One without a `role` is valid only for a server.
fn ensure_certificate(
    ca: &Authority,
    lifetime_s: i64,
    dir: &Path,
    role: Option<ClientRole>,
    name: &str,
    hosts: Vec<String>,
) -> anyhow::Result<()> {
    let (cert, key) = (dir.join(CERT_FILE), dir.join(KEY_FILE));
    let current = CertKeyPair::read(&cert, &key).ok().filter(|pair| ca.has_issued(&pair.cert_pem));
    let is_reusable = current.and_then(|pair| parse_leaf(&pair.cert_pem)).is_some_and(|leaf| {
        !is_due(&leaf, lifetime_s, now())
            && leaf.organizations == role.map(ClientRole::organization).as_slice()
            && hosts.iter().all(|host| leaf.dns.contains(host) || leaf.matches_host(host))
    });
    replace_file(&dir.join(CA_FILE), ca.trust_bundle().as_bytes(), 0o644)?;
    if !is_reusable {
        let issued = ca.signer.issue(&Subject {
            common_name: name.to_owned(),
            organization: role.map(ClientRole::organization).unwrap_or_default().to_owned(),
            server_auth: !hosts.is_empty(),
            client_auth: role.is_some(),
            hosts,
            not_before: now() - BACKDATE_SECS,
            not_after: now() + lifetime_s,
        })?;
        issued.replace(&cert, &key)?;
    }
    Ok(())
}

fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir)
        .and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("failed to create directory {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use tripod_net::tls::read_cert_info;

    use super::*;

    const CITY: &str = include_str!("../../../../examples/three-center/city.yaml");

    #[test]
    fn rerender_updates_config_and_reuses_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("deploy");
        let write = |text: &str| super::write(&Manifest::parse(text).unwrap(), text, &out);
        let read = |file: &str| fs::read_to_string(out.join(file)).unwrap();
        write(CITY).unwrap();
        let (p1, p2) = (read("p1/member.pem"), read("p2/member.pem"));
        assert!(read("client/env").starts_with("ETCDCTL_ENDPOINTS=https://10.81.1.1:2379,"));
        let moved = CITY.replace("10.81.1.2", "10.81.1.9");
        write(&moved).unwrap();
        assert_eq!(read("p1/member.pem"), p1, "certificate is reused");
        assert_ne!(read("p2/member.pem"), p2, "address change reissues the certificate");
        assert!(read("p1/tripod.yaml").contains("10.81.1.9:2380"));
        fs::rename(out.join("authority"), dir.path().join("offline")).unwrap();
        let error = write(CITY).unwrap_err().to_string();
        assert!(error.contains("restore it"), "{error}");
        assert!(read("p1/tripod.yaml").contains("10.81.1.9:2380"), "nothing was changed");
        fs::rename(dir.path().join("offline"), out.join("authority")).unwrap();
        let error = write(&CITY.replace("cluster: city", "cluster: town")).unwrap_err();
        assert!(error.to_string().contains("belongs to cluster city"), "{error}");
        assert!(
            read("p1/tripod.yaml").contains("initial-cluster-token: \"city\""),
            "nothing was changed"
        );
        let mode = |file: &str| fs::metadata(out.join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(""), mode("p1/member-key.pem")), (0o700, 0o600));
    }

    #[test]
    fn rerender_reissues_certificates_without_a_role() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = Manifest::parse(CITY).unwrap();
        write(&manifest, CITY, dir.path()).unwrap();
        let ca = load_or_create_ca(&manifest, dir.path()).unwrap();
        let roles = [
            ("p1", ClientRole::Member),
            (CLIENT_DIR, ClientRole::Operator),
            (BROWSER_DIR, ClientRole::Viewer),
        ];
        for (name, _) in roles {
            let (hosts, not_after) = (vec!["10.81.1.1".to_owned()], now() + 730 * DAY_SECS);
            let old = ca.signer.issue(&Subject { hosts, not_after, ..Subject::default() }).unwrap();
            let dir = dir.path().join(name);
            old.replace(&dir.join(CERT_FILE), &dir.join(KEY_FILE)).unwrap();
        }
        write(&manifest, CITY, dir.path()).unwrap();
        for (name, role) in roles {
            let issued = read_cert_info(&dir.path().join(name).join(CERT_FILE)).unwrap();
            assert_eq!(issued[0].organizations, [role.organization()], "{name}");
        }
    }

    #[test]
    fn tiebreaker_gets_nothing_that_reaches_the_data() {
        let (dir, text) = (tempfile::tempdir().unwrap(), format!("{CITY}kubernetes: true\n"));
        write(&Manifest::parse(&text).unwrap(), &text, dir.path()).unwrap();
        let files = fs::read_dir(dir.path().join("tiebreaker")).unwrap();
        let files: BTreeSet<_> = files.map(|it| it.unwrap().file_name()).collect();
        let want = [CA_FILE, "install.sh", KEY_FILE, CERT_FILE, "tripod.service", "tripod.yaml"];
        assert_eq!(Vec::from_iter(files), want);
        let leaf = |name| read_cert_info(&dir.path().join(name).join(CERT_FILE)).unwrap().remove(0);
        assert!(!leaf("tiebreaker").client_auth && leaf("tiebreaker").organizations.is_empty());
        let is_admitted = |name| leaf(name).matches_host("member.city.tripod.invalid");
        let holders = ["r3", CLIENT_DIR, APPLICATION_DIR, BROWSER_DIR];
        assert_eq!(holders.map(is_admitted), [true, false, false, false]);
    }

    #[test]
    fn new_voters_must_join_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("deploy");
        let write = |text: &str| super::write(&Manifest::parse(text).unwrap(), text, &out);
        let small = CITY.replace("      - { name: d2, address: 10.81.2.2 }\n", "");
        assert_eq!([&small, &small].map(|text| write(text).unwrap()), [ClusterState::New; 2]);
        assert_eq!([CITY, CITY].map(|text| write(text).unwrap()), [ClusterState::Existing; 2]);
        let config = fs::read_to_string(out.join("d2/tripod.yaml")).unwrap();
        assert!(
            config.contains(rendered::JOIN_EXISTING_LINE),
            "a joined member never bootstraps a cluster"
        );
        let error = write(&format!("{CITY}\ntls: false\n")).unwrap_err().to_string();
        assert!(error.contains("cannot change 'tls'"), "{error}");
    }

    #[test]
    fn rejects_directory_with_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.txt"), "x").unwrap();
        assert!(write(&Manifest::parse(CITY).unwrap(), CITY, dir.path()).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn shell_finds_the_files_whatever_the_directory_is_called() {
        let (dir, manifest) = (tempfile::tempdir().unwrap(), Manifest::parse(CITY).unwrap());
        let out = dir.path().join("Bob's (old) $(touch ran)");
        write(&manifest, CITY, &out).unwrap();
        let text = usage(&manifest, &out);
        let command = text.lines().find(|line| line.contains("set -a")).unwrap();
        let script = format!(
            r#"tripod() {{ test -f "$ETCDCTL_KEY" -a -d "${{4:-.}}" || exit; }}; {command}"#
        );
        let status =
            std::process::Command::new("sh").args(["-ec", &script]).current_dir(&dir).status();
        assert!(status.unwrap().success() && !dir.path().join("ran").exists(), "{command}");
    }
}
