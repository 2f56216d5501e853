//! Checks the worked example in the crate's documentation against the stored bytes.

use std::time::{Duration, Instant};

use super::*;
use crate::engine::Scan;
use crate::schema::{CHANGES, CURRENT, HISTORY, StoredChange, split_history_key};

/// Describes each entry of a column family.
fn cell(store: &Store, family: &str, describe: impl Fn(&[u8], &[u8]) -> String) -> String {
    let mut cursor = store.shared.db.cursor(store.shared.family(family), Scan::default());
    let mut entries = Vec::new();
    cursor.first().unwrap();
    while let Some((key, value)) = cursor.entry() {
        entries.push(describe(key, value));
        cursor.step().unwrap();
    }
    entries.join("; ")
}

fn record(stored: &[u8]) -> String {
    let mod_revision = i64::from_le_bytes(stored[9..17].try_into().unwrap());
    format!("{}@{mod_revision}", stored[33..].escape_ascii())
}

fn assert_documented(store: &Store, command: &str) {
    let current = cell(store, CURRENT, |key, value| format!("{}: {}", key.escape_ascii(), record(value)));
    let changes = cell(store, CHANGES, |key, value| {
        let StoredChange { kind, key: name, replaced, .. } = StoredChange::decode(value).unwrap();
        let was = replaced.map_or_default(|replaced| format!(", was {}", record(replaced)));
        let revision = i64::from_be_bytes(key[..8].try_into().unwrap());
        format!("{revision}: {kind:?} {}{was}", name.escape_ascii()).to_lowercase()
    });
    let history = cell(store, HISTORY, |stored, _| {
        let mut key = Vec::new();
        let revision = split_history_key(stored, &mut key).unwrap();
        format!("{} at {revision}", key.escape_ascii())
    });
    let head = format!("revision {}, compacted {}", store.revision(), store.compacted_revision());
    let row = format!("| {command} | {current} | {changes} | {history} | {head} |").replace("  ", " ");
    assert!(include_str!("../lib.rs").contains(&row), "{row}");
}

#[test]
fn worked_example_shows_what_is_stored() {
    let (_dir, store) = fresh();
    put(&store, "a", "x");
    assert_documented(&store, "put a x");
    put(&store, "a", "y");
    assert_documented(&store, "put a y");
    delete(&store, "a");
    assert_documented(&store, "delete a");
    assert_eq!(value(&store, "a", Some(2)).unwrap(), "x");
    let mut session = store.begin();
    session.compact(3).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(600)).unwrap());
    assert_documented(&store, "compact 3");
}
