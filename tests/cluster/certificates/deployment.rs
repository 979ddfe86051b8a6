//! Three rendered members on loopback. Each runs in a copy of its directory, as on its own machine.

use std::{collections::BTreeSet, fs, net::SocketAddr};

use anyhow::Result;
use serde_json::json;
use tripod_test_support::{
    deployment::{Deployment, center},
    runbook::Runbook,
};

pub(super) const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];

/// Starts the members, with the last `remote` of them in the site `west`.
pub(super) fn start(remote: usize) -> Result<(Deployment, Runbook)> {
    let (primary, remote) = MEMBERS.split_at(MEMBERS.len() - remote);
    let mut centers = vec![
        center("a", "east", "production", primary),
        center("b", "west", "remote-recovery", remote),
    ];
    centers.retain(|center| center["members"] != json!([]));
    let manifest = json!({
        "cluster": "city",
        "centers": centers,
        // This raises the election timeout, so that a busy machine fails no write.
        "round-trip-ms": { "within-center": 0.2, "within-site": 300, "between-sites": 300 },
        "certificate-lifetime": "31d",
    });
    let mut deployment = Deployment::render(manifest)?;
    let book = deployment.runbook("certificates")?;
    MEMBERS.into_iter().try_for_each(|name| deployment.install(name, name))?;
    book.sh("cp -r tripod-centers/application .")?;
    deployment.start(&MEMBERS)?;
    deployment.wait_for_healthy_status()?;
    Ok((deployment, book))
}

/// Returns the client addresses of [`MEMBERS`].
pub(super) fn addresses(deployment: &Deployment) -> [SocketAddr; 3] {
    MEMBERS.map(|name| (deployment.address(name), 2379).into())
}

/// Installs the rendered certificates of each member or client.
pub(super) fn install(book: &Runbook, names: &[&str]) -> Result<()> {
    let command = book.find("tripod certs install /tmp")?;
    for name in names {
        let command = command.replace("/tmp/new-certs", &format!("tripod-centers/{name}"));
        book.sh(&command.replace("/var/lib/tripod", name))?;
    }
    Ok(())
}

/// Returns the established connections to the peer ports, as the kernel lists them.
pub(super) fn peer_connections(deployment: &Deployment) -> Result<BTreeSet<String>> {
    const ESTABLISHED: &str = "01";
    let hosts = MEMBERS.map(|name| u32::from_ne_bytes(deployment.address(name).octets()));
    let ports = hosts.map(|host| format!("{host:08X}:{:04X}", 2380));
    let connection = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, ESTABLISHED, ..] if ports.iter().any(|port| port == local) => {
            Some(format!("{remote} to {local}"))
        }
        _ => None,
    };
    Ok(fs::read_to_string("/proc/net/tcp")?.lines().filter_map(connection).collect())
}
