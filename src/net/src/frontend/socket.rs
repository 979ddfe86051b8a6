//! Common types for TCP and Unix sockets.

use std::{
    fmt, io,
    net::{SocketAddr, TcpListener as StdTcpListener, TcpStream as StdTcpStream},
    os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream},
    path::PathBuf,
};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// A TCP value or its Unix socket counterpart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TcpOrUnix<T, F> {
    /// TCP.
    Tcp(T),
    /// Unix domain socket.
    Unix(F),
}

/// A listen address: a TCP socket address or a Unix socket path.
pub type Address = TcpOrUnix<SocketAddr, PathBuf>;
/// A bound listener that is not yet registered with a runtime.
pub(super) type StdListener = TcpOrUnix<StdTcpListener, StdUnixListener>;
/// A listener registered with a runtime.
pub(super) type AsyncListener = TcpOrUnix<TcpListener, UnixListener>;
/// A connection registered with a runtime.
pub(super) type Stream = TcpOrUnix<TcpStream, UnixStream>;
/// A deregistered connection that can move to another runtime.
pub(super) type StdStream = TcpOrUnix<StdTcpStream, StdUnixStream>;

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

impl StdListener {
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(listener) => Self::Tcp(listener.try_clone()?),
            Self::Unix(listener) => Self::Unix(listener.try_clone()?),
        })
    }

    /// Registers the listener with the current runtime.
    pub(super) fn into_async(self) -> io::Result<AsyncListener> {
        Ok(match self {
            Self::Tcp(listener) => TcpOrUnix::Tcp(TcpListener::from_std(listener)?),
            Self::Unix(listener) => TcpOrUnix::Unix(UnixListener::from_std(listener)?),
        })
    }
}

impl AsyncListener {
    /// Accepts a connection. The remote address is `None` for Unix sockets.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                Ok((TcpOrUnix::Tcp(stream), Some(crate::canonical(remote))))
            }
            Self::Unix(listener) => Ok((TcpOrUnix::Unix(listener.accept().await?.0), None)),
        }
    }
}

impl Stream {
    /// Deregisters the connection from its runtime.
    pub(super) fn into_std(self) -> io::Result<StdStream> {
        Ok(match self {
            Self::Tcp(stream) => TcpOrUnix::Tcp(stream.into_std()?),
            Self::Unix(stream) => TcpOrUnix::Unix(stream.into_std()?),
        })
    }
}

impl StdStream {
    /// Registers the connection with the current runtime.
    pub(super) fn into_async(self) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp(stream) => TcpOrUnix::Tcp(TcpStream::from_std(stream)?),
            Self::Unix(stream) => TcpOrUnix::Unix(UnixStream::from_std(stream)?),
        })
    }
}
