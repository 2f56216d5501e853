//! Lock workload: acquires, holds and releases lease-based locks in every possible way.
//!
//! A client computes how long it holds a lock from the times at which it *sent* acknowledged requests, never
//! from the times of their responses; see [`LockHold`].

use tokio::time::Instant;

use super::Recorded;
use super::session::{GrantedLease, Renewal, Session};
use super::transport::ClientTransport;
use crate::history::{ClientRequest, Compare, LockHold, Outcome, Step, StepResult, keys};

/// Number of distinct locks; small, so that they are contended.
const LOCK_COUNT: usize = 4;

/// Runs a client that only takes locks. Returns its lock holds.
pub(super) async fn work(session: &mut Session<impl ClientTransport>) -> Recorded {
    let mut recorded = Recorded::default();
    while session.shared.is_running() {
        let ttl = 2 + session.rng.below(4) as i64;
        let sent = Instant::now();
        if let Some(lease) = session.grant(ttl).await {
            if session.rng.chance(35) {
                acquire_from_service(session, lease, sent + lease.ttl, &mut recorded).await;
            } else {
                contend(session, lease, sent + lease.ttl, &mut recorded).await;
            }
        }
        session.sleep(20, 400).await;
    }
    recorded
}

/// An acquired lock.
struct HeldLock {
    lock: String,
    /// The lock's key; the lock service gives each client its own.
    key: String,
    lease: i64,
    fencing: i64,
    from: Instant,
    /// The lease's earliest possible expiry.
    safe_until: Instant,
}

/// Tries to acquire a lock by transaction, with a lease that is valid at least until `safe_until`.
async fn contend(
    session: &mut Session<impl ClientTransport>,
    lease: GrantedLease,
    mut safe_until: Instant,
    recorded: &mut Recorded,
) {
    let lock = format!("{}{}", keys::LOCK, session.rng.below(LOCK_COUNT));
    for _ in 0..20 {
        if !session.shared.is_running() || Instant::now() >= safe_until {
            break;
        }
        let client = session.client;
        let value = format!("v{}", session.shared.new_value());
        let is_free = Compare::CreateRevision { key: lock.clone(), revision: 0 };
        let put = Step::Put { key: lock.clone(), value, lease: Some(lease.id) };
        let otherwise = if session.rng.chance(50) { vec![Step::get(&lock)] } else { Vec::new() };
        match session.call(ClientRequest::txn(vec![is_free], vec![put], otherwise)).await {
            Outcome::Done { revision, succeeded: true, .. } => {
                let from = Instant::now();
                let key = lock.clone();
                let held = HeldLock { lock, key, lease: lease.id, fencing: revision, from, safe_until };
                hold(session, held, client, recorded).await;
                return;
            }
            // The lock may have been acquired, but the client must not rely on that.
            Outcome::Unknown { .. } => break,
            Outcome::Done { .. }
            | Outcome::Failed { .. }
            | Outcome::BaseWritten
            | Outcome::BaseFound { .. }
            | Outcome::Replied(_) => {}
        }
        session.sleep(20, 200).await;
        if safe_until.saturating_duration_since(Instant::now()) < lease.ttl / 2 {
            let sent = Instant::now();
            match session.keep_alive(lease.id).await {
                Renewal::Renewed(ttl) => safe_until = safe_until.max(sent + ttl),
                Renewal::NotFound => return,
                Renewal::Unknown => {}
            }
        }
    }
    if session.rng.chance(70) {
        session.revoke(lease.id).await;
    }
}

/// Acquires a lock from etcd's lock service, waiting in its queue.
async fn acquire_from_service(
    session: &mut Session<impl ClientTransport>,
    lease: GrantedLease,
    safe_until: Instant,
    recorded: &mut Recorded,
) {
    let lock = format!("{}{}", keys::MUTEX, session.rng.below(LOCK_COUNT));
    if let Some(key) = session.acquire(&lock, lease.id).await {
        // The key's create revision is its position in the queue.
        if let Outcome::Done { results, .. } = session.call(ClientRequest::single_step(Step::get(&key))).await
            && let Some(StepResult::Got(Some(record))) = results.first()
        {
            let (from, client) = (Instant::now(), session.client);
            let fencing = record.create_revision;
            let held = HeldLock { lock, key, lease: lease.id, fencing, from, safe_until };
            hold(session, held, client, recorded).await;
            return;
        }
    }
    // The request may still be queued; if so, its key is deleted with the lease.
    if session.rng.chance(70) {
        session.revoke(lease.id).await;
    }
}

/// Holds a lock for a while, keeping its lease alive, and then releases it.
async fn hold(
    session: &mut Session<impl ClientTransport>,
    mut held: HeldLock,
    client: u32,
    recorded: &mut Recorded,
) {
    // Sometimes hold it long enough for a partitioned leader to consider the lease expired.
    let (min_ms, max_ms) = if session.rng.chance(30) { (5_000, 15_000) } else { (50, 5_000) };
    let hold_until = held.from + session.rng.millis(min_ms, max_ms);
    let mut lost = None;
    loop {
        let now = Instant::now();
        if now >= hold_until.min(held.safe_until) || !session.shared.is_running() {
            break;
        }
        // Usually renew early enough for the leader to defer it. A long wait shows whether the previous renewal was lost.
        let remaining = held.safe_until - now;
        let delay = match session.rng.below(20) {
            0 => remaining,
            1..6 => remaining * 19 / 20,
            6..13 => remaining * 9 / 20,
            _ => remaining / 3,
        };
        session.shared.sleep(delay.min(hold_until.saturating_duration_since(now))).await;
        let sent = Instant::now();
        if sent >= hold_until.min(held.safe_until) {
            break;
        }
        let renewal = session.keep_alive(held.lease);
        match tokio::time::timeout_at(held.safe_until, renewal).await {
            Ok(Renewal::Renewed(ttl)) => held.safe_until = held.safe_until.max(sent + ttl),
            Ok(Renewal::NotFound) => {
                lost = Some(Instant::now());
                break;
            }
            Ok(Renewal::Unknown) | Err(_) => {}
        }
    }
    let until = lost.unwrap_or_else(Instant::now).min(held.safe_until);
    // If the response came after the lease could have expired, the client never held the lock.
    if held.from < until {
        let clock = session.shared.clock;
        recorded.lock_holds.push(LockHold {
            client,
            lock: held.lock.clone(),
            lease: held.lease,
            fencing: held.fencing,
            from: clock.at(held.from.into_std()),
            until: clock.at(until.into_std()),
        });
    }
    if lost.is_none() {
        release(session, &held).await;
    }
}

async fn release(session: &mut Session<impl ClientTransport>, held: &HeldLock) {
    match session.rng.below(10) {
        0..5 => {
            if held.key == held.lock {
                // Another client may hold the lock by now, so delete it only if it is still ours.
                let is_own = Compare::CreateRevision { key: held.key.clone(), revision: held.fencing };
                let delete = Step::Delete { key: held.key.clone() };
                session.call(ClientRequest::txn(vec![is_own], vec![delete], Vec::new())).await;
            } else {
                session.release(&held.key).await;
            }
            if session.rng.chance(80) {
                session.revoke(held.lease).await;
            }
        }
        5..8 => session.revoke(held.lease).await,
        // Abandon the lock and let the lease expire.
        _ => {}
    }
}
