//! Replaces `files.rs` in the simulation, whose in-memory database has no files and no garbage.

use kvorum_core::error::StorageError;

use super::{BlobFile, Db, SstFile};
use crate::engine::ColumnFamily;

#[expect(missing_docs, reason = "documented in `files.rs`")]
impl Db {
    pub fn sst_files(&self, _name: &str) -> Result<Vec<SstFile>, StorageError> {
        Ok(Vec::new())
    }

    pub fn blob_files(&self, _family: ColumnFamily<'_>) -> Result<Vec<BlobFile>, StorageError> {
        Ok(Vec::new())
    }

    pub fn blob_keys(&self, _file: &BlobFile) -> Result<Vec<Vec<u8>>, StorageError> {
        Ok(Vec::new())
    }

    pub fn rewrite(
        &self,
        _family: ColumnFamily<'_>,
        _keys: &mut impl Iterator<Item = Vec<u8>>,
        _max_bytes: usize,
    ) -> Result<u64, StorageError> {
        unreachable!("only the keys of a blob file are rewritten")
    }

    pub fn compact_range(&self, _family: ColumnFamily<'_>, _start: Option<&[u8]>, _end: Option<&[u8]>) {}

    pub fn sst_bytes_before(&self, _family: ColumnFamily<'_>, _end: &[u8]) -> u64 {
        0
    }

    pub fn sequence(&self) -> u64 {
        0
    }

    pub fn has_view_before(&self, _sequence: u64) -> bool {
        false
    }
}
