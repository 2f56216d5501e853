//! Replaces `verify_checksums.rs` in the simulation, whose in-memory database has no files to verify.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;
use kvorum_rocksdb_manifest::DataFile;

/// Receives the number of bytes read since its last call. The simulation never calls it.
pub type ProgressFn<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Reports zero bytes verified: the simulation injects no bit rot.
///
/// # Errors
/// Never fails.
pub fn check_files(dir: &Path, progress: ProgressFn<'_>) -> Result<Option<u64>, StorageError> {
    FileVerifier::new(dir).resume(progress)
}

/// A verification pass over no files.
#[derive(Debug)]
pub struct FileVerifier(PathBuf);

impl FileVerifier {
    /// Creates a verifier for the database in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self(dir.to_owned())
    }

    /// Returns the directory of the database.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Completes the pass immediately.
    ///
    /// # Errors
    /// Never fails.
    pub fn resume(&mut self, _progress: ProgressFn<'_>) -> Result<Option<u64>, StorageError> {
        Ok(Some(0))
    }
}

/// Accepts any directory: a simulated database has no manifest.
///
/// # Errors
/// Never fails.
pub fn check_manifest(_dir: &Path) -> Result<(), StorageError> {
    Ok(())
}

/// Returns no id: a simulated database has no manifest.
///
/// # Errors
/// Never fails.
pub fn database_id(_dir: &Path) -> Result<Option<String>, StorageError> {
    Ok(None)
}

/// Returns no files, for the same reason.
///
/// # Errors
/// Never fails.
pub fn data_files(_dir: &Path) -> Result<Vec<DataFile>, StorageError> {
    Ok(Vec::new())
}

/// Reports the check as cancelled.
///
/// # Errors
/// Never fails.
pub fn check_file(
    _dir: &Path,
    _file: &DataFile,
    _progress: ProgressFn<'_>,
) -> Result<Option<u64>, StorageError> {
    Ok(None)
}

/// Corrects nothing: the simulation injects no bit rot.
///
/// # Errors
/// Never fails.
pub fn correct_single_bit(_dir: &Path) -> Result<Vec<String>, StorageError> {
    Ok(Vec::new())
}
