//! The sync watermark, which distinguishes corruption at the end of the log from a torn write.
//!
//! If nothing follows them, a batch torn by a power loss and an fsynced batch with a flipped bit look the
//! same, and RocksDB silently drops both. Only the second was acknowledged. The writer therefore records
//! after each fsync how far the log is durable.
//!
//! The watermark itself is not fsynced on the write path, which would double the cost of a write. It survives
//! any process exit. After a power loss it may be a few seconds old, so it may understate what is durable but
//! never overstates it.
//!
//! An idle node appends its commit index to the watermark, because a batch of its own needs an fsync, and so follows
//! only after a delay. Sharing the file ensures that a verified log has the entry that was meant.
//!
//! A second file of the same format names the first WAL file since the log was opened. RocksDB only records a lower
//! bound for it, which could not tell whether that file has been deleted.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use kvorum_core::error::StorageError;

use crate::store::data_dir::write_atomically;

/// Name of the file in the log directory. It holds a RocksDB sequence number and its CRC-32C, both
/// little-endian, and then the commit index in the same form.
const FILE_NAME: &str = "synced";
/// Name of the file that holds the number of the first WAL file.
const FIRST_WAL: &str = "first-wal";
/// Size of a number with its checksum.
const RECORD_BYTES: usize = 12;

/// Reads the watermark in the log directory `dir`. Returns `None` if it is corrupt or missing.
///
/// # Errors
/// [`StorageError`] if the file cannot be read.
pub(in crate::store) fn read_watermark(dir: &Path) -> Result<Option<u64>, StorageError> {
    Ok(read_numbers(&dir.join(FILE_NAME))?.first().copied())
}

/// Reads the commit index that follows the watermark in `dir`. Returns zero if either is corrupt or missing.
///
/// # Errors
/// [`StorageError`] if the file cannot be read.
pub(in crate::store) fn read_commit_index(dir: &Path) -> Result<u64, StorageError> {
    Ok(read_numbers(&dir.join(FILE_NAME))?.get(1).copied().unwrap_or(0))
}

/// Reads the number of the first WAL file since the log in `dir` was last opened. Returns `None` if it is corrupt or
/// missing.
///
/// # Errors
/// [`StorageError`] if the file cannot be read.
pub(in crate::store) fn read_first_wal(dir: &Path) -> Result<Option<u64>, StorageError> {
    Ok(read_numbers(&dir.join(FIRST_WAL))?.first().copied())
}

/// Records the `number` of the first WAL file, before anything is written to it. Durable on return.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub(in crate::store) fn write_first_wal(dir: &Path, number: u64) -> Result<(), StorageError> {
    write_atomically(dir, FIRST_WAL, &encode(number.to_le_bytes()))
}

/// Returns the numbers in a file, up to the first that is corrupt.
fn read_numbers(path: &Path) -> Result<Vec<u64>, StorageError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(StorageError::file("reading", path, &error)),
    };
    let decode = |record: &[u8]| record.first_chunk().copied().filter(|number| record == encode(*number));
    let numbers: Vec<_> = bytes.chunks(RECORD_BYTES).map_while(decode).map(u64::from_le_bytes).collect();
    if numbers.is_empty() {
        let path = path.display();
        tracing::warn!(
            code = "metadata_unreadable",
            %path,
            "Raft log sync watermark is corrupt; rewriting it"
        );
    }
    Ok(numbers)
}

fn encode(sequence: [u8; 8]) -> [u8; RECORD_BYTES] {
    let mut encode = [0; RECORD_BYTES];
    let (number, sum) = encode.split_at_mut(8);
    number.copy_from_slice(&sequence);
    sum.copy_from_slice(&crc32c::crc32c(&sequence).to_le_bytes());
    encode
}

/// The watermark file, open for writing.
pub(in crate::store) struct SyncWatermark(File);

impl SyncWatermark {
    /// Opens the watermark file in `dir`, creating it if needed.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(in crate::store) fn open(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(FILE_NAME);
        let opened = File::options().write(true).create(true).truncate(false).open(&path);
        opened.map(Self).map_err(|error| StorageError::file("opening", path, &error))
    }

    /// Records that all writes up to `sequence` are durable.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(in crate::store) fn advance(&self, sequence: u64) -> Result<(), StorageError> {
        let written = self.0.write_all_at(&encode(sequence.to_le_bytes()), 0);
        written.map_err(|error| StorageError::file("writing", FILE_NAME, &error))
    }

    /// Records that the durable entry at `index` is committed.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(in crate::store) fn set_commit_index(&self, index: u64) -> Result<(), StorageError> {
        let written = self.0.write_all_at(&encode(index.to_le_bytes()), RECORD_BYTES as u64);
        written.map_err(|error| StorageError::file("writing", FILE_NAME, &error))
    }

    /// Fsyncs the watermark.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(in crate::store) fn sync(&self) -> Result<(), StorageError> {
        self.0.sync_all().map_err(|error| StorageError::file("syncing", FILE_NAME, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_round_trips_and_corrupt_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_watermark(dir.path()).unwrap(), None);
        let watermark = SyncWatermark::open(dir.path()).unwrap();
        watermark.advance(700).unwrap();
        watermark.advance(4).unwrap();
        assert_eq!(read_watermark(dir.path()).unwrap(), Some(4));
        for bit in 0..96 {
            let mut bytes = encode(4_u64.to_le_bytes());
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(dir.path().join(FILE_NAME), bytes).unwrap();
            assert_eq!(read_watermark(dir.path()).unwrap(), None, "bit {bit}");
        }
    }
}
