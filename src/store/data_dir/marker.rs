//! Marker files: empty files in the data directory whose existence is a flag.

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
        let path = self.dir.join(self.name);
        if is_set {
            write_atomically(&self.dir, self.name, b"")?;
        } else if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(StorageError::file("removing", path, &error));
        } else {
            sync_dir(&self.dir)?;
        }
        self.is_set.send_replace(is_set);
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
            assert_eq!((marker.is_set(), *marker.watch().borrow()), (is_set, is_set));
            assert_eq!(reopen().is_set(), is_set);
        }
    }
}
