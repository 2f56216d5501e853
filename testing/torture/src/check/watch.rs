//! Watch checker: verifies etcd's watch guarantees for every watcher against the event order.
//!
//! The harness's `WatchChecker` implements the guarantees. Only this module knows the whole store, so it also
//! checks progress notifications and compaction errors against the store's last revision.

use std::collections::BTreeMap;

use kvorum_harness::watch::{Change, WatchChecker, WatchViolation};

use super::Verdict;
use super::reference_order::{EventOrder, KeyChange};
use crate::history::{Event, History, WatchLog, WatchLogEntry};

const CHECK: &str = "watch";

impl Change for Event {
    fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }

    fn revision(&self) -> i64 {
        self.mod_revision
    }
}

/// Checks all watchers.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let mut by_request: BTreeMap<_, Vec<&WatchLog>> = BTreeMap::new();
    for watch in &history.watches {
        let request = (&watch.prefix, &watch.options.range_end, watch.options.prev_kv);
        by_request.entry(request).or_default().push(watch);
    }
    for ((.., prev_kv), watches) in by_request {
        let is_watched = |key_change: &&KeyChange<'_>| {
            watches.first().is_some_and(|watch| watch.covers(&key_change.event.key))
        };
        let expected = |key_change: &KeyChange<'_>| {
            let previous = key_change.before.filter(|_| prev_kv).cloned().map(Box::new);
            Event { previous, ..key_change.event.clone() }
        };
        let events: Vec<_> = order.key_changes().iter().filter(is_watched).map(expected).collect();
        let expected: Vec<_> = events.iter().collect();
        for watch in watches {
            check_watcher(watch, &expected, order.last_revision(), verdict);
        }
    }
}

/// Checks one watcher against the `expected` events for its keys and the store's `last` revision.
fn check_watcher(watch: &WatchLog, expected: &[&Event], last: i64, verdict: &mut Verdict) {
    let report = |verdict: &mut Verdict, kind: &str, key: Option<&str>, text: &str| {
        verdict.problem((CHECK, kind), key, &[], || format!("watcher {}: {text}", watch.watcher));
    };
    verdict.count("watch.watchers", 1);
    let first = watch.entries.iter().find(|entry| !matches!(entry, WatchLogEntry::Lost { .. }));
    if first.is_some_and(|entry| !matches!(entry, WatchLogEntry::Opened { .. })) {
        report(verdict, "malformed", None, "received a response before opening a watch");
    }
    let mut checker = WatchChecker::new(expected);
    for entry in &watch.entries {
        match entry {
            WatchLogEntry::Opened { from_revision, .. } => {
                verdict.count("watch.opened", 1);
                checker.opened(Some(*from_revision).filter(|from| *from > 0));
            }
            WatchLogEntry::Created { revision, .. } => checker.created(*revision),
            WatchLogEntry::Events { revision, events, .. } => {
                verdict.count("watch.messages", 1);
                verdict.count("watch.events", events.len() as u64);
                checker.events(events, *revision);
            }
            WatchLogEntry::Progress { revision, .. } => {
                verdict.count("watch.progress", 1);
                if *revision > last {
                    let text = format!(
                        "progress notification for revision {revision}, but the last revision is {last}"
                    );
                    report(verdict, "bookmarkable", None, &text);
                }
                checker.progress(*revision);
            }
            WatchLogEntry::Compacted { compact_revision, .. } => {
                verdict.count("watch.compacted", 1);
                // The entire history may have been compacted.
                if *compact_revision > last + 1 {
                    let text = format!(
                        "revisions before {compact_revision} reported as compacted, but the last revision is {last}"
                    );
                    report(verdict, "compacted", None, &text);
                }
                if let Some(next) = checker.next_revision().filter(|next| next >= compact_revision) {
                    let text = format!(
                        "canceled because revisions before {compact_revision} are compacted, but it only needs revision {next}"
                    );
                    report(verdict, "compacted", None, &text);
                }
            }
            WatchLogEntry::Lost { .. } => {}
        }
    }
    verdict.count("watch.reached_the_end", u64::from(checker.next_revision() > Some(last)));
    for WatchViolation { guarantee, change, text } in checker.finish(watch.until) {
        report(verdict, &format!("{guarantee:?}").to_lowercase(), Some(&change.key), &text);
    }
}
