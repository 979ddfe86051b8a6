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
pub enum Via<T, F> {
    /// Over TCP.
    Tcp(T),
    /// At a file.
    File(F),
}

/// Where a front end listens: an address with its port, or the path of a socket file.
pub type Address = Via<SocketAddr, PathBuf>;
/// A listener that is bound and not watched yet.
pub(super) type Bound = Via<StdTcpListener, StdUnixListener>;
/// A listener of the runtime that accepts at it.
pub(super) type Incoming = Via<TcpListener, UnixListener>;
/// A connection of the runtime that serves it.
pub(super) type Stream = Via<TcpStream, UnixStream>;
/// A connection on its way to another thread's runtime.
pub(super) type Moving = Via<StdTcpStream, StdUnixStream>;

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

impl Bound {
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(listener) => Self::Tcp(listener.try_clone()?),
            Self::File(listener) => Self::File(listener.try_clone()?),
        })
    }

    /// Has this thread's runtime watch it.
    pub(super) fn watch(self) -> io::Result<Incoming> {
        Ok(match self {
            Self::Tcp(listener) => Via::Tcp(TcpListener::from_std(listener)?),
            Self::File(listener) => Via::File(UnixListener::from_std(listener)?),
        })
    }
}

impl Incoming {
    /// The next connection, and its address over TCP.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                Ok((Via::Tcp(stream), Some(remote)))
            }
            Self::File(listener) => Ok((Via::File(listener.accept().await?.0), None)),
        }
    }
}

impl Stream {
    /// Takes it from this thread's runtime.
    pub(super) fn release(self) -> io::Result<Moving> {
        Ok(match self {
            Self::Tcp(stream) => Via::Tcp(stream.into_std()?),
            Self::File(stream) => Via::File(stream.into_std()?),
        })
    }
}

impl Moving {
    /// Has this thread's runtime take it over.
    pub(super) fn arrive(self) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp(stream) => Via::Tcp(TcpStream::from_std(stream)?),
            Self::File(stream) => Via::File(UnixStream::from_std(stream)?),
        })
    }
}
