//! Sorts key-values by the revision of their last write, on disk beyond a bound.
//!
//! Items are collected up to a bound, sorted, and written behind what was written before: a run.
//! The end merges all runs, of each of which a small piece is in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::codec::{Encode as _, Reader};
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
        let mut heads = Heads::new();
        for &(at, end) in &self.runs {
            read_head(&mut heads, BufReader::with_capacity(PIECE_BYTES, Part { file: &self.file, at, end }))?;
        }
        while let Some(((_, key, _), (record, rest))) = heads.pop_first() {
            visit(KeyValue { key, record })?;
            read_head(&mut heads, rest)?;
        }
        Ok(())
    }
}

fn by_revision(one: &KeyValue, other: &KeyValue) -> std::cmp::Ordering {
    (one.record.mod_revision, &one.key).cmp(&(other.record.mod_revision, &other.key))
}

/// The first item of each run that was not visited yet, with the rest of its run: by revision, by key, and
/// by where the run ends.
type Heads<'a> = BTreeMap<(i64, Bytes, u64), (Record, BufReader<Part<'a>>)>;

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

/// Writes an item behind its length.
fn write_item(out: &mut impl Write, item: &KeyValue) -> io::Result<()> {
    let mut form = Vec::new();
    item.encode_to(&mut form);
    out.write_all(&form.len().to_le_bytes())?;
    out.write_all(&form)
}

/// Puts the next item of a run among the `heads`, unless the run has ended.
fn read_head<'a>(heads: &mut Heads<'a>, mut run: BufReader<Part<'a>>) -> io::Result<()> {
    let end = run.get_ref().end;
    if run.buffer().is_empty() && run.get_ref().at == end {
        return Ok(());
    }
    let mut length = [0; size_of::<usize>()];
    run.read_exact(&mut length)?;
    let mut form = vec![0; usize::from_le_bytes(length)];
    run.read_exact(&mut form)?;
    let KeyValue { key, record } =
        KeyValue::decode_from(&mut Reader::new(form.into())).map_err(io::Error::other)?;
    heads.insert((record.mod_revision, key, end), (record, run));
    Ok(())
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
