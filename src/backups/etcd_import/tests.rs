//! Imports snapshots in etcd's format and compares the result with a simple model of etcd.

use std::fs;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_core::auth::{MONITORING, Principal, ROOT};
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{Lease, RangeQuery, ReadError, ScanBudget};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::recovery::leases::{bump_revision, leased_keys};
use crate::store::apply::load_auth_store;

/// The leases in every snapshot. Keys may reference others, which count as expired.
const LEASES: [i64; 2] = [1, 2];

type State = BTreeMap<Bytes, Record>;
/// The changes of one revision: each key's value and lease, or `None` for a delete.
type Changes = BTreeMap<Bytes, Option<(Bytes, i64)>>;

/// A model of etcd that keeps its full history.
struct Etcd {
    events: Vec<(etcd::Revision, etcd::Event)>,
    /// The keys at each revision.
    states: BTreeMap<i64, State>,
}

impl Etcd {
    fn new() -> Self {
        Self { events: Vec::new(), states: BTreeMap::from([(1, State::new())]) }
    }

    fn revision(&self) -> i64 {
        *self.states.last_key_value().unwrap().0
    }

    /// Applies `changes` at one revision, unless they change nothing.
    fn change(&mut self, changes: Changes) {
        let main = self.revision() + 1;
        let mut state = self.states[&(main - 1)].clone();
        let mut events = Vec::new();
        for (key, wanted) in changes {
            let before = state.get(&key).cloned();
            let event = match (wanted, &before) {
                (None, None) => continue,
                (None, Some(_)) => {
                    state.remove(&key);
                    etcd::Event::Delete { key }
                }
                (Some((value, lease)), _) => {
                    let create_revision = before.as_ref().map_or(main, |before| before.create_revision);
                    let version = before.as_ref().map_or(1, |before| before.version + 1);
                    let record = Record { value, create_revision, mod_revision: main, version, lease };
                    state.insert(key.clone(), record.clone());
                    put(key, record)
                }
            };
            events.push((etcd::Revision { main, sub: events.len() as i64 }, event));
        }
        if !events.is_empty() {
            self.events.extend(events);
            self.states.insert(main, state);
        }
    }

    /// Puts one key at a new revision.
    fn set(&mut self, key: &'static str, value: impl Into<Bytes>, lease: i64) {
        self.change(Changes::from([(key.into(), Some((value.into(), lease)))]));
    }

    fn delete(&mut self, key: &'static str) {
        self.change(Changes::from([(key.into(), None)]));
    }

    /// Returns the keys that a restore at `revision` should produce.
    fn at(&self, revision: i64) -> State {
        self.states[&revision].clone()
    }

    /// Writes a snapshot into `dir`, compacted at `compacted` if that is above zero.
    fn save(&self, dir: &TempDir, compacted: i64) -> PathBuf {
        let events = self.events.iter().filter(|(revision, event)| {
            let is_left = |state: &State| match event {
                etcd::Event::Put(put) => {
                    state.get(&put.key).is_some_and(|record| record.mod_revision == revision.main)
                }
                etcd::Event::Delete { .. } => false,
            };
            revision.main >= compacted || is_left(&self.states[&compacted])
        });
        save(dir, compacted, events.cloned(), |_| {})
    }
}

fn put(key: Bytes, record: Record) -> etcd::Event {
    let Record { value, create_revision, mod_revision, version, lease } = record;
    etcd::Event::Put(etcd::KeyValue { key, create_revision, mod_revision, version, value, lease })
}

/// Writes a snapshot of these events, plus whatever `add` writes.
fn save(
    dir: &TempDir,
    compacted: i64,
    events: impl IntoIterator<Item = (etcd::Revision, etcd::Event)>,
    add: impl FnOnce(&mut etcd::Writer),
) -> PathBuf {
    let path = dir.path().join("snapshot.db");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
    let info = etcd::SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: Some(compacted).filter(|revision| *revision > 0),
        cluster_version: None,
        members: Vec::new(),
    };
    let mut writer = etcd::Writer::new(file, info).unwrap();
    for (revision, event) in events {
        writer.push(revision, &event).unwrap();
    }
    for id in LEASES {
        writer.lease(&etcd::Lease { id, ttl: 60 * id, remaining_ttl: 1 }).unwrap();
    }
    add(&mut writer);
    writer.finish().unwrap();
    path
}

fn small_options() -> EngineOptions {
    EngineOptions::new(1 << 20, 1 << 19)
}

/// Imports into a temporary directory and opens the result.
fn restored(file: &Path, to_revision: Option<i64>) -> (TempDir, Store, ImportSummary) {
    let dir = tempfile::tempdir().unwrap();
    let summary =
        build(file, dir.path(), to_revision, ChecksumPolicy::Required, false, &small_options()).unwrap();
    let store = Store::open(dir.path(), &small_options()).unwrap();
    (dir, store, summary)
}

/// Returns the error message from importing `file`.
fn import_error(file: &Path, to_revision: Option<i64>) -> String {
    let dir = tempfile::tempdir().unwrap();
    build(file, dir.path(), to_revision, ChecksumPolicy::Required, false, &small_options())
        .unwrap_err()
        .to_string()
}

fn state_of(store: &Store, at: Option<i64>) -> State {
    let everything = RangeQuery { at, ..RangeQuery::ALL };
    let page = store.range(&everything, &ScanBudget::unlimited()).unwrap();
    page.items.into_iter().map(|item| (item.key, item.record)).collect()
}

/// Uses few keys, so that they are deleted and recreated, sometimes several in one revision. Values are both
/// inline and large enough to be stored separately.
fn changes() -> impl Strategy<Value = Vec<Changes>> {
    let key = proptest::sample::select(vec!["a", "a\0", "b", "c"]).prop_map(Bytes::from);
    let value = prop_oneof![
        2 => vec(any::<u8>(), 0..5),
        1 => any::<u8>().prop_map(|byte| vec![byte; 1_024]),
    ];
    let change = proptest::option::of((value.prop_map(Bytes::from), 0..4_i64));
    vec(btree_map(key, change, 1..4), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn import_matches_model_at_every_revision(history in changes(), compacted in 0..6_i64) {
        let mut model = Etcd::new();
        for changes in history {
            model.change(changes);
        }
        let (last, compacted) = (model.revision(), compacted.min(model.revision()));
        let dir = tempfile::tempdir().unwrap();
        let file = model.save(&dir, compacted);
        for revision in compacted.max(1)..=last {
            let (_into, store, summary) = restored(&file, Some(revision));
            let expected = model.at(revision);
            prop_assert_eq!((summary.revision, summary.last_revision), (revision, last));
            prop_assert_eq!(summary.keys, expected.len() as u64);
            let had_another = |record: &&Record| record.lease == 3;
            let expired = expected.values().filter(had_another).count();
            prop_assert_eq!(summary.keys_expired, expired);
            prop_assert_eq!(store.lease(3).unwrap(), (expired > 0).then(|| Lease::ended(3)));
            prop_assert_eq!(store.revision(), revision);
            for lease in LEASES {
                let attached = expected.iter().filter(|(_, record)| record.lease == lease);
                let attached: Vec<_> = attached.map(|(key, _)| key.clone()).collect();
                prop_assert_eq!(store.lease_keys(lease, None, usize::MAX).unwrap(), attached);
            }
            prop_assert_eq!(state_of(&store, None), expected);
        }
    }

    #[test]
    fn import_with_history_reads_old_revisions_and_accepts_writes(
        history in changes(), compacted in 0..6_i64, further in changes(),
    ) {
        let mut model = Etcd::new();
        for changes in history {
            model.change(changes);
        }
        let (last, compacted) = (model.revision(), compacted.min(model.revision()));
        let (dir, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let summary = build(&model.save(&dir, compacted), into.path(), None, ChecksumPolicy::Required, true, &small_options()).unwrap();
        prop_assert_eq!((summary.revision, summary.keys), (last, model.at(last).len() as u64));
        let store = Store::open(into.path(), &small_options()).unwrap();
        for changes in further {
            model.change(changes.clone());
            repeat(&store, changes);
        }
        prop_assert_eq!(store.revision(), model.revision());
        for revision in compacted.max(1)..=model.revision() {
            prop_assert_eq!(state_of(&store, Some(revision)), model.at(revision));
        }
        let watched = store.events(compacted.max(1), usize::MAX, usize::MAX, None).unwrap();
        let watched = watched.iter().flat_map(|at| at.events.iter().map(|event| match &event.record {
            Some(record) => (at.revision, put(event.key.clone(), record.clone())),
            None => (at.revision, etcd::Event::Delete { key: event.key.clone() }),
        }));
        let events = model.events.iter().map(|(at, event)| (at.main, event.clone()));
        prop_assert_eq!(watched.collect::<Vec<_>>(), events.filter(|(at, _)| *at >= compacted).collect::<Vec<_>>());
        let before = store.get(b"a", Some(compacted - 1));
        let is_compacted = matches!(before, Err(ReadError::Compacted { .. }));
        prop_assert!(compacted < 2 || is_compacted);
    }
}

/// Applies the changes at one revision, as a node does for a transaction.
fn repeat(store: &Store, changes: Changes) {
    let mut session = store.begin();
    let made = session.at_one_revision(|session| {
        for (key, wanted) in changes {
            match wanted {
                Some((value, lease)) => session.put(key, value, lease).map(drop)?,
                None => session.delete(key).map(drop)?,
            }
        }
        Ok(())
    });
    made.unwrap();
    session.commit().unwrap();
}

#[test]
fn detached_keys_get_a_placeholder_that_is_live_only_at_the_last_revision() {
    let mut model = Etcd::new();
    model.set("released", "v", 1);
    model.set("held", "v", 2);
    model.set("plain", "v", 0);
    model.delete("released");
    let dir = tempfile::tempdir().unwrap();
    let file = save(&dir, 0, [], |writer| {
        for (revision, event) in model.events.clone() {
            writer.push_detached(revision, event).unwrap();
        }
    });

    for (revision, keys, is_ending) in [(5, &["held"][..], false), (4, &["held", "released"][..], true)] {
        let (_dir, store, summary) = restored(&file, Some(revision));
        assert_eq!(store.lease_keys(MIGRATION_LEASE, None, 9).unwrap(), keys);
        assert_eq!(store.lease(MIGRATION_LEASE).unwrap().unwrap().ending, is_ending);
        assert_eq!(summary.keys_expired, if is_ending { keys.len() } else { 0 });
    }

    // No cutover can follow a bump either.
    let (_dir, store, _) = restored(&file, None);
    assert_eq!(leased_keys(&store).unwrap().live, 0);
    bump_revision(&store, 0, 1_000).unwrap();
    assert_eq!(store.lease(MIGRATION_LEASE).unwrap().unwrap().ttl, 60);
    assert_eq!(leased_keys(&store).unwrap().live, 1);
}

#[test]
fn imported_state_supports_writes_compaction_and_reopen() {
    let mut model = Etcd::new();
    model.set("a", "old", 0);
    model.set("a", vec![1; 5_000], 1);
    model.set("b", "b", 2);
    let dir = tempfile::tempdir().unwrap();
    let (into, store, summary) = restored(&model.save(&dir, 0), None);
    assert_eq!(summary.to_string(), "revision 4 with 2 keys, 2 leases and 0 users");
    assert_eq!(summary.warnings(), Vec::<String>::new());
    assert_eq!((store.revision(), store.compacted_revision(), store.feature_level()), (4, 4, 1));
    // The full TTL, plus half a second of slack for the lease clock.
    let lease = |id, expires_at| Lease { id, ttl: 60 * id, expires_at, ending: false, mark: None, owner: 0 };
    assert_eq!(store.leases(0, 10).unwrap(), [lease(1, 60_500), lease(2, 120_500)]);
    assert_eq!(store.lease_clock().unwrap(), 0);

    let (_, hash) = store.state_hash();
    let mut session = store.begin();
    let done = session.put("a".into(), "new".into(), 0).unwrap();
    assert_eq!((done.revision, done.created, done.version), (5, false, 3));
    assert_eq!(session.delete("b".into()).unwrap(), Some(6));
    session.commit().unwrap();
    assert_eq!(state_of(&store, Some(4)), model.at(4));
    assert_eq!(store.hash_at(4).unwrap(), hash);
    let events = store.events(4, 10, usize::MAX, None).unwrap();
    let events: Vec<_> = events.iter().map(|events| (events.revision, events.events.len())).collect();
    assert_eq!(events, [(4, 1), (5, 1), (6, 1)]);

    let mut session = store.begin();
    session.compact(5).unwrap();
    session.commit().unwrap();
    assert!(store.wait_reclaimed(Instant::now() + Duration::from_secs(60)).unwrap());
    assert!(matches!(store.get(b"a", Some(4)), Err(ReadError::Compacted { oldest: 5, .. })));
    assert_eq!(state_of(&store, Some(5)).len(), 2);
    let mut session = store.begin();
    assert!(session.bump_revision(1_000).unwrap());
    session.commit().unwrap();
    drop(store);
    let store = Store::open(into.path(), &small_options()).unwrap();
    assert_eq!((store.revision(), store.compacted_revision()), (1_000, 1_000));
    let expected = Record { value: "new".into(), create_revision: 2, mod_revision: 5, version: 3, lease: 0 };
    assert_eq!(state_of(&store, None), State::from([("a".into(), expected)]));
}

#[test]
fn key_can_be_deleted_and_recreated_in_one_revision() {
    let record = |main, byte: u8| Record {
        value: vec![byte; 2_000].into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        lease: 1,
    };
    let events = [
        ((2, 0), put("k".into(), record(2, 1))),
        ((3, 0), put("k".into(), Record { create_revision: 2, version: 2, ..record(3, 2) })),
        ((3, 1), etcd::Event::Delete { key: "k".into() }),
        ((3, 2), put("k".into(), record(3, 3))),
    ];
    let events = events.map(|((main, sub), event)| (etcd::Revision { main, sub }, event));
    let dir = tempfile::tempdir().unwrap();
    let (_into, store, summary) = restored(&save(&dir, 0, events, |_| {}), None);
    assert_eq!((summary.keys, state_of(&store, None)), (1, State::from([("k".into(), record(3, 3))])));
    assert_eq!(store.lease_keys(1, None, 10).unwrap(), ["k"]);
}

#[test]
fn oversized_key_is_skipped_and_counted_once() {
    let mut model = Etcd::new();
    let long = |byte: u8| Bytes::from(vec![byte; KEY_BYTES_CEILING + 1]);
    let change =
        |key, value: Option<&'static str>| Changes::from([(key, value.map(|value| (Bytes::from(value), 0)))]);
    for value in [Some("1"), Some("2"), None] {
        model.change(change(long(b'x'), value));
    }
    for value in ["1", "2"] {
        model.change(change(long(b'y'), Some(value)));
        model.set("k", value, 0);
    }
    let dir = tempfile::tempdir().unwrap();
    let (_into, store, summary) = restored(&model.save(&dir, 0), None);
    assert_eq!((summary.keys, summary.keys_skipped), (1, 1));
    assert_eq!(state_of(&store, None).into_keys().collect::<Vec<_>>(), ["k"]);
    assert!(summary.warnings()[0].starts_with("1 key skipped"), "{:?}", summary.warnings());
}

#[test]
fn users_are_imported_with_fresh_peer_key() {
    let user = |name: &'static str, role: &str| etcd::User {
        name: name.into(),
        password: "hash".into(),
        roles: vec![role.to_owned()],
        options: None,
    };
    let kind = etcd::Permission::READ;
    let permission = etcd::Permission { kind, key: "a".into(), range_end: "b".into() };
    let role = |name: &'static str| etcd::Role { name: name.into(), permissions: vec![permission.clone()] };
    let auth = etcd::Auth {
        enabled: true,
        was_disabled: false,
        revision: 7,
        users: vec![user("root", ROOT), user("bob", "r")],
        roles: vec![role("r"), role(MONITORING)],
    };
    let dir = tempfile::tempdir().unwrap();
    let file = save(&dir, 0, [], |writer| {
        writer.auth(auth).unwrap();
        writer.alarms(vec![etcd::Alarm { member_id: 7, kind: etcd::Alarm::NOSPACE }]);
    });
    let (_into, store, summary) = restored(&file, None);
    assert_eq!((summary.users, summary.permissions_skipped, summary.alarms_skipped), (2, 1, 1));
    assert_eq!((summary.warnings().len(), store.alarms().len()), (2, 0));
    let auth_store = load_auth_store(&store).unwrap();
    assert!(auth_store.is_enabled() && auth_store.user("bob").unwrap().has_password());
    let bob = Principal::user("bob", auth_store.revision());
    assert_eq!(auth_store.authorize_read(&bob, &KeyRange::One("a".into())), None);
    assert!(auth_store.authorize_read(&bob, &KeyRange::One("b".into())).is_some());
    let key = auth_store.peer_key().unwrap().to_owned();
    assert!(key.starts_with(PEER_KEY_PREFIX) && key.len() > PEER_KEY_PREFIX.len() + 20);
    let (_into, store, _) = restored(&file, None);
    assert_ne!(
        load_auth_store(&store).unwrap().peer_key(),
        Some(key.as_str()),
        "each import generates a new key"
    );
}

#[test]
fn out_of_range_revision_error_names_available_range() {
    let mut model = Etcd::new();
    for value in ["1", "2", "3", "4"] {
        model.set("k", value, 0);
    }
    model.delete("k");
    let dir = tempfile::tempdir().unwrap();
    let file = model.save(&dir, 3);
    for revision in [i64::MIN, 0, 2, 7, i64::MAX] {
        let message = import_error(&file, Some(revision));
        assert!(
            message.contains(&format!("revision {revision} ")) && message.contains("from 3 to 6"),
            "{message}"
        );
    }
    for (revision, keys) in [(Some(3), 1), (None, 0)] {
        let (_into, _store, summary) = restored(&file, revision);
        assert_eq!(summary.keys, keys);
    }
}

#[test]
fn missing_or_wrong_checksum_requires_opt_in() {
    let mut model = Etcd::new();
    model.set("k", "v", 0);
    let dir = tempfile::tempdir().unwrap();
    let file = model.save(&dir, 0);
    let mut bytes = fs::read(&file).unwrap();
    let database = bytes.len() - 32;
    fs::write(&file, &bytes[..database]).unwrap();
    let message = import_error(&file, None);
    assert!(message.contains("--skip-hash-check") && message.contains("snapshot.db"), "{message}");
    let into = tempfile::tempdir().unwrap();
    assert_eq!(
        build(&file, into.path(), None, ChecksumPolicy::Optional, false, &small_options()).unwrap().keys,
        1
    );
    // A second import into the same directory would mix two states.
    let mixed = build(&file, into.path(), None, ChecksumPolicy::Optional, false, &small_options())
        .unwrap_err()
        .to_string();
    assert!(mixed.contains("choose an empty directory"), "{mixed}");

    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&file, bytes).unwrap();
    let into = tempfile::tempdir().unwrap();
    for checksum in [ChecksumPolicy::Required, ChecksumPolicy::Optional] {
        let message =
            build(&file, into.path(), None, checksum, false, &small_options()).unwrap_err().to_string();
        assert!(message.contains("`etcdutl hashkv`") && message.contains("--skip-hash-check"), "{message}");
    }
    let summary = build(&file, into.path(), None, ChecksumPolicy::Skipped, false, &small_options()).unwrap();
    assert!(summary.keys == 1 && summary.warnings()[0].contains("checksum is wrong"), "{summary:?}");
    assert!(import_error(&dir.path().join("nowhere.db"), None).contains("nowhere.db"));
}

#[test]
fn invalid_change_is_rejected() {
    let record = |main| Record {
        value: Bytes::new(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        lease: 0,
    };
    let at = |main, sub| etcd::Revision { main, sub };
    let dir = tempfile::tempdir().unwrap();
    for (revision, expected) in [
        (at(1, 0), "at revision 1"),
        (at(2, i64::MAX), "at revision 2"),
        (at(MAX_BUMPED_REVISION + 1, 0), "at revision 4503599627370497"),
    ] {
        let event = put("k".into(), record(revision.main));
        let message = import_error(&save(&dir, 0, [(revision, event)], |_| {}), None);
        assert!(message.contains(expected) && message.contains("invalid change"), "{message}");
    }
}

#[test]
fn takeover_scan_refuses_only_current_keys_without_their_lease_in_either_order() {
    let mut model = Etcd::new();
    for (key, lease) in [("deleted", 3), ("moved", 3), ("moved", 1), ("orphan", 0), ("orphan", 3)] {
        model.set(key, vec![0; 5_000], lease);
    }
    model.delete("deleted");
    let dir = tempfile::tempdir().unwrap();
    for is_running in [false, true] {
        let report = crate::takeover::import::scan(&model.save(&dir, 0), is_running).unwrap();
        assert!((25_000..26_000).contains(&report.state_bytes), "{report:?}");
        let [refusal] = &report.refusals[..] else { panic!("{report:?}") };
        assert!(refusal.contains(r#""orphan" has a lease that does not exist (such keys: 1)"#), "{refusal}");
    }
}
