//! Compares transactions, range reads and compaction with a naive model that keeps the full state of every
//! revision.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_core::command::{
    Compare, DeleteOp, Op, OpOutcome, PutOp, Rejection, Relation, Target, Txn, TxnOutcome,
};
use kvorum_core::keyspace::{KeyRange, RangeRequest, RangeResult, RevisionBounds, Sort, SortBy};
use kvorum_core::memory_budget::MemoryBudget;
use proptest::collection::vec;
use proptest::prelude::*;

use super::fresh;
use crate::range::ITEM_BYTES;
use crate::{
    DeleteLimit, Extent, KeyValue, OLDEST_REVISION, ReadError, Record, ResponseBudget, ScanBudget, Store,
    TxnLimits,
};

const LARGE_BUDGET: usize = 1 << 20;
const ALL: Extent = Extent { keys: u64::MAX, bytes: u64::MAX };
pub(super) const UNLIMITED: DeleteLimit = DeleteLimit {
    keys: u64::MAX,
    key_bytes: u64::MAX,
    value_bytes: u64::MAX,
    memory_bytes: u64::MAX,
    disk_bytes: u64::MAX,
};
pub(super) const NO_LIMITS: TxnLimits = TxnLimits {
    removed: UNLIMITED,
    returned: ALL,
    scanned: ALL,
    rewritten_bytes: u64::MAX,
    overwritten_bytes: u64::MAX,
};

type State = BTreeMap<Bytes, Record>;

/// The state after each revision.
#[derive(Debug)]
struct Model {
    states: BTreeMap<i64, State>,
    revision: i64,
    compacted: i64,
}

impl Model {
    fn new() -> Self {
        let states = BTreeMap::from([(OLDEST_REVISION, State::new())]);
        Self { states, revision: OLDEST_REVISION, compacted: 0 }
    }

    fn now(&self) -> &State {
        &self.states[&self.revision]
    }

    fn read_rejection(&self, at: i64) -> Option<Rejection> {
        if at > self.revision {
            return Some(Rejection::FutureRevision { requested: at, current: self.revision });
        }
        let oldest = self.compacted.max(OLDEST_REVISION);
        (at < oldest).then_some(Rejection::Compacted { requested: at, oldest })
    }

    fn run(&mut self, txn: &Txn) -> Result<TxnOutcome, Rejection> {
        self.check(txn)?;
        let before = self.now().clone();
        let mut run = Run { model: self, before: &before, state: before.clone(), changed: false };
        let outcome = run.branch(txn);
        let Run { state, changed, .. } = run;
        if changed {
            self.revision += 1;
            self.states.insert(self.revision, state);
        }
        Ok(outcome)
    }

    /// Returns the rejection of the first invalid operation in the chosen branches.
    fn check(&self, txn: &Txn) -> Result<(), Rejection> {
        for op in chosen_branch(self.now(), txn).1 {
            match op {
                Op::Txn(nested) => self.check(nested)?,
                Op::Put(put) => {
                    let keeps = put.value.is_none() || put.lease.is_none();
                    if keeps && !self.now().contains_key(&put.key) {
                        return Err(Rejection::KeyNotFound);
                    }
                    // No lease is ever granted here.
                    if let Some(id) = put.lease.filter(|id| *id != 0) {
                        return Err(Rejection::LeaseNotFound { id });
                    }
                }
                Op::Range(RangeRequest { at: Some(at), .. }) => {
                    if let Some(rejection) = self.read_rejection(*at) {
                        return Err(rejection);
                    }
                }
                Op::Range(_) | Op::Delete(_) => {}
            }
        }
        Ok(())
    }
}

/// Returns whether the compares hold, and the operations of the chosen branch.
fn chosen_branch<'t>(state: &State, txn: &'t Txn) -> (bool, &'t [Op]) {
    let holds = txn.compares.iter().all(|compare| {
        let within: Vec<_> = state.iter().filter(|(key, _)| compare.keys.contains(key)).collect();
        if within.is_empty() {
            let absent =
                Record { value: Bytes::new(), create_revision: 0, mod_revision: 0, version: 0, lease: 0 };
            return !matches!(compare.target, Target::Value(_)) && record_matches(compare, &absent);
        }
        within.iter().all(|(_, record)| record_matches(compare, record))
    });
    (holds, if holds { &txn.success } else { &txn.failure })
}

fn record_matches(compare: &Compare, record: &Record) -> bool {
    let (equal, less) = match &compare.target {
        Target::Version(given) => (record.version == *given, record.version < *given),
        Target::CreateRevision(given) => (record.create_revision == *given, record.create_revision < *given),
        Target::ModRevision(given) => (record.mod_revision == *given, record.mod_revision < *given),
        Target::Lease(given) => (record.lease == *given, record.lease < *given),
        Target::Value(given) => (record.value == *given, record.value < *given),
    };
    match compare.relation {
        Relation::Equal => equal,
        Relation::NotEqual => !equal,
        Relation::Less => less,
        Relation::Greater => !less && !equal,
    }
}

/// A transaction in progress.
struct Run<'m> {
    model: &'m Model,
    before: &'m State,
    state: State,
    changed: bool,
}

impl Run<'_> {
    fn revision(&self) -> i64 {
        self.model.revision + i64::from(self.changed)
    }

    fn branch(&mut self, txn: &Txn) -> TxnOutcome {
        let (succeeded, ops) = chosen_branch(self.before, txn);
        let responses = ops.iter().map(|op| self.op(op)).collect();
        TxnOutcome { succeeded, responses, ..TxnOutcome::default() }
    }

    fn op(&mut self, op: &Op) -> OpOutcome {
        match op {
            Op::Txn(nested) => OpOutcome::Txn(self.branch(nested)),
            Op::Range(request) => OpOutcome::Range {
                revision: self.revision(),
                found: find(request.at.map_or(&self.state, |at| &self.model.states[&at]), request),
            },
            Op::Put(put) => {
                let previous = self.state.get(&put.key).cloned();
                self.changed = true;
                let revision = self.revision();
                let kept = previous.as_ref();
                let record = Record {
                    // A key that the same transaction deleted has no value or lease to keep.
                    value: put.value.clone().or(kept.map(|kept| kept.value.clone())).unwrap_or_default(),
                    create_revision: kept.map_or(revision, |kept| kept.create_revision),
                    mod_revision: revision,
                    version: kept.map_or(1, |kept| kept.version + 1),
                    lease: put.lease.or(kept.map(|kept| kept.lease)).unwrap_or_default(),
                };
                self.state.insert(put.key.clone(), record);
                let previous = previous.filter(|_| put.want_previous);
                OpOutcome::Put {
                    revision,
                    previous: previous.map(|record| KeyValue { key: put.key.clone(), record }),
                }
            }
            Op::Delete(delete) => {
                let mut previous = Vec::new();
                self.state.retain(|key, record| {
                    let stays = !delete.keys.contains(key);
                    if !stays {
                        previous.push(KeyValue { key: key.clone(), record: record.clone() });
                    }
                    stays
                });
                self.changed |= !previous.is_empty();
                let count = previous.len() as u64;
                if !delete.want_previous {
                    previous.clear();
                }
                OpOutcome::Deleted { revision: self.revision(), count, previous }
            }
        }
    }
}

fn find(state: &State, request: &RangeRequest) -> RangeResult {
    let within: Vec<_> = state.iter().filter(|(key, _)| request.keys.contains(key)).collect();
    let mut result = RangeResult { count: within.len() as u64, ..RangeResult::default() };
    if request.count_only {
        return result;
    }
    let admitted = |record: &Record| request.revisions.matches(record.create_revision, record.mod_revision);
    let mut items: Vec<_> = within
        .into_iter()
        .filter(|(_, record)| admitted(record))
        .map(|(key, record)| KeyValue { key: key.clone(), record: record.clone() })
        .collect();
    let admitted = items.len() as u64;
    if let Some(Sort { by, descending, first_only }) = request.sort {
        if let Some(limit) = request.limit.filter(|_| first_only) {
            items.truncate(limit as usize + 1);
        }
        // The numbers are positive, so their big-endian bytes sort correctly.
        let sort_key = |item: &KeyValue| match by {
            SortBy::Key => item.key.to_vec(),
            SortBy::Value => item.record.value.to_vec(),
            SortBy::Version => item.record.version.to_be_bytes().to_vec(),
            SortBy::CreateRevision => item.record.create_revision.to_be_bytes().to_vec(),
            SortBy::ModRevision => item.record.mod_revision.to_be_bytes().to_vec(),
        };
        items.sort_by(|a, b| {
            let order = sort_key(a).cmp(&sort_key(b));
            if descending { order.reverse() } else { order }
        });
    }
    if let Some(limit) = request.limit {
        result.more = admitted > limit;
        items.truncate(limit as usize);
    }
    if request.keys_only {
        for item in &mut items {
            item.record.value = Bytes::new();
        }
    }
    result.items = items;
    result
}

fn key() -> impl Strategy<Value = Bytes> {
    proptest::sample::select(vec!["a", "a\0", "ab", "b", "c"]).prop_map(Bytes::from)
}

fn value() -> impl Strategy<Value = Bytes> {
    proptest::sample::select(vec!["", "1", "2", "10"]).prop_map(Bytes::from)
}

fn keys() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        4 => key().prop_map(KeyRange::One),
        1 => key().prop_map(KeyRange::From),
        1 => Just(KeyRange::all()),
        2 => (key(), key()).prop_map(|(start, end)| KeyRange::Between { start, end }),
    ]
}

fn request() -> impl Strategy<Value = RangeRequest> {
    let by = prop_oneof![
        Just(SortBy::Key),
        Just(SortBy::Version),
        Just(SortBy::CreateRevision),
        Just(SortBy::ModRevision),
        Just(SortBy::Value),
    ];
    let sort = proptest::option::of(
        (by, any::<bool>(), any::<bool>()).prop_map(|(by, descending, first_only)| Sort {
            by,
            descending,
            first_only,
        }),
    );
    let bound = || prop_oneof![3 => Just(0_i64), 1 => 1_i64..12];
    let bounds =
        [bound(), bound(), bound(), bound()].prop_map(|[min_mod, max_mod, min_create, max_create]| {
            RevisionBounds { min_mod, max_mod, min_create, max_create }
        });
    let bounds = prop_oneof![3 => Just(RevisionBounds::default()), 1 => bounds];
    let at = prop_oneof![3 => Just(None), 1 => (0_i64..25).prop_map(Some)];
    (keys(), at, proptest::option::of(0_u64..4), sort, any::<bool>(), any::<bool>(), bounds).prop_map(
        |(keys, at, limit, sort, keys_only, count_only, revisions)| RangeRequest {
            keys,
            at,
            limit,
            sort,
            keys_only,
            count_only,
            revisions,
        },
    )
}

fn compare() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        (0_i64..4).prop_map(Target::Version),
        (0_i64..12).prop_map(Target::CreateRevision),
        (0_i64..12).prop_map(Target::ModRevision),
        (0_i64..2).prop_map(Target::Lease),
        value().prop_map(Target::Value),
    ];
    let relation = prop_oneof![
        Just(Relation::Equal),
        Just(Relation::NotEqual),
        Just(Relation::Greater),
        Just(Relation::Less)
    ];
    (keys(), target, relation).prop_map(|(keys, target, relation)| Compare { keys, target, relation })
}

fn txn() -> impl Strategy<Value = Txn> {
    let put = (
        key(),
        prop_oneof![5 => value().prop_map(Some), 1 => Just(None)],
        prop_oneof![6 => Just(Some(0)), 1 => Just(None), 1 => Just(Some(7))],
        any::<bool>(),
    )
        .prop_map(|(key, value, lease, want_previous)| Op::Put(PutOp { key, value, lease, want_previous }));
    let delete = (keys(), any::<bool>())
        .prop_map(|(keys, want_previous)| Op::Delete(DeleteOp { keys, want_previous }));
    let op = prop_oneof![5 => put, 2 => delete, 3 => request().prop_map(Op::Range)].boxed();
    let txn = |op: BoxedStrategy<Op>| {
        (vec(compare(), 0..3), vec(op.clone(), 0..4), vec(op, 0..3))
            .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
    };
    txn(prop_oneof![5 => op.clone(), 1 => txn(op).prop_map(Op::Txn)].boxed())
}

#[derive(Debug, Clone)]
enum Step {
    /// Applied as one batch.
    Txns(Vec<Txn>),
    Compact(i64),
    /// Bumps the revision by this much.
    Bump(i64),
    Reclaim,
    Read(RangeRequest),
    ReadTxn(Txn),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => vec(txn(), 1..4).prop_map(Step::Txns),
        1 => (-1_i64..25).prop_map(Step::Compact),
        1 => (-1_i64..6).prop_map(Step::Bump),
        1 => Just(Step::Reclaim),
        4 => request().prop_map(Step::Read),
        1 => txn().prop_map(Step::ReadTxn),
    ];
    vec(step, 1..12)
}

fn reads_history(ops: &[Op]) -> bool {
    ops.iter().any(|op| match op {
        Op::Range(request) => request.at.is_some(),
        Op::Txn(txn) => reads_history(&txn.success) || reads_history(&txn.failure),
        Op::Put(_) | Op::Delete(_) => false,
    })
}

fn apply(store: &Store, model: &mut Model, txns: &[Txn]) {
    let mut session = store.begin();
    for txn in txns {
        if (reads_history(&txn.success) || reads_history(&txn.failure)) && !session.is_untouched() {
            session.commit().unwrap();
            session = store.begin();
        }
        let found = session.run(txn, true, &mut ResponseBudget::new(LARGE_BUDGET), NO_LIMITS).unwrap();
        assert_eq!(found, model.run(txn), "{txn:?}");
        assert_eq!(session.revision(), model.revision);
    }
    session.commit().unwrap();
}

fn rejection(error: ReadError) -> Rejection {
    match error {
        ReadError::Compacted { requested, oldest } => Rejection::Compacted { requested, oldest },
        ReadError::FutureRevision { requested, current } => Rejection::FutureRevision { requested, current },
        error @ (ReadError::Stopped | ReadError::Storage(_)) => panic!("{error}"),
    }
}

fn reclaim(store: &Store) {
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(250))]

    #[test]
    fn txns_reads_and_compactions_match_model(steps in steps()) {
        let (_dir, store) = fresh();
        let mut model = Model::new();
        for step in steps {
            match step {
                Step::Txns(txns) => apply(&store, &mut model, &txns),
                Step::Compact(revision) => {
                    let mut session = store.begin();
                    let compacted = session.compact(revision);
                    session.commit().unwrap();
                    if revision > model.revision {
                        assert!(matches!(compacted, Err(ReadError::FutureRevision { .. })));
                    } else if revision < 0 || (revision <= model.compacted && model.compacted > 0) {
                        assert!(matches!(compacted, Err(ReadError::Compacted { .. })));
                    } else {
                        prop_assert!(compacted.is_ok());
                        model.compacted = revision;
                    }
                }
                Step::Bump(by) => {
                    let revision = model.revision + by;
                    let mut session = store.begin();
                    prop_assert_eq!(session.bump_revision(revision).unwrap(), by > 0);
                    session.commit().unwrap();
                    if by > 0 {
                        let state = model.now().clone();
                        model.states.insert(revision, state);
                        (model.revision, model.compacted) = (revision, revision);
                    }
                }
                Step::Reclaim => reclaim(&store),
                Step::Read(request) => {
                    let expected = match request.at.and_then(|at| model.read_rejection(at)) {
                        Some(rejection) => Err(rejection),
                        None => Ok((
                            model.revision,
                            find(request.at.map_or(model.now(), |at| &model.states[&at]), &request),
                        )),
                    };
                    prop_assert_eq!(store.read(&request, &mut ResponseBudget::new(LARGE_BUDGET), &ScanBudget::unlimited()).map_err(rejection), expected, "{:?}", request);
                }
                Step::ReadTxn(txn) if txn.is_read_only() => {
                    let found = store.read_txn(&txn, &mut ResponseBudget::new(LARGE_BUDGET), &ScanBudget::unlimited()).map_err(rejection);
                    let expected = model.run(&txn).map(|outcome| (model.revision, outcome));
                    prop_assert_eq!(found, expected, "{:?}", txn);
                }
                Step::ReadTxn(_) => {}
            }
        }
        // Exactly the uncompacted revisions are still readable.
        reclaim(&store);
        for at in 0..=model.revision + 1 {
            let request = RangeRequest { at: Some(at), ..RangeRequest::new(KeyRange::all()) };
            let expected = match model.read_rejection(at) {
                Some(rejection) => Err(rejection),
                None => Ok((model.revision, find(&model.states[&at], &request))),
            };
            prop_assert_eq!(store.read(&request, &mut ResponseBudget::new(LARGE_BUDGET), &ScanBudget::unlimited()).map_err(rejection), expected);
        }
    }
}

fn range_of(items: usize) -> (tempfile::TempDir, Store) {
    let (dir, store) = fresh();
    let mut session = store.begin();
    for number in 0..items {
        session.put(format!("key {number:04}").into(), vec![7; 100].into(), 0).unwrap();
    }
    session.commit().unwrap();
    (dir, store)
}

#[test]
fn oversized_response_is_truncated() {
    let (_dir, store) = range_of(200);
    let all = RangeRequest::new(KeyRange::all());
    let (_, found) = store.read(&all, &mut ResponseBudget::new(10_000), &ScanBudget::unlimited()).unwrap();
    assert!(found.truncated && found.items.len() < 200);
    let few = RangeRequest { limit: Some(3), ..all.clone() };
    let (_, found) = store.read(&few, &mut ResponseBudget::new(10_000), &ScanBudget::unlimited()).unwrap();
    assert_eq!((found.items.len(), found.more, found.count, found.truncated), (3, true, 200, false));
    // A sorted read with a small limit needs only a small budget, however large the range is.
    let sort = Some(Sort::descending(SortBy::ModRevision));
    let (_, found) = store
        .read(&RangeRequest { sort, ..few }, &mut ResponseBudget::new(10_000), &ScanBudget::unlimited())
        .unwrap();
    assert_eq!((found.items[0].key.as_ref(), found.truncated), (b"key 0199".as_slice(), false));
}

#[test]
fn read_reserves_inflight_memory_and_truncates_when_denied() {
    let (_dir, store) = range_of(2_000);
    let all = RangeRequest::new(KeyRange::all());
    let inflight = MemoryBudget::new(size_of_items(2_100));
    let read = |request: &RangeRequest| {
        let mut budget = ResponseBudget::tracked(LARGE_BUDGET, inflight.reserve());
        let (_, found) = store.read(request, &mut budget, &ScanBudget::unlimited()).unwrap();
        assert_eq!(found.truncated, budget.denied_bytes().is_some());
        (found, budget)
    };
    let (found, budget) = read(&all);
    let counted = budget.into_reservation();
    assert_eq!(
        (found.items.len(), counted.count(), inflight.reserved()),
        (2_000, size_of_items(2_000), size_of_items(2_000))
    );
    let (found, budget) = read(&all);
    assert!(found.truncated && found.items.len() < 2_000);
    drop(budget);
    // Small responses reserve nothing, even if more was read to sort them.
    let sort = Some(Sort::descending(SortBy::Value));
    for few in [RangeRequest { limit: Some(9), ..all.clone() }, RangeRequest { limit: Some(9), sort, ..all }]
    {
        let (found, budget) = read(&few);
        assert_eq!((found.items.len(), budget.into_reservation().count()), (9, 0));
    }
    drop(counted);
    assert_eq!(inflight.reserved(), 0);
}

fn one(key: &'static str) -> KeyRange {
    KeyRange::One(key.into())
}

fn between(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::Between { start: start.into(), end: end.into() }
}

fn all_of(ops: Vec<Op>) -> Txn {
    Txn { success: ops, ..Txn::default() }
}

/// Returns the budget that `items` items of [`range_of`] use.
fn size_of_items(items: usize) -> usize {
    items * ("key 0000".len() + 100 + ITEM_BYTES)
}

/// Returns each range's item count and whether it was truncated.
fn range_results(done: &TxnOutcome) -> Vec<(usize, bool)> {
    let results_of = |response: &OpOutcome| match response {
        OpOutcome::Range { revision: _, found } => vec![(found.items.len(), found.truncated)],
        OpOutcome::Txn(nested) => range_results(nested),
        OpOutcome::Put { .. } | OpOutcome::Deleted { .. } => Vec::new(),
    };
    done.responses.iter().flat_map(results_of).collect()
}

#[test]
fn txn_ranges_share_one_response_budget() {
    let (_dir, store) = range_of(20);
    let range = |keys| Op::Range(RangeRequest::new(keys));
    let txn = all_of(vec![
        range(KeyRange::all()),
        Op::Txn(all_of(vec![range(one("key 0007")), Op::Txn(Txn::from_op(range(KeyRange::all())))])),
        range(one("key 0008")),
    ]);
    let read = |max_bytes| {
        range_results(
            &store.read_txn(&txn, &mut ResponseBudget::new(max_bytes), &ScanBudget::unlimited()).unwrap().1,
        )
    };
    assert_eq!(read(size_of_items(42)), [(20, false), (1, false), (20, false), (1, false)]);
    assert_eq!(read(size_of_items(42) - 1), [(20, false), (1, false), (20, false), (0, true)]);
    assert_eq!(read(size_of_items(41) - 1), [(20, false), (1, false), (20, true), (0, true)]);
    assert_eq!(read(size_of_items(21) - 1), [(20, false), (0, true), (0, true), (0, true)]);

    let mut session = store.begin();
    let whole =
        session.run(&txn, true, &mut ResponseBudget::new(size_of_items(42)), NO_LIMITS).unwrap().unwrap();
    assert_eq!(range_results(&whole), read(LARGE_BUDGET));
    let truncated =
        session.run(&txn, true, &mut ResponseBudget::new(size_of_items(42) - 1), NO_LIMITS).unwrap();
    assert_eq!(truncated, Err(Rejection::ResponseUnavailable { revision: 21 }));
}

#[test]
fn discarded_range_items_release_their_budget() {
    let (_dir, store) = range_of(20);
    let sort = Some(Sort::descending(SortBy::Key));
    let last = RangeRequest { sort, limit: Some(2), ..RangeRequest::new(KeyRange::all()) };
    let txn = all_of(vec![Op::Range(last); 8]);
    let mut session = store.begin();
    let mut budget = ResponseBudget::new(size_of_items(20));
    session.run(&txn, true, &mut budget, NO_LIMITS).unwrap().unwrap();
    // The last range briefly holds five items, on top of the others' fourteen.
    assert!(budget.used_more_than(size_of_items(19) - 1) && !budget.used_more_than(size_of_items(19)));
}

#[test]
fn previous_values_share_budget_and_txn_still_applies() {
    let (_dir, store) = range_of(20);
    let key = Bytes::from("key 0000");
    let put = PutOp { key, value: Some("new".into()), lease: Some(0), want_previous: true };
    let delete = DeleteOp { keys: between("key 0001", "l"), want_previous: true };
    let txn = all_of(vec![Op::Put(put), Op::Txn(Txn::from_op(Op::Delete(delete)))]);

    // Dropping the session discards the changes.
    let whole =
        store.begin().run(&txn, true, &mut ResponseBudget::new(size_of_items(20)), NO_LIMITS).unwrap();
    assert_eq!(whole.map(|done| done.responses.len()), Ok(2));
    let mut budget = ResponseBudget::new(0);
    let without_responses = store.begin().run(&txn, false, &mut budget, NO_LIMITS).unwrap();
    assert_eq!(without_responses, Ok(TxnOutcome { succeeded: true, ..TxnOutcome::default() }));
    assert!(!budget.used_more_than(0), "no response was requested");

    let mut session = store.begin();
    let truncated =
        session.run(&txn, true, &mut ResponseBudget::new(size_of_items(20) - 1), NO_LIMITS).unwrap();
    assert_eq!(truncated, Err(Rejection::ResponseUnavailable { revision: 22 }));
    session.commit().unwrap();
    let (_, remaining) = store
        .read(
            &RangeRequest::new(KeyRange::all()),
            &mut ResponseBudget::new(LARGE_BUDGET),
            &ScanBudget::unlimited(),
        )
        .unwrap();
    let remaining: Vec<_> = remaining.items.into_iter().map(|item| (item.key, item.record.value)).collect();
    assert_eq!(remaining, [(Bytes::from("key 0000"), Bytes::from("new"))]);
}

#[test]
fn txn_reports_first_invalid_op() {
    let (_dir, store) = range_of(1);
    let future = Op::Range(RangeRequest { at: Some(99), ..RangeRequest::new(KeyRange::all()) });
    let keeps_nothing =
        Op::Put(PutOp { key: "absent".into(), value: Some("v".into()), lease: None, want_previous: false });
    let within = |op: &Op| Op::Txn(all_of(vec![op.clone()]));
    let run = |ops: Vec<Op>| {
        let mut budget = ResponseBudget::new(LARGE_BUDGET);
        store.begin().run(&all_of(ops), true, &mut budget, NO_LIMITS).unwrap().unwrap_err()
    };
    let is_future = |rejection| matches!(rejection, Rejection::FutureRevision { requested: 99, .. });
    assert!(is_future(run(vec![future.clone(), keeps_nothing.clone()])));
    assert!(is_future(run(vec![within(&future), keeps_nothing.clone()])));
    assert_eq!(run(vec![keeps_nothing.clone(), future.clone()]), Rejection::KeyNotFound);
    assert_eq!(run(vec![within(&keeps_nothing), future]), Rejection::KeyNotFound);
}

#[test]
fn txn_over_delete_limit_is_rejected_without_changes() {
    let (_dir, store) = range_of(10);
    let delete = |keys| Op::Delete(DeleteOp { keys, want_previous: false });
    let put = PutOp { key: "a".into(), value: Some("v".into()), lease: Some(0), want_previous: false };
    let txn = all_of(vec![
        Op::Put(put),
        delete(between("key 0000", "key 0004")),
        Op::Txn(all_of(vec![delete(between("key 0004", "key 0008")), delete(one("absent"))])),
        delete(one("key 0008")),
    ]);
    let run = |txn: &Txn, removed, returned| {
        let mut session = store.begin();
        let limits = TxnLimits { removed, returned, ..NO_LIMITS };
        let done = session.run(txn, true, &mut ResponseBudget::new(LARGE_BUDGET), limits).unwrap();
        assert_eq!(done.is_err(), session.is_untouched() && session.revision() == 11, "{done:?}");
        done.map(|_| ())
    };
    let rejected = |max_keys, max_bytes| Err(Rejection::DeletionTooLarge { max_keys, max_bytes });
    let (exact, none) =
        (DeleteLimit { keys: 9, key_bytes: 72, value_bytes: 900, ..UNLIMITED }, Extent { keys: 0, bytes: 0 });
    assert_eq!(run(&txn, exact, none), Ok(()));
    assert_eq!(run(&txn, DeleteLimit { keys: 8, ..exact }, none), rejected(8, 900));
    assert_eq!(run(&txn, DeleteLimit { key_bytes: 71, ..exact }, none), rejected(9, 71));
    assert_eq!(run(&txn, DeleteLimit { value_bytes: 899, ..exact }, none), rejected(9, 899));

    let returning = Op::Delete(DeleteOp { keys: between("key 0000", "key 0002"), want_previous: true });
    let txn = all_of(vec![returning, delete(between("key 0002", "key 0009"))]);
    assert_eq!(run(&txn, exact, Extent { keys: 2, bytes: 216 }), Ok(()));
    assert_eq!(run(&txn, exact, Extent { keys: 2, bytes: 215 }), rejected(2, 215));
}

#[test]
fn txn_over_scan_limit_is_rejected_deterministically_without_changes() {
    let (_dir, store) = range_of(10);
    let mut session = store.begin();
    session.delete("key 0009".into()).unwrap();
    session.commit().unwrap();
    let put = PutOp { key: "a".into(), value: Some("v".into()), lease: Some(0), want_previous: false };
    let count = |at| RangeRequest { count_only: true, at, ..RangeRequest::new(KeyRange::all()) };
    let exist =
        Compare { keys: between("key", "key 0005"), target: Target::Version(0), relation: Relation::Greater };
    let txn = Txn {
        compares: vec![exist],
        success: vec![
            Op::Put(put),
            Op::Range(RangeRequest { limit: Some(1), ..count(None) }),
            Op::Txn(Txn::from_op(Op::Range(count(Some(11))))),
            Op::Range(RangeRequest::new(one("key 0001"))),
        ],
        failure: vec![Op::Range(count(None)); 9],
    };
    // 5 compared keys, 9 current keys and the one just put, 10 historical keys, the old version of the one that
    // has since been deleted, and a single key.
    let scanned = Extent { keys: 27, bytes: u64::MAX };
    for wants_responses in [true, false] {
        for (scanned, is_executed) in [
            (scanned, true),
            (Extent { keys: 26, ..scanned }, false),
            (Extent { bytes: 24 * 100, ..scanned }, false),
        ] {
            let mut session = store.begin();
            let limits = TxnLimits { scanned, ..NO_LIMITS };
            let done =
                session.run(&txn, wants_responses, &mut ResponseBudget::new(LARGE_BUDGET), limits).unwrap();
            assert_eq!((done.is_ok(), session.is_untouched()), (is_executed, !is_executed), "{done:?}");
            if !is_executed {
                let rejection = Rejection::ScanTooLarge { max_keys: scanned.keys, max_bytes: scanned.bytes };
                assert_eq!(done, Err(rejection));
            }
        }
    }
}

#[test]
fn compacted_history_does_not_count_towards_scan_limit() {
    let (_dir, store) = fresh();
    for key in 0..20 {
        let mut session = store.begin();
        session.put(format!("{key}").into(), "v".into(), 0).unwrap();
        session.delete(format!("{key}").into()).unwrap();
        session.commit().unwrap();
    }
    let at = store.revision() - 1;
    let limits = TxnLimits { scanned: Extent { keys: 2, bytes: 100 }, ..NO_LIMITS };
    let past = Txn::from_op(Op::Range(RangeRequest { at: Some(at), ..RangeRequest::new(KeyRange::all()) }));
    let run = || store.begin().run(&past, true, &mut ResponseBudget::new(LARGE_BUDGET), limits).unwrap();
    assert!(matches!(run(), Err(Rejection::ScanTooLarge { .. })), "retained deletions count");
    let mut session = store.begin();
    session.compact(at).unwrap();
    session.commit().unwrap();
    let before = run();
    assert!(before.is_ok(), "{before:?}");
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(30)).unwrap());
    assert_eq!(run(), before);
}

#[test]
fn delete_limit_ignores_branch_not_taken() {
    let (_dir, store) = range_of(10);
    let delete = Op::Delete(DeleteOp { keys: KeyRange::all(), want_previous: false });
    let never = Compare { keys: one("key 0000"), target: Target::Version(7), relation: Relation::Equal };
    let txn = Txn { compares: vec![never], success: vec![delete], failure: Vec::new() };
    let nothing = TxnLimits { removed: DeleteLimit { keys: 0, ..UNLIMITED }, ..NO_LIMITS };
    let done = store.begin().run(&txn, true, &mut ResponseBudget::new(LARGE_BUDGET), nothing).unwrap();
    assert_eq!(done, Ok(TxnOutcome::default()));
}

#[test]
fn events_are_batched_by_count_and_size() {
    let (_dir, store) = range_of(50);
    let revisions = |from, limit, max_bytes| {
        let events = store.events(from, limit, max_bytes, None).unwrap();
        events.into_iter().map(|batch| batch.revision).collect::<Vec<_>>()
    };
    assert_eq!(revisions(2, 3, LARGE_BUDGET), [2, 3, 4]);
    // Each event is 108 bytes, and the batch ends with the one that reaches the limit.
    assert_eq!(revisions(2, 50, 109), [2, 3]);
    assert_eq!(revisions(2, 50, 108), [2]);
    assert_eq!(revisions(40, 50, 0), [40], "at least one");
    assert_eq!(revisions(60, 50, 0), [0_i64; 0]);
}

#[test]
fn compaction_deletes_old_history_and_keeps_readable_revisions() {
    use crate::engine::Scan;
    use crate::schema;

    let (_dir, store) = fresh();
    for number in 0..10_000 {
        let mut session = store.begin();
        session.put(format!("key {}", number % 10).into(), vec![7; 50].into(), 0).unwrap();
        session.commit().unwrap();
    }
    let entries = |family| {
        let mut cursor = store.shared.db.cursor(store.shared.family(family), Scan::default());
        cursor.first().unwrap();
        let mut count = 0;
        while cursor.key().is_some() {
            count += 1;
            cursor.step().unwrap();
        }
        count
    };
    assert_eq!((entries(schema::HISTORY), entries(schema::CHANGES)), (10 * (999 / 8), 10_000));
    let mut session = store.begin();
    session.compact(10_000).unwrap();
    session.commit().unwrap();
    reclaim(&store);
    // The changes at 10,000 and 10,001.
    assert_eq!((entries(schema::HISTORY), entries(schema::CHANGES)), (0, 2));
    assert_eq!(store.hash_at(10_000).unwrap(), store.changes(10_000, 1).unwrap()[0].hash);
}

#[test]
fn scan_in_a_write_session_counts_as_progress() {
    let (_dir, store) = fresh();
    super::put(&store, "a", "1");
    let revision = super::put(&store, "b", "2");
    let session = store.begin();
    for at in [None, Some(revision)] {
        let mut seen = vec![store.write_progress()];
        let walked = crate::range::Source::walk(
            &session,
            &KeyRange::all(),
            at,
            false,
            &ScanBudget::unlimited(),
            &mut |_| {
                seen.push(store.write_progress());
                Ok(std::ops::ControlFlow::Continue(()))
            },
        );
        walked.unwrap();
        assert_eq!(seen, [seen[0], seen[0] + 1, seen[0] + 2], "{at:?}");
    }
}
