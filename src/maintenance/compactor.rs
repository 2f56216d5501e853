//! Compacts by itself, as the leader, the history that nobody is to need any more.
//!
//! Every node takes notes of the revision that it had reached at a time, by its monotonic clock,
//! so that whoever leads next can go on from its own. The log is told a revision and never a time
//! (I3). A node that has just started has no notes, and one that lags notes less than there was:
//! both compact too late, and never too early.
//!
//! Watchers are not asked. One that still needs what goes by the default has a client that took
//! nothing for a day, or began as far back. With less history kept it ends with `compacted`, as in
//! etcd. Clients may compact as they like besides.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Upkeep;
use crate::auth::Author;
use crate::command::{AlarmKind, Command, OutcomeResult, Rejection, Write};
use crate::config::KeptHistory;
use crate::consensus::raft_status::View;
use crate::mvcc::OLDEST_REVISION;
use crate::openraft_network::forward::ForwardError;

/// How many notes are taken at least in the time for which history is kept. It is kept too long by
/// one part of so many.
const LEAST_NOTES: u32 = 10;
/// How many they are at most, however long that time is.
const MOST_NOTES: u32 = 500;
/// Bounds of the pause between two notes, unless there would be too many of them.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(300));

/// Follows `view` and ends when Raft does, or when the node has gone.
pub(super) async fn run(upkeep: Weak<Upkeep>, kept: KeptHistory, mut view: watch::Receiver<View>) {
    let mut notes = Notes { kept, taken: VecDeque::new() };
    loop {
        let Some(upkeep) = upkeep.upgrade() else { return };
        let due = upkeep.take_note(&mut notes);
        if let Some(revision) = due.filter(|_| upkeep.consensus.is_leader())
            && let Err(error) = upkeep.compact_as_leader(revision).await
        {
            tracing::debug!(revision, %error, "old revisions are not compacted yet; retrying");
        }
        drop(upkeep);
        let has_ended = tokio::time::timeout(pause(kept), view.wait_for(|_| false)).await.is_ok();
        if has_ended {
            return;
        }
    }
}

/// The time from one note to the next.
fn pause(kept: KeptHistory) -> Duration {
    let (shortest, longest) = PAUSE;
    if kept.time.is_zero() {
        return longest;
    }
    (kept.time / LEAST_NOTES).clamp(shortest, longest).max(kept.time / MOST_NOTES)
}

/// A revision that was reached, and by when.
#[derive(Debug, Clone, Copy)]
struct Note {
    revision: i64,
    by: Instant,
}

/// A node's notes of the age of revisions.
#[derive(Debug)]
struct Notes {
    kept: KeptHistory,
    /// In their order. Of those that are older than what is kept, only the last.
    taken: VecDeque<Note>,
}

impl Notes {
    /// Takes note that `revision` was reached by `now`. Answers the revision to compact to, if that
    /// gives up more than what was `compacted` before.
    fn take(&mut self, revision: i64, compacted: i64, now: Instant) -> Option<i64> {
        let time = self.kept.time;
        let is_old = |note: &Note| now.duration_since(note.by) >= time;
        self.taken.push_back(Note { revision, by: now });
        while self.taken.get(1).is_some_and(is_old) {
            self.taken.pop_front();
        }
        let old = self.taken.front().copied().filter(is_old)?;
        // Revisions that were leapt over count for nothing: a leap compacts all before itself, and
        // behind it each revision is a write.
        let due = old.revision.min(revision.saturating_sub(self.kept.revisions));
        (due > compacted.max(OLDEST_REVISION)).then_some(due)
    }
}

impl Upkeep {
    /// Takes a note of this node's state, and answers the revision to compact to, if there is one.
    fn take_note(&self, notes: &mut Notes) -> Option<i64> {
        let store = self.node.store.store();
        let (revision, compacted) = (store.revision(), store.compacted_revision());
        // After the look, so that nothing counts as older than it is.
        notes.take(revision, compacted, Instant::now())
    }

    /// Compacts to `revision` if a majority confirms that this node leads.
    async fn compact_as_leader(&self, revision: i64) -> Result<(), ForwardError> {
        // It would be refused each time, and take its place in the log.
        if let Some(alarm) = self.node.store.store().alarm_of(AlarmKind::Corrupt) {
            let reason = format!("nothing is compacted: the alarm {alarm} is raised");
            return Err(ForwardError::Unavailable(reason));
        }
        self.consensus.read_index.get_as_leader().await?;
        // Compaction needs a permission once authentication is enabled.
        let command = Command::of(Write::Compact { revision }).by(Author::Operator);
        let deadline = self.node.deadline();
        let outcome = self.consensus.propose(command.encode(), deadline).await?;
        if let OutcomeResult::Rejected(rejection) = outcome.result {
            // A client may have been faster.
            let is_done = matches!(rejection, Rejection::Compacted { .. });
            return if is_done { Ok(()) } else { Err(ForwardError::Unavailable(rejection.to_string())) };
        }
        self.compactions.increment();
        tracing::info!(revision, "compacted the history before this revision");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::auth::{AccessChange, ROOT};
    use crate::error::Error;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::{Consistency, Credentials};

    const MINUTE: Duration = Duration::from_secs(60);

    fn notes(minutes: u32, revisions: i64) -> Notes {
        Notes { kept: KeptHistory { time: MINUTE * minutes, revisions }, taken: VecDeque::new() }
    }

    #[test]
    fn history_goes_once_it_is_old_and_enough_follows() {
        let (start, mut notes) = (Instant::now(), notes(10, 100));
        for (minute, revision, compacted, due) in [
            (0, 500, 0, None),
            (5, 550, 0, None),
            // Ten minutes ago it was 500, but a hundred stay.
            (10, 590, 0, Some(490)),
            (15, 900, 490, Some(550)),
            // A client has given up more.
            (20, 900, 700, None),
            (25, 900, 700, Some(800)),
            // Nothing is written any more, and so nothing compacted.
            (60, 900, 800, None),
        ] {
            let now = start + MINUTE * minute;
            assert_eq!(notes.take(revision, compacted, now), due, "after {minute} minutes");
        }
    }

    #[test]
    fn a_leap_of_the_revision_is_no_billion_writes() {
        let (start, mut notes) = (Instant::now(), notes(0, 1_000));
        let leapt = 1_000_000_000;
        for (revision, compacted, due) in [
            (900, 0, None),
            (5_000, 0, Some(4_000)),
            (leapt, leapt, None),
            (leapt + 1_000, leapt, None),
            (leapt + 1_001, leapt, Some(leapt + 1)),
        ] {
            assert_eq!(notes.take(revision, compacted, start), due, "at {revision}");
        }
    }

    #[test]
    fn notes_are_few_and_close_for_any_time() {
        for seconds in [1, 59, 600, 8 * 3_600, 24 * 3_600, 10 * 365 * 24 * 3_600] {
            let time = Duration::from_secs(seconds);
            let count = time.as_millis() / pause(KeptHistory { time, revisions: 0 }).as_millis();
            assert!((10..=500).contains(&count), "{count} in {time:?}");
        }
    }

    proptest! {
        /// Writes, leaps, compactions by clients and restarts come in any order.
        #[test]
        fn nothing_goes_that_is_young_or_among_the_last(
            minutes in 0..60_u32,
            revisions in 0..200_i64,
            steps in proptest::collection::vec((0..20_u32, 0..60_i64, 0..12_u8), 1..200),
        ) {
            let (start, mut passed) = (Instant::now(), 0_u32);
            let (mut revision, mut compacted) = (OLDEST_REVISION, 0);
            let mut node = notes(minutes, revisions);
            // The revision at the end of each step, and all writes.
            let (mut reached, mut written) = (vec![(0, revision)], Vec::new());
            for (waited, writes, happening) in steps {
                passed += waited;
                written.extend(revision + 1..=revision + writes);
                revision += writes;
                match happening {
                    0 => {
                        revision += 1_000_000;
                        compacted = revision;
                    }
                    1 => compacted = revision,
                    2 => node = notes(minutes, revisions),
                    _ => {}
                }
                reached.push((passed, revision));
                let Some(due) = node.take(revision, compacted, start + MINUTE * passed) else { continue };
                prop_assert!(due > compacted);
                let past = reached.iter().rev().find(|(at, _)| at + minutes <= passed);
                prop_assert!(past.is_some_and(|(_, past)| due <= *past), "{} is too young", due);
                let kept = written.iter().filter(|write| **write > due).count();
                prop_assert!(kept as i64 >= revisions, "{} are left", kept);
                compacted = due;
            }
        }
    }

    #[test]
    fn a_leader_compacts_by_itself_where_clients_need_a_right_to_it() {
        let node = Node::start_alone(NOWHERE, |config| {
            config.storage.kept_history =
                Some(KeptHistory { time: Duration::from_millis(100), revisions: 3 });
        });
        let service = &node.replica.service;
        service.trust_operator("operator".to_owned());
        let token = Some("operator".to_owned());
        let operator = service.caller(Credentials { token, ..Credentials::default() });
        let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
        node.run(operator.add_user_with_hash(user.clone(), String::new())).unwrap();
        for change in [AccessChange::GrantRole { user, role }, AccessChange::Enable] {
            node.run(operator.change_access(change)).unwrap();
        }
        let mut last = 0;
        for value in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            last = node.run(operator.write(Command::put("k", value))).unwrap().revision;
        }

        let until = std::time::Instant::now() + Duration::from_secs(60);
        while service.status().compacted_revision < last - 3 {
            assert!(std::time::Instant::now() < until, "nothing compacts");
            std::thread::sleep(Duration::from_millis(10));
        }
        let read = |at| node.run(operator.get(b"k", Some(at), Consistency::Linearizable));
        assert_eq!(read(last - 3).unwrap().record.unwrap().value, "e");
        assert!(matches!(read(last - 4), Err(Error::Compacted { .. })));
        // As when a client has compacted just before.
        node.run(service.upkeep.compact_as_leader(last - 3)).unwrap();
    }

    #[test]
    fn a_node_that_does_not_lead_compacts_nothing() {
        let node = Node::start(NOWHERE, |_| {});
        let refused = node.run(node.replica.service.upkeep.compact_as_leader(2));
        assert!(matches!(refused, Err(ForwardError::NotLeader { .. })), "{refused:?}");
    }
}
