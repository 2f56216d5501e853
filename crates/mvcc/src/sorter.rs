//! External merge sort of versions by revision.
//!
//! Items are buffered up to a limit, sorted, and appended to a file as a run of blocks. At the end all runs are
//! merged, with only one block of each in memory. The last run is never written, so a small input needs no disk space.
//!
//! A block is stored as two lengths, of its Zstandard frame and of its items, and then the frame. One that is not compressed
//! has a frame length of zero, and then the items.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::{Buf as _, Bytes};
use zstd::bulk::{Compressor, Decompressor};

use crate::DumpedVersion;

/// Uncompressed size from which a block is complete. It is larger than a block of the state, and so compresses as well.
const BLOCK_BYTES: usize = 32 << 10;
/// Zstandard's fastest level that still has entropy coding.
const COMPRESSION_LEVEL: i32 = 1;
/// Approximate memory overhead of an item, beyond its key and value.
const PER_ITEM_BYTES: usize = 128;

/// Accepts items in any order and yields them sorted.
pub struct Sorter {
    file: File,
    end: u64,
    /// The position of each run in the file.
    runs: Vec<Range<u64>>,
    buffer: Vec<DumpedVersion>,
    buffer_bytes: usize,
    max_bytes: usize,
    /// The file size up to which blocks are not compressed.
    max_uncompressed_bytes: u64,
}

impl Sorter {
    /// Creates a sorter that buffers about `max_bytes` in memory and spills the rest to `file`, which must be
    /// empty. The merge needs another 32 KiB for each time that it spills.
    pub fn new(file: File, max_bytes: usize) -> Self {
        Self {
            file,
            end: 0,
            runs: Vec::new(),
            buffer: Vec::new(),
            buffer_bytes: 0,
            max_bytes,
            max_uncompressed_bytes: 0,
        }
    }

    /// Leaves up to `bytes` at the start of the file uncompressed, which trades disk space for CPU time.
    #[must_use]
    pub fn uncompressed_up_to(self, bytes: u64) -> Self {
        Self { max_uncompressed_bytes: bytes, ..self }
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

    /// Returns whether adding `item` would write to the file.
    pub fn would_spill(&self, item: &DumpedVersion) -> bool {
        !self.buffer.is_empty() && self.buffer_bytes + memory_bytes(item) > self.max_bytes
    }

    /// Returns the file's size in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.end
    }

    /// Returns an upper bound on the file's size after its next write.
    pub fn next_file_bytes(&self) -> u64 {
        self.end + self.buffer_bytes as u64
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.buffer.sort_unstable();
        let start = self.end;
        let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
        let mut block = Vec::new();
        let mut items = self.buffer.drain(..).peekable();
        while let Some(item) = items.next() {
            encode_item(&item, &mut block);
            if block.len() >= BLOCK_BYTES || items.peek().is_none() {
                let stored = if self.end + block.len() as u64 <= self.max_uncompressed_bytes {
                    [&length_field(&[])[..], &length_field(&block), &block].concat()
                } else {
                    compress_block(&mut compressor, &block)?
                };
                self.file.write_all_at(&stored, self.end)?;
                self.end += stored.len() as u64;
                block.clear();
            }
        }

        self.runs.push(start..self.end);
        self.buffer_bytes = 0;
        Ok(())
    }

    /// Returns a function that yields the items in order. Each call starts from the first item again.
    ///
    /// # Errors
    /// [`io::Error`] if the file cannot be read, also from that function.
    pub fn merge(&mut self) -> io::Result<impl FnMut() -> io::Result<Option<DumpedVersion>>> {
        self.buffer.sort_unstable();
        let mut last_run = self.buffer.iter().cloned();
        let file = &self.file;
        let open = |run: &Range<u64>| RunReader { file, unread: run.clone(), block: Bytes::new() };
        let mut runs: Vec<_> = self.runs.iter().map(open).collect();
        let last_index = runs.len();
        let mut decompressor = Decompressor::new()?;
        let mut next_head = move |index: usize| {
            let item = match runs.get_mut(index) {
                Some(run) => run.next_item(&mut decompressor)?,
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
            let Some(mut first) = heads.peek_mut() else { return Ok(None) };
            let Reverse((_, index)) = *first;
            // A run often has the next item too, which then stays on top.
            let Reverse((item, _)) = match next_head(index)? {
                Some(next) => std::mem::replace(&mut *first, next),
                None => PeekMut::pop(first),
            };
            Ok(Some(item))
        })
    }
}

fn memory_bytes(item: &DumpedVersion) -> usize {
    item.key.len() + item.stored.len() + PER_ITEM_BYTES
}

/// Returns the length of a key, a record or a block as it is stored.
fn length_field(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).expect("keys and records are far smaller than 4 GiB").to_le_bytes()
}

/// Appends the revision and the two lengths, and then the key and the record.
fn encode_item(DumpedVersion { revision, key, stored }: &DumpedVersion, block: &mut Vec<u8>) {
    for part in [&revision.to_le_bytes()[..], &length_field(key), &length_field(stored), key, stored] {
        block.extend_from_slice(part);
    }
}

/// Returns `block` as it is stored if it is compressed.
fn compress_block(compressor: &mut Compressor<'_>, block: &[u8]) -> io::Result<Vec<u8>> {
    let frame = compressor.compress(block)?;
    Ok([&length_field(&frame)[..], &length_field(block), &frame].concat())
}

/// Reads one run, independently of the file's cursor.
struct RunReader<'a> {
    file: &'a File,
    /// The position of the blocks that follow `block`.
    unread: Range<u64>,
    /// The remaining items of the current block.
    block: Bytes,
}

impl RunReader<'_> {
    /// Returns the run's next item, or `None` at its end.
    fn next_item(&mut self, decompressor: &mut Decompressor<'_>) -> io::Result<Option<DumpedVersion>> {
        if self.block.is_empty() {
            if self.unread.is_empty() {
                return Ok(None);
            }
            self.read_block(decompressor)?;
        }

        let revision = i64::from_le_bytes(self.take_array()?);
        let key_bytes = u32::from_le_bytes(self.take_array()?);
        let stored_bytes = u32::from_le_bytes(self.take_array()?);
        Ok(Some(DumpedVersion { revision, key: self.take(key_bytes)?, stored: self.take(stored_bytes)? }))
    }

    fn read_block(&mut self, decompressor: &mut Decompressor<'_>) -> io::Result<()> {
        let mut lengths = [[0; 4]; 2];
        self.read(lengths.as_flattened_mut())?;
        let [frame_bytes, block_bytes] = lengths.map(|length| u32::from_le_bytes(length) as usize);

        let is_compressed = frame_bytes > 0;
        let mut stored = vec![0; if is_compressed { frame_bytes } else { block_bytes }];
        self.read(&mut stored)?;
        let block = if is_compressed { decompressor.decompress(&stored, block_bytes)? } else { stored };
        self.block = block.into();
        Ok(())
    }

    fn read(&mut self, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, self.unread.start)?;
        self.unread.start += into.len() as u64;
        Ok(())
    }

    fn take_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut array = [0; N];
        (&mut self.block).reader().read_exact(&mut array)?;
        Ok(array)
    }

    fn take(&mut self, length: u32) -> io::Result<Bytes> {
        if self.block.len() < length as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(self.block.split_to(length as usize))
    }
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
            uncompressed_bytes in 0..10_000_u64,
        ) {
            let mut sorter = Sorter::new(tempfile::tempfile().unwrap(), max_bytes).uncompressed_up_to(uncompressed_bytes);
            let mut expected = Vec::new();
            for (revision, key, size) in items {
                let item = DumpedVersion { revision, key: key.into(), stored: vec![7; size].into() };
                sorter.push(item.clone()).unwrap();
                prop_assert!(sorter.buffer.len() == 1 || sorter.buffer_bytes <= max_bytes);
                expected.push(item);
            }
            expected.sort();
            for _ in 0..2 {
                let mut next = sorter.merge().unwrap();
                prop_assert_eq!(&std::iter::from_fn(|| next().unwrap()).collect::<Vec<_>>(), &expected);
            }
        }
    }

    #[test]
    fn runs_of_several_blocks_are_compressed_beyond_the_allowance() {
        for allowance in [0, 1_000_000] {
            let mut sorter =
                Sorter::new(tempfile::tempfile().unwrap(), 8 * BLOCK_BYTES).uncompressed_up_to(allowance);
            let item = |revision| DumpedVersion { revision, key: "key".into(), stored: vec![7; 500].into() };
            for revision in (0..5_000).rev() {
                sorter.push(item(revision)).unwrap();
            }
            let expected = allowance / 2 + 1..allowance + 5_000 * 500 / 10;
            assert!(expected.contains(&sorter.file_bytes()), "{}", sorter.file_bytes());
            let mut next = sorter.merge().unwrap();
            assert!(std::iter::from_fn(|| next().unwrap()).eq((0..5_000).map(item)));
        }
    }
}
