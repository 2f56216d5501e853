//! Replays the old cluster's changes on the new one, in order, with one transaction per revision.
//!
//! Every change keeps its revision, so clients can resume from a revision that they saved. No other client
//! may write to the new cluster during the replay; such a write is detected at the next revision.
//!
//! Transactions are pipelined, because several take hardly longer than one. Each is guarded on its
//! predecessor: if it arrives out of order, it changes nothing and is resent.
//!
//! Leases are attached only at the end. Otherwise a leased key would expire whenever this command paused for
//! longer than the TTL, and shift every later revision.

use bytes::Bytes;
use futures_util::future::join_all;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::event::EventType;
use kvorum_etcd_proto::mvccpb::{Event, KeyValue};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use super::change_feed::{Change, Feed};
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
    pub(super) new: &'a Side,
    /// The last replayed revision.
    pub(super) revision: i64,
    /// Revisions waiting to be replayed.
    steps: Vec<Step>,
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
    bytes: usize,
}

impl Step {
    fn new(Change { revision, events, bytes, .. }: Change) -> Self {
        Self { revision, marker_key: marker_key(&events), txn: replay_txn(revision, events), bytes }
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

impl<'a> Replay<'a> {
    pub(super) fn new(new: &'a Side, revision: i64) -> Self {
        Self { new, revision, steps: Vec::new(), leased: LeasedKeys::default() }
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
        self.fill_batch(feed).await?;

        // Send all steps at once. A guard makes a step fail if it arrives before its predecessor has been applied.
        let new = self.new;
        let previous = std::iter::once(None).chain(self.steps.iter().map(Some));
        let sent =
            self.steps.iter().zip(previous).map(|(step, previous)| new.txn(step.guarded_txn(previous)));
        let responses = join_all(sent).await;

        // Count the leading steps that were applied. One whose guard failed stays queued, with those after it.
        let mut done = 0;
        for (step, response) in self.steps.iter().zip(responses) {
            let response = response.map_err(|status| replay_failure(new, step.revision, &status))?;
            if !response.succeeded && done > 0 {
                break;
            }
            let reached = revision_of(response.header).map_err(|status| new.failure(&status))?;
            // The first step has no predecessor guard. If its compare fails, an attempt whose response was
            // lost has already applied it, and later steps may have followed.
            let is_applied = reached == step.revision || (!response.succeeded && reached > step.revision);
            if !is_applied {
                let mismatch = format!("revision {} of the old cluster became {reached}", step.revision);
                let message = format!("{mismatch} in the new one: another client is writing to it");
                return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(RESTART_HINT));
            }
            self.revision = step.revision;
            done += 1;
        }
        self.steps.drain(..done);
        Ok(())
    }

    /// Fills the next batch from the feed, with at least one change.
    async fn fill_batch(&mut self, feed: &mut Feed) -> Result<(), Failure> {
        loop {
            let bytes: usize = self.steps.iter().map(|step| step.bytes).sum();
            let is_full = self.steps.len() >= MAX_BATCH_TXNS || bytes >= MAX_BATCH_BYTES;
            let (reached, change) = match self.steps.last() {
                None => (self.revision, feed.next().await?),
                // A step without a marker key gives its successor nothing to guard on.
                Some(last) if is_full || last.marker_key.is_none() => return Ok(()),
                Some(last) => match feed.try_next()? {
                    Some(change) => (last.revision, change),
                    None => return Ok(()),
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
            self.steps.push(Step::new(change));
        }
    }
}

/// Builds the failure for a `revision` that the new cluster rejected.
fn replay_failure(new: &Side, revision: i64, status: &Status) -> Failure {
    let failure = new.failure(status).with_context(&format!("while replaying revision {revision}"));
    let message = status.message();
    // Other messages can quote a key.
    if message.starts_with("etcdserver: too many operations") || message == "etcdserver: request is too large"
    {
        return failure.hint("increase --max-txn-ops or --max-request-bytes on the new cluster");
    }
    failure
}

/// Returns the last key written by `events`.
fn marker_key(events: &[Event]) -> Option<Bytes> {
    let last_put = events.iter().rfind(|event| !is_deletion(event))?;
    last_put.kv.as_ref().map(|kv| kv.key.clone())
}

/// Builds an idempotent transaction that replays `revision`.
fn replay_txn(revision: i64, events: Vec<Event>) -> pb::TxnRequest {
    let first = events.first().map(|event| not_applied_guard(revision, event));
    let operations = events.into_iter().filter_map(operation).collect();
    pb::TxnRequest { compare: first.unwrap_or_default(), success: nested(operations), failure: Vec::new() }
}

/// Returns compares that hold until the event is applied, and fail afterwards whatever happens to its key.
///
/// The exception is a create: a key that was deleted again looks like one that was never created.
fn not_applied_guard(revision: i64, event: &Event) -> Vec<pb::Compare> {
    let (key, version) = event.kv.as_ref().map(|kv| (kv.key.clone(), kv.version)).unwrap_or_default();
    let is_older =
        compare(key.clone(), CompareResult::Less, CompareTarget::Mod, TargetUnion::ModRevision(revision));
    if is_deletion(event) || version > 1 {
        vec![compare(key, CompareResult::Greater, CompareTarget::Version, TargetUnion::Version(0)), is_older]
    } else {
        vec![is_older]
    }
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

fn operation(event: Event) -> Option<pb::RequestOp> {
    let is_deletion = is_deletion(&event);
    let KeyValue { key, value, .. } = event.kv?;
    let request = if is_deletion {
        Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
    } else {
        Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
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
mod tests {
    use super::*;

    fn event(kind: EventType, key: &str) -> Event {
        let kv = KeyValue {
            key: key.to_owned().into(),
            value: "v".into(),
            lease: 7,
            mod_revision: 9,
            ..Default::default()
        };
        Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }
    }

    /// Returns the modified keys in order, and the summed length of the nested lists along the longest path.
    fn flatten(operations: &[pb::RequestOp]) -> (Vec<Bytes>, usize) {
        let (mut keys, mut deepest) = (Vec::new(), 0);
        for operation in operations {
            match operation.request.as_ref().unwrap() {
                Request::RequestPut(put) => keys.push(put.key.clone()),
                Request::RequestDeleteRange(delete) => keys.push(delete.key.clone()),
                Request::RequestTxn(txn) => {
                    let (inner, depth) = flatten(&txn.success);
                    keys.extend(inner);
                    deepest = deepest.max(depth);
                }
                Request::RequestRange(_) => panic!("unexpected range request"),
            }
        }
        (keys, operations.len() + deepest)
    }

    #[test]
    fn large_revision_fits_one_txn_in_order() {
        for count in [1, MAX_OPS_PER_LIST, MAX_OPS_PER_LIST + 1, 1_000, 74_088] {
            let events: Vec<_> =
                (0..count).map(|number| event(EventType::Delete, &number.to_string())).collect();
            let expected: Vec<_> = (0..count).map(|number| Bytes::from(number.to_string())).collect();
            let txn = replay_txn(9, events);
            let (keys, operations) = flatten(&txn.success);
            assert!(keys == expected && operations <= 128, "{count}: {operations}");
        }
    }

    #[test]
    fn replay_txn_is_idempotent_and_omits_lease() {
        let txn = replay_txn(9, vec![event(EventType::Put, "a"), event(EventType::Delete, "b")]);
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((&put.key[..], &put.value[..], put.lease), (&b"a"[..], &b"v"[..], 0));
        assert!(matches!(txn.success[1].request, Some(Request::RequestDeleteRange(_))));
        let [condition] = &txn.compare[..] else { panic!("{txn:?}") };
        assert_eq!(condition.target_union, Some(TargetUnion::ModRevision(9)));
        assert_eq!(condition.result, i32::from(CompareResult::Less));

        let txn = replay_txn(9, vec![event(EventType::Delete, "b")]);
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Version(0)));
        assert_eq!(txn.compare[0].result, i32::from(CompareResult::Greater));
    }

    #[test]
    fn delete_and_update_require_older_existing_key() {
        let mut update = event(EventType::Put, "a");
        update.kv.as_mut().unwrap().version = 2;
        for event in [update, event(EventType::Delete, "a")] {
            let compares = replay_txn(9, vec![event]).compare;
            let operands: Vec<_> = compares.into_iter().filter_map(|compare| compare.target_union).collect();
            assert_eq!(operands, [TargetUnion::Version(0), TargetUnion::ModRevision(9)]);
        }
    }

    #[test]
    fn pipelined_step_is_guarded_on_predecessor() {
        let step = |revision, events: Vec<Event>| {
            let bytes = 0;
            Step { revision, marker_key: marker_key(&events), txn: replay_txn(revision, events), bytes }
        };
        let puts =
            vec![event(EventType::Put, "a"), event(EventType::Put, "b"), event(EventType::Delete, "c")];
        let (first, next) = (step(9, puts), step(10, vec![event(EventType::Delete, "a")]));
        assert_eq!(next.guarded_txn(None), next.txn);
        let txn = next.guarded_txn(Some(&first));
        let [_, _, guard] = &txn.compare[..] else { panic!("{txn:?}") };
        assert_eq!((&guard.key[..], guard.result), (&b"b"[..], i32::from(CompareResult::Equal)));
        assert_eq!(guard.target_union, Some(TargetUnion::ModRevision(9)));
        assert_eq!(next.marker_key, None, "a delete-only step has no marker key");
    }
}
