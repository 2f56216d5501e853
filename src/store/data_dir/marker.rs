//! Marker files: files in the data directory whose existence is a flag.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_core::error::StorageError;

use super::{DataDir, sync_dir, write_atomically};

/// A marker file, and whether it exists.
#[derive(Debug)]
pub struct Marker {
    dir: PathBuf,
    name: &'static str,
    is_set: AtomicBool,
}

impl Marker {
    /// Loads the marker `name` from the node's data directory.
    pub fn load(data: &DataDir, name: &'static str) -> Self {
        let dir = data.root().to_owned();
        Self { is_set: AtomicBool::new(dir.join(name).exists()), dir, name }
    }

    /// Returns whether the file exists.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Durably creates or removes the file.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn set(&self, is_set: bool) -> Result<(), StorageError> {
        if is_set {
            write_atomically(&self.dir, self.name, b"")?;
        } else {
            let path = self.dir.join(self.name);
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(StorageError::file("removing", path, &error));
            }
            sync_dir(&self.dir)?;
        }
        self.is_set.store(is_set, Ordering::Release);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_survives_restarts_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let reopen = || Marker::load(&DataDir::open(dir.path(), 4).unwrap(), "marker");
        assert!(!reopen().is_set());
        for is_set in [true, true, false, false] {
            let marker = reopen();
            marker.set(is_set).unwrap();
            assert_eq!(marker.is_set(), is_set);
            assert_eq!(reopen().is_set(), is_set);
        }
    }
}
