//! Marker files: files in the data directory whose existence is a flag.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use tokio::sync::watch;

use super::{DataDir, sync_dir, write_atomically};
use crate::error::StorageError;

/// A marker file, and whether it exists.
#[derive(Debug)]
pub struct Marker {
    dir: PathBuf,
    name: &'static str,
    is_set: watch::Sender<bool>,
}

impl Marker {
    /// Loads the marker `name` from the node's data directory.
    pub fn load(data: &DataDir, name: &'static str) -> Self {
        let dir = data.root().to_owned();
        Self { is_set: watch::Sender::new(dir.join(name).exists()), dir, name }
    }

    /// Returns whether the file exists.
    pub fn is_set(&self) -> bool {
        *self.is_set.borrow()
    }

    /// Subscribes to changes. The channel closes when the node shuts down.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.is_set.subscribe()
    }

    /// Durably creates or removes the file.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn set(&self, is_set: bool) -> Result<(), StorageError> {
        if is_set {
            return self.set_with(b"");
        }
        let path = self.dir.join(self.name);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(StorageError::file("removing", path, &error));
        }
        sync_dir(&self.dir)?;
        self.is_set.send_replace(false);
        Ok(())
    }

    /// Durably creates the file with `content`.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn set_with(&self, content: &[u8]) -> Result<(), StorageError> {
        write_atomically(&self.dir, self.name, content)?;
        self.is_set.send_replace(true);
        Ok(())
    }

    /// Returns the content of the file; empty if it is missing or unreadable.
    pub fn content(&self) -> Vec<u8> {
        fs::read(self.dir.join(self.name)).unwrap_or_default()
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
            assert_eq!((marker.is_set(), *marker.watch().borrow()), (is_set, is_set));
            assert_eq!(reopen().is_set(), is_set);
        }
    }
}
