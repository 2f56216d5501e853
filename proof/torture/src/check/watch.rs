//! The promises of etcd about watches, for every watcher against the order of all changes.
//!
//! The rig's judge knows the promises. Only here is the whole store known, so what a watcher is told of
//! the store's end and of compactions is judged here.

use std::collections::BTreeMap;

use kvorum_rig::watch::{Breach, Change, Judge};

use super::Verdict;
use super::event_order::{Fact, Truth};
use crate::history::{Event, History, WatchLog, WatchNote};

const CHECK: &str = "watch";

impl Change for Event {
    fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }

    fn revision(&self) -> i64 {
        self.mod_revision
    }
}

/// Judges all watchers.
pub(super) fn check(history: &History, truth: &Truth<'_>, verdict: &mut Verdict) {
    let mut by_request: BTreeMap<_, Vec<&WatchLog>> = BTreeMap::new();
    for watch in &history.watches {
        let request = (&watch.prefix, &watch.options.range_end, watch.options.prev_kv);
        by_request.entry(request).or_default().push(watch);
    }
    for ((.., prev_kv), watches) in by_request {
        let is_watched =
            |fact: &&Fact<'_>| watches.first().is_some_and(|watch| watch.covers(&fact.event.key));
        let expected = |fact: &Fact<'_>| {
            let previous = fact.before.filter(|_| prev_kv).cloned().map(Box::new);
            Event { previous, ..fact.event.clone() }
        };
        let events: Vec<_> = truth.facts().iter().filter(is_watched).map(expected).collect();
        let due: Vec<_> = events.iter().collect();
        for watch in watches {
            check_watcher(watch, &due, truth.last_revision(), verdict);
        }
    }
}

/// Judges one watcher by the changes of its keys, and by the `last` revision of the store.
fn check_watcher(watch: &WatchLog, due: &[&Event], last: i64, verdict: &mut Verdict) {
    let broken = |verdict: &mut Verdict, kind: &str, key: Option<&str>, text: &str| {
        verdict.problem((CHECK, kind), key, &[], || format!("watcher {}: {text}", watch.watcher));
    };
    verdict.count("watch.watchers", 1);
    let first = watch.notes.iter().find(|note| !matches!(note, WatchNote::Lost { .. }));
    if first.is_some_and(|note| !matches!(note, WatchNote::Opened { .. })) {
        broken(verdict, "malformed", None, "it is told something before it asks");
    }
    let mut judge = Judge::new(due);
    for note in &watch.notes {
        match note {
            WatchNote::Opened { from_revision, .. } => {
                verdict.count("watch.opened", 1);
                judge.opened(Some(*from_revision).filter(|from| *from > 0));
            }
            WatchNote::Created { revision, .. } => judge.created(*revision),
            WatchNote::Events { revision, events, .. } => {
                verdict.count("watch.messages", 1);
                verdict.count("watch.events", events.len() as u64);
                judge.events(events, *revision);
            }
            WatchNote::Progress { revision, .. } => {
                verdict.count("watch.progress", 1);
                if *revision > last {
                    let text = format!("progress names revision {revision}, and the last one is {last}");
                    broken(verdict, "bookmarkable", None, &text);
                }
                judge.progress(*revision);
            }
            WatchNote::Compacted { compact_revision: kept, .. } => {
                verdict.count("watch.compacted", 1);
                // All that there is may be compacted.
                if *kept > last + 1 {
                    let text =
                        format!("all before {kept} is said to be compacted, and the last revision is {last}");
                    broken(verdict, "compacted", None, &text);
                }
                if let Some(next) = judge.awaited().filter(|next| next >= kept) {
                    let text =
                        format!("it needs revision {next}, and is told that all before {kept} is compacted");
                    broken(verdict, "compacted", None, &text);
                }
            }
            WatchNote::Lost { .. } => {}
        }
    }
    verdict.count("watch.reached_the_end", u64::from(judge.awaited() > Some(last)));
    for Breach { promise, change, text } in judge.finish(watch.until) {
        broken(verdict, &format!("{promise:?}").to_lowercase(), Some(&change.key), &text);
    }
}
