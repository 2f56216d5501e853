//! Tests of which connection or request is evicted when a limit is reached.

use std::pin::pin;

use futures_util::FutureExt as _;
use kvorum_core::auth::Principal;

use super::authentication::{LoginGuard, REQUEST_OVERHEAD_BYTES};
use super::buffered::UNCOUNTED_BYTES;
use super::client_slots::MIN_IDLE_TIME;
use super::descriptors::SHORTAGE_WAIT_TIMEOUT;
use super::*;
use crate::admission::client_info::Client;
use crate::admission::request_tracker::TrackedRequest;

const CLIENTS: Port = Port { serves_clients: true, allows_anonymous: true, may_wait: true };

/// Accepts only the credential "right".
struct FakeAuthenticator;

impl Authenticator for FakeAuthenticator {
    fn auth_enabled(&self) -> bool {
        true
    }

    fn authenticate_cached(self: Arc<Self>, authorization: Option<&str>, _: &Client) -> Option<Principal> {
        (authorization == Some("right")).then_some(Principal::Operator)
    }

    fn authenticate(
        self: Arc<Self>,
        _: Option<&str>,
        _: Client,
        _: Arc<PreAuthPermit>,
        _: Option<Arc<TrackedRequest>>,
    ) -> AuthFuture {
        Box::pin(std::future::pending())
    }
}

fn limiter(clients: usize, spare: usize) -> Arc<Connections> {
    Connections::new(FdBudget { state: 0, log: 0, clients, spare })
}

fn admit(connections: &Arc<Connections>) -> ConnectionPermit {
    connections.admit(FlowKey::default(), CLIENTS).now_or_never().unwrap().unwrap()
}

/// Returns a limiter that requires authentication for as long as the returned authenticator lives.
fn secured_limiter(clients: usize, spare: usize) -> (Arc<Connections>, Arc<FakeAuthenticator>) {
    let (connections, authenticator) = (limiter(clients, spare), Arc::new(FakeAuthenticator));
    connections.set_authenticator(&authenticator, OverloadReporter::new(1));
    (connections, authenticator)
}

fn request(connection: &Arc<ConnectionState>, credential: &str, is_exclusive: bool) -> Option<AuthState> {
    connection.receive(&Client::default(), |_| Some(credential.as_bytes()), [].into_iter(), is_exclusive)
}

fn is_closed(connection: &ConnectionState) -> bool {
    connection.until_closed(async {}).now_or_never().unwrap().is_none()
}

#[tokio::test]
async fn eviction_spares_authenticated_connections_and_waits_for_close() {
    let (connections, _authenticator) = secured_limiter(2, 4);
    let all @ [peer, certified, user, logging_in, ..] = &[(); 4].map(|()| admit(&connections));
    let [oldest, other] = [(); 2].map(|()| admit(&connections));
    assert!(peer.finish_handshake(true, false).await && certified.finish_handshake(true, true).await);
    assert!(oldest.finish_handshake(false, true).await);
    let _active = [certified, user].map(|connection| request(connection, "right", true).unwrap());
    assert!(request(&other, "right", true).is_none(), "no client slot is left");
    let login = request(logging_in, "", true).unwrap();
    let check = std::future::pending::<Result<(), ()>>();
    let mut check = Box::pin(PreAuthPermit::log_in(login.permit().map(Arc::as_ref), check));
    assert!((&mut check).now_or_never().is_none());

    tokio::time::sleep(MIN_IDLE_TIME).await;
    let mut next_connection = Box::pin(connections.admit(FlowKey::default(), CLIENTS));
    assert!((&mut next_connection).now_or_never().is_none() && is_closed(&oldest));
    drop(oldest);
    assert!(
        next_connection.await.is_some()
            && !is_closed(&other)
            && !all.iter().any(|connection| is_closed(connection))
    );
}

#[tokio::test]
async fn unsecured_port_evicts_longest_idle_connection() {
    let connections = limiter(3, 1);
    let [active, idle, later, new] = [(); 4].map(|()| admit(&connections));
    let _request = request(&active, "", true).unwrap();
    for connection in [&idle, &later, &new] {
        assert!(connection.finish_handshake(false, true).await);
    }
    assert_eq!([&active, &idle, &later].map(|connection| is_closed(connection)), [false, true, false]);
}

#[test]
fn greedy_caller_gives_up_its_newest_busy_connections_only_to_others() {
    let connections = limiter(6, 6);
    let connect = |host| {
        let address = FlowKey::from_addr([10, 0, 0, host].into());
        let connection = connections.admit(address, CLIENTS).now_or_never()??;
        Some((request(&connection, "", true)?, connection))
    };
    let [greedy, modest] = [1, 2].map(|host| std::iter::from_fn(|| connect(host)).collect::<Vec<_>>());
    let closed: Vec<_> = greedy.iter().map(|(_, connection)| is_closed(connection)).collect();
    assert_eq!((closed, modest.len()), (vec![false, false, false, false, true, true], 2));
}

#[test]
fn connection_that_multiplexes_users_outlives_each() {
    let (connections, [deleted, other]) = (limiter(2, 0), ["deleted", "other"].map(FlowKey::user));
    for is_exclusive in [false, true] {
        let connection = admit(&connections);
        let _request = connection.busy();
        for user in [other, deleted, deleted] {
            connection.charge_to(user, is_exclusive);
        }
        connections.close_busy_of(deleted);
        assert_eq!(is_closed(&connection), is_exclusive);
    }
}

#[test]
fn preauth_connections_are_limited_despite_free_descriptors() {
    let (connections, _authenticator) = secured_limiter(2 * MAX_PREAUTH_CONNECTIONS, 0);
    let all: Vec<_> = (0..MAX_PREAUTH_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
    assert_eq!(all.iter().position(|connection| !is_closed(connection)), Some(2));
}

#[test]
fn preauth_requests_are_limited_on_authenticated_connections() {
    let (connections, _authenticator) = secured_limiter(2, 0);
    let [single, shared] = [(); 2].map(|()| admit(&connections));
    let _known = [&single, &shared].map(|connection| request(connection, "right", false));
    let _alone = request(&single, "wrong", true);
    let requests: Vec<_> = (0..MAX_PREAUTH_REQUEST_BYTES / REQUEST_OVERHEAD_BYTES)
        .map(|_| request(&shared, "wrong", false))
        .collect();
    let permits: Vec<_> = requests.iter().flatten().filter_map(AuthState::permit).collect();
    permits[1].mark_authenticated();
    permits[9].grow(2 * REQUEST_OVERHEAD_BYTES);
    let evicted = permits[..4].iter().map(|permit| permit.evicted().now_or_never().is_some());
    assert_eq!(evicted.collect::<Vec<_>>(), [true, false, true, false]);
    assert!(!is_closed(&single) && !is_closed(&shared));
}

#[tokio::test]
async fn reused_connection_is_not_evicted() {
    let connections = limiter(3, 2);
    let [first, last_used, third, new, newer] = [(); 5].map(|()| admit(&connections));
    for connection in [&first, &last_used, &third] {
        drop(request(connection, "", true));
    }
    tokio::time::sleep(MIN_IDLE_TIME).await;
    assert!(new.finish_handshake(false, true).await);
    drop(request(&last_used, "", true));
    assert!(newer.finish_handshake(false, true).await);
    assert_eq!([&first, &last_used, &third].map(|connection| is_closed(connection)), [true, false, true]);
}

#[tokio::test]
async fn client_port_flood_does_not_evict_peer_handshake() {
    let peer_port = Port { serves_clients: false, allows_anonymous: false, may_wait: false };
    // First the pool runs out of slots, then the process runs out of descriptors.
    for (clients, flood) in [(2 * MAX_PREAUTH_CONNECTIONS, MAX_PREAUTH_CONNECTIONS), (0, 3)] {
        let (connections, _authenticator) = secured_limiter(clients, 4);
        let peer = connections.admit(FlowKey::default(), peer_port).await.unwrap();
        let flood: Vec<_> = (0..flood).map(|_| admit(&connections)).collect();
        tokio::time::sleep(MIN_IDLE_TIME).await;
        drop(connections.admit(FlowKey::default(), CLIENTS).now_or_never());
        assert!(is_closed(&flood[0]) && !is_closed(&peer));
    }
}

#[test]
fn unsecured_port_keeps_silent_connections_out_of_preauth_pool() {
    let connections = limiter(2 * MAX_PREAUTH_CONNECTIONS, 0);
    let all: Vec<_> = (0..MAX_PREAUTH_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
    assert!(!all.iter().any(|connection| is_closed(connection)));
}

#[tokio::test]
async fn unsecured_port_evicts_idle_client_before_new_connection() {
    let connections = limiter(1, 1);
    let [idle, new_connection] = [(); 2].map(|()| admit(&connections));
    tokio::time::sleep(MIN_IDLE_TIME).await;
    assert!(connections.admit(FlowKey::default(), CLIENTS).now_or_never().is_none());
    assert!(is_closed(&idle) && !is_closed(&new_connection));
}

#[tokio::test]
async fn login_in_progress_is_awaited_early_in_shortage() {
    let (connections, _authenticator) = secured_limiter(0, 1);
    let logging_in = admit(&connections);
    let login = request(&logging_in, "", true).unwrap();
    let _guard = LoginGuard::begin(login.permit().unwrap());
    let mut next_connection = pin!(connections.admit(FlowKey::default(), CLIENTS));
    assert!(next_connection.as_mut().now_or_never().is_none() && !is_closed(&logging_in));
    connections.shortage.lock().as_mut().unwrap().0 -= SHORTAGE_WAIT_TIMEOUT;
    tokio::select! {
        _ = next_connection => panic!("the login still holds its descriptor"),
        () = logging_in.close.cancelled() => {}
    }
}

#[test]
fn preauth_buffers_are_limited_and_reset_between_requests() {
    let (connections, _authenticator) = secured_limiter(5, 0);
    let all @ [probe, user, upload, older, newer] = &[(); 5].map(|()| admit(&connections));
    for _ in 0..=MAX_PREAUTH_BUFFERED_BYTES / UNCOUNTED_BYTES {
        probe.record_read(UNCOUNTED_BYTES, false);
        drop(probe.open());
    }
    user.record_read(MAX_PREAUTH_BUFFERED_BYTES, false);
    drop(request(user, "right", false));
    older.record_read(MAX_PREAUTH_BUFFERED_BYTES / 2, false);
    upload.record_read(MAX_PREAUTH_BUFFERED_BYTES, true);
    assert!(!all.iter().any(|connection| is_closed(connection)));
    let _open = newer.open();
    for _ in 0..2 {
        newer.record_read(MAX_PREAUTH_BUFFERED_BYTES / 4, false);
        drop(newer.open());
    }
    assert_eq!(all.each_ref().map(|connection| is_closed(connection)), [false, false, false, true, false]);
    newer.record_read(MAX_PREAUTH_BUFFERED_BYTES, false);
    assert!(is_closed(newer) && !is_closed(probe));
}
