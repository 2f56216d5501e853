//! Timelines: the archives that share one cluster id in a target, and how a cluster finds its own.
//!
//! Starting a copy of a data directory elsewhere, or putting back an older copy, creates two clusters with
//! one id, each with entries that the other never had. A leader therefore never appends after entries that
//! its own log lacks; it starts a new timeline with a base backup instead. Only an operator knows which is
//! the real cluster. Until one is confirmed (`kvorum backup confirm`), the conflict is reported as a blocking
//! error, and a restore asks which timeline to use.

use std::time::Instant;

use kvorum_archive::{Archive, ArchiveError, Finding, Position, StoredObject};
use kvorum_core::codec::Reader;
use kvorum_core::error::StorageError;
use kvorum_units::shell_quote;

use super::error::ArchiverError;
use super::log_reader::read;
use super::log_shipping::{Chain, ChainTail};
use super::{Archiver, NodeHandles};
use crate::store::log::codec::read_entry;

/// What a leader finds at the end of a timeline.
enum TimelineEnd {
    /// This cluster's log continues from there.
    Intact(ChainTail),
    /// It cannot be extended; a base backup must start a new chain.
    Unusable,
    /// It belongs to another cluster's log, or its owner cannot be determined.
    Foreign,
    /// The timeline is empty.
    Empty,
}

/// How much of this node's log a segment can be compared with.
#[derive(Clone, Copy)]
enum Horizon {
    /// This node is the leader, so an entry that it lacks is not its cluster's.
    All,
    /// This node has the entries up to this index, and knows nothing about later ones.
    UpTo(u64),
}

impl Archiver {
    /// Finds this cluster's timeline and the end at which the previous leader left it. `main` is the
    /// cluster's first timeline.
    pub(super) async fn find_timeline(&mut self, main: &Archive) -> Result<(), ArchiverError> {
        let all = main.timelines().await?;

        // Of the timelines that this cluster can continue, find the one that reaches furthest.
        let mut intact: Option<(&Archive, ChainTail)> = None;
        let mut unusable = None;
        let mut is_foreign = false;
        for timeline in &all {
            match self.find_end(timeline, all.len() > 1).await? {
                TimelineEnd::Intact(found) => {
                    if intact.as_ref().is_none_or(|(_, best)| best.end.position < found.end.position) {
                        intact = Some((timeline, found));
                    }
                }
                TimelineEnd::Unusable => unusable = Some(timeline),
                TimelineEnd::Foreign => is_foreign = true,
                TimelineEnd::Empty => {}
            }
        }

        // Without one, start a new chain. It must not go into the timeline of another cluster.
        let (timeline, chain) = match (intact, unusable) {
            (Some((timeline, found)), _) => (timeline.clone(), Chain::Intact(found)),
            (None, Some(timeline)) => (timeline.clone(), Chain::Broken),
            // Only a confirmed leader knows that an entry which it lacks is not its cluster's.
            (None, None) if is_foreign && self.is_stopping => return Err(ArchiverError::NotLeader),
            (None, None) if is_foreign => (new_timeline(main), Chain::Broken),
            (None, None) => {
                self.ensure_target_is_mounted(main).await?;
                self.state.progress.update(|metrics| metrics.health.created = Some(Instant::now()));
                (main.clone(), Chain::Broken)
            }
        };

        self.timeline = Some(timeline);
        self.chain = chain;
        self.record_other_timelines(&all).await
    }

    /// Classifies the end of a timeline. If there are other timelines, one with only a base backup counts as
    /// foreign, since it has no entries to compare.
    async fn find_end(&self, timeline: &Archive, has_others: bool) -> Result<TimelineEnd, ArchiverError> {
        let end = match timeline.end().await {
            // Its owner is unknown, and another cluster may still be extending it.
            Err(ArchiveError::Unencrypted { .. }) if has_others => return Ok(TimelineEnd::Foreign),
            Err(error) if is_unusable(&error) => return Ok(report_unusable(&error)),
            end => end?,
        };
        let (Some(end), Some(base)) = (end, timeline.bases().await?.pop()) else {
            // A log without a base backup is damage. An unmounted share leaves neither.
            let has_log = !has_others && !timeline.segments(&Position::default()).await?.is_empty();
            return Ok(if has_log { TimelineEnd::Unusable } else { TimelineEnd::Empty });
        };

        // The timeline is this cluster's if its last entries match the local log.
        let segments = timeline.segments(&base.begin).await?;
        // Later segments are empty: they only record that nothing changed.
        let last = segments.iter().rfind(|segment| segment.begin.index < end.position.index);
        let is_own = match last {
            Some(last) => self.log_matches(timeline, last, Horizon::All).await,
            None if has_others => Ok(false),
            None => Ok(end.position.index <= self.commit_index().await? + 1),
        };
        match is_own {
            Ok(true) => {}
            Ok(false) => return Ok(TimelineEnd::Foreign),
            Err(ArchiverError::Target(error)) if is_unusable(&error) => {
                if let Some(finding) = Finding::of_segment_error(&error) {
                    timeline.record_finding(finding).await?;
                }
                return Ok(report_unusable(&error));
            }
            Err(error) => return Err(error),
        }

        let log_bytes = segments.iter().map(|segment| segment.bytes).sum();
        Ok(TimelineEnd::Intact(ChainTail::new(end, base, log_bytes)))
    }

    /// Returns the commit index. Nothing that this cluster archived before the call lies beyond it, unless the
    /// node is stopping and only has its own applied index to go by.
    async fn commit_index(&self) -> Result<u64, ArchiverError> {
        let NodeHandles { read_index, state_machine, .. } = self.node_handles()?;
        if self.is_stopping {
            return Ok(state_machine.applied_index().load(std::sync::atomic::Ordering::Acquire));
        }
        read_index.get_as_leader().await.map(|read| read.index).map_err(|_| ArchiverError::NotLeader)
    }

    /// Returns whether this node's log contains the segment's last entry within `horizon`, and therefore all
    /// earlier ones. An entry that has been purged is assumed to match.
    async fn log_matches(
        &self,
        timeline: &Archive,
        segment: &StoredObject,
        horizon: Horizon,
    ) -> Result<bool, ArchiverError> {
        let mut entries = Reader::new(timeline.read_segment(segment).await?.entries);
        let up_to = match horizon {
            Horizon::All => u64::MAX,
            Horizon::UpTo(index) => index,
        };
        let mut last = None;
        while entries.remaining() > 0 {
            let entry = read_entry(&mut entries);
            let corrupt = |source| StorageError::Corrupt { what: "the last archived segment", source };
            last = Some(entry.map_err(corrupt)?).filter(|entry| entry.log_id.index <= up_to).or(last);
        }
        let Some(last) = last else { return Ok(true) };
        let index = last.log_id.index;
        if matches!(horizon, Horizon::All) && index > self.commit_index().await? {
            return Ok(false);
        }
        let own = read(&self.node_handles()?, index, index + 1).await?;
        Ok(own.first().is_none_or(|own| *own == last))
    }

    /// Checks that the chain's base backup still exists, since the target may have been emptied, and that no
    /// other cluster is writing to the timeline.
    pub(super) async fn verify_timeline(&mut self, main: &Archive) -> Result<(), ArchiverError> {
        self.last_poll = Some(Instant::now());
        let (Chain::Intact(tail), Some(archive)) = (&mut self.chain, self.timeline.clone()) else {
            return Ok(());
        };

        if !archive.bases().await?.iter().any(|base| base.begin == tail.base.begin) {
            tracing::warn!(
                code = "archive_chain_broken",
                cluster = archive.cluster_id(),
                "latest base backup is missing from the archive; starting a new chain"
            );
            self.chain = Chain::Broken;
            return Ok(());
        }

        // Look for a segment from another writer since the last check.
        let seen = std::mem::replace(&mut tail.seen, tail.end.position);
        if let Some(stray) = archive.stray_segment(&seen, &tail.end).await? {
            // A deposed leader may have written it, with the same entries as this node's.
            match self.log_matches(&archive, &stray, Horizon::All).await {
                Ok(true) => {}
                Err(ArchiverError::Target(error)) if is_unusable(&error) => {}
                Ok(false) => {
                    self.timeline = Some(new_timeline(main));
                    self.chain = Chain::Broken;
                }
                Err(error) => return Err(error),
            }
        }
        self.record_other_timelines(&main.timelines().await?).await
    }

    /// Finds this cluster's timeline on a follower.
    pub(super) async fn find_timeline_as_follower(
        &mut self,
        main: &Archive,
    ) -> Result<Archive, ArchiverError> {
        let all = main.timelines().await?;

        // Among several timelines, take the one that matches this node's applied log furthest.
        let mut found = None;
        if all.len() > 1 {
            let NodeHandles { state_machine, .. } = self.node_handles()?;
            let applied = state_machine.applied_index().load(std::sync::atomic::Ordering::Acquire);
            for timeline in &all {
                let Some(base) = timeline.authenticated_bases().await?.pop() else { continue };
                let segments = timeline.segments(&base.begin).await?;
                let Some(last) = segments.iter().rfind(|it| it.begin.index <= applied) else { continue };
                if found.is_none_or(|(begin, _)| begin < last.begin)
                    && self.log_matches(timeline, last, Horizon::UpTo(applied)).await?
                {
                    found = Some((last.begin, timeline));
                }
            }
        }

        let timeline = found.map(|(_, timeline)| timeline).or(all.first()).unwrap_or(main).clone();
        self.timeline = Some(timeline.clone());
        self.record_other_timelines(&all).await?;
        Ok(timeline)
    }

    /// Records a conflict if there are other timelines and no operator has confirmed this one over them.
    async fn record_other_timelines(&mut self, timelines: &[Archive]) -> Result<(), ArchiverError> {
        let Some(timeline) = &self.timeline else { return Ok(()) };
        let mut others: Vec<_> = timelines.iter().map(Archive::cluster_id).collect();
        others.retain(|other| *other != timeline.cluster_id());
        if !others.is_empty() {
            let confirmed = timeline.predecessors().await?;
            others.retain(|other| confirmed.iter().all(|predecessor| predecessor != other));
        }

        self.other_timelines = if others.is_empty() {
            None
        } else {
            let own = timeline.cluster_id();
            let target = shell_quote(&self.state.options.redacted_target());
            Some(format!(
                "another cluster with the same id is also archived here, as {}: one runs on a copy of the other's data directory, or an older copy was put back; stop the copy or give it another target, then confirm the correct timeline. If it is this cluster: kvorum backup confirm {own} --from {target}",
                others.join(", ")
            ))
        };
        Ok(())
    }
}

/// Starts a new timeline for this cluster.
fn new_timeline(main: &Archive) -> Archive {
    let timeline = main.new_timeline();
    tracing::warn!(
        code = "archive_forked",
        cluster = main.cluster_id(),
        timeline = timeline.cluster_id(),
        "archive contains log entries that this cluster never had (a copy of a data directory was started elsewhere, or an older one put back); starting a new timeline"
    );
    timeline
}

/// Returns whether an object exists but is unusable: corrupt, or written before encryption was enabled.
fn is_unusable(error: &ArchiveError) -> bool {
    matches!(error, ArchiveError::Corrupt { .. } | ArchiveError::Unencrypted { .. })
}

/// Logs that the chain cannot be extended past an unusable object.
fn report_unusable(error: &ArchiveError) -> TimelineEnd {
    tracing::warn!(
        code = "archive_chain_broken",
        %error,
        "cannot extend the archive; starting a new chain with a base backup"
    );
    TimelineEnd::Unusable
}
