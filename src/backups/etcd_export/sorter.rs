//! Sorts key-values by the revision of their last write, on disk beyond a bound.
//!
//! Items are collected up to a bound, sorted, and written behind what was written before: a run.
//! The end merges all runs, of each of which a small piece is in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::keyspace::{KeyValue, Record};

/// Bytes of each run that are in memory while runs are merged.
const PIECE_BYTES: usize = 32 << 10;
/// The memory that an item takes besides its key and its value, about.
const PER_ITEM_BYTES: usize = 128;

/// Takes items in any order and gives them back sorted.
pub(super) struct Sorter {
    file: File,
    end: u64,
    runs: Vec<(u64, u64)>,
    collected: Vec<KeyValue>,
    collected_bytes: usize,
    max_bytes: usize,
}

impl Sorter {
    /// Holds about `max_bytes` of items in memory, and writes the others to `file`,
    /// which must be empty.
    pub(super) fn new(file: File, max_bytes: usize) -> Self {
        Self { file, end: 0, runs: Vec::new(), collected: Vec::new(), collected_bytes: 0, max_bytes }
    }

    /// Takes an item.
    ///
    /// # Errors
    /// When the file can't be written.
    pub(super) fn push(&mut self, item: KeyValue) -> io::Result<()> {
        let size = item.key.len() + item.record.value.len() + PER_ITEM_BYTES;
        if !self.collected.is_empty() && self.collected_bytes + size > self.max_bytes {
            self.write_run()?;
        }
        self.collected_bytes += size;
        self.collected.push(item);
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.collected.sort_by(by_revision);
        self.file.seek(SeekFrom::Start(self.end))?;
        let mut out = BufWriter::with_capacity(1 << 20, &self.file);
        for item in self.collected.drain(..) {
            write_item(&mut out, &item)?;
        }
        out.flush()?;
        drop(out);
        let end = self.file.stream_position()?;
        self.runs.push((self.end, end));
        self.end = end;
        self.collected_bytes = 0;
        Ok(())
    }

    /// Visits all items by revision, and by key where that is the same.
    ///
    /// # Errors
    /// The errors of `visit`, and when the file can't be read.
    pub(super) fn finish<E: From<io::Error>>(
        mut self,
        mut visit: impl FnMut(KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.runs.is_empty() {
            self.collected.sort_by(by_revision);
            return self.collected.into_iter().try_for_each(visit);
        }
        self.write_run()?;
        self.collected = Vec::new();
        let mut heads = BinaryHeap::new();
        for (at, end) in &self.runs {
            let part = Part { file: &self.file, at: *at, end: *end };
            heads.extend(Head::next(BufReader::with_capacity(PIECE_BYTES, part))?.map(Reverse));
        }
        while let Some(mut first) = heads.peek_mut() {
            let Some(item) = first.0.item.take() else {
                PeekMut::pop(first);
                continue;
            };
            visit(item)?;
            first.0.item = read_item(&mut first.0.rest)?;
        }
        Ok(())
    }
}

fn by_revision(one: &KeyValue, other: &KeyValue) -> std::cmp::Ordering {
    (one.record.mod_revision, &one.key).cmp(&(other.record.mod_revision, &other.key))
}

/// The first item of a run that was not visited yet, and where the next one is. Without
/// an item it has ended.
struct Head<'a> {
    item: Option<KeyValue>,
    rest: BufReader<Part<'a>>,
}

impl<'a> Head<'a> {
    fn next(mut rest: BufReader<Part<'a>>) -> io::Result<Option<Self>> {
        Ok(read_item(&mut rest)?.map(|item| Self { item: Some(item), rest }))
    }

    fn order(&self) -> Option<(i64, &Bytes)> {
        self.item.as_ref().map(|item| (item.record.mod_revision, &item.key))
    }
}

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order().cmp(&other.order())
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Head<'_> {}

/// A part of a file, read from its beginning whatever others read.
struct Part<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl Read for Part<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX).min(into.len());
        let (into, _) = into.split_at_mut(left);
        let read = self.file.read_at(into, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// Four numbers and two lengths.
const HEAD_BYTES: usize = 4 * 8 + 2 * 4;

fn write_item(out: &mut impl Write, item: &KeyValue) -> io::Result<()> {
    let KeyValue { key, record } = item;
    for number in [record.mod_revision, record.create_revision, record.version, record.lease] {
        out.write_all(&number.to_le_bytes())?;
    }
    for part in [key, &record.value] {
        let length = u32::try_from(part.len()).map_err(io::Error::other)?;
        out.write_all(&length.to_le_bytes())?;
    }
    out.write_all(key)?;
    out.write_all(&record.value)
}

/// The next item; `None` at the end.
fn read_item(from: &mut BufReader<Part<'_>>) -> io::Result<Option<KeyValue>> {
    if from.buffer().is_empty() && from.get_ref().at == from.get_ref().end {
        return Ok(None);
    }
    let mut head = [0; HEAD_BYTES];
    from.read_exact(&mut head)?;
    let mut head = head.as_slice();
    let mod_revision = i64::from_le_bytes(take(&mut head)?);
    let create_revision = i64::from_le_bytes(take(&mut head)?);
    let version = i64::from_le_bytes(take(&mut head)?);
    let lease = i64::from_le_bytes(take(&mut head)?);
    let key = vec![0; u32::from_le_bytes(take(&mut head)?) as usize];
    let value = vec![0; u32::from_le_bytes(take(&mut head)?) as usize];
    let mut fill = |mut bytes: Vec<u8>| from.read_exact(&mut bytes).map(|()| Bytes::from(bytes));
    let (key, value) = (fill(key)?, fill(value)?);
    Ok(Some(KeyValue { key, record: Record { value, create_revision, mod_revision, version, lease } }))
}

fn take<const N: usize>(from: &mut &[u8]) -> io::Result<[u8; N]> {
    let (taken, rest) = from.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    *from = rest;
    Ok(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sorted(items: &[KeyValue], max_bytes: usize) -> (Vec<KeyValue>, usize) {
        let mut sorter = Sorter::new(tempfile::tempfile().unwrap(), max_bytes);
        for item in items {
            sorter.push(item.clone()).unwrap();
        }
        let runs = sorter.runs.len();
        let mut out = Vec::new();
        let visited: io::Result<()> = sorter.finish(|item| {
            out.push(item);
            Ok(())
        });
        visited.unwrap();
        (out, runs)
    }

    fn item(key: &[u8], mod_revision: i64, value: Vec<u8>) -> KeyValue {
        let record = Record { value: value.into(), create_revision: 1, mod_revision, version: 2, lease: 3 };
        KeyValue { key: Bytes::copy_from_slice(key), record }
    }

    proptest! {
        #[test]
        fn items_come_back_sorted_wherever_they_were_kept(
            items in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 1..9), 1..20_i64, 0..300_usize), 0..60),
            max_bytes in 1..4_000_usize,
        ) {
            let items: Vec<_> =
                items.into_iter().map(|(key, revision, size)| item(&key, revision, vec![7; size])).collect();
            let mut expected = items.clone();
            expected.sort_by(by_revision);
            let (mut out, _) = sorted(&items, max_bytes);
            // Equal keys of one revision do not occur; here their order is open.
            let exact = |one: &KeyValue, other: &KeyValue| {
                by_revision(one, other).then(one.record.value.len().cmp(&other.record.value.len()))
            };
            out.sort_by(exact);
            expected.sort_by(exact);
            prop_assert_eq!(out, expected);
        }
    }

    #[test]
    fn what_fits_is_not_written() {
        let items = [item(b"b", 2, vec![0; 10]), item(b"a", 2, Vec::new()), item(b"c", 1, vec![1])];
        let expected = [items[2].clone(), items[1].clone(), items[0].clone()];
        assert_eq!(sorted(&items, 10_000), (expected.to_vec(), 0));
        assert_eq!(sorted(&items, 1), (expected.to_vec(), 2));
    }
}
