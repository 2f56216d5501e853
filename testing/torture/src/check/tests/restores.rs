//! Restored states, valid and invalid.

use std::collections::BTreeMap;

use super::{assert_valid, check, kinds, valid_history};
use crate::history::{History, RestoreTarget, RestoredState};

/// Returns the state of the valid history at `revision`, as a restore would produce it.
fn restored(revision: i64) -> RestoredState {
    let history = valid_history();
    let mut records = BTreeMap::new();
    for event in history.watches[0].events().filter(|event| event.mod_revision <= revision) {
        match &event.record {
            Some(record) => drop(records.insert(event.key.clone(), record.clone())),
            None => drop(records.remove(&event.key)),
        }
    }
    RestoredState { wanted: RestoreTarget::Revision(revision), revision, records }
}

fn history_with(state: RestoredState) -> History {
    History { restored: vec![state], ..valid_history() }
}

#[test]
fn restore_of_every_revision_passes() {
    let verdict = assert_valid(&History { restored: (1..=15).map(restored).collect(), ..valid_history() });
    assert_eq!(verdict.counted("restores.states"), 15);
    assert!(verdict.counted("restores.records") > 50);
    let by_time = RestoredState { wanted: RestoreTarget::Time(600), ..restored(15) };
    assert_valid(&history_with(by_time));
}

#[test]
fn restore_may_omit_only_leases_that_expired_later() {
    // The lock of revision 10 expired with its lease; that of revision 12 still exists at the end.
    for (revision, is_allowed) in [(10, true), (12, false)] {
        let mut state = restored(revision);
        state.records.get_mut("lock/l").expect("the lock was held").lease = 0;
        let verdict = check(&history_with(state));
        assert_eq!(verdict.passed(), is_allowed, "{revision}: {verdict}");
        assert_eq!(verdict.counted("restores.leases_that_ended_later"), u64::from(is_allowed));
    }
}

#[test]
fn restore_violations_are_detected() {
    type Mutation = (&'static str, fn(&mut History));
    let mutations: [Mutation; 6] = [
        ("restores/record", |history| {
            let records = &mut history.restored[0].records;
            records.get_mut("reg/a").expect("the key exists").version += 1;
        }),
        ("restores/record", |history| {
            let records = &mut history.restored[0].records;
            let record = records["reg/a"].clone();
            records.insert("reg/z".to_owned(), record);
        }),
        ("restores/lost-key", |history| drop(history.restored[0].records.remove("reg/a"))),
        ("restores/wrong-revision", |history| history.restored[0].wanted = RestoreTarget::Revision(14)),
        ("restores/future-revision", |history| history.restored[0].revision = 16),
        ("restores/too-late", |history| {
            history.restored[0].wanted = RestoreTarget::Time(400);
            let last = history.operations.last_mut().expect("the history is not empty");
            (last.start, last.end) = (900_000_000, 900_000_001);
        }),
    ];
    for (expected, mutate) in mutations {
        let mut history = history_with(restored(15));
        mutate(&mut history);
        let verdict = check(&history);
        assert!(
            kinds(&verdict).iter().any(|kind| kind == expected),
            "{expected} was not detected:\n{verdict}"
        );
    }
}
