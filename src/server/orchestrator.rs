//! Hosts the Kubernetes control plane in a member: gives it the store, the network and files, and
//! runs its tasks on threads.

mod audit;
mod authentication;
mod certificates;
mod files;
mod network;
mod store;

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    num::NonZeroUsize,
    rc::Rc,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use audit::AuditedRequest;
use certificates::CertificateFiles;
use files::Files;
pub use files::kubeconfig_path;
use futures::future::LocalBoxFuture;
use hyper::{Request, Response};
use network::SystemNetwork;
use store::StoreClient;
use tokio::task::LocalSet;
use tripod_control_plane::{
    ControlPlane, ControllerHealth,
    apiserver::{ApiRequest, ApiServer, Certificate, Connection},
    cache::WatchCache,
    center_stats::{CenterStats, center_stats},
    objects::load_balancer::{Mode, Pool},
    registry::Registry,
    runtime::controller::ControllerFactory,
    settings::{Environment, Settings},
};
use tripod_net::{
    frontend::{
        BoundFrontend, Frontend, FrontendHandle, Handlers, ListenerConfig, ListenerTls, Protocols,
        connections_max,
    },
    tls::Acceptor,
    transport::{
        connection::{Http1Limits, Http2},
        limits::Limits,
        service::{CallContext, HttpBody, HttpHandler, LongRunning, NoServices},
    },
};

use super::{StartError, thread_local_client};
use crate::{
    audit::AuditLog,
    centers::member::lost,
    config::{Config, Orchestrator},
    etcd::gateway::{BrowserAccess, is_browser},
    service::{
        Service,
        overview::{KubernetesState, Workload},
    },
};

/// Maximum number of HTTP/2 streams of a connection. Kubernetes clients then open another one.
const STREAMS_MAX: u32 = 1000;
/// Request bytes that a client may send ahead on a stream, as in Kubernetes.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The part of the memory limit that allows one API thread. A request can take a third of it before
/// it can be measured.
const THREAD_MEMORY_BYTES: u64 = 512 << 20;

/// A running orchestrator.
pub(super) struct OrchestratorHandle {
    /// `None` if the port was in use.
    handle: Option<FrontendHandle>,
    host: Host,
}

impl OrchestratorHandle {
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.handle.as_ref()?.addresses().first().copied()
    }

    /// Returns in-process access to Kubernetes objects.
    pub(super) fn registry(&self, client: &Service) -> Registry {
        self.host.with_client(client).registry().clone()
    }

    /// Stops the API front end with `close`. The other threads exit with the store.
    pub(super) async fn stop_serving(self, close: fn(&FrontendHandle)) {
        let Some(handle) = self.handle else { return };
        close(&handle);
        // A halted thread never ends, and the runtime would wait for one of its own blocking threads.
        let (sender, mut joined) = tokio::sync::oneshot::channel();
        let _ = thread::Builder::new().spawn(move || drop(sender.send(handle.join())));
        loop {
            match tokio::time::timeout(Duration::from_secs(1), &mut joined).await {
                Ok(Ok(Err(error))) => tracing::error!(%error, "failed to stop the Kubernetes API"),
                Err(_) if !self.host.control_plane.registry().cache.is_stalled() => continue,
                _ => {}
            }
            return;
        }
    }
}

/// The control plane, and what it takes to use it on another thread.
#[derive(Clone)]
struct Host {
    control_plane: ControlPlane,
    client: Service,
    quota_bytes: Option<u64>,
}

impl Host {
    /// Returns the control plane on top of `client`, which should be local to the calling thread.
    fn with_client(&self, client: &Service) -> ControlPlane {
        self.control_plane.with_store(Arc::new(StoreClient::new(client, self.quota_bytes)))
    }

    /// Returns the control plane for the current thread, which must be within a `LocalSet`.
    fn local(&self) -> ControlPlane {
        self.with_client(&thread_local_client(&self.client))
    }

    /// Runs a task of the control plane on a new thread.
    fn spawn(
        &self,
        name: &str,
        task: impl AsyncFnOnce(ControlPlane) + Send + 'static,
    ) -> Result<(), StartError> {
        let host = self.clone();
        let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => LocalSet::new().block_on(&runtime, async {
                tokio::spawn(tripod_common::idle::release_idle_memory());
                task(host.local()).await;
            }),
            Err(error) => tracing::error!(%error, "failed to create the orchestrator runtime"),
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run);
        thread
            .map_err(|source| StartError::Io { action: format!("start the thread {name}"), source })
            .map(drop)
    }
}

// The recovery API outlives the member, and must not keep its objects in memory.
impl KubernetesState for (Weak<WatchCache>, ControllerHealth) {
    fn workloads(&self) -> Vec<Workload> {
        let workload = |(center, CenterStats { nodes, pods })| Workload { center, nodes, pods };
        let cache = self.0.upgrade().filter(|cache| !cache.is_stalled());
        cache.iter().flat_map(|cache| center_stats(cache)).map(workload).collect()
    }

    fn memory_shortage(&self) -> Option<&'static str> {
        self.0.upgrade()?.memory_shortage()
    }

    fn controller_failure(&self) -> Option<String> {
        self.1.stall().or_else(|| self.1.check().err())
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

    fn resident_bytes(&self) -> u64 {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let pages = |field| statm.split(' ').nth(field).and_then(|it| it.parse::<u64>().ok());
        let anonymous = pages(1).unwrap_or(0).saturating_sub(pages(2).unwrap_or(0));
        anonymous * rustix::param::page_size() as u64
    }
}

fn start_error(action: &str, reason: impl std::fmt::Display) -> StartError {
    StartError::Kubernetes { action: action.to_owned(), reason: reason.to_string() }
}

/// Starts the API server, watch cache and controllers. If the port is in use, the API is not served
/// but the controllers still run, because this member may become the leader.
///
/// `custom` holds the embedding application's controllers, which run alongside the built-in ones.
pub(super) async fn start(
    client: &Service,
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
    let failed = |error: tripod_control_plane::StartError| start_error(error.action, error.reason);
    let (client, quota_bytes) = (client.internal(), config.quota_bytes());
    let (store, network) = (
        StoreClient::new(&client, quota_bytes),
        Arc::new(SystemNetwork::new(config, address.port())),
    );
    let settings = Settings {
        memory_limit_bytes: config.memory_limit(),
        request_bytes_max: config.max_request_bytes as usize,
        ..settings(&config.orchestrator)?
    };
    let environment = Arc::new(SystemEnvironment);
    let methods = authentication::methods(config, &network)?;
    let control_plane =
        ControlPlane::new(settings, methods, Arc::new(store), network.clone(), environment);
    let control_plane = control_plane.await.map_err(failed)?;

    let (files, inventory) = (Files::new(config, address), client.certificates().clone());
    let sink = Box::new(CertificateFiles { files: files.clone(), network, inventory });
    let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), address.ip()];
    addresses.extend(default_route_address());
    let renewal = control_plane.issue_certificates(&addresses, sink).map_err(failed)?;
    let bound =
        bind(address, files.acceptor(&config.authentication.requestheader_client_ca_file)?, config);

    let cache = Arc::downgrade(&control_plane.registry().cache);
    client.set_kubernetes_state(Box::new((cache, control_plane.controller_health())));
    lost::register_handler(client.node());
    let host = Host { control_plane, client, quota_bytes };
    let api_host = host.clone();
    let factory = Arc::new(move || Handlers {
        services: Rc::new(NoServices("the Kubernetes API does not support gRPC")),
        http: Rc::new(ApiHandler(api_host.local().api_server(), audit_log.clone(), None)),
        connections: Arc::default(),
    });
    let handle = bound.map(|bound| bound.run(factory)).transpose()?;
    let started = OrchestratorHandle { handle, host };
    let api_address = started.address().map(|address| {
        tracing::info!(address = %address, "serving the Kubernetes API");
        SocketAddr::new(advertise_address(address.ip()), address.port())
    });
    let (host, name) = (&started.host, config.name.clone());
    host.spawn("tripod-certs", async move |local| local.run_renewal(renewal).await)?;
    host.spawn("tripod-cache", async |local| local.run_cache().await)?;
    host.spawn("tripod-kube", async move |local| {
        local.run_controllers(&name, api_address, &custom).await;
    })?;
    Ok(started)
}

/// Binds the API port. Returns `None`, with a warning, if that fails.
fn bind(address: SocketAddr, acceptor: Acceptor, config: &Config) -> Option<BoundFrontend> {
    let tls = ListenerTls {
        acceptor: Arc::new(acceptor),
        common_name_is_user: true,
        default_role: None,
        is_optional: false,
    };
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let frontend = Frontend {
        listen: vec![ListenerConfig {
            address: address.into(),
            tls: Some(tls),
            protocols: Protocols::Http,
        }],
        workers: NonZeroUsize::new(config.memory_share(THREAD_MEMORY_BYTES).clamp(1, cores)),
        connections_max: Some(connections_max(2, config.memory_share(1))),
        http1: Http1Limits { http2: Http2::Hyper, ..Http1Limits::default() },
        limits: Limits {
            streams_max: STREAMS_MAX,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            // Requests that wait for a seat must not use up the window of those that have one.
            connection_window_bytes: STREAMS_MAX * STREAM_WINDOW_BYTES,
            // Flow control bounds these, and is fair among clients.
            thread_request_bytes_max: usize::MAX,
            thread_response_bytes_max: usize::MAX,
            ..Limits::default()
        },
        ..Frontend::default()
    };
    match frontend.bind() {
        Ok(bound) => Some(bound),
        Err(error) => {
            let reason = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(%address, reason, "failed to bind the Kubernetes API port; serving only the store. Choose \
             another --orchestrator-listen");
            None
        }
    }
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
        certificate_lifetime: config.certificate_lifetime,
        simulated_nodes: config.sim_nodes,
        is_demo: config.is_demo,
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

/// Adapts front-end HTTP requests to the Kubernetes API server.
struct ApiHandler(Rc<ApiServer>, AuditLog, Option<Arc<Connection>>);

impl HttpHandler for ApiHandler {
    fn received(&self, bytes: usize) {
        self.2.iter().for_each(|connection| connection.received(bytes));
    }

    fn accept(&self) -> Option<(Rc<dyn HttpHandler>, LocalBoxFuture<'static, ()>)> {
        let connection = self.0.connect();
        let handler = Self(Rc::clone(&self.0), self.1.clone(), Some(Arc::clone(&connection)));
        Some((Rc::new(handler), Box::pin(async move { connection.evicted().await })))
    }

    fn handle(
        &self,
        mut request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        // Only a browser attaches its certificate to another site's requests. Websocket libraries
        // send an arbitrary `Origin`.
        if context.has_certificate
            && is_browser(request.headers())
            && let Err(rejection) = BrowserAccess::default().check(&request, context.is_tls, true)
        {
            return Box::pin(std::future::ready(*rejection));
        }
        if let Some(connection) = &self.2 {
            request.extensions_mut().insert(Arc::clone(connection));
        }
        let api = Rc::clone(&self.0);
        let audited = AuditedRequest::start(&self.1, &mut request, context.remote);
        let certificate = context.certificate.as_ref().map(|subject| {
            let name = subject.common_name.clone().unwrap_or_default();
            Certificate { name, groups: subject.organizations.clone(), is_proxy: subject.is_proxy }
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
