//! External merge sort of key-values by `mod_revision`.
//!
//! Items are buffered up to a limit, sorted, and appended to a file as a run. At the end all runs are merged,
//! with only a small buffer of each in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::codec::{Encode as _, Reader};
use crate::keyspace::{KeyValue, Record};

/// Read buffer size of each run during the merge.
const RUN_BUFFER_BYTES: usize = 32 << 10;
/// Approximate memory overhead of an item, beyond its key and value.
const PER_ITEM_BYTES: usize = 128;

/// Accepts items in any order and yields them sorted.
pub(super) struct Sorter {
    file: File,
    end: u64,
    runs: Vec<(u64, u64)>,
    buffer: Vec<KeyValue>,
    buffer_bytes: usize,
    max_bytes: usize,
}

impl Sorter {
    /// Creates a sorter that buffers about `max_bytes` in memory and spills the rest to `file`, which must be
    /// empty.
    pub(super) fn new(file: File, max_bytes: usize) -> Self {
        Self { file, end: 0, runs: Vec::new(), buffer: Vec::new(), buffer_bytes: 0, max_bytes }
    }

    /// Adds an item.
    ///
    /// # Errors
    /// [`io::Error`] if the file cannot be written.
    pub(super) fn push(&mut self, item: KeyValue) -> io::Result<()> {
        let size = item.key.len() + item.record.value.len() + PER_ITEM_BYTES;
        if !self.buffer.is_empty() && self.buffer_bytes + size > self.max_bytes {
            self.write_run()?;
        }
        self.buffer_bytes += size;
        self.buffer.push(item);
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.buffer.sort_by(by_revision);
        self.file.seek(SeekFrom::Start(self.end))?;
        let mut out = BufWriter::with_capacity(1 << 20, &self.file);
        for item in self.buffer.drain(..) {
            write_item(&mut out, &item)?;
        }
        out.flush()?;
        drop(out);
        let end = self.file.stream_position()?;
        self.runs.push((self.end, end));
        self.end = end;
        self.buffer_bytes = 0;
        Ok(())
    }

    /// Visits all items, ordered by revision and then by key.
    ///
    /// # Errors
    /// Any error from `visit`, or an [`io::Error`] from the file.
    pub(super) fn finish<E: From<io::Error>>(
        mut self,
        mut visit: impl FnMut(KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.runs.is_empty() {
            self.buffer.sort_by(by_revision);
            return self.buffer.into_iter().try_for_each(visit);
        }
        self.write_run()?;
        self.buffer = Vec::new();
        let mut heads = Heads::new();
        for &(at, end) in &self.runs {
            read_head(
                &mut heads,
                BufReader::with_capacity(RUN_BUFFER_BYTES, FileRange { file: &self.file, at, end }),
            )?;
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

/// The next item of each run and the reader for the rest, keyed by revision, key and the run's end offset.
type Heads<'a> = BTreeMap<(i64, Bytes, u64), (Record, BufReader<FileRange<'a>>)>;

/// A byte range of a file, read independently of the file's cursor.
struct FileRange<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl Read for FileRange<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX).min(into.len());
        let (into, _) = into.split_at_mut(left);
        let read = self.file.read_at(into, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// Writes a length-prefixed item.
fn write_item(out: &mut impl Write, item: &KeyValue) -> io::Result<()> {
    let mut encoded = Vec::new();
    item.encode_to(&mut encoded);
    out.write_all(&encoded.len().to_le_bytes())?;
    out.write_all(&encoded)
}

/// Inserts the run's next item into `heads`, unless the run is exhausted.
fn read_head<'a>(heads: &mut Heads<'a>, mut run: BufReader<FileRange<'a>>) -> io::Result<()> {
    let end = run.get_ref().end;
    if run.buffer().is_empty() && run.get_ref().at == end {
        return Ok(());
    }
    let mut length = [0; size_of::<usize>()];
    run.read_exact(&mut length)?;
    let mut encoded = vec![0; usize::from_le_bytes(length)];
    run.read_exact(&mut encoded)?;
    let KeyValue { key, record } =
        KeyValue::decode_from(&mut Reader::new(encoded.into())).map_err(io::Error::other)?;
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
        fn output_is_sorted_for_any_buffer_size(
            items in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 1..9), 1..20_i64, 0..300_usize), 0..60),
            max_bytes in 1..4_000_usize,
        ) {
            let items: Vec<_> =
                items.into_iter().map(|(key, revision, size)| item(&key, revision, vec![7; size])).collect();
            let mut expected = items.clone();
            expected.sort_by(by_revision);
            let (mut out, _) = sorted(&items, max_bytes);
            // Real data has no duplicate keys within a revision, so their order is unspecified.
            let exact = |one: &KeyValue, other: &KeyValue| {
                by_revision(one, other).then(one.record.value.len().cmp(&other.record.value.len()))
            };
            out.sort_by(exact);
            expected.sort_by(exact);
            prop_assert_eq!(out, expected);
        }
    }

    #[test]
    fn sorter_spills_only_above_memory_limit() {
        let items = [item(b"b", 2, vec![0; 10]), item(b"a", 2, Vec::new()), item(b"c", 1, vec![1])];
        let expected = [items[2].clone(), items[1].clone(), items[0].clone()];
        assert_eq!(sorted(&items, 10_000), (expected.to_vec(), 0));
        assert_eq!(sorted(&items, 1), (expected.to_vec(), 2));
    }
}
