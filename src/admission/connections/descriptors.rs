//! Gives each new connection a file descriptor, evicting another connection if none is free.
//!
//! The descriptors beyond the client slots are reserved for peers and for new connections, so a peer can always
//! connect.

use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvorum_core::memory_budget::{AtomicFlowKey, FlowKey};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use super::client_slots::MIN_IDLE_TIME;
use super::{ConnectionState, Connections, PreAuthPools};
use crate::admission::preauth_pool::PreAuthPool;

/// How long, from the start of a descriptor shortage, new connections wait for others to authenticate.
pub(super) const SHORTAGE_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a shortage after which the next one counts as new.
const SHORTAGE_RESET_INTERVAL: Duration = Duration::from_secs(10);

/// Properties of the listener that accepted a connection.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    /// Whether the port serves clients rather than only peers.
    pub serves_clients: bool,
    /// Whether clients can connect without a certificate.
    pub allows_anonymous: bool,
    /// Whether a new connection may wait for a descriptor: the listener accepts nothing else meanwhile, and
    /// no peer can be queued behind it.
    pub may_wait: bool,
}

impl Connections {
    /// Admits a new connection from `address` to `port`. Returns `None`, and counts a rejection, if there is
    /// no free slot and nothing to evict.
    pub async fn admit(self: &Arc<Self>, address: FlowKey, port: Port) -> Option<ConnectionPermit> {
        let is_unsecured = port.allows_anonymous && self.active_authenticator().is_none();
        let Some(descriptor_permit) = self.acquire_descriptor(is_unsecured, port.may_wait).await else {
            self.record_rejection();
            return None;
        };

        // Every connection starts in the pre-auth pool of its port, which closes it on eviction.
        let close = CancellationToken::new();
        let PreAuthPools { client_port, peer_port, .. } = &self.preauth;
        let pool = if port.serves_clients { client_port } else { peer_port };
        let connection = Arc::new(ConnectionState {
            limiter: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            address,
            owner: AtomicFlowKey::default(),
            slot: pool.enter((address, 0), 1, self.eviction_callback(&close)),
            buffered: Mutex::default(),
            close,
            is_authenticated: AtomicBool::new(false),
            is_peer: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
            is_blocked: AtomicBool::new(false),
            last_used: AtomicU64::new(0),
        });

        // The connection may stay silent for a long time before its first byte reveals the protocol. No
        // client is evicted for it until then, because it may be a peer's.
        if is_unsecured && self.clients.lock().by_id.len() < self.fd_budget.clients {
            connection.mark_authenticated();
        }
        Some(ConnectionPermit { connection, _descriptor: descriptor_permit })
    }

    /// Acquires a free descriptor, evicting a connection if necessary.
    ///
    /// If the port `is_unsecured`, new connections are clients too, so an idle client is evicted first. A
    /// connection that has just arrived, or whose login is being checked, is likely to authenticate soon, and
    /// is waited for if `may_wait` is set.
    async fn acquire_descriptor(&self, is_unsecured: bool, may_wait: bool) -> Option<OwnedSemaphorePermit> {
        loop {
            {
                // Join the semaphore's queue before evicting, or another listener could take the freed
                // descriptor.
                let mut freed = pin!(unconstrained(Arc::clone(&self.descriptors).acquire_owned()));
                if let Some(free) = freed.as_mut().now_or_never() {
                    return free.ok();
                }
                let should_wait = may_wait && self.is_shortage_new();
                if self.evict_for_descriptor(is_unsecured, should_wait) {
                    // Wait until the evicted connection is closed, or a flood could use up the descriptors
                    // reserved for files.
                    return freed.await.ok();
                }
                if !should_wait {
                    return None;
                }
            }
            tokio::time::sleep(MIN_IDLE_TIME / 10).await;
        }
    }

    /// Closes one connection, and returns `false` if there is none to close. If the caller `will_wait`, it spares the
    /// unauthenticated connections that have only just arrived.
    fn evict_for_descriptor(&self, is_unsecured: bool, will_wait: bool) -> bool {
        let pool = self.pool_to_evict_from();
        let prefers_idle_client = is_unsecured || pool.weight() == 0;
        if prefers_idle_client && self.evict_idle_client(&mut self.clients.lock()) {
            return true;
        }
        if will_wait { pool.evict_one_older_than(MIN_IDLE_TIME) } else { pool.evict_one() }
    }

    /// Records a descriptor shortage, and returns `true` during its first [`SHORTAGE_WAIT_TIMEOUT`]. A flood
    /// thus delays the connections queued behind it only once, however long it lasts.
    fn is_shortage_new(&self) -> bool {
        let now = Instant::now();
        let mut shortage = self.shortage.lock();
        let began = match *shortage {
            Some((began, last)) if now - last < SHORTAGE_RESET_INTERVAL => began,
            Some(_) | None => now,
        };
        *shortage = Some((began, now));
        now - began < SHORTAGE_WAIT_TIMEOUT
    }

    /// Returns the pool to evict from. Connections on the peer port may keep half of the spare descriptors.
    fn pool_to_evict_from(&self) -> &PreAuthPool {
        let PreAuthPools { client_port, peer_port, .. } = &self.preauth;
        let is_over = peer_port.weight() > self.fd_budget.spare / 2 || client_port.weight() == 0;
        if is_over { peer_port } else { client_port }
    }
}

/// A connection's descriptor permit. Drop it when the connection is closed.
#[derive(Debug)]
pub struct ConnectionPermit {
    connection: Arc<ConnectionState>,
    _descriptor: OwnedSemaphorePermit,
}

impl Deref for ConnectionPermit {
    type Target = Arc<ConnectionState>;

    fn deref(&self) -> &Arc<ConnectionState> {
        &self.connection
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.close();
        self.leave_preauth();
        self.limiter.clients.lock().by_id.remove(&self.id);
    }
}
