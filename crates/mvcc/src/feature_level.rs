//! The feature level of the cluster: what all its members understand. One cell, and a
//! number in memory besides. The commands that it allows are for others to say.

use std::sync::atomic::Ordering;

use kvorum_core::codec::DecodeError;
use kvorum_core::command::FIRST_FEATURE_LEVEL;
use kvorum_core::error::StorageError;

use crate::engine::Db;
use crate::schema::{FEATURE_LEVEL_CELL, META};
use crate::{Store, WriteSession};

/// The level that `db` holds.
pub(super) fn stored(db: &Db) -> Result<u8, StorageError> {
    let Some(found) = db.get(db.family(META), FEATURE_LEVEL_CELL)? else { return Ok(FIRST_FEATURE_LEVEL) };
    match *found {
        [level] => Ok(level),
        _ => Err(StorageError::Corrupt {
            what: "the feature level",
            source: DecodeError::Truncated { field: "feature level", need: 1, have: found.len() },
        }),
    }
}

impl Store {
    /// The feature level that all members have agreed on.
    pub fn feature_level(&self) -> u8 {
        self.shared.feature_level.load(Ordering::Acquire)
    }
}

impl WriteSession<'_> {
    /// Raises the feature level to `level`, if it is lower; it takes no revision.
    pub fn raise_feature_level(&mut self, level: u8) {
        let now = self.feature_level.unwrap_or_else(|| self.shared.feature_level.load(Ordering::Acquire));
        if now < level {
            self.feature_level = Some(level);
            self.batch.put(self.families.meta, FEATURE_LEVEL_CELL, &[level]);
        }
    }
}
