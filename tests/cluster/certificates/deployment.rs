//! Three rendered members on loopback. Each runs in a copy of its directory, as on its own machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::Result;
use serde_json::{Value, json};
use tripod_test_support::{port::Port, runbook::Runbook, wait::eventually_blocking};

use super::TIMEOUT;
use crate::rendered_config::Server;

pub(super) const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];

pub(super) struct Deployment {
    servers: BTreeMap<&'static str, Server>,
    pub(super) book: Runbook,
    /// Its number is unique among concurrent tests, so it serves as the subnet ID.
    subnet: Port,
    dir: tempfile::TempDir,
}

impl Deployment {
    pub(super) fn start() -> Result<Self> {
        Self::with_remote(0)
    }

    /// Puts the last `remote` members in the site `west`.
    pub(super) fn with_remote(remote: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let book = Runbook::open("certificates", env!("CARGO_BIN_EXE_tripod"), dir.path())?;
        let mut this = Self { servers: BTreeMap::new(), book, subnet: Port::claim()?, dir };
        let members =
            MEMBERS.map(|name| json!({ "name": name, "address": this.address(name).ip() }));
        let (primary, remote) = members.split_at(members.len() - remote);
        let mut centers = vec![
            json!({ "name": "a", "site": "east", "role": "production", "members": primary }),
            json!({ "name": "b", "site": "west", "role": "remote-recovery", "members": remote }),
        ];
        centers.retain(|center| center["members"] != json!([]));
        let manifest = json!({
            "cluster": "city",
            "centers": centers,
            // This raises the election timeout, so that a busy machine fails no write.
            "round-trip-ms": { "within-center": 0.2, "within-site": 300, "between-sites": 300 },
            "certificate-lifetime": "31d",
        });
        fs::write(this.path("city.yaml"), manifest.to_string())?;
        this.book.run("tripod center render")?;
        this.book.sh("cp -r deploy/m1 deploy/m2 deploy/m3 deploy/application .")?;
        MEMBERS.into_iter().try_for_each(|name| this.run(name))?;
        this.wait_healthy()?;
        Ok(this)
    }

    pub(super) fn run(&mut self, name: &'static str) -> Result<()> {
        self.servers.insert(name, Server::start(&self.path(name))?);
        Ok(())
    }

    pub(super) fn stop(&mut self, name: &str) {
        self.servers.remove(name);
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    /// Returns a member's client address.
    pub(super) fn address(&self, name: &str) -> SocketAddr {
        let [high, low] = self.subnet.number.to_be_bytes();
        let host = (1..).zip(MEMBERS).find(|(_, it)| *it == name).map_or(0, |(host, _)| host);
        (Ipv4Addr::new(127, high, low, host), 2379).into()
    }

    pub(super) fn addresses(&self) -> [SocketAddr; 3] {
        MEMBERS.map(|name| self.address(name))
    }

    /// Returns the status, or fails unless the cluster is healthy.
    pub(super) fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.book.sh("tripod center status --dir deploy --json")?)?)
    }

    pub(super) fn wait_healthy(&self) -> Result<()> {
        eventually_blocking("a healthy cluster", TIMEOUT, || self.status().map(drop))
    }

    /// Installs the rendered certificates of each member or client.
    pub(super) fn install(&self, names: &[&str]) -> Result<()> {
        let command = self.book.find("tripod certs install /tmp")?;
        for name in names {
            let command = command.replace("/tmp/new-certs", &format!("deploy/{name}"));
            self.book.sh(&command.replace("/var/lib/tripod", name))?;
        }
        Ok(())
    }

    /// Returns the established connections to the peer ports, as the kernel lists them.
    pub(super) fn peer_connections(&self) -> Result<BTreeSet<String>> {
        const ESTABLISHED: &str = "01";
        let [high, low] = self.subnet.number.to_be_bytes();
        let ports = [1, 2, 3]
            .map(|host| format!("{:08X}:{:04X}", u32::from_ne_bytes([127, high, low, host]), 2380));
        let connection = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, local, remote, ESTABLISHED, ..] if ports.iter().any(|port| port == local) => {
                Some(format!("{remote} to {local}"))
            }
            _ => None,
        };
        Ok(fs::read_to_string("/proc/net/tcp")?.lines().filter_map(connection).collect())
    }
}
