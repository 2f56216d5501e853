//! Node and cluster status.

use std::collections::BTreeSet;

use kvorum_api::{Advice, ClusterStatus, ConfigCheck, MemberRole, MemberStatus, NodeRole};
use kvorum_api::{ArchiveState, BackupVerdict, judge_archive};
use kvorum_core::NodeId;
use kvorum_core::command::Alarm;
use kvorum_core::metrics::resident_bytes;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;

use super::Service;
use crate::TypeConfig;
use crate::backups::revision_times::unix_ms;
use crate::members::config_check::{Report, check_reports};
use crate::members::peers::status::Statuses;
use crate::members::state::NodeState;
use crate::openraft_network::transport::Purpose;
use crate::store::apply::with_auth_hash;
use kvorum_api::{RaisedAlarm, Status};

/// The responding node's identity, as given in etcd response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id; zero while the node has no cluster.
    pub cluster_id: u64,
    /// The node id.
    pub member_id: u64,
    /// The current term.
    pub term: u64,
}

/// A hash of all changes up to a revision. It is equal on all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The hash.
    pub hash: u64,
    /// The last revision that it covers.
    pub revision: i64,
    /// The compact revision; zero if nothing has been compacted.
    pub compacted: i64,
}

/// The outcome of querying all members once.
#[derive(Clone, Default)]
pub(super) struct Round {
    pub(super) check: ConfigCheck,
    /// What the members know about the archive.
    pub(super) archive: ArchiveState,
    /// The leader, if it is confirmed and has responded.
    pub(super) leader: Option<NodeId>,
    /// The members that did not respond.
    pub(super) unreachable: BTreeSet<NodeId>,
}

impl Round {
    /// Returns the verdict on the archive, followed by the advice on the other settings that differ.
    pub(super) fn verdict(&self) -> BackupVerdict {
        let mut verdict = judge_archive(&self.archive);
        let others = self.check.mismatches.iter().filter(|mismatch| !mismatch.affects_backup());
        verdict.advice.extend(others.map(Advice::mismatch));
        verdict
    }
}

/// Converts an alarm to its API representation.
pub fn raised_alarm(Alarm { kind, member }: Alarm) -> RaisedAlarm {
    RaisedAlarm { member_id: member, alarm: kind.to_string() }
}

impl Service {
    /// Returns the ids of this node and its cluster, and the current term.
    pub fn identity(&self) -> Identity {
        Identity {
            // Zero means no cluster, both here and in clients.
            cluster_id: self.node.data.cluster_state().map_or(0, |it| it.cluster_id.0.max(1)),
            member_id: self.node.id(),
            term: self.consensus.raft_status.borrow().vote.leader_id.term,
        }
    }

    /// Returns this node's status.
    pub fn status(&self) -> Status {
        let metrics = self.node.metrics();
        let store = self.node.state_machine.mvcc();
        let (revision, hash) =
            with_auth_hash(store.state_hash(), self.node.state_machine.auth_store().hash());
        let disk = self.node.space.usage();
        let index = |log_id: Option<crate::LogId>| log_id.map(|it| it.index);
        let unready = Some(self.members.state()).filter(|state| *state != NodeState::Ready);

        Status {
            node_id: self.node.id(),
            name: self.members.changes.name_of(self.node.id()),
            cluster_name: self.node.config.cluster_name.clone(),
            cluster_id: self.node.cluster_id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: store.feature_level(),
            max_feature_level: self.node.config.feature_level,
            auto_finalize: self.node.config.auto_finalize,
            addr: self.node.addrs.advertise.clone(),
            http_addr: self.node.addrs.http.to_string(),
            grpc_addr: self.node.addrs.advertised_grpc(),
            role: self.role(&metrics),
            term: metrics.current_term,
            leader_id: self.consensus.readiness.leader(),
            leader_priority: self.node.config.raft.leader_priority,
            priority_blocker: self.members.leadership.priority_blocker(),
            ready: unready.is_none(),
            not_ready_reason: unready.map(|state| state.to_string()),
            cannot_vote: self.node.vote_blocker(),
            stalled_fsync_seconds: self.node.stalled_fsync_seconds(),
            blocked_peers: self.node.transport.peer_status().blocked(),
            lag_seconds: self.consensus.readiness.lag_seconds(),
            last_log_index: metrics.last_log_index,
            committed_index: index(metrics.local_committed),
            applied_index: index(metrics.last_applied),
            snapshot_index: index(metrics.snapshot),
            purged_index: index(metrics.purged),
            revision,
            compacted_revision: store.compacted_revision(),
            state_hash: Some(format!("{hash:016x}")),
            data_bytes: store.disk_bytes() + self.node.data.log_bytes(),
            disk_free_bytes: disk.free,
            disk_total_bytes: disk.total,
            disk_reserve_bytes: self.node.space.reserve(),
            low_disks: self.node.space.low_disks(),
            resident_bytes: resident_bytes(),
            uptime_seconds: self.stats.started.elapsed().as_secs(),
            alarms: self.node.known_alarms().into_iter().map(raised_alarm).collect(),
            peers_authenticated: self.node.config.security.authenticates_peers(),
            cert_expires_in_days: self.stats.cert_expires_in_days.get().map(|days| days()),
            corruption: self.node.divergence().or_else(|| self.maintenance.integrity.corruption()),
            log_diverged: self.node.divergence().is_some(),
            last_repair_ms: self.node.health.last_repair_ms,
            split_brain: self.node.transport.peer_status().split_brain().map(|it| it.description),
            settings: self.node.config.shared_settings(),
            archiver: self.backups.archiver_status(),
            security_warnings: self.security_warnings(),
        }
    }

    fn role(&self, metrics: &RaftMetrics<TypeConfig>) -> NodeRole {
        let is_member = metrics.membership_config.get_node(&self.node.id()).is_some();
        match metrics.state {
            ServerState::Leader => NodeRole::Leader,
            ServerState::Follower => NodeRole::Follower,
            ServerState::Candidate => NodeRole::Candidate,
            ServerState::Learner if !is_member && metrics.last_log_index.is_none() => NodeRole::Uninitialized,
            ServerState::Learner => NodeRole::Learner,
            ServerState::Shutdown => NodeRole::Stopping,
        }
    }

    /// Adds this node's status to those of its peers if it is a member, and compares their settings.
    pub(super) fn compare(&self, statuses: &mut Statuses) -> Round {
        if self.members.peers.addr_of(self.node.id()).is_some() {
            statuses.insert(self.node.id(), Ok(self.status()));
        }

        let unreachable: BTreeSet<_> =
            statuses.iter().filter(|(_, it)| it.is_err()).map(|(id, _)| *id).collect();
        let leader = self
            .consensus
            .readiness
            .leader()
            .filter(|leader| statuses.get(leader).is_some_and(Result::is_ok));

        // A node that is not a member has no cluster whose settings it could compare.
        let is_member = self.node.is_member();
        let reports = || statuses.values().flatten().filter(|_| is_member);
        let check = check_reports(reports().map(Report::from), leader);

        let archivers: Vec<_> =
            reports().filter_map(|it| Some((it.node_id, it.archiver.as_ref()?))).collect();
        // The simulation has neither an archive nor a wall clock.
        let now_ms = if archivers.is_empty() { 0 } else { unix_ms() };
        let mut archive = ArchiveState::of_cluster(&archivers, leader, &check, now_ms);
        if leader.is_none() {
            // Also on a node without `archive_url`: it cannot know how the unreachable members are configured.
            let id = self.node.id();
            let has_archive = self.node.config.archive.is_some();
            let caveat = if has_archive { "" } else { " or learn whether other nodes have archive_url" };
            archive.stopped = Some(format!(
                "only the leader archives, and node {id} cannot reach one{caveat}; see `kvorum status`"
            ));
        }
        Round { check, archive, leader, unreachable }
    }

    /// Queries every member for its status.
    pub(super) async fn cluster_status(&self) -> ClusterStatus {
        let progress = self.members.changes.known_progress().await;
        let membership = self.consensus.raft_status().membership;
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let mut statuses = self.members.peers.fetch_statuses(Purpose::Forward).await;
        let round = self.compare(&mut statuses);
        let leader_id = round.leader;

        let pending_updates = self.members.changes.pending_address_updates();
        let nodes = membership.nodes().filter_map(|(id, it)| Some((id, &it.addr, statuses.remove(id)?)));
        let members = nodes.map(|(id, addr, status)| {
            let (last_log_index, matched) = &progress;
            let mut matched_index = matched.iter().find(|(node, _)| node == id).and_then(|(_, index)| *index);
            // The leader may not have noticed yet that the member has lost entries.
            if let Ok(status) = &status {
                matched_index = matched_index.min(status.last_log_index);
            }
            let lag = last_log_index.zip(matched_index).map(|(last, matched)| last.saturating_sub(matched));
            // Operators wait for a lag of 0 before they stop the next node.
            let lag = lag.filter(|lag| *lag > 0 || !status.as_ref().is_ok_and(|it| it.cannot_vote.is_some()));

            let error = status.as_ref().err().cloned();
            let status = status.ok();
            MemberStatus {
                id: *id,
                name: self.members.changes.name_of(*id),
                addr: addr.clone(),
                client_addr: self.members.peers.http_addr(*id, addr),
                pending_addr: pending_updates.iter().find(|it| it.id == *id).map(|it| it.addr.clone()),
                role: if voters.contains(id) { MemberRole::Voter } else { MemberRole::Learner },
                leader: leader_id == Some(*id),
                leader_priority: self.members.peers.priority_of(*id),
                reachable: status.is_some(),
                matched_index,
                lag,
                status,
                error,
            }
        });
        let members: Vec<_> = members.collect();

        // A member that was added as a voter, but does not vote yet, gets advice of its own.
        let added =
            self.members.changes.known_members().into_iter().chain(self.members.changes.pending_members());
        let unpromoted = added.filter(|it| !it.is_learner && !voters.contains(&it.id));
        let mut advice = kvorum_api::advise(&members, leader_id);
        advice.extend(unpromoted.map(|it| Advice::awaiting_promotion(it.id, &it.addr)));

        // Without a leader, the advice on the quorum explains why nothing is archived.
        let verdict = round.verdict();
        advice.extend(
            verdict.advice.into_iter().filter(|it| leader_id.is_some() || it.code != "backup_stopped"),
        );
        ClusterStatus {
            advice,
            backup_health: verdict.health,
            cluster_id: self.node.cluster_id(),
            leader_id,
            members,
            config_check: round.check,
        }
    }
}
