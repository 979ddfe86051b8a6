//! The front end: threads that accept client connections and serve them.
//!
//! Each worker is a thread with a runtime of its own; a connection lives and dies on one of
//! them, with services built there. Connections come to the workers in one of two ways
//! ([`Distribution`]): each worker accepts on a socket of its own that shares the port, or one
//! acceptor hands them out, the first few to a thread of the caller's choice.
//!
//! Invariants:
//! - at most `connections_max` connections are served, half-open ones included; one more per
//!   listener is accepted and waits, the rest wait in the kernel's backlog;
//! - one source address has at most `connections_per_source_max` of them, so that it cannot keep
//!   the others out; more from there are closed at once;
//! - a port another process listens on is refused, though our own sockets share it, unless
//!   sharing is asked for;
//! - TLS handshakes are done on the worker threads, never on the home thread, and have a deadline
//!   and a bound of their own ([`tls::Acceptor`]);
//! - after a shutdown began no connection is accepted, and every one ends within the drain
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
use futures::future::LocalBoxFuture;
pub(crate) use listener::listen;
pub use socket::{Address, TcpOrUnix};
use tokio::{
    runtime::Builder,
    sync::{mpsc, watch},
};
use tripod_raft::release_idle_memory;
pub use unix::UnixSocketGuard;
pub(crate) use unix::listen_unix;
use worker::{Acceptor, Listener, Source, Target, Worker};

use crate::net::{
    tls,
    transport::{
        connection::Http1Limits,
        h2::Limits,
        service::{HttpHandler, Services},
    },
};

/// Most worker threads of a front end.
pub const WORKERS_MAX: usize = 64;
/// Connections open at once by default; fewer where the process may open fewer files.
pub const CONNECTIONS_MAX_DEFAULT: usize = 65_536;
/// Files a member needs for its data and its peers; the rest is for clients.
pub const FILES_RESERVED: usize = 512;
/// Of all connections, those that one source address may have by default: 3 of 4.
const PER_SOURCE_FRACTION: (usize, usize) = (3, 4);
/// Connections served by the home thread by default: few, so that it stays free for its work.
pub const HOME_CONNECTIONS_MAX_DEFAULT: usize = 4;
/// Connections on the way from the acceptor to one thread.
const HANDOFF_QUEUE_MAX: usize = 256;

/// What answers the requests of one thread.
pub struct Handlers {
    /// The gRPC services.
    pub services: Rc<dyn Services>,
    /// Everything else on the client port.
    pub http: Rc<dyn HttpHandler>,
    /// Counts the connections open.
    pub connections: Arc<AtomicUsize>,
}

/// Builds the handlers of a thread, on that thread.
pub type HandlersFactory = Arc<dyn Fn() -> Handlers + Send + Sync>;

/// Something to run on a thread that was already there.
pub type LocalTask = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Runs tasks on another thread, inside a `LocalSet` with I/O and time enabled.
pub type HomeExecutor = Arc<dyn Fn(LocalTask) + Send + Sync>;

/// How connections come to threads.
#[derive(Clone, Default)]
pub enum Distribution {
    /// Every worker accepts for itself; the kernel chooses.
    #[default]
    Shared,
    /// One acceptor chooses the thread with the fewest connections.
    Acceptor {
        /// A thread that serves the first connections itself, typically the one with the data:
        /// a lone client then pays for no change of thread.
        home: Option<HomeExecutor>,
        /// How many connections that thread serves at once.
        home_connections_max: usize,
    },
}

/// What a listener is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC and HTTP.
    #[default]
    Both,
    /// gRPC; HTTP has a listener of its own.
    Grpc,
    /// HTTP; gRPC has a listener of its own.
    Http,
}

/// TLS of a listener.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    /// Does the handshakes. Listeners with the same one share its bound of unfinished ones.
    pub acceptor: Arc<tls::Acceptor>,
    /// A client speaks for the owner of its certificate: its common name is the user.
    pub common_name_is_user: bool,
    /// Clients may speak cleartext on the same port: their first byte tells.
    pub is_optional: bool,
}

/// One address of the client port.
#[derive(Clone, Debug)]
pub struct ListenerConfig {
    /// Where. Port 0 lets the system choose.
    pub address: Address,
    /// Encrypted; `None` is cleartext, and so is every socket file.
    pub tls: Option<ListenerTls>,
    /// What it is for.
    pub protocols: Protocols,
}

impl ListenerConfig {
    /// Adds this to a list. An address that is there for cleartext and comes for TLS, or the other way
    /// round, is listened on once and takes both, as in etcd.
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
    /// Cleartext, for everything.
    fn from(address: SocketAddr) -> Self {
        Self { address: address.into(), tls: None, protocols: Protocols::Both }
    }
}

/// What a connection inherits from its listener.
#[derive(Clone, Debug)]
struct ListenerOptions {
    tls: Option<ListenerTls>,
    protocols: Protocols,
}

/// Configuration of a front end.
#[derive(Clone, Default)]
pub struct Frontend {
    /// The client port.
    pub listen: Vec<ListenerConfig>,
    /// Worker threads; `None` is one per core. At most [`WORKERS_MAX`].
    pub workers: Option<NonZeroUsize>,
    /// Connections open at once; `None` is [`CONNECTIONS_MAX_DEFAULT`], or what the limit of open
    /// files allows.
    pub connections_max: Option<usize>,
    /// Connections from one source address; `None` is three quarters of all.
    pub connections_per_source_max: Option<usize>,
    /// How connections come to threads.
    pub distribution: Distribution,
    /// Limits of HTTP/2 connections.
    pub limits: Limits,
    /// Limits of HTTP/1.1 connections.
    pub http1: Http1Limits,
    /// Share the port with other processes of this user (`SO_REUSEPORT`).
    pub reuse_port: bool,
}

/// Why a front end does not start or did not end well.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No address to listen on.
    #[error("no client address to listen on: set --listen-client-urls")]
    NoAddress,
    /// An address cannot be listened on.
    #[error("cannot listen on {address}; {hint}")]
    Listen {
        /// The address.
        address: Address,
        /// What to do about it.
        hint: &'static str,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// The system refuses a thread or its runtime.
    #[error("cannot start front-end thread {name}; check the limit of processes and open files")]
    Start {
        /// The thread.
        name: String,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// A thread panicked.
    #[error("front-end thread {name} panicked")]
    Panicked {
        /// The thread.
        name: String,
    },
}

impl Frontend {
    /// Binds all addresses, so that a failure shows before anything is served.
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
        let (mut addresses, mut files) = (Vec::new(), Vec::new());
        // One list of listeners per accepting thread.
        let mut listeners: Vec<Vec<Listener>> = (0..sockets).map(|_| Vec::new()).collect();
        for listen in &self.listen {
            let bound = listener::bind(&listen.address, sockets, self.reuse_port)?;
            addresses.extend(bound.address);
            files.extend(bound.file);
            let options = ListenerOptions { tls: listen.tls.clone(), protocols: listen.protocols };
            for (list, socket) in listeners.iter_mut().zip(bound.listeners) {
                list.push(Listener { socket, options: options.clone() });
            }
        }
        Ok(BoundFrontend { config: self, workers, addresses, files, listeners })
    }
}

/// A front end that listens and does not serve yet.
pub struct BoundFrontend {
    config: Frontend,
    workers: usize,
    addresses: Vec<SocketAddr>,
    files: Vec<UnixSocketGuard>,
    listeners: Vec<Vec<Listener>>,
}

impl BoundFrontend {
    /// The TCP addresses listened on, in the configuration's order, with the ports chosen.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Names the thread that serves the first connections; without effect unless connections
    /// are handed out by an acceptor.
    #[must_use]
    pub fn with_home(mut self, executor: HomeExecutor) -> Self {
        if let Distribution::Acceptor { home, .. } = &mut self.config.distribution {
            *home = Some(executor);
        }
        self
    }

    /// Starts the threads. `factory` runs once on each, the home thread included.
    ///
    /// # Errors
    /// [`Error::Start`]; threads already started are stopped.
    pub fn run(self, factory: HandlersFactory) -> Result<FrontendHandle, Error> {
        let (shutdown, shutdown_rx) = watch::channel(false);
        let connections_max =
            self.config.connections_max.unwrap_or_else(admission::connections_max);
        let (numerator, denominator) = PER_SOURCE_FRACTION;
        let per_source_max = self
            .config
            .connections_per_source_max
            .unwrap_or_else(|| (connections_max.saturating_mul(numerator) / denominator).max(1));
        let admission = Admission::new(connections_max, per_source_max);
        let mut handle = FrontendHandle {
            shutdown,
            threads: Vec::new(),
            home: None,
            addresses: self.addresses,
            _files: self.files,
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
        let Distribution::Acceptor { home, home_connections_max } = self.config.distribution else {
            for (index, listeners) in listeners.enumerate() {
                let worker = worker(Source::Listeners(listeners), Arc::default());
                handle.spawn(index, move || Box::pin(worker.run()))?;
            }
            return Ok(handle);
        };
        let mut targets = Vec::new();
        let mut sources = Vec::new();
        for _ in 0..self.workers + usize::from(home.is_some()) {
            let (sender, receiver) = mpsc::channel(HANDOFF_QUEUE_MAX);
            let active = Arc::new(AtomicUsize::new(0));
            targets.push(Target { sender, active: Arc::clone(&active) });
            sources.push(worker(Source::Handoff(receiver), active));
        }
        let mut acceptor = Some(Acceptor {
            listeners: listeners.next().unwrap_or_default(),
            home: home.as_ref().and_then(|_| targets.pop()),
            home_connections_max,
            targets,
            admission: Arc::clone(&admission),
            shutdown: shutdown_rx.clone(),
        });
        if let Some(home) = home
            && let Some(worker) = sources.pop()
        {
            let (done, home_done) = std::sync::mpsc::sync_channel(1);
            handle.home = Some((home_done, drain_timeout + worker::DRAIN_GRACE));
            home(Box::new(move || {
                Box::pin(async move {
                    worker.run().await;
                    let _ = done.try_send(());
                })
            }));
        }
        for (index, worker) in sources.into_iter().enumerate() {
            // The first worker accepts as well: it is rare and costs no thread.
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

/// A running front end. Dropping it begins the shutdown without waiting for it.
pub struct FrontendHandle {
    shutdown: watch::Sender<bool>,
    threads: Vec<(String, thread::JoinHandle<()>)>,
    /// Tells when the connections on the home thread have ended; and how long that may take.
    home: Option<(std::sync::mpsc::Receiver<()>, Duration)>,
    addresses: Vec<SocketAddr>,
    /// Removed at the end.
    _files: Vec<UnixSocketGuard>,
}

impl FrontendHandle {
    /// The TCP addresses listened on, with the ports chosen.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Stops accepting and tells every connection to end. Returns at once.
    pub fn begin_shutdown(&self) {
        self.shutdown.send_replace(true);
    }

    /// Shuts down and waits for the workers, at most about the drain timeout. Blocks: do not
    /// call it on the home thread.
    ///
    /// # Errors
    /// [`Error::Panicked`] for the first worker that did.
    pub fn join(mut self) -> Result<(), Error> {
        self.begin_shutdown();
        let mut result = Ok(());
        for (name, thread) in self.threads.drain(..) {
            if thread.join().is_err() && result.is_ok() {
                result = Err(Error::Panicked { name });
            }
        }
        if let Some((done, timeout)) = self.home.take() {
            // An error says that the thread is gone, or that its connections do not end.
            let _ = done.recv_timeout(timeout);
        }
        result
    }

    /// Starts one worker thread that runs `work` to its end.
    fn spawn(
        &mut self,
        index: usize,
        work: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static,
    ) -> Result<(), Error> {
        let name = format!("tripod-front-{index}");
        let start_error = |source| Error::Start { name: name.clone(), source };
        // A local runtime cannot change threads, so it is built on its own and says how it went.
        // Unlike a `LocalSet`, it wakes its tasks without a system call.
        let (started, result) = std::sync::mpsc::sync_channel(1);
        let thread = thread::Builder::new().name(name.clone()).spawn(move || {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .build_local(tokio::runtime::LocalOptions::default());
            match runtime {
                Ok(runtime) => {
                    let _ = started.send(Ok(()));
                    runtime.block_on(async {
                        tokio::spawn(release_idle_memory());
                        work().await;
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
