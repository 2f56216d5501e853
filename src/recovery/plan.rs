//! Plans the recovery from a quorum loss: chooses the most up-to-date surviving node. Nothing is changed here.
//!
//! Raft commits an entry once a quorum has it. Among several logs, the one with the latest last entry (by
//! term, leader and index) therefore contains every committed entry that any of them has, and it is chosen.
//! That also holds for a node that had lost its data directory and was still catching up: its log is complete
//! as far as it goes. Writes that only the lost nodes had acknowledged are gone, and their number cannot be
//! determined; `data_loss.rs` decides whether there can be any.
//!
//! The plan is based on reading the log and state of every directory in full. If the chosen node's state is
//! unreadable, it is rebuilt (`salvage.rs`) and extended with entries that only corrupt logs still
//! have, before its directory is modified.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kvorum_config::locate_data_dir;
use kvorum_core::NodeId;

use super::RecoveryError;
use super::data_loss::{Risk, assess_risk};
use super::new_cluster::remove_log;
use super::old_cluster::OldCluster;
use super::salvage::SalvageSource;
use super::survivor::{Survivor, last_id};
use crate::store::data_dir::DataDir;
use crate::store::repair::inspect::{DataDirReport, Readability};
use crate::{Entry, LogId};

/// What the directories of the surviving nodes call for.
pub enum Inspection {
    /// A recovery.
    Planned(Plan),
    /// Nothing more, because one of them has already been recovered or restored.
    Sealed(Sealed),
}

/// A directory that starts a new cluster at its next start.
pub struct Sealed {
    /// The locked directory.
    pub data: DataDir,
}

impl Sealed {
    /// Takes the last step of a recovery, which the node would also take at its start. If it `replaces_running`, a recovered
    /// node no longer waits for its old cluster.
    ///
    /// # Errors
    /// [`RecoveryError`] on I/O errors.
    pub fn finish(&self, replaces_running: bool) -> Result<(), RecoveryError> {
        if replaces_running {
            OldCluster::forget(&self.data)?;
        }
        Ok(remove_log(&self.data)?)
    }

    /// See [`Survivor::last_id`].
    pub fn last_id(&self) -> NodeId {
        DataDirReport::inspect(&self.data).map_or(self.data.node_id(), |report| last_id(&self.data, &report))
    }
}

/// The chosen directory, and how to complete it from the others.
pub struct Plan {
    /// All given directories that belong to a cluster. They stay locked as long as the plan exists.
    pub survivors: Vec<Survivor>,
    /// A remark on each of the other directories.
    pub without_cluster: Vec<String>,
    /// The position of the chosen one among the survivors.
    chosen: usize,
    /// Where to rebuild its state from, if its own is unreadable.
    pub source: Option<SalvageSource>,
    /// Entries from other logs that extend its own.
    pub beyond: Vec<Entry>,
    /// Why the recovered node may lack acknowledged writes, if it may.
    pub risk: Option<Risk>,
}

/// Locks and reads the data directories `dirs` of stopped nodes, and plans the recovery from the best one.
///
/// # Errors
/// [`RecoveryError`] if a directory is unusable, they belong to different clusters, or no state can be rebuilt.
pub fn plan(dirs: &[PathBuf]) -> Result<Inspection, RecoveryError> {
    ensure_no_duplicates(dirs)?;

    let mut survivors = Vec::new();
    let mut without_cluster = Vec::new();
    for dir in dirs {
        let data = DataDir::open_stopped(&locate_data_dir(dir))?;
        ensure_not_taking_over(&data, dir)?;
        if data.needs_force_new_cluster() {
            return Ok(Inspection::Sealed(Sealed { data }));
        }
        match data.cluster_state() {
            Some(cluster_state) => survivors.push(Survivor::read(data, cluster_state)?),
            None => without_cluster
                .push(format!("the node in {} belongs to no cluster and has no data", dir.display())),
        }
    }

    if survivors.is_empty() {
        let error = RecoveryError::new("data_dir", without_cluster.join("; "));
        return Err(error.hint("pass the data directories of other nodes"));
    }
    Ok(Inspection::Planned(Plan { without_cluster, ..Plan::new(survivors)? }))
}

impl Plan {
    pub(super) fn new(mut survivors: Vec<Survivor>) -> Result<Self, RecoveryError> {
        let (chosen, source, beyond) = best(&survivors)?;
        if let Some(node) = survivors.get_mut(chosen) {
            node.report.record_memberships(&beyond);
        }
        let plan = Self { survivors, without_cluster: Vec::new(), chosen, source, beyond, risk: None };

        let directories: Vec<_> = plan.survivors.iter().map(|node| (&*node.data, &node.report)).collect();
        let risk = assess_risk((&*plan.chosen().data, &plan.chosen().report), plan.end(), &directories)?;
        Ok(Self { risk, ..plan })
    }

    /// Returns the node that becomes the only member of the new cluster.
    pub fn chosen(&self) -> &Survivor {
        self.survivors.get(self.chosen).expect("the chosen node is in the list")
    }

    /// Returns the last entry that the recovered node will have applied.
    pub fn end(&self) -> Option<LogId> {
        self.beyond.last().map(|last| last.log_id).or(self.chosen().report.end)
    }

    /// Returns whether the healthy nodes among the survivors form a quorum.
    pub fn has_quorum(&self) -> bool {
        let healthy = self.survivors.iter().filter(|node| node.is_healthy()).map(|node| node.data.node_id());
        self.chosen().report.has_quorum(&healthy.collect())
    }

    /// Returns the node whose earlier recovery was interrupted, if any.
    pub fn interrupted(&self) -> Option<&Survivor> {
        self.survivors.iter().find(|node| node.data.is_recovery_incomplete())
    }
}

/// Returns the position of the most up-to-date directory, the source of its state, and the entries that extend its log. If
/// its state cannot be rebuilt, falls back to one with an intact state that the logs can advance equally far.
fn best(all: &[Survivor]) -> Result<(usize, Option<SalvageSource>, Vec<Entry>), RecoveryError> {
    let (index, most_advanced) = choose(all)?;
    let others = most_advanced.others_of(all);
    let failure = match most_advanced.salvage_source(&others) {
        Ok(source) => {
            let has_corrupt_log = all.iter().any(|node| node.report.log.corruption().is_some());
            let beyond = if has_corrupt_log { most_advanced.beyond_log(&others)? } else { Vec::new() };
            return Ok((index, source, beyond));
        }
        Err(failure) => failure,
    };

    for (index, node) in all.iter().enumerate().filter(|(_, node)| node.report.state == Readability::Intact) {
        let beyond = node.beyond_log(&node.others_of(all))?;
        if beyond.last().map(|last| last.log_id) >= most_advanced.report.end {
            return Ok((index, None, beyond));
        }
    }
    Err(failure)
}

/// Returns the most up-to-date directory.
fn choose(all: &[Survivor]) -> Result<(usize, &Survivor), RecoveryError> {
    // If the logs end alike, prefer the one that an interrupted recovery has already advanced.
    let progress = |(_, node): &(usize, &Survivor)| (node.report.end, node.report.applied);
    let Some((index, chosen)) = all.iter().enumerate().max_by_key(progress) else {
        return Err(RecoveryError::new("data_dir", "no data directory was given"));
    };

    let cluster = chosen.cluster_state.cluster_id;
    if let Some(other) = all.iter().find(|node| node.cluster_state.cluster_id != cluster) {
        let theirs = other.cluster_state.cluster_id;
        let one = chosen.data.root().display();
        let other = other.data.root().display();
        let message = format!("{one} belongs to cluster {cluster}, but {other} to {theirs}");
        return Err(RecoveryError::new("data_dir", message).hint("pass the data directories of one cluster"));
    }
    if chosen.report.members().is_empty() {
        let message = format!("{} has no membership yet", chosen.data.root().display());
        return Err(RecoveryError::new("data_dir", message).hint("there is nothing to recover"));
    }
    Ok((index, chosen))
}

/// Rejects a directory that is given twice, which would otherwise appear locked by another process.
fn ensure_no_duplicates(dirs: &[PathBuf]) -> Result<(), RecoveryError> {
    let mut seen = BTreeSet::new();
    for dir in dirs {
        // Different paths may refer to one directory. A missing one is reported later.
        if !seen.insert(dir.canonicalize().unwrap_or_else(|_| dir.clone())) {
            let message = format!("{} is given twice", dir.display());
            return Err(RecoveryError::new("data_dir", message).hint("pass each directory once"));
        }
    }
    Ok(())
}

/// Rejects a directory whose takeover of etcd's data is not complete. Its import would pass for an interrupted
/// recovery, and its next start would continue the takeover whatever a recovery had changed.
fn ensure_not_taking_over(data: &DataDir, dir: &Path) -> Result<(), RecoveryError> {
    if !data.etcd_files().is_taking_over() {
        return Ok(());
    }
    let message = format!("the takeover of etcd's data in {} is not complete", dir.display());
    Err(RecoveryError::new("data_dir", message).hint(
        "start all members to finish it. If some are lost, recover from one that has finished it. If there is \
         none, see \"The way back\" in docs/how-to/take-over-etcd.md, and run etcd with --force-new-cluster",
    ))
}
