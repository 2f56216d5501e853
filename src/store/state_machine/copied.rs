//! The note that the state came from a peer as a snapshot.
//!
//! Replicas that have applied the same log agree, unless one of them is damaged. A copy agrees with the node
//! that has sent it in any case, and so says nothing against a third one until others have confirmed it.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use super::StateMachineStore;
use crate::error::StorageError;
use crate::store::data_dir::{DataDir, write_atomically};

/// The file of the data folder that is there as long as the state is an unconfirmed copy. It is empty.
const NOTE: &str = "copied";

/// Whether the state is such a copy.
#[derive(Debug)]
pub(super) struct Copied {
    folder: PathBuf,
    is_copied: AtomicBool,
}

impl Copied {
    /// As the folder of the node has it.
    pub(super) fn of(data: &DataDir) -> Self {
        let folder = data.root().to_owned();
        let is_copied = AtomicBool::new(folder.join(NOTE).exists());
        Self { folder, is_copied }
    }

    /// Notes that a copy takes the place of the state. Durable when this returns.
    pub(super) fn begin(&self) -> Result<(), StorageError> {
        write_atomically(&self.folder, NOTE, b"")?;
        self.is_copied.store(true, Ordering::Release);
        Ok(())
    }
}

impl StateMachineStore {
    /// True if the state came from a peer, and nobody has [confirmed](Self::confirm_copy) it.
    pub fn is_copy(&self) -> bool {
        self.shared.state.copied.is_copied.load(Ordering::Acquire)
    }

    /// Notes that the state is what replicas have that applied the log themselves.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn confirm_copy(&self) -> Result<(), StorageError> {
        let copied = &self.shared.state.copied;
        let path = copied.folder.join(NOTE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(StorageError::file("removing", path, &error));
            }
            // A crash may bring it back, to be removed again.
            Ok(()) | Err(_) => {}
        }
        copied.is_copied.store(false, Ordering::Release);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stays_one_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let life = || {
            let data = DataDir::open(dir.path(), 4).unwrap();
            Copied::of(&data)
        };
        assert!(!life().is_copied.into_inner());
        life().begin().unwrap();
        assert!(life().is_copied.into_inner());
    }
}
