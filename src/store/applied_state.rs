//! How far a state has come in the log, as the state itself says.
//!
//! Log id and membership are cells among the data and change with it in one batch, so that
//! neither can be ahead of the other (I4). A snapshot is read in the same way.

use bytes::Bytes;

use super::log::codec::{read_log_id, read_stored_membership};
use crate::codec::{DecodeError, read_versioned, versioned};
use crate::error::StorageError;
use crate::mvcc::{Moment, Store, WriteSession};
use crate::{LogId, SnapshotMeta, StoredMembership};

const APPLIED: &str = "applied";
const MEMBERSHIP: &str = "membership";
const META_VERSION: u8 = 1;

/// How far a state has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Applied {
    /// The last applied log entry.
    pub(super) log_id: Option<LogId>,
    /// The last applied membership.
    pub(super) membership: StoredMembership,
}

impl Applied {
    /// Reads how far `store` has come from the store itself.
    ///
    /// # Errors
    /// When the stored form is damaged.
    pub(super) fn of(store: &Store) -> Result<Self, StorageError> {
        let corrupt = |what| move |source| StorageError::Corrupt { what, source };
        let log_id =
            store.meta(APPLIED)?.map(decode_log_id).transpose().map_err(corrupt("the applied log id"))?;
        let membership =
            store.meta(MEMBERSHIP)?.map(decode_membership).transpose().map_err(corrupt("the membership"))?;
        Ok(Self { log_id, membership: membership.unwrap_or_default() })
    }

    /// Adds it to the changes of `session`; the membership only if it is among them.
    pub(super) fn put(&self, session: &mut WriteSession<'_>, has_membership: bool) {
        if let Some(log_id) = &self.log_id {
            session.set_meta(APPLIED, versioned(META_VERSION, log_id));
        }
        if has_membership {
            session.set_meta(MEMBERSHIP, versioned(META_VERSION, &self.membership));
        }
    }

    /// Index of the last applied log entry; zero when there is none.
    pub(super) fn index(&self) -> u64 {
        self.log_id.as_ref().map_or(0, |log_id| log_id.index)
    }

    /// The same as Openraft's description of a snapshot.
    pub(super) fn into_meta(self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.log_id, last_membership: self.membership }
    }
}

/// The last log entry that was applied at a moment of the store.
///
/// # Errors
/// When the stored form is damaged.
pub(super) fn log_id_at(moment: &Moment<'_>) -> Result<Option<LogId>, StorageError> {
    let log_id = moment.meta(APPLIED)?.map(decode_log_id).transpose();
    log_id.map_err(|source| StorageError::Corrupt { what: "the applied log id", source })
}

fn decode_log_id(bytes: Bytes) -> Result<LogId, DecodeError> {
    read_versioned(bytes, "applied log id", META_VERSION, read_log_id)
}

fn decode_membership(bytes: Bytes) -> Result<StoredMembership, DecodeError> {
    read_versioned(bytes, "membership", META_VERSION, read_stored_membership)
}
