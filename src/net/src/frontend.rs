//! The frontend: threads that accept and serve client connections.
//!
//! Each worker is a thread with its own runtime and service instances, and a connection stays on
//! one worker for its lifetime. There are two ways to assign connections ([`Distribution`]): every
//! worker accepts on its own `SO_REUSEPORT` socket, or a single acceptor dispatches them. The
//! acceptor sends the first few to a preferred thread that the caller provides.
//!
//! Invariants:
//! - At most `connections_max` connections are served, including half-open ones. Each listener
//!   holds one more accepted connection; the rest wait in the kernel backlog.
//! - A source address has at most `connections_per_source_max` connections, so it cannot starve
//!   other clients. Further connections are closed immediately.
//! - Binding a port that another process listens on fails unless `reuse_port` is set, even though
//!   our own sockets share the port.
//! - TLS handshakes run on worker threads, never on the preferred thread, and have their own
//!   deadline and concurrency limit ([`tls::Acceptor`]).
//! - Once shutdown starts, no connection is accepted and all connections close within the drain
//!   timeout.

mod admission;
mod listener;
mod socket;
mod split;
#[cfg(test)]
mod tests;
mod unix;
mod worker;

use std::{
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    rc::Rc,
    sync::{Arc, atomic::AtomicUsize},
    thread,
    time::Duration,
};

use admission::Admission;
pub use admission::connections_max;
use futures::future::LocalBoxFuture;
pub use listener::listen;
pub use socket::{Address, TcpOrUnix};
use tokio::{
    runtime::Builder,
    sync::{mpsc, watch},
};
use tripod_common::idle::release_idle_memory;
pub use unix::UnixSocketGuard;
pub use unix::listen_unix;
use worker::{Acceptor, Listener, Source, Target, Worker};

use crate::{
    tls,
    transport::{
        connection::Http1Limits,
        limits::Limits,
        service::{HttpHandler, Services},
    },
};

/// Maximum number of worker threads.
pub const WORKERS_MAX: usize = 64;
/// Default limit on concurrent connections. Lowered to fit the open file limit.
pub const CONNECTIONS_MAX_DEFAULT: usize = 65_536;
/// File descriptors reserved for storage and peer connections.
pub const FILES_RESERVED: usize = 512;
/// Default fraction of the connection limit that a single source address may use.
const PER_SOURCE_FRACTION: (usize, usize) = (3, 4);
/// Default connection limit of the preferred thread. Kept low so its own work is not delayed.
pub const PREFERRED_CONNECTIONS_MAX_DEFAULT: usize = 4;
/// Capacity of the queue from the acceptor to each worker.
const HANDOFF_QUEUE_MAX: usize = 256;

/// Per-thread request handlers.
pub struct Handlers {
    /// The gRPC services.
    pub services: Rc<dyn Services>,
    /// Everything else on the client port.
    pub http: Rc<dyn HttpHandler>,
    /// Number of open connections.
    pub connections: Arc<AtomicUsize>,
}

/// Builds the handlers of a thread, on that thread.
pub type HandlersFactory = Arc<dyn Fn() -> Handlers + Send + Sync>;

/// A task to run on an existing thread.
pub type LocalTask = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Runs tasks on another thread, inside a `LocalSet` with I/O and time enabled.
pub type LocalSpawner = Arc<dyn Fn(LocalTask) + Send + Sync>;

/// How connections are assigned to threads.
#[derive(Clone, Default)]
pub enum Distribution {
    /// Each worker accepts on its own socket and the kernel balances between them.
    #[default]
    Shared,
    /// One acceptor chooses the thread with the fewest connections.
    Acceptor {
        /// Thread that serves the first connections, typically the one that owns the data. This
        /// saves a single client the cost of a thread switch.
        preferred: Option<LocalSpawner>,
        /// Maximum number of concurrent connections on the preferred thread.
        preferred_connections_max: usize,
    },
}

/// The protocols a listener serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC and HTTP.
    #[default]
    Both,
    /// gRPC only; HTTP has a separate listener.
    Grpc,
    /// HTTP only; gRPC has a separate listener.
    Http,
}

/// TLS settings of a listener.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    /// Performs handshakes. Listeners that share an acceptor share its limit on pending handshakes.
    pub acceptor: Arc<tls::Acceptor>,
    /// Whether the common name of the client certificate is used as the user name.
    pub common_name_is_user: bool,
    /// The role of a client whose certificate names none.
    pub default_role: Option<tripod_common::role::ClientRole>,
    /// Whether cleartext is also accepted on this port, detected from the first byte.
    pub is_optional: bool,
}

/// Configuration of one client listener.
#[derive(Clone, Debug)]
pub struct ListenerConfig {
    /// Address to bind. Port 0 selects an ephemeral port.
    pub address: Address,
    /// TLS settings, or `None` for cleartext. Unix sockets are always cleartext.
    pub tls: Option<ListenerTls>,
    /// The protocols to serve.
    pub protocols: Protocols,
}

impl ListenerConfig {
    /// Adds this listener to `list`. As in etcd, an address configured for both cleartext and TLS
    /// is bound once and accepts both.
    pub fn add_to(self, list: &mut Vec<Self>) {
        let is_counterpart = |other: &&mut Self| {
            other.address == self.address
                && matches!(other.address, Address::Tcp(address) if address.port() != 0)
                && other.protocols == self.protocols
                && other.tls.is_some() != self.tls.is_some()
        };
        match list.iter_mut().find(is_counterpart) {
            Some(existing) => {
                let tls = existing.tls.take().or(self.tls);
                existing.tls = tls.map(|tls| ListenerTls { is_optional: true, ..tls });
            }
            None => list.push(self),
        }
    }
}

impl From<SocketAddr> for ListenerConfig {
    /// Creates a cleartext listener for all protocols.
    fn from(address: SocketAddr) -> Self {
        Self { address: address.into(), tls: None, protocols: Protocols::Both }
    }
}

/// Settings that a connection inherits from its listener.
#[derive(Clone, Debug)]
struct ListenerOptions {
    tls: Option<ListenerTls>,
    protocols: Protocols,
}

/// Frontend configuration.
#[derive(Clone, Default)]
pub struct Frontend {
    /// The client listeners.
    pub listen: Vec<ListenerConfig>,
    /// Worker threads; `None` is one per core. At most [`WORKERS_MAX`].
    pub workers: Option<NonZeroUsize>,
    /// Maximum concurrent connections. Defaults to [`CONNECTIONS_MAX_DEFAULT`], capped by the open
    /// file limit.
    pub connections_max: Option<usize>,
    /// Maximum connections per source address. Defaults to three quarters of the total.
    pub connections_per_source_max: Option<usize>,
    /// How connections are assigned to threads.
    pub distribution: Distribution,
    /// Limits of HTTP/2 connections.
    pub limits: Limits,
    /// Limits of HTTP/1.1 connections.
    pub http1: Http1Limits,
    /// Share the port with other processes of this user (`SO_REUSEPORT`).
    pub reuse_port: bool,
}

/// An error starting or stopping the frontend.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No address to listen on.
    #[error("no client address to listen on: set --listen-client-urls")]
    NoAddress,
    /// Failed to bind an address.
    #[error("cannot listen on {address}; {hint}")]
    Listen {
        /// The address.
        address: Address,
        /// Suggested fix.
        hint: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Failed to create a thread or its runtime.
    #[error("failed to start frontend thread {name}; check the process and open file limits")]
    Start {
        /// The thread name.
        name: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A thread panicked.
    #[error("frontend thread {name} panicked")]
    Panicked {
        /// The thread name.
        name: String,
    },
}

impl Frontend {
    /// Binds all addresses, so that errors surface before serving starts.
    ///
    /// # Errors
    /// [`Error::NoAddress`], [`Error::Listen`].
    pub fn bind(self) -> Result<BoundFrontend, Error> {
        if self.listen.is_empty() {
            return Err(Error::NoAddress);
        }
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let workers = self.workers.map_or(cores, NonZeroUsize::get).clamp(1, WORKERS_MAX);
        let sockets = match self.distribution {
            Distribution::Shared => workers,
            Distribution::Acceptor { .. } => 1,
        };
        let (mut addresses, mut socket_guards) = (Vec::new(), Vec::new());
        // One list of listeners per accepting thread.
        let mut listeners: Vec<Vec<Listener>> = (0..sockets).map(|_| Vec::new()).collect();
        for listen in &self.listen {
            let bound = listener::bind(&listen.address, sockets, self.reuse_port)?;
            addresses.extend(bound.address);
            socket_guards.extend(bound.guard);
            let options = ListenerOptions { tls: listen.tls.clone(), protocols: listen.protocols };
            for (list, socket) in listeners.iter_mut().zip(bound.listeners) {
                list.push(Listener { socket, options: options.clone() });
            }
        }
        Ok(BoundFrontend { config: self, workers, addresses, socket_guards, listeners })
    }
}

/// A frontend that is bound but not yet serving.
pub struct BoundFrontend {
    config: Frontend,
    workers: usize,
    addresses: Vec<SocketAddr>,
    socket_guards: Vec<UnixSocketGuard>,
    listeners: Vec<Vec<Listener>>,
}

impl BoundFrontend {
    /// Returns the bound TCP addresses in configuration order.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Sets the thread that serves the first connections. Only applies to
    /// [`Distribution::Acceptor`].
    #[must_use]
    pub fn with_preferred_thread(mut self, spawner: LocalSpawner) -> Self {
        if let Distribution::Acceptor { preferred, .. } = &mut self.config.distribution {
            *preferred = Some(spawner);
        }
        self
    }

    /// Starts the threads. `factory` runs once on each, including the preferred thread.
    ///
    /// # Errors
    /// [`Error::Start`]; threads already started are stopped.
    pub fn run(self, factory: HandlersFactory) -> Result<FrontendHandle, Error> {
        let (shutdown, shutdown_rx) = watch::channel(false);
        let connections_max =
            self.config.connections_max.unwrap_or_else(|| connections_max(1, usize::MAX));
        let (numerator, denominator) = PER_SOURCE_FRACTION;
        let per_source_max = self
            .config
            .connections_per_source_max
            .unwrap_or_else(|| (connections_max.saturating_mul(numerator) / denominator).max(1));
        let admission = Admission::new(connections_max, per_source_max);
        let mut handle = FrontendHandle {
            shutdown,
            abort: watch::Sender::new(false),
            threads: Vec::new(),
            preferred_done: None,
            addresses: self.addresses,
            _socket_guards: self.socket_guards,
        };
        let drain_timeout = self.config.limits.drain_timeout;
        let worker = |source, active| Worker {
            source,
            active,
            limits: self.config.limits.clone(),
            http1: self.config.http1.clone(),
            admission: Arc::clone(&admission),
            factory: Arc::clone(&factory),
            shutdown: shutdown_rx.clone(),
        };
        let mut listeners = self.listeners.into_iter();
        let Distribution::Acceptor { preferred, preferred_connections_max } =
            self.config.distribution
        else {
            for (index, listeners) in listeners.enumerate() {
                let worker = worker(Source::Listeners(listeners), Arc::default());
                handle.spawn(index, move || Box::pin(worker.run()))?;
            }
            return Ok(handle);
        };
        let mut targets = Vec::new();
        let mut workers = Vec::new();
        for _ in 0..self.workers + usize::from(preferred.is_some()) {
            let (sender, receiver) = mpsc::channel(HANDOFF_QUEUE_MAX);
            let active = Arc::new(AtomicUsize::new(0));
            targets.push(Target { sender, active: Arc::clone(&active) });
            workers.push(worker(Source::Handoff(receiver), active));
        }
        let mut acceptor = Some(Acceptor {
            listeners: listeners.next().unwrap_or_default(),
            preferred: preferred.as_ref().and_then(|_| targets.pop()),
            preferred_connections_max,
            targets,
            admission: Arc::clone(&admission),
            shutdown: shutdown_rx.clone(),
        });
        if let Some(preferred) = preferred
            && let Some(worker) = workers.pop()
        {
            let (done, done_rx) = std::sync::mpsc::sync_channel(1);
            handle.preferred_done = Some((done_rx, drain_timeout + worker::DRAIN_GRACE));
            preferred(Box::new(move || {
                Box::pin(async move {
                    worker.run().await;
                    let _ = done.try_send(());
                })
            }));
        }
        for (index, worker) in workers.into_iter().enumerate() {
            // Accepts are infrequent, so the acceptor shares the first worker's thread.
            let acceptor = acceptor.take();
            handle.spawn(index, move || {
                Box::pin(async move {
                    if let Some(acceptor) = acceptor {
                        tokio::task::spawn_local(acceptor.run());
                    }
                    worker.run().await;
                })
            })?;
        }
        Ok(handle)
    }
}

/// Time for responses that are ready to be sent after [`FrontendHandle::abort`].
const ABORT_GRACE: Duration = Duration::from_millis(100);

/// Handle to a running frontend. Dropping it starts shutdown without waiting.
pub struct FrontendHandle {
    shutdown: watch::Sender<bool>,
    abort: watch::Sender<bool>,
    threads: Vec<(String, thread::JoinHandle<()>)>,
    /// Signaled when the preferred thread has drained its connections, and the timeout for that.
    preferred_done: Option<(std::sync::mpsc::Receiver<()>, Duration)>,
    addresses: Vec<SocketAddr>,
    /// Unlinked on drop.
    _socket_guards: Vec<UnixSocketGuard>,
}

impl FrontendHandle {
    /// Returns the bound TCP addresses.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Stops accepting and starts draining all connections. Returns immediately.
    pub fn begin_shutdown(&self) {
        self.shutdown.send_replace(true);
    }

    /// Like [`FrontendHandle::begin_shutdown`], but the worker threads close their connections
    /// after a brief grace period, without waiting for clients that may be unreachable.
    pub fn abort(&self) {
        self.begin_shutdown();
        self.abort.send_replace(true);
    }

    /// Shuts down and blocks until the workers exit, which takes at most about the drain timeout.
    /// Must not be called on the preferred thread.
    ///
    /// # Errors
    /// [`Error::Panicked`] for the first worker that panicked.
    pub fn join(mut self) -> Result<(), Error> {
        self.begin_shutdown();
        let mut result = Ok(());
        for (name, thread) in self.threads.drain(..) {
            if thread.join().is_err() && result.is_ok() {
                result = Err(Error::Panicked { name });
            }
        }
        if let Some((done, timeout)) = self.preferred_done.take() {
            // An error means the thread has exited or the drain timed out.
            let _ = done.recv_timeout(timeout);
        }
        result
    }

    /// Starts a worker thread that runs `work` to completion.
    fn spawn(
        &mut self,
        index: usize,
        work: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static,
    ) -> Result<(), Error> {
        let name = format!("tripod-front-{index}");
        let start_error = |source| Error::Start { name: name.clone(), source };
        // A local runtime is `!Send`, so the new thread builds it and reports the result. Unlike a
        // `LocalSet`, it wakes tasks without a system call.
        let (started, result) = std::sync::mpsc::sync_channel(1);
        let mut abort = self.abort.subscribe();
        let aborted = async move {
            if abort.wait_for(|is_aborted| *is_aborted).await.is_err() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(ABORT_GRACE).await;
        };
        let thread = thread::Builder::new().name(name.clone()).spawn(move || {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .build_local(tokio::runtime::LocalOptions::default());
            match runtime {
                Ok(runtime) => {
                    let _ = started.send(Ok(()));
                    runtime.block_on(async {
                        tokio::spawn(release_idle_memory());
                        futures::future::select(work(), Box::pin(aborted)).await;
                    });
                }
                Err(error) => drop(started.send(Err(error))),
            }
        });
        let thread = thread.map_err(start_error)?;
        let result = result.recv().map_err(io::Error::other).flatten();
        result.map_err(start_error)?;
        self.threads.push((name.clone(), thread));
        Ok(())
    }
}

impl Drop for FrontendHandle {
    fn drop(&mut self) {
        self.begin_shutdown();
    }
}
