//! Hot prefix tracking: per-minute read and write counts by key prefix, for the last hour.
//!
//! Counting must be nearly free, so operations are sampled, and each sample is weighted by the number of
//! operations that it represents. A thread with little traffic counts every operation. A transaction's
//! operations are sampled individually, because it may have thousands. Requests never block here: a sample is
//! dropped if the table is locked. When the table is full, the least used prefix is evicted.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kvorum_core::auth::Request;
use kvorum_core::command::{Op, Subject, Txn};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Maximum number of tracked prefixes.
const MAX_PREFIXES: usize = 256;
/// Number of minutes retained, including the current one.
const MINUTES: u64 = 60;
/// Maximum prefix length. Longer prefixes are truncated.
const MAX_PREFIX_BYTES: usize = 128;
/// Operations per second and thread below which all are counted. Above it, about this many are sampled.
const SAMPLES_PER_SECOND: u32 = 250;

/// Read and write counts of one prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixLoad {
    /// The prefix, ending in a slash; empty for keys without one.
    pub prefix: Bytes,
    /// Estimated reads per minute, with the current minute last.
    pub reads: Vec<u64>,
    /// Estimated writes per minute, with the current minute last.
    pub writes: Vec<u64>,
}

/// A node's load by prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadByPrefix {
    /// Seconds elapsed in the current minute.
    pub seconds: u64,
    /// Sorted by prefix. All entries cover the same minutes: those since the node started, up to 60.
    pub prefixes: Vec<PrefixLoad>,
}

/// Samples a node's reads and writes.
pub(super) struct PrefixSampler {
    since: Instant,
    table: Mutex<Table>,
}

impl PrefixSampler {
    /// Creates a sampler that counts minutes from `since`.
    pub(super) fn new(since: Instant) -> Self {
        Self { since, table: Mutex::default() }
    }

    /// Records an executed request.
    pub(super) fn record(&self, request: Request<'_>) {
        let second = self.second(Instant::now());
        let mut state = SAMPLE_STATE.get();
        let mut table = None;
        for_each_key(request, &mut |is_write: bool, key: &[u8]| {
            if let Some(ops) = state.next(second)
                && let Some(table) = table.get_or_insert_with(|| self.table_at(second / 60))
            {
                table.add(prefix_of(key), is_write, ops);
            }
        });
        SAMPLE_STATE.set(state);
    }

    /// Locks the table and advances it to `minute`. Returns `None` if another thread holds the lock.
    fn table_at(&self, minute: u64) -> Option<MutexGuard<'_, Table>> {
        let mut table = self.table.try_lock()?;
        table.advance_to(minute);
        Some(table)
    }

    /// Returns the load recorded so far.
    pub(super) fn read(&self) -> LoadByPrefix {
        let second = self.second(Instant::now());
        let mut table = self.table.lock();
        table.advance_to(second / 60);
        LoadByPrefix { seconds: second % 60, prefixes: table.read() }
    }

    fn second(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.since).as_secs()
    }
}

thread_local! {
    static SAMPLE_STATE: Cell<SampleState> = const { Cell::new(SampleState { second: 0, ops: 0, previous_ops: 0, random: 1 }) };
}

/// Per-thread sampling state.
#[derive(Clone, Copy)]
struct SampleState {
    second: u64,
    /// Number of operations in the current second, and in the previous one.
    ops: u32,
    previous_ops: u32,
    /// Xorshift state; never zero.
    random: u32,
}

impl SampleState {
    /// Returns the weight of the next operation, or `None` if it is not sampled.
    fn next(&mut self, second: u64) -> Option<u32> {
        if second != self.second {
            let follows = second == self.second + 1;
            self.previous_ops = if follows { self.ops } else { 0 };
            self.second = second;
            self.ops = 0;
        }
        self.ops = self.ops.saturating_add(1);
        let weight = 1 + self.ops.max(self.previous_ops) / SAMPLES_PER_SECOND;

        // Sample at random: taking every nth operation would alias with periodic workloads.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 17;
        self.random ^= self.random << 5;
        let is_sampled = (u64::from(self.random) * u64::from(weight)) >> 32 == 0;
        is_sampled.then_some(weight)
    }
}

/// Calls `visit` for each operation of a request, with whether it is a write and its first key.
fn for_each_key(request: Request<'_>, visit: &mut impl FnMut(bool, &[u8])) {
    if let Request::ReadKey(key) = request {
        visit(false, key);
    } else if let Request::Read(keys) = request {
        visit(false, keys.start());
    } else if let Request::Txn(txn) = request {
        for_each_txn_key(txn, visit);
    } else if let Request::Write(command) = request {
        match command.write.traits().subject {
            Subject::Key { key, .. } => visit(true, key),
            Subject::Txn(txn) => for_each_txn_key(txn, visit),
            Subject::Authenticated | Subject::Lease(_) | Subject::Store | Subject::Internal => {}
        }
    }
}

/// Visits the operations of a transaction's success branch, since most compares succeed.
fn for_each_txn_key(txn: &Txn, visit: &mut impl FnMut(bool, &[u8])) {
    for op in &txn.success {
        match op {
            Op::Put(put) => visit(true, &put.key),
            Op::Delete(delete) => visit(true, delete.keys.start()),
            Op::Range(request) => visit(false, request.keys.start()),
            Op::Txn(nested) => for_each_txn_key(nested, visit),
        }
    }
}

/// Returns the key up to its second slash, or up to the first if there is only one. A leading slash does not
/// count.
fn prefix_of(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(2).last().map_or(0, |(at, _)| at + 1);
    debug_assert!(end <= key.len());
    key.get(..end.min(MAX_PREFIX_BYTES)).unwrap_or_default()
}

#[derive(Default)]
struct Table {
    /// The current minute, counted from node startup.
    minute: u64,
    prefixes: BTreeMap<Box<[u8]>, Counts>,
}

impl Table {
    /// Returns the oldest retained minute.
    fn first(&self) -> u64 {
        (self.minute + 1).saturating_sub(MINUTES)
    }

    /// Advances to `minute` if it is later than the current one, and drops expired counts.
    fn advance_to(&mut self, minute: u64) {
        if minute > self.minute {
            self.minute = minute;
            let first = self.first();
            self.prefixes.retain(|_, counts| counts.expire_before(first));
        }
    }

    fn add(&mut self, prefix: &[u8], is_write: bool, ops: u32) {
        if let Some(counts) = self.prefixes.get_mut(prefix) {
            counts.add(self.minute, is_write, ops.into());
            return;
        }
        if self.prefixes.len() >= MAX_PREFIXES {
            let least = self.prefixes.iter().min_by_key(|(_, counts)| counts.ops);
            if let Some(prefix) = least.map(|(prefix, _)| prefix.clone()) {
                self.prefixes.remove(&prefix);
            }
        }
        self.prefixes.entry(prefix.into()).or_default().add(self.minute, is_write, ops.into());
    }

    fn read(&self) -> Vec<PrefixLoad> {
        let first = self.first();
        let minutes = (self.minute - first) as usize + 1;
        let loads = self.prefixes.iter().map(|(prefix, counts)| {
            let mut reads = vec![0; minutes];
            let mut writes = vec![0; minutes];
            for minute in &counts.minutes {
                let at = minute.at.saturating_sub(first) as usize;
                if let (Some(reads), Some(writes)) = (reads.get_mut(at), writes.get_mut(at)) {
                    *reads = minute.reads;
                    *writes = minute.writes;
                }
            }
            PrefixLoad { prefix: Bytes::copy_from_slice(prefix), reads, writes }
        });
        loads.collect()
    }
}

/// Operation counts of one prefix.
#[derive(Default)]
struct Counts {
    /// Total over all retained minutes.
    ops: u64,
    /// The minutes that had operations, in order.
    minutes: VecDeque<Minute>,
}

#[derive(Default)]
struct Minute {
    at: u64,
    reads: u64,
    writes: u64,
}

impl Counts {
    fn add(&mut self, at: u64, is_write: bool, ops: u64) {
        if self.minutes.back().is_none_or(|last| last.at != at) {
            self.minutes.push_back(Minute { at, ..Minute::default() });
        }
        if let Some(last) = self.minutes.back_mut() {
            let count = if is_write { &mut last.writes } else { &mut last.reads };
            *count += ops;
            self.ops += ops;
        }
    }

    /// Drops the minutes before `first`, and returns whether any remain.
    fn expire_before(&mut self, first: u64) -> bool {
        self.minutes.retain(|minute| minute.at >= first);
        self.ops = self.minutes.iter().map(|minute| minute.reads + minute.writes).sum();
        !self.minutes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::{Command, DeleteOp, PutOp, Write};
    use kvorum_core::keyspace::{KeyRange, RangeRequest};

    use super::*;

    /// Returns the totals over all minutes, by prefix.
    fn sums(load: &LoadByPrefix) -> Vec<(&[u8], u64, u64)> {
        let sum = |counts: &[u64]| counts.iter().sum::<u64>();
        load.prefixes.iter().map(|one| (&*one.prefix, sum(&one.reads), sum(&one.writes))).collect()
    }

    #[test]
    fn prefix_ends_at_second_slash() {
        for (key, prefix) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("config/app/port", "config/app/"),
            ("config/port", "config/"),
            ("config/", "config/"),
            ("greeting", ""),
            ("/greeting", ""),
            ("/", ""),
            ("", ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key:?}");
        }
        assert_eq!(prefix_of(&[b"k".repeat(500), b"/".to_vec()].concat()).len(), MAX_PREFIX_BYTES);
    }

    #[test]
    fn operations_are_counted_by_start_key() {
        let sampler = PrefixSampler::new(Instant::now());
        let put = |key: &'static str| {
            Op::Put(PutOp { key: key.into(), value: None, lease: None, want_previous: false })
        };
        let delete = Op::Delete(DeleteOp { keys: KeyRange::prefix("b/"), want_previous: false });
        let read = Op::Range(RangeRequest::new(KeyRange::all()));
        let nested = Txn { success: vec![put("a/1"), delete], ..Txn::default() };
        let txn = Txn { success: vec![read, Op::Txn(nested)], failure: vec![put("c/1")], compares: vec![] };
        for command in [Command::put("a/1", "v"), Command::delete("a/2"), Command::new(Write::Txn(txn))] {
            sampler.record(Request::Write(&command));
        }
        sampler.record(Request::ReadKey(b"a/3"));
        sampler.record(Request::Read(&KeyRange::prefix("b/")));
        sampler.record(Request::ClusterInfo);
        assert_eq!(sums(&sampler.read()), [(&b""[..], 1, 0), (b"a/", 1, 3), (b"b/", 1, 1)]);
    }

    #[test]
    fn weighted_samples_approximate_total() {
        let mut state = SampleState { second: 0, ops: 0, previous_ops: 0, random: 1 };
        assert!(
            (0..SAMPLES_PER_SECOND - 1).all(|_| state.next(7) == Some(1)),
            "a low rate is counted exactly"
        );
        for second in [10, 11, 12] {
            let samples: Vec<_> = (0..100_000).filter_map(|_| state.next(second)).collect();
            let estimate: u32 = samples.iter().sum();
            assert!((70_000..130_000).contains(&estimate), "{estimate} in second {second}");
            assert!(samples.len() < 3_000, "{} in second {second}", samples.len());
        }
        assert_eq!(state.next(14), Some(1), "the sampling rate resets after an idle second");
    }

    #[test]
    fn large_txn_is_sampled_per_operation() {
        let sampler = PrefixSampler::new(Instant::now());
        let put = |number: usize| {
            let key = format!("{number}/").into();
            Op::Put(PutOp { key, value: None, lease: None, want_previous: false })
        };
        let txn = Txn { success: (0..100_000).map(put).collect(), ..Txn::default() };
        sampler.record(Request::Write(&Command::new(Write::Txn(txn))));
        let state = SAMPLE_STATE.get();
        assert_eq!(state.ops, 100_000, "each operation was sampled individually");
        // Every key has its own prefix, so the last samples remain, and each has a large weight.
        let load = sampler.read();
        assert_eq!(load.prefixes.len(), MAX_PREFIXES);
        assert!(sums(&load).iter().any(|(_, _, writes)| *writes > 100), "{load:?}");
    }

    #[test]
    fn least_used_prefix_is_evicted() {
        let mut table = Table::default();
        for number in 0..2 * MAX_PREFIXES {
            table.add(b"busy/", true, 1);
            table.add(format!("{number}/").as_bytes(), false, 1);
        }
        assert_eq!(table.prefixes.len(), MAX_PREFIXES);
        let busy = table.read().into_iter().find(|load| load.prefix == "busy/").unwrap();
        assert_eq!(busy.writes, [2 * MAX_PREFIXES as u64]);
    }

    #[test]
    fn table_retains_one_hour_by_minute() {
        let mut table = Table::default();
        table.add(b"old/", false, 1);
        table.advance_to(1);
        table.add(b"new/", false, 2);
        // Simulates a thread that read the clock before the minute ended.
        table.advance_to(0);
        table.add(b"new/", true, 3);
        let counts = |table: &Table| {
            let each = table.read().into_iter();
            each.map(|load| (load.prefix, load.reads, load.writes)).collect::<Vec<_>>()
        };
        let (old, new) = (Bytes::from("old/"), Bytes::from("new/"));
        assert_eq!(
            counts(&table),
            [(new.clone(), vec![0, 2], vec![0, 3]), (old.clone(), vec![1, 0], vec![0, 0])]
        );
        table.advance_to(60);
        let remaining = counts(&table);
        let [(prefix, reads, _)] = &remaining[..] else {
            panic!("only the first minute should have expired: {remaining:?}")
        };
        assert_eq!((prefix, reads.len(), reads[0]), (&new, 60, 2));
        table.advance_to(1_000);
        assert!(table.prefixes.is_empty());
    }

    #[test]
    fn record_does_not_block_on_locked_table() {
        let sampler = PrefixSampler::new(Instant::now());
        let guard = sampler.table.lock();
        sampler.record(Request::ReadKey(b"a/1"));
        drop(guard);
        sampler.record(Request::ReadKey(b"a/1"));
        assert_eq!(sums(&sampler.read()), [(&b"a/"[..], 1, 0)]);
    }
}
