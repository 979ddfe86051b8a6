//! Tests of platform injection, held history and socket options.

use std::{collections::BTreeMap, io, path::Path, thread::JoinHandle, time::Duration};

use parking_lot::Mutex;
use tripod_storage::{
    command::Put,
    disk::{Disk, FaultDisk},
};

use super::*;
use crate::config::{Url, Urls};

const NOW: Duration = Duration::from_secs(1_000);
const RANDOM: u32 = 77;

#[derive(Debug, Default)]
struct FakePlatform {
    disks: Mutex<BTreeMap<Box<Path>, Arc<FaultDisk>>>,
    threads: Mutex<Vec<String>>,
}

impl Platform for FakePlatform {
    fn unix_time(&self) -> Duration {
        NOW
    }

    fn random(&self) -> u64 {
        RANDOM.into()
    }

    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        let mut disks = self.disks.lock();
        Ok(disks.entry(path.into()).or_insert_with(|| Arc::new(FaultDisk::new(1))).clone())
    }

    fn spawn(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
        self.threads.lock().push(name.to_owned());
        SystemPlatform.spawn(name, work)
    }
}

#[tokio::test]
async fn member_uses_injected_platform() {
    let (dir, platform) = (tempfile::tempdir().unwrap(), Arc::<FakePlatform>::default());
    let mut config = Config {
        data_dir: dir.path().to_owned(),
        listen_client_urls: Urls::default(),
        listen_peer_urls: Urls::default(),
        ..Config::default()
    };
    config.complete();
    let dependencies = Dependencies {
        engine: EngineKind::Memory,
        platform: platform.clone(),
        ..Dependencies::default()
    };
    let member = Member::start_with(config, dependencies).await.unwrap();
    let (client, thread) = member.client().spawn_thread().unwrap();
    client.lease_grant(0, 60).await.unwrap();
    assert_eq!(client.lease_keep_alive(RANDOM.into()).await.unwrap(), Some(60));
    assert_eq!(member.node.unix_time(), NOW);
    member.shutdown().await;
    thread.stop().await;
    assert_eq!(
        *platform.threads.lock(),
        ["tripod-flush", "tripod-consensus", "tripod-clients", "tripod-join"]
    );
    let member_dir = dir.path().join(MEMBER_DIR);
    assert_eq!(
        platform.disk(&member_dir).unwrap().list().unwrap(),
        ["format-version", identity::FILE]
    );
    assert_eq!(SystemPlatform.disk(&member_dir).unwrap().list().unwrap(), ["lock"]);
}

/// The remote member has never published its site, but it can be promoted all the same.
#[tokio::test]
async fn history_is_held_for_the_remote_site_of_the_manifest() {
    for (site, is_held) in [("west", true), ("east", false)] {
        let dir = tempfile::tempdir().unwrap();
        let members = ["default=east/p".to_owned(), format!("other={site}/r")];
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            listen_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            site: "east".to_owned(),
            center: "p".to_owned(),
            leader_preference: vec!["p".to_owned()],
            center_members: members.map(|it| (it + "@http://127.0.0.1:1").parse().unwrap()).into(),
            ..Config::default()
        };
        config.complete();
        let member = Member::launch(config, Dependencies::default(), None).await.unwrap();
        let (client, thread) = member.client().spawn_thread().unwrap();
        for _ in 0..2 {
            client.put(Put { key: "k".into(), ..Put::default() }).await.unwrap();
        }
        client.compact(3, true).await.unwrap();
        assert_eq!(member.node.state().read().held_from().is_some(), is_held, "{site}");
        member.shutdown().await;
        thread.stop().await;
    }
}

#[test]
fn port_reuse_is_opt_in() {
    let listen = |port: u16, reuse_port| {
        let url: Url = format!("http://127.0.0.1:{port}").parse().unwrap();
        peers::listen(&url, reuse_port)
    };
    for reuse_port in [false, true] {
        let first = listen(0, reuse_port).unwrap();
        let port = first.local_addr().unwrap().port();
        assert_eq!(listen(port, reuse_port).is_ok(), reuse_port);
    }
    let config = |port: u16| Config {
        listen_client_urls: format!("http://127.0.0.1:{port}").parse().unwrap(),
        ..Config::default()
    };
    let first = bind_clients(&config(0), &Default::default()).unwrap().unwrap();
    let port = first.addresses()[0].port();
    assert!(bind_clients(&config(port), &Default::default()).is_err(), "not shared by default");
    drop(first);
    let mut sharing = config(port);
    sharing.socket_options.reuse_port = true;
    let _first = bind_clients(&sharing, &Default::default()).unwrap().unwrap();
    assert!(bind_clients(&sharing, &Default::default()).is_ok(), "shared with --socket-reuse-port");
}
