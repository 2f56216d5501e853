//! Leadership on purpose: to the voter that is named, or before this node leaves or stops.
//!
//! Openraft gives it up at once and lets the chosen node stand for election. So whoever is
//! chosen here must be able to win.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Members;
use super::progress::{POLL, lacks_little};
use super::quorum::Availability;
use crate::NodeId;
use crate::error::Error;

/// How long a node may take until it can lead, and then until it does.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a certificate has ended that has so many seconds left, if there is one.
pub(super) fn has_ended(seconds: Option<i64>) -> bool {
    seconds.is_some_and(|seconds| seconds < 0)
}

impl Members {
    /// Passes leadership to `to`, or to whom it suits best.
    pub(crate) async fn transfer_here(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        let mine = self.node.id();
        let membership = self.consensus.view().membership;
        let others: BTreeSet<_> = membership.voter_ids().filter(|id| *id != mine).collect();
        let to = match to {
            Some(to) if to == mine => return Ok(mine),
            Some(to) if !others.contains(&to) => {
                return Err(Error::Conflict {
                    code: "not_a_voter",
                    message: format!("node {to} is not a voter; only a voter can lead"),
                });
            }
            Some(to) => to,
            None => self.successor_among(&others).await?,
        };
        self.ready_to_lead(to).await?;
        let triggered = self.node.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|fatal| Error::Internal { node: mine, reason: fatal.to_string() })?;
        let mut view = self.consensus.view.clone();
        let changed = view.wait_for(|view| view.leader == Some(to));
        match tokio::time::timeout(TRANSFER_TIMEOUT, changed).await {
            Ok(Ok(_)) => Ok(to),
            Ok(Err(_)) => Err(Error::Internal { node: mine, reason: "Raft has stopped".to_owned() }),
            Err(_) => Err(Error::StillRunning(format!(
                "node {to} did not take over within {TRANSFER_TIMEOUT:?}; it may be down or behind"
            ))),
        }
    }

    /// The node that may vote and has caught up best, of those with a valid certificate if there are any.
    pub(super) async fn successor_among(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, Error> {
        if voters.is_empty() {
            return Err(Error::Conflict {
                code: "not_a_voter",
                message: "there is no other voter that could lead".to_owned(),
            });
        }
        let asked = voters.iter().map(|id| async move {
            let Availability::Votes(introduction) = self.availability_of(*id).await else { return None };
            Some((*id, introduction))
        });
        let reachable = join_all(asked).await.into_iter().flatten();
        let replication = self.node.metrics().replication.unwrap_or_default();
        let best = reachable.max_by_key(|(id, it)| {
            (!has_ended(it.cert_expires_in_seconds), replication.get(id).copied().flatten())
        });
        best.map(|(id, _)| id).ok_or_else(|| Error::Conflict {
            code: "unreachable_successor",
            message: format!(
                "none of the voters {voters:?} answers and may vote, one of which would have to lead"
            ),
        })
    }

    /// Waits until node `id` answers, may vote and lacks little of the log. While leadership moves
    /// nothing is written, and with a node that can't take over that lasts until an
    /// election has found another one.
    async fn ready_to_lead(&self, id: NodeId) -> Result<(), Error> {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            self.consensus.require_leadership()?;
            let successor = self.probe_member(id).await.map_err(|error| Error::Conflict {
                code: "unreachable_successor",
                message: format!("{error}, so it can't take over; start it first, or choose another node"),
            })?;
            if has_ended(successor.cert_expires_in_seconds) && !has_ended(self.certificate_seconds()) {
                return Err(Error::Conflict {
                    code: "unreachable_successor",
                    message: format!(
                        "the certificate of node {id} has expired, so it can't take over; renew it first, or \
                         choose another node"
                    ),
                });
            }
            let (last_log_index, matched_index) = self.progress_of(id);
            let purged_index = self.node.metrics().purged.map(|log_id| log_id.index);
            // Entries that are purged would have to come as a snapshot.
            let is_close = matched_index >= purged_index && lacks_little(matched_index, last_log_index);
            if is_close && matches!(self.availability_of(id).await, Availability::Votes(_)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Error::CatchUp {
                    message: format!(
                        "node {id} is too far behind to take over; wait until it has caught up, or choose another node"
                    ),
                    matched_index,
                    last_log_index,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Hands leadership over if this node leads and another voter could; used
    /// before a shutdown and never fails it.
    pub async fn resign(&self) {
        if !self.consensus.is_leader() {
            return;
        }
        match self.transfer_here(None).await {
            Ok(id) => tracing::info!(leader = id, "handed leadership over"),
            Err(error) => tracing::info!(%error, "stopping without handing leadership over"),
        }
    }
}
