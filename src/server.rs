//! Composition root: builds a running member from a [`Config`] and owns everything it starts.
//!
//! Startup order: identity, engine, Raft (which replays the log), peer port, leases and other
//! background tasks, member attributes, client port. [`Member::shutdown`] stops them in reverse
//! order.

mod audit;
mod auto_join;
mod certificates;
mod clients;
mod cluster_version;
mod compactor;
mod console;
mod corruption;
mod dirs;
#[cfg(feature = "dns-discovery")]
mod discovery;
mod enable_auth;
#[cfg(feature = "kubernetes")]
mod encryption;
mod enroll;
mod error;
mod founding;
mod guard;
mod health;
mod housekeeping;
mod identity;
mod initial_cluster;
mod join;
mod leadership;
pub mod lifecycle;
mod observe;
#[cfg(feature = "kubernetes")]
mod orchestrator;
pub mod peer_transport;
mod peers;
mod publish;
mod report;
pub mod restore;
mod scrub;
mod security;
mod startup;
mod store;
mod supervisor;
mod unchecked;

use std::{net::SocketAddr, pin::pin, rc::Rc, sync::Arc, time::Duration};

use clients::bind_clients;
pub use corruption::Mismatch;
pub use error::StartError;
use futures::{FutureExt as _, future::LocalBoxFuture};
use guard::RaftGuard;
pub use join::{Join, JoinError};
pub use lifecycle::State;
#[cfg(feature = "kubernetes")]
pub use orchestrator::kubeconfig_path;
use publish::publish;
use startup::StartingMember;
use supervisor::Supervisor;
use tokio::sync::watch;
#[cfg(feature = "kubernetes")]
use tripod_control_plane::{registry::Registry, runtime::controller::ControllerFactory};
use tripod_net::frontend::{self, FrontendHandle, Handlers, LocalTask};
use tripod_raft::{Failure, RaftNode};
pub use tripod_raft::{Platform, SystemPlatform};

use crate::{
    centers::member::layout::{Layout, SharedLayout},
    config::Config,
    etcd::{
        gateway::{BrowserAccess, Gateway, GatewayConfig},
        grpc::{self, Rpc},
        v2::V2,
    },
    server::peer_transport::TcpTransport,
    service::{AccessPolicy, Service, v2::V2Service},
};

/// Name of the member directory inside the data directory, as in etcd.
const MEMBER_DIR: &str = "member";
/// Headroom for gRPC framing above the request size limit, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// How long the previous user of the data directory may take to stop before that is reported.
const LOCK_GRACE: Duration = Duration::from_secs(5);

/// The storage engine behind the state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// Stores data in the data directory.
    #[default]
    Disk,
    /// Stores data in memory, where it is lost at shutdown.
    Memory,
}

/// The injectable dependencies of a member.
#[derive(Clone)]
pub struct Dependencies {
    /// The storage engine.
    pub engine: EngineKind,
    /// Provides the wall clock, randomness, threads, and the files for the log, snapshots and
    /// identity. The data directory lock and the [`EngineKind::Disk`] store always use the real
    /// file system.
    pub platform: Arc<dyn Platform>,
    /// How the member finds its cluster on its first start.
    pub join: Join,
    /// Receives what the member is waiting for.
    pub state: watch::Sender<State>,
    /// Sends a new configuration, of which a member of a deployment takes the members and centers.
    pub reload: watch::Sender<Option<Config>>,
    /// Custom controllers that run alongside the built-in ones.
    #[cfg(feature = "kubernetes")]
    pub controllers: Vec<ControllerFactory>,
}

impl Default for Dependencies {
    fn default() -> Self {
        Self {
            engine: EngineKind::Disk,
            platform: Arc::new(SystemPlatform),
            join: Join::Configured,
            state: watch::Sender::default(),
            reload: watch::Sender::default(),
            #[cfg(feature = "kubernetes")]
            controllers: Vec::new(),
        }
    }
}

/// A running member. Dropping it starts a shutdown; [`Member::shutdown`] also waits for completion.
pub struct Member {
    node: RaftGuard,
    client: Service,
    v2: Arc<V2Service>,
    diagnostics: observe::Diagnostics,
    _certificates: certificates::Certificates,
    /// The running front ends, which are stopped in reverse order.
    frontends: Vec<FrontendHandle>,
    client_addrs: Vec<SocketAddr>,
    metrics_addrs: Vec<SocketAddr>,
    #[cfg(feature = "kubernetes")]
    orchestrator: Option<orchestrator::OrchestratorHandle>,
    layout: SharedLayout,
    failed: watch::Receiver<Option<Failure>>,
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("node", &self.node.node).finish_non_exhaustive()
    }
}

impl Member {
    /// Starts a member from a completed and validated `config`. Returns once it serves clients,
    /// which requires a quorum.
    ///
    /// # Errors
    /// Returns a [`StartError`] after stopping everything that was started.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_with(config, Dependencies::default()).await
    }

    /// Like [`Member::start`], with custom dependencies. Without client URLs, the member serves
    /// only in-process clients. A member with `center_members` needs [`lifecycle::run`] instead.
    ///
    /// # Errors
    /// See [`Member::start`].
    pub async fn start_with(
        config: Config,
        dependencies: Dependencies,
    ) -> Result<Self, StartError> {
        assert!(config.center_members.is_empty(), "a center member must be supervised");
        supervisor::check_not_fenced(&config)?;
        Self::launch(config, dependencies, None).await
    }

    /// Starts a member. A `supervisor` keeps the client port until the member is ready, and can
    /// interrupt the waits for other members.
    fn launch(
        config: Config,
        dependencies: Dependencies,
        supervisor: Option<&mut Supervisor>,
    ) -> LocalBoxFuture<'_, Result<Self, StartError>> {
        // Boxed, so that the binary does not compile it again.
        Box::pin(Self::assemble(config, dependencies, supervisor))
    }

    async fn assemble(
        config: Config,
        dependencies: Dependencies,
        supervisor: Option<&mut Supervisor>,
    ) -> Result<Self, StartError> {
        let Dependencies { platform, state, .. } = dependencies.clone();
        state.send_replace(State::Loading);
        let recovery = supervisor.as_ref().map(|supervisor| Arc::clone(&supervisor.recovery));
        let fenced = async || match &recovery {
            Some(recovery) => recovery.interrupted().await,
            None => std::future::pending().await,
        };
        check_features(&config)?;
        // An embedding application may have skipped validation. Never serve with incomplete
        // settings.
        config.validate_tls()?;
        config.auto_compaction()?;
        config.backup.validate().map_err(crate::config::ConfigError::Backup)?;
        #[cfg(feature = "kubernetes")]
        encryption::check_config(&config, &dependencies.join)?;
        check_format_version(&config)?;
        let certificates = match &recovery {
            Some(recovery) => recovery.certificates.clone(),
            None => certificates::Certificates::start(&config)?,
        };
        let inventory = &certificates.inventory;
        let mut frontend =
            if supervisor.is_none() { bind_clients(&config, inventory)? } else { None };
        let tls = security::peer_tls(&config, inventory)?;
        let audit_log = match &recovery {
            Some(recovery) => recovery.audit_log.clone(),
            None => audit::open(&config)?,
        };
        let transport = TcpTransport::new(tls.clone(), peers::timeouts(&config));
        let transport = Arc::new(transport.with_tls_required(config.requires_peer_tls));
        #[cfg(feature = "dns-discovery")]
        let config = if config.discovery_srv.is_empty() {
            config
        } else {
            Config { initial_cluster: discovery::discover(&config).await?, ..config }
        };
        let member_dir = config.data_dir.join(MEMBER_DIR);
        let (task_config, dir, task_platform) =
            (config.clone(), member_dir.clone(), Arc::clone(&platform));
        let recovered = tokio::task::spawn_blocking(move || {
            identity::recover(&task_config, &dir, task_platform)?;
            identity::check_owner(&task_config, &dir)
        });
        recovered.await.map_err(|_| StartError::Stopped)??;
        let mut joined = if identity::exists(&member_dir) {
            None
        } else {
            dirs::reject_etcd_data(&config, &member_dir)?;
            tokio::select! {
                ids = join::first_start(&config, &*transport, tls.as_ref(), &dependencies) => ids?,
                error = fenced() => return Err(error),
            }
        };
        let metrics_frontend = observe::bind(&config, inventory)?;
        let io =
            |source| StartError::Io { action: format!("lock {}", member_dir.display()), source };
        let repair_deadline = tokio::time::Instant::now() + store::REPAIR_TIMEOUT;
        let opened = loop {
            let dir_lock = lock_data_dir(&member_dir, &state).await.map_err(io)?;
            let (config, dependencies, joined) =
                (config.clone(), dependencies.clone(), joined.take());
            let (transport, tls) = (Arc::clone(&transport), tls.clone());
            let recovery = recovery.clone();
            let opened = tokio::task::spawn_blocking(move || {
                StartingMember::open(
                    &config,
                    dependencies,
                    joined,
                    recovery.and_then(|recovery| recovery.files.lock().take()),
                    transport,
                    tls.as_ref(),
                    dir_lock,
                )
            });
            match opened.await.map_err(|_| StartError::Stopped)? {
                // A read error may pass. If it hit every member, none can provide a snapshot.
                Err(StartError::Raft(tripod_raft::Error::NoSnapshot))
                    if tokio::time::Instant::now() < repair_deadline =>
                {
                    fenced().now_or_never().map_or(Ok(()), Err)?;
                }
                opened => break opened?,
            }
        };
        if let Some(recovery) = &recovery {
            recovery.attach(opened.node.clone(), Arc::clone(&opened.engine));
        }
        let layout = match &recovery {
            Some(recovery) => recovery.layout.clone(),
            None => SharedLayout::new(Layout::new(&config, None)),
        };
        let tiebreaker = recovery.as_ref().and_then(|recovery| recovery.tiebreaker.clone());
        let mut member =
            opened.start_services(&config, certificates.clone(), layout, tiebreaker).await?;
        member.diagnostics.source.audit_log = audit_log;
        if let Some(recovery) = &recovery {
            *recovery.encryption.lock() = Arc::clone(member.client.encryption());
            *recovery.kubernetes.lock() = member.client.kubernetes().clone();
            *recovery.usage.lock() = Arc::clone(member.client.usage());
            member.diagnostics.source.tiebreaker.clone_from(&recovery.tiebreaker);
        }
        if let Some(bound) = metrics_frontend {
            let handle =
                observe::serve(bound, member.client.clone(), member.diagnostics.clone(), &config);
            match handle {
                Ok(handle) => {
                    member.metrics_addrs = handle.addresses().to_vec();
                    member.frontends.push(handle);
                }
                Err(error) => {
                    member.shutdown().await;
                    return Err(error);
                }
            }
        }
        if !member.is_sole_voter(&config, &dependencies.join) {
            state.send_replace(State::WaitingForQuorum);
        }
        let ready = tokio::select! {
            ready = member.wait_ready(&config) => ready,
            never = Box::pin(peers::diagnose(&member.node, &transport, &state)) => match never {},
            reason = member.failed() => Err(StartError::Failed(reason)),
            error = fenced() => Err(error),
        };
        if let Err(error) = ready {
            member.shutdown().await;
            return Err(error);
        }
        if let Some(supervisor) = supervisor {
            supervisor.close_standby().await;
            frontend = bind_clients(&config, inventory)?;
        }
        let member = member.serve_clients(&config, frontend, recovery.clone())?;
        // Loading the cluster CA needs a quorum. Dropping the member stops it.
        #[cfg(feature = "kubernetes")]
        let member = tokio::select! {
            member = member.start_orchestrator(&config, dependencies) => member?,
            error = fenced() => return Err(error),
        };
        Ok(member)
    }

    /// Starts the orchestrator if it is configured. Shuts the member down on failure.
    #[cfg(feature = "kubernetes")]
    async fn start_orchestrator(
        mut self,
        config: &Config,
        Dependencies { controllers, state, .. }: Dependencies,
    ) -> Result<Self, StartError> {
        if let Err(error) = Box::pin(encryption::start(&self.client, config, &state)).await {
            self.shutdown().await;
            return Err(error);
        }
        if !config.orchestrator.listen.is_empty() {
            let audit_log = self.diagnostics.source.audit_log.clone();
            match Box::pin(orchestrator::start(&self.client, config, controllers, audit_log)).await
            {
                Ok(handle) => self.orchestrator = Some(handle),
                Err(error) => {
                    self.shutdown().await;
                    return Err(error);
                }
            }
        }
        Ok(self)
    }

    /// Returns the in-process client.
    #[must_use]
    pub fn client(&self) -> &Service {
        &self.client
    }

    /// Returns the addresses of the client listeners.
    #[must_use]
    pub fn client_addrs(&self) -> Vec<SocketAddr> {
        self.client_addrs.clone()
    }

    /// Returns the addresses of the dedicated metrics listeners.
    #[must_use]
    pub fn metrics_addrs(&self) -> Vec<SocketAddr> {
        self.metrics_addrs.clone()
    }

    /// Returns all metrics in the Prometheus text format, as served at `/metrics`. Blocks briefly.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.diagnostics.source.render()
    }

    /// Waits until the member fails and returns the cause.
    pub async fn failed(&self) -> Failure {
        let mut failed = self.failed.clone();
        let reason = failed.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(|| Failure::Fault("stopped".to_owned()))
    }

    /// Returns the Kubernetes API address, or `None` if the orchestrator is disabled or its port
    /// was in use.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn kubernetes_addr(&self) -> Option<SocketAddr> {
        self.orchestrator.as_ref()?.address()
    }

    /// Returns in-process access to Kubernetes objects through `client`, if the orchestrator is
    /// enabled.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn registry(&self, client: &Service) -> Option<Registry> {
        self.orchestrator.as_ref().map(|handle| handle.registry(client))
    }

    /// Returns whether this member can elect itself, and so waits for nothing outside this process.
    fn is_sole_voter(&self, config: &Config, join: &Join) -> bool {
        let status = self.node.status();
        if status.members.is_empty() {
            // It has not bootstrapped or received its first membership yet.
            return config.initial_cluster.len() == 1 && !matches!(join, Join::Through(_));
        }
        let voters = status.members.iter().filter(|(_, member)| !member.is_learner);
        voters.map(|(id, _)| *id).eq([status.node_id])
    }

    /// Runs the steps between starting Raft and serving clients.
    async fn wait_ready(&self, config: &Config) -> Result<(), StartError> {
        if config.initial_corrupt_check {
            corruption::check_at_start(&self.node).await?;
        }
        publish(self, config).await?;
        // A new single-member cluster then accepts every command from its first request.
        cluster_version::try_raise(&self.node).await;
        restore::open(self).await?;
        // Clients send any request to a ready member, so wait until a pending voter is promoted.
        self.node.wait_joined().await;
        enable_auth::if_configured(&self.client, config).await;
        // With an empty store, a lost log would look like a first start and acknowledged writes
        // would vanish silently.
        if !self.node.flush().await {
            return Err(StartError::Failed(self.failed().await));
        }
        Ok(())
    }

    fn serve_clients(
        mut self,
        config: &Config,
        frontend: Option<frontend::BoundFrontend>,
        recovery: Option<Arc<supervisor::Recovery>>,
    ) -> Result<Self, StartError> {
        let Some(frontend) = frontend else { return Ok(self) };
        let base = self.client.with_policy(AccessPolicy::from_config(config));
        let enforces_roles = config.client_cert_roles;
        let progress_interval = config.watch_progress_notify_interval;
        let request_bytes = config.max_request_bytes as usize;
        let v2 = config.enable_v2.then(|| Arc::clone(&self.v2));
        let access = BrowserAccess::from_config(config);
        let diagnostics = observe::Diagnostics {
            recovery: recovery.clone(),
            reads: Default::default(),
            ..self.diagnostics.clone()
        };
        let (slow_request, grpc_gateway, ui) =
            (config.warning_unary_request_duration, config.enable_grpc_gateway, config.enable_ui);
        let has_recovery_api = recovery.is_some();
        let factory = Arc::new(move || {
            let client = thread_local_client(&base);
            let options = grpc::Options {
                watch_progress_interval: progress_interval,
                watch_fragment_bytes: request_bytes + GRPC_OVERHEAD_BYTES,
                slow_request,
            };
            let v2 = v2.clone().map(|service| V2::new(client.clone(), service, request_bytes));
            let source = &diagnostics.source;
            let health = Rc::new(health::Health::new(client.clone(), source.health.clone()));
            let services = Rpc::new(client, options).with_metrics(source.calls.register_thread());
            let services = Rc::new(services.with_audit(source.audit_log.clone()));
            let gateway = GatewayConfig {
                max_request_bytes: request_bytes,
                grpc_gateway,
                ui,
                enforces_roles,
                ..GatewayConfig::default()
            };
            let observer = Rc::new(diagnostics.clone());
            let http = Gateway::new(services.clone(), health, gateway);
            let http = http.with_v2(v2).with_observer(observer);
            let connections = source.connections.clone();
            let http = match &recovery {
                Some(recovery) => supervisor::with_recovery_api(recovery, Rc::new(http)),
                None => Rc::new(http),
            };
            let http = audit::with_audit(&source.audit_log, access.guard(http));
            Handlers { services, http, connections }
        });
        // A slow disk blocks the consensus thread, and the recovery API must be able to report it.
        let handle = match has_recovery_api {
            true => frontend.run(factory)?,
            false => frontend.with_preferred_thread(consensus_executor(&self.node)).run(factory)?,
        };
        self.client_addrs = handle.addresses().to_vec();
        self.frontends.push(handle);
        Ok(self)
    }
}

/// Locks the member directory, and reports in `state` if that takes long.
async fn lock_data_dir(
    member_dir: &std::path::Path,
    state: &watch::Sender<State>,
) -> std::io::Result<std::fs::File> {
    let mut lock = pin!(dirs::lock(member_dir));
    let locked = match tokio::time::timeout(LOCK_GRACE, &mut lock).await {
        Ok(locked) => locked,
        Err(_) => {
            state.send_replace(State::WaitingForDataDir);
            lock.await
        }
    };
    // Another attempt at a repair must not make the data look intact meanwhile.
    if *state.borrow() != State::WaitingForRepair {
        state.send_replace(State::Loading);
    }
    locked
}

/// Returns an executor that runs client connections on the consensus thread, which saves a single
/// client a thread handoff.
fn consensus_executor(node: &RaftNode) -> frontend::LocalSpawner {
    let node = node.clone();
    Arc::new(move |task: LocalTask| {
        if node.spawn_on_consensus(task).is_err() {
            tracing::debug!("member has stopped; not accepting connections");
        }
    })
}

/// Creates a client whose submitter and watch dispatcher run on the current thread.
fn thread_local_client(base: &Service) -> Service {
    let client = base.fork();
    tokio::task::spawn_local(client.submitter().drive());
    tokio::task::spawn_local(client.dispatcher().clone().run());
    client
}

/// Rejects the data directory of a newer build. Must precede every write to the directory.
fn check_format_version(config: &Config) -> Result<(), StartError> {
    let member_dir = config.data_dir.join(MEMBER_DIR);
    Ok(tripod_raft::check_data_dir(&member_dir, config.format_version_max)?)
}

/// Rejects settings whose Cargo feature is disabled, instead of ignoring them.
fn check_features(config: &Config) -> Result<(), StartError> {
    if !cfg!(feature = "kubernetes") && !config.orchestrator.listen.is_empty() {
        return Err(StartError::Unsupported(
            "the orchestrator requires the `kubernetes` feature of the tripod crate",
        ));
    }
    if !cfg!(feature = "s3") && config.backup.s3_location().is_some() {
        return Err(StartError::Unsupported(
            "backups to S3 require the `s3` feature of the tripod crate",
        ));
    }
    if !cfg!(feature = "kubernetes")
        && !config.orchestrator.encryption_key_file.as_os_str().is_empty()
    {
        return Err(StartError::Unsupported(
            "encryption-key-file requires the `kubernetes` feature of the tripod crate",
        ));
    }
    if !cfg!(feature = "dns-discovery") && !config.discovery_srv.is_empty() {
        return Err(StartError::Unsupported(
            "discovery-srv requires the `dns-discovery` feature of the tripod crate",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
