//! Decides which voter may take over from this leader, and which is best. It performs no I/O.
//!
//! A successor must respond, be allowed to vote, and not be quarantined. A valid certificate is never exchanged for an
//! expired one. Depending on the reason, it must also:
//!
//! - For an expired certificate: have intact data, and a certificate that is valid for a minute.
//! - For a slow disk or a blocked port: have intact data, and be connected to a quorum without the leader.
//! - For a nearly full disk: the same, counting only the voters that have disk space.
//! - For a switchover: have intact data and disk space, have caught up, and be connected to all.
//! - For a higher priority: the same, and have no slow disk, for ten seconds.
//!
//! `Rank` orders those that qualify.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::NodeId;

use crate::Membership;
use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::quorum::Voters;
use crate::raft_types::is_quorum;

/// A leader with faster fsyncs than this never gives way for its disk (`slow_disk.rs`).
const SLOW_FSYNC_MS: u64 = 50;
/// Minimum remaining validity of a certificate that replaces an expired one, in seconds. Certificates issued together
/// expire together.
pub(super) const MIN_VALIDITY_SECONDS: i64 = 60;

/// Why a leader looks for a successor. The less urgent the reason, the more it requires of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// It is stopping, quarantined, being removed or demoted, or an operator has asked for it.
    Resignation,
    /// Its certificate has expired.
    ExpiredCertificate,
    /// Its disk is much slower than those of the candidates.
    SlowDisk,
    /// Another program has nearly filled its disk.
    LowDisk,
    /// It suspects that no quorum can connect to it.
    BlockedPort,
    /// The candidates are to become the voters, and must have applied the log up to this index.
    Switchover(u64),
    /// A candidate has a higher priority, and must have applied the log up to this index.
    Priority(u64),
}

/// What a leader knows about itself and the candidates for its succession.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    pub(super) id: NodeId,
    pub(super) membership: Membership,
    /// The latency of its latest log fsync.
    pub(super) fsync_ms: u64,
    pub(super) cert_expires_in_seconds: Option<i64>,
    /// The candidates that respond and may vote.
    pub(super) peers: Voters,
    /// Those of them that would refuse to lead, because their data is corrupt.
    pub(super) quarantined: BTreeSet<NodeId>,
    /// The match index of each follower.
    pub(super) matched: BTreeMap<NodeId, u64>,
}

/// How good a successor is. Earlier fields outrank later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Without this or the next, a successor would soon have to give way in turn.
    has_valid_certificate: bool,
    has_disk_space: bool,
    /// The match index, capped so that all that have caught up tie.
    progress: Option<u64>,
    /// Whether its data is intact, and its disk is not slow.
    is_healthy: bool,
    priority: u8,
    /// Breaks the remaining ties.
    match_index: Option<u64>,
}

/// Returns whether a certificate with `remaining` seconds of validity is valid for `seconds`. `None` never expires.
pub(super) fn is_valid_for(remaining: Option<i64>, seconds: i64) -> bool {
    remaining.is_none_or(|remaining| remaining >= seconds)
}

fn require(condition: bool, otherwise: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(otherwise.to_owned()) }
}

impl View {
    /// Returns the best candidate that may take over for `reason`. All whose logs reach `index` count as equally up to date,
    /// because under load, thrifty replication keeps one follower behind on purpose.
    ///
    /// # Errors
    /// Why none may.
    pub(super) fn choose(&self, reason: Reason, index: Option<u64>) -> Result<NodeId, String> {
        let eligible = self.peers.iter().filter(|(id, _)| self.check(**id, reason).is_ok());
        if let Some((best, _)) = eligible.max_by_key(|(id, node)| self.rank(**id, node, index)) {
            return Ok(*best);
        }
        for &id in self.peers.keys() {
            self.check(id, reason).map_err(|blocker| format!("node {id} {blocker}"))?;
        }
        Err("no other voter is reachable and able to vote".to_owned())
    }

    fn rank(&self, id: NodeId, node: &HandshakeResponse, caught_up_index: Option<u64>) -> Rank {
        let match_index = self.matched.get(&id).copied();
        Rank {
            has_valid_certificate: is_valid_for(node.cert_expires_in_seconds, 0),
            has_disk_space: !node.low_on_disk,
            progress: match_index.min(caught_up_index),
            is_healthy: node.log_progress.is_some() && !self.has_slower_disk(node),
            priority: node.leader_priority,
            match_index,
        }
    }

    /// Checks that node `id` may take over for `reason`, and returns its handshake response.
    ///
    /// # Errors
    /// Why it may not, as a predicate whose subject is the node.
    pub(crate) fn check(&self, id: NodeId, reason: Reason) -> Result<&HandshakeResponse, String> {
        let node = self.peers.get(&id).ok_or("is unreachable, cannot vote yet, or has a stalled disk")?;
        require(!self.quarantined.contains(&id), "is quarantined")?;
        self.check_health(node, reason)?;

        match reason {
            Reason::Resignation => {}
            Reason::ExpiredCertificate => {
                let is_valid = is_valid_for(node.cert_expires_in_seconds, MIN_VALIDITY_SECONDS);
                require(is_valid, "has a certificate that is about to expire")?;
            }
            Reason::BlockedPort if self.is_reachable() => return Err("is not needed".to_owned()),
            Reason::SlowDisk | Reason::LowDisk | Reason::BlockedPort => {
                // The leader does not count, because it may be unable to vote.
                let supporters = self.supporters(id, node, reason);
                require(is_quorum(&self.membership, &supporters), "is not connected to a quorum")?;
            }
            Reason::Switchover(index) | Reason::Priority(index) => {
                self.check_planned_transfer(id, node, reason, index)?;
            }
        }
        Ok(node)
    }

    /// Checks the certificate, the data and the disk space of `node`.
    fn check_health(&self, node: &HandshakeResponse, reason: Reason) -> Result<(), String> {
        let is_planned = matches!(reason, Reason::Switchover(_) | Reason::Priority(_));

        // A leader that must go may exchange an expired certificate for another, but never a valid one.
        let has_valid_certificate = is_valid_for(node.cert_expires_in_seconds, 0);
        let is_own_expired = !is_valid_for(self.cert_expires_in_seconds, 0);
        require(has_valid_certificate || (is_own_expired && !is_planned), "has an expired certificate")?;

        // For a stop or an operator's request, a doubtful successor is better than none.
        let is_intact = node.log_progress.is_some();
        require(is_intact || reason == Reason::Resignation, "may have corrupt data")?;

        let needs_disk_space = is_planned || reason == Reason::LowDisk;
        require(!(needs_disk_space && node.low_on_disk), "is low on disk space, or over its quota")
    }

    /// Checks the conditions of a transfer that can wait, and therefore must not make anything worse.
    fn check_planned_transfer(
        &self,
        id: NodeId,
        node: &HandshakeResponse,
        reason: Reason,
        index: u64,
    ) -> Result<(), String> {
        let supporters = self.supporters(id, node, reason);
        if let Some(peer) = self.peers.keys().find(|peer| !supporters.contains(peer)) {
            return Err(format!("is not connected to node {peer} in both directions"));
        }
        let applied = node.log_progress.map_or(0, |progress| progress.applied);
        if applied < index {
            return Err(format!("has not caught up (it has applied entry {applied} of {index})"));
        }
        // Its slow disk would make it give way again. A switchover names its voters, whatever their disks.
        if matches!(reason, Reason::Priority(_)) && self.has_slower_disk(node) {
            return Err(format!("has a slow disk: its last fsync took {} ms", node.fsync_ms));
        }
        require(!node.unreachable.contains(&self.id), "cannot connect to the leader")
    }

    /// Returns the candidates on which node `id` could count as a leader.
    fn supporters(&self, id: NodeId, node: &HandshakeResponse, reason: Reason) -> BTreeSet<NodeId> {
        self.select(|peer| {
            let is_cut_off = node.unreachable.contains(&peer.node_id) || peer.unreachable.contains(&id);
            let shares_fault = reason == Reason::LowDisk && peer.low_on_disk;
            !is_cut_off && !shares_fault
        })
    }

    /// Returns whether the last fsync of `node` was slow, also compared with the leader's.
    pub(super) fn has_slower_disk(&self, node: &HandshakeResponse) -> bool {
        node.fsync_ms > SLOW_FSYNC_MS.max(self.fsync_ms * 3 / 2)
    }

    /// Returns whether a quorum can connect to the leader.
    fn is_reachable(&self) -> bool {
        let others = self.select(|peer| !peer.unreachable.contains(&self.id));
        is_quorum(&self.membership, &others.into_iter().chain([self.id]).collect())
    }

    fn select(&self, filter: impl Fn(&HandshakeResponse) -> bool) -> BTreeSet<NodeId> {
        self.peers.values().filter(|peer| filter(peer)).map(|peer| peer.node_id).collect()
    }
}

#[cfg(test)]
mod tests;
