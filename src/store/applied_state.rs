//! The applied log id and membership, as recorded in the state itself.
//!
//! Both are metadata keys written in the same batch as the data, so neither can be ahead of the other (I4).
//! They are read from a snapshot in the same way.

use bytes::Bytes;
use kvorum_core::codec::{DecodeError, read_versioned, versioned};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Dump, Store, WriteSession};

use super::log::codec::{read_log_id, read_stored_membership};
use crate::{LogId, SnapshotMeta, StoredMembership};

const APPLIED: &str = "applied";
const MEMBERSHIP: &str = "membership";
const META_VERSION: u8 = 1;

/// A state's position in the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Applied {
    /// The last applied log entry.
    pub(crate) log_id: Option<LogId>,
    /// The last applied membership.
    pub(crate) membership: StoredMembership,
}

impl Applied {
    /// Reads the position from `store`.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] if the stored values cannot be decoded.
    pub(crate) fn load(store: &Store) -> Result<Self, StorageError> {
        let corrupt = |what| move |source| StorageError::Corrupt { what, source };
        let log_id =
            store.meta(APPLIED)?.map(decode_log_id).transpose().map_err(corrupt("the applied log id"))?;
        let membership =
            store.meta(MEMBERSHIP)?.map(decode_membership).transpose().map_err(corrupt("the membership"))?;
        Ok(Self { log_id, membership: membership.unwrap_or_default() })
    }

    /// Writes the log id to `session`, and also the membership if `has_membership` is set.
    pub(crate) fn put(&self, session: &mut WriteSession<'_>, has_membership: bool) {
        if let Some(log_id) = &self.log_id {
            session.set_meta(APPLIED, versioned(META_VERSION, log_id));
        }
        if has_membership {
            session.set_meta(MEMBERSHIP, versioned(META_VERSION, &self.membership));
        }
    }

    /// Returns the index of the last applied log entry, or zero if there is none.
    pub(crate) fn index(&self) -> u64 {
        self.log_id.as_ref().map_or(0, |log_id| log_id.index)
    }

    /// Converts to Openraft's snapshot metadata.
    pub(crate) fn into_meta(self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.log_id, last_membership: self.membership }
    }
}

/// Returns the last applied log id in a dump of the store.
///
/// # Errors
/// [`StorageError::Corrupt`] if the stored value cannot be decoded.
pub(crate) fn log_id_at(dump: &Dump<'_>) -> Result<Option<LogId>, StorageError> {
    let log_id = dump.meta(APPLIED)?.map(decode_log_id).transpose();
    log_id.map_err(|source| StorageError::Corrupt { what: "the applied log id", source })
}

fn decode_log_id(bytes: Bytes) -> Result<LogId, DecodeError> {
    read_versioned(bytes, "applied log id", META_VERSION, read_log_id)
}

fn decode_membership(bytes: Bytes) -> Result<StoredMembership, DecodeError> {
    read_versioned(bytes, "membership", META_VERSION, read_stored_membership)
}
