//! The orchestrator beside the store: its port, its thread, and the store as it sees it.
//!
//! Every member has the API and its cache; the leader runs scheduler and controllers. Certificates are made of the
//! cluster's own authority at each start, so that nobody has to care for them.

mod files;
mod store;

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    rc::Rc,
    sync::Arc,
    thread,
    time::Duration,
};

pub use files::kubeconfig_path;
use futures::future::LocalBoxFuture;
use hyper::{Request, Response};
use store::{StoreClient, WatchSource};
use tokio::{task::LocalSet, time::Instant};
use tripod_control_plane::{
    apiserver::{ApiRequest, ApiServer, Shared},
    authn::{Authenticator, Certificate},
    authz::Authorizer,
    ca,
    ca::ClusterCa,
    cache::WatchCache,
    center_stats::{CenterStats, center_stats},
    controllers,
    controllers::{BootstrapController, CsrSigner, NodeLifecycleController},
    registry::Registry,
    runtime::{
        controller::{Controller, ControllerFactory},
        manager::ControllerManager,
    },
    scheduler::Scheduler,
    settings::{Environment, Settings},
    sim::{NodeSimulator, SimulatedNode},
    store::Source as _,
    tunnels::Tunnels,
};
use tripod_raft::{LeaderState, MemberStatus, Status};

use super::{StartError, thread_local_client};
use crate::{
    client::{Client, overview::Workload},
    config::{Config, Orchestrator},
    etcd::gateway::reject_cross_origin,
    net::{
        frontend::{Frontend, FrontendHandle, Handlers, ListenerConfig, ListenerTls, Protocols},
        tls::{Acceptor, Settings as TlsSettings},
        transport::service::{CallContext, HttpBody, HttpHandler, LongRunning, NoServices},
    },
};

/// Pause before a new leader tries again to say that it leads.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Time between two renewals of a member's lease: two may fail.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a member that does not answer counts as lost with its center's nodes, which are silent for longer.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The centers of the demonstration: name, site and center.
const DEMO_NODES: [(&str, &str, &str); 3] = [
    ("production", "city-a", "production"),
    ("local", "city-a", "local-recovery"),
    ("remote", "city-b", "remote-recovery"),
];

/// What a member serves besides the store.
pub(super) struct OrchestratorHandle {
    /// `None` where the port was taken.
    handle: Option<FrontendHandle>,
    parts: Parts,
}

impl OrchestratorHandle {
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.handle.as_ref()?.addresses().first().copied()
    }

    /// Kubernetes' objects, for others inside this process.
    pub(super) fn registry(&self, client: Client) -> Registry {
        self.parts.registry(client)
    }

    /// The port's front end, to be ended with the others. The thread ends with the store.
    pub(super) fn stop_serving(self) -> Option<FrontendHandle> {
        self.handle
    }
}

/// The machine's clock and randomness.
#[derive(Debug, Default)]
struct SystemEnvironment;

impl Environment for SystemEnvironment {
    fn unix_time(&self) -> Duration {
        std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn random(&self) -> u64 {
        use ring::rand::SecureRandom as _;
        let mut bytes = [0; 8];
        // Without randomness nothing here would work, TLS first.
        let _ = ring::rand::SystemRandom::new().fill(&mut bytes);
        u64::from_ne_bytes(bytes)
    }
}

fn start_error(action: &str, reason: impl std::fmt::Display) -> StartError {
    StartError::Io { action: action.to_owned(), source: io::Error::other(reason.to_string()) }
}

/// Starts API, cache and controllers. Where the port is taken there is no API; the controllers run all the same, as this
/// member may be the next to lead.
///
/// `more` are controllers of the program around, which run beside ours.
pub(super) async fn start(
    client: &Client,
    config: &Config,
    custom: Vec<ControllerFactory>,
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
    let settings = Arc::new(
        config
            .orchestrator
            .settings()
            .map_err(|reason| start_error("read the networks", reason))?,
    );
    let client = &client.internal();
    let store = StoreClient::new(client.clone());
    let ca = store::load_or_create_ca(&store, env.now())
        .await
        .map_err(|reason| start_error("read the authority", reason))?;
    let mut addresses =
        vec![IpAddr::from([127, 0, 0, 1]), address.ip(), settings.api_address().into()];
    addresses.extend(default_route_address());
    let hosts = ca::api_server_hosts(&addresses, &settings.domain);
    let files = files::write(&config.data_dir, &ca, hosts, address, env.now())?;
    let acceptor = Acceptor::new(TlsSettings {
        cert_file: files.certificate,
        key_file: files.key,
        trusted_ca_file: files.ca,
        client_cert_optional: true,
        protocols: &[b"h2", b"http/1.1"],
        ..TlsSettings::default()
    })?;
    let tls =
        ListenerTls { acceptor: Arc::new(acceptor), common_name_is_user: true, is_optional: false };
    let frontend = Frontend {
        listen: vec![ListenerConfig {
            address: address.into(),
            tls: Some(tls),
            protocols: Protocols::Http,
        }],
        ..Frontend::default()
    };
    let bound = match frontend.bind() {
        Ok(bound) => Some(bound),
        Err(error) => {
            let reason = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(%address, reason, "Kubernetes' API is not served; the store is. Choose another --orchestrator-listen");
            None
        }
    };
    let cache = Arc::new(WatchCache::default());
    let shared = Arc::new(Shared {
        authenticator: Authenticator::new(
            ca.token_key().map_err(|reason| start_error("read the authority", reason))?,
            Arc::clone(&env),
            Arc::clone(&cache),
        ),
        authorizer: Authorizer::default(),
        tunnels: Arc::new(Tunnels::default()),
        version: concat!("tripod.", env!("CARGO_PKG_VERSION")).to_owned(),
    });
    let census_cache = Arc::clone(&cache);
    client.set_workload_counter(Box::new(move || {
        let workload = |(center, CenterStats { nodes, pods })| Workload { center, nodes, pods };
        center_stats(&census_cache).into_iter().map(workload).collect()
    }));
    let parts = Parts { cache, env, settings, ca_cert: ca.certificate.as_str().into() };
    let signing_ca = ca.clone();
    let (base, thread_parts) = (client.clone(), parts.clone());
    let factory = Arc::new(move || {
        let registry = thread_parts.registry(thread_local_client(&base));
        Handlers {
            services: Rc::new(NoServices("Kubernetes' API speaks no gRPC")),
            http: Rc::new(ApiHandler(ApiServer::new(registry, Arc::clone(&shared)))),
            connections: Arc::default(),
        }
    });
    let handle = bound.map(|bound| bound.run(factory)).transpose()?;
    let started = OrchestratorHandle { handle, parts: parts.clone() };
    let api_address = started.address().map(|address| {
        tracing::info!(address = %address, "serving Kubernetes' API");
        SocketAddr::new(advertise_address(address.ip()), address.port())
    });
    let bootstrap =
        BootstrapController { settings: (*parts.settings).clone(), local_address: api_address };
    let simulated = simulated_nodes(&config.orchestrator);
    let (client, name) = (client.clone(), config.name.clone());
    let node = client.node().clone();
    let controllers = move |settings: &Settings| {
        let node = node.clone();
        let is_lost = move |center: &str| is_center_lost(&node.status(), center);
        let mut all = builtin_controllers(&bootstrap, &simulated, &signing_ca, settings, is_lost);
        all.extend(custom.iter().map(|new| new()));
        all
    };
    let started_at = Instant::now();
    let (cache_client, cache) = (client.clone(), Arc::clone(&parts.cache));
    spawn("tripod-hub", move || feed_cache(&cache_client, &cache, started_at))?;
    spawn("tripod-kube", move || {
        run(client, &name, api_address, &parts, &controllers, started_at)
    })?;
    Ok(started)
}

/// The address that this machine's packets to the world come from. No packet is sent.
fn default_route_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|address| !address.is_unspecified())
}

/// Where others reach who listens there: the machine's outer address for all addresses, loopback if that is all.
fn advertise_address(listen_ip: IpAddr) -> IpAddr {
    if !listen_ip.is_unspecified() {
        return listen_ip;
    }
    default_route_address().unwrap_or(IpAddr::from([127, 0, 0, 1]))
}

fn simulated_nodes(config: &Orchestrator) -> NodeSimulator {
    let location = |(name, site, center): (&str, &str, &str)| SimulatedNode {
        name: name.to_owned(),
        site: site.to_owned(),
        center: center.to_owned(),
    };
    if config.sim_nodes == 0 {
        let all = DEMO_NODES.into_iter().filter(|_| config.is_demo);
        return NodeSimulator { nodes: all.map(location).collect(), is_explicit: false };
    }
    let all = (0..config.sim_nodes).zip(DEMO_NODES.into_iter().cycle());
    let numbered = all
        .map(|(number, (_, site, center))| location((&format!("{:04}", number + 1), site, center)));
    NodeSimulator { nodes: numbered.collect(), is_explicit: true }
}

/// What all threads of the orchestrator share.
#[derive(Clone)]
struct Parts {
    cache: Arc<WatchCache>,
    env: Arc<dyn Environment>,
    settings: Arc<Settings>,
    ca_cert: Arc<str>,
}

impl Parts {
    /// A registry over a client whose answers arrive on this thread.
    fn registry(&self, client: Client) -> Registry {
        let (store, cache) = (Arc::new(StoreClient::new(client)), Arc::clone(&self.cache));
        Registry::new(
            cache,
            store,
            Arc::clone(&self.env),
            Arc::clone(&self.settings),
            Arc::clone(&self.ca_cert),
        )
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), StartError> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(work);
    thread
        .map_err(|source| StartError::Io { action: format!("start the thread {name}"), source })
        .map(drop)
}

/// Runs work of this thread to its end.
fn block_on(work: impl Future<Output = ()>) {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => LocalSet::new().block_on(&runtime, work),
        Err(error) => tracing::error!(%error, "the orchestrator has no runtime"),
    }
}

/// Feeds the cache until the store stops. On a thread of its own: controllers at work do not keep watchers waiting.
fn feed_cache(client: &Client, cache: &WatchCache, started: Instant) {
    block_on(async {
        let mut source = WatchSource::new(&thread_local_client(client));
        while let Some(event) = source.next().await {
            cache.apply(event, started.elapsed());
        }
    });
}

/// Runs the controllers while this member leads; returns when the store stops.
fn run(
    client: Client,
    name: &str,
    api_address: Option<SocketAddr>,
    parts: &Parts,
    controllers: &dyn Fn(&Settings) -> Vec<Box<dyn Controller>>,
    started: Instant,
) {
    block_on(async {
        let client = thread_local_client(&client);
        let registry = parts.registry(client.clone());
        let lead = async {
            let mut leadership = client.leadership();
            let mut state = leadership.next().await;
            while let Some(current) = state {
                let LeaderState::Leader { term } = current else {
                    state = leadership.next().await;
                    continue;
                };
                let registry = registry.fenced(term);
                let controllers = controllers(&parts.settings);
                tokio::select! {
                    () = run_controllers(registry, name, controllers, started) => return,
                    next = leadership.next() => state = next,
                }
            }
        };
        let renew = async {
            match api_address {
                Some(api_address) => renew_lease(registry.clone(), name, api_address).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = lead => {}
            () = renew => {}
        }
    });
}

/// Says again and again that this member's API server lives, for the service that leads to all of them.
async fn renew_lease(registry: Registry, name: &str, address: SocketAddr) {
    // Names of objects are stricter than names of members.
    let name: String = name
        .chars()
        .map(|ch| if ch.is_ascii_alphanumeric() { ch.to_ascii_lowercase() } else { '-' })
        .collect();
    loop {
        let result = registry.renew_member_lease(name.trim_matches('-'), address).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "this member's API server is not announced yet");
        }
        tokio::time::sleep(if result.is_ok() { LEASE_RENEW_INTERVAL } else { RETRY_BACKOFF }).await;
    }
}

fn builtin_controllers(
    bootstrap: &BootstrapController,
    simulated: &NodeSimulator,
    ca: &ClusterCa,
    settings: &Settings,
    is_lost: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Vec<Box<dyn Controller>> {
    let mut all = controllers::all(bootstrap.clone(), settings);
    all.push(Box::new(CsrSigner(ca.clone())));
    all.push(Box::new(NodeLifecycleController(Box::new(is_lost))));
    all.push(Box::new(Scheduler));
    all.push(Box::new(simulated.clone()));
    all
}

/// No member in the center answers its leader, who asks.
fn is_center_lost(status: &Status, center: &str) -> bool {
    let mut members = status.members.iter().filter(|(_, member)| member.peer.center == center);
    let is_unreachable = |(id, member): (&u64, &MemberStatus)| {
        *id != status.node_id
            && member.acknowledged_ago.is_none_or(|ago| ago >= UNREACHABLE_TIMEOUT)
    };
    members.clone().next().is_some() && members.all(is_unreachable)
}

/// Leads: says so first, which tells how far the cache must be, then runs the controllers.
async fn run_controllers(
    registry: Registry,
    name: &str,
    controllers: Vec<Box<dyn Controller>>,
    started: Instant,
) {
    let from = loop {
        match registry.acquire_leader_lease(name).await {
            Ok(revision) => break revision,
            Err(error) => {
                tracing::debug!(%error, "this leader is not known to Kubernetes' API yet");
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    };
    tracing::info!("the controllers run on this member");
    ControllerManager::new(registry, controllers, started).run(from).await;
}

/// From the front end's requests to the API's.
struct ApiHandler(Rc<ApiServer>);

impl HttpHandler for ApiHandler {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        if context.has_certificate
            && let Some(rejection) = reject_cross_origin(&request, &[], context.is_tls)
        {
            return Box::pin(std::future::ready(rejection));
        }
        let api = Rc::clone(&self.0);
        let certificate = context.certificate.as_ref().and_then(|owner| {
            let (name, groups) = (owner.common_name.clone()?, owner.organizations.clone());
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
            if reply.is_long_running {
                response.extensions_mut().insert(LongRunning);
            }
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::Peer;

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

    #[test]
    fn center_is_lost_only_if_all_members_are_unreachable() {
        let member = |center: &str, ack_age_s: Option<u64>| MemberStatus {
            peer: Peer { center: center.to_owned(), ..Peer::default() },
            acknowledged_ago: ack_age_s.map(Duration::from_secs),
            ..MemberStatus::default()
        };
        let members = [
            (1, member("here", None)),
            (2, member("half", Some(60))),
            (3, member("half", Some(0))),
            (4, member("lost", Some(60))),
            (5, member("lost", None)),
        ];
        let status = Status { node_id: 1, members: members.into(), ..Status::default() };
        let lost =
            ["here", "half", "lost", "nowhere"].map(|center| is_center_lost(&status, center));
        assert_eq!(lost, [false, false, true, false]);
    }
}
