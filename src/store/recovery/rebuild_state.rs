//! Recovery of a damaged state out of the log and the snapshots beside it.
//!
//! The state is what the log has made (I3). So a node whose state is damaged has lost nothing as long as its
//! log is whole and leads on from a snapshot that is whole, or from the beginning: it keeps log and vote, and
//! asks nobody. Here that is found out, by reading all of both, and the state's folder is made anew. The rest
//! is what each start does: the log is applied.
//!
//! Where the log was purged beyond every snapshot that can be read, a peer has to send one. It is kept beside
//! the others until the next start, which goes on from it in the same way.

use std::path::Path;

use super::inspect::read_log;
use crate::LogId;
use crate::error::StorageError;
use crate::store::applied_state::Applied;
use crate::store::data_dir::{DataDir, sync_dir};
use crate::store::generation;
use crate::store::log::db::Extent;
use crate::store::snapshot::{self, SnapshotDir, link_files, remove_dir};

/// The place from which the log leads to the state that was lost.
#[derive(Debug)]
pub enum Ground {
    /// The beginning: nothing of the log was purged.
    Beginning,
    /// A snapshot, all of which can be read.
    Snapshot(SnapshotDir),
}

/// Reads the whole log in `data`, and looks for the newest snapshot from which it leads on; only for the one
/// called `wanted`, if that is given. `None` if there is none: only a peer has the state then.
///
/// # Errors
/// When the log can't be read; if [that is damage](StorageError::is_damage), the node may have forgotten what
/// it confirmed.
pub fn find_ground(data: &DataDir, wanted: Option<&str>) -> Result<Option<Ground>, StorageError> {
    let Extent { last, purged, .. } = read_log(data)?;
    let begins_at = purged.map_or(0, |purged| purged.index);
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
            Err(error) if error.is_damage() => {
                tracing::warn!(%error, snapshot = candidate.id(), "a snapshot is damaged too");
            }
            Err(error) => return Err(error),
        }
    }
    // The log must not have lost its end either. As far as the state can be read, it tells.
    let applied = applied_in(&data.state());
    let reached = covered.as_ref().and_then(|(last, _)| *last).max(last);
    if applied > reached {
        let show = |id: Option<LogId>| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
        return Err(StorageError::LogBehindState { last: show(last), applied: show(applied) });
    }
    Ok(match covered {
        Some((_, snapshot)) => Some(Ground::Snapshot(snapshot)),
        None if purged.is_none() && wanted.is_none() => Some(Ground::Beginning),
        None => None,
    })
}

/// Fills the empty folder of the state in `data` with the beginning of what the log is to make of it, and
/// removes all other snapshots, which are damaged or of no use. Durable when this returns, and may be repeated.
///
/// # Errors
/// When the file system refuses.
pub fn begin_anew(data: &DataDir, ground: &Ground) -> Result<(), StorageError> {
    let state = data.state();
    let kept = match ground {
        Ground::Beginning => None,
        Ground::Snapshot(snapshot) => {
            link_files(snapshot, &generation::folder(&state, generation::FIRST))?;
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

/// The last entry that was applied to the state in the folder `state`, if that can still be read.
fn applied_in(state: &Path) -> Option<LogId> {
    let number = generation::current(state).ok()??;
    let folder = SnapshotDir::kept(generation::folder(state, number));
    Applied::of(&folder.look().ok()?).ok()?.log_id
}
