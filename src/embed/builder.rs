//! Configures and starts an embedded member.

use std::{path::PathBuf, time::Duration};

#[cfg(feature = "kubernetes")]
use tripod_control_plane::runtime::controller::{Controller, ControllerFactory};

use super::{MemberError, MemberErrorKind, Tripod, host};
use crate::{
    config::{
        AutoCompaction, ClusterState, CompactionMode, Config, InitialCluster, Tls, Urls, duration,
    },
    server::{Dependencies, EngineKind, Join, State},
};

/// The history that is kept unless the application chooses. Unlike etcd's default of keeping all,
/// it does not run into the quota by itself.
const DEFAULT_RETENTION: Duration = Duration::from_secs(3600);

/// Configures and starts a [`Tripod`]. Choose [`Builder::data_dir`] or [`Builder::in_memory`];
/// everything else is optional. A member of three data centers starts from its manifest instead;
/// see the `deployment` module.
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
    join: Join,
    #[cfg(feature = "kubernetes")]
    controllers: Vec<ControllerFactory>,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Builder {
    pub(super) fn new() -> Self {
        Self::with_config(Config {
            name: "embedded".to_owned(),
            listen_client_urls: Urls::default(),
            advertise_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            ..Config::default()
        })
    }

    pub(super) fn with_config(config: Config) -> Self {
        Self {
            config,
            in_memory: false,
            join: Join::Configured,
            #[cfg(feature = "kubernetes")]
            controllers: Vec::new(),
        }
    }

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

    /// Bootstraps a cluster. `peer_urls` are this member's URLs, and `members` is the initial
    /// cluster (`name=url,name=url`), including this member.
    ///
    /// Once the member has data, `members` is ignored. To add a member later, use [`Builder::join`].
    /// If a listed member is found to run another cluster already, this one joins it if it has been
    /// added, and fails otherwise.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let [.., high, low] = std::process::id().to_be_bytes();
    /// # let [a, b] = [1, 2].map(|host| format!("http://127.{}.{low}.{host}:2380", high | 0x80));
    /// use std::time::Duration;
    /// use tripod::Tripod;
    ///
    /// let members = format!("a={a},b={b}");
    /// let first = Tripod::builder().name("a").in_memory().cluster(a.parse()?, members.parse()?);
    /// let second = Tripod::builder().name("b").in_memory().cluster(b.parse()?, members.parse()?);
    /// let (first, second) = (first.start().await?, second.start().await?);
    /// first.wait_ready(Duration::from_secs(30)).await?;
    /// first.client().set("k", "v").await?;
    /// # second.shutdown().await?;
    /// # Ok(first.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn cluster(mut self, peer_urls: Urls, members: InitialCluster) -> Self {
        self.config.listen_peer_urls = peer_urls.clone();
        self.config.initial_advertise_peer_urls = peer_urls;
        self.config.initial_cluster = members;
        self.join = Join::IfAdded;
        self
    }

    /// Joins a running cluster. `peer_urls` are this member's URLs, and `endpoints` are the
    /// [client URLs](Builder::client_urls) of running members, separated by commas.
    ///
    /// The member adds itself, copies the data as a learner, and becomes a voter once it has caught
    /// up, and only then is it ready. It keeps trying while the cluster is unreachable or has a member
    /// down. Once it has data, `endpoints` is ignored, so use the same call for every start.
    ///
    /// With TLS, it presents the certificate of [`Builder::client_tls`], or else that of
    /// [`Builder::peer_tls`], and verifies the endpoints against the same CA.
    ///
    /// If the cluster has no client port, or lets only administrators change
    /// its members, use [`Client::member_add`](crate::Client::member_add) and [`Builder::join_added`].
    ///
    /// # Examples
    /// `examples/tls_cluster.rs` adds a fourth member over TLS.
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let [.., high, low] = std::process::id().to_be_bytes();
    /// # let [a, b] = [1, 2].map(|host| format!("http://127.{}.{low}.{host}:2380", high | 0x80));
    /// # let first = Tripod::builder().name("a").in_memory().client_urls("http://127.0.0.1:0".parse()?);
    /// # let first = first.cluster(a.parse()?, format!("a={a}").parse()?).start().await?;
    /// # let endpoint = format!("http://{}", first.client_addrs()[0]);
    /// use std::time::Duration;
    /// use tripod::Tripod;
    ///
    /// let builder = Tripod::builder().name("b").in_memory();
    /// let second = builder.join(b.parse()?, endpoint.parse()?).start().await?;
    /// second.wait_ready(Duration::from_secs(30)).await?;
    /// assert_eq!(second.client().member_list().await?.len(), 2);
    /// # second.shutdown().await?;
    /// # Ok(first.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn join(self, peer_urls: Urls, endpoints: Urls) -> Self {
        Self {
            join: Join::Through(endpoints),
            ..self.cluster(peer_urls, InitialCluster::default())
        }
    }

    /// Joins a running cluster that has added `peer_urls` with
    /// [`Client::member_add`](crate::Client::member_add). `members` lists all of its members
    /// (`name=url,name=url`), including this one. Unlike [`Builder::cluster`], it never bootstraps:
    /// the first start fails if no member responds.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let [.., high, low] = std::process::id().to_be_bytes();
    /// # let [a, b] = [1, 2].map(|host| format!("http://127.{}.{low}.{host}:2380", high | 0x80));
    /// # let first = Tripod::builder().name("a").in_memory();
    /// # let first = first.cluster(a.parse()?, format!("a={a}").parse()?).start().await?;
    /// # first.wait_ready(Duration::from_secs(30)).await?;
    /// use std::time::Duration;
    /// use tripod::{Tripod, admin::MemberRole};
    ///
    /// let added = first.client().member_add(b.parse()?, MemberRole::Learner).await?;
    /// let (builder, members) = (Tripod::builder().name("b").in_memory(), format!("a={a},b={b}"));
    /// let second = builder.join_added(b.parse()?, members.parse()?).start().await?;
    /// second.wait_ready(Duration::from_secs(30)).await?;
    /// assert_eq!(second.client().status()?.member_id, added.id);
    /// # second.shutdown().await?;
    /// # Ok(first.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn join_added(mut self, peer_urls: Urls, members: InitialCluster) -> Self {
        self.config.initial_cluster_state = ClusterState::Existing;
        self.cluster(peer_urls, members)
    }

    /// Configures TLS for `https` URLs in [`Builder::client_urls`].
    #[must_use]
    pub fn client_tls(mut self, tls: Tls) -> Self {
        self.config.client_transport_security = tls.into();
        self
    }

    /// Configures TLS for `https` peer URLs in [`Builder::cluster`] and [`Builder::join`].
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
    /// registry.create(config_maps(), "default", config_map).await?;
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
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use tripod::orchestrator::{
    ///     controller::{Controller, Key, Now, Plan, Snapshot, Watches},
    ///     k8s_openapi::api::core::v1::Namespace,
    /// };
    ///
    /// struct Report(tokio::sync::mpsc::UnboundedSender<String>);
    ///
    /// impl Controller for Report {
    ///     fn name(&self) -> &'static str {
    ///         "report"
    ///     }
    ///
    ///     fn watches(&self) -> Watches {
    ///         Watches::of::<Namespace>()
    ///     }
    ///
    ///     fn reconcile(&mut self, key: &Key, _: &Snapshot, _: Now) -> Plan {
    ///         let _ = self.0.send(key.name.to_string());
    ///         Plan::default() // examples/controller.rs plans writes
    ///     }
    /// }
    ///
    /// let (sender, mut names) = tokio::sync::mpsc::unbounded_channel();
    /// let builder = tripod::Tripod::builder().in_memory().orchestrator("127.0.0.1:0");
    /// let tripod = builder.controller(move || Report(sender.clone())).start().await?;
    /// while names.recv().await.unwrap() != "default" {}
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn controller<C: Controller + 'static>(
        mut self,
        factory: impl Fn() -> C + Send + Sync + 'static,
    ) -> Self {
        self.controllers.push(std::sync::Arc::new(move || Box::new(factory())));
        self
    }

    /// Sets how much history is kept for watches and past reads, or keeps all of it with `None`.
    /// The default is one hour, or five minutes with the orchestrator. Use the same setting on every
    /// member, because the leader's applies.
    ///
    /// # Examples
    /// ```
    /// use tripod::{Tripod, config::AutoCompaction};
    ///
    /// let builder = Tripod::builder().auto_compaction(Some(AutoCompaction::Revision(10_000)));
    /// ```
    #[must_use]
    pub fn auto_compaction(mut self, retention: Option<AutoCompaction>) -> Self {
        let (mode, retention) = match retention {
            Some(AutoCompaction::Revision(count)) => (CompactionMode::Revision, count.to_string()),
            Some(AutoCompaction::Periodic(age)) => {
                (CompactionMode::Periodic, duration::format(age))
            }
            None => (CompactionMode::Periodic, "0".to_owned()),
        };
        self.config.auto_compaction_mode = mode;
        self.config.auto_compaction_retention = Some(retention);
        self
    }

    /// Edits the full [`Config`], which mirrors the command-line flags. By default the quota is 2
    /// GiB (`quota_backend_bytes`).
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Returns the settings so far.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Starts the member, and returns once it has done all that it can do alone.
    ///
    /// A single member is then ready. A member of a cluster may still be waiting for the others:
    /// [`Tripod::state`] says for what, and [`Tripod::wait_ready`] waits with a timeout.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or has no data directory, or if the data, a port or a
    /// certificate cannot be used.
    pub async fn start(self) -> Result<Tripod, MemberError> {
        let (config, dependencies) = self.into_parts()?;
        let tripod = host::spawn(config, dependencies).map_err(MemberError::from_start)?;
        tripod.wait_for(|state| *state != State::Loading).await?;
        Ok(tripod)
    }

    pub(super) fn into_parts(mut self) -> Result<(Config, Dependencies), MemberError> {
        let invalid = |message| Err(MemberError::new(MemberErrorKind::InvalidConfig, message));
        if !self.in_memory && self.config.data_dir.as_os_str().is_empty() {
            return invalid(
                "the member has no data directory; call Builder::data_dir or Builder::in_memory",
            );
        }
        #[cfg(feature = "kubernetes")]
        if self.config.orchestrator.listen.is_empty() && !self.controllers.is_empty() {
            return invalid(
                "controllers require the orchestrator; enable it with Builder::orchestrator",
            );
        }
        if self.config.auto_compaction_retention.is_none()
            && self.config.effective_auto_compaction().is_none()
        {
            self = self.auto_compaction(Some(AutoCompaction::Periodic(DEFAULT_RETENTION)));
        }
        if self.in_memory && self.config.orchestrator.encryption_key_file.as_os_str().is_empty() {
            // Nothing is at rest.
            self.config.orchestrator.encryption = false;
        }
        let dependencies = Dependencies {
            engine: if self.in_memory { EngineKind::Memory } else { EngineKind::Disk },
            join: self.join,
            #[cfg(feature = "kubernetes")]
            controllers: self.controllers,
            ..Dependencies::default()
        };
        Ok((self.config, dependencies))
    }
}
