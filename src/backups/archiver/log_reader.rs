//! Reads the log entries to be shipped.
//!
//! They usually come from the in-memory cache. They are read in chunks on one of the node's threads: the
//! archiver's own thread has low priority, and could hold a lock that Raft needs for as long as other threads
//! are busy.

use kvorum_archive::MAX_ENTRY_BYTES;
use kvorum_core::codec::Writer as _;
use kvorum_core::error::StorageError;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;

use super::NodeHandles;
use super::error::ArchiverError;
use crate::Entry;
use crate::store::HashPoint;
use crate::tasks;

/// Maximum segment size in bytes, unless a single batch of entries is larger.
const TARGET_SEGMENT_BYTES: usize = 32 << 20;

/// The contents of one segment.
#[derive(Debug)]
pub(super) struct SegmentData {
    /// The encoded entries, concatenated.
    pub(super) entries: Vec<u8>,
    /// The state after the last entry.
    pub(super) end: HashPoint,
}

/// Reads the log from entry `begin` up to one of the sorted `hash_points`: the last one within the size
/// limit, but at least the first.
pub(super) async fn read_segment_data(
    handles: &NodeHandles,
    begin: u64,
    hash_points: &[HashPoint],
) -> Result<SegmentData, ArchiverError> {
    let last = hash_points.last().map_or(begin, |point| point.next_index);
    let mut hash_points = hash_points.iter().filter(|point| point.next_index > begin).peekable();

    // A segment must end at a hash point, so remember the last one passed, and the length of the entries up to it.
    let mut entries = Vec::new();
    let mut next = begin;
    let mut reached = None;
    'log: while next < last {
        let chunk = read(handles, next, last).await?;
        if chunk.first().is_none_or(|first| first.log_id.index != next) {
            return Err(ArchiverError::Gap("entries were purged before they could be archived"));
        }

        for entry in &chunk {
            entries.field(entry);
            if entries.len() > TARGET_SEGMENT_BYTES && reached.is_some() {
                break 'log;
            }
            if entries.len() > MAX_ENTRY_BYTES {
                return Err(ArchiverError::Gap(
                    "the backlog is too large for one segment, and its intermediate state hashes were lost in a restart",
                ));
            }
            next = entry.log_id.index + 1;
            if let Some(point) = hash_points.next_if(|point| point.next_index == next) {
                reached = Some((entries.len(), *point));
            }
        }
    }

    // The entries after that hash point are left for the next segment.
    let Some((length, end)) = reached else {
        return Err(ArchiverError::Gap("the log ends before the applied state"));
    };
    entries.truncate(length);
    Ok(SegmentData { entries, end })
}

/// Returns the entries in `from..to`, or the first few megabytes of them. Purged entries are omitted.
pub(super) async fn read(handles: &NodeHandles, from: u64, to: u64) -> Result<Vec<Entry>, ArchiverError> {
    let mut log = handles.log.clone();
    let reading = async move { log.get_log_reader().await.limited_get_log_entries(from, to).await };
    let read = tasks::spawn_waiting(&handles.runtime, reading).await.map_err(|_| ArchiverError::NotLeader)?;
    read.map_err(|error| {
        StorageError::Database { action: "reading the log", reason: error.to_string() }.into()
    })
}
