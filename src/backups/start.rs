//! The start of what backups do by themselves: the notes of times, the archive, and its test restores.

#[cfg(not(feature = "simulation"))]
use super::test_restore;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;

use super::archiver::{Desk, Parts};
use super::revision_times::Moments;
use super::{Backups, EXPORTS_AT_ONCE};
use super::{archiver, revision_times};
use crate::admission::overload::Refusals;
use crate::config::ArchiveConfig;
use crate::members::Members;

impl Backups {
    /// Begins tasks that end with Raft, and keep nothing open while they wait.
    pub(crate) fn start(members: &Arc<Members>, refusals: Refusals) -> Arc<Self> {
        let (node, consensus) = (&members.node, &members.consensus);
        let backups = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            members: Arc::clone(members),
            moments: Moments::open(node.data.root()),
            archivist: Arc::default(),
            surveys: Arc::default(),
            exports: Arc::new(Semaphore::new(EXPORTS_AT_ONCE)),
            refusals,
            started: Instant::now(),
        });
        // All of it looks at the wall clock, which a simulation does not have.
        if cfg!(feature = "simulation") {
            return backups;
        }
        let weak = Arc::downgrade(node);
        let state = move || {
            let node = weak.upgrade()?;
            Some((node.data.belonging().map(|it| it.cluster_id), node.revision()))
        };
        node.runtime.spawn(revision_times::run(backups.moments.clone(), state));
        if let Some(options) = &node.config.archive {
            archiver::worker::start(backups.desk(options.clone()));
            #[cfg(not(feature = "simulation"))]
            node.runtime.spawn(test_restore::run(
                Arc::downgrade(&backups),
                options.check_interval,
                consensus.view.clone(),
            ));
        }
        backups
    }

    /// The desk of an archivist of this node, who keeps nothing of it open.
    pub(crate) fn desk(&self, options: ArchiveConfig) -> Desk {
        let weak = Arc::downgrade(&self.consensus);
        let parts = move || {
            let consensus = weak.upgrade()?;
            let node = &consensus.node;
            Some(Parts {
                node_id: node.id(),
                cluster_id: node.cluster_id(),
                log: node.log.clone(),
                store: node.store.clone(),
                space: Arc::clone(&node.space),
                read_index: consensus.read_index.clone(),
                runtime: node.runtime.clone(),
            })
        };
        Desk {
            node_id: self.node.id(),
            options,
            progress: Arc::clone(&self.archivist),
            moments: self.moments.clone(),
            view: self.consensus.view.clone(),
            node: Box::new(parts),
        }
    }
}
