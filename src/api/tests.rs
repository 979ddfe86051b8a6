//! Tests of the public API on members that the tests start, attach and stop themselves.

mod cluster;
mod connection;
mod keys;
mod locks;
mod tls;

use std::{
    future::poll_fn,
    path::Path,
    pin::{Pin, pin},
    task::Poll,
    time::Duration,
};

use super::{connection::Connector, *};
use crate::{
    config::{Config, Urls},
    server::{Dependencies, EngineKind, Member},
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A TTL that does not run out during a test.
const LONG_TTL: Duration = Duration::from_secs(600);

/// A member with an attached client.
struct Rig {
    connector: Connector,
    client: Client,
    member: Member,
    _dir: tempfile::TempDir,
}

async fn start_member(dir: &Path, configure: impl FnOnce(&mut Config)) -> Member {
    let mut config = Config {
        data_dir: dir.to_owned(),
        listen_client_urls: Urls::default(),
        listen_peer_urls: Urls::default(),
        ..Config::default()
    };
    configure(&mut config);
    config.complete();
    let dependencies = Dependencies { engine: EngineKind::Memory, ..Dependencies::default() };
    Member::start_with(config, dependencies).await.unwrap()
}

impl Rig {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    async fn start_with(configure: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let member = start_member(dir.path(), configure).await;
        let connector = Connector::new(Unavailable::Starting);
        connector.attach(member.client()).unwrap();
        Self { client: connector.client(), connector, member, _dir: dir }
    }

    /// Stops the member without handing over its leadership.
    async fn stop(self) {
        self.connector.detach(Unavailable::Stopped).await;
        self.member.shutdown().await;
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    within(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
}

async fn count(client: &Client, prefix: &str) -> u64 {
    client.list(prefix).await.unwrap().count()
}

fn outcome<T: std::fmt::Debug>(result: Result<T, Error>) -> (ErrorKind, Retry) {
    let error = result.unwrap_err();
    (error.kind(), error.retry())
}

#[test]
fn handles_and_calls_can_move_between_threads() {
    fn stream<T: futures::Stream + Send + Sync + Unpin + 'static>() {}
    fn shared<T: Send + Sync + 'static>() {}
    fn send(_: impl Send) {}
    stream::<Watcher>();
    stream::<ListWatcher>();
    stream::<ElectionObserver>();
    stream::<super::cluster::Leadership>();
    shared::<(Client, Session, LockGuard, LeaderGuard, Error, maintenance::Snapshot)>();
    let client = Connector::new(Unavailable::Starting).client();
    send(async {
        client.txn(Txn::new()).await?;
        let _ = client.put_if(Put::new("k", "v"), None).await?;
        let session = client.session(LONG_TTL).await?;
        session.campaign("e", "v").await?.proclaim("w").await?;
        session.try_lock("l").await?;
        session.lock("l").await?.unlock().await?;
        session.close().await
    });
}
