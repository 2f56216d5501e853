//! How a node that belongs to no cluster asks for one, and how members answer.
//!
//! It asks whichever members it was told of; they carry that to their leader, who takes it in as it
//! does a node that an operator adds (`learners.rs`). It is never sent the cluster's secret: the
//! operator has given it that.

use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::members::Members;
use crate::openraft_network::forward::{ManageError, ManageRequest, ManageResponse};
use crate::openraft_network::transport::{ANY_NODE, CallError, JOIN, Purpose};

/// How long the cluster may take to make the node a member.
const PATIENCE: Duration = Duration::from_secs(30);

/// The message of a node that wants to be a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// The node.
    pub id: NodeId,
    /// The address at which peers reach it.
    pub addr: String,
    /// Whether it is to vote once it has everything.
    pub votes: bool,
}

/// Why a node was not taken in. Each message says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotTakenIn {
    /// The cluster requires a login, and a new node has nothing to show.
    #[error(
        "the cluster of node {id} at {addr} asks its callers who they are, and has no secret by which a new node is known: start all nodes with the same --cluster-secret-file, or add this one as a user with the role root, by `kvorum member add {mine} {my_addr} --promote`"
    )]
    Unproven {
        /// The node that was asked.
        id: NodeId,
        /// Its address.
        addr: String,
        /// The node that asked.
        mine: NodeId,
        /// The address at which peers reach that one.
        my_addr: String,
    },
    /// Nobody answers, or the answer was no.
    #[error("the node at {addr} can't be joined: {reason}")]
    Refused {
        /// The address that was asked.
        addr: String,
        /// Why, and what to do.
        reason: String,
    },
}

impl Members {
    /// Asks the node at `addr` to have this one taken into its cluster, as a learner, and as a voter
    /// later if it is to vote.
    ///
    /// # Errors
    /// See [`NotTakenIn`]. It may be a member all the same, if the answer was lost.
    pub async fn apply_at(&self, addr: &str, votes: bool) -> Result<(), NotTakenIn> {
        let refused = |reason: String| NotTakenIn::Refused { addr: addr.to_owned(), reason };
        let known = self.probe(ANY_NODE, addr).await.map_err(|error| refused(words_of(&error)))?;
        let id = known.node_id;
        let (mine, my_addr) = (self.node.id(), self.node.addrs.advertise.clone());
        let application = Application { id: mine, addr: my_addr.clone(), votes };
        let asking = self.node.transport.ask(Purpose::Forward, id, addr, JOIN, &application, PATIENCE);
        let answer = match asking.await {
            Ok(answer) => answer,
            // The greeting has shown that it is not for want of a secret that there is.
            Err(CallError::Refused { status: StatusCode::UNAUTHORIZED, .. }) => {
                return Err(NotTakenIn::Unproven { id, addr: addr.to_owned(), mine, my_addr });
            }
            Err(error) => return Err(refused(words_of(&error))),
        };
        match serde_json::from_slice(&answer) {
            Ok(ManageResponse::Done) => Ok(()),
            Ok(ManageResponse::Failed(error)) => Err(refused(error.into_error().to_string())),
            Ok(other) => Err(refused(format!("it gave an answer to something else: {other:?}"))),
            Err(error) => Err(refused(format!("its answer can't be understood: {error}"))),
        }
    }

    /// Has the leader take a node in that asks for it, and does not wait for it to catch up.
    pub async fn take_in(&self, application: Application) -> ManageResponse {
        let Application { id, addr, votes } = application;
        match self.manage(ManageRequest::Admit { id, addr, votes }, self.node.patience()).await {
            Ok(response) => response,
            Err(error) => ManageResponse::Failed(ManageError::from_error(self.node.id(), error)),
        }
    }
}

/// The part of a failure that does not name the node, which is known by its address alone.
fn words_of(error: &CallError) -> String {
    let reason = error.reason();
    let is_away = matches!(error, CallError::Unreachable { .. });
    if is_away { format!("{reason}; start it, or correct --join") } else { reason }
}

#[cfg(test)]
mod tests {
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn a_node_that_nobody_answers_is_told_where_it_asked_and_what_to_do() {
        let node = Node::start(NOWHERE, |_| {});
        let members = &node.replica.members;
        let refused = node.run(members.apply_at(&NOWHERE.to_string(), true)).unwrap_err().to_string();
        assert!(refused.contains(&NOWHERE.to_string()) && refused.contains("--join"), "{refused}");
        assert!(!members.node.is_member());
    }
}
