//! The two ways by which clients come: over TCP, and on this machine by a socket file.

use std::{
    fmt, io,
    net::{SocketAddr, TcpListener as StdTcpListener, TcpStream as StdTcpStream},
    os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream},
    path::PathBuf,
};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Something of TCP, or its counterpart of a socket file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TcpOrUnix<T, F> {
    /// Over TCP.
    Tcp(T),
    /// At a file.
    Unix(F),
}

/// Where a front end listens: an address with its port, or the path of a socket file.
pub type Address = TcpOrUnix<SocketAddr, PathBuf>;
/// A listener that is bound and not watched yet.
pub(super) type StdListener = TcpOrUnix<StdTcpListener, StdUnixListener>;
/// A listener of the runtime that accepts at it.
pub(super) type AsyncListener = TcpOrUnix<TcpListener, UnixListener>;
/// A connection of the runtime that serves it.
pub(super) type Stream = TcpOrUnix<TcpStream, UnixStream>;
/// A connection on its way to another thread's runtime.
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

    /// Has this thread's runtime watch it.
    pub(super) fn into_async(self) -> io::Result<AsyncListener> {
        Ok(match self {
            Self::Tcp(listener) => TcpOrUnix::Tcp(TcpListener::from_std(listener)?),
            Self::Unix(listener) => TcpOrUnix::Unix(UnixListener::from_std(listener)?),
        })
    }
}

impl AsyncListener {
    /// The next connection, and its address over TCP.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                Ok((TcpOrUnix::Tcp(stream), Some(remote)))
            }
            Self::Unix(listener) => Ok((TcpOrUnix::Unix(listener.accept().await?.0), None)),
        }
    }
}

impl Stream {
    /// Takes it from this thread's runtime.
    pub(super) fn into_std(self) -> io::Result<StdStream> {
        Ok(match self {
            Self::Tcp(stream) => TcpOrUnix::Tcp(stream.into_std()?),
            Self::Unix(stream) => TcpOrUnix::Unix(stream.into_std()?),
        })
    }
}

impl StdStream {
    /// Has this thread's runtime take it over.
    pub(super) fn into_async(self) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp(stream) => TcpOrUnix::Tcp(TcpStream::from_std(stream)?),
            Self::Unix(stream) => TcpOrUnix::Unix(UnixStream::from_std(stream)?),
        })
    }
}
