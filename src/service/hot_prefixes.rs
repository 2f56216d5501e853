//! Hot prefix tracking: per-minute read and write counts by key prefix, for the last hour, and the prefixes that a
//! request counts for. When the history is full, the least used prefix is evicted.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kvorum_api::LoadCounts;
use kvorum_core::auth::Request;
use kvorum_core::command::{Op, Subject, Txn};

/// Maximum number of tracked prefixes.
const MAX_PREFIXES: usize = 256;
/// Number of minutes retained, including the current one.
const MINUTES: u64 = 60;
/// Maximum prefix length. Longer prefixes are truncated.
const MAX_PREFIX_BYTES: usize = 128;
const READ: LoadCounts = LoadCounts { reads: 1, writes: 0, bytes: 0, watches: 0 };

/// Read and write counts of one prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixLoad {
    /// The prefix, ending in a slash; empty for keys without one.
    pub prefix: Bytes,
    /// Reads per minute, with the current minute last.
    pub reads: Vec<u64>,
    /// Writes per minute, with the current minute last.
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

/// Calls `visit` for each operation of a request, with its first key and its load without the response.
pub(super) fn for_each_key(request: Request<'_>, visit: &mut impl FnMut(&[u8], LoadCounts)) {
    if let Request::ReadKey(key) = request {
        visit(key, READ);
    } else if let Request::Read(keys) = request {
        visit(keys.start(), READ);
    } else if let Request::Txn(txn) = request {
        for_each_txn_key(txn, visit);
    } else if let Request::Write(command) = request {
        match command.write.traits().subject {
            Subject::Key { key, .. } => visit(key, write_of(request.bytes())),
            Subject::Txn(txn) => for_each_txn_key(txn, visit),
            Subject::Authenticated | Subject::Lease(_) | Subject::Store | Subject::Internal => {}
        }
    }
}

/// Visits the operations of a transaction's success branch, since most compares succeed, unless that is empty.
fn for_each_txn_key(txn: &Txn, visit: &mut impl FnMut(&[u8], LoadCounts)) {
    let branch = if txn.success.is_empty() { &txn.failure } else { &txn.success };
    for op in branch {
        match op {
            Op::Put(put) => {
                visit(&put.key, write_of(put.key.len() + put.value.as_ref().map_or(0, Bytes::len)));
            }
            Op::Delete(delete) => visit(delete.keys.start(), write_of(0)),
            Op::Range(request) => visit(request.keys.start(), READ),
            Op::Txn(nested) => for_each_txn_key(nested, visit),
        }
    }
}

fn write_of(bytes: usize) -> LoadCounts {
    LoadCounts { writes: 1, bytes: bytes as u64, ..LoadCounts::default() }
}

/// Returns the key up to its second slash, or up to the first if there is only one. A leading slash does not
/// count.
pub(super) fn prefix_of(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(2).last().map_or(0, |(at, _)| at + 1);
    debug_assert!(end <= key.len());
    key.get(..end.min(MAX_PREFIX_BYTES)).unwrap_or_default()
}

/// The reads and writes of the busiest prefixes in each minute of the last hour.
#[derive(Default)]
pub(super) struct PrefixHistory {
    /// The current minute, counted from node startup.
    minute: u64,
    prefixes: BTreeMap<Box<[u8]>, Counts>,
}

impl PrefixHistory {
    /// Returns the oldest retained minute.
    fn first(&self) -> u64 {
        (self.minute + 1).saturating_sub(MINUTES)
    }

    /// Advances to `minute` if it is later than the current one, and drops expired counts.
    pub(super) fn advance_to(&mut self, minute: u64) {
        if minute > self.minute {
            self.minute = minute;
            let first = self.first();
            self.prefixes.retain(|_, counts| counts.expire_before(first));
        }
    }

    /// Adds the reads and writes of `prefixes` to the current minute.
    pub(super) fn add_all<'a>(&mut self, prefixes: impl Iterator<Item = (&'a [u8], LoadCounts)>) {
        // An eviction scans the history, so skip what cannot fit. The busiest come last, so that they stay.
        let mut prefixes: Vec<_> = prefixes.collect();
        prefixes.sort_by_key(|(_, load)| load.reads + load.writes);
        let excess = prefixes.len().saturating_sub(MAX_PREFIXES);

        for (prefix, load) in prefixes.into_iter().skip(excess) {
            for (is_write, ops) in [(false, load.reads), (true, load.writes)] {
                if ops > 0 {
                    self.add(prefix, is_write, ops);
                }
            }
        }
    }

    fn add(&mut self, prefix: &[u8], is_write: bool, ops: u64) {
        if let Some(counts) = self.prefixes.get_mut(prefix) {
            counts.add(self.minute, is_write, ops);
            return;
        }
        if self.prefixes.len() >= MAX_PREFIXES {
            let least = self.prefixes.iter().min_by_key(|(_, counts)| counts.ops);
            if let Some(prefix) = least.map(|(prefix, _)| prefix.clone()) {
                self.prefixes.remove(&prefix);
            }
        }
        self.prefixes.entry(prefix.into()).or_default().add(self.minute, is_write, ops);
    }

    pub(super) fn read(&self) -> Vec<PrefixLoad> {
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
    use super::*;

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
    fn least_used_prefix_is_evicted() {
        let mut table = PrefixHistory::default();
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
        let mut table = PrefixHistory::default();
        table.add(b"old/", false, 1);
        table.advance_to(1);
        table.add(b"new/", false, 2);
        // Simulates a thread that read the clock before the minute ended.
        table.advance_to(0);
        table.add(b"new/", true, 3);
        let counts = |table: &PrefixHistory| {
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
}
