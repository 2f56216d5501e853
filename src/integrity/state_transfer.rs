//! The supply of a damaged member with a state: it asks the others for one, and a sound one sends it.
//!
//! The member keeps its log and its vote, and goes on with both. So any state will do that its log leads on
//! from, whoever sends it, and whoever leads. It lies beside the damaged one until the next start.
//!
//! It goes by no message of Raft's, for Openraft refuses a snapshot of what the node has committed already.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::storage::Snapshot;

use super::Integrity;
use crate::error::Error;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::openraft_network::snapshot_sender::{self, Pace};
use crate::openraft_network::transport::Purpose;
use crate::store::data_dir::membership_cache::Roster;
use crate::{NodeId, tasks};

/// How long a state may take on its way. One that does not move on is given up by its sender long before.
const LONGEST: Duration = Duration::from_secs(7 * 24 * 3_600);

impl Integrity {
    /// True if this node's log leads from a snapshot of its own, or from its beginning, to the present. Reads
    /// the whole snapshot.
    pub(super) async fn has_ground(&self) -> bool {
        let (store, purged) = (self.node.store.clone(), self.node.log.purged());
        let looking = tasks::spawn_blocking(move || store.snapshots().leads_on_from(purged));
        looking.await.unwrap_or(false)
    }

    /// Has one of the others send its state, and answers the name of the snapshot.
    ///
    /// # Errors
    /// The obstacle: nobody has one that helps, or can be reached.
    pub(super) async fn fetch_state(&self, roster: &Roster) -> Result<String, String> {
        let past = self.node.log.purged().map_or(0, |purged| purged.index);
        let leader = self.consensus.readiness.leader();
        let mut members = roster.members_besides(self.node.id());
        // The leader has other things to do.
        members.sort_by_key(|(id, _)| Some(*id) == leader);
        let request = ManageRequest::SendState { to: self.node.id(), past };
        if members.is_empty() {
            return Err("its log does not lead to that state any more".to_owned());
        }
        let mut refusals = Vec::new();
        for (id, addr) in members {
            let kept = self.node.store.await_state();
            let answer =
                self.node.transport.ask(Purpose::Forward, id, &addr, "/manage", &request, LONGEST).await;
            if let Some(name) = kept.take() {
                tracing::info!(from = id, snapshot = name, "a sound state was sent to this node");
                return Ok(name);
            }
            let refusal = match answer.map(|answer| serde_json::from_slice(&answer)) {
                Ok(Ok(ManageResponse::Failed(error))) => error.into_error().to_string(),
                Ok(_) => "its state did not arrive whole".to_owned(),
                Err(error) => error.to_string(),
            };
            refusals.push(format!("node {id}: {refusal}"));
        }
        Err(format!("no other voter has sent its state, and it is tried again ({})", refusals.join("; ")))
    }

    /// Sends this node's state to member `to`, whose log goes on behind the entry `past`.
    ///
    /// # Errors
    /// When this node has no such state, or the member does not take it.
    pub(crate) async fn send_state(&self, to: NodeId, past: u64) -> Result<(), Error> {
        if !self.node.is_sound() {
            return Err(Error::unavailable("its own data is damaged, or not complete".to_owned()));
        }
        let applied = self.node.store.applied_index().load(Ordering::Acquire);
        if applied < past {
            return Err(Error::unavailable(format!(
                "it has applied the log up to {applied}, and {past} is needed"
            )));
        }
        let view = self.consensus.view();
        let Some(addr) = view.membership.get_node(&to).map(|member| member.addr.clone()) else {
            return Err(Error::NotFound(format!("node {to} is no member")));
        };
        let store = self.node.store.clone();
        let copying = tasks::spawn_blocking(move || {
            let copy = store.copy()?;
            Ok::<_, crate::error::StorageError>((copy.files.meta()?, copy))
        });
        let copied = copying.await.map_err(|error| Error::unavailable(error.to_string()))?;
        let (meta, copy) = copied.map_err(|error| Error::unavailable(error.to_string()))?;
        tracing::info!(to, log_id = ?meta.last_log_id, "sending the state to a member whose own is damaged");
        let snapshot = Snapshot { meta, snapshot: copy.files.clone() };
        let never = std::future::pending();
        let pace = Pace::of(&self.node.config);
        let sending =
            snapshot_sender::send(&self.node.transport, to, &addr, view.vote, snapshot, pace, never);
        // The member keeps it, and refuses to install it at once.
        sending.await.map(|_| ()).map_err(|error| Error::unavailable(error.to_string()))
    }
}
