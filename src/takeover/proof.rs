//! One round of a takeover: the proof that a database is complete, and the step that follows from it.
//!
//! In each round, a node collects the handshakes of **all** members, and derives its next step from them alone:
//!
//! 1. The source is the member with the most advanced database, of those that `comparison.rs` trusts. A witness is a
//!    member that has no change in its WAL beyond that database. Each acknowledged write is in the WAL of a majority, so
//!    the database has all of them if every majority contains a witness: if at least half of the members are witnesses.
//! 2. The source restarts to import its database.
//! 3. Once it has, every member locks etcd out.
//! 4. Once all have, the source sends the join grants and joins last. The others cannot campaign until they have received
//!    its state, so every leader has it.
//!
//! etcd may run and commit between any two rounds, as long as a quorum is not locked out. Every round therefore repeats the
//! proof, including that of step 4, in which no position can change any more. A grant is valid only for the incarnation
//! that reported the position. An import or a grant that a round finds stale is discarded.

use std::cmp::Reverse;
use std::sync::OnceLock;

use futures_util::future::join_all;
use kvorum_config::{EtcdPosition, InitialCluster, InitialMember};
use kvorum_core::NodeId;
use kvorum_core::error::Error;

use super::comparison::{Comparison, Replica, revisions_to_hash};
use super::key_hashes::hashes_at;
use crate::context::NodeContext;
use crate::members::Members;
use crate::members::peers::Peers;
use crate::members::peers::handshake::{HandshakeResponse, TakeoverStatus};
use crate::members::peers::takeover_status::{REMOVAL_ADVICE, RESTORE_ADVICE, empty_member_advice};
use crate::openraft_network::transport::{ANY_NODE, PeerError};
use crate::store::data_dir::ClusterId;
use crate::tasks;

/// What a node does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Import its database, which takes a restart.
    Import,
    /// Discard its stale import or join grant, which takes a restart.
    Discard,
    LockOut,
    Bootstrap,
}

/// A member that takes over the same cluster as this node.
#[derive(Debug, Clone)]
struct Participant {
    member: InitialMember,
    handshake: HandshakeResponse,
    status: TakeoverStatus,
}

impl Participant {
    fn id(&self) -> NodeId {
        self.handshake.node_id
    }

    fn has_import(&self) -> bool {
        self.status.imported_bytes.is_some()
    }

    fn has_grant(&self) -> bool {
        self.handshake.cluster_id.is_some()
    }

    /// Returns whether it holds anything from an attempt other than the current one of `source`.
    fn is_stale(&self, source: &Self) -> bool {
        let has_foreign_import = self.has_import() && self.id() != source.id();
        // A source sends grants only after its import.
        let has_foreign_grant = self.has_grant() && !source.has_import();
        has_foreign_import || has_foreign_grant
    }

    /// Returns whether its WAL has a change that the database of `source` lacks.
    fn goes_beyond(&self, source: &Self) -> bool {
        self.status.position.last_change > source.status.position.applied_index
    }

    /// Returns whether its database provably has every write that `all` members have acknowledged.
    fn is_complete(&self, all: &[Self]) -> bool {
        let witnesses = all.iter().filter(|it| !it.goes_beyond(self)).count();
        2 * witnesses >= all.len()
    }

    /// Returns whether its disk reserve stays free once it holds a state of `state_bytes`.
    fn has_space_for(&self, state_bytes: u64) -> bool {
        let needed = if self.has_import() { 0 } else { state_bytes };
        self.status.available_bytes > needed
    }
}

/// This node's part in a takeover.
pub(super) struct Takeover<'a> {
    node: &'a NodeContext,
    peers: &'a Peers,
    /// The id of the cluster that this node has started to bootstrap.
    cluster_id: OnceLock<ClusterId>,
}

impl<'a> Takeover<'a> {
    pub(super) fn new(members: &'a Members) -> Self {
        Self { node: &members.node, peers: &members.peers, cluster_id: OnceLock::new() }
    }

    /// Runs one round of the takeover of `cluster`, and returns the step that it has taken or prepared.
    ///
    /// # Errors
    /// A message that says what this node waits for, and what to do.
    pub(super) async fn advance(&self, cluster: &InitialCluster) -> Result<Step, String> {
        let mut all = self.participants(cluster).await?;
        // Hashing may take long, so the handshakes are then out of date.
        if self.update_hashes(&all).await? {
            all = self.participants(cluster).await?;
        }

        let step = next_step(self.own(&all)?, &all)?;
        let files = self.node.data.etcd_files();
        match step {
            Step::Import => files.request_import().map_err(|error| error.to_string())?,
            Step::Discard => files.abandon().map_err(|error| error.to_string())?,
            Step::LockOut => files.lock_out().map_err(|error| error.to_string())?,
            Step::Bootstrap => self.bootstrap_from_import(&all).await.map_err(|error| error.to_string())?,
        }
        if step == Step::LockOut {
            warn_of_differences(&all);
        }
        Ok(step)
    }

    fn own<'p>(&self, all: &'p [Participant]) -> Result<&'p Participant, &'static str> {
        all.iter().find(|it| it.id() == self.node.id()).ok_or("this node is not a member")
    }

    /// Makes this node report its hashes at the revisions of `all` members. Returns whether it had reported others.
    async fn update_hashes(&self, all: &[Participant]) -> Result<bool, String> {
        let revisions = revisions_to_hash(&self.own(all)?.status, &replicas(all));
        if self.peers.takeover_hashes.lock().keys().eq(&revisions) {
            return Ok(false);
        }

        let root = self.node.config.data_dir.clone();
        let hashes = tasks::spawn_blocking(move || hashes_at(&root, &revisions)).await;
        let hashes =
            hashes.map_err(|error| format!("cannot hash etcd's keys ({error}); restart this node"))?;
        *self.peers.takeover_hashes.lock() = hashes;
        Ok(true)
    }

    /// Returns all members, or what is wrong with some. No handshake is older than this node's own.
    async fn participants(&self, cluster: &InitialCluster) -> Result<Vec<Participant>, String> {
        let own = &self.peers.handshake_response(true).await.map_err(|error| error.to_string())?;
        let probes = cluster.members.iter().map(|(id, member)| async move {
            let response = if *id == own.node_id {
                Ok(own.clone())
            } else {
                self.peers.probe(ANY_NODE, &member.addr).await
            };
            let named = |blocker| format!("{} at {} {blocker}", member.name, member.addr);
            let handshake = response.map_err(|error| named(describe_failure(&error)))?;
            let status = check_peer(own, *id, &handshake).map_err(named)?;
            Ok(Participant { member: member.clone(), handshake, status })
        });
        let results: Vec<Result<_, String>> = join_all(probes).await;
        let blockers: Vec<_> = results.iter().filter_map(|result| result.as_ref().err().cloned()).collect();
        if blockers.is_empty() { results.into_iter().collect() } else { Err(blockers.join(". ")) }
    }

    async fn bootstrap_from_import(&self, all: &[Participant]) -> Result<(), Error> {
        // An interrupted attempt may have sent some of the grants.
        let granted = all.iter().find_map(|it| it.handshake.cluster_id.as_ref()?.parse().ok());
        let cluster_id =
            granted.map_or_else(ClusterId::random, Ok).map_err(|error| self.node.internal(error))?;
        let cluster_id = *self.cluster_id.get_or_init(|| cluster_id);
        for peer in all.iter().filter(|it| it.id() != self.node.id()) {
            self.peers.grant_join(&peer.handshake, &peer.member.addr, cluster_id, None).await?;
        }
        self.node.data.bootstrap(cluster_id).map_err(|error| self.node.internal(error))?;
        self.node.vote_guard.update_campaigning();
        tracing::info!(%cluster_id, "initialized a new cluster");
        // No other member can campaign, so the election timeout would only prolong the outage.
        self.node.raft.trigger().elect(false).await.map_err(|fatal| self.node.internal(fatal))
    }
}

/// Returns whether node `id`, whose data is at `position`, is the source if the takeover of `cluster` succeeds at all. It can
/// then import without asking the others.
pub(super) fn is_known_source(cluster: &InitialCluster, id: NodeId, position: EtcdPosition) -> bool {
    let all_tie = cluster.members.len() == 1 || position.restored_digest.is_some();
    all_tie && cluster.members.keys().next() == Some(&id) && position.last_change <= position.applied_index
}

fn describe_failure(error: &PeerError) -> String {
    match error {
        PeerError::Rejected { status, code: None, .. } if status.as_u16() == 404 => {
            "still runs etcd; the takeover begins once all members run Kvorum".to_owned()
        }
        PeerError::Rejected { .. }
        | PeerError::Unreachable { .. }
        | PeerError::Broken { .. }
        | PeerError::Timeout { .. } => format!(
            "is unreachable ({}), as it is while it imports; otherwise start Kvorum on it. If it is lost, {REMOVAL_ADVICE}",
            error.reason()
        ),
    }
}

/// Returns the status of `peer`, which should be node `id`, if it takes part in the same takeover as this node.
fn check_peer(
    own: &HandshakeResponse,
    id: NodeId,
    peer: &HandshakeResponse,
) -> Result<TakeoverStatus, String> {
    let own_restore = own.takeover.as_ref().and_then(describe_restore);
    let Some(status) = &peer.takeover else {
        return Err(describe_outsider(own, peer, own_restore.is_some()));
    };

    // A member that has run etcd may have writes that no snapshot has, so no advice discards its data by default.
    let is_same_cluster = peer.initial_cluster_key == own.initial_cluster_key;
    let mixed_advice = format!(
        "for each restored member, {REMOVAL_ADVICE}. Only if you mean to discard the data of all members that have run etcd, restore those too"
    );
    match (describe_restore(status), own_restore) {
        (Some(theirs), None) => return Err(format!("{theirs}, but this node has run etcd; {mixed_advice}")),
        (None, Some(ours)) => return Err(format!("has run etcd, but this node {ours}; {mixed_advice}")),
        (Some(theirs), Some(ours)) if theirs != ours => {
            return Err(format!("{theirs}, but this node {ours}; on both, {RESTORE_ADVICE}"));
        }
        (Some(_), Some(_)) if !is_same_cluster => {
            return Err(format!(
                "was restored for another cluster, or lists other members; on both, {RESTORE_ADVICE}"
            ));
        }
        (None, None) if !is_same_cluster => {
            return Err(format!(
                "has the data of another etcd cluster, or lists other members; check the --data-dir of both, and run etcd on all members until they have caught up. If one does not, {REMOVAL_ADVICE}"
            ));
        }
        (Some(_), Some(_)) | (None, None) => {}
    }

    if peer.node_id != id {
        return Err(
            "has the data directory of another member; check its address and its --data-dir".to_owned()
        );
    }
    Ok(status.clone())
}

/// Describes the snapshot that a member was restored from, unless etcd has run on its data.
fn describe_restore(status: &TakeoverStatus) -> Option<String> {
    let EtcdPosition { revision, restored_digest, .. } = status.position;
    Some(format!("was restored to revision {revision} with digest {:016x}", restored_digest?))
}

/// Describes a `peer` that is not taking over any data, and what to do.
fn describe_outsider(own: &HandshakeResponse, peer: &HandshakeResponse, is_restored: bool) -> String {
    let Some(cluster) = &peer.cluster_id else {
        return format!("has no data of etcd; check its --data-dir. {}", empty_member_advice(is_restored));
    };
    if peer.cluster_id == own.cluster_id {
        return "has completed the takeover, and this node waits for the state".to_owned();
    }

    // That cluster has this node's data only if it came from this takeover. It may as well be a member that started alone.
    let join = "move this node's data directory aside and set --initial-cluster-state=existing";
    let lists_this_node = peer.membership.as_ref().is_some_and(|it| it.addrs.contains_key(&own.node_id));
    let advice = if lists_this_node {
        format!("to join it, {join}")
    } else {
        format!(
            "if `etcdctl member list` there shows this node, {join}. Otherwise it may lack etcd's data, so {REMOVAL_ADVICE}"
        )
    };

    let blocker = format!("belongs to cluster {cluster}, which this node will not join; {advice}");
    if is_restored {
        return format!(
            "{blocker}. Only if you mean to discard that cluster's data, on each of its members {RESTORE_ADVICE}"
        );
    }
    blocker
}

/// Returns the names of the members that satisfy `condition`, if there are any.
fn names(all: &[Participant], condition: impl Fn(&Participant) -> bool) -> Option<String> {
    let names: Vec<_> = all.iter().filter(|it| condition(it)).map(|it| it.member.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn replicas(all: &[Participant]) -> Vec<Replica<'_>> {
    all.iter().map(|it| Replica { id: it.id(), name: &it.member.name, status: &it.status }).collect()
}

/// Logs the copies that the takeover passes over, because their disks may be faulty.
fn warn_of_differences(all: &[Participant]) {
    let detail = Comparison::of(&replicas(all)).map_or_default(|comparison| comparison.describe());
    if !detail.is_empty() {
        tracing::warn!(code = "takeover_mismatch", detail, "etcd's members have different data");
    }
}

/// Returns a trusted member whose database has every acknowledged write, or why that cannot be proved of any.
fn prove(all: &[Participant]) -> Result<&Participant, String> {
    let rank =
        |it: &&Participant| (it.status.position.applied_index, it.status.position.revision, Reverse(it.id()));
    let most_advanced = all.iter().max_by_key(rank).ok_or("the cluster has no members")?;
    if !most_advanced.is_complete(all) {
        return Err(format!(
            "acknowledged writes may be only in the WAL of {}, because no database goes beyond entry {}; start etcd on all members, stop its clients, write one key, and stop it with SIGTERM",
            names(all, |it| it.goes_beyond(most_advanced)).unwrap_or_default(),
            most_advanced.status.position.applied_index
        ));
    }

    // A copy that differs matters only if no other is complete.
    let comparison = Comparison::of(&replicas(all))?;
    let best_trusted = all.iter().filter(|it| comparison.trusts(it.id())).max_by_key(rank);
    let Some(source) = best_trusted.filter(|it| it.is_complete(all)) else {
        return Err(comparison.blocker());
    };

    let is_ahead = |it: &Participant| it.status.position.revision > source.status.position.revision;
    if let Some(ahead) = names(all, |it| is_ahead(it) && comparison.trusts(it.id())) {
        return Err(format!(
            "etcd's members have diverged: {} has applied more entries than {ahead}, but has a lower revision; start etcd, and replace the member whose data is wrong",
            source.member.name
        ));
    }

    // 0.1.0 trusts every copy. If that leads it to another result, it would not follow the others' lock-out.
    let depends_on_hashes = source.id() != most_advanced.id() || all.iter().any(is_ahead);
    if depends_on_hashes && let Some(outdated) = names(all, |it| it.status.hashes.is_none()) {
        return Err(format!(
            "{}, and Kvorum 0.1.0 cannot pass over a member's data; upgrade Kvorum on {outdated}",
            comparison.describe()
        ));
    }
    Ok(source)
}

/// Returns the next step of the member `own`, or what it waits for.
fn next_step(own: &Participant, all: &[Participant]) -> Result<Step, String> {
    // All had a grant before Raft started, so those without one were returned to etcd. While a quorum has its grant, the
    // cluster may begin to serve at any moment, and etcd cannot have committed.
    let granted = all.iter().filter(|it| it.has_grant()).count();
    let quorum_has_grant = 2 * granted > all.len();
    if own.handshake.initialized && !quorum_has_grant {
        return Ok(Step::Discard);
    }
    if all.iter().any(|it| it.handshake.initialized) {
        return Err("waiting for the imported state to reach the members".to_owned());
    }

    // Step 1. etcd may have run since an earlier round, whose source may then have been another member.
    let source = prove(all)?;
    let is_source = own.id() == source.id();
    if own.is_stale(source) {
        return Ok(Step::Discard);
    }
    if let Some(stale) = names(all, |it| it.is_stale(source)) {
        return Err(format!("waiting for {stale} to discard an earlier attempt"));
    }

    // Step 2.
    let Some(state_bytes) = source.status.imported_bytes else {
        if is_source {
            return Ok(Step::Import);
        }
        return Err(format!("waiting for {} to import its database", source.member.name));
    };

    // Step 3. A full disk is found before it, while etcd can still start without an operator's undo.
    if let Some(full) = names(all, |it| !it.has_space_for(state_bytes)) {
        return Err(format!(
            "the disk of {full} cannot hold the state of {state_bytes} bytes and the disk reserve; free some space"
        ));
    }
    if !own.status.is_locked_out {
        return Ok(Step::LockOut);
    }
    if let Some(unlocked) = names(all, |it| !it.status.is_locked_out) {
        return Err(format!("waiting for {unlocked} to lock etcd out; see the log there"));
    }

    // Step 4. No member can run etcd any more, so this round's proof stays true.
    if is_source {
        return Ok(Step::Bootstrap);
    }
    Err(format!("waiting for {} to bootstrap the cluster", source.member.name))
}

#[cfg(test)]
mod tests;
