//! Renders each machine's files: a configuration, systemd units and an install script. The tiebreaker's
//! machine has the layout of a member's.
//!
//! All paths in the configuration are relative to the member's directory, which is
//! `/var/lib/tripod` once installed. The files therefore also work in place, which `tripod center
//! up` relies on.
//!
//! The units name no directory for the binary, so that systemd finds it in `/usr/local/bin` or, from
//! the Debian package, in `/usr/bin`. The package's own units are in `scripts/package`.
//!
//! This module only names the certificate files; it does not generate them.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use crate::{
    centers::deploy::{
        backup,
        manifest::{Center, Manifest, Member},
        pki::{SERVER_CERT_FILE, SERVER_KEY_FILE},
    },
    centers::rules::proof::Expected,
    config::{CenterMember, ClusterState, document::Document, memory::MEMORY_LIMIT_BYTES_MIN},
};

/// The client port, as in etcd.
pub const CLIENT_PORT: u16 = 2379;
/// The peer port, as in etcd.
pub const PEER_PORT: u16 = 2380;
/// The Kubernetes API port.
pub const KUBERNETES_PORT: u16 = 6443;

/// The copy of the manifest from which a directory was rendered.
pub const MANIFEST_FILE: &str = "manifest.yaml";
/// The member's configuration file.
pub const CONFIG_FILE: &str = "tripod.yaml";
/// The member's systemd unit.
pub const UNIT_FILE: &str = "tripod.service";
/// The node agent's systemd unit, rendered if the manifest enables Kubernetes.
pub const NODE_UNIT_FILE: &str = "tripod-node.service";
/// The admin kubeconfig that the member writes, from which the node agent bootstraps.
pub const KUBECONFIG_FILE: &str = "data/kubernetes/admin.kubeconfig";
/// The install script.
pub const INSTALL_FILE: &str = "install.sh";
/// The CA certificate.
pub const CA_FILE: &str = "ca.pem";
/// The member's certificate.
pub const CERT_FILE: &str = "member.pem";
/// The member's private key.
pub const KEY_FILE: &str = "member-key.pem";
/// The keys for encryption at rest. Once installed, it is a link to the file in `/etc/tripod`.
pub const ENCRYPTION_KEY_FILE: &str = "encryption.keys";

/// etcd's defaults, in milliseconds; distant sites need more.
const HEARTBEAT_MS_MIN: u64 = 100;
const ELECTION_TIMEOUT_MS_MIN: u64 = 1_000;
/// The election timeout, in heartbeat intervals.
const HEARTBEATS_PER_ELECTION: u64 = 10;

/// The tiebreaker's storage quota. It keeps an hour's versions of one small record.
const TIEBREAKER_QUOTA_BYTES: u64 = 64 << 20;

/// The rendered files of one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    /// Name of the member and of its directory.
    pub member: String,
    /// The machine's IP address, its host name if it has one, and the names that clients use for all.
    pub hosts: Vec<String>,
    /// File names and contents.
    pub files: Vec<(&'static str, String)>,
}

/// The configuration line for members that join an existing cluster.
pub const JOIN_EXISTING_LINE: &str = "initial-cluster-state: existing\n";

/// Returns the heartbeat interval in milliseconds, which is at least the longest round-trip time.
#[must_use]
pub fn heartbeat_ms(manifest: &Manifest) -> u64 {
    let rtts = manifest.round_trips();
    let is_single_site = manifest.sites().len() < 2;
    let longest = if is_single_site { rtts.within_site } else { rtts.between_sites };
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked: 0 to 2000"
    )]
    let longest = longest.ceil() as u64;
    longest.max(HEARTBEAT_MS_MIN)
}

/// Returns the election timeout in milliseconds. It must be equal on all members, or a leader could
/// rely on its lease for longer than the followers honor it.
#[must_use]
pub fn election_timeout_ms(manifest: &Manifest) -> u64 {
    (heartbeat_ms(manifest) * HEARTBEATS_PER_ELECTION).max(ELECTION_TIMEOUT_MS_MIN)
}

/// Returns the client URLs in leader preference order, so that those closest to the leader come
/// first.
#[must_use]
pub fn endpoints(manifest: &Manifest) -> Vec<String> {
    let order = manifest.preference();
    let mut members: Vec<(&Center, &Member)> = manifest.members().collect();
    members.sort_by_key(|(center, _)| order.iter().position(|name| *name == center.name));
    members.iter().map(|(_, member)| client_url(manifest, member)).collect()
}

/// Returns a member's client URL.
#[must_use]
pub fn client_url(manifest: &Manifest, member: &Member) -> String {
    url(manifest, member, CLIENT_PORT)
}

/// Returns the name, location and client URL of every member, in file order.
#[must_use]
pub fn center_members(manifest: &Manifest) -> Vec<CenterMember> {
    let member = |(center, member): (&Center, &Member)| CenterMember {
        name: member.name.clone(),
        site: center.site.clone(),
        center: center.name.clone(),
        client_url: client_url(manifest, member).parse().expect("built from an IP address"),
    };
    manifest.members().map(member).collect()
}

/// Renders the files of every member's machine. `state` says what a member does if it has no data.
#[must_use]
pub fn machines(manifest: &Manifest, state: ClusterState) -> Vec<Machine> {
    let machine = |(center, member): (&Center, &Member)| {
        let (cluster, Center { name, site, .. }) = (manifest.name(), center);
        let description = format!("member {} of cluster {cluster} ({name}, {site})", member.name);
        let mut files = vec![
            (CONFIG_FILE, config(manifest, center, member, state)),
            (UNIT_FILE, unit(&description, backup::directory(manifest))),
            (INSTALL_FILE, install(manifest, &member.name)),
        ];
        if manifest.kubernetes {
            files.push((NODE_UNIT_FILE, node_unit(center, member)));
        }
        let hosts = hosts(member).chain(manifest.pki().names).collect();
        Machine { member: member.name.clone(), hosts, files }
    };
    manifest.members().map(machine).collect()
}

fn hosts(member: &Member) -> impl Iterator<Item = String> {
    [member.address.to_string()].into_iter().chain(member.host_name.clone())
}

/// Returns the name that the members' certificates must have, if Tripod installs the tiebreaker. That
/// admits no other client, and need not restart when the members change.
#[must_use]
pub fn tiebreaker_client_name(manifest: &Manifest) -> Option<String> {
    manifest.tiebreaker_machine().map(|_| format!("member.{}.tripod.invalid", manifest.name()))
}

/// Returns the tiebreaker's `initial-cluster-token`, which is no manifest's name.
pub(super) fn tiebreaker_token(manifest: &Manifest) -> String {
    format!("{}.tiebreaker", manifest.name())
}

/// Returns the name and client URL of the tiebreaker, if Tripod installs it. It is in no site or center.
#[must_use]
pub fn tiebreaker_member(manifest: &Manifest) -> Option<CenterMember> {
    let machine = manifest.tiebreaker_machine()?;
    let client_url = client_url(manifest, machine).parse().expect("built from an IP address");
    let (name, (site, center)) = (machine.name.clone(), Default::default());
    Some(CenterMember { name, site, center, client_url })
}

/// Renders the files of the tiebreaker, if Tripod installs it. They name no member.
#[must_use]
pub fn tiebreaker(manifest: &Manifest) -> Option<Machine> {
    let machine = manifest.tiebreaker_machine()?;
    let files = vec![
        (CONFIG_FILE, tiebreaker_config(manifest, machine)),
        (UNIT_FILE, unit(&format!("tiebreaker of cluster {}", manifest.name()), None)),
        (INSTALL_FILE, install(manifest, &machine.name)),
    ];
    Some(Machine { member: machine.name.clone(), hosts: hosts(machine).collect(), files })
}

pub(super) fn tiebreaker_config(manifest: &Manifest, machine: &Member) -> String {
    let mut file = Document::default();
    let (client, peer) = (client_url(manifest, machine), url(manifest, machine, PEER_PORT));
    let tls = || {
        let mut section = manifest.tls.then(|| tls_files(false))?;
        section.list("allowed-hostname", tiebreaker_client_name(manifest));
        Some(section)
    };
    file.set("name", &machine.name)
        .bare("data-dir", "data")
        .bare("listen-client-urls", &client)
        .bare("advertise-client-urls", &client)
        .bare("listen-peer-urls", &peer)
        .bare("initial-advertise-peer-urls", &peer)
        .bare("initial-cluster", format!("{}={peer}", machine.name))
        .set("initial-cluster-token", tiebreaker_token(manifest))
        .set("quota-backend-bytes", TIEBREAKER_QUOTA_BYTES)
        .set("memory-limit-bytes", MEMORY_LIMIT_BYTES_MIN)
        .set("auto-compaction-retention", "1h")
        .section("client-transport-security", tls())
        .section("peer-transport-security", tls());
    with_header(manifest, &file)
}

pub(crate) fn url(manifest: &Manifest, member: &Member, port: u16) -> String {
    url_at(manifest, member.address, port)
}

pub(super) fn url_at(manifest: &Manifest, address: IpAddr, port: u16) -> String {
    let scheme = if manifest.tls { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(address, port))
}

/// Formats the voters or the learners as `NAME=URL,...`.
#[must_use]
pub fn peers(manifest: &Manifest, are_learners: bool) -> String {
    let members = manifest.members().filter(|(_, member)| member.learner == are_learners);
    let peers =
        members.map(|(_, member)| format!("{}={}", member.name, url(manifest, member, PEER_PORT)));
    peers.collect::<Vec<_>>().join(",")
}

/// Returns the lines of every member's configuration on which the plan's RPO depends.
pub(crate) fn durability_settings(manifest: &Manifest) -> Vec<String> {
    match manifest.sites().len() {
        1 => Vec::new(),
        _ => tripod_common::durability::settings(
            manifest.durability(),
            manifest.when_site_lost,
            &manifest.tiebreaker_settings().endpoints.to_string(),
        ),
    }
}

/// Returns what a promotion expects of the members.
pub(crate) fn expected_durability(manifest: &Manifest) -> Expected {
    let (policy, is_spread) = (manifest.policy(), manifest.is_spread());
    Expected { policy, settings: durability_settings(manifest), is_spread }
}

/// Renders the configuration file of `member`. `state` says what it does if it has no data.
pub(crate) fn config(
    manifest: &Manifest,
    center: &Center,
    member: &Member,
    state: ClusterState,
) -> String {
    let mut file = settings(manifest, center, member);
    if state == ClusterState::Existing {
        file.bare("initial-cluster-state", state);
    }
    with_header(manifest, &file)
}

fn with_header(manifest: &Manifest, file: &Document) -> String {
    let cluster = manifest.name();
    format!(
        "# Generated by 'tripod center render' for cluster {cluster}. Edit the manifest instead.\n{file}"
    )
}

/// Returns the settings in the configuration file of `member`.
pub(crate) fn settings(manifest: &Manifest, center: &Center, member: &Member) -> Document {
    let (client, peer) = (client_url(manifest, member), url(manifest, member, PEER_PORT));
    let mut file = Document::default();
    // Names are quoted, so that YAML does not take `1` or `no` for something else.
    file.set("name", &member.name)
        .bare("data-dir", "data")
        .set("center", &center.name)
        .set("site", &center.site)
        .list("leader-preference", manifest.preference())
        .bare("listen-client-urls", &client)
        .bare("advertise-client-urls", &client)
        .bare("listen-peer-urls", &peer)
        .bare("initial-advertise-peer-urls", &peer)
        .bare("initial-cluster", peers(manifest, false))
        .set("initial-cluster-token", manifest.name())
        .set("heartbeat-interval", heartbeat_ms(manifest))
        .set("election-timeout", election_timeout_ms(manifest))
        .set("quota-backend-bytes", manifest.quota_backend_bytes.as_ref().map(|it| it.value))
        .set("max-request-bytes", manifest.max_request_bytes.as_ref().map(|it| it.value))
        .set("memory-limit-bytes", manifest.memory_limit_bytes.as_ref().map(|it| it.value))
        .set("max-delete-keys", manifest.max_delete_keys)
        .lines("center-members", center_members(manifest))
        .set("cluster-version-max", manifest.cluster_version_max.as_ref().map(|it| it.value))
        .bare("initial-learners", Some(peers(manifest, true)).filter(|it| !it.is_empty()))
        .section("backup", backup::settings(manifest, Path::new("")).map(Document::of));
    if !durability_settings(manifest).is_empty() {
        file.bare("default-durability", manifest.durability())
            .bare("when-site-lost", manifest.when_site_lost)
            .section(
                "tiebreaker",
                manifest.tiebreaker.as_ref().map(|_| Document::of(manifest.tiebreaker_settings())),
            );
    }
    file.section("orchestrator", manifest.kubernetes.then(|| orchestrator(manifest, member)))
        .section("oidc", manifest.oidc.as_ref().map(|oidc| Document::of(&oidc.value)))
        .section("audit-log", manifest.audit_log.section());
    if manifest.tls {
        let pki = manifest.pki();
        file.set("client-cert-roles", true)
            .bare("client-cert-default-role", pki.default_role.map(|role| role.to_string()))
            .section("client-transport-security", Some(tls_files(pki.has_server_certificate())))
            .section("peer-transport-security", Some(tls_files(false)));
    }
    manifest.add_settings(&mut file);
    file
}

fn orchestrator(manifest: &Manifest, member: &Member) -> Document {
    let lifetime = manifest.kubernetes_certificate_lifetime.as_ref();
    let lifetime = lifetime.map(|it| it.value.split_whitespace().collect::<String>());
    let mut section = Document::default();
    section
        .set("listen", SocketAddr::new(member.address, KUBERNETES_PORT))
        .bare("pod-security-level", manifest.pod_security)
        .bare("encryption-key-file", manifest.is_encrypted().then_some(ENCRYPTION_KEY_FILE))
        .bare("certificate-lifetime", lifetime);
    let pools = manifest.pool_ranges();
    if !pools.is_empty() {
        section.list("load-balancer-pools", pools);
    }
    section
}

fn tls_files(has_server_certificate: bool) -> Document {
    let mut section = Document::default();
    if has_server_certificate {
        section.bare("cert-file", SERVER_CERT_FILE).bare("key-file", SERVER_KEY_FILE);
        section.bare("client-cert-file", CERT_FILE).bare("client-key-file", KEY_FILE);
    } else {
        section.bare("cert-file", CERT_FILE).bare("key-file", KEY_FILE);
    }
    section.bare("trusted-ca-file", CA_FILE).set("client-cert-auth", true);
    section
}

/// Returns the arguments of `tripod` that run a machine's node agent in the member's directory.
#[must_use]
pub fn node_arguments(center: &Center, member: &Member) -> Vec<String> {
    let Member { name, address, .. } = member;
    let node_ip = if address.is_ipv4() { format!("--node-ip {address}") } else { String::new() };
    let line = format!(
        "node --kubeconfig {KUBECONFIG_FILE} --name {name} {node_ip} \
         --label topology.kubernetes.io/region={} --label topology.kubernetes.io/zone={}",
        center.site, center.name
    );
    line.split_whitespace().map(str::to_owned).collect()
}

/// Renders the node agent's systemd unit.
fn node_unit(center: &Center, member: &Member) -> String {
    format!(
        "# /etc/systemd/system/{NODE_UNIT_FILE}\n\
         [Unit]\n\
         Description=Tripod node agent on {name} ({center}, {site})\n\
         # Not after tripod.service: a fenced member never becomes ready, and the agent uses the others.\n\
         After=network-online.target\n\
         Wants=network-online.target\n\
         \n\
         [Service]\n\
         WorkingDirectory=/var/lib/tripod\n\
         ExecStart=tripod {arguments}\n\
         Restart=on-failure\n\
         RestartSec=5\n\
         # Keep containers running while the agent restarts.\n\
         KillMode=process\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        arguments = node_arguments(center, member).join(" "),
        name = member.name,
        center = center.name,
        site = center.site,
    )
}

/// Renders a server's systemd unit from that of the package.
fn unit(description: &str, backups: Option<&str>) -> String {
    // With the `-`, the member starts even if the directory is missing.
    let backups = backups.map(|dir| format!("-{dir} ")).unwrap_or_default();
    include_str!("../../../scripts/package/tripod.service")
        .replace("=Tripod member", &format!("=Tripod {description}"))
        .replace("ReadWritePaths=", &format!("ReadWritePaths={backups}"))
}

/// Returns the files that the install script copies to the directory of machine `name`, in that order.
#[must_use]
pub fn state_files(manifest: &Manifest, name: &str) -> Vec<&'static str> {
    let tls = [CA_FILE, CERT_FILE, KEY_FILE].into_iter().filter(|_| manifest.tls);
    if manifest.is_tiebreaker(name) {
        return tls.chain([CONFIG_FILE]).collect();
    }
    let copies = backup::files(manifest).into_iter().chain(manifest.tiebreaker_files());
    let server = [SERVER_CERT_FILE, SERVER_KEY_FILE]
        .into_iter()
        .filter(|_| manifest.pki().has_server_certificate());
    tls.chain(server).chain(copies.map(|it| it.1)).chain([MANIFEST_FILE, CONFIG_FILE]).collect()
}

fn install(manifest: &Manifest, name: &str) -> String {
    let is_member = !manifest.is_tiebreaker(name);
    format!(
        "#!/bin/sh\n\
         # Installs and starts {name}. Run as root, and again after every manifest change.\n\
         files='{files}'\nunits='{units}'\nbackups='{backups}'\nencrypted={encrypted}\n{script}",
        files = state_files(manifest, name).join(" "),
        units = if is_member && manifest.kubernetes { "tripod tripod-node" } else { "tripod" },
        backups = backup::directory(manifest).filter(|_| is_member).unwrap_or_default(),
        encrypted = is_member && manifest.is_encrypted(),
        script = include_str!("install.sh"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::deploy::manifest::tests::{EXAMPLE, without_last_line};

    fn file(machine: &Machine, name: &str) -> String {
        machine.files.iter().find(|(file, _)| *file == name).unwrap().1.clone()
    }

    #[test]
    fn renders_member_location_and_peers() {
        let machines = machines(&Manifest::parse(EXAMPLE).unwrap(), ClusterState::Existing);
        assert_eq!(machines.len(), 7);
        let state = "initial-cluster-state: existing\n";
        assert!(file(&machines[3], CONFIG_FILE).ends_with(state));
        let config = file(&machines[2], CONFIG_FILE);
        for line in [
            "name: \"d1\"",
            "center: \"recovery\"",
            "site: \"shanghai\"",
            "leader-preference: [\"production\", \"recovery\", \"remote\"]",
            "listen-client-urls: https://10.81.2.1:2379",
            "initial-learners: r2=https://10.81.3.2:2380,r3=https://10.81.3.3:2380",
            "election-timeout: 1000",
            "  client-cert-auth: true",
        ] {
            assert!(config.lines().any(|actual| actual == line), "{line}: {config}");
        }
        assert!(
            config.contains("default-durability: site\nwhen-site-lost: fall-back\n"),
            "{config}"
        );
        let extra = "durability: quorum\nkubernetes: true\n";
        let machine = &super::machines(
            &Manifest::parse(&format!("{EXAMPLE}{extra}")).unwrap(),
            ClusterState::New,
        )[2];
        let config = file(machine, CONFIG_FILE);
        assert!(config.contains("default-durability: quorum\nwhen-site-lost: fail\n"), "{config}");
        assert!(config.contains("orchestrator:\n  listen: \"10.81.2.1:6443\"\n"), "{config}");
        assert!(!config.contains(state), "{config}");
        assert!(config.contains("  pod-security-level: baseline\n"), "{config}");
        let zone = "--label topology.kubernetes.io/zone=recovery\n";
        assert!(file(machine, NODE_UNIT_FILE).contains(zone));
        let order = "\nAfter=network-online.target\n";
        assert!(file(machine, NODE_UNIT_FILE).contains(order), "must not wait for the member");
        assert!(file(machine, INSTALL_FILE).contains("units='tripod tripod-node'\n"));
        let plain = Manifest::parse(&format!("{EXAMPLE}\ntls: false\n")).unwrap();
        let machine = &super::machines(&plain, ClusterState::New)[0];
        assert!(
            !file(machine, CONFIG_FILE).contains("https")
                && !file(machine, INSTALL_FILE).contains("pem")
        );
    }

    #[test]
    fn renders_the_kubernetes_certificate_lifetime() {
        let parse = |lifetime: &str| {
            let extra = format!("kubernetes: true\nkubernetes-certificate-lifetime: {lifetime}\n");
            Manifest::parse(&format!("{EXAMPLE}{extra}"))
        };
        let machine = &super::machines(&parse("720h").unwrap(), ClusterState::New)[0];
        assert!(file(machine, CONFIG_FILE).contains("\n  certificate-lifetime: 720h\n"));
        assert!(parse("1s").is_err() && parse("soon").is_err());
    }

    #[test]
    fn renders_the_load_balancer_pools_of_all_centers() {
        let example = include_str!("../../../examples/three-center/city-kubernetes.yaml");
        let config =
            file(&machines(&Manifest::parse(example).unwrap(), ClusterState::New)[4], CONFIG_FILE);
        let line = "  load-balancer-pools: [\"production=l2:10.81.1.200-10.81.1.219\", \
                    \"recovery=l2:10.81.2.200-10.81.2.219\", \"remote=l3:10.81.30.0-10.81.30.15\"]\n";
        assert!(config.contains(line), "{config}");
    }

    /// `apply` restarts every member whose file differs from the one that it has.
    #[test]
    fn renders_the_same_file_as_the_previous_release() {
        let example = include_str!("../../../examples/three-center/city-kubernetes.yaml");
        let manifest = Manifest::parse(
            &[without_last_line(example), include_str!("testdata/options.yaml")].concat(),
        )
        .unwrap();
        let text = file(&machines(&manifest, ClusterState::New)[0], CONFIG_FILE);
        assert_eq!(text, include_str!("testdata/p1.yaml"));
        let (center, member) = manifest.members().next().unwrap();
        let read = crate::config::flags::file::parse(&text, CONFIG_FILE, &mut Vec::new()).unwrap();
        assert_eq!(settings(&manifest, center, member).config().unwrap(), read);
    }

    #[test]
    fn members_get_copies_of_the_files_for_an_existing_tiebreaker() {
        let keys = "endpoints: ['https://a:1', 'https://b:1'], user: u, password-file: /p";
        let manifest = Manifest::parse(&format!("{EXAMPLE}tiebreaker: {{{keys}}}")).unwrap();
        let machine = &machines(&manifest, ClusterState::New)[0];
        let section = "\ntiebreaker:\n  endpoints: \"https://a:1,https://b:1\"\n  \
                       password-file: \"tiebreaker-password\"\n  user: \"u\"\naudit-log";
        assert!(file(machine, CONFIG_FILE).contains(section), "{machine:?}");
        assert!(file(machine, INSTALL_FILE).contains(" tiebreaker-password "));
        assert_eq!(tiebreaker(&manifest), None);
    }

    #[test]
    fn renders_limits() {
        let limits =
            "quota-backend-bytes: 8589934592\nmax-request-bytes: 4194304\nmax-delete-keys: 0\n";
        let manifest = Manifest::parse(&format!("{EXAMPLE}{limits}")).unwrap();
        assert!(file(&machines(&manifest, ClusterState::New)[0], CONFIG_FILE).contains(limits));
        assert!(Manifest::parse(&format!("{EXAMPLE}max-request-bytes: 0\n")).is_err());
    }

    #[test]
    fn timeouts_scale_with_inter_site_latency() {
        let timeouts_for = |ms: &str| {
            let text = EXAMPLE.replace("between-sites: 30", &format!("between-sites: {ms}"));
            let manifest = Manifest::parse(&text).unwrap();
            (heartbeat_ms(&manifest), election_timeout_ms(&manifest))
        };
        assert_eq!(timeouts_for("30"), (100, 1_000));
        assert_eq!(timeouts_for("180.5"), (181, 1_810));
    }

    #[test]
    fn endpoints_follow_leader_preference() {
        let endpoints = endpoints(&Manifest::parse(EXAMPLE).unwrap());
        assert_eq!(endpoints[0], "https://10.81.1.1:2379");
        assert_eq!(endpoints.len(), 7);
    }
}
