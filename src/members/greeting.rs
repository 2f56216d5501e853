//! How nodes get to know each other: who is at an address, and who takes part in what.
//!
//! Nodes ask each other before they need to share a cluster, and a node without one is
//! invited into one in the same way. Both sides prove that they know the cluster's secret,
//! if it has one, and neither tells it: a node that was started with another one, or with
//! none, would be a member that nobody listens to, or one that listens to everybody.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::Members;
use crate::error::Error;
use crate::openraft_network::transport::{ANY_NODE, CallError, GREETING, Purpose};
use crate::openraft_network::{JoinError, Transport};
use crate::store::data_dir::{ClusterId, DataDir, LogPosition};
use crate::store::roster::Roster;
use crate::{LogId, NodeId};

/// How long a peer may take to say who it is.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often it is logged, at most, that a greeting does not prove the right secret.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// The message to a node whose introduction is wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Greeting {
    /// A random text that both proofs are for, so that none can be used again.
    nonce: String,
    /// Absent without a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    proof: Option<String>,
    /// The cluster that the other is to take part in, if it belongs to none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation: Option<Invitation>,
}

/// A cluster that a node is to take part in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The cluster, 16 hexadecimal digits.
    pub cluster_id: String,
    /// The end of the leader's log; absent while the cluster is being founded.
    pub log_end: Option<LogPosition>,
    /// The run of the node that it is for; see [`Introduction::run`].
    pub run: String,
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
    pub run: String,
    /// True if it asks for a vote once it has everything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub seeks_vote: bool,
    /// The part of its cluster's data that it has; absent if that is damaged, or lacks something that the
    /// node once confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holding: Option<Holding>,
    /// True if it does not vote, for it may lack what it once confirmed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abstains: bool,
    /// The members as it knows them; absent without a cluster, and from an older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roster: Option<Roster>,
    /// Names the cluster that it was started to form with others; absent if it was not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// True if a cluster counts it among its members, and it has forgotten that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missed: bool,
    /// True if it was let into a cluster that has no log yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_invited: bool,
    /// Absent without a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    proof: Option<String>,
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

impl Greeting {
    fn proven_by(&self, secret: &str) -> Hmac<Sha256> {
        let invitation = self.invitation.as_ref();
        let cluster = invitation.map_or("", |invitation| &invitation.cluster_id);
        let log_end = invitation.and_then(|invitation| invitation.log_end);
        let log_end = log_end.map_or_else(String::new, |end| format!("{}/{}", end.term, end.index));
        let run = invitation.map_or("", |invitation| &invitation.run);
        proof(secret, &["greeting", &self.nonce, cluster, &log_end, run])
    }
}

impl Introduction {
    fn proven_by(&self, secret: &str, nonce: &str) -> Hmac<Sha256> {
        proof(secret, &["introduction", nonce, &self.node_id.to_string(), &self.run])
    }
}

/// The proof that the sender of `texts` knows `secret`, for others who know it.
fn proof(secret: &str, texts: &[&str]) -> Hmac<Sha256> {
    let mut proof = Hmac::new_from_slice(secret.as_bytes()).expect("a key may have any length");
    for text in texts {
        proof.update(&(text.len() as u64).to_le_bytes());
        proof.update(text.as_bytes());
    }
    proof
}

fn written(proof: Hmac<Sha256>) -> String {
    STANDARD.encode(proof.finalize().into_bytes())
}

/// Compares in constant time.
fn is_proven(expected: Hmac<Sha256>, given: Option<&str>) -> bool {
    let given = given.and_then(|given| STANDARD.decode(given).ok());
    given.is_some_and(|given| expected.verify_slice(&given).is_ok())
}

impl Members {
    /// Accepts an invitation, if `greeting` has one, and says who this node is.
    ///
    /// # Errors
    /// When the greeting does not prove the secret, the node can't take part, or Raft has
    /// stopped.
    pub async fn introduce(&self, greeting: Greeting) -> Result<Introduction, Error> {
        let secret = self.node.secret();
        match secret {
            Some(secret) if !is_proven(greeting.proven_by(secret), greeting.proof.as_deref()) => {
                self.warn_of_secret(
                    "a node without this cluster's secret, or with another one, asked this node",
                );
                return Err(Error::Unauthorized(
                    "the cluster secret is missing or wrong; start all nodes with the same --cluster-secret-file"
                        .to_owned(),
                ));
            }
            None if greeting.proof.is_some() => {
                self.warn_of_secret("a node of a cluster with a secret asked this node, which has none");
            }
            Some(_) | None => {}
        }
        if let Some(Invitation { cluster_id, log_end, run }) = greeting.invitation {
            let cluster_id = cluster_id
                .parse()
                .map_err(|error| Error::Invalid(format!("{cluster_id:?} is no id of a cluster: {error}")))?;
            self.node.suffrage.join(cluster_id, log_end, &run).map_err(|error| {
                let code = match error {
                    JoinError::Restarted => "wrong_node",
                    JoinError::Folder(_) => "wrong_cluster",
                };
                Error::Conflict { code, message: error.to_string() }
            })?;
        }
        let initialized = self.node.is_initialized().await?;
        let belonging = self.node.data.belonging();
        let plan = self.node.config.etcd.as_ref().and_then(|etcd| etcd.plan.as_ref());
        let mut introduction = Introduction {
            node_id: self.node.id(),
            cluster_id: belonging.map(|it| it.cluster_id.to_string()),
            initialized,
            feature_level: self.node.config.feature_level,
            run: self.node.suffrage.run().to_owned(),
            seeks_vote: self.promotion.is_set(),
            holding: self.holding(),
            abstains: belonging.is_none() || self.node.suffrage.may_vote().is_err(),
            // Where users have to say who they are, strangers are told no addresses.
            roster: belonging
                .filter(|_| secret.is_some() || !self.node.store.rules().is_enabled())
                .map(|_| Roster::of(&self.consensus.view().membership)),
            plan: plan.map(|plan| plan.key.clone()),
            is_missed: self.node.suffrage.claimed_by().is_some(),
            // Members of one that has a log are told where that ends.
            is_invited: !initialized && belonging.is_some_and(|it| it.catches_up_to.is_none()),
            proof: None,
        };
        introduction.proof = secret.map(|secret| written(introduction.proven_by(secret, &greeting.nonce)));
        Ok(introduction)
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

    /// Says in the log that secrets differ. Anybody can cause it, so not too often.
    fn warn_of_secret(&self, what: &str) {
        let mut warned = self.warned_of_secret.lock();
        if warned.is_none_or(|then| then.elapsed() >= WARNING_PAUSE) {
            *warned = Some(Instant::now());
            tracing::warn!("{what}; start all nodes of a cluster with the same --cluster-secret-file");
        }
    }

    async fn greet(
        &self,
        id: NodeId,
        addr: &str,
        invitation: Option<Invitation>,
    ) -> Result<Introduction, CallError> {
        let secret = self.node.secret();
        greet(&self.node.transport, &self.node.data, secret, id, addr, invitation).await
    }

    /// Asks the node at `addr` who it is; refused there unless it is node `id`.
    pub(super) async fn probe(&self, id: NodeId, addr: &str) -> Result<Introduction, CallError> {
        self.greet(id, addr, None).await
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
        let invitation = Invitation { cluster_id, log_end, run: known.run.clone() };
        self.greet(id, addr, Some(invitation)).await.map(|_| ()).map_err(|error| unreachable(id, &error))
    }

    /// Asks a member who it is, where the membership says that it is.
    pub(super) async fn probe_member(&self, id: NodeId) -> Result<Introduction, CallError> {
        let membership = self.consensus.view().membership;
        let addr = membership.get_node(&id).map(|member| member.addr.clone()).unwrap_or_default();
        self.probe(id, &addr).await
    }

    /// The nodes among `members` that answer, and this one.
    pub(super) async fn reachable_among(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mine = self.node.id();
        let probes = members
            .iter()
            .map(|id| async move { (*id == mine || self.probe_member(*id).await.is_ok()).then_some(*id) });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Asks whichever node is at `addr` who it is.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when none answers, [`Error::Conflict`] when it
    /// refuses to, as a node of another cluster does.
    pub(crate) async fn identify(&self, addr: &str) -> Result<Introduction, Error> {
        match self.probe(ANY_NODE, addr).await {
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

/// Greets the node at `addr` for the one that owns `data` and knows `secret`, with an invitation if that is
/// to take part in a cluster.
///
/// # Errors
/// When it does not answer, is not node `id`, or does not know the secret.
pub(crate) async fn greet(
    transport: &Transport,
    data: &DataDir,
    secret: Option<&str>,
    id: NodeId,
    addr: &str,
    invitation: Option<Invitation>,
) -> Result<Introduction, CallError> {
    let broken = |reason| CallError::Broken { target: id, addr: addr.to_owned(), reason };
    let nonce = getrandom::u64().and_then(|high| Ok(format!("{high:016x}{:016x}", getrandom::u64()?)));
    let nonce = nonce.map_err(|error| broken(format!("no random number to greet it with: {error}")))?;
    let mut greeting = Greeting { nonce, proof: None, invitation };
    greeting.proof = secret.map(|secret| written(greeting.proven_by(secret)));
    let answer = transport.ask(Purpose::Heartbeat, id, addr, GREETING, &greeting, PATIENCE).await?;
    let introduction: Introduction =
        serde_json::from_slice(&answer).map_err(|error| broken(format!("it is no Kvorum node: {error}")))?;
    if let Some(secret) = secret
        && !is_proven(introduction.proven_by(secret, &greeting.nonce), introduction.proof.as_deref())
    {
        // A node that belongs to none yet tells itself what keeps it out of one.
        if data.belonging().is_some() {
            let node = introduction.node_id;
            tracing::warn!(node, addr, "a node does not know this cluster's secret");
        }
        return Err(CallError::Refused {
            target: id,
            addr: addr.to_owned(),
            status: StatusCode::UNAUTHORIZED,
            code: None,
            message:
                "it was started without this cluster's secret; start it with the same --cluster-secret-file"
                    .to_owned(),
        });
    }
    Ok(introduction)
}

/// The answer to who wants a node to join that does not introduce itself.
pub(super) fn unreachable(id: NodeId, error: &CallError) -> Error {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(secret: &str, invitation: Option<Invitation>) -> Greeting {
        let mut greeting = Greeting { nonce: "n".to_owned(), proof: None, invitation };
        greeting.proof = Some(written(greeting.proven_by(secret)));
        greeting
    }

    #[test]
    fn a_greeting_is_proven_by_its_secret_for_its_invitation_alone() {
        let invitation = Invitation {
            cluster_id: "7".to_owned(),
            log_end: Some(LogPosition { term: 5, index: 2 }),
            run: "a".to_owned(),
        };
        let greeting = greeting("horse", Some(invitation.clone()));
        let is_right =
            |greeting: &Greeting, secret| is_proven(greeting.proven_by(secret), greeting.proof.as_deref());
        assert!(is_right(&greeting, "horse"));
        assert!(!is_right(&greeting, "battery"));
        assert!(!is_right(&Greeting { proof: None, ..greeting.clone() }, "horse"));
        assert!(!is_right(&Greeting { proof: Some("?".to_owned()), ..greeting.clone() }, "horse"));
        assert!(!is_right(&Greeting { nonce: "m".to_owned(), ..greeting.clone() }, "horse"));
        for other in [
            None,
            Some(Invitation { log_end: None, ..invitation.clone() }),
            Some(Invitation { run: "b".to_owned(), ..invitation.clone() }),
            Some(Invitation { cluster_id: "8".to_owned(), ..invitation }),
        ] {
            assert!(!is_right(&Greeting { invitation: other, ..greeting.clone() }, "horse"));
        }
    }

    #[test]
    fn the_proof_of_a_greeting_does_not_answer_it() {
        let greeting = greeting("horse", None);
        let mut answer = Introduction {
            node_id: 4,
            cluster_id: None,
            initialized: false,
            feature_level: 1,
            run: "a".to_owned(),
            seeks_vote: false,
            holding: None,
            abstains: false,
            roster: None,
            plan: None,
            is_missed: false,
            is_invited: false,
            proof: greeting.proof.clone(),
        };
        let is_right =
            |answer: &Introduction| is_proven(answer.proven_by("horse", "n"), answer.proof.as_deref());
        assert!(!is_right(&answer));
        answer.proof = Some(written(answer.proven_by("horse", "n")));
        assert!(is_right(&answer));
        assert!(!is_right(&Introduction { node_id: 5, ..answer }));
    }
}
