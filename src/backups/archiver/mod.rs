//! The archiver: continuous archiving of the Raft log, for point-in-time recovery.
//!
//! The leader ships the applied log every few seconds ([`log_shipping`]) and uploads a base backup once a day
//! ([`base_upload`]). Both are read directly from this node's log and state, so compaction, rate limits and
//! permissions do not interfere. Followers poll the archive's progress, because every node retains unarchived
//! log entries for as long as it can afford to (`maintenance/snapshots.rs`).
//!
//! The leader also inspects what it has written, and repairs damage with a new base backup ([`audit`]).
//!
//! A node that led until its shutdown ships once more, because it may be the last to stop.
//!
//! The archiver never blocks a running node. It runs on its own low-priority thread, and a failing, full or slow
//! target only makes it lag. Only its reads run on the node's threads (`log_reader.rs`).
//!
//! It archives the applied log rather than a watch stream: committed entries are the same under any leader,
//! the state is a pure function of them (I3), and they include users, leases and idempotency keys.
//!
//! A position lies between two entries, and each object is named after its start position. A segment records
//! the state hash at its end, so it must end where that hash is known: at the current state or at a hash
//! point (`store/state_machine/hash_points.rs`). A base backup is therefore taken first, then the log is
//! shipped up to exactly that position, and then the backup is uploaded.

pub(super) mod worker;

mod audit;
mod base_backup;
mod base_upload;
mod error;
mod log_reader;
mod log_shipping;
mod mount_guard;
pub(crate) mod progress;
mod timeline;

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kvorum_archive::Archive;
use kvorum_config::ArchiveConfig;
use kvorum_core::NodeId;
use tokio::sync::watch;

use self::audit::Audit;
use self::base_upload::BaseUpload;
use self::error::{ArchiverError, Retry};
use self::log_shipping::Chain;
use self::mount_guard::MountGuard;
use self::progress::Progress;
use super::revision_times::RevisionTimes;
use crate::Vote;
use crate::consensus::Consensus;
use crate::consensus::raft_status::RaftStatus;
use crate::consensus::read_index::ReadIndex;
use crate::store::{DiskSpace, RocksLogStore, StateMachineStore};
use crate::tasks::Handle;

/// How often a follower polls the archive's progress.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The node components that the archiver borrows, only ever briefly.
pub(super) struct NodeHandles {
    pub(super) node_id: NodeId,
    /// `None` until the node belongs to a cluster.
    pub(super) cluster_id: Option<String>,
    pub(super) log: RocksLogStore,
    pub(super) state_machine: StateMachineStore,
    pub(super) space: Arc<DiskSpace>,
    pub(super) read_index: ReadIndex,
    pub(super) consensus: Weak<Consensus>,
    /// The node's runtime, whose blocking pool performs the archiver's reads.
    pub(super) runtime: Handle,
}

/// Returns the node's components, or `None` once the node has shut down.
pub(super) type NodeAccessor = Box<dyn Fn() -> Option<NodeHandles> + Send>;

/// The state that the archiver keeps for its whole lifetime.
pub(crate) struct ArchiverState {
    pub(super) node_id: NodeId,
    pub(super) data_dir: PathBuf,
    pub(super) options: ArchiveConfig,
    pub(super) progress: Arc<Progress>,
    pub(super) revision_times: RevisionTimes,
    /// The node's Raft status.
    pub(super) raft_status: watch::Receiver<RaftStatus>,
    pub(super) node: NodeAccessor,
}

struct Archiver {
    state: ArchiverState,
    /// This cluster's archive: the first timeline, unless another cluster with the same id writes to that.
    timeline: Option<Archive>,
    chain: Chain,
    /// Other timelines with this cluster id, if it is unconfirmed that this one is the right one.
    other_timelines: Option<String>,
    base_upload: Option<BaseUpload>,
    base_retry: Retry,
    prune_retry: Retry,
    audit: Audit,
    /// Retry state of the probe that checks write, read and delete access to the target; `None` once it has
    /// succeeded.
    probe_retry: Option<Retry>,
    /// The vote under which this node last led, and the target directory's identity at that time.
    leader_term: Option<(Vote, Option<(u64, u64)>)>,
    mount_guard: MountGuard,
    /// When the archive was last listed, apart from the leader's shipping.
    last_poll: Option<Instant>,
    /// Whether the last iteration failed.
    is_failing: bool,
    /// Whether the node is shutting down, so that it may no longer have a quorum or be the leader.
    is_stopping: bool,
}

impl Archiver {
    fn new(state: ArchiverState) -> Self {
        Self {
            state,
            timeline: None,
            chain: Chain::Unknown,
            other_timelines: None,
            base_upload: None,
            base_retry: Retry::default(),
            prune_retry: Retry::default(),
            audit: Audit::default(),
            probe_retry: Some(Retry::default()),
            leader_term: None,
            mount_guard: MountGuard::default(),
            last_poll: None,
            is_failing: false,
            is_stopping: false,
        }
    }

    fn node_handles(&self) -> Result<NodeHandles, ArchiverError> {
        (self.state.node)().ok_or(ArchiverError::NotLeader)
    }
}

#[cfg(test)]
pub(super) mod tests;
