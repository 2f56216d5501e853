//! Checker for etcd's watch guarantees: compares one watcher's stream with the full change history.
//!
//! The checker is fed the watcher's requests and responses in order. It tracks what the server has delivered
//! and promised, and records every contradiction as a violation. It needs no server, and uses only a change's
//! key, revision and equality.
//!
//! A *resume point* is a revision after which a client may resume watching: the header of a complete event
//! response, a progress notification, or `created` for a watch without a start revision. Every resume point
//! is checked, whether or not the watcher resumed from it.

use std::collections::BTreeSet;
use std::fmt;

/// A change to one key.
pub trait Change: PartialEq + fmt::Debug {
    /// Returns the changed key.
    fn key(&self) -> &[u8];

    /// Returns the revision of the change.
    fn revision(&self) -> i64;
}

/// One of etcd's watch guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Events are delivered in revision order.
    Ordered,
    /// No event is delivered twice.
    Unique,
    /// No event is skipped between two delivered events.
    Reliable,
    /// All events of a revision are delivered in one response.
    Atomic,
    /// A watch with a start revision starts exactly there.
    Resumable,
    /// A progress notification follows all events up to its revision.
    Bookmarkable,
    /// An event describes a real change to a watched key. etcd does not list this guarantee, but all the
    /// others depend on it.
    Faithful,
    /// No event has a revision at or below an earlier resume point.
    Monotonic,
    /// A client that resumes from a resume point misses and repeats nothing.
    Seamless,
}

/// A violated guarantee.
#[derive(Debug)]
pub struct WatchViolation<'a, C> {
    /// The guarantee that was violated.
    pub guarantee: Guarantee,
    /// The change that was delivered incorrectly or not at all.
    pub change: &'a C,
    /// Human-readable description.
    pub text: String,
}

/// Checks the stream of one watcher.
#[derive(Debug)]
pub struct WatchChecker<'a, C> {
    /// The expected events for the watched keys, sorted by revision.
    expected: &'a [&'a C],
    violations: Vec<WatchViolation<'a, C>>,
    /// Revision and key of each delivered event.
    delivered: BTreeSet<(i64, &'a [u8])>,
    watch: WatchState,
}

/// State of the current watch, since its create request.
#[derive(Debug, Default)]
struct WatchState {
    /// The first revision that may be delivered, once known.
    from: Option<i64>,
    /// Whether the watcher specified that start revision.
    resumes: bool,
    /// The first revision not yet known to be delivered.
    next: Option<i64>,
    /// The first delivered revision.
    first: Option<i64>,
    /// The highest delivered revision.
    last: Option<i64>,
    /// The highest revision that ended a response; no more of its events may follow.
    completed: Option<i64>,
    /// The highest revision in a progress notification.
    bookmark: Option<i64>,
    /// The most recent resume point.
    resume_point: Option<i64>,
    /// The highest resume point, including those of the streams that this one resumes.
    high_water: Option<i64>,
    /// The revision up to which the client wants no event again, because it has them or started later.
    passed: Option<i64>,
}

impl<'a, C: Change> WatchChecker<'a, C> {
    /// Creates a checker. `expected` holds all changes to the watched keys, sorted by revision.
    pub fn new(expected: &'a [&'a C]) -> Self {
        Self { expected, violations: Vec::new(), delivered: BTreeSet::new(), watch: WatchState::default() }
    }

    /// Records a new watch, from revision `from` or for future events only. Events from there on may be
    /// delivered again, unless the watch resumes from its last resume point.
    pub fn opened(&mut self, from: Option<i64>) {
        self.delivered.split_off(&(from.unwrap_or(i64::MIN), &[][..]));
        let after = from.map(|from| from - 1);
        let WatchState { resume_point, high_water, passed, .. } = self.watch;
        self.watch =
            WatchState { from, resumes: from.is_some(), next: from, passed: after, ..WatchState::default() };
        if after.is_some() && after == resume_point {
            self.watch = WatchState { resume_point, high_water, passed, ..self.watch };
        }
    }

    /// Records the `created` response and the server's revision in it.
    pub fn created(&mut self, revision: i64) {
        if self.watch.from.is_none() {
            self.resume_point(revision);
        }
        self.watch.from.get_or_insert(revision + 1);
        self.watch.next.get_or_insert(revision + 1);
    }

    /// Checks a complete event response whose header has `revision`.
    pub fn events(&mut self, events: &'a [C], revision: i64) {
        for event in events {
            self.event(event);
        }
        let Some(last) = self.watch.last else { return };
        self.check_delivered(last, Guarantee::Reliable);
        self.watch.completed = Some(last);
        self.resume_point(revision);
    }

    /// Records a progress notification: the server claims to have sent everything up to `revision`.
    pub fn progress(&mut self, revision: i64) {
        self.check_delivered(revision, Guarantee::Bookmarkable);
        self.watch.bookmark = self.watch.bookmark.max(Some(revision));
        self.resume_point(revision);
    }

    /// Returns the first revision not yet known to be delivered, or `None` if the watch has no start revision
    /// and nothing has arrived yet.
    pub fn next_revision(&self) -> Option<i64> {
        self.watch.next
    }

    /// Returns all violations. Events up to and including `until` must have been delivered by now.
    pub fn finish(mut self, until: Option<i64>) -> Vec<WatchViolation<'a, C>> {
        if let Some(until) = until {
            self.check_delivered(until, Guarantee::Reliable);
        }
        self.violations
    }

    fn record_violation(&mut self, guarantee: Guarantee, change: &'a C, detail: &str) {
        let text = format!("{} at revision {} {detail}", change.key().escape_ascii(), change.revision());
        self.violations.push(WatchViolation { guarantee, change, text });
    }

    /// Checks what a client would miss or repeat if it resumed after `revision`.
    fn resume_point(&mut self, revision: i64) {
        let WatchState { first, last, high_water, passed, .. } = self.watch;
        // A watch with an unknown start must deliver everything from its first event on.
        if let Some(checked) = passed.or(first.map(|first| first - 1)) {
            let required = self.between(checked.saturating_add(1), revision);
            if let Some(missed) =
                required.iter().find(|it| !self.delivered.contains(&(it.revision(), it.key())))
            {
                self.record_violation(
                    Guarantee::Seamless,
                    missed,
                    &format!("is lost by resuming after {revision}"),
                );
            }
        }
        let passed = passed.max(last).unwrap_or(revision);
        if let Some(old) = self.between(revision.saturating_add(1), passed).first() {
            let detail =
                format!("is resent on resuming after {revision}, although the client has passed {passed}");
            self.record_violation(Guarantee::Seamless, old, &detail);
        }
        self.watch.resume_point = Some(revision);
        self.watch.high_water = high_water.max(Some(revision));
        self.watch.passed = Some(passed.max(revision));
    }

    fn event(&mut self, event: &'a C) {
        let at = event.revision();
        let WatchState { from, last, completed, bookmark, high_water, .. } = self.watch;
        if let Some(point) = high_water.filter(|point| at <= *point) {
            self.record_violation(
                Guarantee::Monotonic,
                event,
                &format!("is sent after resume point {point}"),
            );
        }
        if let Some(from) = from.filter(|from| at < *from) {
            self.record_violation(
                Guarantee::Resumable,
                event,
                &format!("is delivered to a watch that starts at {from}"),
            );
        }
        if !self.delivered.insert((at, event.key())) {
            return self.record_violation(Guarantee::Unique, event, "is delivered twice");
        }
        if let Some(last) = last.filter(|last| at < *last) {
            self.record_violation(Guarantee::Ordered, event, &format!("is delivered after revision {last}"));
        } else if Some(at) <= completed {
            self.record_violation(
                Guarantee::Atomic,
                event,
                "is delivered in a later response than other events of that revision",
            );
        }
        if let Some(bookmark) = bookmark.filter(|bookmark| at <= *bookmark) {
            self.record_violation(
                Guarantee::Bookmarkable,
                event,
                &format!("is delivered after a progress notification for {bookmark}"),
            );
        }
        let actual = self.between(at, at);
        if !actual.contains(&event) {
            let detail = match actual.iter().find(|change| change.key() == event.key()) {
                Some(change) => format!("is delivered as {event:?}, expected {change:?}"),
                None => "is delivered, but is not a change to a watched key".to_owned(),
            };
            self.record_violation(Guarantee::Faithful, event, &detail);
        }
        self.watch.next.get_or_insert(at);
        self.watch.first.get_or_insert(at);
        self.watch.last = last.max(Some(at));
    }

    /// Checks for missing events up to `revision`. Of consecutive events that violate the same guarantee,
    /// only the first is reported.
    fn check_delivered(&mut self, revision: i64, guarantee: Guarantee) {
        let required = self.watch.next.map_or_default(|next| self.between(next, revision));
        let mut missing: Vec<_> = required
            .iter()
            .filter(|change| !self.delivered.contains(&(change.revision(), change.key())))
            .map(|change| (self.violated_by_gap(change.revision(), guarantee), *change))
            .collect();
        let count = missing.len();
        missing.dedup_by_key(|(guarantee, _)| *guarantee);
        for (guarantee, change) in missing {
            self.record_violation(
                guarantee,
                change,
                &format!("is missing (one of {count} up to revision {revision})"),
            );
        }
        self.watch.next = self.watch.next.max(Some(revision.saturating_add(1)));
    }

    /// Returns the guarantee violated if an event at revision `at` is missing where `guarantee` required it.
    fn violated_by_gap(&self, at: i64, guarantee: Guarantee) -> Guarantee {
        if guarantee != Guarantee::Reliable {
            guarantee
        } else if self.delivered.range((at, &[][..])..).next().is_some_and(|(delivered, _)| *delivered == at)
        {
            Guarantee::Atomic
        } else if self.watch.resumes && self.watch.first.is_none_or(|first| at < first) {
            Guarantee::Resumable
        } else {
            Guarantee::Reliable
        }
    }

    /// Returns the changes in revisions `from..=to`.
    fn between(&self, from: i64, to: i64) -> &'a [&'a C] {
        let begin = self.expected.partition_point(|change| change.revision() < from);
        let end = self.expected.partition_point(|change| change.revision() <= to);
        self.expected.get(begin..end).unwrap_or_default()
    }
}
