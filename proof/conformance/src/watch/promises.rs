//! The judgement of a history: of each watcher by the rig's judge, and of the truth by the writes.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kvorum_rig::watch::{Breach, Judge, Promise};

use super::history::{Event, Message, Truth, Watcher, Write};
use crate::step::Keys;

/// A promise that was not kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which.
    pub promise: Promise,
    /// The name of the watcher; empty for what concerns the store.
    pub watcher: String,
    /// The course of events that breaks it.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "not {:?}: {}: {}", self.promise, self.watcher, self.text)
    }
}

/// Judges what one watcher was told.
pub fn check(truth: &Truth, watcher: &Watcher) -> Vec<Violation> {
    let of_its_keys = truth.revisions.values().flatten().filter(|event| watcher.keys.contains(&event.key));
    let as_asked = |event: &Event| Event {
        previous: event.previous.clone().filter(|_| watcher.with_previous),
        ..event.clone()
    };
    let due: Vec<_> = of_its_keys.map(as_asked).collect();
    let due: Vec<_> = due.iter().collect();
    let mut judge = Judge::new(&due);
    judge.opened(watcher.from);
    for message in &watcher.messages {
        match message {
            Message::Created { revision } => judge.created(*revision),
            Message::Events { revision, events, fragment } => {
                judge.events(events, watcher.resume_point(*revision, events), *fragment);
            }
            Message::Progress { revision } => judge.progress(*revision),
            Message::Resumed { from } => judge.opened(Some(*from)),
        }
    }
    let violation = |Breach { promise, text, .. }| Violation { promise, watcher: watcher.name.clone(), text };
    judge.finish(watcher.until).into_iter().map(violation).collect()
}

/// Judges the truth itself: each write that was answered happened at its revision, as
/// it was made, and nothing else did.
pub fn check_writes(truth: &Truth, writes: &[Write], keys: &Keys) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violated = |text: String| {
        violations.push(Violation { promise: Promise::Reliable, watcher: String::new(), text });
    };
    let changes_of = |events: &[Event]| -> BTreeMap<Bytes, Option<Bytes>> {
        events
            .iter()
            .map(|event| (event.key.clone(), event.put.as_ref().map(|put| put.value.clone())))
            .collect()
    };
    // Writes are told apart by their values, of which no two are alike.
    let mut unanswered: Vec<BTreeMap<Bytes, Option<Bytes>>> = Vec::new();
    let mut answered: BTreeMap<i64, &Write> = BTreeMap::new();
    for write in writes {
        match write.revision {
            Some(revision) => {
                if answered.insert(revision, write).is_some() {
                    violated(format!("two writes were answered with revision {revision}"));
                }
            }
            None => unanswered.push(write.changes.iter().cloned().collect()),
        }
    }
    for (revision, write) in &answered {
        let made: BTreeMap<_, _> = write.changes.iter().cloned().collect();
        match truth.revisions.get(revision) {
            None => violated(format!("the write answered with revision {revision} is lost: {made:?}")),
            Some(events) if !subset_with_deletions(&changes_of(events), &made) => {
                violated(format!("revision {revision} is {events:?} and not {made:?}"));
            }
            Some(_) => {}
        }
    }
    for (revision, events) in &truth.revisions {
        if answered.contains_key(revision) || !events.iter().any(|event| keys.contains(&event.key)) {
            continue;
        }
        // Each write explains one revision at most: none happens twice.
        let changes = changes_of(events);
        match unanswered.iter().position(|made| subset_with_deletions(&changes, made)) {
            Some(at) => drop(unanswered.swap_remove(at)),
            None => violated(format!("nobody wrote revision {revision}, or somebody did twice: {events:?}")),
        }
    }
    violations
}

/// True if these changes are those that were made; a deletion of an absent key is none.
fn subset_with_deletions(
    changes: &BTreeMap<Bytes, Option<Bytes>>,
    made: &BTreeMap<Bytes, Option<Bytes>>,
) -> bool {
    changes.iter().all(|(key, change)| made.get(key) == Some(change))
        && made.iter().all(|(key, change)| change.is_none() || changes.contains_key(key))
}
