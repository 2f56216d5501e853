//! The archivist: ships all that the cluster does to its archive, from which any moment can be restored.
//!
//! The leader adds the log that was applied every few seconds ([`chain`]), and a copy of the state once a day
//! ([`copies`]). All of it comes from the log and the state of this node, so that neither compaction nor
//! limits nor rights of users are in the way. The others look how far the archive has come, since each node
//! keeps the log for it as long as it can afford to (`upkeep/snapshots.rs`).
//!
//! It holds nothing up. It has a thread of its own, which yields to all others, and a target that fails,
//! fills up or is slow only makes it later. Reading alone is done by threads of the node (`entries.rs`).
//!
//! The archive is the applied log, and no watch: committed entries are the same whoever leads, the state is a
//! pure function of them (I3), and users, leases and idempotency keys are in them.
//!
//! Positions lie between two entries, and each object is named by the one at which it begins. A segment ends
//! where the state is known, now or at a milestone (`store/state_machine/milestones.rs`), so that it tells
//! the hash to which it leads. So a copy of the state is made first, the log shipped up to exactly there, and
//! then the copy sent.

pub(super) mod worker;

mod base_backup;
mod base_upload;
mod error;
mod log_reader;
mod log_shipping;
pub(crate) mod progress;
mod timeline;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_archive::Archive;
use tokio::sync::watch;

use self::base_upload::Copying;
use self::error::{Retry, Trouble};
use self::log_shipping::Chain;
use self::progress::Progress;
use super::revision_times::Moments;
use crate::config::ArchiveConfig;
use crate::consensus::raft_status::View;
use crate::consensus::read_index::ReadIndex;
use crate::store::{RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::{NodeId, Vote};

/// How often a node that does not lead looks how far the archive has come.
const LOOK: Duration = Duration::from_secs(60);

/// The parts of a node that the archivist borrows, each time for a short while.
pub(super) struct Parts {
    pub(super) node_id: NodeId,
    /// `None` as long as the node belongs to no cluster.
    pub(super) cluster_id: Option<String>,
    pub(super) log: RocksLogStore,
    pub(super) store: StateMachineStore,
    pub(super) space: Arc<Space>,
    pub(super) read_index: ReadIndex,
    /// The node's runtime, whose threads that may block read for the archivist.
    pub(super) runtime: Handle,
}

/// Lends the parts; `None` once the node has gone.
pub(super) type Lender = Box<dyn Fn() -> Option<Parts> + Send>;

/// An archivist's own share of the node.
pub(crate) struct Desk {
    pub(super) node_id: NodeId,
    pub(super) options: ArchiveConfig,
    pub(super) progress: Arc<Progress>,
    pub(super) moments: Moments,
    /// The cluster as the node sees it.
    pub(super) view: watch::Receiver<View>,
    pub(super) node: Lender,
}

struct Archivist {
    desk: Desk,
    /// The archive of this cluster: its first one, unless another cluster with its id writes there.
    line: Option<Archive>,
    chain: Chain,
    /// The other archives with its id, if nobody has confirmed that this one is the right one.
    rivals: Option<String>,
    copying: Option<Copying>,
    copies: Retry,
    /// Of the proof that this node can write, read and remove there; `None` once that has succeeded.
    probes: Option<Retry>,
    /// Under which vote this node has led last, and where the archive was then.
    reign: Option<(Vote, Option<(u64, u64)>)>,
    /// The folder that the target was when this node started, or has last seen an archive of its cluster
    /// there.
    home: Option<(u64, u64)>,
    /// When a look was last taken at what there is, beside the work of a leader.
    looked: Option<Instant>,
    /// Whether the last turn has failed.
    is_failing: bool,
}

impl Archivist {
    fn new(desk: Desk) -> Self {
        Self {
            desk,
            line: None,
            chain: Chain::Unknown,
            rivals: None,
            copying: None,
            copies: Retry::default(),
            probes: Some(Retry::default()),
            reign: None,
            home: None,
            looked: None,
            is_failing: false,
        }
    }

    fn parts(&self) -> Result<Parts, Trouble> {
        (self.desk.node)().ok_or(Trouble::NotLeading)
    }
}

#[cfg(test)]
mod tests;
