//! The wait queue behind locks and elections: the oldest key under a prefix is the owner, and the others
//! wait.
//!
//! A waiter's key is named after its lease and attached to it, so a waiter that disappears leaves the queue.
//! Each waiter watches only its immediate predecessor, so a release wakes one request rather than all (no
//! thundering herd).
//!
//! Three invariants hold, whatever happens to requests, nodes and leases:
//!
//! 1. Ownership is reported only after a read that includes the request's write has found the waiter's key
//!    and no older one. Keys are ordered by create revision, so no key can jump the queue.
//! 2. A request whose client has disconnected deletes its key only while an older key exists. Several
//!    requests may wait with the same lease, and once the key is the oldest, any of them may have reported
//!    ownership. A request that joins a waiting key rewrites it, so that the earlier requests leave it alone.
//! 3. Each request runs in its own task, which survives cancellation by the client: a write on its way into
//!    the log cannot be recalled, only undone afterwards.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::command::{
    Compare, DeleteOp, Idempotency, Op, OpOutcome, PutOp, Relation, Target, Txn, TxnOutcome,
};
use kvorum_core::error::Error;
use kvorum_core::grpc_status;
use kvorum_core::grpc_status::with_limit;
use kvorum_core::keyspace::{KeyRange, KeyValue, RangeRequest, RevisionBounds, Sort, SortBy};
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::oneshot;
use tonic::Status;

use super::Context;
use crate::etcd_api::grpc::lock_waiters::WaitHandle;
use crate::service::{Caller, Consistency, WatchCallError};
use crate::watch::{WatchMessage, WatchRequest};

/// TTL in seconds of the lease granted to a waiter that brings none.
const IMPLICIT_LEASE_TTL: i64 = 60;
/// Interval at which such a lease is renewed while its waiter waits.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(IMPLICIT_LEASE_TTL as u64 / 3);
/// Backoff after a failed attempt.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum attempts to delete the key of a disconnected client. After that, lease expiry removes it.
const MAX_LEAVE_ATTEMPTS: usize = 5;
/// Maximum attempts to write a key while the outcome is unknown.
const MAX_WRITE_ATTEMPTS: usize = 5;

/// A request to acquire a lock or win an election.
pub(super) struct LockWaiter {
    /// The name of the lock or election.
    pub(super) name: Bytes,
    /// The lease to attach the key to, or zero to have one granted.
    pub(super) lease: i64,
    /// The value of the key. `None` keeps the value of an existing key; a new key is empty.
    pub(super) value: Option<Bytes>,
    /// The error message if the key is deleted before it becomes the owner.
    pub(super) lost_message: &'static str,
}

/// The result of acquiring a lock or winning an election.
pub(super) struct Ownership {
    /// The owner's key.
    pub(super) key: Bytes,
    /// The revision that created the key.
    pub(super) created: i64,
    /// The lease that the key is attached to.
    pub(super) lease: i64,
    /// The store's revision when this request created or found the key.
    pub(super) enqueued: i64,
    /// The revision at which the key was found to be the owner.
    pub(super) revision: i64,
}

/// Returns the key range of all waiters for `name`.
pub(super) fn waiter_keys(name: &[u8]) -> KeyRange {
    KeyRange::prefix([name, b"/"].concat())
}

/// Returns the request that reads the current owner, if any.
pub(super) fn owner_request(name: &[u8]) -> RangeRequest {
    let sort = Some(Sort::ascending(SortBy::CreateRevision));
    RangeRequest { sort, limit: Some(1), ..RangeRequest::new(waiter_keys(name)) }
}

/// Waits until `waiter` is the owner.
///
/// # Errors
/// A [`Status`] if the lease or the key is gone, too many requests are waiting, or the node stops.
///
/// # Cancel safety
/// Cancel safe: a dropped request leaves the queue shortly afterwards.
pub(super) async fn acquire(
    context: &Context,
    caller: Caller,
    waiting: Option<WaitHandle>,
    waiter: LockWaiter,
) -> Result<Ownership, Status> {
    let (responder, ownership) = oneshot::channel();
    context.runtime().spawn(Box::pin(run_waiter(caller, waiting, waiter, responder)));
    ownership.await.unwrap_or_else(|_| Err(grpc_status::stopped()))
}

async fn run_waiter(
    caller: Caller,
    waiting: Option<WaitHandle>,
    waiter: LockWaiter,
    mut responder: oneshot::Sender<Result<Ownership, Status>>,
) {
    let enqueued = QueuePosition::enqueue(&caller, waiter).await;
    // The auth token may expire during a long wait, whether or not it is used elsewhere meanwhile.
    let caller = caller.for_stream();
    let position = match enqueued {
        Ok(position) => position,
        Err(error) => return drop(responder.send(Err(grpc_status::from_lock_error(&error)))),
    };

    let result = tokio::select! {
        ownership = position.wait_for_ownership(&caller, waiting.as_ref()) => Some(ownership),
        () = responder.closed() => None,
        () = position.keep_alive(&caller) => None,
        () = closed(waiting.clone()) => Some(Err(grpc_status::stopped())),
    };

    // Unless the client learns that it is the owner, the key must leave the queue, or it would block the others.
    let delivered = match result {
        Some(Ok(ownership)) => responder.send(Ok(ownership)).is_ok(),
        Some(Err(status)) => {
            // The send fails only if the client has disconnected.
            let _ = responder.send(Err(status));
            false
        }
        None => false,
    };
    if !delivered {
        position.leave(&caller).await;
    }
}

async fn closed(waiting: Option<WaitHandle>) {
    match waiting {
        Some(waiting) => waiting.closed().await,
        None => std::future::pending().await,
    }
}

/// A waiter's key in the queue.
struct QueuePosition {
    name: Bytes,
    key: Bytes,
    lease: i64,
    /// Whether the lease was granted for this request alone.
    is_implicit_lease: bool,
    /// The revision that created the key.
    created: i64,
    /// The store's revision when this request created or found the key.
    enqueued: i64,
    /// The store's revision after this request's last write. Any later change is another request's.
    written: i64,
    lost_message: &'static str,
}

impl QueuePosition {
    /// Joins the queue by writing the waiter's key. A waiter without a lease is granted one, which is revoked again
    /// if joining fails.
    ///
    /// # Errors
    /// Those of the permission check, the grant and the write. A failed grant takes precedence, because it causes
    /// the write to fail.
    async fn enqueue(caller: &Caller, waiter: LockWaiter) -> Result<Self, Error> {
        let LockWaiter { name, lease, value, lost_message } = waiter;
        // A slice would keep the whole request in memory during the wait.
        let name = Bytes::copy_from_slice(&name);

        // A caller that may not read the queue may not join it.
        caller.may_write(&Txn::from_op(Op::Range(owner_request(&name)))).await?;
        if lease != 0 {
            return Self::write(caller, name, lease, false, value, lost_message).await;
        }

        // Pipeline the grant and the key, which usually end up in the same log entry.
        let lease = caller.generate_lease_id()?;
        let write = || Self::write(caller, name.clone(), lease, true, value.clone(), lost_message);
        let is_in_doubt = AtomicBool::new(false);
        let grant = || async {
            let granted = caller.lease_grant(lease, IMPLICIT_LEASE_TTL).await;
            is_in_doubt.fetch_or(matches!(granted, Err(Error::Unknown { .. })), Ordering::Relaxed);
            granted
        };
        let (granted, written) = tokio::join!(biased; until_known(grant), write());

        // If the lease already exists, an earlier attempt granted it.
        let is_granted = matches!(granted, Ok(_) | Err(Error::LeaseExists { .. }));
        let error = match written {
            Ok(position) => return Ok(position),
            // The write has overtaken the grant.
            Err(Error::LeaseNotFound { .. }) if is_granted => match write().await {
                Ok(position) => return Ok(position),
                Err(error) => error,
            },
            Err(error) if is_granted => error,
            Err(error) => granted.err().unwrap_or(error),
        };

        // Revoking the lease also deletes the key, in case it was written.
        let may_be_granted = is_granted || is_in_doubt.load(Ordering::Relaxed);
        if may_be_granted {
            let _ = caller.lease_revoke(lease).await;
        }
        Err(error)
    }

    /// Creates the key, or joins the one that an earlier request with the same lease created.
    async fn write(
        caller: &Caller,
        name: Bytes,
        lease: i64,
        is_implicit_lease: bool,
        value: Option<Bytes>,
        lost_message: &'static str,
    ) -> Result<Self, Error> {
        let key = key(&name, lease);
        let put =
            |value| Op::Put(PutOp { key: key.clone(), value, lease: Some(lease), want_previous: false });
        let create = Txn {
            compares: vec![created_at(&key, 0)],
            success: vec![put(Some(value.clone().unwrap_or_default()))],
            failure: vec![Op::Range(RangeRequest::new(KeyRange::One(key.clone())))],
        };

        for _ in 0..MAX_WRITE_ATTEMPTS {
            // Create the key unless it exists, in which case the transaction reads it.
            let (enqueued, outcome) = write_once(caller, create.clone()).await?;
            let Some(KeyValue { record, .. }) = outcome.responses.into_iter().find_map(first_item) else {
                return Ok(Self {
                    name,
                    key,
                    lease,
                    is_implicit_lease,
                    created: enqueued,
                    enqueued,
                    written: enqueued,
                    lost_message,
                });
            };

            // Join the existing key by rewriting it, which keeps its place in the queue. If nothing about it would
            // change, it is rewritten only while it waits behind another.
            let created = record.create_revision;
            let is_same = record.lease == lease && value.as_ref().is_none_or(|value| *value == record.value);
            let rewrite = put(value.clone());
            let rewrite = if is_same { while_waiting(&name, created, rewrite) } else { rewrite };
            let join = Txn { compares: vec![created_at(&key, created)], ..Txn::from_op(rewrite) };
            let (written, joined) = write_once(caller, join).await?;
            if joined.succeeded {
                return Ok(Self {
                    name,
                    key,
                    lease,
                    is_implicit_lease,
                    created,
                    enqueued,
                    written,
                    lost_message,
                });
            }
            // The earlier request was canceled and has just deleted the key.
        }

        Err(Error::unavailable("other requests with the same lease keep deleting its key; retry".to_owned()))
    }

    /// Waits until this key is the owner.
    async fn wait_for_ownership(
        &self,
        caller: &Caller,
        waiting: Option<&WaitHandle>,
    ) -> Result<Ownership, Status> {
        // This node has applied the write, so its local state was current at some point during this request.
        let mut consistency = Consistency::Local;
        loop {
            match self.check_position(caller, consistency).await {
                Ok(QueueState::Owner { revision }) => return Ok(self.ownership_at(revision)),
                Ok(QueueState::Blocked { revision, predecessor }) => {
                    // Take a waiting permit only now, or a free lock could be rejected because other requests
                    // are waiting.
                    waiting.map_or(Ok(()), |waiting| waiting.begin(caller.flow_key()))?;
                    consistency = Consistency::Linearizable;
                    self.wait_for_delete(caller, revision, predecessor).await?;
                }
                Ok(QueueState::Lost) => return Err(Status::unknown(self.lost_message)),
                Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_BACKOFF).await,
                Err(error) => return Err(grpc_status::from_lock_error(&error)),
            }
        }
    }

    fn ownership_at(&self, revision: i64) -> Ownership {
        Ownership {
            key: self.key.clone(),
            created: self.created,
            lease: self.lease,
            enqueued: self.enqueued,
            revision,
        }
    }

    /// Reads this key and its predecessor in the queue.
    async fn check_position(&self, caller: &Caller, consistency: Consistency) -> Result<QueueState, Error> {
        let predecessor_request = RangeRequest {
            sort: Some(Sort::descending(SortBy::CreateRevision)),
            limit: Some(1),
            keys_only: true,
            revisions: RevisionBounds { max_create: self.created - 1, ..RevisionBounds::default() },
            ..RangeRequest::new(waiter_keys(&self.name))
        };
        let own = RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::One(self.key.clone())) };
        let success = vec![Op::Range(predecessor_request), Op::Range(own)];
        let txn = Txn { success, ..Txn::default() };

        let (revision, outcome) = caller.txn(txn, None, consistency).await?;
        let mut found = outcome.responses.into_iter().map(first_item);
        let predecessor = found.next().flatten();
        let own = found.next().flatten();

        Ok(match (own, predecessor) {
            (Some(own), _) if own.record.create_revision != self.created => QueueState::Lost,
            (None, _) => QueueState::Lost,
            (Some(_), None) => QueueState::Owner { revision },
            (Some(_), Some(predecessor)) => QueueState::Blocked { revision, predecessor: predecessor.key },
        })
    }

    /// Waits until this key or its predecessor may have been deleted after `revision`.
    async fn wait_for_delete(
        &self,
        caller: &Caller,
        revision: i64,
        predecessor: Bytes,
    ) -> Result<(), Status> {
        let mut session = caller.watches();
        for key in [predecessor, self.key.clone()] {
            let request = WatchRequest {
                from: Some(revision + 1),
                no_put: true,
                ..WatchRequest::new(KeyRange::One(key))
            };
            session.create(request).await.map_err(|error| watch_error_status(&error))?;
        }
        loop {
            match session.next().await {
                WatchMessage::Events { .. }
                | WatchMessage::LargeRevision { .. }
                | WatchMessage::Canceled { .. } => return Ok(()),
                WatchMessage::Created { .. } | WatchMessage::Progress { .. } => {}
                WatchMessage::Closed => return Err(grpc_status::stopped()),
            }
        }
    }

    /// Keeps the lease alive if it was granted here, since no client knows of it. Never returns.
    async fn keep_alive(&self, caller: &Caller) {
        if !self.is_implicit_lease {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            // If renewals fail until the lease expires, the deletion of the key is noticed.
            let _ = caller.lease_keep_alive(self.lease).await;
        }
    }

    /// Removes the key from the queue, because no client is waiting for it any more.
    async fn leave(&self, caller: &Caller) {
        for _ in 0..MAX_LEAVE_ATTEMPTS {
            let result = if self.is_implicit_lease {
                caller.lease_revoke(self.lease).await.map(drop)
            } else {
                caller.txn(self.leave_txn(), None, Consistency::Linearizable).await.map(drop)
            };
            match result {
                Ok(()) | Err(Error::LeaseNotFound { .. }) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to remove an abandoned waiter; retrying");
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            }
        }
    }

    /// Builds the transaction that deletes the key if it is still waiting and no later request has joined it.
    fn leave_txn(&self) -> Txn {
        let own = KeyRange::One(self.key.clone());
        let delete = Op::Delete(DeleteOp { keys: own.clone(), want_previous: false });
        let untouched =
            Compare { keys: own, target: Target::ModRevision(self.written + 1), relation: Relation::Less };
        let compares = vec![created_at(&self.key, self.created), untouched];
        Txn { compares, ..Txn::from_op(while_waiting(&self.name, self.created, delete)) }
    }
}

/// Compares the create revision of `key`, which is zero for an absent key.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    let keys = KeyRange::One(key.clone());
    Compare { keys, target: Target::CreateRevision(revision), relation: Relation::Equal }
}

/// Wraps `op` so that it runs only if some waiter for `name` is older than revision `created`.
fn while_waiting(name: &[u8], created: i64, op: Op) -> Op {
    let none_is_older = Compare {
        keys: waiter_keys(name),
        target: Target::CreateRevision(created - 1),
        relation: Relation::Greater,
    };
    Op::Txn(Txn { compares: vec![none_is_older], success: Vec::new(), failure: vec![op] })
}

/// Returns the first key that a range operation found.
fn first_item(response: OpOutcome) -> Option<KeyValue> {
    match response {
        OpOutcome::Range { revision: _, found } => found.items.into_iter().next(),
        OpOutcome::Put { .. } | OpOutcome::Deleted { .. } | OpOutcome::Txn(_) => None,
    }
}

enum QueueState {
    Owner {
        revision: i64,
    },
    /// The key is waiting behind `predecessor`.
    Blocked {
        revision: i64,
        predecessor: Bytes,
    },
    /// The key was deleted.
    Lost,
}

/// Executes a transaction exactly once, even if the leader fails between commit and response: an idempotency
/// key allows retrying until the outcome is known.
async fn write_once(caller: &Caller, txn: Txn) -> Result<(i64, TxnOutcome), Error> {
    let mut random_key = [0; 16];
    getrandom::fill(&mut random_key).map_err(|error| Error::Internal {
        node: caller.node_id(),
        reason: format!("failed to generate an idempotency key: {error}"),
    })?;
    // A shorter lifetime than that of other keys would make their stamps stale when this one is evicted.
    let mut idempotency = caller.idempotency(Bytes::copy_from_slice(&random_key))?;

    // Remember whether any attempt may have executed: a stale stamp then leaves the outcome unknown.
    let is_retry = AtomicBool::new(false);
    let attempt = |idempotency: Idempotency| {
        let txn = txn.clone();
        let is_retry = &is_retry;
        async move {
            let outcome = caller.txn(txn, Some(idempotency), Consistency::Linearizable).await;
            is_retry.fetch_or(matches!(outcome, Err(Error::Unknown { .. })), Ordering::Relaxed);
            outcome
        }
    };

    // The first stamp is stale if this node was far behind. It has caught up once it has applied the
    // rejection.
    for _ in 0..2 {
        idempotency.stamp = Some(caller.stamp_index());
        match until_known(|| attempt(idempotency.clone())).await {
            Err(Error::StaleStamp) if is_retry.load(Ordering::Relaxed) => {
                return Err(Error::Unknown { reason: "its idempotency key may have expired".to_owned() });
            }
            Err(Error::StaleStamp) => {}
            result => return result,
        }
    }
    Err(Error::unavailable("this node is too far behind the leader"))
}

/// Retries an idempotent write until its outcome is known, up to a fixed number of attempts.
async fn until_known<T, F: Future<Output = Result<T, Error>>>(write: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..MAX_WRITE_ATTEMPTS {
        match write().await {
            Err(Error::Unknown { reason }) => {
                tracing::debug!(reason, "outcome of a wait queue write is unknown; retrying");
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            result => return result,
        }
    }
    write().await
}

/// Returns the key with which `lease` waits for `name`. It ends in the lease id in hexadecimal.
fn key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

pub(super) fn watch_error_status(error: &WatchCallError) -> Status {
    match error {
        WatchCallError::Rejected(rejection) => {
            with_limit(LimitKind::Streams, Status::resource_exhausted(format!("etcdserver: {rejection}")))
        }
        WatchCallError::Failed(error) => grpc_status::from_lock_error(error),
    }
}

/// Returns whether the same read may succeed later, so that a waiter can keep waiting.
pub(super) fn is_transient(error: &Error) -> bool {
    matches!(
        error,
        Error::NotLeader { .. }
            | Error::Unavailable { .. }
            | Error::Overloaded { .. }
            | Error::ReadTimeout(_)
            | Error::Unknown { .. }
    )
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use kvorum_core::memory_budget::FlowKey;
    use parking_lot::{Mutex, RwLock};
    use tokio::sync::watch;

    use super::*;
    use crate::etcd_api::grpc::lock_waiters;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn free_lock_is_acquired_while_scan_and_wait_permits_are_exhausted() {
        let node = Node::start_single_voter(NOWHERE, |config| config.limits.max_inflight_requests = 4);
        let (service, caller) = (&node.replica.service, node.anonymous());
        let waiter = LockWaiter { name: "n".into(), lease: 0, value: None, lost_message: "" };
        let position = node.run(QueuePosition::enqueue(&caller, waiter)).unwrap();

        let _others: Vec<_> =
            std::iter::from_fn(|| service.admission.waiting.try_reserve(caller.flow_key(), 1)).collect();
        let wait_state =
            Arc::new(Mutex::new(lock_waiters::WaitState::InFlight { _permit: None, body: None }));
        let (_open, closed) = watch::channel(false);
        let (admission, wait_state) = (Arc::clone(&service.admission), Arc::downgrade(&wait_state));
        let waiting = WaitHandle { state: wait_state, admission, connection: None, closed, tracked: None };

        let disk = Arc::new(RwLock::new(()));
        let stall = disk.write();
        let scan = |_| {
            let disk = Arc::clone(&disk);
            service.node.scan(FlowKey::default(), service.node.deadline(), move |_, _| {
                drop(disk.read());
                Ok(())
            })
        };
        let caller = caller.with_timeout(RETRY_BACKOFF / 10);
        node.run(async {
            // Scans that have started hold their permits until the disk resumes.
            assert!(join_all((0..100).map(scan)).now_or_never().is_none());
            let mut ownership = pin!(position.wait_for_ownership(&caller, Some(&waiting)));
            let early = tokio::time::timeout(RETRY_BACKOFF, &mut ownership).await;
            assert!(early.is_err(), "{:?}", early.map(Result::err));
            drop(stall);
            assert_eq!(ownership.await.unwrap().key, position.key);
        });
    }

    #[test]
    fn key_ends_in_hex_lease_id() {
        assert_eq!(key(b"name", 0x7b_2a), "name/7b2a");
        assert_eq!(key(b"", -9), "/-9");
        assert_eq!(key(b"a/b", i64::MIN), "a/b/-8000000000000000");
        assert!(waiter_keys(b"a").contains(b"a/7"));
        assert!(!waiter_keys(b"a").contains(b"a0") && !waiter_keys(b"a").contains(b"a"));
    }

    /// Returns a node on which leases 1 and 2 exist.
    fn node_with_leases() -> Node {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        for lease in [1, 2] {
            node.run(node.anonymous().lease_grant(lease, 600)).unwrap();
        }
        node
    }

    fn enqueue(node: &Node, lease: i64, value: Option<&'static str>) -> QueuePosition {
        let waiter = LockWaiter { name: "n".into(), lease, value: value.map(Bytes::from), lost_message: "" };
        node.run(QueuePosition::enqueue(&node.anonymous(), waiter)).unwrap()
    }

    /// Returns the version and value of the key of `position`, if it exists.
    fn stored(node: &Node, position: &QueuePosition) -> Option<(i64, Bytes)> {
        let own = RangeRequest::new(KeyRange::One(position.key.clone()));
        let (_, found) = node.run(node.anonymous().read(own, Consistency::Linearizable)).unwrap();
        found.items.into_iter().next().map(|item| (item.record.version, item.record.value))
    }

    #[test]
    fn repeated_request_by_owner_writes_only_new_value() {
        let node = node_with_leases();
        let held = enqueue(&node, 1, Some("a"));
        for value in [Some("a"), None] {
            assert_eq!(enqueue(&node, 1, value).created, held.created);
            assert_eq!(stored(&node, &held), Some((1, "a".into())));
        }
        assert_eq!(enqueue(&node, 1, Some("b")).created, held.created);
        assert_eq!(stored(&node, &held), Some((2, "b".into())));
    }

    #[test]
    fn canceled_request_keeps_key_that_its_retry_waits_with() {
        let node = node_with_leases();
        enqueue(&node, 1, None);
        let (canceled, retry) = (enqueue(&node, 2, Some("a")), enqueue(&node, 2, None));
        node.run(canceled.leave(&node.anonymous()));
        assert_eq!(stored(&node, &retry), Some((2, "a".into())));
        node.run(retry.leave(&node.anonymous()));
        assert_eq!(stored(&node, &retry), None);
    }

    #[test]
    fn canceled_request_does_not_release_lock_held_by_its_retry() {
        let node = node_with_leases();
        let caller = node.anonymous();
        enqueue(&node, 1, None);
        let canceled = enqueue(&node, 2, None);
        node.run(caller.lease_revoke(1)).unwrap();
        let retry = enqueue(&node, 2, None);
        node.run(retry.wait_for_ownership(&caller, None)).unwrap();
        node.run(canceled.leave(&caller));
        assert_eq!(stored(&node, &retry), Some((1, Bytes::new())));
    }
}
