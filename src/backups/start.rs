//! Starts the background tasks of backups: revision time sampling, the archiver and test restores.

#[cfg(not(feature = "simulation"))]
use super::test_restore;
use std::sync::{Arc, Weak};
use std::time::Instant;

use kvorum_config::ArchiveConfig;
use tokio::sync::Semaphore;

use super::archiver::{ArchiverState, NodeHandles};
use super::catalog_cache::CatalogCache;
use super::etcd_export::ExportDisk;
use super::revision_times::{RevisionTimes, SAMPLE_INTERVAL, Sample, unix_ms};
use super::{Backups, MAX_CONCURRENT_EXPORTS, MAX_QUEUED_EXPORTS};
use super::{archiver, revision_times};
use crate::admission::overload::OverloadReporter;
use crate::consensus::Consensus;
use crate::members::Members;
use crate::store::data_dir::ClusterId;

impl Backups {
    /// Spawns the tasks. They exit with Raft, and hold only weak references while they sleep.
    pub(crate) fn start(members: &Arc<Members>, overload: OverloadReporter) -> Arc<Self> {
        let node = &members.node;
        let consensus = &members.consensus;
        let archiver = Arc::default();
        let backups = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            members: Arc::clone(members),
            revision_times: RevisionTimes::open(node.data.root()),
            catalog_cache: Arc::new(CatalogCache::new(Arc::clone(&archiver))),
            archiver,
            exports: Arc::new(Semaphore::new(MAX_CONCURRENT_EXPORTS)),
            export_queue: Semaphore::new(MAX_QUEUED_EXPORTS),
            export_disk: ExportDisk::default(),
            overload,
            started: Instant::now(),
        });

        // All of these read the wall clock, which the simulation does not have.
        if cfg!(feature = "simulation") {
            return backups;
        }

        // Revision times are sampled even without an archive, because auto-compaction resumes from them.
        let weak = Arc::downgrade(consensus);
        let state = move || take_sample(weak.upgrade());
        node.runtime.spawn(revision_times::run(backups.revision_times.clone(), state));

        if let Some(options) = &node.config.archive {
            archiver::worker::start(backups.archiver_state(options.clone()));
            #[cfg(not(feature = "simulation"))]
            node.runtime.spawn(test_restore::run(
                Arc::downgrade(&backups),
                options.check_interval,
                consensus.raft_status.clone(),
            ));
        }
        backups
    }

    /// Builds the archiver's state, which holds only a weak reference to the node.
    pub(crate) fn archiver_state(&self, options: ArchiveConfig) -> ArchiverState {
        let weak = Arc::downgrade(&self.consensus);
        let node_handles = move || {
            let consensus = weak.upgrade()?;
            let node = &consensus.node;
            Some(NodeHandles {
                node_id: node.id(),
                cluster_id: node.cluster_id(),
                log: node.log.clone(),
                state_machine: node.state_machine.clone(),
                space: Arc::clone(&node.space),
                read_index: consensus.read_index.clone(),
                consensus: Weak::clone(&weak),
                runtime: node.runtime.clone(),
            })
        };

        ArchiverState {
            node_id: self.node.id(),
            data_dir: self.node.data.root().to_owned(),
            options,
            progress: Arc::clone(&self.archiver),
            revision_times: self.revision_times.clone(),
            raft_status: self.consensus.raft_status.clone(),
            node: Box::new(node_handles),
        }
    }
}

/// Returns the node's cluster id, if any, and a sample of its state; `None` once the node has stopped.
async fn take_sample(consensus: Option<Arc<Consensus>>) -> Option<(Option<ClusterId>, Sample)> {
    let consensus = consensus?;
    let node = &consensus.node;

    // Only a restore from the archive needs to know that the state was current, and that takes a quorum.
    let started_ms = unix_ms();
    let is_current = node.config.archive.is_some() && consensus.catch_up(SAMPLE_INTERVAL).await;
    let current_ms = if is_current { started_ms } else { 0 };

    // In this order of reads, the state has no change after `time_ms`.
    let revision = node.revision();
    let auth_version = node.state_machine.auth_store().version();
    let sample = Sample { time_ms: unix_ms(), revision, auth_version, current_ms };
    Some((node.data.cluster_state().map(|it| it.cluster_id), sample))
}
