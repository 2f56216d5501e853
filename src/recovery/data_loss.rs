//! Decides whether `kvorum recover` can know that the chosen directory has every acknowledged write.
//!
//! It can if every quorum that may have committed a write includes a *witness*: a given directory that has
//! every entry that its node ever acknowledged. The chosen log is the most up-to-date, so it then has every
//! committed entry, unless the directories contradict each other.
//!
//! An older copy of a directory looks like that of a node which stopped earlier. Other directories sometimes
//! reveal it, and the checks here use that evidence. Otherwise only the operator knows, so the report names
//! the condition.

use std::collections::BTreeSet;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;

use crate::LogId;
use crate::store::data_dir::DataDir;
use crate::store::health::repair_marker::{RepairMarker, Stage};
use crate::store::repair::inspect::DataDirReport;

/// A data directory and what was read from it.
pub(super) type Directory<'a> = (&'a DataDir, &'a DataDirReport);

/// Why acknowledged writes may be missing from the chosen directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    /// Nodes without a witness could have formed a quorum.
    MissingQuorum,
    /// The directories prove that some of them are older copies.
    OlderCopies,
    /// This node has committed entries that the chosen log contradicts.
    Diverged(NodeId),
}

/// Returns why `chosen`, one of `all`, may lack acknowledged writes once it has reached `end`; `None` if it can't.
///
/// # Errors
/// [`StorageError`] if the log of `chosen` cannot be reread.
pub(super) fn assess_risk(
    chosen: Directory<'_>,
    end: Option<LogId>,
    all: &[Directory<'_>],
) -> Result<Option<Risk>, StorageError> {
    let (data, report) = chosen;
    for (other, theirs) in all {
        if let Some(committed) = theirs.committed_id()
            && report.contradicts(data, end, committed)?
        {
            return Ok(Some(Risk::Diverged(other.node_id())));
        }
    }
    let intact: Vec<_> = all.iter().copied().filter(|directory| is_intact(*directory)).collect();
    if intact.iter().any(|directory| has_forgotten_vote(*directory, all)) {
        return Ok(Some(Risk::OlderCopies));
    }
    let witnesses: Vec<_> = intact.iter().filter(|directory| is_current(**directory, report, all)).collect();
    if report.others_had_quorum(&witnesses.iter().map(|(data, _)| data.node_id()).collect()) {
        return Ok(Some(Risk::MissingQuorum));
    }
    // A quorum had every committed entry, so the nodes that are not shown to lack one must be a quorum.
    let lacking = witnesses.iter().filter(|(_, it)| it.end.map_or(0, |end| end.index) < report.committed);
    let lacking: BTreeSet<_> = lacking.map(|(data, _)| data.node_id()).collect();
    let rest = report.members().into_iter().map(|(id, ..)| id).filter(|id| !lacking.contains(id));
    Ok((!report.has_quorum(&rest.collect())).then_some(Risk::OlderCopies))
}

/// Returns whether the directory claims to have every entry that its node has acknowledged.
fn is_intact((data, report): Directory<'_>) -> bool {
    let is_refilling = data.cluster_state().is_none_or(|it| it.vote_after.is_some());
    let has_lost_log = RepairMarker::load(data).is_some_and(|marker| {
        marker.log_corrupt && marker.stage != Stage::Repaired && marker.applies_to(data)
    });
    report.has_intact_log() && !is_refilling && !has_lost_log
}

/// Returns whether another directory records a later campaign by this directory's node. A node persists
/// its vote before it campaigns, so this directory is then a stale copy.
fn has_forgotten_vote((data, report): Directory<'_>, all: &[Directory<'_>]) -> bool {
    let mut leaders = all.iter().flat_map(|(_, other)| other.leaders());
    leaders.any(|leader| leader.node_id == data.node_id() && leader.term > report.voted_term())
}

/// Returns whether the directory can be assumed to belong to the current member with its id.
fn is_current((data, report): Directory<'_>, chosen: &DataDirReport, all: &[Directory<'_>]) -> bool {
    // If a node has two directories, both may be stale.
    let is_only = all.iter().filter(|(other, _)| other.node_id() == data.node_id()).count() == 1;
    // Before the last membership change, its node may have been removed and added again with another
    // directory.
    is_only && report.end.map(|end| end.index) >= chosen.membership_index()
}
