//! Checkpoints: copies of a database in real files.

use std::fs;
use std::path::Path;

use crate::db::{CHECKPOINT, CURRENT, DB, Error, TABLE};

/// Creates checkpoints of a database.
pub struct Checkpoint<'a>(&'a DB);

impl<'a> Checkpoint<'a> {
    /// Creates a checkpoint handle for `db`.
    pub fn new(db: &'a DB) -> Result<Self, Error> {
        Ok(Self(db))
    }

    /// Writes a checkpoint of the current state to the new directory `dir`.
    pub fn create_checkpoint(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        let dir = dir.as_ref();
        let content = self.0.content()?;
        fs::create_dir(dir)
            .and_then(|()| fs::write(dir.join(TABLE), content.encode()))
            .and_then(|()| fs::write(dir.join(CHECKPOINT.trim_end()), []))
            .and_then(|()| fs::write(dir.join(CURRENT), CHECKPOINT))
            .map_err(|error| Error::new(error.to_string()))
    }
}
