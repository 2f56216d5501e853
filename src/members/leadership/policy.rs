//! Decides which voter may take over from this leader, and which is best. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::quorum::Voters;
use crate::raft_types::is_quorum;
use crate::{Membership, NodeId};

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

/// Returns whether a certificate with `remaining` seconds of validity is valid for `seconds`. `None` never expires.
pub(super) fn is_valid_for(remaining: Option<i64>, seconds: i64) -> bool {
    remaining.is_none_or(|remaining| remaining >= seconds)
}

impl View {
    /// Returns the best candidate that may take over for `reason`. All whose logs reach `index` count as equally up to date,
    /// because under load, thrifty replication keeps one follower behind on purpose.
    ///
    /// # Errors
    /// Why none may.
    pub(super) fn choose(&self, reason: Reason, index: Option<u64>) -> Result<NodeId, String> {
        let fit = self.peers.iter().filter(|(id, _)| self.check(**id, reason).is_ok());
        let best = fit.max_by_key(|(id, it)| {
            let matched = self.matched.get(id).copied();
            let lasts = (is_valid_for(it.cert_expires_in_seconds, 0), !it.low_on_disk);
            let is_healthy = it.log_progress.is_some() && !self.has_slower_disk(it);
            (lasts, matched.min(index), is_healthy, it.leader_priority, matched)
        });
        best.map(|(id, _)| *id).ok_or_else(|| {
            let unfit = self
                .peers
                .keys()
                .find_map(|id| Some(format!("node {id} {}", self.check(*id, reason).err()?)));
            unfit.unwrap_or_else(|| "no other voter is reachable and able to vote".to_owned())
        })
    }

    /// Checks that node `id` may take over for `reason`, and returns its handshake response.
    ///
    /// # Errors
    /// Why it may not, as a predicate whose subject is the node.
    pub(crate) fn check(&self, id: NodeId, reason: Reason) -> Result<&HandshakeResponse, String> {
        let require = |holds: bool, otherwise: &str| if holds { Ok(()) } else { Err(otherwise.to_owned()) };
        let node = self.peers.get(&id).ok_or("is unreachable, cannot vote yet, or has a stalled disk")?;
        require(!self.quarantined.contains(&id), "is quarantined")?;
        let is_optional = matches!(reason, Reason::Switchover(_) | Reason::Priority(_));
        let is_no_worse = !is_optional && !is_valid_for(self.cert_expires_in_seconds, 0);
        require(is_valid_for(node.cert_expires_in_seconds, 0) || is_no_worse, "has an expired certificate")?;
        require(node.log_progress.is_some() || reason == Reason::Resignation, "may have corrupt data")?;
        let needs_room = is_optional || reason == Reason::LowDisk;
        require(!(needs_room && node.low_on_disk), "is low on disk space, or over its quota")?;
        let connected = self.select(|peer| {
            let is_cut_off = node.unreachable.contains(&peer.node_id) || peer.unreachable.contains(&id);
            !(is_cut_off || (peer.low_on_disk && reason == Reason::LowDisk))
        });
        match reason {
            Reason::Resignation => {}
            Reason::ExpiredCertificate => {
                let is_valid = is_valid_for(node.cert_expires_in_seconds, MIN_VALIDITY_SECONDS);
                require(is_valid, "has a certificate that is about to expire")?;
            }
            Reason::BlockedPort if self.is_reachable() => return Err("is not needed".to_owned()),
            // The leader does not count, because it may be unable to vote.
            Reason::SlowDisk | Reason::LowDisk | Reason::BlockedPort => {
                require(is_quorum(&self.membership, &connected), "is not connected to a quorum")?;
            }
            Reason::Switchover(index) | Reason::Priority(index) => {
                if let Some(peer) = self.peers.keys().find(|peer| !connected.contains(peer)) {
                    return Err(format!("is not connected to node {peer} in both directions"));
                }
                let applied = node.log_progress.map_or(0, |it| it.applied);
                require(
                    applied >= index,
                    &format!("has not caught up (it has applied entry {applied} of {index})"),
                )?;
                let is_slow = reason == Reason::Priority(index) && self.has_slower_disk(node);
                require(!is_slow, &format!("has a slow disk: its last fsync took {} ms", node.fsync_ms))?;
                require(!node.unreachable.contains(&self.id), "cannot connect to the leader")?;
            }
        }
        Ok(node)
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
