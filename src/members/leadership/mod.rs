//! Leadership transfer: when a leader gives way, and to which voter.
//!
//! `policy` chooses the successor, and `transfer` hands over to it. One task watches for the reasons that need no
//! request: `gray_failure`, `cert_expiry`, `priority`, and a demotion.

pub(crate) mod policy;
pub(super) mod transfer;

mod cert_expiry;
mod gray_failure;
mod priority;
mod slow_disk;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::peers::Peers;
use crate::Vote;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::tasks::housekeeping;

/// Interval between checks of the certificate, the role and the priorities.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Transfers this node's leadership to another voter.
pub(crate) struct Leadership {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    /// Held by whatever changes the membership, or relies on it: a check of the members' feature levels, or a
    /// transfer that can wait.
    pub(super) membership_lock: tokio::sync::Mutex<()>,
    /// Held while a successor takes over.
    transfer_lock: tokio::sync::Mutex<()>,
    /// When an operator last chose this node as the leader, and its vote at that time.
    chosen_manually: Mutex<Option<(Instant, Vote)>>,
    /// Why this leader has not transferred to a voter of higher priority.
    priority_blocker: Mutex<Option<String>>,
}

impl Leadership {
    pub(super) fn start(peers: &Arc<Peers>) -> Arc<Self> {
        let leadership = Arc::new(Self {
            node: Arc::clone(&peers.node),
            consensus: Arc::clone(&peers.consensus),
            peers: Arc::clone(peers),
            membership_lock: tokio::sync::Mutex::new(()),
            transfer_lock: tokio::sync::Mutex::new(()),
            chosen_manually: Mutex::default(),
            priority_blocker: Mutex::default(),
        });
        // They run side by side, because a probe of a dead voter must not delay the samples of the disk.
        let faults = gray_failure::run(Arc::downgrade(&leadership), peers.consensus.raft_status.clone());
        let faults = OptionFuture::from(peers.node.config.raft.auto_leader_transfer.then_some(faults));
        peers.node.runtime.spawn(join(faults, run(Arc::downgrade(&leadership))));
        leadership
    }
}

/// Runs the periodic checks until the node is dropped.
async fn run(leadership: Weak<Leadership>) {
    let mut logged = None;
    let mut history = priority::History::default();
    loop {
        housekeeping::sleep(CHECK_INTERVAL).await;
        let Some(leadership) = leadership.upgrade() else { return };
        leadership.check_certificate(&mut logged).await;
        if !leadership.consensus.is_learner() {
            leadership.check_priorities(&mut history).await;
        } else if let Ok(_guard) = leadership.membership_lock.try_lock() {
            // Openraft lets a leader keep leading after a switchover has demoted it.
            leadership.resign(policy::Reason::Resignation).await;
        }
    }
}
