//! Decides whether `kvorum recover` can know that the chosen directory has every acknowledged write.
//!
//! It can if every quorum that may have committed a write includes a *witness*: a given directory that has all that
//! its node ever acknowledged. The chosen log is the most advanced, so it then has every committed entry, unless
//! the directories contradict each other.
//!
//! An older copy of a directory looks like that of a node which stopped earlier. Other directories sometimes give it
//! away, and the checks here use that evidence. Otherwise only the operator knows, so the report names the condition.

use std::collections::BTreeSet;

use kvorum::error::StorageError;
use kvorum::store::data_dir::DataDir;
use kvorum::store::recovery::inspect::Survivor;
use kvorum::store::recovery::marker::{Rebuilding, Stage};
use kvorum::{LogId, NodeId};

/// A data directory and what was read from it.
pub(super) type Directory<'a> = (&'a DataDir, &'a Survivor);

/// Why acknowledged writes may be missing from the chosen directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Risk {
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
/// When the log of `chosen` can't be read again.
pub(super) fn risk_of(
    chosen: Directory<'_>,
    end: Option<LogId>,
    all: &[Directory<'_>],
) -> Result<Option<Risk>, StorageError> {
    let (data, holds) = chosen;
    for (other, theirs) in all {
        if let Some(committed) = theirs.committed_id()
            && holds.contradicts(data, end, committed)?
        {
            return Ok(Some(Risk::Diverged(other.node_id())));
        }
    }
    let intact: Vec<_> = all.iter().copied().filter(|directory| is_intact(*directory)).collect();
    if intact.iter().any(|directory| has_forgotten_vote(*directory, all)) {
        return Ok(Some(Risk::OlderCopies));
    }
    let witnesses: Vec<_> = intact.iter().filter(|directory| is_current(**directory, holds, all)).collect();
    if holds.others_had_majority(&witnesses.iter().map(|(data, _)| data.node_id()).collect()) {
        return Ok(Some(Risk::MissingQuorum));
    }
    // A quorum had every committed entry, so the nodes that are not shown to lack one must be a quorum.
    let lacking = witnesses.iter().filter(|(_, it)| it.end.map_or(0, |end| end.index) < holds.committed);
    let lacking: BTreeSet<_> = lacking.map(|(data, _)| data.node_id()).collect();
    let rest = holds.members().into_iter().map(|(id, ..)| id).filter(|id| !lacking.contains(id));
    Ok((!holds.is_majority(&rest.collect())).then_some(Risk::OlderCopies))
}

/// Returns whether the directory has, by its own account, every entry that its node has acknowledged.
fn is_intact((data, holds): Directory<'_>) -> bool {
    let is_refilling = data.belonging().is_none_or(|it| it.vote_after.is_some());
    let has_lost_log = Rebuilding::last(data)
        .is_some_and(|note| note.log_corrupt && note.stage != Stage::Repaired && note.concerns(data));
    holds.has_whole_log() && !is_refilling && !has_lost_log
}

/// Returns whether another directory knows of a later campaign by this one's node. A node saves its vote before it
/// campaigns, so this directory is then an older copy.
fn has_forgotten_vote((data, holds): Directory<'_>, all: &[Directory<'_>]) -> bool {
    let mut leaders = all.iter().flat_map(|(_, other)| other.leaders());
    leaders.any(|leader| leader.node_id == data.node_id() && leader.term > holds.voted_term())
}

/// Returns whether the directory can be taken for that of the present member with its id.
fn is_current((data, holds): Directory<'_>, chosen: &Survivor, all: &[Directory<'_>]) -> bool {
    // Of two directories of one node, neither need be the last.
    let is_only = all.iter().filter(|(other, _)| other.node_id() == data.node_id()).count() == 1;
    // Before the last membership, its node may have been removed and added again with another directory.
    is_only && holds.end.map(|end| end.index) >= chosen.membership_index()
}
