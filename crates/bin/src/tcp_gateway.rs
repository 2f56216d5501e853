//! `etcd gateway`: one address that passes each TCP connection on to the next member that takes it.
//!
//! The gateway reads nothing of what passes, so TLS goes from the client to the member. A member that took no
//! connection is tried last for a while, but it is still tried: a cluster that comes back is served at once.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::admission::sockets;
use kvorum::fd_limit;
use kvorum::node::sd_notify::{self, News};
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::etcd_flags::GatewayOptions;

/// How long a member may take to accept a connection, the look-up of its name included.
const PATIENCE: Duration = Duration::from_secs(2);
/// The descriptors that are left to the listener, the runtime and look-ups of names.
const RESERVE: usize = 32;
/// The most clients at a time, whatever the limit on open files: each takes 16 KiB of buffers.
const MOST_CLIENTS: usize = 65_536;
/// The pause after the system has failed to accept a connection.
const PAUSE: Duration = Duration::from_secs(1);
/// The time between two warnings that the gateway is full.
const QUIET: Duration = Duration::from_secs(60);

/// Why the gateway does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Its address is taken, or is not one of this machine.
    #[error("the gateway can't listen at {0}: {1}; choose another --listen-addr")]
    Listen(String, io::Error),
    /// It would pass connections on to itself.
    #[error("the endpoint {0} is the gateway's own address; list only members in --endpoints")]
    Itself(String),
}

/// Serves clients for as long as it is polled.
///
/// # Errors
/// See [`Error`]; nothing ends it once it has started.
pub(crate) async fn run(options: GatewayOptions) -> Result<Infallible, Error> {
    let GatewayOptions { endpoints, listen_addr, retry_delay, .. } = options;
    let failed = |error| Error::Listen(listen_addr.clone(), error);
    let listener = TcpListener::bind(&listen_addr).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    for endpoint in &endpoints {
        // A name that leads nowhere yet may do so later.
        if lookup_host(endpoint).await.is_ok_and(|mut found| found.any(|it| leads_to(it, address))) {
            return Err(Error::Itself(endpoint.clone()));
        }
    }
    let most = (fd_limit::limit().saturating_sub(RESERVE) / 2).clamp(1, MOST_CLIENTS);
    tracing::info!(%address, endpoints = endpoints.join(","), "ready to proxy client requests");
    tokio::spawn(async {
        while sd_notify::is_there() {
            sd_notify::tell(News::Up("passing connections on"));
            sleep(sd_notify::pause()).await;
        }
    });
    Ok(serve(listener, Members::new(endpoints, retry_delay), most).await)
}

/// Whether a call of `endpoint` is certain to arrive at the listener at `own`.
fn leads_to(endpoint: SocketAddr, own: SocketAddr) -> bool {
    endpoint == own
        || (endpoint.port() == own.port() && own.ip().is_unspecified() && endpoint.ip().is_loopback())
}

/// Serves at most `most` clients at a time. Further ones wait in the system's queue.
async fn serve(listener: TcpListener, members: Members, most: usize) -> Infallible {
    let (members, places) = (Arc::new(members), Arc::new(Semaphore::new(most)));
    let mut warned: Option<Instant> = None;
    let mut turn = 0_usize;
    loop {
        if places.available_permits() == 0 && warned.is_none_or(|at| at.elapsed() >= QUIET) {
            tracing::warn!(
                clients = most,
                "the gateway is full and new clients wait; raise its limit on open files"
            );
            warned = Some(Instant::now());
        }
        let place = Arc::clone(&places).acquire_owned().await;
        match listener.accept().await {
            Ok((client, _)) => {
                let members = Arc::clone(&members);
                tokio::spawn(async move {
                    if let Some(member) = members.connect(turn).await {
                        relay(client, member).await;
                    }
                    drop(place);
                });
                turn = turn.wrapping_add(1);
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted; the gateway goes on");
                sleep(PAUSE).await;
            }
        }
    }
}

/// Copies both ways until the member has no more to say. A client that has finished still gets its answer.
async fn relay(mut client: TcpStream, mut member: TcpStream) {
    for stream in [&client, &member] {
        // It only makes small messages slower.
        let _ = stream.set_nodelay(true);
        sockets::keep_alive(stream.as_fd());
    }
    let ((mut from_client, mut to_client), (mut from_member, mut to_member)) =
        (client.split(), member.split());
    let requests = async {
        // However it ends, the member is told, and ends its side.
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
    /// Each address, and when it failed if its last connection did.
    all: Vec<(String, Mutex<Option<Instant>>)>,
    retry_delay: Duration,
}

impl Members {
    fn new(endpoints: Vec<String>, retry_delay: Duration) -> Self {
        Self { all: endpoints.into_iter().map(|address| (address, Mutex::new(None))).collect(), retry_delay }
    }

    /// A connection to the member whose `turn` it is, or else to any other; `None` if none takes one.
    async fn connect(&self, turn: usize) -> Option<TcpStream> {
        let (resting, mut ready): (Vec<_>, Vec<_>) = self
            .all
            .iter()
            .partition(|(_, failed)| failed.lock().is_some_and(|at| at.elapsed() < self.retry_delay));
        let first = turn.checked_rem(ready.len()).unwrap_or(0);
        ready.rotate_left(first);
        for (address, failed) in ready.into_iter().chain(resting) {
            let connected = timeout(PATIENCE, TcpStream::connect(address)).await;
            match connected.unwrap_or_else(|late| Err(late.into())) {
                Ok(stream) => {
                    if failed.lock().take().is_some() {
                        tracing::info!(address, "activated");
                    }
                    return Some(stream);
                }
                Err(error) => {
                    if failed.lock().replace(Instant::now()).is_none() {
                        tracing::warn!(address, %error, "deactivated endpoint; check that this member runs");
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

    const FOR_EVER: Duration = Duration::MAX;

    /// A member that refuses connections until it is started.
    fn member() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    }

    /// Has it answer with its name and all that it was sent, once the client has finished.
    fn start(member: TcpSocket, name: &'static str) {
        let listener = member.listen(16).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut answer = name.as_bytes().to_vec();
                    stream.read_to_end(&mut answer).await?;
                    stream.write_all(&answer).await
                });
            }
        });
    }

    async fn gateway(members: &[&TcpSocket], retry_delay: Duration, most: usize) -> SocketAddr {
        let endpoints = members.iter().map(|it| it.local_addr().unwrap().to_string()).collect();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Members::new(endpoints, retry_delay), most));
        address
    }

    /// The answers to so many clients, one after the other.
    async fn answers(gateway: SocketAddr, clients: usize) -> String {
        let mut answers = String::new();
        for _ in 0..clients {
            let mut client = TcpStream::connect(gateway).await.unwrap();
            client.write_all(b".").await.unwrap();
            // It is reset if no member answers.
            let _ = client.shutdown().await;
            let _ = timeout(Duration::from_secs(60), client.read_to_string(&mut answers)).await.unwrap();
        }
        answers
    }

    #[tokio::test]
    async fn members_take_turns_and_one_that_failed_rests_for_the_delay() {
        for (delay, later) in [(FOR_EVER, "b.c.b.c.b.c."), (Duration::ZERO, "a.b.c.a.b.c.")] {
            let (a, b, c) = (member(), member(), member());
            let gateway = gateway(&[&a, &b, &c], delay, 8).await;
            start(b, "b");
            start(c, "c");
            let first = answers(gateway, 6).await;
            assert!(first.len() == 12 && first.contains('b') && first.contains('c'), "{first}");
            start(a, "a");
            assert_eq!(answers(gateway, 6).await, later);
        }
    }

    #[tokio::test]
    async fn a_cluster_that_comes_back_is_served_at_once() {
        let a = member();
        let gateway = gateway(&[&a], FOR_EVER, 1).await;
        assert_eq!(answers(gateway, 2).await, "");
        start(a, "a");
        assert_eq!(answers(gateway, 2).await, "a.a.");
    }

    #[tokio::test]
    async fn clients_beyond_the_bound_wait_for_a_place() {
        let a = member();
        let gateway = gateway(&[&a], FOR_EVER, 1).await;
        start(a, "a");
        let first = TcpStream::connect(gateway).await.unwrap();
        let mut second = std::pin::pin!(answers(gateway, 1));
        assert!(timeout(Duration::from_millis(200), &mut second).await.is_err());
        drop(first);
        assert_eq!(second.await, "a.");
    }

    #[test]
    fn the_gateway_knows_its_own_address() {
        let leads = |endpoint: &str, own: &str| leads_to(endpoint.parse().unwrap(), own.parse().unwrap());
        assert!(leads("10.0.0.1:1", "10.0.0.1:1") && leads("127.0.0.1:1", "0.0.0.0:1"));
        assert!(!leads("10.0.0.1:1", "0.0.0.0:1") && !leads("127.0.0.1:2", "0.0.0.0:1"));
        assert!(!leads("127.0.0.2:1", "127.0.0.1:1"));
    }
}
