//! The cluster's feature level, which all members support. It is stored under one metadata key and cached in
//! memory. Callers decide which commands a level allows.

use std::sync::atomic::Ordering;

use kvorum_core::codec::DecodeError;
use kvorum_core::command::FIRST_FEATURE_LEVEL;
use kvorum_core::error::StorageError;

use crate::engine::Db;
use crate::schema::{FEATURE_LEVEL_KEY, META};
use crate::{Store, WriteSession};

/// Loads the feature level from `db`.
pub(super) fn load(db: &Db) -> Result<u8, StorageError> {
    let Some(found) = db.get(db.family(META), FEATURE_LEVEL_KEY)? else { return Ok(FIRST_FEATURE_LEVEL) };
    match *found {
        [level] => Ok(level),
        _ => Err(StorageError::Corrupt {
            what: "the feature level",
            source: DecodeError::Truncated { field: "feature level", need: 1, have: found.len() },
        }),
    }
}

impl Store {
    /// Returns the cluster's feature level.
    pub fn feature_level(&self) -> u8 {
        self.shared.feature_level.load(Ordering::Acquire)
    }
}

impl WriteSession<'_> {
    /// Returns the cluster's feature level, including a change in this session.
    pub fn feature_level(&self) -> u8 {
        self.meta.feature_level.unwrap_or_else(|| self.shared.feature_level.load(Ordering::Acquire))
    }

    /// Raises the feature level to `level` if it is lower, without taking a revision.
    pub fn raise_feature_level(&mut self, level: u8) {
        if self.feature_level() < level {
            self.meta.feature_level = Some(level);
            self.batch.put(self.families.meta, FEATURE_LEVEL_KEY, &[level]);
        }
    }
}
