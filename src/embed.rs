//! The store inside another program.

use std::{fs, io, os::unix::fs::DirBuilderExt as _, path::PathBuf, sync::Arc, thread::JoinHandle};

use tripod_control_plane::{
    registry::Registry,
    runtime::controller::{Controller, ControllerFactory},
};

use crate::{
    client::Client,
    config::{Config, TlsFiles, Urls},
    server::{Dependencies, EngineKind, Member, StartError},
};

/// Starts a [`Tripod`]. Everything has a default but the place of the data.
#[derive(Clone)]
pub struct Builder {
    config: Config,
    in_memory: bool,
    controllers: Vec<ControllerFactory>,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

/// A member of a cluster inside this program: alone, or together with members elsewhere.
///
/// Stop it with [`Tripod::shutdown`]; dropped, it begins to stop and nobody waits for it. What was acknowledged is on
/// disk in any case.
#[derive(Debug)]
pub struct Tripod {
    member: Member,
    client: Client,
    registry: Option<Registry>,
    /// Carries the client's answers and events.
    client_thread: JoinHandle<()>,
    /// Of a store in memory.
    temp_dir: Option<TempDir>,
}

impl Tripod {
    /// Describes a member: alone, without network ports.
    #[must_use]
    pub fn builder() -> Builder {
        let config = Config {
            name: "embedded".to_owned(),
            listen_client_urls: Urls::default(),
            advertise_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            ..Config::default()
        };
        Builder { config, in_memory: false, controllers: Vec::new() }
    }

    /// A client of this member. Clone it freely.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Kubernetes' objects: reads and writes them, and follows them by its `hub`, this member's cache of all of them.
    /// `None` without [`Builder::orchestrator`].
    #[must_use]
    pub fn registry(&self) -> Option<&Registry> {
        self.registry.as_ref()
    }

    /// Where Kubernetes' API is served, as [`Tripod::registry`] has it.
    #[must_use]
    pub fn kubernetes_addr(&self) -> Option<std::net::SocketAddr> {
        self.member.kubernetes_addr()
    }

    /// Where the member serves network clients; empty without such.
    #[must_use]
    pub fn client_addrs(&self) -> Vec<std::net::SocketAddr> {
        self.member.client_addrs()
    }

    /// Ends when the member stops by itself (a disk error, say), with the reason.
    pub async fn failed(&self) -> String {
        self.member.failed().await
    }

    /// Stops the member in order: another one leads first, if this one does.
    ///
    /// # Errors
    /// [`StartError::Io`] if the scratch directory of a store in memory cannot be removed.
    pub async fn shutdown(self) -> Result<(), StartError> {
        self.member.transfer_leadership().await;
        self.member.shutdown().await;
        let client_thread = self.client_thread;
        if let Ok(Err(_)) = tokio::task::spawn_blocking(move || client_thread.join()).await {
            tracing::error!("the thread of the clients inside the process did not end well");
        }
        let Some(temp_dir) = self.temp_dir else { return Ok(()) };
        fs::remove_dir_all(&temp_dir.0).map_err(|source| StartError::Io {
            action: format!("remove {}", temp_dir.0.display()),
            source,
        })
    }
}

impl Builder {
    /// Directory of all data.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_dir = dir.into();
        self
    }

    /// Keeps the data in memory; a log in a scratch directory goes at shutdown.
    #[must_use]
    pub fn in_memory(mut self) -> Self {
        self.in_memory = true;
        self
    }

    /// Name of the member, unique in its cluster.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = name.into();
        self
    }

    /// Serves network clients at these URLs too, such as `http://127.0.0.1:2379`.
    #[must_use]
    pub fn client_urls(mut self, urls: Urls) -> Self {
        self.config.listen_client_urls = urls.clone();
        self.config.advertise_client_urls = urls;
        self
    }

    /// Founds a cluster with other members: this member's peer URL, and all members as
    /// `name=url,name=url`, itself among them.
    #[must_use]
    pub fn cluster(mut self, peer_urls: Urls, members: crate::config::InitialCluster) -> Self {
        self.config.listen_peer_urls = peer_urls.clone();
        self.config.initial_advertise_peer_urls = peer_urls;
        self.config.initial_cluster = members;
        self
    }

    /// Certificates of the client port, for `https` URLs in [`Builder::client_urls`]. With
    /// authorities in `trusted_ca_file` clients must show a certificate of theirs.
    #[must_use]
    pub fn client_tls(mut self, files: TlsFiles) -> Self {
        self.config.client_transport_security = files;
        self
    }

    /// Certificates between peers, for `https` URLs in [`Builder::cluster`].
    #[must_use]
    pub fn peer_tls(mut self, files: TlsFiles) -> Self {
        self.config.peer_transport_security = files;
        self
    }

    /// Runs the orchestrator too, and serves Kubernetes' API there (`HOST:PORT`; a port of 0 is any free one).
    #[must_use]
    pub fn orchestrator(mut self, listen: impl Into<String>) -> Self {
        self.config.orchestrator.listen = listen.into();
        self
    }

    /// Adds a controller to the orchestrator's own, which [`Builder::orchestrator`] starts. It runs on the member that
    /// leads, made anew each time; so every member of a cluster should have it.
    #[must_use]
    pub fn controller<C: Controller + 'static>(
        mut self,
        factory: impl Fn() -> C + Send + Sync + 'static,
    ) -> Self {
        self.controllers.push(Arc::new(move || Box::new(factory())));
        self
    }

    /// Every other setting: the same struct that the program fills from its flags. As there, a store takes 2 GiB
    /// unless `quota_backend_bytes` says otherwise, and keeps all history unless `auto_compaction_retention` does.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Starts the member; returns once it answers, for which a quorum must run.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(mut self) -> Result<Tripod, StartError> {
        let kubernetes = self.config.orchestrator.listen.clone();
        if kubernetes.is_empty() && !self.controllers.is_empty() {
            let reason = "controllers run in the orchestrator: give it an address with Builder::orchestrator";
            return Err(StartError::Unsupported(reason));
        }
        let mut temp_dir = None;
        if self.in_memory && self.config.data_dir.as_os_str().is_empty() {
            let dir = TempDir::create().map_err(|source| {
                let action = format!("make a directory in {}", std::env::temp_dir().display());
                StartError::Io { action, source }
            })?;
            dir.0.clone_into(&mut self.config.data_dir);
            temp_dir = Some(dir);
        }
        self.config.complete();
        let engine = if self.in_memory { EngineKind::Memory } else { EngineKind::Disk };
        let dependencies =
            Dependencies { engine, controllers: self.controllers, ..Dependencies::default() };
        let member = Member::start_with(self.config, dependencies).await?;
        if !kubernetes.is_empty() && member.kubernetes_addr().is_none() {
            member.shutdown().await;
            let reason =
                format!("Kubernetes' API cannot be served on {kubernetes}: is the port taken?");
            return Err(StartError::Failed(reason));
        }
        match member.client().spawn_thread() {
            Ok((client, client_thread)) => {
                let registry = member.registry(&client);
                if let Some(registry) = &registry {
                    registry.wait_for_bootstrap().await;
                }
                Ok(Tripod { member, client, registry, client_thread, temp_dir })
            }
            Err(source) => {
                member.shutdown().await;
                Err(StartError::Io { action: "start the clients' thread".to_owned(), source })
            }
        }
    }
}

/// A directory that no other store has ever used. It goes with this, whatever becomes of the start.
#[derive(Debug)]
struct TempDir(PathBuf);

impl TempDir {
    fn create() -> io::Result<Self> {
        use ring::rand::SecureRandom as _;
        let mut random = [0; 8];
        let random_failed = |_| io::Error::other("the system gives no random numbers");
        ring::rand::SystemRandom::new().fill(&mut random).map_err(random_failed)?;
        let name = format!("tripod-{:016x}", u64::from_ne_bytes(random));
        let dir = std::env::temp_dir().join(name);
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(Self(dir))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // After a shutdown it is gone.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use tripod_control_plane::{
        cache::{Change, snapshot::Snapshot},
        object::Key,
        objects::json,
        resources::{deployments, replica_sets},
        runtime::controller::{Now, Plan, key_if_kind},
    };

    use super::*;
    use crate::client::{
        Error,
        watch::{WatchError, WatchRequest},
    };

    #[tokio::test]
    async fn persists_data_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        for start in 0..3 {
            let tripod = Tripod::builder().data_dir(dir.path()).start().await.unwrap();
            let stored = tripod.client().get("starts").await.unwrap();
            let expected = (start > 0).then(|| bytes::Bytes::from(start.to_string()));
            assert_eq!(stored.map(|kv| kv.value), expected);
            tripod.client().set("starts", (start + 1).to_string()).await.unwrap();
            tripod.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn drop_stops_member_and_unlocks_data_dir() {
        let dir = tempfile::tempdir().unwrap();
        let start = || Tripod::builder().data_dir(dir.path()).start();
        let tripod = start().await.unwrap();
        let client = tripod.client().clone();
        client.set("k", "v").await.unwrap();
        let mut watcher = client.watch(WatchRequest { key: "k".into(), ..WatchRequest::default() });
        let lease = client.lease_grant(0, 60).await.unwrap().1.0;
        client.lock(b"lock", lease).await.unwrap();
        let waiter = client.clone();
        let waiter = tokio::spawn(async move { waiter.lock(b"lock", 0).await });
        while client.list("lock/").await.unwrap().kvs.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(tripod);
        assert_eq!(watcher.next().await, Err(WatchError::Stopped));
        assert_eq!(waiter.await.unwrap().unwrap_err(), Error::Stopped);
        let restarted = start().await.unwrap();
        assert!(restarted.client().get("k").await.unwrap().is_some());
        restarted.shutdown().await.unwrap();
        assert_eq!(client.get("k").await, Err(Error::Stopped));
    }

    #[tokio::test]
    async fn shutdown_removes_temp_dir() {
        let tripod = Tripod::builder().in_memory().start().await.unwrap();
        let dir = tripod.temp_dir.as_ref().unwrap().0.clone();
        assert!(dir.is_dir());
        tripod.shutdown().await.unwrap();
        assert!(!dir.exists());
    }

    #[tokio::test]
    async fn start_rejects_invalid_configuration() {
        struct Idle;
        impl Controller for Idle {
            fn name(&self) -> &'static str {
                "idle"
            }
            fn keys_to_reconcile(&self, _: &Change, _: &Snapshot) -> Vec<Key> {
                Vec::new()
            }
            fn reconcile(&self, _: &Key, _: &Snapshot, _: Now) -> Plan {
                Plan::default()
            }
        }
        let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let occupied = occupied.local_addr().unwrap().to_string();
        let builder = || Tripod::builder().in_memory();
        for (builder, reason) in [
            (builder().controller(|| Idle), "Builder::orchestrator"),
            (builder().orchestrator(occupied), "the port may be in use"),
            (
                builder().configure(|config| {
                    config.auto_compaction_retention = Some("one hour".to_owned());
                }),
                "one hour",
            ),
        ] {
            let error = builder.start().await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    /// It fails at every Deployment.
    struct Panicking(Arc<AtomicU32>);

    impl Controller for Panicking {
        fn name(&self) -> &'static str {
            "careless"
        }
        fn keys_to_reconcile(&self, change: &Change, _: &Snapshot) -> Vec<Key> {
            key_if_kind(change, deployments()).into_iter().collect()
        }
        fn reconcile(&self, _: &Key, _: &Snapshot, _: Now) -> Plan {
            self.0.fetch_add(1, Ordering::SeqCst);
            panic!("as the test wants it")
        }
    }

    #[tokio::test]
    async fn controller_panic_is_isolated_and_retried() {
        let calls = Arc::<AtomicU32>::default();
        let controller_calls = Arc::clone(&calls);
        let builder = Tripod::builder().in_memory().orchestrator("127.0.0.1:0");
        let builder = builder.controller(move || Panicking(Arc::clone(&controller_calls)));
        let tripod = builder.start().await.unwrap();
        let registry = tripod.registry().unwrap();
        for count in 1..=2 {
            let deployment = json!({
                "metadata": { "name": format!("shop-{count}") },
                "spec": { "selector": { "matchLabels": { "app": "shop" } }, "template": {
                    "metadata": { "labels": { "app": "shop" } },
                    "spec": { "containers": [{ "name": "shop", "image": "nginx" }] },
                } },
            });
            registry.create(deployments(), "default", deployment, false).await.unwrap();
            let replica_set_count = || registry.cache.objects(replica_sets(), "default").len();
            let reconciled = async {
                while replica_set_count() < count || (calls.load(Ordering::SeqCst) as usize) < count
                {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), reconciled).await.unwrap();
        }
        tripod.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn serves_tls_and_rejects_incomplete_tls_config() {
        let urls: Urls = "https://127.0.0.1:0".parse().unwrap();
        let generated = TlsFiles { auto_tls: true, ..TlsFiles::default() };
        let dir = tempfile::tempdir().unwrap();
        let builder = |files| {
            let data = dir.path().join("data");
            Tripod::builder().in_memory().data_dir(data).client_urls(urls.clone()).client_tls(files)
        };
        for (case, files) in [
            ("no certificate", TlsFiles::default()),
            ("nobody to verify clients", TlsFiles { client_cert_auth: true, ..generated.clone() }),
        ] {
            let error = builder(files).start().await.unwrap_err();
            assert!(matches!(error, StartError::Config(_)), "{case}: {error}");
        }
        let tripod = builder(generated).start().await.unwrap();
        let address = tripod.client_addrs()[0];
        let connector = crate::net::tls::Connector::new(
            crate::net::tls::Settings::default(),
            crate::net::tls::Trust::Insecure,
        );
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        connector.unwrap().connect(socket, "127.0.0.1").await.unwrap();
        tripod.shutdown().await.unwrap();
    }
}
