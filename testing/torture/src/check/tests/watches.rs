//! Watch logs that satisfy the guarantees, and logs with one violation each.

use super::{assert_valid, check, kinds, valid_history};
use crate::history::{ClientApi, Event, History, WatchLog, WatchLogEntry};

fn opened(from_revision: i64) -> WatchLogEntry {
    WatchLogEntry::Opened { at: 0, node: 1, from_revision }
}

fn progress(revision: i64) -> WatchLogEntry {
    WatchLogEntry::Progress { at: 9_000_000_000, revision }
}

fn compacted(compact_revision: i64) -> WatchLogEntry {
    WatchLogEntry::Compacted { at: 9_000_000_000, compact_revision }
}

fn lost() -> WatchLogEntry {
    WatchLogEntry::Lost { at: 9_000_000_000, reason: "reset".to_owned() }
}

/// Returns one response with the events of `revisions` under the prefix `only`.
fn message(revisions: &[i64], only: &str) -> WatchLogEntry {
    let history = valid_history();
    let all: Vec<Event> = history.watches[1].events().cloned().collect();
    let mut events = Vec::new();
    for revision in revisions {
        let at_revision = all.iter().filter(|event| event.mod_revision == *revision);
        events.extend(at_revision.filter(|event| event.key.starts_with(only)).cloned());
    }
    assert!(!events.is_empty(), "no events under {only:?} at {revisions:?}");
    WatchLogEntry::Events { at: 9_000_000_000, revision: revisions[revisions.len() - 1], events }
}

/// Returns one response with the events of `revisions`, and `revision` in its header.
fn with_header(revision: i64, revisions: &[i64], only: &str) -> WatchLogEntry {
    let WatchLogEntry::Events { at, events, .. } = message(revisions, only) else { panic!("no events") };
    WatchLogEntry::Events { at, revision, events }
}

fn created(revision: i64) -> WatchLogEntry {
    WatchLogEntry::Created { at: 0, revision }
}

fn with_watcher(prefix: &str, entries: Vec<WatchLogEntry>) -> History {
    let mut history = valid_history();
    history.operations.push(crate::history::Operation::unobserved_compaction(1, 0, 5));
    history.watches.push(WatchLog::new(9, ClientApi::Grpc, prefix.to_owned(), entries));
    history
}

#[test]
fn watch_valid_streams_pass() {
    for (prefix, entries) in [
        ("", vec![opened(2), message(&[2], ""), message(&[3, 4], ""), progress(4), lost()]),
        ("", vec![opened(2), message(&[2, 3], ""), lost(), opened(3), message(&[3], "")]),
        ("", vec![lost(), opened(4), progress(3), message(&[4], "")]),
        ("reg/", vec![opened(0), message(&[4], "reg/"), message(&[5], "reg/"), progress(13)]),
        ("reg/", vec![opened(6), progress(13), message(&[14], "reg/"), progress(15 - 1)]),
        ("bank/", vec![opened(2), message(&[2, 13], "bank/"), progress(15)]),
        ("", vec![opened(2), compacted(3), opened(3), message(&[3], "")]),
        ("", vec![opened(2), message(&[2], ""), compacted(5), opened(5), message(&[5], "")]),
        ("nothing/", vec![opened(2), progress(15)]),
        // A header may skip past revisions that changed no watched key.
        ("bank/", vec![opened(2), with_header(12, &[2], "bank/"), message(&[13], "bank/")]),
        // `created` is a resume point only for a watch without a start revision.
        ("", vec![opened(2), created(15), message(&[2], "")]),
        ("", vec![opened(0), created(3), lost(), opened(4), created(1), message(&[4], "")]),
    ] {
        assert_valid(&with_watcher(prefix, entries));
    }
}

#[test]
fn watch_violations_are_detected() {
    let mut forged = message(&[3], "");
    if let WatchLogEntry::Events { events, .. } = &mut forged {
        events[0].record.as_mut().expect("the event is a put").version = 2;
    }
    let mut invented = message(&[3], "reg/");
    if let WatchLogEntry::Events { events, .. } = &mut invented {
        events[0].key = "reg/z".to_owned();
    }
    let mut twice = message(&[3], "reg/");
    if let WatchLogEntry::Events { events, .. } = &mut twice {
        let event = events[0].clone();
        events.push(event);
    }
    for (expected, prefix, entries) in [
        ("watch/ordered", "reg/", vec![opened(3), message(&[4], "reg/"), message(&[3], "reg/")]),
        ("watch/ordered", "", vec![opened(2), message(&[3, 2], "")]),
        ("watch/unique", "", vec![opened(2), message(&[2], ""), message(&[2], "")]),
        ("watch/unique", "reg/", vec![opened(2), twice]),
        ("watch/reliable", "", vec![opened(2), message(&[2], ""), message(&[4], "")]),
        ("watch/reliable", "", vec![opened(0), message(&[2], ""), message(&[4], "")]),
        ("watch/reliable", "reg/", vec![opened(2), message(&[3], "reg/"), message(&[5], "reg/")]),
        ("watch/resumable", "", vec![opened(2), message(&[3], "")]),
        ("watch/resumable", "", vec![opened(2), message(&[2, 3], ""), lost(), opened(4), message(&[5], "")]),
        ("watch/resumable", "", vec![opened(2), message(&[2, 3], ""), lost(), opened(4), message(&[3], "")]),
        ("watch/atomic", "", vec![opened(2), message(&[2], "bank/a"), message(&[2], "bank/b")]),
        ("watch/atomic", "bank/", vec![opened(2), message(&[2], "bank/"), message(&[13], "bank/a")]),
        ("watch/bookmarkable", "", vec![opened(2), message(&[2], ""), progress(3)]),
        ("watch/bookmarkable", "", vec![opened(2), message(&[2], ""), progress(3), message(&[3], "")]),
        ("watch/bookmarkable", "reg/", vec![opened(0), progress(4), message(&[4], "reg/")]),
        ("watch/bookmarkable", "nothing/", vec![opened(2), progress(16)]),
        ("watch/faithful", "base/", vec![opened(2), message(&[3], "reg/")]),
        ("watch/faithful", "reg/", vec![opened(2), forged]),
        ("watch/faithful", "reg/", vec![opened(2), invented]),
        ("watch/compacted", "", vec![opened(5), compacted(5)]),
        ("watch/compacted", "", vec![opened(2), message(&[2], ""), compacted(3)]),
        ("watch/compacted", "", vec![opened(2), compacted(17)]),
        ("compaction/premature", "", vec![opened(2), compacted(6)]),
        ("watch/monotonic", "", vec![opened(2), with_header(15, &[2], ""), message(&[3], "")]),
        ("watch/monotonic", "", vec![opened(2), message(&[2], ""), progress(3), message(&[3], "")]),
        ("watch/monotonic", "", vec![opened(0), created(3), message(&[3], "")]),
        (
            "watch/monotonic",
            "",
            vec![opened(2), message(&[2, 3], ""), progress(1), lost(), opened(2), message(&[2], "")],
        ),
        ("watch/seamless", "", vec![opened(2), with_header(15, &[2], "")]),
        ("watch/seamless", "", vec![opened(2), with_header(2, &[2, 3], "")]),
        ("watch/seamless", "", vec![opened(2), message(&[2, 3], ""), lost(), opened(4), progress(1)]),
        ("watch/seamless", "", vec![opened(10), progress(4)]),
        ("watch/seamless", "", vec![opened(0), created(3), message(&[5], "")]),
        ("watch/malformed", "", vec![message(&[2], "")]),
    ] {
        let verdict = check(&with_watcher(prefix, entries.clone()));
        assert!(kinds(&verdict).iter().any(|kind| kind == expected), "{expected} {entries:?}:\n{verdict}");
    }
}

/// Returns the kinds of violations after `edit` has changed the log of the added watcher.
fn violations(prefix: &str, entries: Vec<WatchLogEntry>, edit: impl FnOnce(&mut WatchLog)) -> Vec<String> {
    let mut history = with_watcher(prefix, entries);
    edit(history.watches.last_mut().unwrap());
    kinds(&check(&history))
}

#[test]
fn watcher_must_receive_every_event_through_its_final_revision() {
    let until =
        |revision| violations("", vec![opened(2), message(&[2], "")], |log| log.until = Some(revision));
    assert!(until(2).is_empty());
    assert_eq!(until(3), ["watch/reliable"]);
}

#[test]
fn key_and_range_watchers_receive_exactly_their_keys() {
    let run = |end: &str, sent| {
        let entries = vec![opened(2), message(&[2], sent)];
        violations("bank/a", entries, |log| log.options.range_end = Some(end.to_owned()))
    };
    for end in ["", "bank/b"] {
        assert!(run(end, "bank/a").is_empty());
        assert_eq!(run(end, "bank/"), ["watch/faithful"]);
    }
    assert!(run("bank0", "bank/").is_empty());
    assert!(run("bank0", "bank/a").contains(&"watch/atomic".to_owned()));
}

#[test]
fn previous_record_must_be_correct_and_requested() {
    let history = valid_history();
    let versions: Vec<_> = history.watches[1].events().filter(|event| event.key == "bank/a").collect();
    let run = |prev_kv, previous: Option<&Event>| {
        let previous = previous.and_then(|event| event.record.clone()).map(Box::new);
        let events = vec![Event { previous, ..versions[1].clone() }];
        let entries = vec![opened(13), WatchLogEntry::Events { at: 9_000_000_000, revision: 13, events }];
        violations("bank/a", entries, |log| log.options.prev_kv = prev_kv)
    };
    assert!(run(true, Some(versions[0])).is_empty());
    for (prev_kv, previous) in [(true, None), (true, Some(versions[1])), (false, Some(versions[0]))] {
        assert_eq!(run(prev_kv, previous), ["watch/faithful"]);
    }
}
