//! Listeners for etcd clients: TCP ports and Unix sockets.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;

use kvorum_core::memory_budget::FlowKey;
use kvorum_tls::Stream;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

/// A bound listener.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port, with or without TLS.
    Tcp(TcpListener),
    /// A Unix socket, with or without TLS.
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

/// A listener registered with the async runtime.
#[derive(Debug)]
pub(in crate::etcd_api) enum AsyncListener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

/// An accepted connection, before its handshake.
pub(in crate::etcd_api) type Accepted = Either<TcpStream, UnixStream>;

/// A connection after its handshake.
pub(in crate::etcd_api) type Socket = Either<Stream<TcpStream>, Stream<UnixStream>>;

impl Listener {
    /// Registers the listener with the current runtime.
    pub(in crate::etcd_api) fn into_async(self) -> io::Result<AsyncListener> {
        match self {
            Self::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::TcpListener::from_std(listener).map(AsyncListener::Tcp)
            }
            Self::Unix(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::UnixListener::from_std(listener).map(AsyncListener::Unix)
            }
        }
    }

    /// Returns the bound address, or `None` for a Unix socket.
    pub(in crate::etcd_api) fn addr(&self) -> io::Result<Option<SocketAddr>> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(Some),
            Self::Unix(_) => Ok(None),
        }
    }
}

impl AsyncListener {
    /// Accepts the next connection, and returns it with the flow key of its source address.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped, no connection was accepted.
    pub(in crate::etcd_api) async fn accept(&self) -> io::Result<(Accepted, FlowKey)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, addr) = listener.accept().await?;
                Ok((Either::Left(stream), FlowKey::from_addr(addr.ip())))
            }
            Self::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), FlowKey::default())),
        }
    }
}
