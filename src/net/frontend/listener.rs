//! Listening sockets.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    path::Path,
};

use socket2::{Domain, Protocol, Socket, Type};

use super::{
    Error, socket,
    unix::{self, UnixSocketGuard, listen_unix},
};

/// Connections the kernel keeps for us to accept.
const BACKLOG: i32 = 1024;

/// Listeners of one address.
pub(super) struct BoundListeners {
    /// The address; none of a socket file, which has no port to be chosen.
    pub address: Option<SocketAddr>,
    /// The socket file.
    pub file: Option<UnixSocketGuard>,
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
        // Shared ports are shared with other processes of this user too: two members on one
        // port would each get half of the clients. A socket that does not share finds out.
        drop(listen(address, false)?);
    }
    let shared = shared || count > 1;
    let first = listen(address, shared)?;
    let address = first.local_addr()?;
    let mut listeners = vec![socket::StdListener::Tcp(first)];
    for _ in 1..count {
        listeners.push(socket::StdListener::Tcp(listen(address, shared)?));
    }
    Ok(BoundListeners { address: Some(address), file: None, listeners })
}

fn bind_unix(path: &Path, count: usize) -> io::Result<BoundListeners> {
    let (first, file) = listen_unix(path)?;
    let mut listeners = vec![socket::StdListener::Unix(first)];
    for _ in 1..count {
        listeners.push(listeners[0].try_clone()?);
    }
    Ok(BoundListeners { address: None, file: Some(file), listeners })
}

/// Opens one listener that does not block; `shared` sets `SO_REUSEPORT`.
///
/// # Errors
/// The system's reason.
pub(crate) fn listen(address: SocketAddr, shared: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?; // restart at once, without waiting for old connections
    if shared {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// What to do about a failure.
fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process has it: stop that, or choose another port with --listen-client-urls"
        }
        io::ErrorKind::AddrNotAvailable => {
            "no interface of this machine has it: correct --listen-client-urls"
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 need a privilege: choose a higher one with --listen-client-urls"
        }
        _ => "check --listen-client-urls and the limit of open files",
    }
}
