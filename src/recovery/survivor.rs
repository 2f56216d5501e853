//! The data directory of a surviving node, and what was read from it.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;

use super::RecoveryError;
use super::salvage::{SalvageSource, StagedState, advance, beyond_log};
use crate::Entry;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::store::data_dir::{ClusterState, DataDir};
use crate::store::health::repair_marker::{RepairMarker, Stage};
use crate::store::lineage::ReplacedCluster;
use crate::store::log::db::LogDb;
use crate::store::repair::inspect::{DataDirReport, Readability, visit};
use crate::store::snapshot::{SnapshotDir, link_files};

/// The data directory of a surviving node.
pub struct Survivor {
    /// The locked directory.
    pub data: Arc<DataDir>,
    /// Its relation to its cluster.
    pub cluster_state: ClusterState,
    /// Its contents.
    pub report: DataDirReport,
}

impl Survivor {
    /// Reads the node's whole log and state.
    pub(super) fn read(data: DataDir, cluster_state: ClusterState) -> Result<Self, RecoveryError> {
        let mut report = DataDirReport::inspect(&data)?;
        report.read_all(&data)?;
        report.correct_single_bit(&data)?;
        Ok(Self { data: Arc::new(data), cluster_state, report })
    }

    /// Returns whether the directory has every entry that its node ever acknowledged.
    fn has_all_acknowledged(&self) -> bool {
        self.report.log == Readability::Intact && self.cluster_state.vote_after.is_none()
    }

    /// Returns whether the node could start normally.
    pub(super) fn is_healthy(&self) -> bool {
        let marker = RepairMarker::load(&self.data);
        let needs_repair =
            marker.is_some_and(|marker| marker.stage != Stage::Repaired && marker.applies_to(&self.data));
        self.has_all_acknowledged() && self.report.state.corruption().is_none() && !needs_repair
    }

    /// Finds a source to rebuild the state from, or `None` if its own is intact.
    pub(super) fn salvage_source(&self, others: &[&Self]) -> Result<Option<SalvageSource>, RecoveryError> {
        let corruption = match &self.report.state {
            Readability::Intact => return Ok(None),
            Readability::Missing => "it is missing",
            Readability::Corrupt(reason) => reason,
        };
        let others: Vec<_> = others.iter().map(|other| &other.report).collect();
        if let Some(source) = SalvageSource::find(&self.data, &self.report, &others)? {
            return Ok(Some(source));
        }
        let dir = self.data.root().display();
        let message = format!(
            "{dir} is the most up-to-date, but its state is unusable ({corruption}) and cannot be rebuilt from its log or the other given directories"
        );
        Err(RecoveryError::new("storage", message).hint(
            "pass the data directories of all surviving nodes, including corrupt ones; or pass only the \
             one to use, and lose the writes that it lacks; or restore a backup or an archive (`kvorum restore`). \
             `kvorum export` or `etcdctl get` saves what a running node can still read",
        ))
    }

    pub(super) fn others_of<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        all.iter().filter(|node| !std::ptr::eq(*node, self)).collect()
    }

    /// Returns the entries past this node's position that can be salvaged from its own log and those of
    /// `others`.
    pub(super) fn beyond_log(&self, others: &[&Self]) -> Result<Vec<Entry>, StorageError> {
        let others: Vec<_> = others.iter().map(|other| &*other.data).collect();
        beyond_log(&self.data, &self.report, &others)
    }

    /// Stages a new state next to the node's own, if there is a `source` for one or there are entries
    /// `beyond` its log.
    pub(super) fn stage(
        &self,
        source: Option<SalvageSource>,
        beyond: &[Entry],
    ) -> Result<Option<StagedState>, StorageError> {
        let source = if source.is_none() && !beyond.is_empty() {
            SalvageSource::from_intact(&self.report)
        } else {
            source
        };
        let Some(source) = source else { return Ok(None) };
        source.stage(&self.data, beyond, &ENGINE_OPTIONS).map(Some)
    }

    /// Returns the record of the node's cluster, whose members are fenced if the node was a voter, or `is_explicit`.
    pub(super) fn replaced_cluster(&self, is_explicit: bool) -> ReplacedCluster {
        let membership = self.report.membership();
        let survivor = self.data.node_id();
        ReplacedCluster {
            cluster_id: self.cluster_state.cluster_id.to_string(),
            survivor,
            members: if membership.is_voter(survivor) {
                membership.addrs.keys().copied().collect()
            } else {
                BTreeSet::new()
            },
            membership_index: membership.index,
            is_explicit,
        }
    }

    /// Returns warnings about the former members.
    pub fn former_member_warnings(&self, fence: bool) -> Vec<String> {
        let mine = self.data.node_id();
        let cluster = self.cluster_state.cluster_id;
        let others = self.report.members().into_iter().filter(|(id, ..)| *id != mine);
        let others: Vec<_> = others.map(|(id, addr, _)| format!("{id} at {addr}")).collect();
        if others.is_empty() {
            return Vec::new();
        }

        let fencing = if fence || self.report.membership().is_voter(mine) {
            "they are fenced only once they reach a member of the new cluster at its old address"
        } else {
            "this node was no voter and does not fence them without --fence"
        };
        vec![
            format!(
                "The other members of cluster {cluster} must not start again with their data: {}.",
                others.join(", ")
            ),
            format!(
                "Disable their automatic restart, or remove their data directories: {fencing}, so clients could see two clusters (split brain)."
            ),
        ]
    }

    /// Returns the entry at `index`, if the node's log is intact and has it.
    pub(super) fn entry(&self, index: u64) -> Result<Option<Entry>, StorageError> {
        let mut found = None;
        if self.report.has_entry(index) {
            visit(&LogDb::open_read_only(&self.data.log())?, index, index + 1, |entry| {
                found = Some(entry.clone());
                Ok(())
            })?;
        }
        Ok(found)
    }

    /// Returns the revision that the node would have with its log, and the entries `beyond` that, applied up to `last`. If
    /// its state is corrupt, returns an earlier one. Works on a copy that uses hard links.
    pub(super) fn revision_at(&self, last: u64, beyond: &[Entry]) -> Result<i64, StorageError> {
        let Self { data, report, .. } = self;
        let Some((state, _)) = report.location.as_ref().filter(|(_, next)| *next <= last) else {
            return Ok(report.revision);
        };
        if report.state != Readability::Intact {
            return Ok(report.revision);
        }

        let copy = SnapshotDir::incoming(&data.snapshots(), "trial")?;
        link_files(&SnapshotDir::kept(state.clone()), copy.path())?;
        advance(copy.path(), &ENGINE_OPTIONS, |mut next, apply| {
            if report.has_entry(next) {
                let end = report.end.map_or(0, |end| end.index).min(last) + 1;
                visit(&LogDb::open_read_only(&data.log())?, next, end, &mut *apply)?;
                next = end;
            }
            beyond.iter().filter(|entry| (next..=last).contains(&entry.log_id.index)).try_for_each(apply)
        })?;
        Ok(Store::open_read_only(copy.path(), &ENGINE_OPTIONS)?.revision())
    }

    /// Returns the highest id among the node and its former peers, which must not start again.
    pub fn last_id(&self) -> NodeId {
        last_id(&self.data, &self.report)
    }
}

pub(super) fn last_id(data: &DataDir, report: &DataDirReport) -> NodeId {
    report.members().into_iter().map(|(id, ..)| id).fold(data.node_id(), NodeId::max)
}
