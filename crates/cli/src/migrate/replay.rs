//! Replays the old cluster's changes on the new one, in order, with one transaction per revision.
//!
//! Every change keeps its revision, so clients can resume from a revision that they saved. No other client
//! may write to the new cluster during the replay; such a write is detected at the next revision.
//!
//! Transactions are pipelined, because several take hardly longer than one. Each is guarded on its
//! predecessor: if it arrives out of order, it changes nothing and is resent.
//!
//! A transaction whose response is lost is resent too, and etcd cannot recognize a retry. So each is also guarded
//! against itself, and a batch holds nothing that could make that guard pass again.
//!
//! Leases are attached only at the end. Otherwise a leased key would expire whenever this command paused for
//! longer than the TTL, and shift every later revision. Until then, leased keys have a [`placeholder`].

pub(super) mod placeholder;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::event::EventType;
use kvorum_etcd_proto::mvccpb::{Event, KeyValue};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use self::placeholder::Placeholder;
use super::change_feed::Feed;
use super::endpoint::{MIGRATION, RESTART_HINT, Side, revision_of};
use super::leased_keys::LeasedKeys;
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// Maximum operations per list in a nested transaction. Servers add up the lengths of nested lists and allow
/// 128 by default, which permits three levels, or 74,088 operations.
const MAX_OPS_PER_LIST: usize = 42;
/// Maximum number of pipelined transactions. With more, most would arrive out of order.
const MAX_BATCH_TXNS: usize = 16;
/// A pipelined batch takes no more transactions once it reaches this size.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Number of revisions between progress updates.
const PROGRESS_INTERVAL: i64 = 100;

/// Replay state of the new cluster, which equals the old cluster at `revision`.
pub(super) struct Replay<'a> {
    pub(super) new: &'a Arc<Side>,
    /// The last replayed revision.
    pub(super) revision: i64,
    queue: Queue,
    placeholder: Placeholder,
    /// The leases that the replay has left out.
    pub(super) leased: LeasedKeys,
}

/// The transaction that replays one revision.
struct Step {
    revision: i64,
    txn: pb::TxnRequest,
    /// A key written by this step, whose `mod_revision` shows that the step was the last one applied. `None`
    /// if the step only deletes.
    marker_key: Option<Bytes>,
    /// The key of the guard against a retry, if this step creates it. Deleting it would make the guard pass again.
    created_key: Option<Bytes>,
    deleted_keys: Vec<Bytes>,
    bytes: usize,
}

impl Step {
    fn new(revision: i64, events: Vec<Event>, bytes: usize) -> Self {
        let created_key = events.first().filter(|event| is_creation(event)).and_then(key_of);
        let deleted_keys = events.iter().filter(|event| is_deletion(event)).filter_map(key_of).collect();
        let marker_key = events.iter().rfind(|event| !is_deletion(event)).and_then(key_of);
        Self { revision, txn: replay_txn(revision, events), marker_key, created_key, deleted_keys, bytes }
    }

    /// Returns whether this step may be in one batch with the `earlier` ones.
    fn may_follow(&self, earlier: &[Self]) -> bool {
        let has_predecessor_guard = earlier.last().is_none_or(|previous| previous.marker_key.is_some());
        let mut created_keys = earlier.iter().filter_map(|step| step.created_key.as_ref());
        has_predecessor_guard && !created_keys.any(|key| self.deleted_keys.contains(key))
    }

    /// Returns the transaction, guarded so that it applies only directly after `previous`.
    fn guarded_txn(&self, previous: Option<&Self>) -> pb::TxnRequest {
        let mut txn = self.txn.clone();
        if let Some((marker_key, revision)) =
            previous.and_then(|step| Some((step.marker_key.clone()?, step.revision)))
        {
            let operand = TargetUnion::ModRevision(revision);
            txn.compare.push(compare(marker_key, CompareResult::Equal, CompareTarget::Mod, operand));
        }
        txn
    }
}

/// The response to a step.
#[derive(Debug, Clone, Copy)]
struct TxnOutcome {
    /// Whether its guards passed.
    succeeded: bool,
    /// The new cluster's revision afterwards.
    revision: i64,
}

/// The consecutive steps that are not known to be applied.
#[derive(Default)]
struct Queue(Vec<Step>);

impl Queue {
    fn is_full(&self) -> bool {
        let bytes: usize = self.0.iter().map(|step| step.bytes).sum();
        self.0.len() >= MAX_BATCH_TXNS || bytes >= MAX_BATCH_BYTES
    }

    /// Returns the transactions of the first steps, which may arrive in any order and any number of times.
    fn batch(&self) -> Vec<pb::TxnRequest> {
        let mut txns = Vec::new();
        for (index, step) in self.0.iter().enumerate() {
            let (earlier, _) = self.0.split_at(index);
            if !step.may_follow(earlier) {
                break;
            }
            txns.push(step.guarded_txn(earlier.last()));
        }
        txns
    }

    /// Removes and returns the steps that the `outcomes` of a batch show to be applied, which includes the first.
    ///
    /// # Errors
    /// A [`Failure`] if a step did not get its own revision.
    fn take_applied(&mut self, outcomes: &[TxnOutcome]) -> Result<Vec<Step>, Failure> {
        let mut applied = 0;
        for (index, (step, outcome)) in self.0.iter().zip(outcomes).enumerate() {
            // A later step that failed may have arrived too early. It stays queued, unless a successor succeeded.
            if !outcome.succeeded && index > 0 {
                continue;
            }

            // The first step has no predecessor guard. If it failed, an attempt whose response was lost has
            // applied it, and later steps may have followed.
            let is_in_place = if outcome.succeeded {
                outcome.revision == step.revision
            } else {
                outcome.revision >= step.revision
            };
            if !is_in_place {
                return Err(diverged(step.revision, &format!("became {}", outcome.revision)));
            }
            applied = index + 1;
        }
        Ok(self.0.drain(..applied).collect())
    }
}

impl<'a> Replay<'a> {
    pub(super) fn new(new: &'a Arc<Side>, revision: i64) -> Self {
        Self {
            new,
            revision,
            queue: Queue::default(),
            placeholder: Placeholder::default(),
            leased: LeasedKeys::default(),
        }
    }

    /// Replays all changes up to at least `revision`.
    ///
    /// # Errors
    /// Same as [`Feed::next`] and [`Self::replay_batch`].
    pub(super) async fn replay_until(
        &mut self,
        revision: i64,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        while self.revision < revision {
            let before = self.revision;
            self.replay_batch(feed).await?;
            if self.revision / PROGRESS_INTERVAL > before / PROGRESS_INTERVAL {
                io.detail(&format!("revision {} of {revision}", self.revision));
            }
        }
        Ok(())
    }

    /// Replays one batch of buffered changes, waiting for a change if there is none.
    ///
    /// # Errors
    /// Same as [`Feed::next`]. Also a [`Failure`] if the new cluster rejects a change or has diverged from
    /// the old one.
    pub(super) async fn replay_batch(&mut self, feed: &mut Feed) -> Result<(), Failure> {
        self.fill_queue(feed).await?;

        let new = self.new;
        let responses = join_all(self.queue.batch().into_iter().map(|txn| new.txn(txn))).await;
        let mut outcomes = Vec::new();
        for (step, response) in self.queue.0.iter().zip(responses) {
            let response = response.map_err(|status| replay_failure(new, step.revision, &status))?;
            let revision = revision_of(response.header).map_err(|status| new.failure(&status))?;
            outcomes.push(TxnOutcome { succeeded: response.succeeded, revision });
        }

        for (step, outcome) in self.queue.take_applied(&outcomes)?.iter().zip(outcomes) {
            if !outcome.succeeded {
                self.check_applied(step).await?;
            }
            self.revision = step.revision;
        }
        Ok(())
    }

    /// Checks that the new cluster has the change of `step` at its revision. A failed guard does not prove that,
    /// because another write to the same key makes it fail too.
    async fn check_applied(&self, step: &Step) -> Result<(), Failure> {
        let found = Feed::start(Arc::clone(self.new), step.revision).next().await?;
        if replay_txn(found.revision, found.events) == step.txn {
            return Ok(());
        }
        Err(diverged(step.revision, "is a different change"))
    }

    /// Fills the queue with the changes that the feed has buffered, and waits for one if the queue is empty.
    async fn fill_queue(&mut self, feed: &mut Feed) -> Result<(), Failure> {
        while !self.queue.is_full() {
            let (reached, mut change) = match self.queue.0.last() {
                None => (self.revision, feed.next().await?),
                Some(last) => match feed.try_next()? {
                    Some(change) => (last.revision, change),
                    None => break,
                },
            };

            // The feed starts before the snapshot's revision.
            if change.revision <= reached {
                continue;
            }
            if change.revision != reached + 1 {
                let message =
                    format!("the old cluster skipped from revision {reached} to {}", change.revision);
                return Err(Failure::failed(MIGRATION, message).hint(RESTART_HINT));
            }

            for kv in change.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.leased.record(kv);
            }
            let new = self.new;
            let substituted = self.placeholder.substitute(new, &mut change.events).await;
            substituted.map_err(|status| replay_failure(new, change.revision, &status))?;
            self.queue.0.push(Step::new(change.revision, change.events, change.bytes));
        }
        Ok(())
    }
}

/// Builds the failure for a `revision` that has this `difference` in the new cluster.
fn diverged(revision: i64, difference: &str) -> Failure {
    let message = format!(
        "revision {revision} of the old cluster {difference} in the new one: another client is writing to it, or one of \
         its members has hung and then executed an old request"
    );
    Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(RESTART_HINT)
}

/// Builds the failure for a `revision` that the new cluster rejected.
fn replay_failure(new: &Side, revision: i64, status: &Status) -> Failure {
    new.failure(status).with_context(&format!("while replaying revision {revision}"))
}

/// Builds an idempotent transaction that replays `revision`.
fn replay_txn(revision: i64, events: Vec<Event>) -> pb::TxnRequest {
    let first = events.first().map(|event| not_applied_guard(revision, event));
    let operations = events.into_iter().filter_map(operation).collect();
    pb::TxnRequest { compare: first.unwrap_or_default(), success: nested(operations), failure: Vec::new() }
}

/// Returns compares that hold until the event is applied, and fail afterwards whatever happens to its key.
///
/// The exception is a create: a key that was deleted again looks like one that was never created. See
/// [`Step::may_follow`].
fn not_applied_guard(revision: i64, event: &Event) -> Vec<pb::Compare> {
    let key = key_of(event).unwrap_or_default();
    let is_older =
        compare(key.clone(), CompareResult::Less, CompareTarget::Mod, TargetUnion::ModRevision(revision));
    if is_creation(event) {
        return vec![is_older];
    }
    vec![compare(key, CompareResult::Greater, CompareTarget::Version, TargetUnion::Version(0)), is_older]
}

/// Builds a compare on a single key.
pub(super) fn compare(
    key: Bytes,
    result: CompareResult,
    target: CompareTarget,
    operand: TargetUnion,
) -> pb::Compare {
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(operand),
    }
}

fn is_deletion(event: &Event) -> bool {
    event.r#type == i32::from(EventType::Delete)
}

fn is_creation(event: &Event) -> bool {
    !is_deletion(event) && event.kv.as_ref().is_some_and(|kv| kv.version <= 1)
}

fn key_of(event: &Event) -> Option<Bytes> {
    event.kv.as_ref().map(|kv| kv.key.clone())
}

fn operation(event: Event) -> Option<pb::RequestOp> {
    let is_deletion = is_deletion(&event);
    let KeyValue { key, value, lease, .. } = event.kv?;
    let request = if is_deletion {
        Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
    } else {
        Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
    };
    Some(pb::RequestOp { request: Some(request) })
}

/// Nests `operations` in sub-transactions if there are too many for one list, preserving their order. A lease
/// expiry can delete a thousand keys at once.
pub(super) fn nested(mut operations: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    while operations.len() > MAX_OPS_PER_LIST {
        let group = |operations: &[pb::RequestOp]| {
            let txn = pb::TxnRequest { success: operations.to_vec(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
        };
        operations = operations.chunks(MAX_OPS_PER_LIST).map(group).collect();
    }
    operations
}

#[cfg(test)]
mod tests;
