//! Socket setup for accepted connections: TCP options and the TLS handshake.
//!
//! A client that loses power or network leaves a half-open connection on which nothing will ever arrive. The
//! kernel detects this through TCP keepalive probes and a timeout on unacknowledged data.

use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use kvorum_tls::{Accepted, Acceptor};
use rustix::net::sockopt;
use tokio::net::{TcpStream, UnixStream};

use super::client_info::Client;
use super::connections::Port;

/// Idle time before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unacknowledged probes after which the connection is dropped.
const KEEPALIVE_PROBES: u32 = 3;
/// `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged. It overrides the probe count, so a
/// shorter value would drop a connection after a single lost probe.
#[cfg(target_os = "linux")]
const USER_TIMEOUT_MS: u32 =
    (KEEPALIVE_IDLE.as_secs() as u32 + KEEPALIVE_PROBES * KEEPALIVE_INTERVAL.as_secs() as u32) * 1_000;

/// Describes the port served by `acceptor`. `may_wait` says whether new connections may wait for a
/// descriptor.
pub(crate) fn port(acceptor: &Acceptor, may_wait: bool) -> Port {
    Port {
        serves_clients: acceptor.serves_clients(),
        allows_anonymous: acceptor.serves_anonymous_clients(),
        may_wait,
    }
}

/// Configures an accepted connection and performs the TLS handshake, if any. Returns `None` on failure.
pub(crate) async fn handshake(stream: TcpStream, acceptor: &Acceptor) -> Option<(Accepted, Client)> {
    // Nagle's algorithm only delays small messages.
    let _ = stream.set_nodelay(true);
    keep_alive(stream.as_fd());
    // A reset connection has no peer address, and what it has sent must not be mistaken for a local request.
    let addr = stream.peer_addr().ok()?;
    let accepted = acceptor.accept(stream).await?;
    let client = client_of(&accepted, Some(addr));
    Some((accepted, client))
}

/// Like [`handshake`], for a Unix socket.
pub(crate) async fn unix_handshake(
    stream: UnixStream,
    acceptor: &Acceptor,
) -> Option<(Accepted<UnixStream>, Client)> {
    let accepted = acceptor.accept(stream).await?;
    let client = client_of(&accepted, None);
    Some((accepted, client))
}

fn client_of<S>(accepted: &Accepted<S>, addr: Option<SocketAddr>) -> Client {
    Client {
        addr,
        names: Arc::clone(&accepted.names),
        has_certificate: accepted.is_authenticated,
        uses_tls: accepted.stream.is_encrypted(),
        is_read_only: false,
        is_foreign_page: false,
    }
}

/// Enables TCP keepalive on `socket`.
pub fn keep_alive(socket: BorrowedFd<'_>) {
    // Best effort: the connection works without these options.
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE);
    let _ = sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES);
    #[cfg(target_os = "linux")]
    let _ = sockopt::set_tcp_user_timeout(socket, USER_TIMEOUT_MS);
}

/// Returns whether the server side of an IPv4 connection has a keepalive timer running.
#[cfg(all(test, target_os = "linux"))]
pub(crate) fn is_kept_alive(server: SocketAddr, client: SocketAddr) -> bool {
    let connections = std::fs::read_to_string("/proc/net/tcp").expect("/proc/net/tcp is readable");
    let [server, client] = [server, client].map(|addr| format!(":{:04X}", addr.port()));
    connections.lines().any(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, remote, _, _, timer, ..] = fields.as_slice() else { return false };
        local.ends_with(&server) && remote.ends_with(&client) && timer.starts_with("02:")
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn handshake_fails_on_reset_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for is_reset in [false, true] {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (accepted, addr) = listener.accept().await.unwrap();
            if is_reset {
                sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
                drop(client);
                accepted.readable().await.unwrap();
            }
            let result = handshake(accepted, &Acceptor::default()).await;
            assert_eq!(result.map(|(_, client)| client.addr), (!is_reset).then_some(Some(addr)));
        }
    }

    #[test]
    fn keep_alive_sets_socket_options() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(!sockopt::socket_keepalive(&accepted).unwrap());
        keep_alive(accepted.as_fd());
        assert!(sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&accepted).unwrap(), KEEPALIVE_IDLE);
        assert_eq!(sockopt::tcp_keepintvl(&accepted).unwrap(), KEEPALIVE_INTERVAL);
        assert_eq!(sockopt::tcp_keepcnt(&accepted).unwrap(), KEEPALIVE_PROBES);
        #[cfg(target_os = "linux")]
        assert_eq!(sockopt::tcp_user_timeout(&accepted).unwrap(), 60_000);
    }
}
