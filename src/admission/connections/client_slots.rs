//! The slots that the connections of authenticated clients share.
//!
//! When they run out, the connection that has been idle longest is evicted. If none is idle, the caller with the most
//! connections gives one up to a caller with less than half as many. Peers take no slot, and are never evicted.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvorum_core::memory_budget::FlowKey;

use super::{ConnectionState, Connections};

/// Minimum idle time before a connection can be evicted. An active client sends its next request sooner.
pub(super) const MIN_IDLE_TIME: Duration = Duration::from_millis(100);

/// The connections of authenticated clients.
#[derive(Debug, Default)]
pub(super) struct Clients {
    pub(super) by_id: HashMap<u64, Arc<ConnectionState>>,
    /// Connections that were idle at the last scan, as (last use, id), with the longest idle last. One scan
    /// can thus serve many evictions.
    idle: Vec<(u64, u64)>,
}

impl Clients {
    /// Returns the connection that must make way for one of `caller`, if any: the newest of the greediest caller.
    fn preemptible_for(&self, caller: FlowKey) -> Option<u64> {
        let mut held = BTreeMap::<_, (usize, u64)>::new();
        for (id, connection) in &self.by_id {
            let (count, newest) = held.entry(connection.caller()).or_default();
            (*count, *newest) = (*count + 1, *id.max(newest));
        }
        let own = held.get(&caller).map_or(0, |(count, _)| *count);
        held.into_values().max().filter(|(count, _)| *count > 2 * (own + 1)).map(|(_, newest)| newest)
    }

    /// Closes that connection. Returns `false` if there is none.
    fn preempt_for(&mut self, caller: FlowKey) -> bool {
        let preempted = self.preemptible_for(caller).and_then(|id| self.by_id.remove(&id));
        preempted.inspect(|connection| connection.close()).is_some()
    }
}

impl Connections {
    /// Closes the client connection that has been idle longest. Returns `false` if none is idle.
    pub(super) fn evict_idle_client(&self, Clients { by_id, idle }: &mut Clients) -> bool {
        let now = self.now();
        let idle_since = |connection: &Arc<ConnectionState>| {
            let last_used = connection.last_used.load(Relaxed);
            let is_active = connection.requests.load(Relaxed) > 0 || connection.is_blocked();
            (!is_active && last_used + MIN_IDLE_TIME.as_micros() as u64 <= now)
                .then_some((last_used, connection.id))
        };
        while idle.pop_if(|seen| by_id.get(&seen.1).and_then(idle_since) != Some(*seen)).is_some() {}
        if idle.is_empty() {
            idle.extend(by_id.values().filter_map(idle_since));
            idle.sort_unstable_by(|one, other| other.cmp(one));
        }
        idle.pop().and_then(|(_, id)| by_id.remove(&id)).inspect(|connection| connection.close()).is_some()
    }

    /// Closes the busy connections that carry requests of no other caller than `user`.
    pub fn close_busy_of(&self, user: FlowKey) {
        let clients = self.clients.lock();
        for connection in
            clients.by_id.values().filter(|it| it.owner.get() == user && it.requests.load(Relaxed) > 0)
        {
            connection.close();
        }
    }
}

impl ConnectionState {
    /// Records that the handshake has finished, with or without a client certificate. Returns `false` if the
    /// connection needs a client slot right away and none is available.
    pub async fn finish_handshake(self: &Arc<Self>, has_certificate: bool, is_for_clients: bool) -> bool {
        if has_certificate && !is_for_clients {
            self.mark_peer_authenticated();
        }
        let is_client = is_for_clients && (has_certificate || self.limiter.active_authenticator().is_none());
        if !is_client || self.mark_authenticated() {
            return true;
        }
        // By then, connections that have only just become idle can be evicted.
        tokio::time::sleep(MIN_IDLE_TIME).await;
        // Whether another connection must make way is decided at the first request, which names the caller.
        self.mark_authenticated()
            || self.limiter.active_authenticator().is_some()
            || self.limiter.clients.lock().preemptible_for(self.address).is_some()
    }

    /// Returns whether the connection belongs to an authenticated peer.
    pub fn is_peer(&self) -> bool {
        self.is_peer.load(Relaxed)
    }

    /// Marks the connection as belonging to an authenticated peer.
    pub fn mark_peer_authenticated(&self) {
        if !self.is_peer() {
            self.is_peer.store(true, Relaxed);
            self.is_authenticated.store(true, Relaxed);
            self.leave_preauth();
            self.limiter.clients.lock().by_id.remove(&self.id);
        }
    }

    /// Moves the connection to a client slot, unless it is already authenticated. Returns `false` if no slot
    /// is available.
    pub(super) fn mark_authenticated(self: &Arc<Self>) -> bool {
        if self.is_authenticated() {
            return true;
        }
        let mut clients = self.limiter.clients.lock();
        if self.is_authenticated() {
            return true;
        }
        if self.close.is_cancelled() || !self.find_slot(&mut clients) {
            return false;
        }
        self.last_used.store(self.limiter.now(), Relaxed);
        self.is_authenticated.store(true, Relaxed);
        self.leave_preauth();
        clients.by_id.insert(self.id, Arc::clone(self));
        true
    }

    /// Returns whether a slot is free for this connection, after evicting another if necessary.
    fn find_slot(&self, clients: &mut Clients) -> bool {
        let has_free_slot = clients.by_id.len() < self.limiter.fd_budget.clients;
        if has_free_slot || self.limiter.evict_idle_client(clients) {
            return true;
        }
        // Shares are per caller, so a connection can claim one only once a request has named its caller.
        let is_caller_known = self.owner.get() != FlowKey::default();
        is_caller_known && clients.preempt_for(self.caller())
    }

    /// Returns a guard that keeps the connection from counting as idle during a request.
    pub fn busy(self: &Arc<Self>) -> ActiveRequest {
        self.requests.fetch_add(1, Relaxed);
        ActiveRequest(Arc::clone(self))
    }
}

/// Guard that protects a connection from eviction until its last clone is dropped.
#[derive(Debug)]
pub struct ActiveRequest(Arc<ConnectionState>);

impl Clone for ActiveRequest {
    fn clone(&self) -> Self {
        self.0.busy()
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.last_used.store(self.0.limiter.now(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}
