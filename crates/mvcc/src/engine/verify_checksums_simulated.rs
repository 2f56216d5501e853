//! The counterpart of `files.rs` for a database in memory, as simulations have it.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;

/// Would be told how many bytes more were read.
pub type Tell<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Reads nothing: no bit of a simulated database flips.
///
/// # Errors
/// None.
pub fn check_files(dir: &Path, tell: Tell<'_>) -> Result<Option<u64>, StorageError> {
    Reading::of(dir).go_on(tell)
}

/// A reading of nothing.
#[derive(Debug)]
pub struct Reading(PathBuf);

impl Reading {
    /// A reading of the database in `dir`.
    pub fn of(dir: &Path) -> Self {
        Self(dir.to_owned())
    }

    /// The folder of the database.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Is over at once.
    ///
    /// # Errors
    /// None.
    pub fn go_on(&mut self, _tell: Tell<'_>) -> Result<Option<u64>, StorageError> {
        Ok(Some(0))
    }
}

/// The same.
///
/// # Errors
/// None.
pub fn check_list(_dir: &Path) -> Result<(), StorageError> {
    Ok(())
}
