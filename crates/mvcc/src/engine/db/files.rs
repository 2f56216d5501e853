//! The database's SST and blob files: their garbage, and the means to remove it.

use std::fs::File;
use std::io::{self, BufReader, Read as _};

use kvorum_core::error::StorageError;
use rocksdb::properties::SSTABLES;
use rocksdb::{BottommostLevelCompaction, CompactOptions, Range, ReadOptions};

use super::{BlobFile, Db, SstFile};
use crate::engine::{Batch, ColumnFamily, database_error};

/// Sizes in RocksDB's blob file format (`db/blob/blob_log_format.h`). A record's header starts with the lengths of
/// its key and its value, as little-endian 64-bit numbers.
const FILE_HEADER_BYTES: i64 = 30;
const RECORD_HEADER_BYTES: u64 = 32;

impl Db {
    /// Returns the SST files of the column family `name`, ordered by their first keys.
    ///
    /// # Errors
    /// [`StorageError::Database`] if they cannot be listed.
    pub fn sst_files(&self, name: &str) -> Result<Vec<SstFile>, StorageError> {
        let all = self.inner.live_files().map_err(|error| database_error("listing SST files", &error))?;
        let own = all.into_iter().filter(|file| file.column_family_name == name).map(|file| SstFile {
            first_key: file.start_key.unwrap_or_default(),
            bytes: file.size as u64,
            entries: file.num_entries,
            tombstones: file.num_deletions,
        });
        let mut files: Vec<_> = own.collect();
        files.sort_unstable_by(|one, other| one.first_key.cmp(&other.first_key));
        Ok(files)
    }

    /// Returns the blob files of a column family.
    ///
    /// # Errors
    /// [`StorageError::Database`] if they cannot be listed.
    pub fn blob_files(&self, family: ColumnFamily<'_>) -> Result<Vec<BlobFile>, StorageError> {
        const ACTION: &str = "listing blob files";
        // RocksDB's C API has the garbage of each file only in this text.
        let listing = self.inner.property_value_cf(&family.0, SSTABLES);
        let listing = listing.map_err(|error| database_error(ACTION, &error))?.unwrap_or_default();
        let parse = |line: &str| {
            let field = |name| line.split(' ').skip_while(|word| *word != name).nth(1)?.parse().ok();
            Some(BlobFile {
                number: field("blob_file_number:")?,
                records: field("total_blob_count:")?,
                bytes: field("total_blob_bytes:")?,
                garbage_bytes: field("garbage_blob_bytes:")?,
            })
        };
        let unknown =
            |line| StorageError::Database { action: ACTION, reason: format!("cannot parse `{line}`") };
        let lines = listing.lines().filter(|line| line.starts_with("blob_file_number:"));
        lines.map(|line| parse(line).ok_or_else(|| unknown(line))).collect()
    }

    /// Returns the keys in a blob file, including those of its garbage. Returns none if the file is gone.
    ///
    /// # Errors
    /// [`StorageError::CorruptFile`] if a length in it is wrong, [`StorageError::File`] if it cannot be read.
    pub fn blob_keys(&self, file: &BlobFile) -> Result<Vec<Vec<u8>>, StorageError> {
        let path = self.inner.path().join(format!("{:06}.blob", file.number));
        match File::open(&path).and_then(|opened| read_keys(opened, file)) {
            Ok(keys) => Ok(keys),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(StorageError::CorruptFile { path, why: "a record extends beyond its end".to_owned() })
            }
            Err(error) => Err(StorageError::file("reading", path, &error)),
        }
    }

    /// Writes the current values of the next `keys` again, until it has written `max_bytes`. Returns the bytes written.
    /// The caller must keep other writes away from these keys.
    ///
    /// # Errors
    /// As for [`Self::get`] and [`Self::write`].
    pub fn rewrite(
        &self,
        family: ColumnFamily<'_>,
        keys: &mut impl Iterator<Item = Vec<u8>>,
        max_bytes: usize,
    ) -> Result<u64, StorageError> {
        let mut batch = Batch::new();
        let mut uncached = ReadOptions::default();
        let mut bytes = 0;
        uncached.fill_cache(false);
        while bytes < max_bytes
            && let Some(key) = keys.next()
        {
            let found = self.inner.get_pinned_cf_opt(&family.0, &key, &uncached);
            if let Some(value) = found.map_err(|error| database_error("reading a key", &error))? {
                batch.put(family, &key, &value);
                bytes += key.len() + value.len();
            }
        }
        self.write(batch).map(|()| bytes as u64)
    }

    /// Compacts the SST files that overlap `start..=end` into the last level, which drops the deleted and overwritten
    /// entries that no view needs. RocksDB reports a failure to the next write.
    pub fn compact_range(&self, family: ColumnFamily<'_>, start: Option<&[u8]>, end: Option<&[u8]>) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // The last level keeps garbage if a view was open when it was written.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.inner.compact_range_cf_opt(&family.0, start, end, &options);
    }

    /// Estimates the bytes that SST files hold for the keys before `end`, including deleted ones.
    pub fn sst_bytes_before(&self, family: ColumnFamily<'_>, end: &[u8]) -> u64 {
        self.inner.get_approximate_sizes_cf(&family.0, &[Range::new(&[], end)]).into_iter().sum()
    }

    /// Returns the sequence number of the last write.
    pub fn sequence(&self) -> u64 {
        self.inner.latest_sequence_number()
    }

    /// Returns whether a view is open that does not see the write with the number `sequence`.
    pub fn has_view_before(&self, sequence: u64) -> bool {
        let oldest = self.inner.property_int_value("rocksdb.oldest-snapshot-sequence").ok().flatten();
        oldest.is_some_and(|oldest| oldest != 0 && oldest < sequence)
    }
}

fn read_keys(opened: File, file: &BlobFile) -> io::Result<Vec<Vec<u8>>> {
    let mut reader = BufReader::new(opened);
    reader.seek_relative(FILE_HEADER_BYTES)?;
    let mut keys = Vec::new();
    let mut remaining = file.bytes;
    for _ in 0..file.records {
        let mut header = [[0; 8]; 4];
        reader.read_exact(header.as_flattened_mut())?;
        let [key_bytes, value_bytes, ..] = header.map(u64::from_le_bytes);
        let record_bytes = RECORD_HEADER_BYTES.saturating_add(key_bytes).saturating_add(value_bytes);
        remaining = remaining.checked_sub(record_bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut key = vec![0; key_bytes as usize];
        reader.read_exact(&mut key)?;
        reader.seek_relative(value_bytes.cast_signed())?;
        keys.push(key);
    }
    Ok(keys)
}
