//! The account that a node gives of itself and its cluster.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftMetrics;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::handle::Service;
use crate::command::Alarm;
use crate::error::Error;
use crate::metrics::resident_bytes;
use crate::openraft_network::forward::{ManageRequest, ManageResponse};
use crate::openraft_network::inbound::Refusal;
use crate::openraft_network::transport::Purpose;
use crate::openraft_network::wire::JSON;
pub(super) use crate::store::apply::with_rules;
use crate::{NodeId, TypeConfig};

/// How long a peer may take to tell its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a snapshot that was asked for may take to be built.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait before a snapshot is asked for again.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(2);

/// One node's own account of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The node's id.
    pub node_id: NodeId,
    /// The cluster it belongs to, 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// The release.
    pub version: String,
    /// The feature level that all members of the cluster have agreed on.
    #[serde(default)]
    pub feature_level: u8,
    /// The address at which peers reach it.
    pub addr: String,
    /// The address at which clients reach it.
    pub http_addr: String,
    /// The address at which clients of etcd reach it over gRPC; absent if it does not serve them.
    pub grpc_addr: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `uninitialized`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The leader, as long as it is confirmed that it leads and this node hears it.
    pub leader_id: Option<NodeId>,
    /// True if it would answer a linearizable read now.
    pub ready: bool,
    /// Why it would not.
    pub not_ready_reason: Option<String>,
    /// Index of the last entry in its log.
    pub last_log_index: Option<u64>,
    /// Index of the last entry that it knows to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last entry that it has applied.
    pub applied_index: Option<u64>,
    /// Index of the last entry in its snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry that was purged from its log.
    pub purged_index: Option<u64>,
    /// The revision of its data.
    pub revision: i64,
    /// The newest compacted revision; zero when nothing was compacted.
    pub compacted_revision: i64,
    /// Hash over all changes up to `revision`, and over users and roles, 16 hexadecimal digits:
    /// replicas that have applied the same agree on it.
    pub state_hash: String,
    /// Bytes of its data on disk.
    pub data_bytes: u64,
    /// Bytes that are free on the disk of its data folder.
    #[serde(default)]
    pub disk_free_bytes: u64,
    /// Bytes of that disk.
    #[serde(default)]
    pub disk_total_bytes: u64,
    /// Free bytes below which the cluster refuses what adds data.
    #[serde(default)]
    pub disk_reserve_bytes: u64,
    /// Bytes of memory in use.
    pub resident_bytes: u64,
    /// Seconds since it started.
    pub uptime_seconds: u64,
    /// The raised alarms that it knows of.
    #[serde(default)]
    pub alarms: Vec<RaisedAlarm>,
    /// Whole days until its certificate ends, less than zero once it has; absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_days: Option<i64>,
    /// How its data is damaged, or differs from that of other members; absent if neither is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// When its damaged data was given up last, to be sent anew by the others, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuilt_ms: Option<u64>,
    /// How another cluster was made of what a member had, which has left this one; absent if none is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub superseded: Option<String>,
}

impl Status {
    /// The address at which clients of etcd reach the node: without a listener of their own they are
    /// served in JSON beside all others.
    pub(super) fn client_addr(&self) -> String {
        match &self.grpc_addr {
            Some(addr) => addr.clone(),
            None => at_port_of(&self.addr, &self.http_addr),
        }
    }

    /// The address at which clients reach the node over HTTP.
    pub(super) fn client_http_addr(&self) -> String {
        reached_at(&self.addr, &self.http_addr)
    }
}

/// The address at which clients reach a node that listens to them at `http_addr`. Where that is also the
/// port for its peers, or everywhere, its host is the one in their `addr`.
fn reached_at(addr: &str, http_addr: &str) -> String {
    let at_host_of_peers = at_port_of(addr, http_addr);
    let is_everywhere = ["0.0.0.0:", "[::]:"].into_iter().any(|host| http_addr.starts_with(host));
    if is_everywhere || at_host_of_peers == addr { at_host_of_peers } else { http_addr.to_owned() }
}

/// The host of `addr` with the port of `other`.
pub(super) fn at_port_of(addr: &str, other: &str) -> String {
    match (addr.rsplit_once(':'), other.rsplit_once(':')) {
        (Some((host, _)), Some((_, port))) => format!("{host}:{port}"),
        _ => other.to_owned(),
    }
}

/// An alarm that is raised.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaisedAlarm {
    /// The member that it is about; any number.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

impl RaisedAlarm {
    /// An alarm as it is told.
    pub fn of(Alarm { kind, member }: Alarm) -> Self {
        Self { member_id: member, alarm: kind.to_string() }
    }
}

/// One member as the answering node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberStatus {
    /// The member's id.
    pub id: NodeId,
    /// The address at which peers reach it.
    pub addr: String,
    /// `voter` or `learner`.
    pub role: String,
    /// True if it leads.
    pub leader: bool,
    /// True if it answered just now.
    pub reachable: bool,
    /// Index up to which its log matches the leader's.
    pub matched_index: Option<u64>,
    /// How many entries it is behind the leader's log.
    pub lag: Option<u64>,
    /// Its own account, if it answered.
    pub status: Option<Status>,
    /// Why it did not answer.
    pub error: Option<String>,
}

/// The cluster as the answering node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// The cluster, 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// The leader; absent if it is not confirmed, or did not answer.
    pub leader_id: Option<NodeId>,
    /// All voters and learners.
    pub members: Vec<MemberStatus>,
}

/// Term, leader and index of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogPosition {
    /// The term in which it was proposed.
    pub term: u64,
    /// The leader that proposed it.
    pub node_id: NodeId,
    /// Its index.
    pub index: u64,
}

/// A snapshot that was built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotInfo {
    /// The snapshot's name in the data folder.
    pub snapshot_id: String,
    /// The last log entry that it covers.
    pub log_id: LogPosition,
}

/// The node that answers, as answers to etcd's clients name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster; zero while the node belongs to none.
    pub cluster_id: u64,
    /// The node.
    pub member_id: u64,
    /// The current term.
    pub term: u64,
}

/// A hash over all changes up to a revision. Replicas agree on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The hash.
    pub hash: u64,
    /// The revision that it reaches.
    pub revision: i64,
    /// The revision below which nothing can be read; zero if nothing was compacted.
    pub compacted: i64,
}

impl Service {
    /// The names of this node and its cluster.
    pub fn identity(&self) -> Identity {
        Identity {
            // Zero stands for none, here and at the clients.
            cluster_id: self.node.data.belonging().map_or(0, |it| it.cluster_id.0.max(1)),
            member_id: self.node_id(),
            term: self.consensus.view.borrow().vote.leader_id.term,
        }
    }

    /// This node's account of itself.
    pub fn status(&self) -> Status {
        let metrics = self.node.metrics();
        let store = self.node.store.store();
        let (revision, hash) = with_rules(store.state_hash(), self.node.store.rules().hash());
        let room = self.node.space.room();
        let index = |log_id: Option<crate::LogId>| log_id.map(|it| it.index);
        let not_ready_reason = self.consensus.trouble();
        Status {
            node_id: self.node_id(),
            cluster_id: self.cluster_id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: store.feature_level(),
            addr: self.node.addrs.advertise.clone(),
            http_addr: self.node.addrs.http.to_string(),
            grpc_addr: self.node.addrs.advertised_grpc(),
            role: self.role(&metrics).to_owned(),
            term: metrics.current_term,
            leader_id: self.consensus.readiness.leader(),
            ready: not_ready_reason.is_none(),
            not_ready_reason,
            last_log_index: metrics.last_log_index,
            committed_index: index(metrics.local_committed),
            applied_index: index(metrics.last_applied),
            snapshot_index: index(metrics.snapshot),
            purged_index: index(metrics.purged),
            revision,
            compacted_revision: store.compacted_revision(),
            state_hash: format!("{hash:016x}"),
            data_bytes: store.disk_bytes() + self.node.data.log_bytes(),
            disk_free_bytes: room.free,
            disk_total_bytes: room.total,
            disk_reserve_bytes: self.node.space.reserve(),
            resident_bytes: resident_bytes(),
            uptime_seconds: self.started.elapsed().as_secs(),
            alarms: self.known_alarms().into_iter().map(RaisedAlarm::of).collect(),
            certificate_days: self.certificate_days.get().map(|days| days()),
            damage: self.damage(),
            rebuilt_ms: self.node.soundness.rebuilt_ms,
            superseded: self.node.transport.departed(),
        }
    }

    fn role(&self, metrics: &RaftMetrics<TypeConfig>) -> &'static str {
        let is_member = metrics.membership_config.get_node(&self.node_id()).is_some();
        match metrics.state {
            ServerState::Leader => "leader",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Learner if !is_member && metrics.last_log_index.is_none() => "uninitialized",
            ServerState::Learner => "learner",
            ServerState::Shutdown => "stopping",
        }
    }

    /// All members, each asked for its status.
    ///
    /// # Errors
    /// None today; unreachable members are part of the answer.
    pub(super) async fn members(&self, patience: Duration) -> Result<Members, Error> {
        let view = self.consensus.view();
        let progress = self.known_progress(patience).await;
        let voters: std::collections::BTreeSet<_> = view.membership.voter_ids().collect();
        let nodes: Vec<_> = view.membership.nodes().map(|(id, member)| (*id, member.addr.clone())).collect();
        let asked = nodes.iter().map(|(id, addr)| self.status_of(*id, addr));
        let statuses = join_all(asked).await;
        let answers =
            |id: NodeId| nodes.iter().zip(&statuses).any(|((node, _), status)| *node == id && status.is_ok());
        let leader_id = self.consensus.readiness.leader().filter(|leader| answers(*leader));
        let members = nodes.iter().zip(statuses).map(|((id, addr), status)| {
            let (last_log_index, matched) = &progress;
            let matched_index = matched.iter().find(|(node, _)| node == id).and_then(|(_, index)| *index);
            let lag = last_log_index.zip(matched_index).map(|(last, matched)| last.saturating_sub(matched));
            let (status, error) = match status {
                Ok(status) => (Some(status), None),
                Err(error) => (None, Some(error)),
            };
            MemberStatus {
                id: *id,
                addr: addr.clone(),
                role: if voters.contains(id) { "voter" } else { "learner" }.to_owned(),
                leader: leader_id == Some(*id),
                reachable: status.is_some(),
                matched_index,
                lag,
                status,
                error,
            }
        });
        Ok(Members { cluster_id: self.cluster_id(), leader_id, members: members.collect() })
    }

    /// The leader's last index and each member's matching one, if a leader tells.
    async fn known_progress(&self, patience: Duration) -> (Option<u64>, Vec<(NodeId, Option<u64>)>) {
        if self.consensus.view().leader.is_none() {
            return (None, Vec::new());
        }
        let asked =
            tokio::time::timeout(STATUS_TIMEOUT, self.manage(ManageRequest::Replication, patience)).await;
        match asked {
            Ok(Ok(ManageResponse::Replication { last_log_index, matched })) => (last_log_index, matched),
            Ok(_) | Err(_) => (None, Vec::new()),
        }
    }

    pub(super) async fn status_of(&self, id: NodeId, addr: &str) -> Result<Status, String> {
        if id == self.node_id() {
            return Ok(self.status());
        }
        let body = bytes::Bytes::from_static(b"{}");
        let answer = self
            .node
            .transport
            .call_as(Purpose::Forward, id, addr, "/peer-status", JSON, body, STATUS_TIMEOUT)
            .await
            .map_err(|error| match error.code() {
                Some(Refusal::DAMAGED_LOG) => error.reason(),
                Some(_) | None => error.to_string(),
            })?;
        let status: Status = serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        let (addr, http_addr) = (status.client_addr(), status.client_http_addr());
        self.client_addrs.remember(status.node_id, addr, http_addr);
        Ok(status)
    }

    /// Builds a snapshot on this node and purges the log behind it.
    ///
    /// # Errors
    /// [`Error::Conflict`] when there is nothing to put into one.
    pub(super) async fn build_snapshot(&self) -> Result<SnapshotInfo, Error> {
        let node = self.node_id();
        let internal = |reason: String| Error::Internal { node, reason };
        let Some(applied) = self.node.store.applied_log_id() else {
            return Err(Error::Conflict {
                code: "conflict",
                message: format!(
                    "node {node} has applied nothing yet, so there is nothing to put into a snapshot"
                ),
            });
        };
        let trigger = self.node.raft.trigger();
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        loop {
            // Asked for again and again: it is put off while a snapshot is being sent.
            trigger.snapshot().await.map_err(|fatal| internal(fatal.to_string()))?;
            let soon = (Instant::now() + SNAPSHOT_RETRY).min(deadline);
            if self.wait_metrics(soon, |metrics| metrics.snapshot >= Some(applied)).await {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Error::StillRunning(format!(
                    "no snapshot was built within {SNAPSHOT_TIMEOUT:?}; it waits while one is being sent to a node"
                )));
            }
        }
        let Some((meta, snapshot_id)) = self.node.store.current_snapshot() else {
            return Err(internal("the snapshot that was just built is gone".to_owned()));
        };
        let log_id = meta.last_log_id.unwrap_or(applied);
        let upto = self.purgeable(log_id.index, log_id.index, &self.holdings(0));
        if upto > 0 {
            trigger.purge_log(upto).await.map_err(|fatal| internal(fatal.to_string()))?;
            // Purging lags behind while entries are on their way to a follower; the
            // snapshot is there all the same.
            let soon = Instant::now() + Duration::from_secs(1);
            let is_purged = |purged: crate::LogId| purged.index >= upto;
            self.wait_metrics(soon, |metrics| metrics.purged.is_some_and(is_purged)).await;
        }
        let leader = log_id.committed_leader_id();
        Ok(SnapshotInfo {
            snapshot_id,
            log_id: LogPosition { term: leader.term, node_id: leader.node_id, index: log_id.index },
        })
    }

    async fn wait_metrics(
        &self,
        deadline: Instant,
        condition: impl Fn(&RaftMetrics<TypeConfig>) -> bool,
    ) -> bool {
        let mut metrics = self.node.raft.metrics();
        loop {
            if condition(&metrics.borrow_watched()) {
                return true;
            }
            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return false,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_that_peers_use_is_told_to_clients_too() {
        assert_eq!(at_port_of("node-1.example:21001", "0.0.0.0:21002"), "node-1.example:21002");
        assert_eq!(at_port_of("[::1]:21001", "[::]:2379"), "[::1]:2379");
        for (addr, http_addr, reached) in [
            ("node-1:21001", "127.0.0.1:21001", "node-1:21001"),
            ("node-1:21002", "0.0.0.0:21001", "node-1:21001"),
            ("10.1.0.1:21002", "10.0.0.1:21001", "10.0.0.1:21001"),
        ] {
            assert_eq!(reached_at(addr, http_addr), reached);
        }
    }
}
