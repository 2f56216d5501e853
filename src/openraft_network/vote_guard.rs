//! The right of this node to vote, to stand for election, and to follow those who call it.
//!
//! A voter whose folder was lost has forgotten whom it voted for and what it confirmed.
//! With its help a leader could be elected that lacks acknowledged writes. So a node with
//! an empty folder listens to nobody until it is let in: at the founding of a cluster, or
//! by a leader whose leadership a majority has just confirmed without it
//! (`members/invitation.rs`). That leader names the end of its log. All that was ever
//! committed with this node's help lies before that position, and until its own log has
//! reached it, on disk, this node neither votes nor stands. Nor does it follow leaders of
//! earlier terms, whom it may once have helped to depose.
//!
//! The folder may be lost again at any time, and with it what the node has confirmed since.
//! So an invitation is for one run of the node, which the leader asks for before it has its
//! leadership confirmed: one that was made for an earlier run says too little.
//!
//! The position is in `IDENTITY`, and so outlives restarts. A folder that has `IDENTITY` and nothing else has
//! lost its log too, and the node leaves its cluster before it makes a new one. If state or snapshots are
//! left, the node does not start: the log may be on a disk that is not mounted.
//!
//! A node that was rolled back to an older copy of its directory is in the same state from the moment at which
//! the leader notices (`followers.rs`) and names a position.
//!
//! If nobody notices, such nodes can elect a leader whose log contradicts entries that this node has committed.
//! This node may then hold the only copy of acknowledged writes, so it changes nothing: until it stops, it neither
//! follows nor votes. After a restart it finds the contradiction again.
//!
//! One gap is left: a candidate that was given this node's vote before the loss, stood still until the node
//! had caught up, and only then wins the others. That takes a pause of its process that outlasts all this.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::inbound::Refusal;
use crate::store::data_dir::{ClusterId, DataDir, DataDirError, LogPosition};
use crate::tasks::Handle;
use crate::{LogId, Vote};

/// How long it counts that a cluster spoke to this node. Members that look for a leader do so
/// several times in a second.
const CLAIM: Duration = Duration::from_secs(30);

/// Why the node does not take part in a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The invitation is for an earlier run of the node.
    #[error("this node was restarted after it had been asked; ask it again")]
    Restarted,
    /// The node would give up the data that it was restored with.
    #[error(
        "this node was restored from a snapshot, and joins no cluster that runs; restore all members from it, or start this one with an empty data folder"
    )]
    Restored,
    /// The node belongs to another cluster, or the file system refuses.
    #[error(transparent)]
    Folder(#[from] DataDirError),
}

/// The node's right to take part; clones share it.
#[derive(Clone)]
pub struct Suffrage {
    inner: Arc<Inner>,
}

struct Inner {
    data: Arc<DataDir>,
    /// Names this run of the node.
    run: String,
    /// The last log id that this node has on disk.
    durable_log: watch::Receiver<Option<LogId>>,
    runtime: Handle,
    /// Lets the node stand for election, or not.
    stand: Box<dyn Fn(bool) + Send + Sync>,
    /// True if it is not to lead.
    has_renounced: AtomicBool,
    /// True while it leaves elections to others. Locked while `stand` is told, so that the last word counts.
    stands_back: Mutex<bool>,
    /// The cluster that counts this node among its members while it belongs to none, and when
    /// that was last heard.
    claimed: Mutex<Option<(ClusterId, Instant)>>,
    /// An entry that this node has committed, and an entry of a leader that contradicts it.
    divergence: OnceLock<(LogPosition, LogPosition)>,
}

impl Suffrage {
    /// The right of the node that owns `data`, whose log is on disk as far as `durable_log`
    /// tells. `stand` is told whether the node may stand for election.
    ///
    /// # Errors
    /// When the system has no random number to name this run with.
    pub fn new(
        data: Arc<DataDir>,
        durable_log: watch::Receiver<Option<LogId>>,
        runtime: Handle,
        stand: impl Fn(bool) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let run = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let inner = Inner {
            data,
            run: format!("{run:016x}"),
            durable_log,
            runtime,
            stand: Box::new(stand),
            has_renounced: AtomicBool::new(false),
            stands_back: Mutex::new(false),
            claimed: Mutex::new(None),
            divergence: OnceLock::new(),
        };
        let this = Self { inner: Arc::new(inner) };
        this.catch_up();
        Ok(this)
    }

    /// The name of this run of the node: another one after each start.
    pub fn run(&self) -> &str {
        &self.inner.run
    }

    /// Notes that a member of `cluster` spoke to this node as to one of them.
    pub(super) fn claim(&self, cluster: ClusterId) {
        *self.inner.claimed.lock() = Some((cluster, Instant::now()));
    }

    /// The cluster that this node is a member of and has forgotten, if one has called lately.
    pub fn claimed_by(&self) -> Option<ClusterId> {
        let (cluster, heard) = (*self.inner.claimed.lock())?;
        let counts = self.inner.data.belonging().is_none() && heard.elapsed() < CLAIM;
        // An operator who restores a member has given its former cluster up.
        (counts && self.inner.data.restored_files().is_none()).then_some(cluster)
    }

    /// Takes part in `cluster` from now on, and votes once its log has reached `end`; at
    /// once if there is none. The invitation is for the node's run called `run`.
    ///
    /// # Errors
    /// When this is another run, the node belongs to another cluster or was restored for a new one, or the
    /// file system refuses.
    pub fn join(&self, cluster: ClusterId, end: Option<LogPosition>, run: &str) -> Result<(), JoinError> {
        if self.inner.data.belonging().is_none() {
            if run != self.inner.run {
                return Err(JoinError::Restarted);
            }
            if self.inner.data.refounds() || (end.is_some() && self.inner.data.restored_files().is_some()) {
                return Err(JoinError::Restored);
            }
            self.inner.data.join(cluster, end)?;
            self.catch_up();
        }
        // Refuses another cluster than the one it belongs to.
        Ok(self.inner.data.join(cluster, end)?)
    }

    /// Stops voting until the log has reached `end`, which the leader names to a follower that has lost
    /// acknowledged entries. Does nothing if the log is there, or the node knows already.
    pub(super) fn abstain_until(&self, end: LogPosition) {
        if reaches(self.inner.durable_log.borrow().as_ref(), end) || self.missing() >= Some(end) {
            return;
        }
        if let Err(error) = self.inner.data.require_catch_up(end) {
            tracing::warn!(%error, "can't record that this node must not vote; a restart would forget it");
        }
        tracing::error!(
            %end,
            "this node has lost log entries that it had acknowledged; check whether it was rolled back, or its disk ignores fsync"
        );
        self.catch_up();
    }

    /// Keeps the node from standing until its log has reached what it is to reach.
    fn catch_up(&self) {
        let Some(end) = self.missing() else { return };
        self.tell_raft();
        tracing::warn!(%end, "this node does not vote until its log has caught up with the leader's");
        let this = self.clone();
        self.inner.runtime.spawn(async move {
            let mut durable_log = this.inner.durable_log.clone();
            // Ends with the log.
            if durable_log.wait_for(|last| reaches(last.as_ref(), end)).await.is_err() {
                return;
            }
            // Also if it can't be noted below: the log itself says so.
            this.tell_raft();
            if this.may_vote().is_ok() {
                tracing::info!("this node has caught up and votes from now on");
            }
            if let Err(error) = this.inner.data.has_caught_up(end) {
                tracing::warn!(%error, "can't record that this node has caught up; the next start looks again");
            }
        });
    }

    /// Takes the node out of the cluster, because the leader's entry `theirs` contradicts the `committed` one.
    pub(super) fn note_divergence(&self, committed: LogId, theirs: LogId) {
        if self.inner.divergence.set((committed.into(), theirs.into())).is_ok() {
            tracing::error!(
                %committed,
                leader_entry = %theirs,
                "the leader's log contradicts entries that this node has committed; it serves no clients, and its data directory may hold the only copy of acknowledged writes"
            );
            self.tell_raft();
        }
    }

    /// Checks that no leader's log has contradicted what this node has committed.
    ///
    /// # Errors
    /// [`Refusal::Diverged`] if one has.
    pub fn refuse_if_diverged(&self) -> Result<(), Refusal> {
        match self.inner.divergence.get() {
            Some(&(committed, theirs)) => Err(Refusal::Diverged { committed, theirs }),
            None => Ok(()),
        }
    }

    /// Keeps the node from leading as long as it `renounces` that, for its data is damaged. Others still get
    /// its vote, which rests on its log.
    pub fn renounce(&self, renounces: bool) {
        self.inner.has_renounced.store(renounces, Ordering::SeqCst);
        self.tell_raft();
    }

    /// Keeps the node from standing for election as long as it `stands_back`, for others are fitter to lead.
    pub fn stand_back(&self, stands_back: bool) {
        let before = std::mem::replace(&mut *self.inner.stands_back.lock(), stands_back);
        if before != stands_back {
            self.tell_raft();
        }
    }

    /// True if nothing keeps the node from standing for election.
    pub fn stands(&self) -> bool {
        !*self.inner.stands_back.lock() && self.may_lead().is_ok()
    }

    /// Lets the node stand for election unless something is against it.
    pub(crate) fn tell_raft(&self) {
        let stands_back = self.inner.stands_back.lock();
        (self.inner.stand)(!*stands_back && self.may_lead().is_ok());
    }

    fn has_renounced(&self) -> bool {
        self.inner.has_renounced.load(Ordering::SeqCst)
    }

    /// The position that this node's log has yet to reach.
    fn missing(&self) -> Option<LogPosition> {
        self.inner.data.belonging()?.vote_after
    }

    /// True if the node may follow the leader of `vote`.
    ///
    /// # Errors
    /// [`Refusal::Outdated`] if it may have helped to elect a newer one, and as [`Self::refuse_if_diverged`].
    pub(super) fn may_follow(&self, vote: &Vote) -> Result<(), Refusal> {
        self.refuse_if_diverged()?;
        match self.missing() {
            Some(end) if vote.leader_id().term < end.term => Err(Refusal::Outdated { term: end.term }),
            Some(_) | None => Ok(()),
        }
    }

    /// True if the node may take over from a leader.
    ///
    /// # Errors
    /// [`Refusal::Damaged`] while it renounces that, and as [`Self::may_vote`].
    pub(super) fn may_lead(&self) -> Result<(), Refusal> {
        if self.has_renounced() { Err(Refusal::Damaged) } else { self.may_vote() }
    }

    /// True if the node may vote.
    ///
    /// # Errors
    /// [`Refusal::CatchingUp`] as long as it may lack what it once confirmed, and [`Refusal::NoCluster`] as
    /// long as its restored state waits for a cluster. Also as [`Self::refuse_if_diverged`].
    pub fn may_vote(&self) -> Result<(), Refusal> {
        self.refuse_if_diverged()?;
        if self.inner.data.refounds() {
            return Err(Refusal::NoCluster);
        }
        match self.missing() {
            Some(end) if !reaches(self.inner.durable_log.borrow().as_ref(), end) => {
                Err(Refusal::CatchingUp { end })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// True if a log that ends with `last` holds all that a leader's log held up to `end`. Raft
/// compares logs in the same way: a later term's leader had all that was committed.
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

    /// One life of node 3, and whether it stands for election.
    struct Life {
        suffrage: Suffrage,
        log: watch::Sender<Option<LogId>>,
        stands: Arc<AtomicBool>,
    }

    impl Life {
        fn begin(folder: &std::path::Path, log: Option<LogId>) -> Self {
            let data = Arc::new(DataDir::open(folder, 3).unwrap());
            let (log, durable) = watch::channel(log);
            let stands = Arc::new(AtomicBool::new(true));
            let stand = Arc::clone(&stands);
            let suffrage = Suffrage::new(data, durable, Handle::current(), move |may| {
                stand.store(may, Ordering::SeqCst);
            });
            Self { suffrage: suffrage.unwrap(), log, stands }
        }

        /// Lets it into the cluster of a leader whose log ends at `end`.
        fn join(&self, end: Option<LogPosition>) {
            self.suffrage.join(CLUSTER, end, self.suffrage.run()).unwrap();
        }

        fn votes(&self) -> bool {
            let votes = self.suffrage.may_vote().is_ok();
            assert!(votes || !self.stands.load(Ordering::SeqCst), "it stands and does not vote");
            votes
        }

        /// As a crash does: its tasks end with their runtime, here with the log.
        async fn end(self) {
            let Self { suffrage, log, .. } = self;
            let data = Arc::downgrade(&suffrage.inner.data);
            drop((suffrage, log));
            while data.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Of three voters, node 2 lacks what nodes 1 and 3 have committed in term 5 up to entry
    /// 2,000, and node 3 loses its folder.
    #[tokio::test]
    async fn a_voter_that_lost_its_folder_votes_again_when_it_has_all_that_it_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        // Leader 1 of term 5 finds it again, and it has a part of the log before it restarts.
        life.join(Some(LogPosition { term: 5, index: 2_000 }));
        assert!(!life.votes());
        life.log.send_replace(Some(last(5, 900)));
        assert!(!life.votes(), "an entry of that term is not all of them");
        life.end().await;

        // Meanwhile node 2 has helped to elect node 1 in term 6, which goes on sending.
        let life = Life::begin(dir.path(), Some(last(5, 900)));
        assert!(!life.votes(), "it remembers that it has forgotten");
        life.log.send_replace(Some(last(5, 1_500)));
        assert!(!life.votes(), "with node 2 it would elect a leader that lacks 500 entries");
        let deposed = Vote::new_committed(4, 2);
        assert!(matches!(life.suffrage.may_follow(&deposed), Err(Refusal::Outdated { term: 5 })));
        assert!(life.suffrage.may_follow(&Vote::new_committed(6, 1)).is_ok());

        life.log.send_replace(Some(last(5, 2_000)));
        while !life.stands.load(Ordering::SeqCst) {
            tokio::task::yield_now().await;
        }
        assert!(life.votes());
        life.end().await;
        // For good, even if a crash should take a part of the log that was never confirmed.
        assert!(Life::begin(dir.path(), Some(last(5, 1_999))).votes());
    }

    #[tokio::test]
    async fn rolled_back_voter_abstains_across_restart_until_refilled() {
        let dir = tempfile::tempdir().unwrap();
        let position = |index| LogPosition { term: 5, index };
        let life = Life::begin(dir.path(), Some(last(5, 900)));
        life.join(None);
        life.suffrage.abstain_until(position(900));
        assert!(life.votes(), "its log has that entry");
        life.suffrage.abstain_until(position(2_000));
        assert!(!life.votes());
        // A second loss moves the position, and reaching the first one must not clear it.
        life.suffrage.abstain_until(position(3_000));
        life.log.send_replace(Some(last(5, 2_000)));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!life.votes());
        life.end().await;

        let life = Life::begin(dir.path(), Some(last(5, 2_000)));
        assert!(!life.votes());
        life.log.send_replace(Some(last(5, 3_000)));
        assert!(life.votes());
    }

    #[tokio::test]
    async fn entries_of_a_later_term_stand_for_all_before_them() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        life.join(Some(LogPosition { term: 5, index: 2_000 }));
        // The last entries of term 5 were never committed, and the next leader lacks them.
        life.log.send_replace(Some(last(6, 1_990)));
        assert!(life.votes());
    }

    #[tokio::test]
    async fn a_founder_votes_at_once_and_joins_no_other_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        life.join(None);
        assert!(life.votes());
        life.join(Some(LogPosition { term: 1, index: 1 }));
        assert!(life.votes(), "it has forgotten nothing");
        let other = life.suffrage.join(ClusterId(8), None, life.suffrage.run());
        assert!(matches!(other, Err(JoinError::Folder(DataDirError::OtherCluster { .. }))));
    }

    /// Leader 1 of term 5 stands still before it invites the node. Meanwhile a successor lets
    /// it in, commits entries with its help, and the node loses its folder again.
    #[tokio::test]
    async fn an_invitation_for_an_earlier_run_lets_nobody_in() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let life = Life::begin(first.path(), None);
        let asked = life.suffrage.run().to_owned();
        life.join(Some(LogPosition { term: 6, index: 2_100 }));
        life.end().await;

        let life = Life::begin(second.path(), None);
        let late = life.suffrage.join(CLUSTER, Some(LogPosition { term: 5, index: 2_000 }), &asked);
        assert!(matches!(late, Err(JoinError::Restarted)), "it would vote without what it confirmed");
        life.join(Some(LogPosition { term: 6, index: 2_200 }));
        life.log.send_replace(Some(last(5, 2_000)));
        assert!(!life.votes());
    }

    #[tokio::test]
    async fn a_node_that_renounces_votes_and_does_not_lead() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        life.join(Some(LogPosition { term: 5, index: 2_000 }));
        life.suffrage.renounce(true);
        life.log.send_replace(Some(last(5, 2_000)));
        while life.suffrage.missing().is_some() {
            tokio::task::yield_now().await;
        }
        assert!(life.votes() && !life.stands.load(Ordering::SeqCst));
        assert!(matches!(life.suffrage.may_lead(), Err(Refusal::Damaged)));
        life.suffrage.renounce(false);
        assert!(life.stands.load(Ordering::SeqCst) && life.suffrage.may_lead().is_ok());
    }

    #[tokio::test]
    async fn a_node_that_stands_back_votes_and_stands_again_when_nothing_else_is_against_it() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        life.join(None);
        let stands = || life.stands.load(Ordering::SeqCst);
        life.suffrage.stand_back(true);
        life.suffrage.renounce(false);
        assert!(life.votes() && !stands());
        life.suffrage.renounce(true);
        life.suffrage.stand_back(false);
        assert!(!stands());
        life.suffrage.renounce(false);
        assert!(stands());
    }

    #[tokio::test]
    async fn a_voter_that_has_caught_up_stands_also_if_that_can_t_be_noted() {
        let dir = tempfile::tempdir().unwrap();
        let life = Life::begin(dir.path(), None);
        life.join(Some(LogPosition { term: 5, index: 2_000 }));
        // In the way of the file that takes the place of the identity.
        std::fs::create_dir(dir.path().join("IDENTITY.new")).unwrap();
        life.log.send_replace(Some(last(5, 2_000)));
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(life.stands.load(Ordering::SeqCst) && life.votes());
    }
}
