//! What a member takes of its machine.

use std::{collections::BTreeMap, io, path::Path, thread::JoinHandle, time::Duration};

use parking_lot::Mutex;
use tripod_storage::disk::{Disk, FaultDisk};

use super::*;
use crate::config::{Url, Urls};

const NOW: Duration = Duration::from_secs(1_000);
const DRAWN: u32 = 77;

#[derive(Debug, Default)]
struct MadeUp {
    disks: Mutex<BTreeMap<Box<Path>, Arc<FaultDisk>>>,
    threads: Mutex<Vec<String>>,
}

impl Platform for MadeUp {
    fn since_1970(&self) -> Duration {
        NOW
    }

    fn random(&self) -> u64 {
        DRAWN.into()
    }

    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        let mut disks = self.disks.lock();
        Ok(disks.entry(path.into()).or_insert_with(|| Arc::new(FaultDisk::new(1))).clone())
    }

    fn spawn(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
        self.threads.lock().push(name.to_owned());
        ThisMachine.spawn(name, work)
    }
}

#[tokio::test]
async fn a_member_has_time_chance_threads_and_files_from_its_platform() {
    let (dir, platform) = (tempfile::tempdir().unwrap(), Arc::<MadeUp>::default());
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        listen_client_urls: Urls::default(),
        listen_peer_urls: Urls::default(),
        ..Config::default()
    };
    config.complete();
    let equipment = Equipment {
        engine: EngineKind::Memory,
        platform: platform.clone(),
        ..Equipment::default()
    };
    let member = Member::start_with(config, equipment).await.unwrap();
    let (client, carrier) = member.client().on_own_thread().unwrap();
    client.lease_grant(0, 60).await.unwrap();
    assert_eq!(client.lease_keep_alive(DRAWN.into()).await.unwrap(), Some(60));
    assert_eq!(member.node.since_1970(), NOW);
    member.shutdown().await;
    carrier.join().unwrap();
    assert_eq!(
        *platform.threads.lock(),
        ["tripod-flush", "tripod-consensus", "tripod-clients", "tripod-join"]
    );
    let member_dir = dir.path().join(MEMBER_DIR);
    assert_eq!(platform.disk(&member_dir).unwrap().list().unwrap(), [identity::FILE]);
    assert_eq!(ThisMachine.disk(&member_dir).unwrap().list().unwrap(), ["lock"]);
}

#[test]
fn a_port_is_shared_only_if_it_is_asked_for() {
    let shared = |port: u16, reuse_port| {
        let url: Url = format!("http://127.0.0.1:{port}").parse().unwrap();
        peers::listen(&url, reuse_port)
    };
    for reuse_port in [false, true] {
        let first = shared(0, reuse_port).unwrap();
        let port = first.local_addr().unwrap().port();
        assert_eq!(shared(port, reuse_port).is_ok(), reuse_port);
    }
    let config = |port: u16| Config {
        listen_client_urls: format!("http://127.0.0.1:{port}").parse().unwrap(),
        ..Config::default()
    };
    let first = bind_clients(&config(0)).unwrap().unwrap();
    let port = first.addresses()[0].port();
    assert!(bind_clients(&config(port)).is_err(), "not shared by default");
    drop(first);
    let mut sharing = config(port);
    sharing.socket_options.reuse_port = true;
    let _first = bind_clients(&sharing).unwrap().unwrap();
    assert!(bind_clients(&sharing).is_ok(), "shared with --socket-reuse-port");
}
