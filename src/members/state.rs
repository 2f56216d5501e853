//! A node's state, which one function derives from the facts. Every report of readiness uses it.
//!
//! The reports differ deliberately:
//!
//! - `/ready`, gRPC health of a named service and systemd's status confirm the state with a new probe and a
//!   linearizable read, because scripts act on the response at once.
//! - `kvorum status`, the console and the metrics use the latest probe, because they must respond without a quorum.
//! - As in etcd, its `/health` is like `/ready` but also fails while an alarm is active, and `/readyz` also fails on
//!   `CORRUPT`, and on a learner that is not to vote.
//! - `/health` on the HTTP port, `/livez`, `/health?serializable=true` and gRPC health of the unnamed service ignore
//!   the state, because a supervisor must not kill nodes that have no leader.
//! - systemd's start notification comes after 30 s at the latest, and at once before `kvorum init`, because an operator
//!   may start one node at a time.

use std::sync::atomic::Ordering;

use kvorum_core::error::Error;

use super::Members;
use crate::consensus::consistency::Consistency;
use crate::consensus::readiness::PROBE_TIMEOUT;
use crate::deadline::Deadline;

/// The state of a node. It displays as the reason why the node is not ready.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(crate) enum NodeState {
    /// Another cluster has replaced its own, or is running where its own was meant to replace it.
    Fenced(String),
    #[display("the node is stopping")]
    Stopping,
    /// Its data is corrupt, or contradicts the leader's log.
    Quarantined(String),
    /// It has no cluster yet, or the cluster has no `root` user yet.
    Bootstrapping(String),
    /// No leader is confirmed, or the leader's messages do not reach it, or it has been removed.
    NoLeader(String),
    /// It lacks entries that are committed, or that it once acknowledged.
    CatchingUp(String),
    /// It was added as a voter and has caught up, but does not vote yet.
    #[display("this member is waiting for its promotion to voter")]
    AwaitingPromotion,
    /// It can serve a linearizable read.
    Ready,
}

/// What the components of a node know. A fact that is a text holds if it is present.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct Facts {
    fence: Option<String>,
    is_stopping: bool,
    corruption: Option<String>,
    bootstrap_blocker: Option<String>,
    /// Why the latest readiness probe failed.
    probe_failure: Option<String>,
    has_leader: bool,
    vote_blocker: Option<String>,
    awaits_root: bool,
    awaits_promotion: bool,
}

impl From<Facts> for NodeState {
    /// A cause takes precedence over its symptoms.
    fn from(facts: Facts) -> Self {
        match facts {
            Facts { is_stopping: true, .. } => Self::Stopping,
            Facts { corruption: Some(reason), .. } => Self::Quarantined(reason),
            Facts { bootstrap_blocker: Some(reason), .. } => Self::Bootstrapping(reason),
            Facts { fence: Some(reason), .. } => Self::Fenced(reason),
            Facts { probe_failure: Some(reason), has_leader: false, .. } => Self::NoLeader(reason),
            Facts { probe_failure: Some(it), .. } | Facts { vote_blocker: Some(it), .. } => {
                Self::CatchingUp(it)
            }
            Facts { awaits_root: true, .. } => Self::Bootstrapping(
                "authentication is being enabled, which requires all initial members".to_owned(),
            ),
            Facts { awaits_promotion: true, .. } => Self::AwaitingPromotion,
            _ => Self::Ready,
        }
    }
}

impl Members {
    /// Returns this node's state as of its latest readiness probe, without contacting any peer.
    pub(crate) fn state(&self) -> NodeState {
        let split_brain = self.node.transport.peer_status().split_brain().filter(|it| it.makes_unready);
        NodeState::from(Facts {
            fence: self.fencing.fenced.borrow().clone().or(split_brain.map(|it| it.description)),
            is_stopping: self.is_stopping.load(Ordering::Relaxed),
            corruption: self.node.divergence().or_else(|| self.node.health.quarantine_reason()),
            bootstrap_blocker: self.consensus.bootstrap_blocker(),
            probe_failure: self.consensus.probe_failure(),
            has_leader: self.consensus.has_leader(),
            vote_blocker: self.node.vote_blocker(),
            awaits_root: self.node.awaits_root(),
            awaits_promotion: self.changes.awaits_promotion(),
        })
    }

    /// Returns this node's state after a new probe and a linearizable read, unless neither could change it.
    pub(crate) async fn confirmed_state(&self) -> NodeState {
        use NodeState::{AwaitingPromotion, CatchingUp, NoLeader, Ready};
        let is_stalled = self.node.log.is_stalled() && self.consensus.probe_failure().is_some();
        let may_change = matches!(self.state(), NoLeader(_) | CatchingUp(_) | AwaitingPromotion | Ready);
        if may_change && !is_stalled && !self.consensus.readiness.probe_now().await {
            return NoLeader("no confirmed leader: the leader is changing".to_owned());
        }
        let state = self.state();
        if !matches!(state, AwaitingPromotion | Ready) {
            return state;
        }
        // The quorum may have been lost since its last acknowledgement.
        let read = self.consensus.wait_for(Consistency::Linearizable, Deadline::after(PROBE_TIMEOUT)).await;
        read.map_or_else(|error| NoLeader(format!("no confirmed leader: {error}")), |()| self.state())
    }

    /// Checks that this node is ready, and that a quorum confirms it.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason.
    pub async fn ready(&self) -> Result<(), Error> {
        let state = self.confirmed_state().await;
        if state == NodeState::Ready { Ok(()) } else { Err(Error::unavailable(state.to_string())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn each_fact_takes_precedence_over_the_ones_before_it() {
        let state = |count: u8| {
            let text = |position: u8| (count >= position).then(|| position.to_string());
            NodeState::from(Facts {
                awaits_promotion: count >= 1,
                awaits_root: count >= 2,
                vote_blocker: text(3),
                probe_failure: text(4),
                has_leader: count < 5,
                fence: text(6),
                bootstrap_blocker: text(7),
                corruption: text(8),
                is_stopping: count >= 9,
            })
        };
        assert_eq!(
            [0, 1, 9].map(state),
            [NodeState::Ready, NodeState::AwaitingPromotion, NodeState::Stopping]
        );
        assert!(matches!(state(2), NodeState::Bootstrapping(reason) if reason.contains("authentication")));
        assert_eq!(state(3), NodeState::CatchingUp("3".into()));
        assert_eq!(state(4), NodeState::CatchingUp("4".into()));
        assert_eq!(state(5), NodeState::NoLeader("4".into()));
        assert_eq!(state(6), NodeState::Fenced("6".into()));
        assert_eq!(state(7), NodeState::Bootstrapping("7".into()));
        assert_eq!(state(8), NodeState::Quarantined("8".into()));
    }

    #[test]
    fn health_check_and_status_agree_that_a_stopping_node_is_not_ready() {
        let node = Node::start(NOWHERE, |_| {});
        let members = &node.replica.members;
        node.run(members.bootstrap.init(Vec::new())).unwrap();
        node.run(members.resign());
        assert!(node.run(members.ready()).unwrap_err().to_string().contains("stopping"));
        assert_eq!(node.replica.service.status().not_ready_reason.as_deref(), Some("the node is stopping"));
    }
}
