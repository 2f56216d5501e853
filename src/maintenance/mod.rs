//! Upkeep: the work that keeps a node's data small and sound, without anybody's asking.
//!
//! `disk` looks after the disk, `snapshots` after the length of the log, `compactor` after old revisions,
//! `quota` after the counts of quotas, and `integrity` after damage.

pub(crate) mod snapshots;

mod compactor;
mod disk;
mod quota;
mod retention;

use std::sync::Arc;

use self::retention::Retention;
use super::integrity::Integrity;
use crate::backups::archiver::progress::Progress;
use crate::consensus::Consensus;
use crate::context::LocalNode;
use crate::members::Members;
use crate::metrics::Counter;
use crate::store::Allowance;
use crate::watch::WatchHub;

/// This node's upkeep.
pub(crate) struct Upkeep {
    node: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    /// The bytes that the state may take.
    pub(crate) allowance: Arc<Allowance>,
    retention: Retention,
    /// How far the archive has come, for which the log waits.
    archivist: Arc<Progress>,
    /// Compactions that this node made by itself.
    pub(crate) compactions: Counter,
    pub(crate) integrity: Arc<Integrity>,
}

impl Upkeep {
    /// Begins tasks that end with Raft, and keep nothing open while they wait.
    pub(crate) fn start(members: &Arc<Members>, archivist: Arc<Progress>, watch: WatchHub) -> Arc<Self> {
        let (node, consensus) = (&members.node, &members.consensus);
        let upkeep = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            allowance: Arc::new(Allowance::of(node.config.storage.quota_bytes)),
            retention: Retention::of(&node.config, &node.space),
            archivist,
            compactions: Counter::default(),
            integrity: Integrity::start(members, watch),
        });
        let weak = || Arc::downgrade(&upkeep);
        node.runtime.spawn(disk::run(weak()));
        node.runtime.spawn(snapshots::run(weak()));
        node.runtime.spawn(quota::run(weak(), consensus.view.clone()));
        if let Some(kept) = node.config.storage.kept_history {
            node.runtime.spawn(compactor::run(weak(), kept, consensus.view.clone()));
        }
        upkeep
    }
}
