//! `etcd gateway`: a TCP proxy that forwards each connection to the next available member.
//!
//! The gateway does not inspect the traffic, so TLS is end to end between client and member. A member that
//! failed to accept a connection is tried last for a while, but is still tried, so a cluster that comes back
//! is served immediately.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::admission::sockets;
use kvorum::network::{BindOptions, bind_with};
use kvorum::node::sd_notify::{self, Notification};
use kvorum_core::fd_limit;
use kvorum_core::throttle::Throttle;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::etcd_flags::GatewayOptions;

/// Timeout for connecting to a member, including DNS resolution.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// File descriptors reserved for the listener, the runtime and DNS lookups.
const RESERVED_FDS: usize = 32;
/// Maximum concurrent clients, regardless of the file descriptor limit. Each takes 16 KiB of buffers.
const MAX_CLIENTS: usize = 65_536;
/// Backoff after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);
/// Minimum interval between warnings that the gateway is full.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Why the gateway failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The listen address is in use, or is not local to this machine.
    #[error("the gateway cannot listen on {0}: {1}; choose another --listen-addr")]
    Listen(String, io::Error),
    /// It would forward connections to itself.
    #[error("the endpoint {0} is the gateway's own address; list only members in --endpoints")]
    SelfEndpoint(String),
}

/// Serves clients until the future is dropped.
///
/// # Errors
/// See [`Error`]. It never fails once it has started.
pub(crate) async fn run(options: GatewayOptions) -> Result<!, Error> {
    let GatewayOptions { endpoints, listen_addr, retry_delay, .. } = options;
    let failed = |error| Error::Listen(listen_addr.clone(), error);
    let listener = bind(&listen_addr).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    for endpoint in &endpoints {
        // Ignore lookup errors: a name may only resolve later.
        if lookup_host(endpoint).await.is_ok_and(|mut found| found.any(|it| is_own_address(it, address))) {
            return Err(Error::SelfEndpoint(endpoint.clone()));
        }
    }
    let max_clients = (fd_limit::limit().saturating_sub(RESERVED_FDS) / 2).clamp(1, MAX_CLIENTS);
    tracing::info!(%address, endpoints = endpoints.join(","), "ready to proxy client requests");
    tokio::spawn(async {
        while sd_notify::is_enabled() {
            sd_notify::notify(Notification::Ready("proxying connections"));
            sleep(sd_notify::ping_interval()).await;
        }
    });
    serve(listener, Members::new(endpoints, retry_delay), max_clients).await
}

/// Listens on the first address that `addr` resolves to. A wildcard covers both IP families, as in etcd.
async fn bind(addr: &str) -> io::Result<TcpListener> {
    let first = lookup_host(addr).await?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
    TcpListener::from_std(bind_with(first, BindOptions { dual_stack: true, ..BindOptions::default() })?)
}

/// Returns whether a connection to `endpoint` is certain to reach the listener at `own`.
fn is_own_address(endpoint: SocketAddr, own: SocketAddr) -> bool {
    endpoint == own
        || (endpoint.port() == own.port() && own.ip().is_unspecified() && endpoint.ip().is_loopback())
}

/// Serves up to `max_clients` clients at a time. Further ones wait in the kernel's listen backlog.
async fn serve(listener: TcpListener, members: Members, max_clients: usize) -> ! {
    let members = Arc::new(members);
    let permits = Arc::new(Semaphore::new(max_clients));
    let mut warnings = Throttle::new(1, WARN_INTERVAL);
    let mut counter = 0_usize;

    loop {
        if permits.available_permits() == 0 && warnings.try_acquire(Instant::now()).is_some() {
            tracing::warn!(
                code = "too_many_connections",
                clients = max_clients,
                "gateway connection limit reached, so new clients wait; raise the file descriptor limit"
            );
        }

        // Take the permit before accepting, so that a client beyond the limit uses no file descriptor.
        let permit = Arc::clone(&permits).acquire_owned().await;
        match listener.accept().await {
            Ok((client, _)) => {
                let members = Arc::clone(&members);
                tokio::spawn(async move {
                    if let Some(member) = members.connect(counter).await {
                        relay(client, member).await;
                    }
                    drop(permit);
                });
                counter = counter.wrapping_add(1);
            }
            Err(error) => {
                tracing::warn!(code = "accept_failed", %error, "failed to accept a connection; continuing");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Copies in both directions until the member closes. A client that has half-closed still receives its
/// response.
async fn relay(mut client: TcpStream, mut member: TcpStream) {
    for stream in [&client, &member] {
        // A failure only slows down small messages.
        let _ = stream.set_nodelay(true);
        sockets::keep_alive(stream.as_fd());
    }
    let ((mut from_client, mut to_client), (mut from_member, mut to_member)) =
        (client.split(), member.split());
    let requests = async {
        // However the copy ends, shut down the member's side so that it closes too.
        let _ = copy(&mut from_client, &mut to_member).await;
        let _ = to_member.shutdown().await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = requests => {}
        _ = copy(&mut from_member, &mut to_client) => {}
    }
}

struct Members {
    /// Each address, with the time of failure if its last connection attempt failed.
    all: Vec<(String, Mutex<Option<Instant>>)>,
    retry_delay: Duration,
}

impl Members {
    fn new(endpoints: Vec<String>, retry_delay: Duration) -> Self {
        Self { all: endpoints.into_iter().map(|address| (address, Mutex::new(None))).collect(), retry_delay }
    }

    /// Connects to the member selected round-robin by `counter`, falling back to the others. Returns `None`
    /// if none accepts.
    async fn connect(&self, counter: usize) -> Option<TcpStream> {
        // Members that failed recently are tried last.
        let (deactivated, mut ready): (Vec<_>, Vec<_>) = self
            .all
            .iter()
            .partition(|(_, failed)| failed.lock().is_some_and(|at| at.elapsed() < self.retry_delay));
        let first = counter.checked_rem(ready.len()).unwrap_or(0);
        ready.rotate_left(first);

        // Log only when a member changes between reachable and unreachable.
        for (address, failed) in ready.into_iter().chain(deactivated) {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => {
                    if failed.lock().take().is_some() {
                        tracing::info!(address, "activated");
                    }
                    return Some(stream);
                }
                Err(error) => {
                    if failed.lock().replace(Instant::now()).is_none() {
                        tracing::warn!(
                            code = "gateway_endpoint_unreachable",
                            address,
                            %error,
                            "deactivated endpoint; check that this member is running"
                        );
                    }
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpSocket;

    use super::*;

    const FOREVER: Duration = Duration::MAX;

    /// Returns a member that rejects connections until it is started.
    fn member() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    }

    /// Starts a member that responds with its name and everything it received, once the client half-closes.
    fn start(member: TcpSocket, name: &'static str) {
        let listener = member.listen(16).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut response = name.as_bytes().to_vec();
                    stream.read_to_end(&mut response).await?;
                    stream.write_all(&response).await
                });
            }
        });
    }

    async fn gateway(members: &[&TcpSocket], retry_delay: Duration, max_clients: usize) -> SocketAddr {
        let endpoints = members.iter().map(|it| it.local_addr().unwrap().to_string()).collect();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Members::new(endpoints, retry_delay), max_clients));
        address
    }

    /// Returns the concatenated responses to `clients` sequential clients.
    async fn responses(gateway: SocketAddr, clients: usize) -> String {
        let mut responses = String::new();
        for _ in 0..clients {
            let mut client = TcpStream::connect(gateway).await.unwrap();
            client.write_all(b".").await.unwrap();
            // The connection is reset if no member is available.
            let _ = client.shutdown().await;
            let _ = timeout(Duration::from_secs(60), client.read_to_string(&mut responses)).await.unwrap();
        }
        responses
    }

    #[tokio::test]
    async fn round_robin_skips_failed_member_during_retry_delay() {
        for (delay, later) in [(FOREVER, "b.c.b.c.b.c."), (Duration::ZERO, "a.b.c.a.b.c.")] {
            let (a, b, c) = (member(), member(), member());
            let gateway = gateway(&[&a, &b, &c], delay, 8).await;
            start(b, "b");
            start(c, "c");
            let first = responses(gateway, 6).await;
            assert!(first.len() == 12 && first.contains('b') && first.contains('c'), "{first}");
            start(a, "a");
            assert_eq!(responses(gateway, 6).await, later);
        }
    }

    #[tokio::test]
    async fn recovered_cluster_is_served_immediately() {
        let a = member();
        let gateway = gateway(&[&a], FOREVER, 1).await;
        assert_eq!(responses(gateway, 2).await, "");
        start(a, "a");
        assert_eq!(responses(gateway, 2).await, "a.a.");
    }

    #[tokio::test]
    async fn clients_above_limit_wait_for_permit() {
        let a = member();
        let gateway = gateway(&[&a], FOREVER, 1).await;
        start(a, "a");
        let first = TcpStream::connect(gateway).await.unwrap();
        let mut second = std::pin::pin!(responses(gateway, 1));
        assert!(timeout(Duration::from_millis(200), &mut second).await.is_err());
        drop(first);
        assert_eq!(second.await, "a.");
    }

    #[test]
    fn gateway_detects_own_address() {
        let is_own =
            |endpoint: &str, own: &str| is_own_address(endpoint.parse().unwrap(), own.parse().unwrap());
        assert!(is_own("10.0.0.1:1", "10.0.0.1:1") && is_own("127.0.0.1:1", "0.0.0.0:1"));
        assert!(!is_own("10.0.0.1:1", "0.0.0.0:1") && !is_own("127.0.0.1:2", "0.0.0.0:1"));
        assert!(!is_own("127.0.0.2:1", "127.0.0.1:1"));
    }
}
