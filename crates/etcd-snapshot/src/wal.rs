//! Reader for the write-ahead log (WAL) of etcd 3.4 to 3.7, in the format of its `wal` package.
//!
//! A file is a sequence of frames, followed by preallocated zeros. A frame has a 7-byte length, a byte that describes
//! the padding, and a record padded to a multiple of 8 bytes. One running checksum spans all files.
//!
//! Entries are only classified. They cannot be replayed, because the WAL also holds the requests that etcd rejected, and
//! which those are depends on its patch release. Memory use is one record, and 8 bytes for each change.

use std::io::{self, BufRead, Read as _};

use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::wal_entry::{Effect, Entry};

/// Limits the memory that a corrupt length can take. It is four times the size at which etcd starts a new file.
const MAX_RECORD_BYTES: u64 = 256 << 20;
/// Size of a frame's header, and the alignment of frames.
const WORD_BYTES: u64 = 8;
/// The unit in which an interrupted write is missing.
const SECTOR_BYTES: u64 = 512;

/// Record types.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// Running CRC-32C over the data of all records up to and including this one.
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// The owner of a WAL.
#[derive(Message)]
pub(crate) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(crate) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) cluster_id: u64,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// Records that a snapshot covers the entries up to its index.
#[derive(Clone, Copy, Message)]
pub(crate) struct SnapshotMarker {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
}

/// Why a WAL file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Reading failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The record at this offset is malformed, or has a wrong checksum.
    #[error("the WAL is corrupt at byte {0}")]
    Corrupt(u64),
    /// The file does not continue the previous one.
    #[error("the WAL is corrupt: the file before this one is incomplete or missing")]
    Discontinuous,
}

/// A summary of the WAL files that have been read.
#[derive(Debug, Default)]
pub struct Wal {
    pub(crate) owner: Metadata,
    /// A lower bound of the commit index, which etcd does not fsync.
    pub(crate) commit_index: u64,
    pub(crate) snapshots: Vec<SnapshotMarker>,
    /// Index of the last entry.
    pub(crate) last_entry: u64,
    /// Index of the last entry that is absent, because it was purged or came in a snapshot.
    pub(crate) last_absent: u64,
    /// The entries that concern the members or v2 keys, by ascending index.
    pub(crate) effects: Vec<(u64, Effect)>,
    /// The ascending indexes of the entries that are not harmless.
    changes: Vec<u64>,
    /// `None` before the first record.
    checksum: Option<u32>,
    /// Whether the last file ends with an incomplete write.
    is_torn: bool,
}

impl Wal {
    /// Reads the next file. The first one need not be the first that etcd wrote.
    ///
    /// # Errors
    /// See [`WalError`]. An incomplete write at the end is an error only once another file follows.
    pub fn read_file(&mut self, mut file: impl BufRead) -> Result<(), WalError> {
        if self.is_torn {
            return Err(WalError::Discontinuous);
        }

        let mut offset = 0;
        loop {
            // The top byte of the header is not part of the length. Zeros mark the end of the written records.
            let header = read_up_to(&mut file, WORD_BYTES)?;
            let length = header.first_chunk().map_or(0, |word| u64::from_le_bytes(*word) << 8 >> 8);
            if length == 0 {
                self.is_torn = !is_zero(&header) || !rest_is_zero(file)?;
                return Ok(());
            }
            if length > MAX_RECORD_BYTES {
                return Err(WalError::Corrupt(offset));
            }

            // A record is padded to whole words. If the file ends inside it, its write was interrupted.
            let padded_length = length.next_multiple_of(WORD_BYTES);
            let padded = read_up_to(&mut file, padded_length)?;
            if padded.len() as u64 != padded_length {
                self.is_torn = true;
                return Ok(());
            }

            // An invalid record is a torn write only if one of its sectors was never written.
            match Record::decode(padded.slice(..length as usize)) {
                Ok(record) if self.continues_with(&record) => {
                    let is_known = self.add(record).unwrap_or(false);
                    if !is_known {
                        return Err(WalError::Corrupt(offset));
                    }
                }
                Ok(record) if record.kind == CHECKSUM => return Err(WalError::Discontinuous),
                _ if has_unwritten_sector(&padded, offset + WORD_BYTES) => {
                    self.is_torn = true;
                    return Ok(());
                }
                _ => return Err(WalError::Corrupt(offset)),
            }
            offset += WORD_BYTES + padded_length;
        }
    }

    /// Returns the highest index of a snapshot, or of an entry that is not harmless.
    ///
    /// It is `u64::MAX` after an incomplete write, because corruption can look the same and hide any entry.
    pub fn last_change(&self) -> u64 {
        let snapshots = self.snapshots.iter().map(|snapshot| snapshot.index);
        let last = snapshots.chain(self.changes.last().copied()).fold(self.last_absent, u64::max);
        if self.is_torn { u64::MAX } else { last }
    }

    fn continues_with(&self, record: &Record) -> bool {
        // The checksum does not cover the type.
        if record.kind == CHECKSUM && !record.data.is_empty() {
            return false;
        }
        match self.checksum {
            Some(checksum) => crc32c::crc32c_append(checksum, &record.data) == record.checksum,
            None => record.kind == CHECKSUM,
        }
    }

    /// Adds a record, and returns whether it is one that etcd can have written.
    fn add(&mut self, Record { kind, checksum, data }: Record) -> Result<bool, DecodeError> {
        self.checksum = Some(checksum);
        match kind {
            CHECKSUM => {}
            METADATA => self.owner = Metadata::decode(data)?,
            ENTRY => self.add_entry(Entry::decode(data)?)?,
            HARD_STATE => {
                // Only its data tells an entry with a flipped bit in its type from a hard state.
                let is_entry = !Entry::decode(data.clone())?.data.is_empty();
                self.commit_index = HardState::decode(data)?.commit;
                return Ok(!is_entry);
            }
            SNAPSHOT => self.snapshots.push(SnapshotMarker::decode(data)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn add_entry(&mut self, entry: Entry) -> Result<(), DecodeError> {
        let index = entry.index;
        let previous = index.saturating_sub(1);
        if !(self.last_absent..=self.last_entry).contains(&previous) {
            self.last_absent = previous;
        }
        self.last_entry = index;
        // A repeated index means that a new leader has replaced the log from there on.
        while self.changes.pop_if(|change| *change >= index).is_some() {}
        while self.effects.pop_if(|(at, _)| *at >= index).is_some() {}

        let effect = entry.effect()?;
        if !matches!(effect, Effect::Harmless | Effect::Publish { .. }) {
            self.changes.push(index);
        }
        if !matches!(effect, Effect::Harmless | Effect::Change) {
            self.effects.push((index, effect));
        }
        Ok(())
    }
}

/// Reads `length` bytes, or fewer at the end of the file.
fn read_up_to(file: &mut impl BufRead, length: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length.min(1 << 20) as usize);
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

fn is_zero(bytes: &[u8]) -> bool {
    // Without an early exit, the loop is vectorized.
    bytes.iter().fold(0, |all, byte| all | byte) == 0
}

fn rest_is_zero(mut file: impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = file.fill_buf()?;
        if buffered.is_empty() || !is_zero(buffered) {
            return Ok(buffered.is_empty());
        }
        let length = buffered.len();
        file.consume(length);
    }
}

/// Returns whether `bytes`, which are at `offset` in their file, have only zeros in one of their sectors.
fn has_unwritten_sector(bytes: &[u8], offset: u64) -> bool {
    let in_first_sector = bytes.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize);
    let (first, rest) = bytes.split_at(in_first_sector);
    is_zero(first) || rest.chunks(SECTOR_BYTES as usize).any(is_zero)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(index: u64) -> (i64, Vec<u8>) {
        (ENTRY, Entry { kind: 0, index, data: vec![0xff; 600].into() }.encode_to_vec())
    }

    fn empty(index: u64) -> (i64, Vec<u8>) {
        (ENTRY, Entry { index, ..Entry::default() }.encode_to_vec())
    }

    /// Builds consecutive files from the types and data of their records.
    fn files<const N: usize>(contents: [&[(i64, Vec<u8>)]; N]) -> [Vec<u8>; N] {
        let mut checksum = 0;
        contents.map(|records| {
            let mut file = Vec::new();
            for (kind, data) in [(CHECKSUM, Vec::new())].iter().chain(records).cloned() {
                checksum = crc32c::crc32c_append(checksum, &data);
                let record = Record { kind, checksum, data: data.into() }.encode_to_vec();
                file.extend((record.len() as u64).to_le_bytes());
                file.extend(record);
                file.resize(file.len().next_multiple_of(8), 0);
            }
            file
        })
    }

    fn last_change(files: &[&[u8]]) -> Result<u64, WalError> {
        let mut wal = Wal::default();
        files.iter().try_for_each(|file| wal.read_file(*file))?;
        Ok(wal.last_change())
    }

    #[test]
    fn last_change_counts_snapshots_but_not_replaced_entries() {
        let snapshot = (SNAPSHOT, SnapshotMarker { index: 9, term: 1 }.encode_to_vec());
        let [first, second, third] =
            files([&[change(1), change(2), change(3), empty(4)], &[empty(2)], &[snapshot]]);
        assert_eq!(last_change(&[&first]).unwrap(), 3);
        assert_eq!(last_change(&[&first, &second]).unwrap(), 1);
        assert_eq!(last_change(&[&first, &second, &third]).unwrap(), 9);
    }

    #[test]
    fn files_may_be_missing_only_at_the_start() {
        let [first, second, third] = files([&[change(1)], &[change(2)], &[empty(3)]]);
        assert_eq!(last_change(&[&third]).unwrap(), 2);
        assert!(matches!(last_change(&[&first, &third]), Err(WalError::Discontinuous)));
        assert!(matches!(last_change(&[&first[..100], &second]), Err(WalError::Discontinuous)));
    }

    #[test]
    fn incomplete_write_can_hide_any_change() {
        let [file] = files([&[change(1), change(2)]]);
        let preallocated = |bytes: &[u8]| [bytes, &[0; 4_096]].concat();
        assert_eq!(last_change(&[&preallocated(&file)]).unwrap(), 2);
        for torn in
            [file[..1_024].to_vec(), preallocated(&file[..1_024]), [preallocated(&file), vec![1]].concat()]
        {
            assert_eq!(last_change(&[&torn]).unwrap(), u64::MAX);
        }
    }

    #[test]
    fn no_flipped_bit_hides_a_change() {
        let [mut file] = files([&[empty(1), change(2)]]);
        file.resize(2_048, 0);
        for bit in 0..700 * 8 {
            let mut corrupt = file.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(last_change(&[&corrupt]).unwrap_or(u64::MAX) >= 2, "bit {bit}");
        }
    }
}
