//! Vote guard: decides whether this node may vote, campaign, and follow a leader.
//!
//! A voter that has lost its data directory has lost its votes and the entries it acknowledged, so its vote
//! could elect a leader that lacks acknowledged writes. A node with an empty directory therefore ignores all
//! Raft messages until it is admitted: either at cluster bootstrap, or by a leader whose leadership a quorum
//! has just confirmed without it (`members/changes/rejoin.rs`). That leader sends the end of its log.
//! Everything ever committed with this node's help precedes that position, and the node neither votes nor
//! campaigns until its own durable log has reached it. Nor does it follow leaders of earlier terms, which it
//! may have helped to depose.
//!
//! The directory may be lost again at any time, along with everything acknowledged since. A join grant is
//! therefore valid for only one incarnation of the node, which the leader fetches before it confirms its
//! leadership. A grant for an earlier incarnation could name too low a position.
//!
//! The position is stored in `IDENTITY`, so it survives restarts. A directory that contains only `IDENTITY`
//! has lost its log too, and the node leaves its cluster before it creates a new log. If state or snapshots
//! remain, the node does not start, because the log may be on a disk that is not mounted.
//!
//! A node that was rolled back to an older copy of its directory enters the same state as soon as the leader
//! notices (`log_loss_detector.rs`) and sends a position. Until a leader calls, it prefers a voter that is ahead
//! (`vote_hold.rs`).
//!
//! If the rollback goes unnoticed, such nodes can elect a leader whose log contradicts entries that this node
//! has committed. This node may then hold the only copy of acknowledged writes, so it changes nothing: it
//! neither follows nor votes until it stops. After a restart it detects the contradiction again.
//!
//! One gap remains: a candidate that received this node's vote before the loss, was paused until the node had
//! caught up, and only then wins the other votes. That requires a process pause that outlasts the whole
//! recovery.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::inbound::PeerRejection;
use crate::store::data_dir::{ClusterId, DataDir, DataDirError, LogPosition};
use crate::tasks::Handle;
use crate::{LogId, Vote};

/// How long a message from a cluster counts as evidence that this node belongs to it. Members without a
/// leader send messages several times a second.
const CLAIM_TTL: Duration = Duration::from_secs(30);

/// Why the node cannot join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The join grant is for an earlier incarnation of the node.
    #[error("this node has restarted since the handshake; retry")]
    Restarted,
    /// Joining would discard the data that the node was restored with, or takes over from etcd.
    #[error(
        "this node has restored data or that of etcd, and cannot join a running cluster; restore all members from one snapshot, or start this one with an empty data directory"
    )]
    Restored,
    /// The node belongs to another cluster, or the data directory cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Tracks whether the node may vote, campaign and follow. Clones share its state.
#[derive(Clone)]
pub struct VoteGuard {
    inner: Arc<Inner>,
}

struct Inner {
    data: Arc<DataDir>,
    /// Random ID of this incarnation of the node.
    incarnation: String,
    /// The last log id that this node has on disk.
    durable_log: watch::Receiver<Option<LogId>>,
    runtime: Handle,
    /// Enables or disables campaigning in Raft.
    set_campaigning: Box<dyn Fn(bool) + Send + Sync>,
    /// Set while the node must not become leader.
    leadership_forbidden: AtomicBool,
    /// Number of [`CampaignPause`] guards.
    campaign_pauses: AtomicUsize,
    /// Set while the node leaves elections to others. Held while `set_campaigning` is called, so that the
    /// latest decision wins.
    campaign_deferred: Mutex<bool>,
    /// The cluster that lists this node as a member although the node has no cluster, and when that cluster
    /// was last heard from.
    claimed: Mutex<Option<(ClusterId, Instant)>>,
    /// An entry that this node has committed, and an entry of a leader that contradicts it.
    divergence: OnceLock<(LogPosition, LogPosition)>,
}

/// Keeps the node from campaigning for as long as it exists.
#[must_use]
pub struct CampaignPause<'a>(&'a VoteGuard);

impl Drop for CampaignPause<'_> {
    fn drop(&mut self) {
        self.0.inner.campaign_pauses.fetch_sub(1, Ordering::SeqCst);
        self.0.update_campaigning();
    }
}

impl VoteGuard {
    /// Creates the guard for the node that owns `data`. `durable_log` tracks the last log id on disk, and
    /// `set_campaigning` is called with whether the node may campaign.
    ///
    /// # Errors
    /// An [`io::Error`] if the OS provides no randomness for the incarnation ID.
    pub fn new(
        data: Arc<DataDir>,
        durable_log: watch::Receiver<Option<LogId>>,
        runtime: Handle,
        set_campaigning: impl Fn(bool) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let incarnation = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let inner = Inner {
            data,
            incarnation: format!("{incarnation:016x}"),
            durable_log,
            runtime,
            set_campaigning: Box::new(set_campaigning),
            leadership_forbidden: AtomicBool::new(false),
            campaign_pauses: AtomicUsize::new(0),
            campaign_deferred: Mutex::new(false),
            claimed: Mutex::new(None),
            divergence: OnceLock::new(),
        };
        let this = Self { inner: Arc::new(inner) };
        this.catch_up();
        Ok(this)
    }

    /// Returns the node's incarnation ID, which changes with every start.
    pub fn incarnation(&self) -> &str {
        &self.inner.incarnation
    }

    /// Records that a member of `cluster` has addressed this node as a fellow member.
    pub(super) fn record_claim(&self, cluster: ClusterId) {
        *self.inner.claimed.lock() = Some((cluster, Instant::now()));
    }

    /// Returns the cluster that recently addressed this node as a member, if the node itself has no record of
    /// belonging to one.
    pub fn claimed_by(&self) -> Option<ClusterId> {
        let (cluster, heard_at) = (*self.inner.claimed.lock())?;
        let is_current = self.inner.data.cluster_state().is_none() && heard_at.elapsed() < CLAIM_TTL;
        // By restoring a member, the operator has abandoned its former cluster.
        (is_current && !self.inner.data.etcd_files().is_taking_over()).then_some(cluster)
    }

    /// Joins `cluster`. The node votes once its log has reached `end`, or immediately if `end` is `None`. The
    /// grant must be for the current `incarnation`.
    ///
    /// # Errors
    /// [`JoinError::Restarted`] for another incarnation, [`JoinError::Restored`] if the node was restored for
    /// a new cluster, and [`JoinError::DataDir`] if it belongs to another cluster or the data directory cannot
    /// be written.
    pub fn join(
        &self,
        cluster: ClusterId,
        end: Option<LogPosition>,
        incarnation: &str,
    ) -> Result<(), JoinError> {
        if self.inner.data.cluster_state().is_none() {
            if incarnation != self.inner.incarnation {
                return Err(JoinError::Restarted);
            }
            let etcd_files = self.inner.data.etcd_files();
            let completes_takeover = || end.is_none() && etcd_files.is_locked_out();
            if self.inner.data.needs_force_new_cluster()
                || (etcd_files.is_taking_over() && !completes_takeover())
            {
                return Err(JoinError::Restored);
            }
            self.inner.data.join(cluster, end)?;
            self.catch_up();
        }
        // Fails if the node already belongs to a different cluster.
        Ok(self.inner.data.join(cluster, end)?)
    }

    /// Stops voting until the log has reached `end`, which the leader sends to a follower that has lost
    /// acknowledged entries. Does nothing if the log has reached it, or the node is already waiting for it.
    pub(super) fn abstain_until(&self, end: LogPosition) {
        if reaches(self.inner.durable_log.borrow().as_ref(), end) || self.catch_up_target() >= Some(end) {
            return;
        }
        if let Err(error) = self.inner.data.require_catch_up(end) {
            tracing::warn!(
                code = "vote_restriction_not_saved",
                %error,
                "failed to persist that this node must not vote; a restart would lift the restriction"
            );
        }
        tracing::error!(
            code = "log_entries_lost",
            %end,
            "this node has lost log entries that it had acknowledged; check whether it was rolled back, or its disk ignores fsync"
        );
        self.catch_up();
    }

    /// Disables campaigning until the log has reached the required position.
    fn catch_up(&self) {
        let Some(end) = self.catch_up_target() else { return };
        self.update_campaigning();
        tracing::warn!(
            code = "may_not_vote",
            %end,
            "this node does not vote until its log has caught up with the leader's"
        );

        let this = self.clone();
        self.inner.runtime.spawn(async move {
            let mut durable_log = this.inner.durable_log.clone();
            // Fails only when the log is closed.
            if durable_log.wait_for(|last| reaches(last.as_ref(), end)).await.is_err() {
                return;
            }

            // Do this even if persisting fails below: the log itself proves that the node has caught up.
            this.update_campaigning();
            if this.may_vote().is_ok() {
                tracing::info!("this node has caught up and may vote again");
            }
            if let Err(error) = this.inner.data.mark_caught_up(end) {
                tracing::warn!(
                    code = "metadata_write_failed",
                    %error,
                    "failed to persist that this node has caught up; checking again at the next start"
                );
            }
        });
    }

    /// Takes the node out of the cluster, because the leader's entry `theirs` contradicts the `committed` one.
    pub(super) fn record_divergence(&self, committed: LogId, theirs: LogId) {
        if self.inner.divergence.set((committed.into(), theirs.into())).is_ok() {
            tracing::error!(
                code = "log_diverged",
                %committed,
                leader_entry = %theirs,
                "the leader's log contradicts entries that this node has committed; it serves no clients, and its data directory may hold the only copy of acknowledged writes"
            );
            self.update_campaigning();
        }
    }

    /// Checks that no leader's log has contradicted what this node has committed.
    ///
    /// # Errors
    /// [`PeerRejection::Diverged`] if one has.
    pub fn ensure_not_diverged(&self) -> Result<(), PeerRejection> {
        match self.inner.divergence.get() {
            Some(&(committed, theirs)) => Err(PeerRejection::Diverged { committed, theirs }),
            None => Ok(()),
        }
    }

    /// Prevents the node from becoming leader while `forbidden` is set, because its data is corrupt. It still
    /// votes for others, since that depends only on its log.
    pub fn forbid_leadership(&self, forbidden: bool) {
        self.inner.leadership_forbidden.store(forbidden, Ordering::SeqCst);
        self.update_campaigning();
    }

    /// Prevents the node from campaigning while `deferred` is set, because other nodes are better suited to
    /// lead.
    pub fn defer_campaign(&self, deferred: bool) {
        let before = std::mem::replace(&mut *self.inner.campaign_deferred.lock(), deferred);
        if before != deferred {
            self.update_campaigning();
        }
    }

    /// Prevents the node from campaigning until the returned guard is dropped.
    pub fn pause_campaigning(&self) -> CampaignPause<'_> {
        self.inner.campaign_pauses.fetch_add(1, Ordering::SeqCst);
        self.update_campaigning();
        CampaignPause(self)
    }

    fn is_eligible(&self) -> bool {
        self.inner.campaign_pauses.load(Ordering::SeqCst) == 0 && self.may_lead().is_ok()
    }

    /// Returns whether the node may campaign.
    pub fn may_campaign(&self) -> bool {
        !*self.inner.campaign_deferred.lock() && self.is_eligible()
    }

    /// Enables or disables campaigning in Raft according to the current state.
    pub(crate) fn update_campaigning(&self) {
        let campaign_deferred = self.inner.campaign_deferred.lock();
        (self.inner.set_campaigning)(!*campaign_deferred && self.is_eligible());
    }

    fn leadership_forbidden(&self) -> bool {
        self.inner.leadership_forbidden.load(Ordering::SeqCst)
    }

    /// Returns the position that the log must reach before the node votes, if any.
    fn catch_up_target(&self) -> Option<LogPosition> {
        self.inner.data.cluster_state()?.vote_after
    }

    /// Checks that the node may follow the leader of `vote`.
    ///
    /// # Errors
    /// [`PeerRejection::OutdatedLeader`] if it may have helped to elect a newer leader, or an error from
    /// [`Self::ensure_not_diverged`].
    pub(super) fn may_follow(&self, vote: &Vote) -> Result<(), PeerRejection> {
        self.ensure_not_diverged()?;
        match self.catch_up_target() {
            Some(end) if vote.leader_id().term < end.term => {
                Err(PeerRejection::OutdatedLeader { term: end.term })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the node may take over leadership.
    ///
    /// # Errors
    /// [`PeerRejection::Corrupt`] while leadership is forbidden, or an error from [`Self::may_vote`].
    pub(super) fn may_lead(&self) -> Result<(), PeerRejection> {
        if self.leadership_forbidden() { Err(PeerRejection::Corrupt) } else { self.may_vote() }
    }

    /// Checks that the node may vote.
    ///
    /// # Errors
    /// [`PeerRejection::CatchingUp`] while it may lack entries that it acknowledged, [`PeerRejection::NoCluster`] while
    /// its restored state awaits a new cluster, or an error from [`Self::ensure_not_diverged`].
    pub fn may_vote(&self) -> Result<(), PeerRejection> {
        self.ensure_not_diverged()?;
        if self.inner.data.needs_force_new_cluster() {
            return Err(PeerRejection::NoCluster);
        }
        match self.catch_up_target() {
            Some(end) if !reaches(self.inner.durable_log.borrow().as_ref(), end) => {
                Err(PeerRejection::CatchingUp { end })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns whether a log ending at `last` holds everything committed in a leader's log up to `end`. This is
/// Raft's own log comparison: the leader of a later term has all committed entries.
fn reaches(last: Option<&LogId>, end: LogPosition) -> bool {
    last.is_some_and(|last| LogPosition::from(*last) >= end)
}

#[cfg(test)]
mod tests {
    use openraft::impls::leader_id_adv::LeaderId;

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn last(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    /// One incarnation of node 3, and whether Raft may campaign.
    struct Incarnation {
        vote_guard: VoteGuard,
        log: watch::Sender<Option<LogId>>,
        may_campaign: Arc<AtomicBool>,
    }

    impl Incarnation {
        fn start(dir: &std::path::Path, log: Option<LogId>) -> Self {
            let data = Arc::new(DataDir::open(dir, 3).unwrap());
            let (log, durable) = watch::channel(log);
            let may_campaign = Arc::new(AtomicBool::new(true));
            let flag = Arc::clone(&may_campaign);
            let vote_guard = VoteGuard::new(data, durable, Handle::current(), move |may| {
                flag.store(may, Ordering::SeqCst);
            });
            Self { vote_guard: vote_guard.unwrap(), log, may_campaign }
        }

        /// Admits the node to the cluster of a leader whose log ends at `end`.
        fn join(&self, end: Option<LogPosition>) {
            self.vote_guard.join(CLUSTER, end, self.vote_guard.incarnation()).unwrap();
        }

        fn votes(&self) -> bool {
            let votes = self.vote_guard.may_vote().is_ok();
            assert!(
                votes || !self.may_campaign.load(Ordering::SeqCst),
                "a node that may not vote must not campaign"
            );
            votes
        }

        /// Simulates a crash. Tasks normally end with their runtime; here they end with the log.
        async fn crash(self) {
            let Self { vote_guard, log, .. } = self;
            let data = Arc::downgrade(&vote_guard.inner.data);
            drop((vote_guard, log));
            while data.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Of three voters, node 2 lacks the entries that nodes 1 and 3 committed in term 5 up to index 2,000,
    /// and node 3 loses its data directory.
    #[tokio::test]
    async fn wiped_voter_votes_only_after_catching_up() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        // Leader 1 of term 5 readmits it, and it receives part of the log before it restarts.
        node.join(Some(LogPosition { term: 5, index: 2_000 }));
        assert!(!node.votes());
        node.log.send_replace(Some(last(5, 900)));
        assert!(!node.votes(), "one entry of that term is not enough");
        node.crash().await;

        // Meanwhile node 2 has helped to elect node 1 in term 6, which keeps replicating.
        let node = Incarnation::start(dir.path(), Some(last(5, 900)));
        assert!(!node.votes(), "the restriction must survive a restart");
        node.log.send_replace(Some(last(5, 1_500)));
        assert!(!node.votes(), "with node 2 it would elect a leader that lacks 500 entries");
        let deposed = Vote::new_committed(4, 2);
        assert!(matches!(
            node.vote_guard.may_follow(&deposed),
            Err(PeerRejection::OutdatedLeader { term: 5 })
        ));
        assert!(node.vote_guard.may_follow(&Vote::new_committed(6, 1)).is_ok());

        node.log.send_replace(Some(last(5, 2_000)));
        while !node.may_campaign.load(Ordering::SeqCst) {
            tokio::task::yield_now().await;
        }
        assert!(node.votes());
        node.crash().await;
        // The restriction is lifted permanently, even if a crash loses an unacknowledged log tail.
        assert!(Incarnation::start(dir.path(), Some(last(5, 1_999))).votes());
    }

    #[tokio::test]
    async fn rolled_back_voter_abstains_across_restart_until_refilled() {
        let dir = tempfile::tempdir().unwrap();
        let position = |index| LogPosition { term: 5, index };
        let node = Incarnation::start(dir.path(), Some(last(5, 900)));
        node.join(None);
        node.vote_guard.abstain_until(position(900));
        assert!(node.votes(), "its log has that entry");
        node.vote_guard.abstain_until(position(2_000));
        assert!(!node.votes());
        // A second loss moves the position, and reaching the first one must not clear it.
        node.vote_guard.abstain_until(position(3_000));
        node.log.send_replace(Some(last(5, 2_000)));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!node.votes());
        node.crash().await;

        let node = Incarnation::start(dir.path(), Some(last(5, 2_000)));
        assert!(!node.votes());
        node.log.send_replace(Some(last(5, 3_000)));
        assert!(node.votes());
    }

    #[tokio::test]
    async fn entry_of_later_term_counts_as_caught_up() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        node.join(Some(LogPosition { term: 5, index: 2_000 }));
        // The last entries of term 5 were never committed, and the next leader lacks them.
        node.log.send_replace(Some(last(6, 1_990)));
        assert!(node.votes());
    }

    #[tokio::test]
    async fn initial_member_votes_immediately_and_rejects_other_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        node.join(None);
        assert!(node.votes());
        node.join(Some(LogPosition { term: 1, index: 1 }));
        assert!(node.votes(), "an existing member has lost nothing");
        let other = node.vote_guard.join(ClusterId(8), None, node.vote_guard.incarnation());
        assert!(matches!(other, Err(JoinError::DataDir(DataDirError::OtherCluster { .. }))));
    }

    /// Leader 1 of term 5 is paused before it sends its join grant. Meanwhile a successor admits the node and
    /// commits entries with its help, and the node loses its data directory again.
    #[tokio::test]
    async fn join_grant_for_earlier_incarnation_is_rejected() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let node = Incarnation::start(first.path(), None);
        let old_incarnation = node.vote_guard.incarnation().to_owned();
        node.join(Some(LogPosition { term: 6, index: 2_100 }));
        node.crash().await;

        let node = Incarnation::start(second.path(), None);
        let late =
            node.vote_guard.join(CLUSTER, Some(LogPosition { term: 5, index: 2_000 }), &old_incarnation);
        assert!(
            matches!(late, Err(JoinError::Restarted)),
            "the node would vote without entries that it acknowledged"
        );
        node.join(Some(LogPosition { term: 6, index: 2_200 }));
        node.log.send_replace(Some(last(5, 2_000)));
        assert!(!node.votes());
    }

    #[tokio::test]
    async fn node_with_leadership_forbidden_still_votes() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        node.join(Some(LogPosition { term: 5, index: 2_000 }));
        node.vote_guard.forbid_leadership(true);
        node.log.send_replace(Some(last(5, 2_000)));
        while node.vote_guard.catch_up_target().is_some() {
            tokio::task::yield_now().await;
        }
        assert!(node.votes() && !node.may_campaign.load(Ordering::SeqCst));
        assert!(matches!(node.vote_guard.may_lead(), Err(PeerRejection::Corrupt)));
        node.vote_guard.forbid_leadership(false);
        assert!(node.may_campaign.load(Ordering::SeqCst) && node.vote_guard.may_lead().is_ok());
    }

    #[tokio::test]
    async fn deferred_campaign_resumes_only_without_other_restrictions() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        node.join(None);
        let may_campaign = || node.may_campaign.load(Ordering::SeqCst);
        node.vote_guard.defer_campaign(true);
        node.vote_guard.forbid_leadership(false);
        assert!(node.votes() && !may_campaign());
        node.vote_guard.forbid_leadership(true);
        node.vote_guard.defer_campaign(false);
        assert!(!may_campaign());
        node.vote_guard.forbid_leadership(false);
        assert!(may_campaign());
    }

    #[tokio::test]
    async fn caught_up_voter_campaigns_even_if_persisting_fails() {
        let dir = tempfile::tempdir().unwrap();
        let node = Incarnation::start(dir.path(), None);
        node.join(Some(LogPosition { term: 5, index: 2_000 }));
        // Block the temporary file through which `IDENTITY` is replaced.
        std::fs::create_dir(dir.path().join("IDENTITY.new")).unwrap();
        node.log.send_replace(Some(last(5, 2_000)));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(node.may_campaign.load(Ordering::SeqCst) && node.votes());
    }
}
