//! Turns: whose key under a prefix is the oldest has the turn, and the others wait.
//!
//! Locks and elections are both this. A contender's key is named by its lease and lives by it,
//! so a contender that is gone gives its place up. Each waits for the one just before it alone,
//! so that a turn that is handed on wakes one call and not all.
//!
//! Three things hold whatever happens to calls, nodes and leases:
//!
//! 1. A turn is told only after a read that includes the call's write has found the contender's key,
//!    and no older one. Ages are revisions of creation, so no key can come in before another.
//! 2. A call whose client is gone deletes its key only while an older key exists. Several calls may
//!    contend with one lease, and once the key is the oldest, any of them may have reported the turn.
//!    A call that joins a waiting key rewrites it, so that the earlier calls leave it alone.
//! 3. A call is carried out by a task of its own, which outlives the client's interest: what is
//!    on its way into the log can't be called back, only taken away afterwards.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tonic::Status;

use super::Context;
use crate::command::{
    Compare, DeleteOp, Idempotency, Op, OpOutcome, PutOp, Relation, Target, Txn, TxnOutcome,
};
use crate::error::Error;
use crate::etcd_api::grpc::long_running::Waiting;
use crate::grpc_status;
use crate::grpc_status::refused_by;
use crate::keyspace::{KeyRange, KeyValue, RangeRequest, RevisionBounds, Sort, SortBy};
use crate::limit::Bound;
use crate::service::{Caller, Consistency, NotWatched};
use crate::watch::{WatchMessage, WatchRequest};

/// Time to live of a lease that is granted to a contender without one, in seconds.
const LENT_TTL: i64 = 60;
/// How often such a lease is renewed while its contender waits.
const RENEWAL: Duration = Duration::from_secs(LENT_TTL as u64 / 3);
/// How long to wait after something did not work.
pub(super) const RETRY: Duration = Duration::from_millis(500);
/// How often the key of a client that is gone is tried to be taken away; then its lease does it.
const LEAVING: usize = 5;
/// How often a key is tried to be written when it is not known whether it was.
const WRITING: usize = 5;
/// How long the cluster remembers that a key was written, in milliseconds: longer than all that.
const REMEMBERED_MS: u64 = 120_000;

/// A caller that wants the turn.
pub(super) struct Contender {
    /// The name of what there are turns of.
    pub(super) name: Bytes,
    /// The lease to live by; zero is one that is granted for this.
    pub(super) lease: i64,
    /// The value of the key. `None` keeps the value of an existing key; a new key is empty.
    pub(super) value: Option<Bytes>,
    /// The error of a contender whose key is gone before its turn.
    pub(super) lost: &'static str,
}

/// The turn that a contender has.
pub(super) struct Turn {
    /// The contender's key.
    pub(super) key: Bytes,
    /// The revision that created the key.
    pub(super) created: i64,
    /// The lease that the key lives by.
    pub(super) lease: i64,
    /// The store's revision when this call created or found the key.
    pub(super) enqueued: i64,
    /// The revision at which the key had the turn.
    pub(super) revision: i64,
}

/// The keys of all who contend for `name`.
pub(super) fn contenders(name: &[u8]) -> KeyRange {
    KeyRange::prefix([name, b"/"].concat())
}

/// Reads the contender who has the turn, if there is one.
pub(super) fn first(name: &[u8]) -> RangeRequest {
    let sort = Some(Sort::ascending(SortBy::CreateRevision));
    RangeRequest { sort, limit: Some(1), ..RangeRequest::of(contenders(name)) }
}

/// Waits for the turn of `contender`.
///
/// # Errors
/// When the lease or the key is gone, too many wait, or the node stops.
///
/// # Cancel safety
/// A call that is dropped gives its place up, soon after.
pub(super) async fn take(
    context: &Context,
    caller: Caller,
    waiting: Option<Waiting>,
    contender: Contender,
) -> Result<Turn, Status> {
    let (answer, turn) = oneshot::channel();
    context.runtime().spawn(Box::pin(contend(caller, waiting, contender, answer)));
    turn.await.unwrap_or_else(|_| Err(grpc_status::stopped()))
}

async fn contend(
    caller: Caller,
    waiting: Option<Waiting>,
    contender: Contender,
    mut answer: oneshot::Sender<Result<Turn, Status>>,
) {
    let taken = QueuePosition::take(&caller, contender).await;
    // A token that is used elsewhere meanwhile, or not at all, ends before a long wait does.
    let caller = caller.lasting();
    let place = match taken {
        Ok(place) => place,
        Err(error) => return drop(answer.send(Err(grpc_status::of_turn(&error)))),
    };
    let result = tokio::select! {
        turn = place.turn(&caller, waiting.as_ref()) => Some(turn),
        () = answer.closed() => None,
        () = place.keep_alive(&caller) => None,
        () = closed(waiting.clone()) => Some(Err(grpc_status::stopped())),
    };
    let told = match result {
        Some(Ok(turn)) => answer.send(Ok(turn)).is_ok(),
        Some(Err(status)) => {
            // A client that does not listen any more needs no reason.
            let _ = answer.send(Err(status));
            false
        }
        None => false,
    };
    if !told {
        place.leave(&caller).await;
    }
}

async fn closed(waiting: Option<Waiting>) {
    match waiting {
        Some(waiting) => waiting.closed().await,
        None => std::future::pending().await,
    }
}

/// A contender's key.
struct QueuePosition {
    name: Bytes,
    key: Bytes,
    lease: i64,
    /// True if the lease was granted for this place alone.
    is_lent: bool,
    /// The revision that created the key.
    created: i64,
    /// The store's revision when this call created or found the key.
    enqueued: i64,
    /// The store's revision after this call's last write. A later change is another call's.
    written: i64,
    lost: &'static str,
}

impl QueuePosition {
    async fn take(caller: &Caller, contender: Contender) -> Result<Self, Error> {
        let Contender { name, lease, value, lost } = contender;
        // A caller who may not see the others gets no place among them.
        caller.may_write(&Txn::of(Op::Range(first(&name)))).await?;
        if lease != 0 {
            return Self::write(caller, name, lease, false, value, lost).await;
        }
        // The grant goes first and the key right behind it, mostly in the same log entry.
        let lease = caller.draw_lease_id()?;
        let write = || Self::write(caller, name.clone(), lease, true, value.clone(), lost);
        let is_in_doubt = AtomicBool::new(false);
        let grant = || async {
            let granted = caller.lease_grant(lease, LENT_TTL).await;
            is_in_doubt.fetch_or(matches!(granted, Err(Error::Unknown { .. })), Ordering::Relaxed);
            granted
        };
        let taken = match tokio::join!(biased; until_known(grant), write()) {
            (_, Ok(place)) => Ok(place),
            // A lease that exists is that of an earlier attempt.
            (Ok(_) | Err(Error::LeaseExists { .. }), Err(Error::LeaseNotFound { .. })) => write().await,
            (Ok(_) | Err(Error::LeaseExists { .. }), Err(error)) => Err(error),
            (Err(error), Err(_)) if is_in_doubt.load(Ordering::Relaxed) => Err(error),
            // There is no lease, and so no key.
            (Err(error), Err(_)) => return Err(error),
        };
        if taken.is_err() {
            // The key can't outlive its lease, in case it was written.
            let _ = caller.lease_revoke(lease).await;
        }
        taken
    }

    /// Creates the key, or joins the one that an earlier call with the same lease created.
    async fn write(
        caller: &Caller,
        name: Bytes,
        lease: i64,
        is_lent: bool,
        value: Option<Bytes>,
        lost: &'static str,
    ) -> Result<Self, Error> {
        let key = key(&name, lease);
        let put =
            |value| Op::Put(PutOp { key: key.clone(), value, lease: Some(lease), want_previous: false });
        let create = Txn {
            compares: vec![created_at(&key, 0)],
            success: vec![put(Some(value.clone().unwrap_or_default()))],
            failure: vec![Op::Range(RangeRequest::of(KeyRange::One(key.clone())))],
        };
        for _ in 0..WRITING {
            let (enqueued, done) = write_once(caller, create.clone()).await?;
            let Some(KeyValue { record, .. }) = done.responses.into_iter().find_map(first_item) else {
                let (created, written) = (enqueued, enqueued);
                return Ok(Self { name, key, lease, is_lent, created, enqueued, written, lost });
            };
            let created = record.create_revision;
            let is_same = record.lease == lease && value.as_ref().is_none_or(|value| *value == record.value);
            let rewrite = put(value.clone());
            let rewrite = if is_same { while_waiting(&name, created, rewrite) } else { rewrite };
            let join = Txn { compares: vec![created_at(&key, created)], ..Txn::of(rewrite) };
            let (written, joined) = write_once(caller, join).await?;
            if joined.succeeded {
                return Ok(Self { name, key, lease, is_lent, created, enqueued, written, lost });
            }
            // The earlier call was canceled and has just deleted the key.
        }
        Err(Error::unavailable("other calls with the same lease keep deleting its key; retry".to_owned()))
    }

    /// Waits for the turn.
    async fn turn(&self, caller: &Caller, waiting: Option<&Waiting>) -> Result<Turn, Status> {
        // This node has applied the write, so its own state is one that was the newest during this call.
        let mut consistency = Consistency::Local;
        loop {
            match self.look(caller, consistency).await {
                Ok(Standing::First { revision }) => return Ok(self.at(revision)),
                Ok(Standing::Behind { revision, before }) => {
                    // Only here, or a free lock would be refused for those who wait for others.
                    waiting.map_or(Ok(()), Waiting::begin)?;
                    consistency = Consistency::Linearizable;
                    self.change(caller, revision, before).await?;
                }
                Ok(Standing::Lost) => return Err(Status::unknown(self.lost)),
                Err(error) if is_passing(&error) => tokio::time::sleep(RETRY).await,
                Err(error) => return Err(grpc_status::of_turn(&error)),
            }
        }
    }

    fn at(&self, revision: i64) -> Turn {
        Turn {
            key: self.key.clone(),
            created: self.created,
            lease: self.lease,
            enqueued: self.enqueued,
            revision,
        }
    }

    /// Looks who is before this place.
    async fn look(&self, caller: &Caller, consistency: Consistency) -> Result<Standing, Error> {
        let just_before = RangeRequest {
            sort: Some(Sort::descending(SortBy::CreateRevision)),
            limit: Some(1),
            keys_only: true,
            revisions: RevisionBounds { max_create: self.created - 1, ..RevisionBounds::default() },
            ..RangeRequest::of(contenders(&self.name))
        };
        let own = RangeRequest { keys_only: true, ..RangeRequest::of(KeyRange::One(self.key.clone())) };
        let success = vec![Op::Range(just_before), Op::Range(own)];
        let txn = Txn { success, ..Txn::default() };
        let (revision, done) = caller.txn(txn, None, consistency).await?;
        let mut found = done.responses.into_iter().map(first_item);
        let (before, own) = (found.next().flatten(), found.next().flatten());
        Ok(match (own, before) {
            (Some(own), _) if own.record.create_revision != self.created => Standing::Lost,
            (None, _) => Standing::Lost,
            (Some(_), None) => Standing::First { revision },
            (Some(_), Some(before)) => Standing::Behind { revision, before: before.key },
        })
    }

    /// Waits until this key or the one before it may be gone after `revision`.
    async fn change(&self, caller: &Caller, revision: i64, before: Bytes) -> Result<(), Status> {
        let mut session = caller.watches();
        for key in [before, self.key.clone()] {
            let request = WatchRequest {
                from: Some(revision + 1),
                no_put: true,
                ..WatchRequest::of(KeyRange::One(key))
            };
            session.create(request).await.map_err(|error| refused(&error))?;
        }
        loop {
            match session.next().await {
                WatchMessage::Events { .. } | WatchMessage::Canceled { .. } => return Ok(()),
                WatchMessage::Created { .. } | WatchMessage::Progress { .. } => {}
                WatchMessage::Closed => return Err(grpc_status::stopped()),
            }
        }
    }

    /// Keeps a lease alive that nobody else knows; never ends.
    async fn keep_alive(&self, caller: &Caller) {
        if !self.is_lent {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(RENEWAL).await;
            // If that fails until the lease has ended, the key is seen to be gone.
            let _ = caller.lease_keep_alive(self.lease).await;
        }
    }

    /// Takes the key away, for nobody waits for it any more.
    async fn leave(&self, caller: &Caller) {
        for _ in 0..LEAVING {
            let left = if self.is_lent {
                caller.lease_revoke(self.lease).await.map(drop)
            } else {
                caller.txn(self.leaving(), None, Consistency::Linearizable).await.map(drop)
            };
            match left {
                Ok(()) | Err(Error::LeaseNotFound { .. }) => return,
                Err(error) => {
                    tracing::debug!(%error, "a place that was given up is still taken; retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Builds the transaction that deletes the key if it still waits and no later call has joined it.
    fn leaving(&self) -> Txn {
        let own = KeyRange::One(self.key.clone());
        let delete = Op::Delete(DeleteOp { keys: own.clone(), want_previous: false });
        let untouched =
            Compare { keys: own, target: Target::ModRevision(self.written + 1), relation: Relation::Less };
        let compares = vec![created_at(&self.key, self.created), untouched];
        Txn { compares, ..Txn::of(while_waiting(&self.name, self.created, delete)) }
    }
}

/// Compares the create revision of `key`, which is zero for an absent key.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    let keys = KeyRange::One(key.clone());
    Compare { keys, target: Target::CreateRevision(revision), relation: Relation::Equal }
}

/// Wraps `op` so that it runs only if a contender for `name` is older than revision `created`.
fn while_waiting(name: &[u8], created: i64, op: Op) -> Op {
    let none_is_older = Compare {
        keys: contenders(name),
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

enum Standing {
    First {
        revision: i64,
    },
    /// The key just before this one.
    Behind {
        revision: i64,
        before: Bytes,
    },
    /// The key is gone.
    Lost,
}

/// Carries a transaction out once, although the leader may be lost between its commit and the
/// answer: an idempotency key lets it be repeated until its outcome is known.
async fn write_once(caller: &Caller, txn: Txn) -> Result<(i64, TxnOutcome), Error> {
    let mut token = [0; 16];
    getrandom::fill(&mut token).map_err(|error| Error::Internal {
        node: caller.node_id(),
        reason: format!("no random number for an idempotency key: {error}"),
    })?;
    let mut idempotency = caller.idempotency(Bytes::copy_from_slice(&token))?;
    idempotency.expires_at_ms = REMEMBERED_MS;
    let is_retry = AtomicBool::new(false);
    let attempt = |idempotency: Idempotency| {
        let (txn, is_retry) = (txn.clone(), &is_retry);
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
                return Err(Error::Unknown {
                    reason: "its idempotency key may have been forgotten".to_owned(),
                });
            }
            Err(Error::StaleStamp) => {}
            known => return known,
        }
    }
    Err(Error::unavailable("this node is too far behind the leader"))
}

/// Repeats a write that may be repeated, until its outcome is known.
async fn until_known<T, F: Future<Output = Result<T, Error>>>(write: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..WRITING {
        match write().await {
            Err(Error::Unknown { reason }) => {
                tracing::debug!(reason, "a place may be taken or not; it is asked for again");
                tokio::time::sleep(RETRY).await;
            }
            known => return known,
        }
    }
    write().await
}

/// The key by which `lease` contends for `name`: its number in hexadecimal digits.
fn key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

pub(super) fn refused(error: &NotWatched) -> Status {
    match error {
        NotWatched::Refused(refusal) => {
            refused_by(Bound::Streams, Status::resource_exhausted(format!("etcdserver: {refusal}")))
        }
        NotWatched::Failed(error) => grpc_status::of_turn(error),
    }
}

/// Tells whether the same read may well succeed later, so that whoever waits may go on waiting.
pub(super) fn is_passing(error: &Error) -> bool {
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
    use parking_lot::{Mutex, RwLock};
    use tokio::sync::watch;

    use super::*;
    use crate::etcd_api::grpc::long_running;
    use crate::memory_budget::Holder;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn a_free_lock_is_not_refused_while_scans_and_waiting_calls_fill_their_places() {
        let node = Node::start_alone(NOWHERE, |config| config.limits.max_inflight_requests = 4);
        let (service, caller) = (&node.replica.service, node.anyone());
        let contender = Contender { name: "n".into(), lease: 0, value: None, lost: "" };
        let place = node.run(QueuePosition::take(&caller, contender)).unwrap();

        let _others: Vec<_> = std::iter::from_fn(|| service.gate.waiting.take()).collect();
        let standing = Arc::new(Mutex::new(long_running::Standing::InFlight { _place: None }));
        let (_open, closed) = watch::channel(false);
        let (gate, standing) = (Arc::clone(&service.gate), Arc::downgrade(&standing));
        let waiting = Waiting { standing, gate, connection: None, closed, visit: None };

        let disk = Arc::new(RwLock::new(()));
        let stall = disk.write();
        let scan = |_| {
            let disk = Arc::clone(&disk);
            service.node.scan(Holder::default(), service.node.deadline(), move |_, _| {
                drop(disk.read());
                Ok(())
            })
        };
        let caller = caller.within(RETRY / 10);
        node.run(async {
            // Scans that have begun keep their places until the disk goes on.
            assert!(join_all((0..100).map(scan)).now_or_never().is_none());
            let mut turn = pin!(place.turn(&caller, Some(&waiting)));
            let early = tokio::time::timeout(RETRY, &mut turn).await;
            assert!(early.is_err(), "{:?}", early.map(Result::err));
            drop(stall);
            assert_eq!(turn.await.unwrap().key, place.key);
        });
    }

    #[test]
    fn a_key_carries_its_lease_in_hexadecimal_digits() {
        assert_eq!(key(b"name", 0x7b_2a), "name/7b2a");
        assert_eq!(key(b"", -9), "/-9");
        assert_eq!(key(b"a/b", i64::MIN), "a/b/-8000000000000000");
        assert!(contenders(b"a").contains(b"a/7"));
        assert!(!contenders(b"a").contains(b"a0") && !contenders(b"a").contains(b"a"));
    }

    /// A node on which the leases 1 and 2 exist.
    fn node_with_leases() -> Node {
        let node = Node::start_alone(NOWHERE, |_| {});
        for lease in [1, 2] {
            node.run(node.anyone().lease_grant(lease, 600)).unwrap();
        }
        node
    }

    fn enqueue(node: &Node, lease: i64, value: Option<&'static str>) -> QueuePosition {
        let contender = Contender { name: "n".into(), lease, value: value.map(Bytes::from), lost: "" };
        node.run(QueuePosition::take(&node.anyone(), contender)).unwrap()
    }

    /// The version and the value of the key of `place`, if it exists.
    fn stored(node: &Node, place: &QueuePosition) -> Option<(i64, Bytes)> {
        let own = RangeRequest::of(KeyRange::One(place.key.clone()));
        let (_, found) = node.run(node.anyone().read(own, Consistency::Linearizable)).unwrap();
        found.items.into_iter().next().map(|item| (item.record.version, item.record.value))
    }

    #[test]
    fn repeated_call_of_the_holder_writes_only_a_new_value() {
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
    fn canceled_call_keeps_a_key_that_its_retry_waits_with() {
        let node = node_with_leases();
        enqueue(&node, 1, None);
        let (canceled, retry) = (enqueue(&node, 2, Some("a")), enqueue(&node, 2, None));
        node.run(canceled.leave(&node.anyone()));
        assert_eq!(stored(&node, &retry), Some((2, "a".into())));
        node.run(retry.leave(&node.anyone()));
        assert_eq!(stored(&node, &retry), None);
    }

    #[test]
    fn canceled_call_does_not_release_a_lock_that_its_retry_holds() {
        let node = node_with_leases();
        let caller = node.anyone();
        enqueue(&node, 1, None);
        let canceled = enqueue(&node, 2, None);
        node.run(caller.lease_revoke(1)).unwrap();
        let retry = enqueue(&node, 2, None);
        node.run(retry.turn(&caller, None)).unwrap();
        node.run(canceled.leave(&caller));
        assert_eq!(stored(&node, &retry), Some((1, Bytes::new())));
    }
}
