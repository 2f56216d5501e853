//! Rebuilds a corrupt state from the local log and snapshots.
//!
//! The state is a function of the log (I3). A node with a corrupt state has therefore lost nothing if its log
//! is intact and continues from an intact snapshot or from the first entry: it keeps its log and vote, and
//! needs no peer. This module checks that by reading both in full, and resets the state directory. Normal
//! startup then applies the log.
//!
//! If the log has been purged past every readable snapshot, a peer must send one. It is stored with the
//! others, and the next start rebuilds from it in the same way.

use std::path::Path;

use kvorum_core::error::StorageError;

use super::inspect::read_log;
use crate::LogId;
use crate::store::applied_state::Applied;
use crate::store::data_dir::{DataDir, sync_dir};
use crate::store::generation;
use crate::store::log::db::Extent;
use crate::store::snapshot::{self, SnapshotDir, link_files, remove_dir};

/// The starting point from which the log rebuilds the state.
#[derive(Debug)]
pub enum RecoveryBase {
    /// An empty state: the log has never been purged.
    Empty,
    /// A fully readable snapshot.
    Snapshot(SnapshotDir),
}

/// Reads the whole log in `data`, and finds the newest snapshot that it continues from. If `wanted` is given,
/// only that snapshot is considered. Returns `None` if there is none, in which case the state must come from
/// a peer.
///
/// # Errors
/// [`StorageError`] if the log cannot be read. If that is [corruption](StorageError::is_corruption), the node may
/// have lost acknowledged entries.
pub fn find_recovery_base(
    data: &DataDir,
    wanted: Option<&str>,
) -> Result<Option<RecoveryBase>, StorageError> {
    let Extent { last, purged, .. } = read_log(data)?;
    let begins_at = purged.map_or(0, |purged| purged.index);

    // Take the newest readable snapshot. If the log does not reach back to it, it reaches no older one either.
    let mut covered = None;
    for candidate in snapshot::finished_in(&data.snapshots())? {
        if wanted.is_some_and(|wanted| candidate.id() != wanted) {
            continue;
        }
        match candidate.read_all() {
            Ok(meta) if meta.last_log_id.is_some_and(|last| last.index >= begins_at) => {
                covered = Some((meta.last_log_id, candidate));
                break;
            }
            Ok(_) => break,
            Err(error) if error.is_corruption() => {
                tracing::warn!(
                    code = "corrupt_snapshot",
                    %error,
                    snapshot = candidate.id(),
                    "snapshot is also corrupt"
                );
            }
            Err(error) => return Err(error),
        }
    }

    // The log must not have lost its tail either. Compare it with the state, if that is readable enough.
    let applied = applied_in(&data.state());
    let reached = covered.as_ref().and_then(|(last, _)| *last).max(last);
    if applied > reached {
        let show = |id: Option<LogId>| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
        return Err(StorageError::LogBehindState { last: show(last), applied: show(applied) });
    }

    // Without a snapshot, a log that was never purged can rebuild the state from nothing.
    Ok(match covered {
        Some((_, snapshot)) => Some(RecoveryBase::Snapshot(snapshot)),
        None if purged.is_none() && wanted.is_none() => Some(RecoveryBase::Empty),
        None => None,
    })
}

/// Initializes the empty state directory in `data` from `base`, and removes all other snapshots, which are
/// corrupt or useless. Durable on return, and idempotent.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn reset_state(data: &DataDir, base: &RecoveryBase) -> Result<(), StorageError> {
    let state = data.state();
    let kept = match base {
        RecoveryBase::Empty => None,
        RecoveryBase::Snapshot(snapshot) => {
            link_files(snapshot, &generation::dir(&state, generation::FIRST))?;
            sync_dir(&state)?;
            generation::set_current(&state, generation::FIRST)?;
            Some(snapshot.id())
        }
    };
    for other in snapshot::finished_in(&data.snapshots())? {
        if Some(other.id()) != kept {
            remove_dir(other.path())?;
        }
    }
    sync_dir(&data.snapshots())
}

/// Returns the last log id applied to the state in the directory `state`, if it is still readable.
fn applied_in(state: &Path) -> Option<LogId> {
    let number = generation::current(state).ok()??;
    let dir = SnapshotDir::kept(generation::dir(state, number));
    Applied::load(&dir.open_read_only().ok()?).ok()?.log_id
}
