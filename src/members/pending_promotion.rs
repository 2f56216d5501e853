//! A learner's note that it is to vote once it has everything.
//!
//! The learner itself keeps it, as a file of its data folder, and no log entry does. The note is
//! needed for as long as the node runs and catches up, so nobody can miss it who could use it. A
//! leader that is lost takes nothing along, nor does whoever waited for the learner. As a part of
//! the membership it would be one more thing that all releases have to write and read alike.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use tokio::sync::watch;

use crate::error::StorageError;
use crate::store::data_dir::{DataDir, write_atomically};

/// The file that is there as long as the node seeks a vote. It is empty.
const NOTE: &str = "seeks-vote";

/// Whether this node is to ask for a vote.
#[derive(Debug)]
pub(crate) struct PendingPromotion {
    folder: PathBuf,
    seeks: watch::Sender<bool>,
}

impl PendingPromotion {
    /// As the folder of the node has it.
    pub(super) fn of(data: &DataDir) -> Self {
        let folder = data.root().to_owned();
        let seeks = watch::Sender::new(folder.join(NOTE).exists());
        Self { folder, seeks }
    }

    /// True if the node is to ask for a vote once it has everything.
    pub(super) fn seeks(&self) -> bool {
        *self.seeks.borrow()
    }

    /// The same, to wait for. It ends with the node.
    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.seeks.subscribe()
    }

    /// Notes whether it is to. A yes is durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub(super) fn set(&self, seeks: bool) -> Result<(), StorageError> {
        if seeks == self.seeks() {
            return Ok(());
        }
        if seeks {
            write_atomically(&self.folder, NOTE, b"")?;
        } else {
            let path = self.folder.join(NOTE);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(StorageError::file("removing", path, &error));
                }
                // A crash may bring it back, to a voter that then removes it again.
                Ok(()) | Err(_) => {}
            }
        }
        self.seeks.send_replace(seeks);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidacy_outlives_restarts_until_it_is_over() {
        let dir = tempfile::tempdir().unwrap();
        let life = || {
            let data = DataDir::open(dir.path(), 4).unwrap();
            let candidacy = PendingPromotion::of(&data);
            (data, candidacy)
        };
        assert!(!life().1.seeks());
        for seeks in [true, true, false, false] {
            let (data, candidacy) = life();
            candidacy.set(seeks).unwrap();
            assert_eq!((candidacy.seeks(), *candidacy.watch().borrow()), (seeks, seeks));
            drop((data, candidacy));
            assert_eq!(life().1.seeks(), seeks);
        }
    }
}
