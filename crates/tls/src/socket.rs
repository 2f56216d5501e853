//! The kinds of socket on which a listener performs handshakes.

use std::io;
use std::net::IpAddr;

use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{TcpStream, UnixStream};

/// An accepted TCP connection or Unix socket.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + Sync {
    /// Returns the address of the remote end, or `None` if it has none or has reset the connection.
    fn remote_ip(&self) -> Option<IpAddr>;

    /// Waits for data, and copies it to `buffer` without consuming it. Returns its length, or zero at the end of the stream.
    fn peek(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<usize>> + Send;
}

impl Socket for TcpStream {
    fn remote_ip(&self) -> Option<IpAddr> {
        self.peer_addr().ok().map(|remote| remote.ip().to_canonical())
    }

    async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Self::peek(self, buffer).await
    }
}

impl Socket for UnixStream {
    fn remote_ip(&self) -> Option<IpAddr> {
        None
    }

    async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.async_io(Interest::READABLE, || Ok(recv(self, &mut *buffer, RecvFlags::PEEK)?.0)).await
    }
}
