//! The promises of etcd about watches, judged for one watcher against all that happened.
//!
//! The judge hears what the watcher asked and was told, in that order. It keeps what has been told and
//! what has been promised, and every contradiction becomes a breach. It needs no server, and knows of a
//! change only its key, its revision, and whether it equals another one.
//!
//! A *resume point* is a revision after which a client may watch again: the header of a complete event
//! response, a progress notification, or `created` for a watch without a start revision. Every one is
//! checked, whether or not the watcher resumed from it.

use std::collections::BTreeSet;
use std::fmt;

/// A change of one key.
pub trait Change: PartialEq + fmt::Debug {
    /// The key that was changed.
    fn key(&self) -> &[u8];

    /// The revision of the change.
    fn revision(&self) -> i64;
}

/// A promise of etcd about watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// Events are told in the order of their revisions.
    Ordered,
    /// No event is told twice.
    Unique,
    /// No event is left out between two that are told.
    Reliable,
    /// A revision is told as a whole, in one message.
    Atomic,
    /// A watch from a revision begins there, neither earlier nor later.
    Resumable,
    /// Progress comes only after everything up to its revision.
    Bookmarkable,
    /// An event says what happened to a key that is watched. No promise of its own in etcd's words, but
    /// what all the others are worth.
    Faithful,
    /// No event has a revision at or below an earlier resume point.
    Monotonic,
    /// A client that resumes from a resume point misses and repeats nothing.
    Seamless,
}

/// A promise that was not kept.
#[derive(Debug)]
pub struct Breach<'a, C> {
    /// The promise.
    pub promise: Promise,
    /// The change that was told wrongly, or not at all.
    pub change: &'a C,
    /// The breach, for people.
    pub text: String,
}

/// The judge of one watcher.
#[derive(Debug)]
pub struct Judge<'a, C> {
    /// The changes of the watched keys as they should be told, by revision.
    truth: &'a [&'a C],
    breaches: Vec<Breach<'a, C>>,
    /// The revisions and keys that were told.
    told: BTreeSet<(i64, &'a [u8])>,
    watch: Watch,
}

/// The facts since the watcher asked last.
#[derive(Debug, Default)]
struct Watch {
    /// The first revision that may be told, once that is known.
    from: Option<i64>,
    /// True if the watcher has named that revision.
    resumes: bool,
    /// The first revision that is not known to be told.
    next: Option<i64>,
    /// The revision that was told first.
    first: Option<i64>,
    /// The newest revision that was told.
    last: Option<i64>,
    /// The newest revision that ended a message, and so must not go on.
    whole: Option<i64>,
    /// The newest revision that progress named.
    bookmark: Option<i64>,
    /// The resume point that came last.
    resume_point: Option<i64>,
    /// The highest resume point, including those of the streams that this one resumes.
    high_water: Option<i64>,
    /// The revision up to which the client wants no event again, because it has them or started later.
    passed: Option<i64>,
}

impl<'a, C: Change> Judge<'a, C> {
    /// A judge who knows `truth`: all changes of the watched keys as they should be told, by revision.
    pub fn new(truth: &'a [&'a C]) -> Self {
        Self { truth, breaches: Vec::new(), told: BTreeSet::new(), watch: Watch::default() }
    }

    /// The watcher asks for all from a revision on, or for all that comes. From there on it may be told
    /// again what it was told before, unless it resumes from its last resume point.
    pub fn opened(&mut self, from: Option<i64>) {
        self.told.split_off(&(from.unwrap_or(i64::MIN), &[][..]));
        let after = from.map(|from| from - 1);
        let Watch { resume_point, high_water, passed, .. } = self.watch;
        self.watch = Watch { from, resumes: from.is_some(), next: from, passed: after, ..Watch::default() };
        if after.is_some() && after == resume_point {
            self.watch = Watch { resume_point, high_water, passed, ..self.watch };
        }
    }

    /// The server says at which revision it is as the watch begins.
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
        self.all_told(last, Promise::Reliable);
        self.watch.whole = Some(last);
        self.resume_point(revision);
    }

    /// The server says that it has told everything up to a revision.
    pub fn progress(&mut self, revision: i64) {
        self.all_told(revision, Promise::Bookmarkable);
        self.watch.bookmark = self.watch.bookmark.max(Some(revision));
        self.resume_point(revision);
    }

    /// The first revision that is not known to be told; `None` if the watcher asked for what comes and
    /// nothing came yet.
    pub fn awaited(&self) -> Option<i64> {
        self.watch.next
    }

    /// The promises that were broken, if everything through `until` had to be told in the end.
    pub fn finish(mut self, until: Option<i64>) -> Vec<Breach<'a, C>> {
        if let Some(until) = until {
            self.all_told(until, Promise::Reliable);
        }
        self.breaches
    }

    fn broken(&mut self, promise: Promise, change: &'a C, how: &str) {
        let text = format!("{} at revision {} {how}", change.key().escape_ascii(), change.revision());
        self.breaches.push(Breach { promise, change, text });
    }

    /// Checks what a client would miss or repeat if it resumed after `revision`.
    fn resume_point(&mut self, revision: i64) {
        let Watch { first, last, high_water, passed, .. } = self.watch;
        // A watch whose start is unknown owes everything from its first event on.
        if let Some(checked) = passed.or(first.map(|first| first - 1)) {
            let due = self.between(checked.saturating_add(1), revision);
            if let Some(missed) = due.iter().find(|it| !self.told.contains(&(it.revision(), it.key()))) {
                self.broken(Promise::Seamless, missed, &format!("is lost by resuming after {revision}"));
            }
        }
        let passed = passed.max(last).unwrap_or(revision);
        if let Some(old) = self.between(revision.saturating_add(1), passed).first() {
            let how = format!("is sent on resuming after {revision}, to a client that has passed {passed}");
            self.broken(Promise::Seamless, old, &how);
        }
        self.watch.resume_point = Some(revision);
        self.watch.high_water = high_water.max(Some(revision));
        self.watch.passed = Some(passed.max(revision));
    }

    fn event(&mut self, event: &'a C) {
        let at = event.revision();
        let Watch { from, last, whole, bookmark, high_water, .. } = self.watch;
        if let Some(point) = high_water.filter(|point| at <= *point) {
            self.broken(Promise::Monotonic, event, &format!("is sent after resume point {point}"));
        }
        if let Some(from) = from.filter(|from| at < *from) {
            self.broken(Promise::Resumable, event, &format!("is told to a watch from {from} on"));
        }
        if !self.told.insert((at, event.key())) {
            return self.broken(Promise::Unique, event, "is told again");
        }
        if let Some(last) = last.filter(|last| at < *last) {
            self.broken(Promise::Ordered, event, &format!("is told after revision {last}"));
        } else if Some(at) <= whole {
            self.broken(Promise::Atomic, event, "is told in a later message than others of that revision");
        }
        if let Some(bookmark) = bookmark.filter(|bookmark| at <= *bookmark) {
            self.broken(Promise::Bookmarkable, event, &format!("is told after progress to {bookmark}"));
        }
        let happened = self.between(at, at);
        if !happened.contains(&event) {
            let how = match happened.iter().find(|change| change.key() == event.key()) {
                Some(change) => format!("is told as {event:?}, and was {change:?}"),
                None => "is told, and is no change of a watched key".to_owned(),
            };
            self.broken(Promise::Faithful, event, &how);
        }
        self.watch.next.get_or_insert(at);
        self.watch.first.get_or_insert(at);
        self.watch.last = last.max(Some(at));
    }

    /// Finds what was left out up to a revision: of changes in a row that break one promise, the first.
    fn all_told(&mut self, revision: i64, promise: Promise) {
        let due = self.watch.next.map(|next| self.between(next, revision)).unwrap_or_default();
        let mut missing: Vec<_> = due
            .iter()
            .filter(|change| !self.told.contains(&(change.revision(), change.key())))
            .map(|change| (self.broken_by_gap(change.revision(), promise), *change))
            .collect();
        let count = missing.len();
        missing.dedup_by_key(|(promise, _)| *promise);
        for (promise, change) in missing {
            self.broken(
                promise,
                change,
                &format!("is left out, as one of {count} through revision {revision}"),
            );
        }
        self.watch.next = self.watch.next.max(Some(revision.saturating_add(1)));
    }

    /// The promise that is broken if a change at that revision is missing where `promise` called for it.
    fn broken_by_gap(&self, at: i64, promise: Promise) -> Promise {
        if promise != Promise::Reliable {
            promise
        } else if self.told.range((at, &[][..])..).next().is_some_and(|(told, _)| *told == at) {
            Promise::Atomic
        } else if self.watch.resumes && self.watch.first.is_none_or(|first| at < first) {
            Promise::Resumable
        } else {
            Promise::Reliable
        }
    }

    /// The changes in the revisions from one to another, both included.
    fn between(&self, from: i64, to: i64) -> &'a [&'a C] {
        let begin = self.truth.partition_point(|change| change.revision() < from);
        let end = self.truth.partition_point(|change| change.revision() <= to);
        self.truth.get(begin..end).unwrap_or_default()
    }
}
