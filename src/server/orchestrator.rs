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

pub use files::kubeconfig_of;
use futures::future::LocalBoxFuture;
use hyper::{Request, Response};
use store::{Following, StoreClient};
use tokio::{task::LocalSet, time::Instant};
use tripod_control_plane::{
    apiserver::{Api, Call, Shared},
    authn::{Authenticator, Certificate},
    authority,
    authority::Stored,
    authz::Authorizer,
    cache::Hub,
    census::{Census, census},
    controllers,
    controllers::{Foundation, Nodes, Signing},
    registry::Registry,
    runtime::{
        controller::{Controller, NewController},
        manager::Manager,
    },
    scheduler::Scheduler,
    settings::{Settings, Surroundings},
    sim::{Place, Simulated},
    store::Source as _,
    tunnels::Tunnels,
};
use tripod_raft::{Leads, MemberStatus, Status};

use super::{StartError, client_of_this_thread};
use crate::{
    client::{Client, overview::Workload},
    config::{Config, Orchestrator},
    etcd::gateway::refuse_foreign_page,
    net::{
        frontend::{Frontend, FrontendHandle, Handlers, Listen, ListenerTls, Serves},
        tls::{Acceptor, Settings as TlsSettings},
        transport::service::{CallContext, Endless, HttpBody, HttpHandler, NoServices},
    },
};

/// Pause before a new leader tries again to say that it leads.
const RETRY: Duration = Duration::from_millis(200);
/// Time between two renewals of a member's lease: two may fail.
const ANNOUNCED: Duration = Duration::from_secs(10);
/// Time after which a member that does not answer counts as lost with its center's nodes, which are silent for longer.
const SILENCE: Duration = Duration::from_secs(10);
/// The centers of the demonstration: name, site and center.
const DEMONSTRATION: [(&str, &str, &str); 3] = [
    ("production", "city-a", "production"),
    ("local", "city-a", "local-recovery"),
    ("remote", "city-b", "remote-recovery"),
];

/// What a member serves besides the store.
pub(super) struct Started {
    /// `None` where the port was taken.
    serving: Option<FrontendHandle>,
    parts: Parts,
}

impl Started {
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.serving.as_ref()?.addresses().first().copied()
    }

    /// Kubernetes' objects, for others inside this process.
    pub(super) fn registry(&self, client: Client) -> Registry {
        self.parts.registry(client)
    }

    /// The port's front end, to be ended with the others. The thread ends with the store.
    pub(super) fn stop_serving(self) -> Option<FrontendHandle> {
        self.serving
    }
}

/// The machine's clock and randomness.
#[derive(Debug, Default)]
struct ThisMachine;

impl Surroundings for ThisMachine {
    fn since_1970(&self) -> Duration {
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

fn failed(action: &str, why: impl std::fmt::Display) -> StartError {
    StartError::Io { action: action.to_owned(), source: io::Error::other(why.to_string()) }
}

/// Starts API, cache and controllers. Where the port is taken there is no API; the controllers run all the same, as this
/// member may be the next to lead.
///
/// `more` are controllers of the program around, which run beside ours.
pub(super) async fn start(
    client: &Client,
    config: &Config,
    more: Vec<NewController>,
) -> Result<Started, StartError> {
    let listen = &config.orchestrator.listen;
    let resolve = |source| StartError::Io {
        action: format!("resolve --orchestrator-listen {listen}"),
        source,
    };
    let address = listen.to_socket_addrs().map_err(resolve)?.next();
    let address =
        address.ok_or_else(|| failed("listen for Kubernetes' API", "the host has no address"))?;
    let surroundings: Arc<dyn Surroundings> = Arc::new(ThisMachine);
    let settings =
        Arc::new(config.orchestrator.settings().map_err(|why| failed("read the networks", why))?);
    let client = &client.of_member();
    let own = StoreClient::new(client.clone());
    let known = store::authority(&own, surroundings.now())
        .await
        .map_err(|why| failed("read the authority", why))?;
    let mut addresses =
        vec![IpAddr::from([127, 0, 0, 1]), address.ip(), settings.api_address().into()];
    addresses.extend(outer_address());
    let hosts = authority::hosts(&addresses, &settings.domain);
    let files = files::write(&config.data_dir, &known, hosts, address, surroundings.now())?;
    let acceptor = Acceptor::new(TlsSettings {
        cert_file: files.certificate,
        key_file: files.key,
        trusted_ca_file: files.authority,
        client_certificates_are_optional: true,
        protocols: &[b"h2", b"http/1.1"],
        ..TlsSettings::default()
    })?;
    let tls =
        ListenerTls { acceptor: Arc::new(acceptor), common_name_is_user: true, is_optional: false };
    let frontend = Frontend {
        listen: vec![Listen { address: address.into(), tls: Some(tls), serves: Serves::Http }],
        ..Frontend::default()
    };
    let bound = match frontend.bind() {
        Ok(bound) => Some(bound),
        Err(error) => {
            let why = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(%address, why, "Kubernetes' API is not served; the store is. Choose another --orchestrator-listen");
            None
        }
    };
    let hub = Arc::new(Hub::default());
    let shared = Arc::new(Shared {
        authenticator: Authenticator::new(
            known.token_key().map_err(|why| failed("read the authority", why))?,
            Arc::clone(&surroundings),
            Arc::clone(&hub),
        ),
        authorizer: Authorizer::default(),
        tunnels: Arc::new(Tunnels::default()),
        version: concat!("tripod.", env!("CARGO_PKG_VERSION")).to_owned(),
    });
    let counted = Arc::clone(&hub);
    client.count_workloads(Box::new(move || {
        let workload = |(center, Census { nodes, pods })| Workload { center, nodes, pods };
        census(&counted).into_iter().map(workload).collect()
    }));
    let parts = Parts { hub, surroundings, settings, authority: known.certificate.as_str().into() };
    let signing = known.clone();
    let (base, of_threads) = (client.clone(), parts.clone());
    let factory = Arc::new(move || {
        let registry = of_threads.registry(client_of_this_thread(&base));
        Handlers {
            services: Rc::new(NoServices("Kubernetes' API speaks no gRPC")),
            http: Rc::new(Door(Api::new(registry, Arc::clone(&shared)))),
            connections: Arc::default(),
        }
    });
    let serving = bound.map(|bound| bound.run(factory)).transpose()?;
    let started = Started { serving, parts: parts.clone() };
    let own = started.address().map(|served| {
        tracing::info!(address = %served, "serving Kubernetes' API");
        SocketAddr::new(advertised(served.ip()), served.port())
    });
    let foundation = Foundation { settings: (*parts.settings).clone(), own };
    let simulated = simulated(&config.orchestrator);
    let (client, name) = (client.clone(), config.name.clone());
    let node = client.node().clone();
    let controllers = move |settings: &Settings| {
        let node = node.clone();
        let is_lost = move |center: &str| is_center_lost(&node.status(), center);
        let mut all = all(&foundation, &simulated, &signing, settings, is_lost);
        all.extend(more.iter().map(|new| new()));
        all
    };
    let began = Instant::now();
    let (of_cache, hub) = (client.clone(), Arc::clone(&parts.hub));
    spawn("tripod-hub", move || feed(&of_cache, &hub, began))?;
    spawn("tripod-kube", move || run(client, &name, own, &parts, &controllers, began))?;
    Ok(started)
}

/// The address that this machine's packets to the world come from. No packet is sent.
fn outer_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|address| !address.is_unspecified())
}

/// Where others reach who listens there: the machine's outer address for all addresses, loopback if that is all.
fn advertised(listened: IpAddr) -> IpAddr {
    if !listened.is_unspecified() {
        return listened;
    }
    outer_address().unwrap_or(IpAddr::from([127, 0, 0, 1]))
}

fn simulated(config: &Orchestrator) -> Simulated {
    let places = |(name, site, center): (&str, &str, &str)| Place {
        name: name.to_owned(),
        site: site.to_owned(),
        center: center.to_owned(),
    };
    if config.sim_nodes == 0 {
        let all = DEMONSTRATION.into_iter().filter(|_| config.is_demonstration);
        return Simulated { places: all.map(places).collect(), is_wanted: false };
    }
    let all = (0..config.sim_nodes).zip(DEMONSTRATION.into_iter().cycle());
    let numbered = all
        .map(|(number, (_, site, center))| places((&format!("{:04}", number + 1), site, center)));
    Simulated { places: numbered.collect(), is_wanted: true }
}

/// What all threads of the orchestrator share.
#[derive(Clone)]
struct Parts {
    hub: Arc<Hub>,
    surroundings: Arc<dyn Surroundings>,
    settings: Arc<Settings>,
    authority: Arc<str>,
}

impl Parts {
    /// A registry over a client whose answers arrive on this thread.
    fn registry(&self, client: Client) -> Registry {
        let (store, hub) = (Arc::new(StoreClient::new(client)), Arc::clone(&self.hub));
        Registry::new(
            hub,
            store,
            Arc::clone(&self.surroundings),
            Arc::clone(&self.settings),
            Arc::clone(&self.authority),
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
fn feed(client: &Client, hub: &Hub, started: Instant) {
    block_on(async {
        let mut source = Following::new(&client_of_this_thread(client));
        while let Some(followed) = source.next().await {
            hub.take(followed, started.elapsed());
        }
    });
}

/// Runs the controllers while this member leads; returns when the store stops.
fn run(
    client: Client,
    name: &str,
    own: Option<SocketAddr>,
    parts: &Parts,
    controllers: &dyn Fn(&Settings) -> Vec<Box<dyn Controller>>,
    started: Instant,
) {
    block_on(async {
        let client = client_of_this_thread(&client);
        let registry = parts.registry(client.clone());
        let lead = async {
            let mut leadership = client.leadership();
            let mut leads = leadership.next().await;
            while let Some(now) = leads {
                let Leads::Yes { term } = now else {
                    leads = leadership.next().await;
                    continue;
                };
                let registry = registry.in_term(term);
                let controllers = controllers(&parts.settings);
                tokio::select! {
                    () = manage(registry, name, controllers, started) => return,
                    next = leadership.next() => leads = next,
                }
            }
        };
        let announce = async {
            match own {
                Some(own) => announce(registry.clone(), name, own).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = lead => {}
            () = announce => {}
        }
    });
}

/// Says again and again that this member's API server lives, for the service that leads to all of them.
async fn announce(registry: Registry, name: &str, address: SocketAddr) {
    // Names of objects are stricter than names of members.
    let name: String = name
        .chars()
        .map(|one| if one.is_ascii_alphanumeric() { one.to_ascii_lowercase() } else { '-' })
        .collect();
    loop {
        let told = registry.announce(name.trim_matches('-'), address).await;
        if let Err(error) = &told {
            tracing::debug!(%error, "this member's API server is not announced yet");
        }
        tokio::time::sleep(if told.is_ok() { ANNOUNCED } else { RETRY }).await;
    }
}

fn all(
    foundation: &Foundation,
    simulated: &Simulated,
    authority: &Stored,
    settings: &Settings,
    is_lost: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Vec<Box<dyn Controller>> {
    let mut all = controllers::all(foundation.clone(), settings);
    all.push(Box::new(Signing(authority.clone())));
    all.push(Box::new(Nodes(Box::new(is_lost))));
    all.push(Box::new(Scheduler));
    all.push(Box::new(simulated.clone()));
    all
}

/// No member in the center answers its leader, who asks.
fn is_center_lost(status: &Status, center: &str) -> bool {
    let mut there = status.members.iter().filter(|(_, member)| member.peer.center == center);
    let is_silent = |(id, member): (&u64, &MemberStatus)| {
        *id != status.node_id && member.acknowledged_ago.is_none_or(|ago| ago >= SILENCE)
    };
    there.clone().next().is_some() && there.all(is_silent)
}

/// Leads: says so first, which tells how far the cache must be, then runs the controllers.
async fn manage(
    registry: Registry,
    name: &str,
    controllers: Vec<Box<dyn Controller>>,
    started: Instant,
) {
    let from = loop {
        match registry.take_lead(name).await {
            Ok(revision) => break revision,
            Err(error) => {
                tracing::debug!(%error, "this leader is not known to Kubernetes' API yet");
                tokio::time::sleep(RETRY).await;
            }
        }
    };
    tracing::info!("the controllers run on this member");
    Manager::new(registry, controllers, started).run(from).await;
}

/// From the front end's requests to the API's.
struct Door(Rc<Api>);

impl HttpHandler for Door {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        if context.has_certificate
            && let Some(refused) = refuse_foreign_page(&request, &[], context.is_tls)
        {
            return Box::pin(std::future::ready(refused));
        }
        let api = Rc::clone(&self.0);
        let certificate = context.certificate.as_ref().and_then(|owner| {
            let (name, groups) = (owner.common_name.clone()?, owner.organizations.clone());
            Some(Certificate { name, groups })
        });
        let upgrade = context.upgrade.map(|upgrade| {
            let take: Box<dyn FnOnce(tripod_control_plane::apiserver::Successor)> =
                Box::new(move |successor| upgrade.then(move |io| successor(Box::new(io))));
            take
        });
        Box::pin(async move {
            let answer = api.serve(Call { request, certificate, upgrade }).await;
            let mut response = answer.response;
            if answer.is_endless {
                response.extensions_mut().insert(Endless);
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
    async fn whose_port_is_taken_runs_the_controllers_all_the_same() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            listen_client_urls: Urls::default(),
            listen_peer_urls: Urls::default(),
            ..Config::default()
        };
        config.orchestrator.listen = taken.local_addr().unwrap().to_string();
        config.complete();
        let member = Member::start(config).await.unwrap();
        assert_eq!(member.kubernetes_addr(), None);
        let registry = member.registry(member.client()).unwrap();
        tokio::time::timeout(Duration::from_secs(30), registry.founded()).await.unwrap();
        member.shutdown().await;
    }

    #[test]
    fn a_center_is_lost_with_its_last_member() {
        let member = |center: &str, silent_s: Option<u64>| MemberStatus {
            peer: Peer { center: center.to_owned(), ..Peer::default() },
            acknowledged_ago: silent_s.map(Duration::from_secs),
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
