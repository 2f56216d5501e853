//! The state of the archive as this node knows it: for status, metrics and alerts.
//!
//! The leader knows it from what it ships, the others from a look at the target about once a minute.

use std::time::{Duration, Instant};

use kvorum_archive::Position;
use parking_lot::Mutex;

use super::LOOK;
use crate::deadline::millis;
use crate::members::status::ArchiverStatus;

/// How long one attempt may run without progress before the archiver counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How far the archive has come; shared by the archivist, which writes it, and all who tell of it.
/// Nothing in it ever changes on a node without `archive_url`.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    figures: Mutex<ArchiveFigures>,
}

/// The same at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ArchiveFigures {
    /// Unix time in milliseconds of the last moment that is in the archive: the present at the last look
    /// when nothing had changed since. Zero until it is known.
    pub(crate) last_shipped_ms: u64,
    /// The end of the archive; `None` until it is known, and while there is none.
    pub(crate) archived: Option<Position>,
    /// When it was last seen to go on, or known to have everything.
    pub(super) moved: Option<Instant>,
    /// The name that the cluster's archive has in the target; `None` until it is known.
    pub(crate) line: Option<String>,
    /// Why this node can't use the target now, and what to do; `None` while all is well.
    pub(crate) failure: Option<String>,
    /// The same, if it stays until somebody does that.
    pub(crate) fault: Option<String>,
    /// Segments that this node has shipped since its start.
    pub(crate) segments_total: u64,
    /// Bytes that it has shipped since then: entries of the log before they were compressed, and copies of
    /// the state.
    pub(crate) bytes_total: u64,
    /// Attempts that failed since then.
    pub(crate) failures_total: u64,
    /// Bytes of the newest copy of the state in the archive; zero until they are known.
    pub(crate) base_bytes: u64,
    /// The state that other members are told.
    pub(super) health: Health,
}

/// The source of [`ArchiverStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) resolved_target: Option<String>,
    /// Why the last attempt archived nothing. Unlike `failure`, it omits problems that let the log through.
    pub(super) error: Option<String>,
    /// When the running attempt began or last made progress; `None` between attempts.
    pub(super) busy_since: Option<Instant>,
    /// When the cluster's archive was first seen.
    found: Option<Instant>,
    /// When the last look found no archive; `None` once one is seen.
    pub(super) missing: Option<Instant>,
}

impl ArchiveFigures {
    /// Takes note of the end of the archive.
    pub(super) fn reach(&mut self, end: Position) {
        if self.archived.replace(end) != Some(end) {
            self.moved = Some(Instant::now());
            self.health.busy_since = self.health.busy_since.and(self.moved);
        }
        self.health.found.get_or_insert_with(Instant::now);
        self.health.missing = None;
    }

    /// Returns the archiver's state at `now_ms` of Unix time.
    pub(crate) fn status(&self, now_ms: u64) -> ArchiverStatus {
        let Health { resolved_target, error, busy_since, found, missing } = self.health.clone();
        let stalled = busy_since.map(|since| since.elapsed()).filter(|time| *time > STALL_TIMEOUT);
        let stalled = stalled.map(|time| format!("no progress for {} s; check the target", time.as_secs()));
        let age = |since: Instant| millis(since.elapsed());
        ArchiverStatus {
            resolved_target,
            error: error.or(stalled),
            blocking_error: self.fault.clone(),
            lag_ms: (self.last_shipped_ms > 0).then(|| self.lag_ms(self.last_shipped_ms, now_ms)),
            found_ms_ago: found.map(age),
            missing_ms_ago: missing.map(age),
        }
    }

    /// How long ago `last_ms` was, the last moment in the archive, if it is `now_ms` of Unix time. The clock
    /// of the leader that told of that moment may have been ahead. So it is never less than the time for
    /// which this node knows by itself that nothing has come.
    pub(crate) fn lag_ms(&self, last_ms: u64, now_ms: u64) -> u64 {
        // Something may have come since the last look.
        let stood = self.moved.map_or(Duration::ZERO, |moved| moved.elapsed().saturating_sub(LOOK));
        now_ms.saturating_sub(last_ms).max(millis(stood))
    }
}

impl Progress {
    /// The figures as they are now.
    pub(crate) fn figures(&self) -> ArchiveFigures {
        self.figures.lock().clone()
    }

    /// Changes them.
    pub(super) fn update(&self, change: impl FnOnce(&mut ArchiveFigures)) {
        change(&mut self.figures.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_that_ends_in_the_future_is_late_once_it_does_not_go_on() {
        let (now_ms, ahead_ms) = (1_000_000, 9_000_000);
        let at = |index| Position { index, revision: 1, time_ms: ahead_ms };
        let mut figures = ArchiveFigures::default();
        figures.reach(at(1));
        assert_eq!(figures.lag_ms(ahead_ms, now_ms), 0);
        figures.moved = Instant::now().checked_sub(LOOK + Duration::from_secs(600));
        figures.reach(at(1));
        assert!(figures.lag_ms(ahead_ms, now_ms) >= 600_000);
        figures.reach(at(2));
        assert_eq!(figures.lag_ms(ahead_ms, now_ms), 0);
        assert_eq!(figures.lag_ms(now_ms - 7, now_ms), 7);
    }

    #[test]
    fn attempt_without_progress_is_reported_as_error() {
        let mut figures = ArchiveFigures::default();
        figures.health.busy_since = Instant::now().checked_sub(2 * STALL_TIMEOUT);
        assert!(figures.status(0).error.unwrap().starts_with("no progress for"));
        figures.reach(Position { index: 1, revision: 1, time_ms: 1 });
        assert_eq!(figures.status(0).error, None);
    }
}
