//! State transfer: a corrupt member requests a snapshot, and a healthy peer sends it.
//!
//! The member keeps its log and its vote. So any snapshot from which its log continues will do, regardless of
//! the sender or the current leader. It is stored next to the corrupt state until the next startup.
//!
//! This bypasses Raft's `InstallSnapshot`, because Openraft rejects a snapshot of entries that the node has
//! already committed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::Error;
use openraft::storage::Snapshot;

use super::Integrity;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::openraft_network::snapshot_sender::{self, SnapshotRate};
use crate::openraft_network::transport::Purpose;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::tasks;

/// Timeout for a state transfer. The sender aborts a stalled transfer much earlier.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);

impl Integrity {
    /// Returns whether this node's log is contiguous from a local snapshot, or from its first entry. Reads
    /// the whole snapshot.
    pub(super) async fn has_recovery_base(&self) -> bool {
        let store = self.node.state_machine.clone();
        let purged = self.node.log.purged();
        let check = tasks::spawn_blocking(move || store.snapshots().can_rebuild_from(purged));
        check.await.unwrap_or(false)
    }

    /// Fetches a peer's state, and returns the name of the received snapshot.
    ///
    /// # Errors
    /// The reason, if no peer has a usable state or none is reachable.
    pub(super) async fn fetch_state(&self, cached_membership: &CachedMembership) -> Result<String, String> {
        let past = self.node.log.purged().map_or(0, |purged| purged.index);
        let leader = self.consensus.readiness.leader();
        let mut members = cached_membership.other_voter_addrs(self.node.id());
        // Try the leader last, as it is the busiest.
        members.sort_by_key(|(id, _)| Some(*id) == leader);
        let request = ManageRequest::SendState { to: self.node.id(), past };
        if members.is_empty() {
            return Err("the state can no longer be rebuilt from its log".to_owned());
        }

        // The peer sends the snapshot in a request of its own, so its arrival decides, not the response.
        let mut errors = Vec::new();
        for (id, addr) in members {
            let received = self.node.state_machine.await_repair_snapshot();
            let response = self
                .node
                .transport
                .call_json(Purpose::Forward, id, &addr, "/manage", &request, TRANSFER_TIMEOUT)
                .await;
            if let Some(name) = received.take() {
                tracing::info!(from = id, snapshot = name, "received an intact state from a peer");
                return Ok(name);
            }
            let reason = match response.map(|response| serde_json::from_slice(&response)) {
                Ok(Ok(ManageResponse::Failed(error))) => error.into_error().to_string(),
                Ok(_) => "the state transfer was incomplete".to_owned(),
                Err(error) => error.to_string(),
            };
            errors.push(format!("node {id}: {reason}"));
        }
        Err(format!("no other voter has sent its state; retrying ({})", errors.join("; ")))
    }

    /// Sends this node's state to member `to`, whose log starts after index `past`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if this node has no such state or the transfer fails, [`Error::NotFound`] if
    /// `to` is not a member.
    pub(crate) async fn send_state(&self, to: NodeId, past: u64) -> Result<(), Error> {
        if !self.node.is_healthy() {
            return Err(Error::unavailable("its own data is corrupt or incomplete".to_owned()));
        }
        let applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
        if applied < past {
            return Err(Error::unavailable(format!(
                "it has applied the log up to index {applied}, but {past} is needed"
            )));
        }

        let raft_status = self.consensus.raft_status();
        let Some(addr) = raft_status.membership.get_node(&to).map(|member| member.addr.clone()) else {
            return Err(Error::NotFound(format!("node {to} is not a member")));
        };

        // Send a fresh copy of the state, which is known to reach `past`, instead of the last snapshot.
        let state_machine = self.node.state_machine.clone();
        let copying = tasks::spawn_blocking(move || {
            let copy = state_machine.copy()?;
            Ok::<_, kvorum_core::error::StorageError>((copy.files.meta()?, copy))
        });
        let copied = copying
            .await
            .map_err(|error| Error::unavailable(format!("copying the state was interrupted: {error}")))?;
        let (meta, copy) = copied.map_err(|error| Error::unavailable(error.to_string()))?;

        tracing::info!(to, log_id = ?meta.last_log_id, "sending state to a corrupt member");
        let snapshot = Snapshot { meta, snapshot: copy.files.clone() };
        let never = std::future::pending();
        let limits = SnapshotRate::from_config(&self.node.config);
        let sending =
            snapshot_sender::send(&self.node.transport, to, &addr, raft_status.vote, snapshot, limits, never);
        // The member stores the snapshot, but declines to install it until it restarts.
        sending.await.map(|_| ()).map_err(|error| Error::unavailable(error.to_string()))
    }
}
