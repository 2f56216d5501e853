//! Coalesces the appends that nobody waits for.
//!
//! A message costs both sides more than the small write that it carries. Openraft announces each commit with an empty
//! append, so while writes follow each other closely, the leader defers that and merges it with the next append.
//! A follower that has forwarded a write learns the commit from the leader's response (`consensus/forwarder.rs`).
//! Nothing is deferred for a follower that has watchers, or serves linearizable reads.
//!
//! To Raft this is only network delay. Openraft's `NetStreamAppend` allows a transport to merge requests.
//!
//! A follower that creates its first watcher without a start revision, or is asked to read or hash a revision that it
//! lacks, asks for a read index, and waits up to 10 ms to apply it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use kvorum_core::NodeId;
use kvorum_core::metrics::Counter;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::thrifty::Thrifty;
use crate::{TypeConfig, tasks};

/// How long a commit waits for the next append.
pub const MAX_COMMIT_DELAY: Duration = Duration::from_millis(5);
/// Entries that are further apart than this suggest that a commit would wait in vain.
const MAX_BUSY_INTERVAL: Duration = Duration::from_millis(8);
/// How long after a read index request its follower is expected to have more reads.
const READ_WINDOW: Duration = Duration::from_millis(100);

type Append = AppendEntriesRequest<TypeConfig>;

/// Decides, on a leader, which appends may be deferred. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Coalescer {
    followers: Arc<Mutex<BTreeMap<NodeId, Follower>>>,
    /// Decides the same for appends with entries.
    pub thrifty: Thrifty,
    /// Appends without entries that were deferred.
    pub deferred_commits: Arc<Counter>,
    /// Appends with entries that were deferred.
    pub deferred_appends: Arc<Counter>,
}

#[derive(Debug, Default)]
struct Follower {
    /// Whether it has reported on its current stream that it has no watchers.
    is_unwatched: bool,
    last_read_at: Option<Instant>,
    /// Wakes its stream to send what is deferred.
    flush: Arc<Notify>,
}

impl Follower {
    fn has_readers(&self) -> bool {
        !self.is_unwatched || self.last_read_at.is_some_and(|at| at.elapsed() < READ_WINDOW)
    }
}

impl Coalescer {
    /// Records that `follower` has asked for a read index, and sends it what is deferred.
    pub fn record_read(&self, follower: NodeId) {
        self.update(follower, |it| it.last_read_at = Some(Instant::now()));
    }

    /// Records whether `follower` has watchers, and if so sends it what is deferred.
    pub(super) fn set_watched(&self, follower: NodeId, is_watched: bool) {
        self.update(follower, |it| it.is_unwatched = !is_watched);
    }

    fn has_readers(&self, follower: NodeId) -> bool {
        self.followers.lock().get(&follower).is_none_or(Follower::has_readers)
    }

    fn update(&self, follower: NodeId, change: impl FnOnce(&mut Follower)) {
        if let Some(follower) = self.followers.lock().get_mut(&follower) {
            change(follower);
            follower.flush.notify_one();
        }
    }

    /// Returns the appends to send on a new stream to `follower`, given Openraft's consecutive `requests`.
    pub(super) fn coalesce<S: Stream<Item = Append> + Unpin>(
        &self,
        follower: NodeId,
        requests: S,
    ) -> impl Stream<Item = Append> + use<S> {
        let state = Follower::default();
        let flush = Arc::clone(&state.flush);
        self.followers.lock().insert(follower, state);
        self.thrifty.reset(follower);
        let coalescer = self.clone();
        let requests = requests.fuse();
        let appends = Appends { coalescer, follower, requests, flush, last_entries_at: None, is_busy: false };
        stream::unfold(appends, async |mut appends| Some((appends.next().await?, appends)))
    }
}

/// The appends of one stream.
struct Appends<S> {
    coalescer: Coalescer,
    follower: NodeId,
    requests: stream::Fuse<S>,
    flush: Arc<Notify>,
    /// When entries were last sent.
    last_entries_at: Option<Instant>,
    /// Whether those closely followed the ones before.
    is_busy: bool,
}

impl<S: Stream<Item = Append> + Unpin> Appends<S> {
    async fn next(&mut self) -> Option<Append> {
        let mut append = self.requests.next().await?;
        let ready_at = Instant::now();

        // Merge the appends that follow into this one for as long as it may be deferred.
        let mut counted = None;
        while let Some(deadline) = self.deadline(&append, ready_at) {
            // Count it only once, except that a commit that gains entries counts as an append too.
            let is_commit = append.entries.is_empty();
            if counted.replace(is_commit) != Some(is_commit) {
                let Coalescer { deferred_commits, deferred_appends, .. } = &self.coalescer;
                let deferrals = if is_commit { deferred_commits } else { deferred_appends };
                deferrals.increment();
            }

            tokio::select! {
                biased;
                () = self.flush.notified() => {}
                next = self.requests.next() => match next {
                    Some(next) => merge(&mut append, next),
                    None => break,
                },
                () = sleep_until(deadline) => break,
            }
        }

        if !append.entries.is_empty() {
            let now = Instant::now();
            self.is_busy = self.last_entries_at.replace(now).is_some_and(|at| now - at <= MAX_BUSY_INTERVAL);
            self.coalescer.thrifty.record_sent(self.follower, &append);
        } else if self.coalescer.has_readers(self.follower) {
            // The entries that follow from the commit can still share its socket write.
            tokio::task::yield_now().await;
        } else {
            // No reader waits for this commit, so the responses to its writes go first. The yield needs a task of
            // its own, because Hyper polls a pending body again at once.
            let _ = tasks::spawn(tokio::task::yield_now()).await;
        }
        Some(append)
    }

    /// Returns until when `append` may be deferred, or `None` if it must be sent now.
    fn deadline(&self, append: &Append, ready_at: Instant) -> Option<Instant> {
        let may_wait = self.is_busy && !self.coalescer.has_readers(self.follower);
        let deadline = if append.entries.is_empty() {
            may_wait.then(|| ready_at + MAX_COMMIT_DELAY)
        } else {
            let last_sent_at = if may_wait { self.last_entries_at } else { None };
            self.coalescer.thrifty.deadline(self.follower, append, last_sent_at)
        };
        deadline.filter(|deadline| *deadline > Instant::now())
    }
}

fn merge(append: &mut Append, mut next: Append) {
    let end = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
    debug_assert!(
        (next.vote, next.prev_log_id) == (append.vote, end),
        "the appends of a stream are consecutive"
    );
    append.entries.append(&mut next.entries);
    append.leader_commit = next.leader_commit;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::Vote;

    #[tokio::test]
    async fn commit_follows_the_ready_tasks_unless_the_follower_has_readers() {
        for is_watched in [false, true] {
            let coalescer = Coalescer::default();
            let vote = Vote::new_committed(1, 1);
            let commit = Append { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let mut appends = pin!(coalescer.coalesce(2, stream::iter([commit])));
            coalescer.set_watched(2, is_watched);
            let response = tokio::spawn(async {});

            // Hyper polls twice in a row.
            assert!(appends.next().now_or_never().is_none());
            assert_eq!(appends.next().now_or_never().is_some(), is_watched);
            if !is_watched {
                assert!(appends.next().await.is_some());
                assert!(response.is_finished());
            }
        }
    }
}
