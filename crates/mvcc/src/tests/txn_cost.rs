//! Searches for small transactions that cost many engine steps.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_core::command::{Compare, DeleteOp, Op, PutOp, Rejection, Relation, Target, Txn};
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use tempfile::TempDir;

use crate::engine::Scan;
use crate::gaps::{GapCursor, Gaps, MAX_BYTES, MAX_DEAD, MAX_SKIPPED};
use crate::range::Source as _;
use crate::schema::CURRENT;
use crate::{EngineOptions, Extent, ResponseBudget, Store, TxnLimits};

/// Number of keys that were ever put.
const KEYS: usize = 3_000;
/// One key in this many still exists.
const LIVE_EVERY: usize = 300;
const LARGE: usize = 64 << 10;
const LEASE: i64 = 7;
const LIMITS: TxnLimits = TxnLimits {
    removed: crate::DeleteLimit {
        keys: 1_000,
        key_bytes: 1 << 20,
        value_bytes: 1 << 20,
        memory_bytes: 1 << 20,
        disk_bytes: u64::MAX,
    },
    returned: Extent { keys: 1_000, bytes: 1 << 20 },
    scanned: Extent { keys: 1_000, bytes: 1 << 20 },
    rewritten_bytes: 4 * LARGE as u64,
    overwritten_bytes: 8 * LARGE as u64,
};

fn key(number: usize) -> Bytes {
    format!("{number:05}").into()
}

fn between(start: usize, end: usize) -> KeyRange {
    KeyRange::Between { start: key(start), end: key(end) }
}

/// Returns a store of a few large values among many tombstones, which RocksDB keeps. A third of the deletions
/// is still in the history, and the rest is compacted.
fn store_with_tombstones() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { auto_compaction: false, ..EngineOptions::default() };
    let store = Store::open(dir.path(), &options).unwrap();
    let mut session = store.begin();
    for number in 0..KEYS {
        let size = if number % LIVE_EVERY == LIVE_EVERY - 1 { LARGE } else { 0 };
        session.put(key(number), vec![7; size].into(), LEASE).unwrap();
    }
    session.commit().unwrap();
    let mut session = store.begin();
    for number in (0..KEYS).filter(|number| number % LIVE_EVERY != LIVE_EVERY - 1) {
        session.delete(key(number)).unwrap();
    }
    session.compact(session.revision() - KEYS as i64 / 3).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    (dir, store)
}

/// Runs `work`, and returns the number of entries that RocksDB stepped over, and the bytes looked up.
fn cost(work: impl FnOnce()) -> (u64, u64) {
    use PerfMetric::{GetReadBytes, InternalDeleteSkippedCount, InternalKeySkippedCount};
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut perf = PerfContext::default();
    perf.reset();
    work();
    set_perf_stats(PerfStatsLevel::Disable);
    let steps = [InternalDeleteSkippedCount, InternalKeySkippedCount].map(|it| perf.metric(it));
    (steps.iter().sum(), perf.metric(GetReadBytes))
}

/// An operation that is repeated, with its keys and revision shifted a little each time.
#[derive(Debug, Clone)]
struct Repeated {
    kind: u8,
    start: usize,
    /// The length of the range; zero for a single key.
    length: usize,
    shift: isize,
    times: usize,
}

fn repeated() -> impl Strategy<Value = Repeated> {
    let length = prop_oneof![Just(0), 1..LIVE_EVERY, 1..KEYS];
    let start = prop_oneof![0..KEYS, Just(LIVE_EVERY - 1)];
    let shift = prop_oneof![-2..=2_isize, Just(LIVE_EVERY.cast_signed())];
    (0..6_u8, start, length, shift, 1..300_usize).prop_map(|(kind, start, length, shift, times)| Repeated {
        kind,
        start,
        length,
        shift,
        times,
    })
}

impl Repeated {
    fn op(&self, nth: usize, revision: i64) -> Op {
        let start = self.start.saturating_add_signed(self.shift * nth.cast_signed());
        let keys =
            if self.length == 0 { KeyRange::One(key(start)) } else { between(start, start + self.length) };
        let compare = |target| {
            let compares = vec![Compare { keys: keys.clone(), target, relation: Relation::NotEqual }];
            Op::Txn(Txn { compares, ..Txn::default() })
        };
        // A limit of zero keeps the response budget from ending the reads.
        let read = |at| Op::Range(RangeRequest { at, limit: Some(0), ..RangeRequest::new(keys.clone()) });
        match self.kind {
            0 => compare(Target::Version(-1)),
            1 => compare(Target::Value("other".into())),
            2 => read(None),
            3 => read(Some(revision - nth as i64)),
            4 => Op::Delete(DeleteOp { keys, want_previous: true }),
            _ => Op::Put(PutOp { key: key(start), value: None, lease: None, want_previous: false }),
        }
    }
}

fn run(store: &Store, success: Vec<Op>) -> Result<(), Rejection> {
    let txn = Txn { success, ..Txn::default() };
    store.begin().run(&txn, true, &mut ResponseBudget::new(1 << 20), LIMITS).unwrap().map(drop)
}

#[test]
fn cost_of_txn_is_bounded_by_its_limits_and_one_pass_over_store() {
    let (_dir, store) = store_with_tombstones();
    let search = TestRunner::default().run(&vec(repeated(), 1..4), |parts| {
        let ops = parts.iter().flat_map(|part| (0..part.times).map(|nth| part.op(nth, store.revision())));
        let ops: Vec<_> = ops.collect();
        // A deleted key has two entries, and there are three sets of gaps. A scan has a first and a last move
        // on up to two cursors, and runs twice: to be validated and to be executed.
        let one_pass = 2 * 3 * KEYS as u64;
        let moves = 2 * (2 * ops.len() as u64 + LIMITS.scanned.keys);
        let (steps, bytes) = cost(|| drop(run(&store, ops)));
        prop_assert!(steps <= one_pass + moves * MAX_SKIPPED * MAX_DEAD / 2, "{steps} steps");
        let max_bytes = 2 * LIMITS.scanned.bytes + LIMITS.returned.bytes + LIMITS.rewritten_bytes;
        prop_assert!(bytes <= max_bytes, "{bytes} bytes");
        Ok(())
    });
    search.unwrap();
}

#[test]
fn lease_tombstones_are_skipped_once_per_session() {
    let (_dir, store) = store_with_tombstones();
    let session = store.begin();
    let first = || assert_eq!(session.first_lease_key(LEASE, &key(0)).unwrap(), Some(key(LIVE_EVERY - 1)));
    assert!(cost(first).0 >= LIVE_EVERY as u64 - 1);
    assert!(cost(first).0 < MAX_SKIPPED);
}

#[test]
fn short_gaps_are_skipped_once_scans_repeat() {
    let (_dir, store) = super::fresh();
    let mut session = store.begin();
    (0..800).for_each(|number| drop(session.put(key(number), Bytes::new(), 0)));
    session.commit().unwrap();
    let mut session = store.begin();
    (0..800).filter(|number| number % 8 != 0).for_each(|number| drop(session.delete(key(number))));
    session.commit().unwrap();
    let session = store.begin();
    let scan =
        || assert_eq!(session.count(&KeyRange::all(), None, &crate::ScanBudget::unlimited()).unwrap(), 100);
    assert!(cost(scan).0 >= 700);
    (0..200).for_each(|_| scan());
    assert!(cost(scan).0 <= 100);
}

#[test]
fn remembered_gaps_take_bounded_memory() {
    let (_dir, store) = super::fresh();
    let long_key = |number| Bytes::from([&key(number)[..], &vec![b'k'; LARGE]].concat());
    let short_keys = |gap| (0..2 * MAX_SKIPPED).map(move |nth| Bytes::from(format!("{gap:05}/{nth}")));
    let mut session = store.begin();
    for key in (0..200).flat_map(|gap| short_keys(gap).chain([long_key(gap)])) {
        session.put(key, Bytes::new(), 0).unwrap();
    }
    session.commit().unwrap();
    let mut session = store.begin();
    (0..200).flat_map(short_keys).for_each(|key| drop(session.delete(key)));
    session.commit().unwrap();
    let session = store.begin();
    assert_eq!(session.count(&KeyRange::all(), None, &crate::ScanBudget::unlimited()).unwrap(), 200);
    assert!((1..=MAX_BYTES / (2 * LARGE)).contains(&session.overlay.gaps.current.len()));
}

#[test]
fn overwritten_values_are_limited() {
    let (_dir, store) = store_with_tombstones();
    let put = |nth| {
        let key = key(nth * LIVE_EVERY - 1);
        Op::Put(PutOp { key, value: Some(Bytes::new()), lease: Some(0), want_previous: false })
    };
    assert_eq!(run(&store, (1..=8).map(put).collect()), Ok(()));
    let rejection = Rejection::RewriteTooLarge { max_bytes: LIMITS.overwritten_bytes };
    assert_eq!(run(&store, (1..=9).map(put).collect()), Err(rejection));
}

#[test]
fn overlapping_deletions_count_each_key_once() {
    let (_dir, store) = store_with_tombstones();
    let delete = |keys| Op::Delete(DeleteOp { keys, want_previous: false });
    let ops = [delete(KeyRange::all()), delete(KeyRange::One(key(LIVE_EVERY - 1)))];
    assert_eq!(run(&store, ops.iter().cycle().take(128).cloned().collect()), Ok(()));
}

#[test]
fn reads_are_charged_for_keys_put_earlier_in_txn() {
    let (_dir, store) = store_with_tombstones();
    let put = |number| {
        Op::Put(PutOp { key: key(number), value: Some(Bytes::new()), lease: Some(0), want_previous: false })
    };
    let read = Op::Range(RangeRequest { count_only: true, ..RangeRequest::new(between(0, 100)) });
    let reads = |times| run(&store, (0..100).map(put).chain(vec![read.clone(); times]).collect());
    assert_eq!(reads(10), Ok(()));
    assert!(matches!(reads(11), Err(Rejection::ScanTooLarge { .. })));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Each run is a number of adjacent keys that are live (0), dead (1) or deleted (2).
    #[test]
    fn gap_cursor_finds_exactly_live_keys(
        runs in vec((0..3_u8, 1..30_usize), 1..20),
        scans in vec((0..300_usize, proptest::option::of(1..300_usize), 0..40_usize, 0..50_usize), 1..40),
    ) {
        let (_dir, store) = super::fresh();
        let states: Vec<_> = runs.iter().flat_map(|(state, count)| vec![*state; *count]).collect();
        let having = |wanted| states.iter().zip(0..).filter(move |(state, _)| **state == wanted).map(|(_, number)| key(number));
        let mut session = store.begin();
        (0..states.len()).for_each(|number| drop(session.put(key(number), Bytes::new(), 0)));
        session.commit().unwrap();
        let mut session = store.begin();
        having(2).for_each(|key| drop(session.delete(key)));
        session.commit().unwrap();

        let gaps = Gaps::default();
        for (start, length, steps, jump) in scans {
            let keys = KeyRange::from_bounds(key(start), length.map(|length| key(start + length)));
            let scan = Scan { start: Some(key(start).into()), end: keys.end().map(Vec::from), ..Scan::default() };
            let is_dead = |key: &[u8]| having(1).any(|dead| dead == key);
            let mut cursor = GapCursor::open(&*store.shared, CURRENT, scan, Some(&gaps), is_dead).unwrap();
            let mut live = having(0).filter(|key| keys.contains(key));
            for _ in 0..steps {
                prop_assert_eq!(cursor.key().map(Bytes::copy_from_slice), live.next());
                cursor.step().unwrap();
            }
            let target = key(start + jump);
            cursor.seek(&target).unwrap();
            let found = having(0).find(|key| *key >= target && keys.contains(key));
            prop_assert_eq!(cursor.key().map(Bytes::copy_from_slice), found);
        }
    }
}

#[test]
fn tombstones_of_a_lease_are_crossed_once_by_apply_and_never_by_a_bounded_lookup() {
    let (_dir, store) = super::fresh();
    let put = |numbers: std::ops::Range<usize>, lease| {
        let mut session = store.begin();
        for number in numbers {
            session.put(key(number), Bytes::new(), lease).unwrap();
        }
        session.commit().unwrap();
    };
    let keys = || {
        let session = store.begin();
        let keys = session.lease_keys(LEASE, usize::MAX).unwrap();
        session.commit().unwrap();
        keys
    };
    put(0..300, LEASE);
    put(0..299, 0);
    assert_eq!(keys(), [key(299)]);

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut perf = PerfContext::default();
    perf.reset();
    let mut lookups_left = 9;
    assert_eq!((store.nearby_lease_key(LEASE, b"", &mut lookups_left).unwrap(), lookups_left), (None, 0));
    put(150..151, LEASE);
    assert_eq!(keys(), [key(150), key(299)]);
    assert!(perf.metric(PerfMetric::InternalDeleteSkippedCount) < 100);

    // A session that is discarded leaves no gap behind.
    let mut session = store.begin();
    session.put(key(150), Bytes::new(), 0).unwrap();
    assert_eq!(session.lease_keys(LEASE, usize::MAX).unwrap(), [key(299)]);
    drop(session);
    assert_eq!(keys(), [key(150), key(299)]);
}
