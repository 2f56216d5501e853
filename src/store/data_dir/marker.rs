//! Empty files of a data folder that say something by being there.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use tokio::sync::watch;

use super::{DataDir, write_atomically};
use crate::error::StorageError;

/// Such a file, and whether it is there.
#[derive(Debug)]
pub struct Marker {
    folder: PathBuf,
    name: &'static str,
    is_set: watch::Sender<bool>,
}

impl Marker {
    /// The file `name`, as the folder of the node has it.
    pub fn of(data: &DataDir, name: &'static str) -> Self {
        let folder = data.root().to_owned();
        Self { is_set: watch::Sender::new(folder.join(name).exists()), folder, name }
    }

    /// Whether it is there.
    pub fn is_set(&self) -> bool {
        *self.is_set.borrow()
    }

    /// The same, to wait for. It ends with the node.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.is_set.subscribe()
    }

    /// Makes the file, durably, or removes it. A crash may bring one back that was removed.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn set(&self, is_set: bool) -> Result<(), StorageError> {
        let path = self.folder.join(self.name);
        if is_set {
            write_atomically(&self.folder, self.name, b"")?;
        } else if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(StorageError::file("removing", path, &error));
        }
        self.is_set.send_replace(is_set);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_outlives_restarts_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let life = || Marker::of(&DataDir::open(dir.path(), 4).unwrap(), "marker");
        assert!(!life().is_set());
        for is_set in [true, true, false, false] {
            let marker = life();
            marker.set(is_set).unwrap();
            assert_eq!((marker.is_set(), *marker.watch().borrow()), (is_set, is_set));
            assert_eq!(life().is_set(), is_set);
        }
    }
}
