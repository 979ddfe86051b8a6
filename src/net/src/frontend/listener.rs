//! Listening sockets.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    path::Path,
};

use socket2::{Domain, Protocol, Socket, Type};

use super::{
    Error, socket,
    unix::{self, UnixSocketGuard, listen_unix},
};

/// Size of the kernel accept backlog.
const BACKLOG: i32 = 1024;

/// The listeners bound to one address.
pub(super) struct BoundListeners {
    /// The bound TCP address, or `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// Cleanup guard for a Unix socket.
    pub guard: Option<UnixSocketGuard>,
    pub listeners: Vec<socket::StdListener>,
}

/// Opens `count` listeners that share `address`, with other processes too if `shared`.
pub(super) fn bind(
    address: &socket::Address,
    count: usize,
    shared: bool,
) -> Result<BoundListeners, Error> {
    let bound = match address {
        socket::Address::Tcp(address) => bind_tcp(*address, count, shared),
        socket::Address::Unix(path) => bind_unix(path, count),
    };
    bound.map_err(|source| {
        let hint = match address {
            socket::Address::Tcp(_) => hint(&source),
            socket::Address::Unix(_) => unix::hint(&source),
        };
        Error::Listen { address: address.clone(), hint, source }
    })
}

fn bind_tcp(address: SocketAddr, count: usize, shared: bool) -> io::Result<BoundListeners> {
    if count > 1 && address.port() != 0 && !shared {
        // `SO_REUSEPORT` also shares with other processes of this user, so two members on one port
        // would each get half of the clients. An exclusive bind detects the conflict.
        drop(listen(address, false)?);
    }
    let shared = shared || count > 1;
    let first = listen(address, shared)?;
    let address = SocketAddr::new(address.ip(), first.local_addr()?.port());
    let mut listeners = vec![socket::StdListener::Tcp(first)];
    for _ in 1..count {
        listeners.push(socket::StdListener::Tcp(listen(address, shared)?));
    }
    Ok(BoundListeners { address: Some(address), guard: None, listeners })
}

fn bind_unix(path: &Path, count: usize) -> io::Result<BoundListeners> {
    let (first, guard) = listen_unix(path)?;
    let mut listeners = vec![socket::StdListener::Unix(first)];
    for _ in 1..count {
        listeners.push(listeners[0].try_clone()?);
    }
    Ok(BoundListeners { address: None, guard: Some(guard), listeners })
}

/// Binds a non-blocking listener. `shared` sets `SO_REUSEPORT`. As in etcd, `0.0.0.0` includes IPv6 if
/// the host has it, so pass the addresses of peers through [`canonical`](crate::canonical).
///
/// # Errors
/// Returns the underlying I/O error.
pub fn listen(address: SocketAddr, shared: bool) -> io::Result<TcpListener> {
    let open = |domain| Socket::new(domain, Type::STREAM, Some(Protocol::TCP));
    let (socket, address) =
        match (address.ip() == Ipv4Addr::UNSPECIFIED).then(|| open(Domain::IPV6)) {
            Some(Ok(socket)) => (socket, SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()))),
            _ => (open(Domain::for_address(address))?, address),
        };
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?; // allow a restart with connections in TIME_WAIT
    if shared {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Returns a suggested fix for a bind error.
fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is using it: stop that process or choose another port with \
             --listen-client-urls"
        }
        io::ErrorKind::AddrNotAvailable => {
            "the address is not assigned to a local interface: check --listen-client-urls"
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 are privileged: choose a higher port with --listen-client-urls"
        }
        _ => "check --listen-client-urls and the open file limit",
    }
}
