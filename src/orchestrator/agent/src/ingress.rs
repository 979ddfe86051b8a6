//! The built-in Ingress controller: an HTTP reverse proxy on every node.
//!
//! | module | responsibility |
//! |---|---|
//! | `routes` | the routing table, a pure function of the Ingresses |
//! | `certificates` | TLS Secrets |
//! | `checkpoint` | the configuration that a restarted agent serves at first |
//! | `server` | listeners, TLS and HTTP connections |
//! | `proxy` | one request: routing, headers, upgrades |
//! | `backend` | endpoints, connection pools and retries |
//! | `socket` | the idle timeout of a connection |
//!
//! Invariants:
//! - the ports are open only while an Ingress of a built-in class exists;
//! - a request or handshake for a host reaches only the namespace that owns the host;
//! - the last configuration stays in effect while the API server is unreachable, also across a
//!   restart of the agent.
//!
//! The control plane writes the status of Ingresses, from the ports that this module reports in an
//! annotation of the Node.

mod backend;
mod certificates;
mod checkpoint;
mod memory;
mod proxy;
mod routes;
mod server;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, TcpListener},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, IngressClass},
};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};
use tripod_kube_api::ingress::{Classes, NODE_EXCLUSION_LABEL, NODE_PORTS_ANNOTATION, annotation};

use self::{
    certificates::Certificates,
    checkpoint::Checkpoint,
    routes::Routes,
    server::{Scheme, Server},
};
use crate::{AgentContext, Options};

/// Delay that batches bursts of changes into one update.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Minimum interval between checkpoints.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to open a port or to annotate the Node.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The TCP ports of the built-in Ingress controller, on all addresses of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngressPorts {
    /// The port for plain HTTP.
    pub http: u16,
    /// The port for HTTPS.
    pub https: u16,
}

/// The value that [`NODE_PORTS_ANNOTATION`] should have.
type Report = Option<String>;

/// The Ingress controller of a node.
pub(crate) struct Controller {
    checkpoint: Checkpoint,
    routes: watch::Sender<Arc<Routes>>,
    /// `None` if the controller is turned off.
    listeners: Option<Listeners>,
}

impl Controller {
    /// Serves what the previous agent served, if anything, without the API server.
    pub(crate) fn resume(options: &Options) -> Self {
        let checkpoint = Checkpoint::new(&options.dir);
        if options.ingress.is_none() {
            checkpoint.remove();
        }
        let (routes, certificates) = checkpoint.load().unwrap_or_default();
        let routes = watch::Sender::new(Arc::new(routes));
        let mut listeners = options.ingress.map(|ports| Listeners {
            ports,
            routes: routes.subscribe(),
            certificates: Arc::new(certificates),
            server: None,
            open: BTreeSet::new(),
            failed: BTreeSet::new(),
        });
        if let Some(listeners) = &mut listeners {
            listeners.update(None);
        }
        Self { checkpoint, routes, listeners }
    }

    /// Follows the cluster's Ingresses, unless that is turned off. Never returns.
    pub(crate) async fn run(self, agent: &AgentContext) {
        let Self { checkpoint, routes, listeners } = self;
        let (report, reports) = watch::channel(listeners.as_ref().map(Listeners::report));
        let Some(listeners) = listeners else { return annotate_node(agent, reports).await };
        let (certificates, changed) = (Arc::clone(&listeners.certificates), Notify::new());
        let save = async {
            loop {
                changed.notified().await;
                let current = Arc::clone(&routes.borrow());
                let (file, certificates) = (checkpoint.clone(), Arc::clone(&certificates));
                let saved = tokio::task::spawn_blocking(move || file.save(&current, &certificates));
                if let Ok(Err(error)) = saved.await {
                    tracing::warn!(%error, "failed to save the Ingresses in /run for the next agent");
                    checkpoint.remove();
                }
                sleep(SAVE_INTERVAL).await;
            }
        };
        tokio::join!(
            update_routes(agent, &routes, &changed),
            certificates.load(agent, routes.subscribe(), &changed),
            listeners.run(agent, &report),
            annotate_node(agent, reports),
            save,
        );
    }
}

/// Returns whether an administrator has excluded this node, or `None` if it is not registered.
fn is_excluded(agent: &AgentContext) -> Option<bool> {
    let nodes = agent.informers.all::<Node>();
    let node = nodes.store().get("", &agent.options.name).cloned()?;
    Some(node.metadata.labels.as_ref().is_some_and(|it| it.contains_key(NODE_EXCLUSION_LABEL)))
}

/// Keeps the routing table and the endpoints of its backends current.
async fn update_routes(
    agent: &AgentContext,
    routes: &watch::Sender<Arc<Routes>>,
    changed: &Notify,
) {
    let informers = &agent.informers;
    let (mut ingresses, mut classes) =
        (informers.all::<Ingress>(), informers.all::<IngressClass>());
    let (mut services, mut slices) = (informers.all::<Service>(), informers.all::<EndpointSlice>());
    let mut nodes = informers.all::<Node>();
    let (mut is_stale, mut was_excluded, mut reported) = (true, None, BTreeSet::new());
    loop {
        tokio::select! {
            () = ingresses.changed() => is_stale = true,
            () = classes.changed() => is_stale = true,
            () = services.changed() => {}
            () = slices.changed() => {}
            () = nodes.changed() => {
                if is_excluded(agent).is_none_or(|is_excluded| Some(is_excluded) == was_excluded) {
                    continue;
                }
                (is_stale, was_excluded) = (true, is_excluded(agent));
            }
        }
        sleep(DEBOUNCE).await;
        // Until everything is known, the routes of the checkpoint stay.
        let is_synced = ingresses.is_synced()
            && classes.is_synced()
            && services.is_synced()
            && slices.is_synced();
        let Some(was_excluded) = was_excluded.filter(|_| is_synced) else { continue };
        let mut current = Arc::clone(&routes.borrow());
        if is_stale {
            let classes = Classes::new(classes.store().iter().map(|class| &**class));
            let is_served = |ingress: &&Arc<Ingress>| !was_excluded && classes.serve(ingress);
            let served: Vec<_> = ingresses.store().iter().filter(is_served).cloned().collect();
            current = Arc::new(Routes::new(&served, &current));
        }
        let before = current.endpoints();
        let short = current.update_endpoints(&services.store(), &slices.store());
        for (namespace, ingress) in short.iter().filter(|(it, _)| !reported.contains(*it)) {
            let message = "Backends of this Ingress and of newer ones are not served: those of the \
                           namespace have too many endpoints; use fewer Services, ports or timeouts";
            tracing::warn!(namespace, name = ingress.metadata.name, "{message}");
            agent.record_event(&**ingress, true, "TooManyEndpoints", message);
        }
        reported = short.into_keys().collect();
        if is_stale || current.endpoints() != before {
            changed.notify_one();
        }
        if std::mem::take(&mut is_stale) {
            routes.send_replace(current);
        }
    }
}

/// Opens and closes the ports.
struct Listeners {
    ports: IngressPorts,
    routes: watch::Receiver<Arc<Routes>>,
    certificates: Arc<Certificates>,
    server: Option<Server>,
    open: BTreeSet<u16>,
    /// The ports whose failure has been reported.
    failed: BTreeSet<u16>,
}

impl Listeners {
    async fn run(mut self, agent: &AgentContext, report: &watch::Sender<Report>) {
        loop {
            self.update(Some(agent));
            report.send_replace(Some(self.report()));
            tokio::select! {
                _ = self.routes.changed() => {}
                () = sleep(RETRY_INTERVAL), if !self.failed.is_empty() => {}
            }
        }
    }

    fn report(&self) -> String {
        self.open.iter().map(u16::to_string).collect::<Vec<_>>().join(",")
    }

    /// Opens the ports if there are routes, and otherwise closes them. `agent` records failures.
    fn update(&mut self, agent: Option<&AgentContext>) {
        if self.routes.borrow_and_update().is_empty() {
            if self.server.take().is_some() {
                tracing::info!("no Ingress to serve; closing the ingress ports");
            }
            self.open.clear();
            return self.failed.clear();
        }
        for (port, scheme) in [(self.ports.http, Scheme::Http), (self.ports.https, Scheme::Https)] {
            let Err(error) = self.open(port, scheme) else { continue };
            if self.failed.contains(&port) {
                continue;
            }
            tracing::warn!(%error, port, "failed to open ingress port; retrying");
            let Some(agent) = agent else { continue };
            self.failed.insert(port);
            let message = format!(
                "Failed to listen for Ingress traffic on port {port}: {error}. Free the port, or \
                 start the agent with --ingress-{}-port or --disable-ingress",
                scheme.as_str()
            );
            let name = &agent.options.name;
            let mut node = Node::default();
            (node.metadata.name, node.metadata.uid) = (Some(name.clone()), Some(name.clone()));
            agent.record_event(&node, true, "FailedIngressPort", &message);
        }
    }

    fn open(&mut self, port: u16, scheme: Scheme) -> io::Result<()> {
        if self.open.contains(&port) {
            return Ok(());
        }
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
        let server = match self.server.take() {
            Some(server) => server,
            None => Server::start(
                self.routes.clone(),
                Arc::clone(&self.certificates),
                self.ports.https,
            )?,
        };
        self.server.insert(server).serve(listener, scheme)?;
        tracing::info!(port, "serving Ingresses");
        self.failed.remove(&port);
        self.open.insert(port);
        Ok(())
    }
}

/// Keeps the Node's annotation equal to the latest report, also after it registers again.
async fn annotate_node(agent: &AgentContext, mut reports: watch::Receiver<Report>) {
    let (name, mut nodes) = (&agent.options.name, agent.informers.all::<Node>());
    loop {
        let report = reports.borrow_and_update().clone();
        let is_outdated = nodes.store().get("", name).is_some_and(|node| {
            annotation(&node.metadata, NODE_PORTS_ANNOTATION) != report.as_deref()
        });
        if is_outdated {
            let patch = json!({ "metadata": { "annotations": { NODE_PORTS_ANNOTATION: report } } });
            let api = agent.client.api::<Node>();
            if let Err(error) =
                api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await
            {
                tracing::debug!(%error, "failed to report the ingress ports; retrying");
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        }
        tokio::select! {
            () = nodes.changed() => {}
            _ = reports.changed() => {}
        }
    }
}
