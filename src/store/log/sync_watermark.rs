//! The note of how far the log was synced, by which damage at its end is told from a torn write.
//!
//! A batch that power loss tore and a synced one with a flipped bit look alike if nothing follows them: the
//! database drops either without a word. Only the second one was acknowledged. So the writer notes after each
//! sync how far the log reaches on disk.
//!
//! The note itself is not synced on the way, which would double the cost of a write. It survives the process,
//! however that ends. Of a power cut it may survive as it was some seconds before: it then vouches for less
//! than there is, and never for more.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::error::StorageError;

/// The file in the log's folder: a sequence number of the database, and its CRC-32C, both little-endian.
const NOTE: &str = "synced";

/// The sequence number that is noted in the log's folder `dir`. `None` if there is no whole note.
///
/// # Errors
/// When the file can't be read.
pub(in crate::store) fn noted(dir: &Path) -> Result<Option<u64>, StorageError> {
    let path = dir.join(NOTE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StorageError::file("reading", path, &error)),
    };
    let sequence = bytes.first_chunk::<8>().filter(|sequence| bytes == form(**sequence));
    if sequence.is_none() {
        let path = path.display();
        tracing::warn!(%path, "the note of how far the log was synced is damaged, and is written anew");
    }
    Ok(sequence.map(|sequence| u64::from_le_bytes(*sequence)))
}

fn form(sequence: [u8; 8]) -> [u8; 12] {
    let mut form = [0; 12];
    let (number, sum) = form.split_at_mut(8);
    number.copy_from_slice(&sequence);
    sum.copy_from_slice(&crc32c::crc32c(&sequence).to_le_bytes());
    form
}

/// The note, open to be renewed.
pub(in crate::store) struct SyncedNote(File);

impl SyncedNote {
    /// Opens the note in `dir`, and creates it if need be.
    ///
    /// # Errors
    /// When the file system refuses.
    pub(in crate::store) fn open(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(NOTE);
        let opened = File::options().write(true).create(true).truncate(false).open(&path);
        opened.map(Self).map_err(|error| StorageError::file("opening", path, &error))
    }

    /// Notes that all up to the number `sequence` is on disk.
    ///
    /// # Errors
    /// When the file system refuses.
    pub(in crate::store) fn renew(&self, sequence: u64) -> Result<(), StorageError> {
        let written = self.0.write_all_at(&form(sequence.to_le_bytes()), 0);
        written.map_err(|error| StorageError::file("writing", NOTE, &error))
    }

    /// Makes the note as durable as the log that it vouches for.
    ///
    /// # Errors
    /// When the file system refuses.
    pub(in crate::store) fn sync(&self) -> Result<(), StorageError> {
        self.0.sync_all().map_err(|error| StorageError::file("syncing", NOTE, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_is_read_back_and_a_damaged_one_counts_as_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(noted(dir.path()).unwrap(), None);
        let note = SyncedNote::open(dir.path()).unwrap();
        note.renew(700).unwrap();
        note.renew(4).unwrap();
        assert_eq!(noted(dir.path()).unwrap(), Some(4));
        for bit in 0..96 {
            let mut bytes = form(4_u64.to_le_bytes());
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(dir.path().join(NOTE), bytes).unwrap();
            assert_eq!(noted(dir.path()).unwrap(), None, "bit {bit}");
        }
    }
}
