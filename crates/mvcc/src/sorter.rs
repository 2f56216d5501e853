//! External merge sort of versions by revision.
//!
//! Items are buffered up to a limit, sorted, and appended to a file as a run. At the end all runs are merged,
//! with only a small buffer of each in memory. The last run is never written, so a small input needs no disk space.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::DumpedVersion;

/// Limits on the read buffer of each run during the merge. Within them, the runs share the sorter's memory.
const MIN_RUN_BUFFER_BYTES: usize = 4 << 10;
const MAX_RUN_BUFFER_BYTES: usize = 256 << 10;
/// Approximate memory overhead of an item, beyond its key and value.
const PER_ITEM_BYTES: usize = 128;

/// Accepts items in any order and yields them sorted.
pub struct Sorter {
    file: File,
    end: u64,
    runs: Vec<(u64, u64)>,
    buffer: Vec<DumpedVersion>,
    buffer_bytes: usize,
    max_bytes: usize,
}

impl Sorter {
    /// Creates a sorter that buffers about `max_bytes` in memory and spills the rest to `file`, which must be
    /// empty.
    pub fn new(file: File, max_bytes: usize) -> Self {
        Self { file, end: 0, runs: Vec::new(), buffer: Vec::new(), buffer_bytes: 0, max_bytes }
    }

    /// Adds an item.
    ///
    /// # Errors
    /// [`io::Error`] if the file cannot be written.
    pub fn push(&mut self, item: DumpedVersion) -> io::Result<()> {
        if self.would_spill(&item) {
            self.write_run()?;
        }
        self.buffer_bytes += memory_bytes(&item);
        self.buffer.push(item);
        Ok(())
    }

    /// Returns the bytes that `item` takes in the file.
    pub fn file_bytes(item: &DumpedVersion) -> u64 {
        (size_of::<[u64; 3]>() + item.key.len() + item.stored.len()) as u64
    }

    /// Returns whether adding `item` would write to the file.
    pub(super) fn would_spill(&self, item: &DumpedVersion) -> bool {
        !self.buffer.is_empty() && self.buffer_bytes + memory_bytes(item) > self.max_bytes
    }

    /// Returns an upper bound on the file's size after its next write.
    pub(super) fn next_file_bytes(&self) -> u64 {
        self.end + self.buffer_bytes as u64
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.buffer.sort_unstable();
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

    /// Returns a function that yields the items in order.
    ///
    /// # Errors
    /// [`io::Error`] if the file cannot be read, also from that function.
    pub fn finish(&mut self) -> io::Result<impl FnMut() -> io::Result<Option<DumpedVersion>>> {
        self.buffer.sort_unstable();
        let mut last_run = std::mem::take(&mut self.buffer).into_iter();
        let buffer_bytes =
            (self.max_bytes / self.runs.len().max(1)).clamp(MIN_RUN_BUFFER_BYTES, MAX_RUN_BUFFER_BYTES);
        let file = &self.file;
        let open =
            |&(at, end): &(u64, u64)| BufReader::with_capacity(buffer_bytes, FileRange { file, at, end });
        let mut runs: Vec<_> = self.runs.iter().map(open).collect();
        let last_index = runs.len();
        let mut next_head = move |index: usize| {
            let item = match runs.get_mut(index) {
                Some(run) => read_item(run)?,
                None => last_run.next(),
            };
            io::Result::Ok(item.map(|item| Reverse((item, index))))
        };
        // The next item of each run, with the run's index.
        let mut heads = BinaryHeap::new();
        for index in 0..=last_index {
            heads.extend(next_head(index)?);
        }
        Ok(move || {
            let Some(Reverse((item, index))) = heads.pop() else { return Ok(None) };
            heads.extend(next_head(index)?);
            Ok(Some(item))
        })
    }
}

fn memory_bytes(item: &DumpedVersion) -> usize {
    item.key.len() + item.stored.len() + PER_ITEM_BYTES
}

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

fn write_item(
    out: &mut impl Write,
    DumpedVersion { revision, key, stored }: &DumpedVersion,
) -> io::Result<()> {
    let header = [revision.cast_unsigned(), key.len() as u64, stored.len() as u64].map(u64::to_le_bytes);
    [header.as_flattened(), key, stored].into_iter().try_for_each(|part| out.write_all(part))
}

/// Returns the run's next item, or `None` at its end.
fn read_item(run: &mut impl BufRead) -> io::Result<Option<DumpedVersion>> {
    if run.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut header = [[0; 8]; 3];
    run.read_exact(header.as_flattened_mut())?;
    let [revision, key, stored] = header.map(u64::from_le_bytes);
    let mut read = |length: u64| {
        let mut bytes = vec![0; length as usize];
        run.read_exact(&mut bytes).map(|()| Bytes::from(bytes))
    };
    Ok(Some(DumpedVersion { revision: revision.cast_signed(), key: read(key)?, stored: read(stored)? }))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn output_is_sorted_and_memory_is_bounded_for_any_buffer_size(
            items in vec((1..20_i64, vec(any::<u8>(), 1..9), 0..300_usize), 0..60),
            max_bytes in 1..4_000_usize,
        ) {
            let (mut sorter, mut expected) = (Sorter::new(tempfile::tempfile().unwrap(), max_bytes), Vec::new());
            for (revision, key, size) in items {
                let item = DumpedVersion { revision, key: key.into(), stored: vec![7; size].into() };
                sorter.push(item.clone()).unwrap();
                prop_assert!(sorter.buffer.len() == 1 || sorter.buffer_bytes <= max_bytes);
                expected.push(item);
            }
            expected.sort();
            let mut next = sorter.finish().unwrap();
            prop_assert_eq!(std::iter::from_fn(|| next().unwrap()).collect::<Vec<_>>(), expected);
        }
    }
}
