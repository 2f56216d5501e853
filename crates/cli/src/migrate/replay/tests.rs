//! Tests the replay's transactions, and its batches against a model of etcd that loses responses.

use std::collections::BTreeMap;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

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
        let events: Vec<_> = (0..count).map(|number| event(EventType::Delete, &number.to_string())).collect();
        let expected: Vec<_> = (0..count).map(|number| Bytes::from(number.to_string())).collect();
        let txn = replay_txn(9, events);
        let (keys, operations) = flatten(&txn.success);
        assert!(keys == expected && operations <= 128, "{count}: {operations}");
    }
}

#[test]
fn replay_txn_is_idempotent_and_keeps_the_substituted_lease() {
    let txn = replay_txn(9, vec![event(EventType::Put, "a"), event(EventType::Delete, "b")]);
    let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
    assert_eq!((&put.key[..], &put.value[..], put.lease), (&b"a"[..], &b"v"[..], 7));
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
    let step = |revision, events| Step::new(revision, events, 0);
    let puts = vec![event(EventType::Put, "a"), event(EventType::Put, "b"), event(EventType::Delete, "c")];
    let (first, next) = (step(9, puts), step(10, vec![event(EventType::Delete, "a")]));
    assert_eq!(next.guarded_txn(None), next.txn);
    let txn = next.guarded_txn(Some(&first));
    let [_, _, guard] = &txn.compare[..] else { panic!("{txn:?}") };
    assert_eq!((&guard.key[..], guard.result), (&b"b"[..], i32::from(CompareResult::Equal)));
    assert_eq!(guard.target_union, Some(TargetUnion::ModRevision(9)));
    assert_eq!(next.marker_key, None, "a delete-only step has no marker key");
}

/// The keys of an etcd, and the events of each revision after the first.
#[derive(Debug, Default, PartialEq)]
struct Model {
    keys: BTreeMap<Bytes, KeyValue>,
    history: Vec<Vec<Event>>,
}

impl Model {
    fn revision(&self) -> i64 {
        self.history.len() as i64 + 1
    }

    /// Puts each key that has a value, and deletes the others. Takes a revision if that changes anything.
    fn write(&mut self, writes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let mod_revision = self.revision() + 1;
        let mut events = Vec::new();
        for (key, value) in writes {
            let previous = self.keys.remove(&key);
            let mut kv = KeyValue { key: key.clone(), mod_revision, ..Default::default() };
            let kind = match (value, previous) {
                (None, None) => continue,
                (None, Some(_)) => EventType::Delete,
                (Some(value), previous) => {
                    kv.value = value;
                    kv.version = previous.map_or(1, |previous| previous.version + 1);
                    self.keys.insert(key, kv.clone());
                    EventType::Put
                }
            };
            events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: None });
        }
        if !events.is_empty() {
            self.history.push(events);
        }
    }

    fn holds(&self, compare: &pb::Compare) -> bool {
        let kv = self.keys.get(&compare.key).cloned().unwrap_or_default();
        let ordering = match compare.target_union {
            Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(&revision),
            Some(TargetUnion::Version(version)) => kv.version.cmp(&version),
            _ => panic!("unexpected {compare:?}"),
        };
        match compare.result() {
            CompareResult::Equal => ordering.is_eq(),
            CompareResult::Greater => ordering.is_gt(),
            CompareResult::Less => ordering.is_lt(),
            CompareResult::NotEqual => ordering.is_ne(),
        }
    }

    fn execute(&mut self, txn: &pb::TxnRequest) -> TxnOutcome {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        if succeeded {
            self.write(txn.success.iter().map(|operation| match operation.request.clone() {
                Some(Request::RequestPut(put)) => (put.key, Some(put.value)),
                Some(Request::RequestDeleteRange(delete)) => (delete.key, None),
                other => panic!("unexpected {other:?}"),
            }));
        }
        TxnOutcome { succeeded, revision: self.revision() }
    }

    /// Executes a batch. First come the requests in `lost`, whose responses are lost, and then each request once more,
    /// in ascending order of its `delays`.
    fn execute_batch(&mut self, txns: &[pb::TxnRequest], lost: &[usize], delays: &[u8]) -> Vec<TxnOutcome> {
        for txn in lost.iter().filter_map(|index| txns.get(*index)) {
            self.execute(txn);
        }
        let mut order: Vec<_> = (0..txns.len()).collect();
        order.sort_by_key(|index| delays[*index]);
        let outcomes: BTreeMap<_, _> =
            order.into_iter().map(|index| (index, self.execute(&txns[index]))).collect();
        outcomes.into_values().collect()
    }
}

/// Generates histories of four keys, so that each is often deleted and created again.
fn histories() -> impl Strategy<Value = Model> {
    let writes = btree_map(0..4_u8, prop::option::weighted(0.6, any::<u8>()), 1..3);
    vec(writes, 1..60).prop_map(|revisions| {
        let mut model = Model::default();
        let byte = |byte: u8| Bytes::from(vec![byte]);
        for writes in revisions {
            model.write(writes.into_iter().map(|(key, value)| (byte(key), value.map(byte))));
        }
        model
    })
}

/// Generates the requests of a batch whose responses are lost: all of them in order, or some in any order.
fn losses() -> impl Strategy<Value = Vec<usize>> {
    prop_oneof![Just((0..MAX_BATCH_TXNS).collect()), vec(0..4_usize, 1..12)]
}

proptest! {
    #[test]
    fn replay_is_equal_with_a_loss_at_each_batch(
        old in histories(),
        batches in vec((1..=MAX_BATCH_TXNS, losses(), vec(0..3_u8, MAX_BATCH_TXNS)), 1..20),
    ) {
        let mut feed = old.history.iter().zip(2..).map(|(events, revision)| Step::new(revision, events.clone(), 0));
        let mut new = Model::default();
        let mut queue = Queue::default();
        for (buffered, lost, delays) in batches.iter().cycle() {
            let room = MAX_BATCH_TXNS - queue.0.len();
            queue.0.extend(feed.by_ref().take(room.min(*buffered)));
            if queue.0.is_empty() {
                break;
            }

            let outcomes = new.execute_batch(&queue.batch(), lost, delays);
            let applied = queue.take_applied(&outcomes).map_err(|error| TestCaseError::fail(format!("{error:?}")))?;
            prop_assert!(!applied.is_empty());
        }
        prop_assert_eq!(new, old);
    }
}

#[test]
fn success_at_another_revision_is_a_foreign_write_wherever_it_is_in_the_batch() {
    let outcome = |succeeded, revision| TxnOutcome { succeeded, revision };
    for outcomes in [
        [outcome(true, 10), outcome(false, 10), outcome(false, 10)],
        [outcome(true, 9), outcome(false, 9), outcome(true, 12)],
        [outcome(false, 8), outcome(false, 8), outcome(false, 8)],
    ] {
        let steps = (9..12).map(|revision| Step::new(revision, vec![event(EventType::Put, "a")], 0));
        assert!(Queue(steps.collect()).take_applied(&outcomes).is_err(), "{outcomes:?}");
    }
}
