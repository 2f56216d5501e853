//! How nodes get to know each other: who is at an address, and who takes part in what.
//!
//! Nodes ask each other before they need to share a cluster, and a node without one is
//! invited into one in the same way. Where there is a secret, the handshake of their connection has proven it
//! before.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::Members;
use crate::config::JoinAs;
use crate::error::Error;
use crate::openraft_network::transport::{ANY_NODE, CallError, GREETING, GREETING_PATIENCE, Purpose};
use crate::openraft_network::{JoinError, Transport};
use crate::store::data_dir::membership_cache::Roster;
use crate::store::data_dir::{ClusterId, LogPosition};
use crate::{LogId, NodeId};

/// The message to a node whose introduction is wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Greeting {
    /// The cluster that the other is to take part in, if it belongs to none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_grant: Option<Invitation>,
}

/// A cluster that a node is to take part in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The cluster, 16 hexadecimal digits.
    pub cluster_id: String,
    /// The end of the leader's log; absent while the cluster is being founded.
    pub log_end: Option<LogPosition>,
    /// The run of the node that it is for; see [`Introduction::incarnation`].
    pub incarnation: String,
}

/// The answer of a node that is asked who it is.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a state of its own, and may be left out of the message"
)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The node's id.
    pub node_id: NodeId,
    /// The cluster it belongs to, 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// True if its Raft log or state holds anything.
    pub initialized: bool,
    /// The highest feature level that it understands.
    pub feature_level: u8,
    /// Names the node's run: it is another one after each start.
    pub incarnation: String,
    /// True if it asks for a vote once it has everything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_promotion: bool,
    /// The part of its cluster's data that it has; absent if that is damaged, or lacks something that the
    /// node once confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_progress: Option<Holding>,
    /// Seconds until the certificate ends that it shows to members, less than zero once it has; absent if it
    /// has none that ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_expires_in_seconds: Option<i64>,
    /// True if it does not vote, for it may lack what it once confirmed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_vote: bool,
    /// The members as it knows them; absent without a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<Roster>,
    /// Names the cluster that it was started to form with others; absent if it was not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_cluster_key: Option<String>,
    /// Names the restored data with which that cluster is to begin; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<String>,
    /// True if a cluster counts it among its members, and it has forgotten that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost_data_dir: bool,
    /// True if it was let into a cluster that has no log yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub join_granted: bool,
    /// The address at which it would be a voter of a new cluster; absent if it has a log, or is to be a
    /// learner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap_addr: Option<String>,
    /// True if it has begun to form a cluster that has no log yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bootstrap_started: bool,
}

/// A node's account of how much of its cluster's data it has, by which another one knows whether it may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// Index of the last entry of its log, on disk or not.
    pub log_end: u64,
    /// Index of the last entry that it has applied, which is on disk.
    pub applied: u64,
    /// Index of the entry that says who the members are.
    pub members: u64,
    /// The leader that a majority follows.
    pub leader: Option<NodeId>,
}

impl Members {
    /// Accepts an invitation, if `greeting` has one, and says who this node is, to a caller who
    /// `knows_secret` or does not.
    ///
    /// # Errors
    /// When the node can't take part, or Raft has stopped.
    pub async fn introduce(&self, greeting: Greeting, knows_secret: bool) -> Result<Introduction, Error> {
        if let Some(Invitation { cluster_id, log_end, incarnation: run }) = greeting.join_grant {
            let cluster_id = cluster_id
                .parse()
                .map_err(|error| Error::Invalid(format!("{cluster_id:?} is not a cluster id: {error}")))?;
            self.node.suffrage.join(cluster_id, log_end, &run).map_err(|error| {
                let code = match error {
                    JoinError::Restarted => "wrong_node",
                    JoinError::Restored | JoinError::Folder(_) => "wrong_cluster",
                };
                Error::Conflict { code, message: error.to_string() }
            })?;
        }
        self.introduction(knows_secret).await
    }

    /// Says who this node is.
    pub(super) async fn introduction(&self, knows_secret: bool) -> Result<Introduction, Error> {
        let initialized = self.node.is_initialized().await?;
        let belonging = self.node.data.belonging();
        let network = &self.node.config.network;
        let would_vote = network.join_as == JoinAs::Voter || network.join.is_empty();
        Ok(Introduction {
            node_id: self.node.id(),
            cluster_id: belonging.map(|it| it.cluster_id.to_string()),
            initialized,
            feature_level: self.node.config.feature_level,
            incarnation: self.node.suffrage.run().to_owned(),
            wants_promotion: self.promotion.is_set(),
            log_progress: self.holding(),
            cert_expires_in_seconds: self.certificate_seconds(),
            cannot_vote: belonging.is_none() || self.node.suffrage.may_vote().is_err(),
            // Where users have to say who they are, strangers are told no addresses.
            membership: belonging
                .filter(|_| knows_secret || !self.node.store.rules().is_enabled())
                .map(|_| Roster::of(&self.consensus.view().membership)),
            initial_cluster_key: self.node.config.plan_key(),
            restored: self.node.config.restored_data().map(str::to_owned),
            lost_data_dir: self.node.suffrage.claimed_by().is_some(),
            // Members of one that has a log are told where that ends.
            join_granted: !initialized && belonging.is_some_and(|it| it.vote_after.is_none()),
            bootstrap_addr: (!initialized && would_vote).then(|| self.node.addrs.advertise.clone()),
            bootstrap_started: !initialized && belonging.is_some_and(|it| !it.adopted),
        })
    }

    /// See [`Introduction::cert_expires_in_seconds`].
    pub(super) fn certificate_seconds(&self) -> Option<i64> {
        self.cert_expires_in_seconds.get().map(|seconds| seconds())
    }

    /// The part of the cluster's data that this node has, if others may rely on it.
    fn holding(&self) -> Option<Holding> {
        // No copy may go while copies differ and nobody knows which is right.
        if !self.node.is_sound() || self.node.soundness.is_undecided() {
            return None;
        }
        let index = |log_id: Option<LogId>| log_id.map_or(0, |it| it.index);
        Some(Holding {
            log_end: index(self.node.log.end()),
            applied: self.node.store.applied_index().load(Ordering::Acquire),
            members: index(*self.consensus.view().membership.log_id()),
            leader: self.consensus.readiness.leader(),
        })
    }

    /// Asks the node at `addr` who it is; refused there unless it is node `id`.
    pub(super) async fn probe(&self, id: NodeId, addr: &str) -> Result<Introduction, CallError> {
        greet(&self.node.transport, id, addr, None).await
    }

    /// Lets the node at `addr`, which has introduced itself as `known` and belongs to no
    /// cluster, take part in `cluster_id`. The caller answers for it that the log ends at
    /// `log_end` (see `suffrage.rs`).
    pub(super) async fn invite(
        &self,
        known: &Introduction,
        addr: &str,
        cluster_id: ClusterId,
        log_end: Option<LogPosition>,
    ) -> Result<(), Error> {
        let (id, cluster_id) = (known.node_id, cluster_id.to_string());
        let invitation = Invitation { cluster_id, log_end, incarnation: known.incarnation.clone() };
        let greeted = greet(&self.node.transport, id, addr, Some(invitation)).await;
        greeted.map(drop).map_err(|error| unreachable(id, &error))
    }

    /// Asks a member who it is, where the membership says that it is.
    pub(super) async fn probe_member(&self, id: NodeId) -> Result<Introduction, CallError> {
        let membership = self.consensus.view().membership;
        let addr = membership.get_node(&id).map(|member| member.addr.clone()).unwrap_or_default();
        self.probe(id, &addr).await
    }

    /// Checks an address at which no node has to run yet.
    ///
    /// # Errors
    /// [`Error::Conflict`] with the code `wrong_port` if a node serves something else than peers there.
    pub(crate) async fn reject_wrong_port(&self, addr: &str) -> Result<(), Error> {
        self.probe(ANY_NODE, addr).await.err().and_then(|error| error.wrong_port()).map_or(Ok(()), Err)
    }

    /// Asks whichever node is at `addr` who it is.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when none answers, [`Error::Conflict`] when it
    /// refuses to, as a node of another cluster does.
    pub(crate) async fn identify(&self, addr: &str) -> Result<Introduction, Error> {
        let answer = self.probe(ANY_NODE, addr).await;
        if let Some(error) = answer.as_ref().err().and_then(CallError::wrong_port) {
            return Err(error);
        }
        match answer {
            Ok(introduction) => Ok(introduction),
            Err(CallError::Refused { message, .. }) => Err(Error::Conflict {
                code: "wrong_node",
                message: format!("the node at {addr} can't be a member of this cluster: {message}"),
            }),
            Err(error) => Err(Error::unavailable(format!(
                "no node answers at {addr} ({}); start the node first",
                error.reason()
            ))),
        }
    }
}

/// Greets the node at `addr`, with an invitation if that is to take part in a cluster.
///
/// # Errors
/// When it does not answer, is not node `id`, or does not know the secret.
pub(crate) async fn greet(
    transport: &Transport,
    id: NodeId,
    addr: &str,
    invitation: Option<Invitation>,
) -> Result<Introduction, CallError> {
    let greeting = Greeting { join_grant: invitation };
    let answer = transport.ask(Purpose::Heartbeat, id, addr, GREETING, &greeting, GREETING_PATIENCE).await?;
    serde_json::from_slice(&answer).map_err(|error| {
        let reason = format!("it is not a Kvorum node: {error}");
        CallError::Broken { target: id, addr: addr.to_owned(), reason }
    })
}

/// The answer to who wants a node to join that does not introduce itself.
pub(super) fn unreachable(id: NodeId, error: &CallError) -> Error {
    if let Some(wrong_port) = error.wrong_port() {
        return wrong_port;
    }
    match error {
        CallError::Refused { message, .. } => Error::Conflict {
            code: "wrong_node",
            message: format!(
                "the node at the given address refuses to be node {id} of this cluster: {message}"
            ),
        },
        CallError::Unreachable { .. } | CallError::Broken { .. } | CallError::Timeout { .. } => {
            Error::Invalid(format!("{error}; start it first, and check the address"))
        }
    }
}
