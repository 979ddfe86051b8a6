//! Interprets what the command's `inspect.sh` prints about a machine.

use std::{collections::BTreeMap, fmt::Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::MachineState;
use crate::centers::deploy::{manifest::Manifest, rendered};

/// Certificates are backdated by five minutes, and backups tolerate one.
const CLOCK_SKEW_S_MAX: u64 = 60;
/// The space for a new member's preallocated log, or for a new binary beside a running member.
const FREE_KIB_MIN: u64 = 1 << 20;

/// What a machine should be like.
#[derive(Clone, Copy, Debug)]
pub struct Expected<'a> {
    /// The manifest.
    pub manifest: &'a Manifest,
    /// The name of the member, or of the tiebreaker.
    pub name: &'a str,
    /// Its address.
    pub address: &'a str,
    /// The contents of its [`installed_files`], by name.
    pub files: &'a BTreeMap<&'static str, Vec<u8>>,
    /// The [`digest`] of the binary.
    pub binary_digest: &'a str,
    /// The binary's architecture, as `uname -m` prints it.
    pub architecture: &'a str,
    /// The current time, in seconds since 1970.
    pub time_s: i64,
}

/// Returns the SHA-256 of `bytes`, as `sha256sum` prints it.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in ring::digest::digest(&ring::digest::SHA256, bytes).as_ref() {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Returns the path of each rendered file on `machine`, by name. The configuration is left out.
#[must_use]
pub fn installed_files(manifest: &Manifest, machine: &str) -> BTreeMap<&'static str, String> {
    let is_node = manifest.kubernetes && !manifest.is_tiebreaker(machine);
    let keys = (is_node && manifest.is_encrypted()).then_some(rendered::ENCRYPTION_KEY_FILE);
    let state = rendered::state_files(manifest, machine)
        .into_iter()
        .filter(|it| *it != rendered::CONFIG_FILE);
    let units = is_node.then_some(rendered::NODE_UNIT_FILE).into_iter();
    let units =
        units.chain([rendered::UNIT_FILE]).map(|it| (it, format!("/etc/systemd/system/{it}")));
    state.chain(keys).map(|name| (name, format!("/var/lib/tripod/{name}"))).chain(units).collect()
}

/// The facts about a machine, by key.
#[derive(Clone, Debug)]
pub struct Facts<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Facts<'a> {
    /// Parses lines of a key, a space and a value.
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        Self(text.lines().filter_map(|line| line.split_once(' ')).collect())
    }

    /// Returns whether the binary need not be copied.
    #[must_use]
    pub fn has_binary(&self, expected: &Expected<'_>) -> bool {
        self.has("uploaded") || self.binary() == Some(expected.binary_digest)
    }

    /// Returns the machine's state, without its faults.
    #[must_use]
    pub fn state(&self, expected: &Expected<'_>) -> MachineState {
        let differing =
            installed_files(expected.manifest, expected.name).into_iter().filter(|(name, path)| {
                self.get(path) != expected.files.get(name).map(|bytes| digest(bytes)).as_deref()
            });
        let (mut needs_restart, mut outdated): (Vec<_>, Vec<_>) =
            differing.map(|(name, _)| name.to_owned()).partition(|name| name.ends_with(".service"));
        if [self.binary(), self.get("running").or(self.binary())]
            != [Some(expected.binary_digest); 2]
        {
            needs_restart.push("the binary".to_owned());
        }
        needs_restart
            .extend(self.has("interrupted").then(|| "an interrupted installation".to_owned()));
        if self.lists("UnitFileState", "disabled") {
            outdated.push("the start at boot".to_owned());
        }
        MachineState {
            config: self.file("config"),
            has_data: self.has("data"),
            is_running: self.get("MainPID") != Some("0"),
            status: self.get("StatusText").unwrap_or_default().to_owned(),
            needs_restart,
            outdated,
            faults: Vec::new(),
        }
    }

    /// Returns why the machine is unfit, or `None` if these facts are not from its first inspection.
    #[must_use]
    pub fn faults(&self, expected: &Expected<'_>) -> Option<Vec<String>> {
        let skew_s = self.get("time")?.parse().unwrap_or(0_i64).abs_diff(expected.time_s);
        let (Expected { manifest, architecture, .. }, mut faults) = (expected, Vec::new());
        let mut require =
            |holds: bool, fault: &str| faults.extend((!holds).then(|| fault.to_owned()));
        require(
            self.lists("addresses", expected.address),
            "the machine that ssh reaches does not have this address; check it, and your SSH configuration",
        );
        require(
            self.lists("architecture", architecture),
            &format!("it cannot run a binary for {architecture}; apply from a machine of its kind"),
        );
        require(
            skew_s <= CLOCK_SKEW_S_MAX,
            &format!("its clock is {skew_s} s off this one; synchronize both"),
        );
        let free_kib = self.get("free").and_then(|text| text.parse().ok()).unwrap_or(0_u64);
        require(
            self.has("data") && self.has_binary(expected) || free_kib >= FREE_KIB_MIN,
            &format!(
                "only {} MiB are free for /var/lib/tripod; free at least 1 GiB",
                free_kib >> 10
            ),
        );
        let is_node = manifest.kubernetes && !manifest.is_tiebreaker(expected.name);
        let kubernetes = is_node.then_some(rendered::KUBERNETES_PORT);
        let config = self.file("config").unwrap_or_default();
        for port in [rendered::CLIENT_PORT, rendered::PEER_PORT].into_iter().chain(kubernetes) {
            let is_free = !self.lists("listening", &format!("{port:04X}"));
            let fault = format!("port {port} is in use; stop the program that listens on it");
            require(is_free || config.contains(&format!(":{port}")), &fault);
        }
        for program in ["containerd", "runc", "nft"].iter().filter(|_| is_node) {
            let fault = format!("'kubernetes: true' needs the program {program}; install it");
            require(self.lists("programs", program), &fault);
        }
        require(
            self.get("packaged").is_none_or(|digest| digest == expected.binary_digest),
            "its Debian package has another build than this command; install the same one on both",
        );
        let own = expected.files.get(rendered::CA_FILE).map(|bytes| String::from_utf8_lossy(bytes));
        // During a rotation, each step keeps one of the two CAs.
        let shares_ca = self.file("ca").zip(own).is_none_or(|(installed, own)| {
            installed.split("-----").skip(2).step_by(4).any(|certificate| own.contains(certificate))
        });
        require(shares_ca, "it trusts another CA; pass the --dir from which it was installed");
        Some(faults)
    }

    /// Returns one fact.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.0.get(key).map(|value| value.trim())
    }

    fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    fn lists(&self, key: &str, word: &str) -> bool {
        self.get(key).is_some_and(|words| words.split(' ').any(|other| other == word))
    }

    fn file(&self, key: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&STANDARD.decode(self.get(key)?).ok()?).into_owned())
    }

    /// Returns the digest of the binary that the next start would run.
    fn binary(&self) -> Option<&'a str> {
        self.get("local").or(self.get("packaged"))
    }
}
