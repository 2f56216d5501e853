//! Compaction checker: history is missing only if a client may have compacted it, and always once one has.
//!
//! A compaction at a revision keeps that revision readable. Automatic compaction must not occur during a run.

use super::Verdict;
use super::realtime_bounds::Floor;
use crate::history::{History, Nanos, Reply, Rpc, WatchLogEntry};

const CHECK: &str = "compaction";

/// The highest of some revisions up to each point in time.
struct RunningMaximum(Vec<(Nanos, i64)>);

impl RunningMaximum {
    fn new(mut points: Vec<(Nanos, i64)>) -> Self {
        points.sort_unstable();
        points.dedup_by(|later, earlier| later.1 <= earlier.1);
        Self(points)
    }

    fn at(&self, time: Nanos) -> i64 {
        let (earlier, _) = self.0.split_at(self.0.partition_point(|(at, _)| *at <= time));
        earlier.last().map_or(0, |(_, revision)| *revision)
    }
}

/// Checks all compactions, reads at a revision, and watches that were canceled as compacted.
pub(super) fn check(history: &History, floors: &[Floor], verdict: &mut Verdict) {
    let (mut possible, mut certain) = (Vec::new(), Vec::new());
    for (_, operation, rpc, reply) in history.rpcs() {
        if let (Rpc::Compact(revision), None | Some(Reply::Applied(_))) = (rpc, reply) {
            possible.push((operation.start, *revision));
            // What starts in the same nanosecond is concurrent.
            certain.extend(reply.map(|_| (operation.end + 1, *revision)));
        }
    }
    verdict.count("compaction.acknowledged", certain.len() as u64);
    let (possible, certain) = (RunningMaximum::new(possible), RunningMaximum::new(certain));
    for (index, operation, rpc, reply) in history.rpcs() {
        // On a full disk, a compaction also ends a long response at what was the current revision.
        let floor = floors.get(index).filter(|_| !operation.request.is_local()).map_or(0, |it| it.revision);
        let current = (reply == Some(&Reply::Compacted)).then_some(floor);
        let Some((revision, reply)) = rpc.revision().or(current).zip(reply) else { continue };
        // A compaction fails unless it removes a revision.
        let needed = revision - i64::from(matches!(rpc, Rpc::Compact(_)));
        let (at_least, at_most) = (certain.at(operation.start), possible.at(operation.end));
        verdict.count("compaction.errors", u64::from(*reply == Reply::Compacted));
        if *reply == Reply::Compacted && needed >= at_most {
            verdict.problem((CHECK, "premature"), None, &[index], || {
                format!("{rpc:?} failed as compacted, but nobody had compacted beyond revision {at_most}")
            });
        } else if *reply != Reply::Compacted && needed < at_least && !operation.request.is_local() {
            verdict.problem((CHECK, "lost"), None, &[index], || {
                format!("{rpc:?} did not fail as compacted, although a compaction at revision {at_least} had completed")
            });
        }
    }
    for watch in &history.watches {
        for entry in &watch.entries {
            if let WatchLogEntry::Compacted { at, compact_revision } = entry
                && *compact_revision > possible.at(*at)
            {
                verdict.problem((CHECK, "premature"), None, &[], || {
                    format!("watcher {} was told of a compaction at revision {compact_revision}, but nobody had compacted beyond {}", watch.watcher, possible.at(*at))
                });
            }
        }
    }
}
