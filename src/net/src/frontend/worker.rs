//! The acceptor and worker loops.

use std::{
    cell::Cell,
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::FutureExt as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::TcpStream,
    sync::{Notify, mpsc, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    HandlersFactory, ListenerOptions, ListenerTls,
    admission::{Admission, ConnectionPermit},
    socket::{AsyncListener, StdListener, StdStream, Stream, TcpOrUnix},
    split::Environments,
};
use crate::{
    tls::{CertInfo, Handshake},
    transport::{
        connection::{self, ConnectionInfo, Drain, Environment, Http1Limits},
        limits::Limits,
        service::{CertificateIdentity, Duplex},
    },
};

/// Backoff after a failed accept, typically caused by a lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Idle time before TCP keepalive probes start.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// Source address used for all Unix socket connections in the per-source limit.
const UNIX_SOCKET_SOURCE: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
/// Grace period after the drain timeout before remaining connections are dropped.
pub(super) const DRAIN_GRACE: Duration = Duration::from_secs(2);

/// Where a worker's connections come from.
pub(super) enum Source {
    Listeners(Vec<Listener>),
    Handoff(mpsc::Receiver<Handoff>),
}

/// A listening socket and its options.
pub(super) struct Listener {
    pub socket: StdListener,
    pub options: ListenerOptions,
}

/// A connection being handed off to a worker. It already counts as open.
pub(super) struct Handoff {
    socket: StdStream,
    remote: Option<SocketAddr>,
    options: ListenerOptions,
    guard: ConnectionGuard,
}

/// Counts a connection against the limits until dropped.
struct ConnectionGuard {
    _permit: ConnectionPermit,
    active: Arc<AtomicUsize>,
}

impl ConnectionGuard {
    fn new(permit: ConnectionPermit, active: &Arc<AtomicUsize>) -> Self {
        active.fetch_add(1, Ordering::Relaxed);
        Self { _permit: permit, active: Arc::clone(active) }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.active.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A thread the acceptor may choose.
pub(super) struct Target {
    pub sender: mpsc::Sender<Handoff>,
    pub active: Arc<AtomicUsize>,
}

/// Accepts connections and dispatches them to workers.
pub(super) struct Acceptor {
    pub listeners: Vec<Listener>,
    pub preferred: Option<Target>,
    pub preferred_connections_max: usize,
    pub targets: Vec<Target>,
    pub admission: Arc<Admission>,
    pub shutdown: watch::Receiver<bool>,
}

impl Acceptor {
    /// Accepts connections until shutdown.
    pub(super) async fn run(self) {
        let shared = Rc::new(self);
        for Listener { socket, options } in &shared.listeners {
            let Ok(listener) = socket.try_clone().and_then(StdListener::into_async) else {
                tracing::error!("failed to register listener; it will not accept connections");
                continue;
            };
            let options = options.clone();
            let acceptor = Rc::clone(&shared);
            tokio::task::spawn_local(async move {
                let mut shutdown = acceptor.shutdown.clone();
                tokio::select! {
                    _ = shutdown.wait_for(|stopping| *stopping) => {}
                    () = acceptor.accept(&listener, &options) => {}
                }
            });
        }
    }

    async fn accept(&self, listener: &AsyncListener, options: &ListenerOptions) {
        loop {
            let (socket, remote, permit) = accept(listener, &self.admission).await;
            let target = self.choose(options);
            let Ok(socket) = socket.into_std() else { continue };
            let guard = ConnectionGuard::new(permit, &target.active);
            let options = options.clone();
            // Fails only if the worker has exited, in which case the connection is closed.
            let _ = target.sender.send(Handoff { socket, remote, options, guard }).await;
        }
    }

    /// Picks the preferred thread while it has capacity, otherwise the least loaded worker. TLS
    /// connections skip the preferred thread because handshakes are CPU-intensive.
    fn choose(&self, options: &ListenerOptions) -> &Target {
        let active = |target: &&Target| target.active.load(Ordering::Relaxed);
        let preferred = self.preferred.as_ref().filter(|preferred| {
            options.tls.is_none() && active(preferred) < self.preferred_connections_max
        });
        preferred
            .or_else(|| self.targets.iter().min_by_key(active))
            .expect("the frontend has at least one worker")
    }
}

/// Accepts a connection and waits for a permit. Connections over the per-source limit are closed.
///
/// The permit is acquired after the accept so that an idle listener holds none. Each listener can
/// therefore have one accepted connection waiting.
async fn accept(
    listener: &AsyncListener,
    admission: &Arc<Admission>,
) -> (Stream, Option<SocketAddr>, ConnectionPermit) {
    loop {
        match listener.accept().await {
            Ok((socket, remote)) => {
                if let Some(permit) = admission.admit(remote.unwrap_or(UNIX_SOCKET_SOURCE)).await {
                    return (socket, remote, permit);
                }
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to accept client connection; retrying");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Returns whether an accept error affects only that connection, e.g. the client disconnected.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

/// One serving thread.
pub(super) struct Worker {
    pub source: Source,
    pub active: Arc<AtomicUsize>,
    pub limits: Limits,
    pub http1: Http1Limits,
    pub admission: Arc<Admission>,
    pub factory: HandlersFactory,
    pub shutdown: watch::Receiver<bool>,
}

/// The connections of one thread.
struct Tasks {
    environments: Environments,
    open: Cell<usize>,
    /// Open connections across all threads.
    open_total: Arc<AtomicUsize>,
    /// Notified when the last connection closes.
    empty: Notify,
}

impl Worker {
    /// Serves until shutdown, then drains the connections.
    pub(super) async fn run(mut self) {
        let handlers = (self.factory)();
        let open_total = handlers.connections.clone();
        let drain_timeout = self.limits.drain_timeout;
        let tasks = Rc::new(Tasks {
            environments: Environments::new(handlers, self.limits, &self.http1),
            open: Cell::new(0),
            open_total,
            empty: Notify::new(),
        });
        let stopping = async {
            // An error means the handle was dropped, which also signals shutdown.
            let _ = self.shutdown.wait_for(|stopping| *stopping).await;
        };
        match self.source {
            Source::Handoff(receiver) => tokio::select! {
                () = stopping => {}
                () = receive_handoffs(receiver, &tasks) => {}
            },
            Source::Listeners(listeners) => {
                let accepting = listeners
                    .into_iter()
                    .map(|listener| accept_loop(listener, &self.admission, &self.active, &tasks));
                tokio::select! {
                    () = stopping => {}
                    _ = futures::future::join_all(accepting) => {}
                }
            }
        }
        tasks.environments.begin_drain();
        let drained = async {
            while tasks.open.get() > 0 {
                tasks.empty.notified().await;
            }
        };
        if timeout(drain_timeout + DRAIN_GRACE, drained).await.is_err() {
            tracing::warn!(
                open = tasks.open.get(),
                "drain timed out; closing remaining client connections"
            );
        }
    }
}

async fn receive_handoffs(mut receiver: mpsc::Receiver<Handoff>, tasks: &Rc<Tasks>) {
    while let Some(Handoff { socket, remote, options, guard }) = receiver.recv().await {
        match socket.into_async() {
            Ok(socket) => tasks.serve(socket, remote, &options, guard),
            Err(error) => tracing::warn!(%error, "failed to register client connection"),
        }
    }
}

async fn accept_loop(
    listener: Listener,
    admission: &Arc<Admission>,
    active: &Arc<AtomicUsize>,
    tasks: &Rc<Tasks>,
) {
    let Listener { socket, options } = listener;
    let listener = match socket.into_async() {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "failed to register listener; it will not accept connections");
            return std::future::pending().await;
        }
    };
    loop {
        let (socket, remote, permit) = accept(&listener, admission).await;
        tasks.serve(socket, remote, &options, ConnectionGuard::new(permit, active));
    }
}

/// Decrements the open connection counts when a task returns or panics.
struct TaskGuard(Rc<Tasks>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        let open = self.0.open.get() - 1;
        self.0.open.set(open);
        self.0.open_total.fetch_sub(1, Ordering::Relaxed);
        if open == 0 {
            self.0.empty.notify_one();
        }
    }
}

impl Tasks {
    /// Spawns a task that serves the connection.
    fn serve(
        self: &Rc<Self>,
        socket: Stream,
        remote: Option<SocketAddr>,
        options: &ListenerOptions,
        guard: ConnectionGuard,
    ) {
        let environment = Rc::clone(self.environments.get(options.protocols));
        let info = ConnectionInfo { remote, ..ConnectionInfo::default() };
        let socket: Box<dyn Duplex> = match socket {
            TcpOrUnix::Unix(socket) => Box::new(socket),
            TcpOrUnix::Tcp(socket) => {
                // Socket options are best effort.
                let _ = socket.set_nodelay(true);
                let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
                let _ = SockRef::from(&socket).set_tcp_keepalive(&keepalive);
                if let Some(tls) = options.tls.clone() {
                    return self.spawn(guard, serve_tls(tls, socket, info, environment));
                }
                Box::new(socket)
            }
        };
        self.spawn(guard, connection::serve(socket, info, environment));
    }

    /// Spawns `work` and counts the connection as open until it completes.
    fn spawn(self: &Rc<Self>, guard: ConnectionGuard, work: impl Future<Output = ()> + 'static) {
        self.open.set(self.open.get() + 1);
        self.open_total.fetch_add(1, Ordering::Relaxed);
        let open = TaskGuard(Rc::clone(self));
        tokio::task::spawn_local(work.map(move |()| drop((open, guard))));
    }
}

/// Serves a connection on a listener with required or optional TLS.
async fn serve_tls(
    tls: ListenerTls,
    socket: TcpStream,
    info: ConnectionInfo,
    mut environment: Rc<Environment>,
) {
    // Dropped with the connection. A separate task keeps the check off the request path.
    let mut watcher = JoinSet::new();
    let (stream, info): (Box<dyn Duplex>, _) = if tls.is_optional
        && is_cleartext(&socket, &environment).await
    {
        (Box::new(socket), info)
    } else if let Some((session, info)) = handshake(&tls, socket, info, &environment.drain).await {
        if info.has_certificate {
            // The connection drains with its thread, or alone once its certificate is distrusted.
            let (thread, drain) = (Rc::clone(&environment.drain), Rc::<Drain>::default());
            let own = Environment { drain: Rc::clone(&drain), ..Environment::clone(&environment) };
            environment = Rc::new(own);
            let distrusted = Box::pin(tls.acceptor.distrusted(&session));
            watcher.spawn_local(async move {
                thread.run_until_draining(distrusted).await;
                drain.start();
            });
        }
        (Box::new(session.stream), info)
    } else {
        return;
    };
    connection::serve(stream, info, environment).await;
}

/// Content type of a TLS handshake record, the first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// Returns whether the first byte rules out TLS. A client that sends nothing is left to the
/// handshake timeout.
async fn is_cleartext(socket: &TcpStream, environment: &Environment) -> bool {
    let mut first = [0];
    let peek = timeout(environment.http1.first_byte_timeout, socket.peek(&mut first));
    let peeked = environment.drain.run_until_draining(peek).await;
    matches!(peeked, Some(Ok(Ok(1..)))) && first != [TLS_HANDSHAKE]
}

/// Performs the TLS handshake and returns the session and client identity. Returns `None` if the
/// handshake fails or shutdown starts.
async fn handshake(
    tls: &ListenerTls,
    socket: TcpStream,
    info: ConnectionInfo,
    drain: &Rc<Drain>,
) -> Option<(Handshake, ConnectionInfo)> {
    match drain.run_until_draining(tls.acceptor.accept(socket)).await? {
        Ok(mut session) => {
            let client = session.client.take();
            let has_certificate = client.is_some();
            let certificate = client.filter(|_| tls.common_name_is_user).map(|cert_info| {
                let CertInfo { common_name, mut organizations, .. } = cert_info;
                let role = tls.default_role.filter(|_| {
                    tripod_common::role::ClientRole::from_organizations(&organizations).is_none()
                });
                organizations.extend(role.map(|role| role.organization().to_owned()));
                Rc::new(CertificateIdentity {
                    common_name,
                    organizations,
                    is_proxy: session.is_proxy,
                })
            });
            let info = ConnectionInfo { certificate, has_certificate, is_tls: true, ..info };
            Some((session, info))
        }
        Err(error) => {
            // The TLS acceptor already logs this, rate-limited.
            tracing::debug!(remote = ?info.remote, %error, "rejected a client connection");
            None
        }
    }
}
