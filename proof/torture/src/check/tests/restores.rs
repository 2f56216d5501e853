//! Restored states: true ones, and lies about them.

use std::collections::BTreeMap;

use super::{assert_sound, check, kinds, sound};
use crate::history::{History, Moment, RestoredState};

/// The state at a revision of the sound history, as a restore would give it.
fn restored(revision: i64) -> RestoredState {
    let history = sound();
    let mut records = BTreeMap::new();
    for event in history.watches[0].events().filter(|event| event.mod_revision <= revision) {
        match &event.record {
            Some(record) => drop(records.insert(event.key.clone(), record.clone())),
            None => drop(records.remove(&event.key)),
        }
    }
    RestoredState { wanted: Moment::Revision(revision), revision, records }
}

fn with(state: RestoredState) -> History {
    History { restored: vec![state], ..sound() }
}

#[test]
fn the_state_of_every_revision_is_believed() {
    let verdict = assert_sound(&History { restored: (1..=15).map(restored).collect(), ..sound() });
    assert_eq!(verdict.counted("restores.states"), 15);
    assert!(verdict.counted("restores.records") > 50);
    let by_time = RestoredState { wanted: Moment::Time(600), ..restored(15) };
    assert_sound(&with(by_time));
}

#[test]
fn a_lease_may_be_missing_if_it_ended_later_and_in_no_other_case() {
    // The lock of revision 10 ended with its lease, and that of revision 12 is there at the end.
    for (revision, may_be) in [(10, true), (12, false)] {
        let mut state = restored(revision);
        state.records.get_mut("lock/l").expect("it was held").lease = 0;
        let verdict = check(&with(state));
        assert_eq!(verdict.passed(), may_be, "{revision}: {verdict}");
        assert_eq!(verdict.counted("restores.leases_that_ended_later"), u64::from(may_be));
    }
}

#[test]
fn lies_about_restored_states() {
    type Lie = (&'static str, fn(&mut History));
    let lies: [Lie; 6] = [
        ("restores/record", |history| {
            let records = &mut history.restored[0].records;
            records.get_mut("reg/a").expect("it is there").version += 1;
        }),
        ("restores/record", |history| {
            let records = &mut history.restored[0].records;
            let record = records["reg/a"].clone();
            records.insert("reg/z".to_owned(), record);
        }),
        ("restores/lost-key", |history| drop(history.restored[0].records.remove("reg/a"))),
        ("restores/wrong-revision", |history| history.restored[0].wanted = Moment::Revision(14)),
        ("restores/future-revision", |history| history.restored[0].revision = 16),
        ("restores/too-late", |history| {
            history.restored[0].wanted = Moment::Time(400);
            let last = history.operations.last_mut().expect("there are some");
            (last.begun, last.ended) = (900_000_000, 900_000_001);
        }),
    ];
    for (expected, lie) in lies {
        let mut history = with(restored(15));
        lie(&mut history);
        let verdict = check(&history);
        assert!(kinds(&verdict).iter().any(|kind| kind == expected), "{expected} was not found:\n{verdict}");
    }
}
