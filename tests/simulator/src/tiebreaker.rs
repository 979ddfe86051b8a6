//! The tiebreaker: a cluster of one member in a third place, and what goes wrong with it.

use serde_json::json;
use tripod::{
    Config,
    centers::deploy::rendered::{CA_FILE, CLIENT_PORT, PEER_PORT},
    server::{self, Dependencies, StartError, State, lifecycle},
};
use tripod_test_support::random::Random;

use crate::{
    faults::disturb_link,
    os::{self, Disk, DiskFault, LinkFaultKind, MILLISECOND, MachineId, SECOND, log_uniform},
    scenario::{WAL_SEGMENT_BYTES_MIN, certificate_files},
    world::{self, note, scenario, violation},
};

/// The figure that counts each [`Kind`].
pub(crate) const EFFECTS: [&str; 5] = [
    "lost tiebreakers",
    "slow tiebreakers",
    "wiped tiebreakers",
    "tiebreakers with an older disk",
    "tiebreakers cut off from one site",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Lost,
    Slow,
    Wiped,
    /// When the fault ends, the tiebreaker restarts with the disk that it had at the start.
    RolledBack,
    OneSided,
}

impl Kind {
    pub(crate) const ALL: [Self; 5] =
        [Self::Lost, Self::Slow, Self::Wiped, Self::RolledBack, Self::OneSided];
}

/// Starts its process whenever that has ended. Never returns.
pub(crate) async fn supervise(machine: MachineId) {
    let mut process = None;
    loop {
        if os::with(|it| it.machines[machine].is_on && !process.is_some_and(|id| it.is_alive(id))) {
            process = Some(os::spawn(machine, move || serve(machine)));
        }
        os::sleep(100 * MILLISECOND).await;
    }
}

async fn serve(machine: MachineId) {
    let host = &scenario().hosts[machine];
    let client = scenario().url(machine, CLIENT_PORT);
    let peer = format!("http://{}:{PEER_PORT}", host.address);
    let mut file = json!({
        "name": host.name,
        "data-dir": "/data",
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": format!("{}={peer}", host.name),
    });
    if scenario().manifest.tls {
        let (cert, key) = certificate_files(&host.name);
        file["client-transport-security"] = json!({
            "cert-file": cert,
            "key-file": key,
            "trusted-ca-file": CA_FILE,
            "client-cert-auth": true,
        });
    }
    let mut config: Config = serde_json::from_value(file).expect("it is a configuration");
    config.wal_segment_bytes = WAL_SEGMENT_BYTES_MIN;
    config.store_options = scenario().tuning.store_options;
    config.complete();
    config.validate().expect("the configuration is valid");
    let stop = std::future::pending();
    if let Err(error) = lifecycle::run(config, Dependencies::default(), &mut Unobserved, stop).await
    {
        violation("recovery", format_args!("the tiebreaker exits: {error:?}"));
    }
}

struct Unobserved;

impl lifecycle::Host for Unobserved {
    async fn started(&mut self, _: &server::Member) -> Result<(), StartError> {
        Ok(())
    }

    async fn stopping(&mut self, _: &State) {}
}

/// Injects the fault `id`, and removes it once `end` has resolved.
pub(crate) async fn disturb(
    id: usize,
    kind: Kind,
    end: impl Future<Output = ()>,
    mut random: Random,
) {
    let Some(machine) = scenario().tiebreaker() else { return };
    note(format_args!("fault {id}: the tiebreaker is {kind:?}"));
    world::count(EFFECTS[kind as usize]);
    let restart = |change: &dyn Fn(&mut Disk)| {
        os::with(|kernel| {
            let was_on = kernel.machines[machine].is_on;
            kernel.cut_power(1 << machine);
            change(&mut kernel.machines[machine].disk);
            kernel.machines[machine].is_on = was_on;
        });
    };
    let delay = log_uniform(&mut random, 100 * MILLISECOND, 4 * SECOND);
    let site = *random.pick(&[scenario().primary_site(), scenario().remote_site()]);
    let directions = [(site, 1 << machine), (1 << machine, site)];
    let (from, to) = *random.pick(&directions);
    match kind {
        Kind::Lost => {
            os::with(|kernel| kernel.cut_power(1 << machine));
            end.await;
            os::with(|kernel| kernel.machines[machine].is_on = true);
        }
        // A swap may then take effect after its member has given up.
        Kind::Slow if random.chance(50) => {
            return disturb_link(id, from, to, LinkFaultKind::Delay(delay, delay / 4), end).await;
        }
        Kind::Slow => {
            os::with(|kernel| kernel.disk_faults.insert((id, machine), DiskFault::Slow(delay)));
            end.await;
            os::with(|kernel| kernel.disk_faults.remove(&(id, machine)));
        }
        Kind::Wiped => restart(&|disk| {
            disk.wipe("/data");
        }),
        Kind::RolledBack => {
            let mut copy = os::with(|kernel| kernel.machines[machine].disk.clone());
            copy.lose_power(&mut random);
            end.await;
            restart(&|disk| disk.clone_from(&copy));
        }
        Kind::OneSided => return disturb_link(id, from, to, LinkFaultKind::Down, end).await,
    }
    note(format_args!("fault {id} ends"));
}
