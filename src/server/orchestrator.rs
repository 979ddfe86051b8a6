//! Connects the orchestrator to the store: its listener, threads and storage adapter.
//!
//! Every member runs the API server and watch cache; the leader also runs the scheduler and
//! controllers. Certificates are issued by the cluster CA and renewed at run time, so they need no
//! manual management.

mod audit;
mod certificates;
mod files;
mod network;
mod store;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    rc::Rc,
    sync::Arc,
    thread,
    time::Duration,
};

use audit::AuditedRequest;
use certificates::{Certificates, Updates};
use files::Files;
pub use files::kubeconfig_path;
use futures::future::LocalBoxFuture;
use hyper::{Request, Response};
use network::SystemNetwork;
use store::{StoreClient, WatchSource};
use tokio::{sync::watch, task::LocalSet, time::Instant};
use tripod_control_plane::{
    aggregation,
    apiserver::{ApiRequest, ApiServer, FlowControl, Shared},
    authn::{Authenticator, Certificate},
    authz::Authorizer,
    ca,
    ca::ClusterCa,
    cache::WatchCache,
    center_stats::{CenterStats, center_stats},
    controllers,
    controllers::{
        BootstrapController, CsrSigner, NodeLifecycleController, Outages, Promotion,
        TokenSecretController,
    },
    metrics::Metrics,
    objects::load_balancer::{Mode, Pool},
    outbound::{self, Network},
    registry::{Registry, credentials::RotationContext},
    runtime::{
        controller::{Controller, ControllerFactory},
        health::ControllerHealth,
        manager::ControllerManager,
    },
    scheduler::Scheduler,
    settings::{Environment, Settings},
    sim::{NodeSimulator, SimulatedNode},
    store::Source as _,
    tunnels::Tunnels,
    usage::UsageStore,
};
use tripod_raft::LeaderState;

use super::{StartError, thread_local_client};
use crate::{
    audit::AuditLog,
    centers::lost,
    client::{Client, overview::Workload},
    config::{Config, Orchestrator},
    etcd::gateway::reject_cross_origin,
    net::{
        frontend::{
            Frontend, FrontendHandle, Handlers, ListenerConfig, ListenerTls, Protocols,
            connections_max_of_two,
        },
        transport::{
            h2::{Limits, StreamBudget},
            service::{CallContext, HttpBody, HttpHandler, LongRunning, NoServices},
        },
    },
};

/// Delay before retrying a failed leader or API server lease update.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Renewal interval of a member's API server lease. The lease survives two failed renewals.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of HTTP/2 streams of a connection. Kubernetes clients then open another one.
const STREAMS_MAX: u32 = 1000;
/// Memory of the HTTP/2 streams of all connections.
const STREAM_BUDGET_BYTES: usize = 256 << 20;
/// Name, site and center of the demo's simulated nodes.
const DEMO_NODES: [(&str, &str, &str); 3] = [
    ("production", "city-a", "production"),
    ("local", "city-a", "local-recovery"),
    ("remote", "city-b", "remote-recovery"),
];

/// The centers that no member reaches, as known to the leader.
type LostCenters = watch::Receiver<BTreeSet<String>>;

/// A running orchestrator.
pub(super) struct OrchestratorHandle {
    /// `None` if the port was in use.
    handle: Option<FrontendHandle>,
    registry: Registry,
}

impl OrchestratorHandle {
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.handle.as_ref()?.addresses().first().copied()
    }

    /// Returns in-process access to Kubernetes objects.
    pub(super) fn registry(&self, client: &Client) -> Registry {
        local_registry(&self.registry, client)
    }

    /// Returns the API front end for the caller to stop. The other threads exit with the store.
    pub(super) fn stop_serving(self) -> Option<FrontendHandle> {
        self.handle
    }
}

/// The system clock and random number generator.
#[derive(Debug, Default)]
struct SystemEnvironment;

impl Environment for SystemEnvironment {
    fn unix_time(&self) -> Duration {
        std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn random(&self) -> u64 {
        use ring::rand::SecureRandom as _;
        let mut bytes = [0; 8];
        // If the system RNG failed, TLS would already be unusable.
        let _ = ring::rand::SystemRandom::new().fill(&mut bytes);
        u64::from_ne_bytes(bytes)
    }
}

fn start_error(action: &str, reason: impl std::fmt::Display) -> StartError {
    StartError::Io { action: action.to_owned(), source: io::Error::other(reason.to_string()) }
}

/// Starts the API server, watch cache and controllers. If the port is in use, the API is not served
/// but the controllers still run, because this member may become the leader.
///
/// `custom` holds the embedding application's controllers, which run alongside the built-in ones.
pub(super) async fn start(
    client: &Client,
    config: &Config,
    custom: Vec<ControllerFactory>,
    audit_log: AuditLog,
) -> Result<OrchestratorHandle, StartError> {
    let listen = &config.orchestrator.listen;
    let resolve = |source| StartError::Io {
        action: format!("resolve --orchestrator-listen {listen}"),
        source,
    };
    let address = listen.to_socket_addrs().map_err(resolve)?.next();
    let address = address
        .ok_or_else(|| start_error("listen for the Kubernetes API", "the host has no address"))?;
    let env: Arc<dyn Environment> = Arc::new(SystemEnvironment);
    let settings = Arc::new(settings(&config.orchestrator)?);
    let client = &client.internal();
    let store = StoreClient::new(client);
    let mut addresses =
        vec![IpAddr::from([127, 0, 0, 1]), address.ip(), settings.api_address().into()];
    addresses.extend(default_route_address());
    let hosts = ca::api_server_hosts(&addresses, &settings.domain);
    let (files, lifetime) = (Files::new(config, address), config.orchestrator.certificate_lifetime);
    let network = Arc::new(SystemNetwork::new(config, address.port()));
    let (dialer, inventory) = (Arc::clone(&network), client.certificates().clone());
    let certificates =
        Certificates::start(&store, files.clone(), hosts, lifetime, dialer, inventory, || {
            env.now()
        });
    let certificates = certificates.await?;
    let (acceptor, ca) = (files.acceptor()?, certificates.updates().ca());
    let tls =
        ListenerTls { acceptor: Arc::new(acceptor), common_name_is_user: true, is_optional: false };
    let frontend = Frontend {
        listen: vec![ListenerConfig {
            address: address.into(),
            tls: Some(tls),
            protocols: Protocols::Http,
        }],
        connections_max: Some(connections_max_of_two()),
        limits: Limits {
            streams_max: STREAMS_MAX,
            stream_budget: StreamBudget::new(STREAM_BUDGET_BYTES),
            ..Limits::default()
        },
        ..Frontend::default()
    };
    let bound = match frontend.bind() {
        Ok(bound) => Some(bound),
        Err(error) => {
            let reason = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(%address, reason, "failed to bind the Kubernetes API port; serving only the store. Choose \
             another --orchestrator-listen");
            None
        }
    };
    let (cache, health) = (Arc::new(WatchCache::default()), ControllerHealth::default());
    let shared = Arc::new(Shared {
        authenticator: Authenticator::new(
            ca.token_key().map_err(|reason| start_error("load the cluster CA", reason))?,
            Arc::clone(&env),
            Arc::clone(&cache),
        ),
        authorizer: Authorizer::default(),
        flow_control: FlowControl::default(),
        controller_health: health.clone(),
        tunnels: Arc::new(Tunnels::default()),
        openapi: Default::default(),
        remote_discovery: Default::default(),
        version: concat!("tripod.", env!("CARGO_PKG_VERSION")).to_owned(),
    });
    let stats_cache = Arc::clone(&cache);
    client.set_workload_counter(Box::new(move || {
        let workload = |(center, CenterStats { nodes, pods })| Workload { center, nodes, pods };
        center_stats(&stats_cache).into_iter().map(workload).collect()
    }));
    let transports = Some((network as Arc<dyn Network>, Arc::clone(&shared.tunnels)));
    let outbound = outbound::Client::new(Arc::clone(&cache), Arc::clone(&env), transports);
    let mut registry = Registry::new(cache, Arc::new(store), env, settings, "".into());
    registry.outbound = Arc::new(outbound);
    registry.rotation = Arc::new(rotation_context(client.clone()));
    certificates.set_bundles(&registry);
    let (renewal_client, renewal_registry) = (client.clone(), registry.clone());
    let (renewal_shared, updates) = (Arc::clone(&shared), certificates.updates());
    spawn("tripod-certs", move || {
        block_on(async {
            let client = thread_local_client(&renewal_client);
            let registry = local_registry(&renewal_registry, &client);
            let is_stopped = || client.node().is_stopped();
            certificates.run(&registry, &renewal_shared.authenticator, is_stopped).await;
        });
    })?;
    let (base, base_registry) = (client.clone(), registry.clone());
    let factory = Arc::new(move || {
        let registry = local_registry(&base_registry, &thread_local_client(&base));
        Handlers {
            services: Rc::new(NoServices("the Kubernetes API does not support gRPC")),
            http: Rc::new(ApiHandler(
                ApiServer::new(registry, Arc::clone(&shared)),
                audit_log.clone(),
            )),
            connections: Arc::default(),
        }
    });
    let handle = bound.map(|bound| bound.run(factory)).transpose()?;
    let started = OrchestratorHandle { handle, registry: registry.clone() };
    let api_address = started.address().map(|address| {
        tracing::info!(address = %address, "serving the Kubernetes API");
        SocketAddr::new(advertise_address(address.ip()), address.port())
    });
    let bootstrap = BootstrapController {
        settings: (*registry.settings).clone(),
        local_address: api_address,
        fork_revision: 0,
    };
    let simulated = simulated_nodes(&config.orchestrator);
    let (client, name) = (client.clone(), config.name.clone());
    lost::register_handler(client.node());
    let (metrics, usage) = (Arc::clone(&registry.metrics), registry.usage.clone());
    let controllers = move |client: &Client, ca: &ClusterCa, lost_centers: LostCenters| {
        let mut all =
            builtin_controllers(client, &bootstrap, &simulated, &metrics, &usage, ca, lost_centers);
        all.extend(custom.iter().map(|new| new()));
        all
    };
    let started_at = Instant::now();
    let (cache_client, cache) = (client.clone(), Arc::clone(&registry.cache));
    let (cache_health, quota) = (health.clone(), config.quota_bytes());
    spawn("tripod-cache", move || {
        feed_cache(&cache_client, &cache, quota, &cache_health, started_at)
    })?;
    spawn("tripod-kube", move || {
        let member = Identity { name: &name, api_address, updates };
        run(client, &member, &registry, &controllers, &health, started_at)
    })?;
    Ok(started)
}

fn settings(config: &Orchestrator) -> Result<Settings, StartError> {
    let (pods, services) =
        config.networks().map_err(|reason| start_error("parse the network settings", reason))?;
    let level = config.pod_security_level.parse();
    let limit = config.namespace_storage_bytes;
    Ok(Settings {
        pods: pods.into(),
        services: services.into(),
        pod_security_level: level
            .map_err(|reason| start_error("parse --pod-security-level", reason))?,
        namespace_storage_bytes: (limit != 0).then(|| u64::try_from(limit).unwrap_or(u64::MAX)),
        safe_mode: config.safe_mode,
        has_default_storage_class: config.default_storage_class,
        enable_metrics_api: config.enable_metrics_api,
        load_balancer_pools: load_balancer_pools(config)?,
        ..Settings::default()
    })
}

/// Groups the configured ranges by center, in the order of each center's first range.
fn load_balancer_pools(config: &Orchestrator) -> Result<Vec<Pool>, StartError> {
    let ranges =
        config.pool_ranges().map_err(|reason| start_error("parse the network settings", reason))?;
    let mut pools: Vec<Pool> = Vec::new();
    for range in ranges {
        let mode = if range.is_routed { Mode::L3 } else { Mode::L2 };
        let bounds = (range.first, range.last);
        match pools.iter_mut().find(|pool| pool.center == range.center) {
            Some(pool) => pool.ranges.push(bounds),
            None => pools.push(Pool { center: range.center, mode, ranges: vec![bounds] }),
        }
    }
    Ok(pools)
}

/// Returns the source address of the default route. No packet is sent.
fn default_route_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|address| !address.is_unspecified())
}

/// Returns the address to advertise for a listener. For a wildcard, uses the default route's source
/// address, or else loopback.
fn advertise_address(listen_ip: IpAddr) -> IpAddr {
    if !listen_ip.is_unspecified() {
        return listen_ip;
    }
    default_route_address().unwrap_or(IpAddr::from([127, 0, 0, 1]))
}

fn simulated_nodes(config: &Orchestrator) -> NodeSimulator {
    let to_node = |(name, site, center): (&str, &str, &str)| SimulatedNode {
        name: name.to_owned(),
        site: site.to_owned(),
        center: center.to_owned(),
    };
    if config.sim_nodes == 0 {
        let all = DEMO_NODES.into_iter().filter(|_| config.is_demo);
        return NodeSimulator::new(all.map(to_node), false);
    }
    let all = (0..config.sim_nodes).zip(DEMO_NODES.into_iter().cycle());
    let numbered = all
        .map(|(number, (_, site, center))| to_node((&format!("{:04}", number + 1), site, center)));
    NodeSimulator::new(numbered, true)
}

/// Returns a copy of `registry` on top of `client`, which should be local to the calling thread.
fn local_registry(registry: &Registry, client: &Client) -> Registry {
    registry.with_store(Arc::new(StoreClient::new(client)))
}

fn rotation_context(client: Client) -> RotationContext {
    RotationContext::new(Box::new(move || {
        let names = client.members().iter().map(|member| lease_name(&member.name)).collect();
        (client.node().cluster_version(), names)
    }))
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), StartError> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(work);
    thread
        .map_err(|source| StartError::Io { action: format!("start the thread {name}"), source })
        .map(drop)
}

/// Runs `work` to completion on the current thread.
fn block_on(work: impl Future<Output = ()>) {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => LocalSet::new().block_on(&runtime, work),
        Err(error) => tracing::error!(%error, "failed to create the orchestrator runtime"),
    }
}

/// Feeds the watch cache until the store stops. Runs on its own thread so that busy controllers do
/// not delay watchers.
fn feed_cache(
    client: &Client,
    cache: &WatchCache,
    quota: Option<u64>,
    health: &ControllerHealth,
    started: Instant,
) {
    // A restart begins with a list, which replaces whatever a panic left behind.
    block_on(health.supervise("watch-cache", || async {
        let mut source = WatchSource::new(&thread_local_client(client));
        loop {
            tokio::select! {
                event = source.next() => match event {
                    Some(event) => cache.apply(event, started.elapsed()),
                    None => return,
                },
                // A steady stream of requests would otherwise restart a list forever.
                () = cache.progress_requested(), if source.is_watching() => source.request_progress(),
            }
            if let Some(quota) = quota {
                cache.set_store_size(client.node().state().read().size_in_use_bytes(), quota);
            }
        }
    }));
}

/// A member as its Leases describe it.
struct Identity<'a> {
    name: &'a str,
    api_address: Option<SocketAddr>,
    updates: Updates,
}

/// Runs the controllers while this member is the leader. Returns when the store stops.
fn run(
    client: Client,
    &Identity { name, api_address, ref updates }: &Identity<'_>,
    registry: &Registry,
    controllers: &impl Fn(&Client, &ClusterCa, LostCenters) -> Vec<Box<dyn Controller>>,
    health: &ControllerHealth,
    started: Instant,
) {
    block_on(async {
        let client = thread_local_client(&client);
        let registry = local_registry(registry, &client);
        let is_safe_mode = registry.settings.safe_mode;
        if is_safe_mode {
            tracing::warn!("safe mode: no controllers or scheduler run while this member leads");
        }
        let lead = health.supervise("controller-manager", || async {
            let (mut leadership, mut updates) = (client.leadership(), updates.clone());
            let mut state = leadership.next().await;
            while let Some(current) = state {
                let LeaderState::Leader { term } = current else {
                    state = leadership.next().await;
                    continue;
                };
                let registry = registry.fenced(term);
                let (lost_sender, lost_centers) = watch::channel(BTreeSet::new());
                let controllers = controllers(&client, &updates.ca(), lost_centers);
                tokio::select! {
                    () = lost::monitor(client.node(), &lost_sender) => return,
                    () = run_controllers(registry, name, controllers, health, started),
                        if !is_safe_mode => return,
                    next = leadership.next() => state = next,
                    // New controllers visit every object, and so republish bundles and tokens.
                    () = updates.changed() => state = Some(current),
                }
            }
        });
        let renew = async {
            match api_address {
                Some(api_address) => {
                    renew_lease(&registry, name, api_address, updates.version.clone()).await
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = lead => {}
            () = renew => {}
        }
    });
}

/// Returns a member's name in its Lease. Object names are more restrictive than member names.
fn lease_name(member: &str) -> String {
    let name = member.replace(|ch: char| !ch.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').to_ascii_lowercase()
}

/// Periodically renews this member's API server lease, which backs the `kubernetes` Service's
/// endpoints and reports the `version` of its credentials.
async fn renew_lease(
    registry: &Registry,
    name: &str,
    address: SocketAddr,
    mut version: watch::Receiver<String>,
) {
    let name = lease_name(name);
    loop {
        let current = version.borrow_and_update().clone();
        let result = registry.renew_member_lease(&name, address, &current).await;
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

fn builtin_controllers(
    client: &Client,
    bootstrap: &BootstrapController,
    simulated: &NodeSimulator,
    metrics: &Metrics,
    usage: &UsageStore,
    ca: &ClusterCa,
    lost_centers: LostCenters,
) -> Vec<Box<dyn Controller>> {
    let fork_revision = current_promotion(client).map_or(0, |promotion| promotion.fork_revision);
    let settings = &bootstrap.settings;
    let mut all = controllers::all(
        BootstrapController { fork_revision, ..bootstrap.clone() },
        settings,
        &ca.bundle(),
        usage,
    );
    all.push(Box::new(CsrSigner(ca.clone())));
    all.push(Box::new(TokenSecretController(ca.clone())));
    let client = client.clone();
    all.push(Box::new(NodeLifecycleController::new(move || Outages {
        lost_centers: lost_centers.borrow().clone(),
        promotion: current_promotion(&client),
    })));
    all.push(Box::new(Scheduler::new(metrics)));
    all.push(Box::new(simulated.clone()));
    all
}

/// Returns the promotion that the cluster runs under, from the promotion until failback.
fn current_promotion(client: &Client) -> Option<Promotion> {
    let state = client.node().state().read();
    let site = state.promoted_site()?.to_owned();
    Some(Promotion { site, fork_revision: state.promotions().last()?.fork_revision })
}

/// Records this member as the leader, which gives the revision that the cache must reach, and then
/// runs the controllers.
async fn run_controllers(
    registry: Registry,
    name: &str,
    controllers: Vec<Box<dyn Controller>>,
    health: &ControllerHealth,
    started: Instant,
) {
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
    let manager = ControllerManager::new(registry.clone(), controllers, started);
    tokio::select! {
        () = manager.with_health(health.clone()).run(from) => {}
        () = aggregation::monitor(&registry) => {}
    }
}

/// Adapts front-end HTTP requests to the Kubernetes API server.
struct ApiHandler(Rc<ApiServer>, AuditLog);

impl HttpHandler for ApiHandler {
    fn handle(
        &self,
        mut request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        // Only a browser attaches its certificate to another site's requests. Websocket libraries
        // send an arbitrary `Origin`.
        let agent = request.headers().get(hyper::header::USER_AGENT);
        if context.has_certificate
            && agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
            && let Some(rejection) = reject_cross_origin(&request, &[], context.is_tls)
        {
            return Box::pin(std::future::ready(rejection));
        }
        let api = Rc::clone(&self.0);
        let audited = AuditedRequest::start(&self.1, &mut request, context.remote);
        let certificate = context.certificate.as_ref().and_then(|subject| {
            let (name, groups) = (subject.common_name.clone()?, subject.organizations.clone());
            Some(Certificate { name, groups })
        });
        let upgrade = context.upgrade.map(|upgrade| {
            let on_upgrade: Box<dyn FnOnce(tripod_control_plane::apiserver::UpgradeHandler)> =
                Box::new(move |handler| upgrade.on_upgrade(move |io| handler(Box::new(io))));
            on_upgrade
        });
        Box::pin(async move {
            let reply = api.serve(ApiRequest { request, certificate, upgrade }).await;
            let mut response = reply.response;
            if let Some(audited) = audited {
                audited.finish(&mut response, reply.is_long_running);
            }
            if reply.is_long_running {
                response.extensions_mut().insert(LongRunning);
            }
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config::Urls, server::Member};

    #[tokio::test]
    async fn controllers_run_when_api_port_is_in_use() {
        let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            listen_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            ..Config::default()
        };
        config.orchestrator.listen = occupied.local_addr().unwrap().to_string();
        config.complete();
        let member = Member::start(config).await.unwrap();
        assert_eq!(member.kubernetes_addr(), None);
        let registry = member.registry(member.client()).unwrap();
        tokio::time::timeout(Duration::from_secs(30), registry.wait_for_bootstrap()).await.unwrap();
        member.shutdown().await;
    }
}
