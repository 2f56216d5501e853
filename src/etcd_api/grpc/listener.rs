//! The doors by which clients of etcd come: ports, and sockets of this machine.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;

use kvorum_tls::Stream;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use crate::memory_budget::Holder;

/// A bound listener.
#[derive(Debug)]
pub enum Door {
    /// A port, with TLS or without.
    Port(TcpListener),
    /// A Unix socket. What passes there never leaves the machine, and is plain text.
    Socket(UnixListener),
}

impl From<TcpListener> for Door {
    fn from(listener: TcpListener) -> Self {
        Self::Port(listener)
    }
}

/// A door that is open.
#[derive(Debug)]
pub(in crate::etcd_api) enum OpenDoor {
    Port(tokio::net::TcpListener),
    Socket(tokio::net::UnixListener),
}

/// Somebody who has connected, before the handshake.
pub(in crate::etcd_api) type Arrival = Either<TcpStream, UnixStream>;

/// A connection after its handshake.
pub(in crate::etcd_api) type Socket = Either<Stream<TcpStream>, UnixStream>;

impl Door {
    /// Opens it on the runtime that the caller has entered.
    pub(in crate::etcd_api) fn open(self) -> io::Result<OpenDoor> {
        match self {
            Self::Port(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::TcpListener::from_std(listener).map(OpenDoor::Port)
            }
            Self::Socket(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::UnixListener::from_std(listener).map(OpenDoor::Socket)
            }
        }
    }

    /// The address of a port.
    pub(in crate::etcd_api) fn addr(&self) -> io::Result<Option<SocketAddr>> {
        match self {
            Self::Port(listener) => listener.local_addr().map(Some),
            Self::Socket(_) => Ok(None),
        }
    }
}

impl OpenDoor {
    /// Waits for the next one, and tells its address.
    ///
    /// # Cancel safety
    /// When dropped, nobody was let in.
    pub(in crate::etcd_api) async fn accept(&self) -> io::Result<(Arrival, Holder)> {
        match self {
            Self::Port(listener) => {
                let (stream, addr) = listener.accept().await?;
                Ok((Either::Left(stream), Holder::at(addr.ip())))
            }
            Self::Socket(listener) => Ok((Either::Right(listener.accept().await?.0), Holder::default())),
        }
    }
}
