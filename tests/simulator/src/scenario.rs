//! What a seed chooses before the run: the manifest, the settings, the workload and the faults.

use std::{
    fmt::Write as _,
    net::Ipv4Addr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use tripod::{
    Config, Durability, WhenSiteLost, admin::ClientRole, centers::deploy::rendered,
    deployment::Manifest,
};
use tripod_net::tls::{CertificateAuthority, Subject};
use tripod_storage::engine::DiskOptions;
use tripod_test_support::random::Random;

use crate::{
    faults::Kind,
    os::{self, EPOCH_S, Kernel, MICROSECOND, MILLISECOND, Machine, MachineId, Machines, Time},
};

/// The voters and learners of each center. The third one is in the remote site.
const LAYOUTS: [&[(usize, usize)]; 9] = [
    &[(1, 0)],
    &[(3, 0)],
    &[(3, 0)],
    &[(5, 0)],
    &[(1, 0), (1, 0), (1, 0)],
    &[(1, 0), (1, 0), (1, 2)],
    &[(1, 0), (1, 0), (1, 2)],
    &[(2, 0), (2, 0), (1, 2)],
    &[(2, 0), (2, 0), (1, 2)],
];
/// The name, site, role and member prefix of each center.
pub(crate) const CENTERS: [[&str; 4]; 3] = [
    ["production", "east", "production", "p"],
    ["recovery", "east", "local-recovery", "d"],
    ["remote", "west", "remote-recovery", "r"],
];
pub(crate) const REMOTE_CENTER: usize = 2;
/// The center of the tiebreaker, which has no members.
const THIRD_PLACE: usize = CENTERS.len();
/// Machines that can be added to a cluster without a manifest.
const SPARES: usize = 2;
/// The smallest log segment. A real one has 64 MiB.
pub(crate) const WAL_SEGMENT_BYTES_MIN: u64 = 32 << 10;
/// The most that a clock is too fast or too slow, in parts per million.
const DRIFT_PPM_MAX: i64 = 2_000;

/// How several centers get over the loss of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sites {
    /// There are two sites, and the manifest names a durability.
    Named,
    /// It names none.
    Default,
    /// It names only a tiebreaker.
    Tiebreaker,
    /// Each center is a site, and none has a majority.
    Three,
}

impl Sites {
    pub(crate) const ALL: [Self; 4] = [Self::Named, Self::Default, Self::Tiebreaker, Self::Three];
}

/// A machine. Those of the members come first, then one per center for clients, then any tiebreaker's,
/// and then the operator's.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) center: usize,
    pub(crate) address: Ipv4Addr,
    is_learner: bool,
    pub(crate) is_spare: bool,
}

#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) clients: usize,
    /// The longest pause between two operations of a client.
    pub(crate) think_time: Time,
    /// The size of large values, or 0.
    pub(crate) bulk_bytes: usize,
    pub(crate) has_leases: bool,
    pub(crate) has_locks: bool,
    /// Whether authentication is enabled during the run. It needs TLS.
    pub(crate) has_users: bool,
}

pub(crate) struct Scenario {
    pub(crate) manifest: Manifest,
    /// Its text, with one line per member.
    pub(crate) text: String,
    /// Whether the run starts with [planned changes](crate::planned).
    pub(crate) has_planned_changes: bool,
    /// Whether members know the manifest. Otherwise they are configured as etcd's are.
    pub(crate) is_managed: bool,
    /// Whether the run has dense faults and few requests, and leaves out the lasting faults.
    pub(crate) is_storm: bool,
    /// How often `status` is checked during a lasting fault.
    pub(crate) status_checks: usize,
    pub(crate) hosts: Vec<Host>,
    pub(crate) members: usize,
    pub(crate) centers: usize,
    /// With one center, it is [`Sites::Named`].
    pub(crate) layout: Sites,
    /// The most that any clock is too fast or too slow, in parts per million.
    pub(crate) drift_ppm_max: i64,
    /// How much faster the clocks of the primary site run, and slower those of the remote one.
    pub(crate) site_drift_ppm: i64,
    pub(crate) workload: Workload,
    pub(crate) faults: Vec<Kind>,
    /// Holds the settings that a manifest does not have.
    pub(crate) tuning: Config,
    between_sites: Time,
    /// Whether the third center is the primary site.
    is_reversed: AtomicBool,
    /// The voters in that case.
    reversed_voters: Vec<bool>,
}

impl Scenario {
    pub(crate) fn new(
        is_storm: bool,
        has_planned_changes: bool,
        sites: Sites,
        random: &mut Random,
    ) -> Self {
        let layout = *random.pick(&LAYOUTS);
        let sites = if layout.len() > 1 { sites } else { Sites::Named };
        let is_managed = layout.len() > 1 || has_planned_changes || random.chance(35);
        let between_sites_ms = *random.pick(&[4, 30, 30, 80]);
        let mut text = format!(
            "cluster: sim\ntls: {}\nround-trip-ms: {{ within-center: 0.2, within-site: 1, \
             between-sites: {between_sites_ms} }}\n",
            random.chance(50)
        );
        if layout.len() > 1 {
            let durability = random.pick(&["site", "site", "site", "quorum"]);
            let when_lost = random.pick(&["fail", "fail", "block", "block", "fall-back"]);
            if sites == Sites::Named {
                let _ = writeln!(text, "durability: {durability}\nwhen-site-lost: {when_lost}");
            }
        }
        let host = |name: String, center: usize, number: usize| {
            let address = Ipv4Addr::new(10, 0, center as u8 + 1, number as u8);
            Host { name, center, address, is_learner: false, is_spare: false }
        };
        let tiebreaker =
            (sites == Sites::Tiebreaker).then(|| host("tiebreaker".to_owned(), THIRD_PLACE, 1));
        if let Some(Host { address, .. }) = &tiebreaker {
            let _ = writeln!(text, "tiebreaker: {{ address: {address} }}");
        }
        text += "centers:\n";
        let mut hosts = Vec::new();
        for (center, (voters, learners)) in layout.iter().enumerate() {
            let [name, site, role, prefix] = match (sites, CENTERS[center]) {
                (Sites::Three, [name, _, "local-recovery", prefix]) => {
                    [name, "north", "remote-recovery", prefix]
                }
                (_, center) => center,
            };
            let learners = if sites == Sites::Three { 0 } else { *learners };
            let _ = writeln!(
                text,
                "  - name: {name}\n    site: {site}\n    role: {role}\n    members:"
            );
            for number in 1..=voters + learners {
                let is_learner = number > *voters;
                let host = Host { is_learner, ..host(format!("{prefix}{number}"), center, number) };
                let Host { name, address, .. } = &host;
                let _ = writeln!(
                    text,
                    "      - {{ name: {name}, address: {address}, learner: {is_learner} }}"
                );
                hosts.push(host);
            }
        }
        let spares = (1..=SPARES).filter(|_| !is_managed);
        hosts.extend(spares.map(|n| Host { is_spare: true, ..host(format!("s{n}"), 0, 50 + n) }));
        let members = hosts.len();
        hosts.extend((0..layout.len()).map(|center| host(format!("client{center}"), center, 100)));
        hosts.extend(tiebreaker);
        hosts.push(host("operator".to_owned(), 0, 200));
        let manifest = Manifest::parse(&text).expect("the manifest is valid");
        let mut workload = Workload {
            clients: 2 + random.below(5),
            think_time: *random.pick(&[40, 150, 150, 600]) * MILLISECOND,
            bulk_bytes: *random.pick(&[0, 0, 5_000, 100_000, 1_000_000]),
            has_leases: random.chance(80),
            has_locks: random.chance(70),
            has_users: random.chance(60) && manifest.tls,
        };
        if is_storm {
            (workload.clients, workload.bulk_bytes) = (2, workload.bulk_bytes.min(5_000));
            workload.think_time = workload.think_time.max(150 * MILLISECOND);
        }
        // A run with few kinds of fault goes deeper into each of them.
        let percent = *random.pick(&[15, 30, 60]);
        let percent = |kind| match kind {
            Kind::SiteLoss if layout.len() == 1 || sites == Sites::Three => 0,
            Kind::SiteLoss if is_storm => 90,
            Kind::SiteLoss => 60,
            Kind::Rollback | Kind::DiskErrors if is_storm => 60,
            _ if is_storm => percent.max(30),
            _ => percent,
        };
        Self {
            is_reversed: AtomicBool::new(false),
            reversed_voters: manifest
                .reversed()
                .iter()
                .flat_map(Manifest::members)
                .map(|(_, it)| !it.learner)
                .collect(),
            manifest,
            text,
            has_planned_changes,
            is_managed,
            is_storm,
            status_checks: 1,
            hosts,
            members,
            centers: layout.len(),
            layout: sites,
            drift_ppm_max: DRIFT_PPM_MAX,
            site_drift_ppm: 0,
            workload,
            faults: Kind::ALL
                .iter()
                .copied()
                .filter(|kind| random.chance(percent(*kind)))
                .collect(),
            tuning: tuning(random),
            between_sites: between_sites_ms * MILLISECOND,
        }
    }

    pub(crate) fn describe(&self) -> String {
        let Self { manifest, is_managed, layout, site_drift_ppm, workload, faults, .. } = self;
        let (names, tls) = (self.names(self.all_members()), manifest.tls);
        let (durability, when_lost) = (manifest.durability(), manifest.when_site_lost);
        format!(
            "members {names}, manifest {is_managed}, TLS {tls}, {durability:?} durability, \
             {when_lost:?}, sites {layout:?}, drift {site_drift_ppm} ppm; {workload:?}; faults {faults:?}"
        )
    }

    /// Returns whether a write that names no durability is confirmed by the remote site, unless the
    /// primary site goes on alone.
    pub(crate) fn confirms_writes(&self) -> bool {
        self.manifest.durability() == Durability::Site
    }

    /// Returns whether the primary site goes on alone without a command.
    pub(crate) fn falls_back(&self) -> bool {
        self.manifest.when_site_lost == WhenSiteLost::FallBack
    }

    pub(crate) fn tiebreaker(&self) -> Option<MachineId> {
        (self.layout == Sites::Tiebreaker).then_some(self.members + self.centers)
    }

    /// Returns the machines of the members and clients in the site of `center`.
    pub(crate) fn site_of(&self, center: usize) -> Machines {
        self.in_centers(|other| self.share_site(center, other))
    }

    fn share_site(&self, a: usize, b: usize) -> bool {
        a == b || self.layout != Sites::Three && a.max(b) < REMOTE_CENTER
    }

    pub(crate) fn operator(&self) -> MachineId {
        self.hosts.len() - 1
    }

    pub(crate) fn all_members(&self) -> Machines {
        (1 << self.members) - 1
    }

    /// Returns the machines of the members and clients in some centers.
    pub(crate) fn in_centers(&self, is_included: impl Fn(usize) -> bool) -> Machines {
        let machines = 0..self.members + self.centers;
        let machines = machines.filter(|id| is_included(self.hosts[*id].center));
        machines.fold(0, |set, id| set | 1 << id)
    }

    /// Returns no machines unless there are exactly two sites.
    pub(crate) fn remote_site(&self) -> Machines {
        let is_remote = |center| (center == REMOTE_CENTER) != self.is_reversed.load(Relaxed);
        self.in_centers(|center| self.layout != Sites::Three && is_remote(center))
    }

    pub(crate) fn primary_site(&self) -> Machines {
        self.in_centers(|_| true) & !self.remote_site()
    }

    /// Returns the first center of the remote site.
    pub(crate) fn remote_center(&self) -> usize {
        if self.is_reversed.load(Relaxed) { 0 } else { REMOTE_CENTER }
    }

    /// Returns the names of the primary site and the remote one.
    pub(crate) fn sites(&self) -> [&'static str; 2] {
        [REMOTE_CENTER - self.remote_center(), self.remote_center()]
            .map(|center| CENTERS[center][1])
    }

    /// Exchanges the roles of the sites, for the faults, the checks and the operator.
    pub(crate) fn reverse(&self) {
        assert!(self.has_planned_changes, "only a switchover changes the primary site");
        self.is_reversed.fetch_not(Relaxed);
    }

    pub(crate) fn is_voter(&self, member: MachineId) -> bool {
        match self.is_reversed.load(Relaxed) {
            true => self.reversed_voters[member],
            false => !self.hosts[member].is_learner,
        }
    }

    pub(crate) fn names(&self, machines: Machines) -> String {
        each(machines).map(|id| &*self.hosts[id].name).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn url(&self, member: MachineId, port: u16) -> String {
        let scheme = if self.manifest.tls { "https" } else { "http" };
        format!("{scheme}://{}:{port}", self.hosts[member].address)
    }

    /// Returns the configuration file that `member` starts the run with.
    pub(crate) fn rendered(&self, member: MachineId) -> String {
        let Host { name, is_spare, .. } = &self.hosts[member];
        let (machines, model) = (
            rendered::machines(&self.manifest, Default::default()),
            if *is_spare { 0 } else { member },
        );
        machines[model].files[0].1.replacen(
            &format!("name: \"{}\"", self.hosts[model].name),
            &format!("name: {name}"),
            1,
        )
    }

    /// Returns the configuration of `member` with the file `text`. `joins` is its `initial-cluster`, if
    /// it has been added to a running cluster.
    pub(crate) fn config(
        &self,
        member: MachineId,
        text: &str,
        peer_port: u16,
        joins: Option<&str>,
    ) -> Config {
        let name = &self.hosts[member].name;
        let mut file: serde_json::Value = serde_saphyr::from_str(text).expect("it is YAML");
        let (client, peer) = (self.url(member, rendered::CLIENT_PORT), self.url(member, peer_port));
        for (key, value) in [
            ("data-dir", "/data"),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
        ] {
            file[key] = value.into();
        }
        if let Some(cluster) = joins {
            (file["initial-cluster"], file["initial-cluster-state"]) =
                (cluster.into(), "existing".into());
        }
        let mut config: Config = serde_json::from_value(file).expect("it is a configuration");
        for files in [&mut config.client_transport_security, &mut config.peer_transport_security] {
            if self.manifest.tls {
                (files.cert_file, files.key_file) = certificate_files(name);
            }
        }
        if !self.is_managed {
            (config.center_members, config.leader_preference) = (Vec::new(), Vec::new());
        }
        let tuning = &self.tuning;
        config.snapshot_count = tuning.snapshot_count;
        config.snapshot_catch_up_entries = tuning.snapshot_catch_up_entries;
        config.compaction_batch_limit = tuning.compaction_batch_limit;
        config.watch_progress_notify_interval = tuning.watch_progress_notify_interval;
        config.lease_checkpoint = tuning.lease_checkpoint;
        config.wal_segment_bytes = tuning.wal_segment_bytes;
        config.store_options = tuning.store_options;
        config.corrupt_check_time = tuning.corrupt_check_time;
        config.strict_reconfig_check = self.is_managed || tuning.strict_reconfig_check;
        config.complete();
        config.validate().expect("the configuration is valid");
        config
    }

    /// Creates the machines and their network.
    pub(crate) fn kernel(&self, random: &mut Random) -> Kernel {
        let mut kernel = Kernel::new(random.fork());
        kernel.preemption_percent = *random.pick(&[0, 2, 20]);
        let sync_time = os::log_uniform(random, 200 * MICROSECOND, 8 * MILLISECOND);
        for (id, host) in self.hosts.iter().enumerate() {
            let mut machine = Machine::new(host.address);
            (machine.sync_time, machine.cores) = (sync_time, 1 + usize::from(random.chance(30)));
            if id < self.members && self.faults.contains(&Kind::ClockJump) {
                machine.drift_ppm = random.between(-DRIFT_PPM_MAX, DRIFT_PPM_MAX);
            }
            if self.site_drift_ppm != 0 {
                let sign = if self.remote_site() >> id & 1 == 1 { -1 } else { 1 };
                machine.drift_ppm = if id < self.members { sign * self.site_drift_ppm } else { 0 };
            }
            kernel.machines.push(machine);
            let round_trip = |other: &Host| match (host.center, other.center) {
                (a, b) if a == b => 200 * MICROSECOND,
                (a, b) if self.share_site(a, b) => MILLISECOND,
                _ => self.between_sites,
            };
            kernel.net.latency.push(self.hosts.iter().map(|other| round_trip(other) / 2).collect());
        }
        kernel
    }

    /// Installs the certificates of all machines on each of them, so that disks can be swapped.
    pub(crate) fn install_certificates(&self) {
        let valid = Subject {
            not_before: EPOCH_S - 86_400,
            not_after: EPOCH_S + 86_400 * 365,
            ..Subject::default()
        };
        let ca = Subject { common_name: "ca".to_owned(), ..valid.clone() };
        let ca = CertificateAuthority::new(&ca).expect("the subject is valid");
        let mut files = vec![(rendered::CA_FILE.into(), ca.key_pair().cert_pem.clone())];
        for (id, host) in self.hosts.iter().enumerate() {
            let is_member = id < self.members || Some(id) == self.tiebreaker();
            let role = match id {
                _ if is_member => ClientRole::Member,
                _ if id == self.operator() => ClientRole::Operator,
                _ => ClientRole::Application,
            };
            let pair = ca.issue(&Subject {
                common_name: host.name.clone(),
                organization: role.organization().to_owned(),
                hosts: is_member.then(|| host.address.to_string()).into_iter().collect(),
                server_auth: is_member,
                client_auth: true,
                ..valid.clone()
            });
            let (pair, (cert, key)) =
                (pair.expect("the subject is valid"), certificate_files(&host.name));
            files.extend([(cert, pair.cert_pem), (key, pair.key_pem)]);
        }
        os::with(|kernel| {
            for machine in &mut kernel.machines {
                files
                    .iter()
                    .for_each(|(name, it)| machine.disk.install(&name.to_string_lossy(), it));
            }
        });
    }
}

/// Returns the paths of the certificate and key of a member or the operator.
pub(crate) fn certificate_files(name: &str) -> (std::path::PathBuf, std::path::PathBuf) {
    (format!("{name}.pem").into(), format!("{name}-key.pem").into())
}

/// Returns the machines of a set.
pub(crate) fn each(machines: Machines) -> impl Iterator<Item = MachineId> {
    (0..Machines::BITS as usize).filter(move |id| machines >> id & 1 == 1)
}

/// Small limits, so that a short run purges its log, sends snapshots and recycles files.
fn tuning(random: &mut Random) -> Config {
    Config {
        snapshot_count: *random.pick(&[20, 100, 1_000, 10_000]),
        snapshot_catch_up_entries: *random.pick(&[5, 50, 5_000]),
        compaction_batch_limit: *random.pick(&[2, 1_000]),
        watch_progress_notify_interval: Duration::from_millis(*random.pick(&[300, 5_000])),
        lease_checkpoint: random.chance(50),
        strict_reconfig_check: random.chance(40),
        corrupt_check_time: Duration::from_secs(*random.pick(&[7, 3_600])),
        wal_segment_bytes: *random.pick(&[WAL_SEGMENT_BYTES_MIN, 256 << 10, 2 << 20]),
        store_options: DiskOptions {
            segment_bytes: *random.pick(&[16 << 10, 128 << 10]),
            has_memory_index: true,
        },
        ..Config::default()
    }
}
