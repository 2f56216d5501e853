//! The set-up of each connection that a front accepts.
//!
//! A client that vanishes without a word, because its host lost power or its network went
//! away, leaves a connection on which nothing will ever arrive. The system finds out: it asks
//! a silent other side for a sign of life, and does not wait for receipts for ever.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use kvorum_tls::{Accepted, Acceptor};
use rustix::net::sockopt;
use tokio::net::TcpStream;

use super::client_info::Client;
use super::connections::Port;

/// How long a connection may be silent before its other side is asked for a sign of life.
const SILENCE: Duration = Duration::from_secs(30);
/// The time between two such questions.
const INTERVAL: Duration = Duration::from_secs(10);
/// How many of them may stay unanswered.
const QUESTIONS: u32 = 3;
/// How long a receipt for what was sent may take. It also replaces the number of questions: a
/// shorter time would end a connection whose first question alone got lost.
#[cfg(target_os = "linux")]
const RECEIPT_MS: u32 = (SILENCE.as_secs() as u32 + QUESTIONS * INTERVAL.as_secs() as u32) * 1_000;

/// The port at which `acceptor` meets newcomers, who `may_wait` there or not.
pub(crate) fn port(acceptor: &Acceptor, may_wait: bool) -> Port {
    Port { serves_clients: acceptor.serves_clients(), serves_anybody: acceptor.serves_anybody(), may_wait }
}

/// Sets an accepted connection up and shakes hands, if TLS is spoken; `None` if nothing comes of that.
pub(crate) async fn meet(stream: TcpStream, acceptor: &Acceptor) -> Option<(Accepted, Client)> {
    // It only makes small messages slower.
    let _ = stream.set_nodelay(true);
    keep_alive(stream.as_fd());
    // One that was reset has no address any more, and what it has sent must not pass for a local call.
    let addr = Some(stream.peer_addr().ok()?);
    let accepted = acceptor.accept(stream).await?;
    let (names, speaks_tls) = (Arc::clone(&accepted.names), accepted.stream.is_encrypted());
    Some((accepted, Client { addr, names, speaks_tls, reads_only: false }))
}

/// Has the system watch over the connection of `socket`.
pub fn keep_alive(socket: BorrowedFd<'_>) {
    // Without any of them the connection works all the same.
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepidle(socket, SILENCE);
    let _ = sockopt::set_tcp_keepintvl(socket, INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(socket, QUESTIONS);
    #[cfg(target_os = "linux")]
    let _ = sockopt::set_tcp_user_timeout(socket, RECEIPT_MS);
}

/// Whether the system watches over the connection that a server has accepted from a client,
/// both of which have addresses of IPv4.
#[cfg(all(test, target_os = "linux"))]
pub(crate) fn is_kept_alive(server: std::net::SocketAddr, client: std::net::SocketAddr) -> bool {
    let connections = std::fs::read_to_string("/proc/net/tcp").expect("the system lists connections");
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
    use std::os::fd::AsFd as _;

    use super::*;

    #[tokio::test]
    async fn a_connection_is_met_only_while_it_has_an_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for is_reset in [false, true] {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (accepted, addr) = listener.accept().await.unwrap();
            if is_reset {
                sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
                drop(client);
                accepted.readable().await.unwrap();
            }
            let met = meet(accepted, &Acceptor::default()).await;
            assert_eq!(met.map(|(_, client)| client.addr), (!is_reset).then_some(Some(addr)));
        }
    }

    #[test]
    fn a_silent_connection_is_asked_three_times() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(!sockopt::socket_keepalive(&accepted).unwrap());
        keep_alive(accepted.as_fd());
        assert!(sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&accepted).unwrap(), SILENCE);
        assert_eq!(sockopt::tcp_keepintvl(&accepted).unwrap(), INTERVAL);
        assert_eq!(sockopt::tcp_keepcnt(&accepted).unwrap(), QUESTIONS);
        #[cfg(target_os = "linux")]
        assert_eq!(sockopt::tcp_user_timeout(&accepted).unwrap(), 60_000);
    }
}
