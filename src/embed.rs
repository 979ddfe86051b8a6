//! The store inside another program.

use std::{fs, io, os::unix::fs::DirBuilderExt as _, path::PathBuf, sync::Arc, thread::JoinHandle};

use tripod_control_plane::{
    registry::Registry,
    runtime::controller::{Controller, NewController},
};

use crate::{
    client::Client,
    config::{Config, TlsFiles, Urls},
    server::{EngineKind, Equipment, Member, StartError},
};

/// Starts a [`Tripod`]. Everything has a default but the place of the data.
#[derive(Clone)]
pub struct Builder {
    config: Config,
    memory: bool,
    controllers: Vec<NewController>,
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
    carrier: JoinHandle<()>,
    /// Of a store in memory.
    scratch: Option<Scratch>,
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
        Builder { config, memory: false, controllers: Vec::new() }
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
        self.member.hand_over().await;
        self.member.shutdown().await;
        let carrier = self.carrier;
        if let Ok(Err(_)) = tokio::task::spawn_blocking(move || carrier.join()).await {
            tracing::error!("the thread of the clients inside the process did not end well");
        }
        let Some(scratch) = self.scratch else { return Ok(()) };
        fs::remove_dir_all(&scratch.0).map_err(|source| StartError::Io {
            action: format!("remove {}", scratch.0.display()),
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
        self.memory = true;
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
        new: impl Fn() -> C + Send + Sync + 'static,
    ) -> Self {
        self.controllers.push(Arc::new(move || Box::new(new())));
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
            let why = "controllers run in the orchestrator: give it an address with Builder::orchestrator";
            return Err(StartError::Unsupported(why));
        }
        let mut scratch = None;
        if self.memory && self.config.data_dir.as_os_str().is_empty() {
            let made = Scratch::make().map_err(|source| {
                let action = format!("make a directory in {}", std::env::temp_dir().display());
                StartError::Io { action, source }
            })?;
            made.0.clone_into(&mut self.config.data_dir);
            scratch = Some(made);
        }
        self.config.complete();
        let engine = if self.memory { EngineKind::Memory } else { EngineKind::Disk };
        let equipment = Equipment { engine, controllers: self.controllers, ..Equipment::default() };
        let member = Member::start_with(self.config, equipment).await?;
        if !kubernetes.is_empty() && member.kubernetes_addr().is_none() {
            member.shutdown().await;
            let why =
                format!("Kubernetes' API cannot be served on {kubernetes}: is the port taken?");
            return Err(StartError::Failed(why));
        }
        match member.client().on_own_thread() {
            Ok((client, carrier)) => {
                let registry = member.registry(&client);
                if let Some(registry) = &registry {
                    registry.founded().await;
                }
                Ok(Tripod { member, client, registry, carrier, scratch })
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
struct Scratch(PathBuf);

impl Scratch {
    fn make() -> io::Result<Self> {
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

impl Drop for Scratch {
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
        cache::{Change, snapshot::World},
        object::Key,
        objects::json,
        resources::{deployments, replica_sets},
        runtime::controller::{Now, Plan, own},
    };

    use super::*;
    use crate::client::{
        Error,
        watch::{WatchEnd, WatchRequest},
    };

    #[tokio::test]
    async fn an_embedded_member_has_its_data_when_it_starts_again() {
        let dir = tempfile::tempdir().unwrap();
        for start in 0..3 {
            let tripod = Tripod::builder().data_dir(dir.path()).start().await.unwrap();
            let kept = tripod.client().get("starts").await.unwrap();
            let expected = (start > 0).then(|| bytes::Bytes::from(start.to_string()));
            assert_eq!(kept.map(|kv| kv.value), expected);
            tripod.client().set("starts", (start + 1).to_string()).await.unwrap();
            tripod.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_member_ends_when_it_is_dropped_and_gives_its_directory_free_whoever_has_a_client() {
        let dir = tempfile::tempdir().unwrap();
        let start = || Tripod::builder().data_dir(dir.path()).start();
        let tripod = start().await.unwrap();
        let client = tripod.client().clone();
        client.set("k", "v").await.unwrap();
        let mut watcher = client.watch(WatchRequest { key: "k".into(), ..WatchRequest::default() });
        let lease = client.lease_grant(0, 60).await.unwrap().1.0;
        client.lock(b"lock", lease).await.unwrap();
        let waiting = client.clone();
        let waiting = tokio::spawn(async move { waiting.lock(b"lock", 0).await });
        while client.list("lock/").await.unwrap().kvs.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(tripod);
        assert_eq!(watcher.next().await, Err(WatchEnd::Stopped));
        assert_eq!(waiting.await.unwrap().unwrap_err(), Error::Stopped);
        let again = start().await.unwrap();
        assert!(again.client().get("k").await.unwrap().is_some());
        again.shutdown().await.unwrap();
        assert_eq!(client.get("k").await, Err(Error::Stopped));
    }

    #[tokio::test]
    async fn a_directory_for_a_store_in_memory_goes_with_it() {
        let tripod = Tripod::builder().in_memory().start().await.unwrap();
        let dir = tripod.scratch.as_ref().unwrap().0.clone();
        assert!(dir.is_dir());
        tripod.shutdown().await.unwrap();
        assert!(!dir.exists());
    }

    #[tokio::test]
    async fn what_cannot_run_is_refused_at_the_start() {
        struct Idle;
        impl Controller for Idle {
            fn name(&self) -> &'static str {
                "idle"
            }
            fn touched(&self, _: &Change, _: &World) -> Vec<Key> {
                Vec::new()
            }
            fn reconcile(&self, _: &Key, _: &World, _: Now) -> Plan {
                Plan::default()
            }
        }
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = taken.local_addr().unwrap().to_string();
        let builder = || Tripod::builder().in_memory();
        for (builder, why) in [
            (builder().controller(|| Idle), "Builder::orchestrator"),
            (builder().orchestrator(taken), "is the port taken?"),
            (
                builder().configure(|config| {
                    config.auto_compaction_retention = Some("one hour".to_owned());
                }),
                "one hour",
            ),
        ] {
            let refused = builder.start().await.unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }

    /// It fails at every Deployment.
    struct Careless(Arc<AtomicU32>);

    impl Controller for Careless {
        fn name(&self) -> &'static str {
            "careless"
        }
        fn touched(&self, change: &Change, _: &World) -> Vec<Key> {
            own(change, deployments()).into_iter().collect()
        }
        fn reconcile(&self, _: &Key, _: &World, _: Now) -> Plan {
            self.0.fetch_add(1, Ordering::SeqCst);
            panic!("as the test wants it")
        }
    }

    #[tokio::test]
    async fn a_controller_that_panics_stops_no_other_and_is_asked_again() {
        let asked = Arc::<AtomicU32>::default();
        let of_controller = Arc::clone(&asked);
        let builder = Tripod::builder().in_memory().orchestrator("127.0.0.1:0");
        let builder = builder.controller(move || Careless(Arc::clone(&of_controller)));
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
            let made = || registry.hub.objects(replica_sets(), "default").len();
            let both = async {
                while made() < count || (asked.load(Ordering::SeqCst) as usize) < count {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
        }
        tripod.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn an_embedded_member_serves_tls_and_refuses_half_a_setting() {
        let urls: Urls = "https://127.0.0.1:0".parse().unwrap();
        let generated = TlsFiles { auto_tls: true, ..TlsFiles::default() };
        let dir = tempfile::tempdir().unwrap();
        let builder = |files| {
            let data = dir.path().join("data");
            Tripod::builder().in_memory().data_dir(data).client_urls(urls.clone()).client_tls(files)
        };
        for (what, files) in [
            ("no certificate", TlsFiles::default()),
            ("nobody to verify clients", TlsFiles { client_cert_auth: true, ..generated.clone() }),
        ] {
            let refused = builder(files).start().await.unwrap_err();
            assert!(matches!(refused, StartError::Config(_)), "{what}: {refused}");
        }
        let tripod = builder(generated).start().await.unwrap();
        let address = tripod.client_addrs()[0];
        let connector = crate::net::tls::Connector::new(
            crate::net::tls::Settings::default(),
            crate::net::tls::Trust::Anyone,
        );
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        connector.unwrap().connect(socket, "127.0.0.1").await.unwrap();
        tripod.shutdown().await.unwrap();
    }
}
