//! The new cluster repeats what the old one does: one transaction for each revision, in the same order.
//!
//! So each change gets the revision that it has in the old cluster, and programs that remember one go on
//! with it. Nobody else may write to the new cluster meanwhile; whoever does is found out by the next
//! revision.
//!
//! Some are sent at once, for a cluster takes hardly longer for them than for one. Each is carried out only
//! after the one before it: if it has overtaken that, it changes nothing and is sent again.
//!
//! Leases are left out until the end. A key that had one here would end with it as soon as this command
//! was away for longer than that, and everything after would have another revision.

use bytes::Bytes;
use futures_util::future::join_all;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::event::EventType;
use kvorum_etcd_proto::mvccpb::{Event, KeyValue};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use super::change_feed::{Change, Feed};
use super::endpoint::{BEGIN_ANEW, MIGRATION, Side, revision_of};
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// How many operations stand side by side. Servers count the lists that are in one another together, and
/// take 128 unless they are told otherwise: three lists of these, which hold 74,088 operations.
const SIDE_BY_SIDE: usize = 42;
/// Transactions that are sent at once. Of more than these, most would overtake another one.
const SENT_AT_ONCE: usize = 16;
/// Bytes from which on no further one is sent with them.
const BYTES_AT_ONCE: usize = 1 << 20;
/// Revisions between two looks at how far it is.
const TOLD_EVERY: i64 = 100;

/// The new cluster, which is what the old one was at a revision.
pub(super) struct Replay<'a> {
    pub(super) new: &'a Side,
    /// That revision.
    pub(super) revision: i64,
    /// The next revisions, which are to be repeated.
    steps: Vec<Step>,
}

/// One revision as the new cluster is asked for it.
struct Step {
    revision: i64,
    txn: pb::TxnRequest,
    /// A key that it sets, which tells by its revision that this was the last one. One that only deletes
    /// leaves no such trace.
    mark: Option<Bytes>,
    bytes: usize,
}

impl Step {
    fn new(Change { revision, events, bytes, .. }: Change) -> Self {
        Self { revision, mark: mark(&events), txn: same_change(revision, events), bytes }
    }

    /// The transaction, which is carried out only just after `previous`.
    fn after(&self, previous: Option<&Self>) -> pb::TxnRequest {
        let mut txn = self.txn.clone();
        if let Some((mark, revision)) = previous.and_then(|step| Some((step.mark.clone()?, step.revision))) {
            let operand = TargetUnion::ModRevision(revision);
            txn.compare.push(compare(mark, CompareResult::Equal, CompareTarget::Mod, operand));
        }
        txn
    }
}

impl<'a> Replay<'a> {
    pub(super) fn new(new: &'a Side, revision: i64) -> Self {
        Self { new, revision, steps: Vec::new() }
    }

    /// Repeats all changes up to `revision`, and perhaps some more.
    ///
    /// # Errors
    /// As [`Feed::next`] and [`Self::repeat`].
    pub(super) async fn reach(
        &mut self,
        revision: i64,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        while self.revision < revision {
            let before = self.revision;
            self.repeat(feed).await?;
            if self.revision / TOLD_EVERY > before / TOLD_EVERY {
                io.detail(&format!("revision {} of {revision}", self.revision));
            }
        }
        Ok(())
    }

    /// Repeats the changes that have come, or the next one if there are none.
    ///
    /// # Errors
    /// As [`Feed::next`], and when the new cluster refuses a change, or is not what the old one was before.
    pub(super) async fn repeat(&mut self, feed: &mut Feed) -> Result<(), Failure> {
        self.take(feed).await?;
        let new = self.new;
        let previous = std::iter::once(None).chain(self.steps.iter().map(Some));
        let sent = self.steps.iter().zip(previous).map(|(step, previous)| new.txn(step.after(previous)));
        let answers = join_all(sent).await;
        let mut done = 0;
        for (step, answer) in self.steps.iter().zip(answers) {
            let answer = answer.map_err(|status| refused(new, step.revision, &status))?;
            if !answer.succeeded && done > 0 {
                break;
            }
            let reached = revision_of(answer.header).map_err(|status| new.failure(&status))?;
            // The first one waits for nothing: if it is not carried out, an attempt whose answer was lost has
            // done so, and others may have followed.
            let is_there = reached == step.revision || (!answer.succeeded && reached > step.revision);
            if !is_there {
                let places = format!("revision {} of the old cluster became {reached}", step.revision);
                let message = format!("{places} in the new one: somebody else writes there");
                return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(BEGIN_ANEW));
            }
            self.revision = step.revision;
            done += 1;
        }
        self.steps.drain(..done);
        Ok(())
    }

    /// Takes as many of the next changes as can be sent at once, one at least.
    async fn take(&mut self, feed: &mut Feed) -> Result<(), Failure> {
        loop {
            let bytes: usize = self.steps.iter().map(|step| step.bytes).sum();
            let is_full = self.steps.len() >= SENT_AT_ONCE || bytes >= BYTES_AT_ONCE;
            let (reached, change) = match self.steps.last() {
                None => (self.revision, feed.next().await?),
                // Nothing would tell the next one that it is its turn.
                Some(last) if is_full || last.mark.is_none() => return Ok(()),
                Some(last) => match feed.ready()? {
                    Some(change) => (last.revision, change),
                    None => return Ok(()),
                },
            };
            // The changes begin before the copy was made.
            if change.revision <= reached {
                continue;
            }
            if change.revision != reached + 1 {
                let message = format!("the old cluster went from revision {reached} to {}", change.revision);
                return Err(Failure::failed(MIGRATION, message).hint(BEGIN_ANEW));
            }
            self.steps.push(Step::new(change));
        }
    }
}

/// The new cluster's refusal of what was `revision` in the old one.
fn refused(new: &Side, revision: i64, status: &Status) -> Failure {
    let failure = new.failure(status).after(&format!("it was revision {revision}"));
    let said = status.message();
    if said.contains("too many operations") || said.contains("too large") {
        return failure.hint("give the new cluster a larger --max-txn-ops or --max-request-bytes");
    }
    failure
}

/// The last key that is set by these.
fn mark(events: &[Event]) -> Option<Bytes> {
    let last_put = events.iter().rfind(|event| !is_deletion(event))?;
    last_put.kv.as_ref().map(|kv| kv.key.clone())
}

/// The transaction that makes the change of `revision` once, however often it is sent.
fn same_change(revision: i64, events: Vec<Event>) -> pb::TxnRequest {
    let first = events.first().map(|event| is_to_come(revision, event));
    let operations = events.into_iter().filter_map(operation).collect();
    pb::TxnRequest { compare: first.unwrap_or_default(), success: nested(operations), failure: Vec::new() }
}

/// Returns compares that hold until the event has happened, and fail whatever happens to its key later.
///
/// The exception is the creation of a key, which can't be told from a later deletion of it.
fn is_to_come(revision: i64, event: &Event) -> Vec<pb::Compare> {
    let (key, version) = event.kv.as_ref().map(|kv| (kv.key.clone(), kv.version)).unwrap_or_default();
    let is_older =
        compare(key.clone(), CompareResult::Less, CompareTarget::Mod, TargetUnion::ModRevision(revision));
    if is_deletion(event) || version > 1 {
        vec![compare(key, CompareResult::Greater, CompareTarget::Version, TargetUnion::Version(0)), is_older]
    } else {
        vec![is_older]
    }
}

/// A condition on one key.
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

/// The same operations in the same order, in transactions within one another if they are many: the end of
/// a lease may delete a thousand keys at once.
pub(super) fn nested(mut operations: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    while operations.len() > SIDE_BY_SIDE {
        let group = |operations: &[pb::RequestOp]| {
            let txn = pb::TxnRequest { success: operations.to_vec(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
        };
        operations = operations.chunks(SIDE_BY_SIDE).map(group).collect();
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

    /// The keys that are changed, in their order, and how long the lists are that stand in one another.
    fn unfolded(operations: &[pb::RequestOp]) -> (Vec<Bytes>, usize) {
        let (mut keys, mut deepest) = (Vec::new(), 0);
        for operation in operations {
            match operation.request.as_ref().unwrap() {
                Request::RequestPut(put) => keys.push(put.key.clone()),
                Request::RequestDeleteRange(delete) => keys.push(delete.key.clone()),
                Request::RequestTxn(txn) => {
                    let (inner, depth) = unfolded(&txn.success);
                    keys.extend(inner);
                    deepest = deepest.max(depth);
                }
                Request::RequestRange(_) => panic!("nothing is read"),
            }
        }
        (keys, operations.len() + deepest)
    }

    #[test]
    fn many_changes_fit_one_transaction_in_their_order() {
        for count in [1, SIDE_BY_SIDE, SIDE_BY_SIDE + 1, 1_000, 74_088] {
            let events: Vec<_> =
                (0..count).map(|number| event(EventType::Delete, &number.to_string())).collect();
            let expected: Vec<_> = (0..count).map(|number| Bytes::from(number.to_string())).collect();
            let txn = same_change(9, events);
            let (keys, operations) = unfolded(&txn.success);
            assert!(keys == expected && operations <= 128, "{count}: {operations}");
        }
    }

    #[test]
    fn a_change_is_made_once_and_without_its_lease() {
        let txn = same_change(9, vec![event(EventType::Put, "a"), event(EventType::Delete, "b")]);
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((&put.key[..], &put.value[..], put.lease), (&b"a"[..], &b"v"[..], 0));
        assert!(matches!(txn.success[1].request, Some(Request::RequestDeleteRange(_))));
        let [condition] = &txn.compare[..] else { panic!("{txn:?}") };
        assert_eq!(condition.target_union, Some(TargetUnion::ModRevision(9)));
        assert_eq!(condition.result, i32::from(CompareResult::Less));

        let txn = same_change(9, vec![event(EventType::Delete, "b")]);
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Version(0)));
        assert_eq!(txn.compare[0].result, i32::from(CompareResult::Greater));
    }

    #[test]
    fn deletion_and_update_need_a_key_that_exists_and_is_older() {
        let mut update = event(EventType::Put, "a");
        update.kv.as_mut().unwrap().version = 2;
        for event in [update, event(EventType::Delete, "a")] {
            let compares = same_change(9, vec![event]).compare;
            let operands: Vec<_> = compares.into_iter().filter_map(|compare| compare.target_union).collect();
            assert_eq!(operands, [TargetUnion::Version(0), TargetUnion::ModRevision(9)]);
        }
    }

    #[test]
    fn a_change_that_is_sent_with_the_one_before_it_waits_for_that() {
        let step = |revision, events: Vec<Event>| {
            let bytes = 0;
            Step { revision, mark: mark(&events), txn: same_change(revision, events), bytes }
        };
        let puts =
            vec![event(EventType::Put, "a"), event(EventType::Put, "b"), event(EventType::Delete, "c")];
        let (first, next) = (step(9, puts), step(10, vec![event(EventType::Delete, "a")]));
        assert_eq!(next.after(None), next.txn);
        let txn = next.after(Some(&first));
        let [_, _, waits] = &txn.compare[..] else { panic!("{txn:?}") };
        assert_eq!((&waits.key[..], waits.result), (&b"b"[..], i32::from(CompareResult::Equal)));
        assert_eq!(waits.target_union, Some(TargetUnion::ModRevision(9)));
        assert_eq!(next.mark, None, "a deletion leaves no trace");
    }
}
