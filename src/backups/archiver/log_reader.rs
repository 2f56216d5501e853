//! Reads the log that is to be shipped.
//!
//! Mostly it comes from memory. It is read piece by piece by a thread of the node: the archivist's own yields
//! to all others, and would keep a lock that Raft needs for as long as these have work.

use kvorum_archive::MOST_ENTRY_BYTES;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;

use super::Parts;
use super::error::Trouble;
use crate::Entry;
use crate::codec::Writer as _;
use crate::error::StorageError;
use crate::store::Milestone;
use crate::tasks;

/// The bytes that a part of the log has at most, unless a single batch of entries has more.
const USUAL_BYTES: usize = 32 << 20;

/// A part of the log.
#[derive(Debug)]
pub(super) struct Part {
    /// Its entries, encoded one after the other.
    pub(super) entries: Vec<u8>,
    /// The state behind it.
    pub(super) end: Milestone,
}

/// Reads the log from entry `begin` on, up to one of `stops`, which are in order: to the last one that is
/// near enough, but at least to the next.
pub(super) async fn gather(parts: &Parts, begin: u64, stops: &[Milestone]) -> Result<Part, Trouble> {
    let last = stops.last().map_or(begin, |stop| stop.next_index);
    let mut stops = stops.iter().filter(|stop| stop.next_index > begin).peekable();
    let (mut entries, mut next, mut reached) = (Vec::new(), begin, None);
    'log: while next < last {
        let piece = read(parts, next, last).await?;
        if piece.first().is_none_or(|first| first.log_id.index != next) {
            return Err(Trouble::Gap("it was purged before it could be archived"));
        }
        for entry in &piece {
            entries.field(entry);
            if entries.len() > USUAL_BYTES && reached.is_some() {
                break 'log;
            }
            if entries.len() > MOST_ENTRY_BYTES {
                return Err(Trouble::Gap("it is long, and nobody knows the state within it after a restart"));
            }
            next = entry.log_id.index + 1;
            if let Some(stop) = stops.next_if(|stop| stop.next_index == next) {
                reached = Some((entries.len(), *stop));
            }
        }
    }
    let Some((length, end)) = reached else {
        return Err(Trouble::Gap("it ends before the state that it leads to"));
    };
    entries.truncate(length);
    Ok(Part { entries, end })
}

/// The entries from `from` to before `to`, or the first megabytes of them, without those that were purged.
pub(super) async fn read(parts: &Parts, from: u64, to: u64) -> Result<Vec<Entry>, Trouble> {
    let mut log = parts.log.clone();
    let reading = async move { log.get_log_reader().await.limited_get_log_entries(from, to).await };
    let read = tasks::spawn_waiting(&parts.runtime, reading).await.map_err(|_| Trouble::NotLeading)?;
    read.map_err(|error| {
        StorageError::Database { action: "reading the log", reason: error.to_string() }.into()
    })
}
