//! Assembles the control plane of one member, and provides its tasks as futures.
//!
//! Every member runs the API server, the watch cache and the renewal of its certificates. The leader
//! also runs the scheduler and the controllers. The host decides which threads run them.

mod certificates;

use std::{collections::BTreeSet, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::LocalBoxFuture};
use tokio::{sync::watch, time::Instant};

pub use self::certificates::{CertificateSink, Certificates, Renewal};
use crate::{
    aggregation,
    apiserver::{ApiServer, Shared},
    authn::{Authenticator, methods::Methods},
    ca::{self, ClusterCa},
    cache::{OVERFULL, WatchCache},
    controllers::{self, Dependencies, Outages},
    memory::Memory,
    outbound::{self, Network},
    registry::{
        Registry,
        credentials::{Authorities, RotationContext},
    },
    runtime::{
        controller::{Controller, ControllerFactory},
        health::ControllerHealth,
        manager::ControllerManager,
    },
    settings::{Environment, Settings},
    store::MemberStore,
};

/// Delay before retrying a failed store request.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Renewal interval of a member's API server Lease. The Lease survives two failed renewals.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before trying again to load more objects than fit into memory.
const OVERFULL_BACKOFF: Duration = Duration::from_secs(10);

/// A failure to start the control plane.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action}: {reason}")]
pub struct StartError {
    /// The step that failed, such as `load the cluster CA`.
    pub action: &'static str,
    /// The cause.
    pub reason: String,
}

/// The control plane of one member. Cheap to clone.
///
/// Its futures are not `Send`. Each runs on one thread, with a handle from [`Self::with_store`].
#[derive(Clone, Debug)]
pub struct ControlPlane {
    registry: Registry,
    store: Arc<dyn MemberStore>,
    shared: Arc<Shared>,
    /// The records that this member signs and verifies with.
    authorities: watch::Sender<Authorities>,
    /// The version of the records that the certificates in use belong to.
    credentials_version: watch::Sender<String>,
    /// The origin of the monotonic times in the cache and the controllers.
    started: Instant,
}

impl ControlPlane {
    /// Creates the control plane, and the cluster's CAs if this member is the first. Waits for as
    /// long as the store has no quorum. Nothing runs until the `run_*` futures are polled.
    ///
    /// # Errors
    /// Fails if the CAs cannot be read, decrypted or stored.
    pub async fn new(
        settings: Settings,
        authentication: Methods,
        store: Arc<dyn MemberStore>,
        network: Arc<dyn Network>,
        environment: Arc<dyn Environment>,
    ) -> Result<Self, StartError> {
        let failed = |action| move |reason| StartError { action, reason };
        let load = |key| certificates::load_or_create_ca(&*store, key, environment.now());
        let cluster = load(ca::STORAGE_KEY).await.map_err(failed("load the cluster CA"))?;
        let front_proxy =
            load(ca::FRONT_PROXY_STORAGE_KEY).await.map_err(failed("load the front-proxy CA"))?;
        let token_key = cluster.token_key().map_err(|error| error.to_string());
        let token_key = token_key.map_err(failed("load the token key"))?;
        if !tripod_allocator::is_metered() {
            tracing::warn!(
                "the Kubernetes API cannot measure the memory of requests, so only the last resort \
                 of the memory limit applies; wrap the global allocator in \
                 tripod::orchestrator::Metered"
            );
        }
        let memory = Arc::new(Memory::new(settings.memory_limit_bytes, Arc::clone(&environment)));
        let (cache, env) = (Arc::new(WatchCache::new(Arc::clone(&memory))), environment);
        let mut authenticator = Authenticator::new(token_key, Arc::clone(&env), Arc::clone(&cache));
        authenticator.methods = Arc::new(authentication);
        let shared = Arc::new(Shared::new(authenticator, memory));
        let transports = Some((network, Arc::clone(&shared.tunnels)));
        let mut outbound = outbound::Client::new(Arc::clone(&cache), Arc::clone(&env), transports);
        outbound.pod_network = Some(settings.pods);
        let members = Arc::clone(&store);
        let rotation = RotationContext::new(Box::new(move || {
            members.member_names().iter().map(|name| lease_name(name)).collect()
        }));
        let registry = Registry::new(cache, store.clone(), env, Arc::new(settings), "".into())
            .connected(outbound, rotation);
        let authorities = Authorities { cluster, front_proxy };
        authorities.set_bundles(&registry);
        Ok(Self {
            registry,
            store,
            shared,
            authorities: watch::Sender::new(authorities),
            credentials_version: watch::Sender::default(),
            started: Instant::now(),
        })
    }

    /// Returns a handle for another thread, which uses that thread's `store`.
    #[must_use]
    pub fn with_store(&self, store: Arc<dyn MemberStore>) -> Self {
        Self { registry: self.registry.with_store(store.clone()), store, ..self.clone() }
    }

    /// Returns in-process access to the API objects.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the health of this member's controllers. It does not keep the objects in memory.
    #[must_use]
    pub fn controller_health(&self) -> ControllerHealth {
        self.shared.controller_health.clone()
    }

    /// Returns an API server for the current thread.
    #[must_use]
    pub fn api_server(&self) -> Rc<ApiServer> {
        ApiServer::new(self.registry.clone(), Arc::clone(&self.shared))
    }

    /// Feeds the watch cache until the store stops. It needs a thread of its own, so that busy
    /// controllers do not delay watchers.
    pub async fn run_cache(&self) {
        let cache = &self.registry.cache;
        // A restart begins with a list, which replaces whatever a panic left behind.
        let feed = || async {
            let mut source = self.store.watch();
            while cache.is_unloaded() {
                if cache.may_load(self.store.object_bytes()) {
                    let Some(list) = source.next().await else { return };
                    cache.apply(list, self.started.elapsed());
                }
                if cache.is_overfull() {
                    tracing::error!("{OVERFULL}");
                    source = self.store.watch();
                    tokio::time::sleep(OVERFULL_BACKOFF).await;
                    if self.store.is_stopped() {
                        return;
                    }
                }
            }
            loop {
                if let Some((size, quota)) = self.store.size_and_quota() {
                    cache.set_store_size(size, quota);
                }
                tokio::select! {
                    event = source.next() => match event {
                        Some(event) => cache.apply(event, self.started.elapsed()),
                        None => return,
                    },
                    // A steady stream of requests would otherwise restart a list forever.
                    () = cache.progress_requested(), if source.is_watching() => source.request_progress(),
                }
            }
        };
        let health = &self.shared.controller_health;
        tokio::select! {
            () = health.supervise("watch-cache", feed) => {}
            () = health.log_stalls() => {}
        }
    }

    /// Runs the built-in and the `custom` controllers whenever the member `name` leads, and
    /// advertises its `api_address`, if it has one. Returns when the store stops.
    pub fn run_controllers<'a>(
        &'a self,
        name: &'a str,
        api_address: Option<SocketAddr>,
        custom: &'a [ControllerFactory],
    ) -> LocalBoxFuture<'a, ()> {
        // Boxed, so that the caller's crate does not compile it.
        Box::pin(self.control(name, api_address, custom))
    }

    async fn control(
        &self,
        name: &str,
        api_address: Option<SocketAddr>,
        custom: &[ControllerFactory],
    ) {
        let is_safe_mode = self.registry.settings.safe_mode;
        if is_safe_mode {
            tracing::warn!("safe mode: no controllers or scheduler run while this member leads");
        }
        let lead = || async {
            let (mut terms, mut authorities) =
                (self.store.leader_terms(), self.authorities.subscribe());
            let mut state = terms.next().await;
            while let Some(current) = state {
                let Some(term) = current else {
                    state = terms.next().await;
                    continue;
                };
                let (lost_sender, lost_centers) = watch::channel(BTreeSet::new());
                let ca = authorities.borrow_and_update().cluster.with_lifetime(self.lifetime_s());
                let mut controllers = self.builtin_controllers(ca, api_address, lost_centers);
                controllers.extend(custom.iter().map(|new| new()));
                let run = self.registry.cache.memory.run_until_full(self.run_term(
                    term,
                    name,
                    controllers,
                ));
                tokio::select! {
                    () = self.store.monitor_centers(lost_sender) => return,
                    end = run, if !is_safe_mode => if end.is_some() { return },
                    next = terms.next() => state = next,
                    // New controllers visit every object, and so republish bundles and tokens.
                    Ok(()) = authorities.changed() => {}
                }
            }
        };
        let api = self.api_server();
        tokio::select! {
            () = self.shared.controller_health.supervise("controller-manager", lead) => {}
            () = api.poll_kubelets(), if self.registry.settings.enable_metrics_api => {}
            () = self.renew_lease(name, api_address) => {}
        }
    }

    fn lifetime_s(&self) -> i64 {
        i64::try_from(self.registry.settings.certificate_lifetime.as_secs()).unwrap_or(i64::MAX)
    }

    fn builtin_controllers(
        &self,
        ca: ClusterCa,
        api_address: Option<SocketAddr>,
        lost_centers: watch::Receiver<BTreeSet<String>>,
    ) -> Vec<Box<dyn Controller>> {
        let (Registry { settings, metrics, usage, .. }, store) =
            (&self.registry, Arc::clone(&self.store));
        let outages = Box::new(move || Outages {
            lost_centers: lost_centers.borrow().clone(),
            promotion: store.promotion(),
        });
        controllers::all(Dependencies { settings, ca, api_address, metrics, usage, outages })
    }

    /// Records this member as the leader, which gives the revision that the cache must reach, and
    /// then runs the controllers.
    async fn run_term(&self, term: u64, name: &str, controllers: Vec<Box<dyn Controller>>) {
        let registry = self.registry.fenced(term);
        let from = loop {
            match registry.acquire_leader_lease(name).await {
                Ok(revision) => break revision,
                Err(error) => {
                    tracing::debug!(%error, "failed to record leadership; retrying");
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            }
        };
        tracing::info!("starting controllers on this member");
        let manager = ControllerManager::new(registry.clone(), controllers, self.started);
        tokio::select! {
            () = manager.with_health(self.controller_health()).run(from) => {}
            () = aggregation::monitor(&registry) => {}
        }
    }

    /// Periodically renews this member's API server Lease, which backs the `kubernetes` Service's
    /// endpoints and reports the version of its credentials. Never returns.
    async fn renew_lease(&self, name: &str, address: Option<SocketAddr>) {
        let Some(address) = address else { return std::future::pending().await };
        let (name, mut version) = (lease_name(name), self.credentials_version.subscribe());
        loop {
            let current = version.borrow_and_update().clone();
            let result = self.registry.renew_member_lease(&name, address, &current).await;
            if let Err(error) = &result {
                tracing::debug!(%error, "failed to renew API server lease");
            }
            let delay = if result.is_ok() { LEASE_RENEW_INTERVAL } else { RETRY_BACKOFF };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Ok(()) = version.changed() => {}
            }
        }
    }
}

/// Returns a member's name in its Lease. Object names are more restrictive than member names.
fn lease_name(member: &str) -> String {
    let name = member.replace(|ch: char| !ch.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').to_ascii_lowercase()
}
