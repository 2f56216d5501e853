//! Log shipping: the leader extends the chain of log segments in the archive.
//!
//! Segment names are unique, so nothing is ever overwritten. Two nodes that both believe they lead may each
//! extend the chain from the same end. They ship only committed entries, which are identical on both, so it
//! does not matter which segment is read.
//!
//! A chain starts at a base backup, and only once that backup is in the archive. If the log no longer reaches
//! back to the chain's end, a new chain is started ([`base_upload`](super::base_upload)).
//!
//! Segments are named after their contents, so the target need not support conditional writes. Readers follow
//! the chain that reaches furthest.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, ChainEnd, Mark, Position, Sample, Segment, SegmentHeader, StoredObject};
use kvorum_core::command::Write;
use kvorum_core::mutants::Mutant;

use super::base_backup::BaseBackup;
use super::error::ArchiverError;
use super::log_reader::{SegmentData, read_segment_data};
use super::{Archiver, NodeHandles};
use crate::backups::revision_times::{RevisionTimes, unix_ms};
use crate::store::HashPoint;

/// How often an idle cluster writes a segment to record that nothing has changed.
pub(super) const IDLE_SEGMENT_INTERVAL: Duration = Duration::from_secs(60);
/// A base backup is due after a day, or once the log since the last one exceeds both `LOG_TO_BASE_RATIO`
/// times its size and `MIN_LOG_BYTES`, because a restore has to replay all of that log.
pub(super) const DAY_MS: u64 = 24 * 3_600 * 1_000;
const LOG_TO_BASE_RATIO: u64 = 4;
const MIN_LOG_BYTES: u64 = 1 << 30;
/// If the clock steps back by no more than this, archive time holds still instead of going back.
const MAX_CLOCK_STEP_MS: u64 = 60_000;

/// The leader's knowledge of the end of the archive.
#[derive(Debug)]
pub(super) enum Chain {
    /// Another leader may have extended it.
    Unknown,
    /// There is no chain, or the log does not continue from its end.
    Broken,
    /// The next segment starts at this tail.
    Intact(ChainTail),
}

/// The point from which a chain is extended.
#[derive(Debug)]
pub(super) struct ChainTail {
    pub(super) end: ChainEnd,
    /// State hash at the end, if this node shipped the last segment.
    state_hash: Option<u64>,
    /// When the last segment was shipped.
    shipped: Instant,
    /// The latest base backup.
    pub(super) base: StoredObject,
    /// Bytes of log shipped since that backup.
    pub(super) log_bytes: u64,
    /// The end position at the last check for objects from other writers.
    pub(super) seen: Position,
    /// Whether the archive records this cluster's predecessor, or there is none to record.
    pub(super) predecessor_recorded: bool,
}

impl ChainTail {
    /// Creates the tail of a chain that consists of `base` and `log_bytes` of subsequent log.
    pub(super) fn new(end: ChainEnd, base: StoredObject, log_bytes: u64) -> Self {
        let seen = end.position;
        let shipped = Instant::now();
        Self { end, state_hash: None, shipped, base, log_bytes, seen, predecessor_recorded: false }
    }

    /// Returns the index of the first entry of the next segment, which ends before `end`.
    fn next_entry(&self, end: u64) -> u64 {
        let next = self.end.position.index;
        let from_other_leader = self.state_hash.is_none() && !self.end.checksum.is_empty();
        let skips_entry = Mutant::ArchiveGap.is_active() && from_other_leader && end > next + 1;
        next + u64::from(skips_entry)
    }

    pub(super) fn needs_base_backup(&self, now_ms: u64) -> bool {
        let is_old = now_ms.abs_diff(self.base.begin.time_ms) >= DAY_MS;
        let is_log_large =
            self.log_bytes > self.base.bytes.saturating_mul(LOG_TO_BASE_RATIO).max(MIN_LOG_BYTES);
        self.has_entries() && (is_old || is_log_large)
    }

    /// Returns whether any log entry has been shipped since the latest base backup.
    pub(super) fn has_entries(&self) -> bool {
        self.end.position.index > self.base.begin.index
    }

    /// Moves the tail past a shipped segment, which has `bytes` of entries.
    fn advance(&mut self, end: ChainEnd, state_hash: u64, bytes: u64) {
        self.end = end;
        self.state_hash = Some(state_hash);
        self.shipped = Instant::now();
        self.log_bytes += bytes;
    }
}

impl Archiver {
    /// Returns the identity of the archive's directory, if the target is a file system.
    pub(super) fn dir_id(&self) -> Option<(u64, u64)> {
        self.leader_term.and_then(|(_, dir_id)| dir_id)
    }

    /// Commits a no-op if no log entry follows the latest base backup in the archive.
    ///
    /// A cluster recognizes its timeline by the entries after that backup. The entry also makes the next one
    /// due, without which the segments of an idle cluster could never be pruned.
    pub(super) async fn ensure_entry_after_base(&self) -> Result<(), ArchiverError> {
        if matches!(&self.chain, Chain::Intact(tail) if !tail.has_entries()) {
            let consensus = self.node_handles()?.consensus.upgrade().ok_or(ArchiverError::NotLeader)?;
            let no_op = Write::LeaseRenew { ids: Vec::new() };
            if let Err(error) = consensus.commit_internal(no_op).await {
                tracing::debug!(%error, "failed to commit a no-op after the base backup; retrying");
            }
        }
        Ok(())
    }

    /// Ships the log up to `base_backup`, or else up to the present. Returns the time up to which the archive
    /// is then complete, or `None` if there is no chain to extend.
    pub(super) async fn ship(
        &mut self,
        archive: &Archive,
        base_backup: Option<&BaseBackup>,
    ) -> Result<Option<u64>, ArchiverError> {
        let shipped = self.ship_segments(archive, base_backup).await;
        if let Err(ArchiverError::Gap(reason)) = shipped {
            tracing::warn!(
                code = "archive_chain_broken",
                reason,
                "log does not continue from the end of the archive; starting a new chain with a base backup"
            );
            self.chain = Chain::Broken;
            return Ok(None);
        }
        shipped
    }

    async fn ship_segments(
        &mut self,
        archive: &Archive,
        base_backup: Option<&BaseBackup>,
    ) -> Result<Option<u64>, ArchiverError> {
        let Chain::Intact(tail) = &mut self.chain else { return Ok(None) };
        let node_handles = || (self.state.node)().ok_or(ArchiverError::NotLeader);

        // Segments end at hash points, so that a replay can verify them. With a base backup, stop at its point.
        let first = tail.end.position.index;
        let (mut hash_points, mut now_ms) = read_hash_points(node_handles()?, first).await?;
        if let Some(base_backup) = base_backup {
            hash_points.retain(|point| point.next_index < base_backup.hash_point.next_index);
            hash_points.push(base_backup.hash_point);
            now_ms = base_backup.time_ms;
        }
        let Some(last) = hash_points.last().copied().filter(|last| last.next_index >= first) else {
            // Right after an election, this node may not have applied all committed entries yet.
            return Ok(None);
        };

        // Entries that change no key, such as lease grants, wait for a later segment, unless there will be none.
        let is_idle = !self.is_stopping
            && tail.has_entries()
            && tail.state_hash == Some(last.state_hash)
            && tail.shipped.elapsed() < IDLE_SEGMENT_INTERVAL;
        if (base_backup.is_none() && is_idle) || (base_backup.is_some() && last.next_index == first) {
            return Ok(Some(now_ms));
        }

        loop {
            let begin = tail.end.position;
            let batch = if last.next_index > begin.index {
                read_segment_data(&node_handles()?, tail.next_entry(last.next_index), &hash_points).await?
            } else {
                SegmentData { entries: Vec::new(), end: last }
            };

            // The last segment ends now. An earlier one ends when its state was reached, if that is known.
            let is_last = batch.end == last;
            let HashPoint { revision, auth_version, .. } = batch.end;
            let recorded_ms =
                if is_last { None } else { self.state.revision_times.time_of_state(revision, auth_version) };
            let time_ms =
                clamp_time(begin.time_ms, recorded_ms.map_or(now_ms, |time_ms| time_ms.min(now_ms)));
            let end = Position { index: batch.end.next_index, revision, time_ms };
            if end <= begin {
                // Neither the log nor the clock has advanced.
                return Ok(Some(now_ms));
            }

            // The MVCC history in a base backup can be restored even if the log before it is lost or corrupt,
            // so the first segment after the backup carries the timestamps of that history.
            let uploading = self.base_upload.as_ref().map(|uploading| uploading.at);
            let follows_base = begin == tail.base.begin || Some(begin) == uploading;
            let samples = if follows_base {
                let compacted = node_handles()?.state_machine.mvcc().compacted_revision();
                samples_since(&self.state.revision_times, compacted.min(begin.revision), end.revision)
            } else {
                self.state.revision_times.samples(begin.mark(), end.revision)
            };

            let header = SegmentHeader {
                node_id: self.state.node_id,
                release: env!("CARGO_PKG_VERSION").to_owned(),
                begin,
                end,
                state_hash: batch.end.state_hash,
                samples,
                previous: tail.end.checksum.clone(),
            };
            let bytes = batch.entries.len() as u64;
            let segment = Segment { header, entries: batch.entries.into() };
            let checksum = archive.append(&segment).await?;

            tail.advance(ChainEnd { position: end, checksum }, batch.end.state_hash, bytes);
            self.state.progress.update(|metrics| {
                metrics.record_end(end);
                metrics.segments_total += 1;
                metrics.bytes_total += bytes;
            });
            if is_last {
                return Ok(Some(now_ms));
            }
        }
    }
}

/// Returns the samples of the revisions from `oldest` to `last`.
fn samples_since(revision_times: &RevisionTimes, oldest: i64, last: i64) -> Vec<Sample> {
    let mut samples = revision_times.samples(Mark { time_ms: 0, revision: 0 }, last);
    samples.retain(|sample| sample.revision >= oldest);
    samples
}

/// Returns the hash points after entry `index` at which a segment can end, the current state last, and the
/// current time.
async fn read_hash_points(handles: NodeHandles, index: u64) -> Result<(Vec<HashPoint>, u64), ArchiverError> {
    let NodeHandles { state_machine, runtime, .. } = handles;
    // Use the node's blocking pool, as for log reads.
    let task = runtime.spawn_blocking(move || {
        let hash_points = state_machine.hash_points(index);
        // Read the clock after the state, so that the state is no newer than the timestamp.
        (hash_points, unix_ms())
    });
    let (hash_points, now_ms) = task.await.map_err(|_| ArchiverError::NotLeader)?;
    Ok((hash_points?, now_ms))
}

/// Returns the timestamp for a position that follows one at time `begin`. Small backward steps are routine
/// clock corrections and are clamped. A large one is accepted, since the clock must have been far ahead.
fn clamp_time(begin: u64, time: u64) -> u64 {
    if begin.saturating_sub(time) <= MAX_CLOCK_STEP_MS { time.max(begin) } else { time }
}
