//! Runs a Tripod member inside an application.

use std::{fs, io, os::unix::fs::DirBuilderExt as _, path::PathBuf};

#[cfg(feature = "kubernetes")]
use tripod_control_plane::{
    registry::Registry,
    runtime::controller::{Controller, ControllerFactory},
};

use crate::{
    api::{Client, Unavailable, connection::Connector},
    config::{Config, Tls, Urls},
    server::{Dependencies, EngineKind, Member, StartError},
};

/// Configures and starts a [`Tripod`]. Choose [`Builder::data_dir`] or [`Builder::in_memory`];
/// everything else is optional.
///
/// # Examples
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // Also serve etcdctl and curl, on a free port.
/// let tripod = tripod::Tripod::builder()
///     .in_memory()
///     .client_urls("http://127.0.0.1:0".parse()?)
///     .start()
///     .await?;
/// assert_ne!(tripod.client_addrs()[0].port(), 0);
/// # tripod.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Builder {
    config: Config,
    in_memory: bool,
    #[cfg(feature = "kubernetes")]
    controllers: Vec<ControllerFactory>,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

/// An embedded member, running standalone or as part of a cluster.
///
/// Stop it with [`Tripod::shutdown`]. Dropping it starts a shutdown without waiting for it.
/// Acknowledged writes are on disk either way.
///
/// # Examples
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tripod::Tripod;
///
/// let dir = tempfile::tempdir()?;
/// let tripod = Tripod::builder().data_dir(dir.path()).start().await?;
/// tripod.client().set("color", "blue").await?;
/// tripod.shutdown().await?;
///
/// let restarted = Tripod::builder().data_dir(dir.path()).start().await?;
/// assert!(restarted.client().get("color").await?.is_some());
/// restarted.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Tripod {
    connector: Connector,
    member: Member,
    client: Client,
    #[cfg(feature = "kubernetes")]
    registry: Option<Registry>,
    /// Holds the log of an in-memory store.
    temp_dir: Option<TempDir>,
}

impl Tripod {
    /// Returns a builder for a single member that listens on no ports.
    #[must_use]
    pub fn builder() -> Builder {
        let config = Config {
            name: "embedded".to_owned(),
            listen_client_urls: Urls::default(),
            advertise_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            ..Config::default()
        };
        Builder {
            config,
            in_memory: false,
            #[cfg(feature = "kubernetes")]
            controllers: Vec::new(),
        }
    }

    /// Returns the in-process client, which is cheap to clone. Its writes have the durability in
    /// [`Config::default_durability`]; see [`Client::with_durability`].
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the registry for reading, writing and watching Kubernetes objects, or `None` unless
    /// [`Builder::orchestrator`] was called.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn registry(&self) -> Option<&Registry> {
        self.registry.as_ref()
    }

    /// Returns the address of the Kubernetes API, if it is enabled.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn kubernetes_addr(&self) -> Option<std::net::SocketAddr> {
        self.member.kubernetes_addr()
    }

    /// Returns the addresses on which the member serves etcd clients, if any.
    #[must_use]
    pub fn client_addrs(&self) -> Vec<std::net::SocketAddr> {
        self.member.client_addrs()
    }

    /// Resolves with the reason if the member stops on its own, for example after a disk error.
    pub async fn failed(&self) -> String {
        self.member.failed().await.to_string()
    }

    /// Shuts down gracefully, first transferring leadership if this member is the leader.
    ///
    /// # Errors
    /// Returns [`StartError::Io`] if the temporary directory of an in-memory store cannot be
    /// removed.
    pub async fn shutdown(self) -> Result<(), StartError> {
        self.member.transfer_leadership().await;
        self.member.shutdown().await;
        self.connector.detach(Unavailable::Stopped).await;
        let Some(temp_dir) = self.temp_dir else { return Ok(()) };
        fs::remove_dir_all(&temp_dir.0).map_err(|source| StartError::Io {
            action: format!("remove {}", temp_dir.0.display()),
            source,
        })
    }
}

impl Builder {
    /// Sets the data directory.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_dir = dir.into();
        self
    }

    /// Keeps the data in memory. Unless a data directory is set, the Raft log goes to a temporary
    /// directory that is removed on shutdown.
    #[must_use]
    pub fn in_memory(mut self) -> Self {
        self.in_memory = true;
        self
    }

    /// Sets the member name, which must be unique in the cluster.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = name.into();
        self
    }

    /// Serves etcd clients on these URLs, such as `http://127.0.0.1:2379`.
    #[must_use]
    pub fn client_urls(mut self, urls: Urls) -> Self {
        self.config.listen_client_urls = urls.clone();
        self.config.advertise_client_urls = urls;
        self
    }

    /// Bootstraps a multi-member cluster. `peer_urls` are this member's URLs, and `members` is the
    /// initial cluster (`name=url,name=url`), including this member.
    #[must_use]
    pub fn cluster(mut self, peer_urls: Urls, members: crate::config::InitialCluster) -> Self {
        self.config.listen_peer_urls = peer_urls.clone();
        self.config.initial_advertise_peer_urls = peer_urls;
        self.config.initial_cluster = members;
        self
    }

    /// Configures TLS for `https` URLs in [`Builder::client_urls`].
    #[must_use]
    pub fn client_tls(mut self, tls: Tls) -> Self {
        self.config.client_transport_security = tls.into();
        self
    }

    /// Configures TLS for `https` peer URLs in [`Builder::cluster`].
    #[must_use]
    pub fn peer_tls(mut self, tls: Tls) -> Self {
        self.config.peer_transport_security = tls.into();
        self
    }

    /// Enables the orchestrator and serves the Kubernetes API on `listen` (`HOST:PORT`; port 0
    /// picks a free port).
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use tripod::{Tripod, orchestrator::{objects::json, resources::config_maps}};
    ///
    /// let tripod = Tripod::builder().in_memory().orchestrator("127.0.0.1:0").start().await?;
    /// let registry = tripod.registry().expect("the orchestrator is enabled");
    /// let config_map = json!({ "metadata": { "name": "shop" }, "data": { "color": "blue" } });
    /// registry.create(config_maps(), "default", config_map, false).await?;
    /// # tripod.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn orchestrator(mut self, listen: impl Into<String>) -> Self {
        self.config.orchestrator.listen = listen.into();
        self
    }

    /// Adds a custom controller. Requires [`Builder::orchestrator`].
    ///
    /// Controllers run on the leader, and `factory` is called each time this member becomes the
    /// leader, so add the controller on every member.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn controller<C: Controller + 'static>(
        mut self,
        factory: impl Fn() -> C + Send + Sync + 'static,
    ) -> Self {
        self.controllers.push(std::sync::Arc::new(move || Box::new(factory())));
        self
    }

    /// Edits the full [`Config`], which mirrors the command-line flags. By default the quota is 2
    /// GiB (`quota_backend_bytes`), and history is compacted automatically only if the orchestrator
    /// is enabled (`auto_compaction_retention`).
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Starts the member and waits until it serves requests, which requires a quorum.
    ///
    /// # Errors
    /// Returns [`StartError`] if the configuration is invalid or the member fails to start.
    pub async fn start(mut self) -> Result<Tripod, StartError> {
        #[cfg(feature = "kubernetes")]
        let listen_addr = self.config.orchestrator.listen.clone();
        #[cfg(feature = "kubernetes")]
        if listen_addr.is_empty() && !self.controllers.is_empty() {
            let reason =
                "controllers require the orchestrator; enable it with Builder::orchestrator";
            return Err(StartError::Unsupported(reason));
        }
        let mut temp_dir = None;
        if self.in_memory && self.config.data_dir.as_os_str().is_empty() {
            let dir = TempDir::create().map_err(|source| {
                let action = format!("create a directory in {}", std::env::temp_dir().display());
                StartError::Io { action, source }
            })?;
            dir.0.clone_into(&mut self.config.data_dir);
            temp_dir = Some(dir);
        }
        self.config.complete();
        self.config.validate_embedded()?;
        let engine = if self.in_memory { EngineKind::Memory } else { EngineKind::Disk };
        let dependencies = Dependencies {
            engine,
            #[cfg(feature = "kubernetes")]
            controllers: self.controllers,
            ..Dependencies::default()
        };
        let member = Box::pin(Member::start_with(self.config, dependencies)).await?;
        #[cfg(feature = "kubernetes")]
        if !listen_addr.is_empty() && member.kubernetes_addr().is_none() {
            member.shutdown().await;
            let reason = format!(
                "failed to serve the Kubernetes API on {listen_addr}; the port may be in use"
            );
            return Err(StartError::fault(reason));
        }
        let connector = Connector::new(Unavailable::Starting);
        match connector.attach(member.client()) {
            Ok(()) => {
                let client = connector.client();
                #[cfg(feature = "kubernetes")]
                let registry = (client.connection().attachment())
                    .and_then(|attachment| attachment.with(|client| member.registry(&client)))
                    .unwrap_or_default();
                #[cfg(feature = "kubernetes")]
                if let Some(registry) = registry.as_ref().filter(|it| !it.settings.safe_mode) {
                    registry.wait_for_bootstrap().await;
                }
                Ok(Tripod {
                    member,
                    client,
                    #[cfg(feature = "kubernetes")]
                    registry,
                    connector,
                    temp_dir,
                })
            }
            Err(source) => {
                member.shutdown().await;
                Err(StartError::Io { action: "start the client thread".to_owned(), source })
            }
        }
    }
}

/// A unique temporary directory that is removed on drop, even if startup fails.
#[derive(Debug)]
struct TempDir(PathBuf);

impl TempDir {
    fn create() -> io::Result<Self> {
        use ring::rand::SecureRandom as _;
        let mut random = [0; 8];
        let random_failed = |_| io::Error::other("system random number generator failed");
        ring::rand::SystemRandom::new().fill(&mut random).map_err(random_failed)?;
        let name = format!("tripod-{:016x}", u64::from_ne_bytes(random));
        let dir = std::env::temp_dir().join(name);
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(Self(dir))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // `shutdown` may already have removed it.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering},
        },
        time::Duration,
    };

    use tripod_control_plane::{
        k8s_openapi::api::apps::v1::Deployment,
        objects::json,
        resources::{deployments, replica_sets},
        runtime::controller::{Key, Now, Plan, Snapshot, Watches},
    };

    use super::*;
    use crate::{ErrorKind, Lost, Watch};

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
        let mut watcher = client.watch(Watch::key("k"));
        let session = client.session(Duration::from_secs(60)).await.unwrap();
        let _lock = session.lock("lock").await.unwrap();
        let waiter = tokio::spawn(async move { session.lock("lock").await });
        while client.list("lock/").await.unwrap().count() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(tripod);
        let stopped = Unavailable::Stopped;
        let error = watcher.next().await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WatchInterrupted(stopped));
        let error = waiter.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Lost(Lost::Unavailable(stopped)));
        let restarted = start().await.unwrap();
        assert!(restarted.client().get("k").await.unwrap().is_some());
        restarted.shutdown().await.unwrap();
        assert_eq!(client.get("k").await.unwrap_err().kind(), ErrorKind::Unavailable(stopped));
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
            fn watches(&self) -> Watches {
                Watches::of::<Deployment>()
            }
            fn reconcile(&mut self, _: &Key, _: &Snapshot, _: Now) -> Plan {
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

    /// Panics on every Deployment.
    struct Panicking(Arc<AtomicU32>);

    impl Controller for Panicking {
        fn name(&self) -> &'static str {
            "panicking"
        }
        fn watches(&self) -> Watches {
            Watches::of::<Deployment>()
        }
        fn reconcile(&mut self, _: &Key, _: &Snapshot, _: Now) -> Plan {
            self.0.fetch_add(1, Ordering::SeqCst);
            panic!("intentional test panic")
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
        let dir = tempfile::tempdir().unwrap();
        let builder = Tripod::builder().in_memory().data_dir(dir.path().join("data"));
        let builder = builder.client_urls(urls);
        let generated = builder.clone().client_tls(Tls::self_signed());
        let require_certificates =
            |config: &mut Config| config.client_transport_security.client_cert_auth = true;
        for (case, builder) in [
            ("no certificate", builder),
            ("client auth without a CA", generated.clone().configure(require_certificates)),
        ] {
            let error = builder.start().await.unwrap_err();
            assert!(matches!(error, StartError::Config(_)), "{case}: {error}");
        }
        let tripod = generated.start().await.unwrap();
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
