//! The load by prefix: the reads and writes of the last hour, minute by minute.
//!
//! Counting must cost next to nothing. So of many reads and writes only some count, each for as many as it
//! was drawn from; a thread that carries out few counts them all. Those of a transaction are drawn one by
//! one, for it may have thousands. No call waits here: one that finds somebody else at the table does not
//! count. The table has a bound, at which the prefix with the fewest calls gives way.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::auth::Request;
use crate::command::{Op, Txn, Write};

/// Prefixes that are counted at a time.
const MAX_PREFIXES: usize = 256;
/// Minutes that are kept, with the one that goes on.
const MINUTES: u64 = 60;
/// Longest prefix. Of a longer one the beginning counts.
const MAX_PREFIX_BYTES: usize = 128;
/// Reads and writes of one thread within a second that all count. Of more, about so many do.
const COUNTED: u32 = 250;

/// The reads and writes of keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixLoad {
    /// The prefix, which ends with a slash; empty for keys that have none.
    pub prefix: Bytes,
    /// The reads of each minute, about, and the minute that goes on at the end.
    pub reads: Vec<u64>,
    /// The writes of each minute.
    pub writes: Vec<u64>,
}

/// The load of a node by prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadByPrefix {
    /// Seconds of the last minute that are over.
    pub seconds: u64,
    /// The load, in the order of the prefixes. All have the same minutes: those since the node was started,
    /// and 60 at most.
    pub prefixes: Vec<PrefixLoad>,
}

/// Counts the reads and writes of a node.
pub(super) struct Heat {
    since: Instant,
    table: Mutex<Table>,
}

impl Heat {
    /// Nothing was read or written before `since`.
    pub(super) fn new(since: Instant) -> Self {
        Self { since, table: Mutex::default() }
    }

    /// Takes note of a call that is carried out.
    pub(super) fn note(&self, request: Request<'_>) {
        let second = self.second(Instant::now());
        let mut draw = DRAW.get();
        let mut table = None;
        each_key(request, &mut |is_write: bool, key: &[u8]| {
            if let Some(calls) = draw.next(second)
                && let Some(table) = table.get_or_insert_with(|| self.table_at(second / 60))
            {
                table.add(prefix_of(key), is_write, calls);
            }
        });
        DRAW.set(draw);
    }

    /// The table in this minute, unless somebody else is at it.
    fn table_at(&self, minute: u64) -> Option<MutexGuard<'_, Table>> {
        let mut table = self.table.try_lock()?;
        table.go_on_to(minute);
        Some(table)
    }

    /// The load up to now.
    pub(super) fn read(&self) -> LoadByPrefix {
        let second = self.second(Instant::now());
        let mut table = self.table.lock();
        table.go_on_to(second / 60);
        LoadByPrefix { seconds: second % 60, prefixes: table.read() }
    }

    fn second(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.since).as_secs()
    }
}

thread_local! {
    static DRAW: Cell<Draw> = const { Cell::new(Draw { second: 0, calls: 0, before: 0, random: 1 }) };
}

/// Draws the reads and writes of one thread that count.
#[derive(Clone, Copy)]
struct Draw {
    second: u64,
    /// Those in this second, and in the one before.
    calls: u32,
    before: u32,
    /// The last number of a xorshift, which is never zero.
    random: u32,
}

impl Draw {
    /// Tells for how many the next one counts, if it does.
    fn next(&mut self, second: u64) -> Option<u32> {
        if second != self.second {
            let follows = second == self.second + 1;
            self.before = if follows { self.calls } else { 0 };
            (self.second, self.calls) = (second, 0);
        }
        self.calls = self.calls.saturating_add(1);
        let from = 1 + self.calls.max(self.before) / COUNTED;
        // Chance, and not each nth: calls that alternate would be counted as if all were alike.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 17;
        self.random ^= self.random << 5;
        let is_drawn = (u64::from(self.random) * u64::from(from)) >> 32 == 0;
        is_drawn.then_some(from)
    }
}

/// Gives `note` the first key of each read and write of a request, and whether it is a write.
fn each_key(request: Request<'_>, note: &mut impl FnMut(bool, &[u8])) {
    if let Request::ReadKey(key) = request {
        note(false, key);
    } else if let Request::Read(keys) = request {
        note(false, keys.start());
    } else if let Request::Txn(txn) = request {
        each_key_of(txn, note);
    } else if let Request::Write(command) = request {
        if let Write::Put { key, .. } | Write::Delete { key } = &command.write {
            note(true, key);
        } else if let Write::Txn(txn) = &command.write {
            each_key_of(txn, note);
        }
    }
}

/// The same for a transaction, as if its compares held. Most do.
fn each_key_of(txn: &Txn, note: &mut impl FnMut(bool, &[u8])) {
    for op in &txn.success {
        match op {
            Op::Put(put) => note(true, &put.key),
            Op::Delete(delete) => note(true, delete.keys.start()),
            Op::Range(request) => note(false, request.keys.start()),
            Op::Txn(nested) => each_key_of(nested, note),
        }
    }
}

/// The beginning of a key up to its second slash, or to its only one. A slash before everything else parts
/// nothing.
fn prefix_of(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(2).last().map_or(0, |(at, _)| at + 1);
    key.get(..end.min(MAX_PREFIX_BYTES)).unwrap_or_default()
}

#[derive(Default)]
struct Table {
    /// The minute that goes on, counted from the start of the node.
    minute: u64,
    prefixes: BTreeMap<Box<[u8]>, Counts>,
}

impl Table {
    /// The first minute that is kept.
    fn first(&self) -> u64 {
        (self.minute + 1).saturating_sub(MINUTES)
    }

    /// Begins `minute`, if it has not begun yet, and forgets what is too old by then.
    fn go_on_to(&mut self, minute: u64) {
        if minute > self.minute {
            self.minute = minute;
            let first = self.first();
            self.prefixes.retain(|_, counts| counts.forget_before(first));
        }
    }

    fn add(&mut self, prefix: &[u8], is_write: bool, calls: u32) {
        if let Some(counts) = self.prefixes.get_mut(prefix) {
            counts.add(self.minute, is_write, calls.into());
            return;
        }
        if self.prefixes.len() >= MAX_PREFIXES {
            let least = self.prefixes.iter().min_by_key(|(_, counts)| counts.calls);
            if let Some(prefix) = least.map(|(prefix, _)| prefix.clone()) {
                self.prefixes.remove(&prefix);
            }
        }
        self.prefixes.entry(prefix.into()).or_default().add(self.minute, is_write, calls.into());
    }

    fn read(&self) -> Vec<PrefixLoad> {
        let first = self.first();
        let minutes = (self.minute - first) as usize + 1;
        let loads = self.prefixes.iter().map(|(prefix, counts)| {
            let (mut reads, mut writes) = (vec![0; minutes], vec![0; minutes]);
            for minute in &counts.minutes {
                let at = minute.at.saturating_sub(first) as usize;
                if let (Some(reads), Some(writes)) = (reads.get_mut(at), writes.get_mut(at)) {
                    (*reads, *writes) = (minute.reads, minute.writes);
                }
            }
            PrefixLoad { prefix: Bytes::copy_from_slice(prefix), reads, writes }
        });
        loads.collect()
    }
}

/// The calls for a prefix.
#[derive(Default)]
struct Counts {
    /// All that are kept.
    calls: u64,
    /// Minutes in which there were some, in order.
    minutes: VecDeque<Minute>,
}

#[derive(Default)]
struct Minute {
    at: u64,
    reads: u64,
    writes: u64,
}

impl Counts {
    fn add(&mut self, at: u64, is_write: bool, calls: u64) {
        if self.minutes.back().is_none_or(|last| last.at != at) {
            self.minutes.push_back(Minute { at, ..Minute::default() });
        }
        if let Some(last) = self.minutes.back_mut() {
            let count = if is_write { &mut last.writes } else { &mut last.reads };
            *count += calls;
            self.calls += calls;
        }
    }

    /// Forgets the minutes before `first`; answers whether any is left.
    fn forget_before(&mut self, first: u64) -> bool {
        self.minutes.retain(|minute| minute.at >= first);
        self.calls = self.minutes.iter().map(|minute| minute.reads + minute.writes).sum();
        !self.minutes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, DeleteOp, PutOp};
    use crate::keyspace::{KeyRange, RangeRequest};

    /// The sums over all minutes, by prefix.
    fn sums(load: &LoadByPrefix) -> Vec<(&[u8], u64, u64)> {
        let sum = |counts: &[u64]| counts.iter().sum::<u64>();
        load.prefixes.iter().map(|one| (&*one.prefix, sum(&one.reads), sum(&one.writes))).collect()
    }

    #[test]
    fn a_prefix_ends_with_the_second_slash_or_the_only_one() {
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
    fn each_operation_counts_where_its_keys_begin() {
        let heat = Heat::new(Instant::now());
        let put = |key: &'static str| {
            Op::Put(PutOp { key: key.into(), value: None, lease: None, want_previous: false })
        };
        let delete = Op::Delete(DeleteOp { keys: KeyRange::prefix("b/"), want_previous: false });
        let read = Op::Range(RangeRequest::of(KeyRange::all()));
        let nested = Txn { success: vec![put("a/1"), delete], ..Txn::default() };
        let txn = Txn { success: vec![read, Op::Txn(nested)], failure: vec![put("c/1")], compares: vec![] };
        for command in [Command::put("a/1", "v"), Command::delete("a/2"), Command::of(Write::Txn(txn))] {
            heat.note(Request::Write(&command));
        }
        heat.note(Request::ReadKey(b"a/3"));
        heat.note(Request::Read(&KeyRange::prefix("b/")));
        heat.note(Request::Look);
        assert_eq!(sums(&heat.read()), [(&b""[..], 1, 0), (b"a/", 1, 3), (b"b/", 1, 1)]);
    }

    #[test]
    fn of_many_calls_few_count_and_stand_for_all() {
        let mut draw = Draw { second: 0, calls: 0, before: 0, random: 1 };
        assert!((0..COUNTED - 1).all(|_| draw.next(7) == Some(1)), "all of a few count");
        for second in [10, 11, 12] {
            let drawn: Vec<_> = (0..100_000).filter_map(|_| draw.next(second)).collect();
            let stood_for: u32 = drawn.iter().sum();
            assert!((70_000..130_000).contains(&stood_for), "{stood_for} in second {second}");
            assert!(drawn.len() < 3_000, "{} in second {second}", drawn.len());
        }
        assert_eq!(draw.next(14), Some(1), "a pause is noticed");
    }

    #[test]
    fn of_a_large_transaction_few_operations_count_and_stand_for_all() {
        let heat = Heat::new(Instant::now());
        let put = |number: usize| {
            let key = format!("{number}/").into();
            Op::Put(PutOp { key, value: None, lease: None, want_previous: false })
        };
        let txn = Txn { success: (0..100_000).map(put).collect(), ..Txn::default() };
        heat.note(Request::Write(&Command::of(Write::Txn(txn))));
        let draw = DRAW.get();
        assert_eq!(draw.calls, 100_000, "each was drawn by itself");
        // Each key has a prefix of its own, so the last ones are left, which stand for many each.
        let load = heat.read();
        assert_eq!(load.prefixes.len(), MAX_PREFIXES);
        assert!(sums(&load).iter().any(|(_, _, writes)| *writes > 100), "{load:?}");
    }

    #[test]
    fn the_least_used_prefix_gives_way() {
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
    fn an_hour_is_kept_by_the_minute() {
        let mut table = Table::default();
        table.add(b"old/", false, 1);
        table.go_on_to(1);
        table.add(b"new/", false, 2);
        // A thread whose clock was read before the minute ended.
        table.go_on_to(0);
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
        table.go_on_to(60);
        let left = counts(&table);
        let [(prefix, reads, _)] = &left[..] else { panic!("the first minute alone is gone: {left:?}") };
        assert_eq!((prefix, reads.len(), reads[0]), (&new, 60, 2));
        table.go_on_to(1_000);
        assert!(table.prefixes.is_empty());
    }

    #[test]
    fn nobody_waits_for_the_table() {
        let heat = Heat::new(Instant::now());
        let reading = heat.table.lock();
        heat.note(Request::ReadKey(b"a/1"));
        drop(reading);
        heat.note(Request::ReadKey(b"a/1"));
        assert_eq!(sums(&heat.read()), [(&b"a/"[..], 1, 0)]);
    }
}
