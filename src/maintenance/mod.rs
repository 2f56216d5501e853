//! Background maintenance, which keeps a node's data small and intact.
//!
//! `disk_alarm` monitors free space, `snapshots` limits the log's length, `compactor` compacts old revisions,
//! `defragmenter` frees their space, `quota` computes quota usage, `idempotency` expires stored responses, `memory`
//! resizes the state's cache and write buffer, and `integrity` detects and repairs corruption.

pub(crate) mod snapshots;

mod compactor;
mod defragmenter;
mod disk_alarm;
mod idempotency;
// The simulated database has neither a cache nor a write buffer.
#[cfg(not(feature = "simulation"))]
mod memory;
mod quota;
mod retention;

use std::sync::Arc;

use kvorum_core::metrics::Counter;
use tokio::sync::mpsc;

use self::retention::Retention;
use super::integrity::Integrity;
use crate::backups::Backups;
use crate::backups::archiver::progress::Progress;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::members::Members;
use crate::members::peers::Peers;
use crate::watch::WatchHub;

/// This node's maintenance tasks.
pub(crate) struct Maintenance {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    retention: Retention,
    defragment_requests: mpsc::Sender<defragmenter::Request>,
    /// The archiver's progress, beyond which the log is retained.
    archiver: Arc<Progress>,
    /// Number of automatic compactions by this node.
    pub(crate) compactions: Counter,
    /// Number of times that this node, as the leader, has purged entries that a learner or the archive needed.
    pub(crate) retention_exceeded: Counter,
    pub(crate) integrity: Arc<Integrity>,
}

impl Maintenance {
    /// Spawns the tasks. They exit with Raft, and hold only weak references while they wait.
    pub(crate) fn start(members: &Arc<Members>, backups: &Backups, watch: WatchHub) -> Arc<Self> {
        let node = &members.node;
        let consensus = &members.consensus;
        let (defragment_requests, requests) = mpsc::channel(defragmenter::MAX_REQUESTS);
        let maintenance = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            peers: Arc::clone(&members.peers),
            retention: Retention::new(&node.config, &node.space),
            defragment_requests,
            archiver: Arc::clone(&backups.archiver),
            compactions: Counter::default(),
            retention_exceeded: Counter::default(),
            integrity: Integrity::start(members, watch),
        });

        let weak = || Arc::downgrade(&maintenance);
        node.runtime.spawn(disk_alarm::run(weak()));
        #[cfg(not(feature = "simulation"))]
        node.runtime.spawn(memory::run(weak()));
        node.runtime.spawn(snapshots::run(weak()));
        node.runtime.spawn(defragmenter::run(weak(), requests));
        node.runtime.spawn(quota::run(weak(), consensus.raft_status.clone()));
        node.runtime.spawn(idempotency::run(
            weak(),
            node.config.serving.idempotency_ttl,
            consensus.raft_status.clone(),
        ));

        // The compactor resumes from the recorded revision times, so that a restart does not reset their age.
        if let Some(history_retention) = node.config.storage.history_retention {
            let marks = node.data.cluster_state().map(|state| backups.revision_times.all(state.cluster_id));
            node.runtime.spawn(compactor::run(
                weak(),
                history_retention,
                marks.unwrap_or_default(),
                consensus.raft_status.clone(),
            ));
        }
        maintenance
    }
}

#[cfg(test)]
mod tests;
