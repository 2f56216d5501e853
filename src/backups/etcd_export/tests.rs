//! Exports a store as an etcd snapshot and reads it back.

use bytes::Bytes;
use kvorum_core::auth::{AuthChange, AuthStore, MONITORING, Permission, PermissionType, ROOT};
use kvorum_core::command::Command;
use kvorum_core::keyspace::KeyRange;
use kvorum_etcd_snapshot::{Event, Reader, Revision};
use kvorum_mvcc::{EngineOptions, Lease, Store};

use super::*;
use crate::node::replica::testing::{NOWHERE, Node, eventually};

fn store() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions::new(1 << 20, 1 << 19);
    let store = Store::open(dir.path(), &options).unwrap();
    (dir, store)
}

/// Puts or deletes keys, one revision each.
fn write_keys(store: &Store, changes: &[(&'static str, Option<&'static str>, i64)]) {
    let mut session = store.begin();
    for (key, value, lease) in changes {
        let key = Bytes::from_static(key.as_bytes());
        match value {
            Some(value) => session.put(key, Bytes::from_static(value.as_bytes()), *lease).map(|_| ()),
            None => session.delete(key).map(|_| ()),
        }
        .unwrap();
    }
    session.commit().unwrap();
}

fn export(store: &Store) -> Reader {
    let dump = store.dump().unwrap();
    let member = etcd::Member {
        id: 7,
        peer_urls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: false,
        name: "node-7".to_owned(),
        client_urls: Vec::new(),
    };
    let info = snapshot_info(&dump, None, vec![member]);
    let (sender, mut chunks) = mpsc::channel(1_000);
    // Nearly every version is spilled.
    let mut sorter = Sorter::new(tempfile::tempfile().unwrap(), 300);
    sort_versions(&dump, &mut sorter, |_, _| Ok(true), &sender).unwrap();
    stream(&dump, info, &mut sorter, &sender).unwrap();
    let mut saved = tempfile::tempfile().unwrap();
    while let Ok(chunk) = chunks.try_recv() {
        saved.write_all(&chunk.bytes).unwrap();
    }
    let reader = Reader::open(saved).unwrap();
    assert!(reader.has_checksum());
    reader
}

/// Returns all events as (revision, key, value of a put).
fn events(reader: &Reader) -> Vec<((i64, i64), String, Option<String>)> {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let rendered = reader.keys().map(|event| {
        let (Revision { main, sub }, event) = event.unwrap();
        let value = match &event {
            Event::Put(put) => Some(text(&put.value)),
            Event::Delete { .. } => None,
        };
        ((main, sub), text(event.key()), value)
    });
    rendered.collect()
}

#[test]
fn export_has_full_history_since_compaction() {
    let (_dir, store) = store();
    write_keys(
        &store,
        &[("b", Some("1"), 0), ("a", Some("2"), 0), ("gone", Some("3"), 0), ("b", Some("4"), 0)],
    );
    write_keys(&store, &[("gone", None, 0), ("c", Some("7"), 0), ("c", Some("8"), 0), ("a", None, 0)]);
    let reader = export(&store);
    assert_eq!(reader.info().compact_revision, None);
    assert_eq!(events(&reader).len(), 8);

    let mut session = store.begin();
    session.compact(7).unwrap();
    session.commit().unwrap();
    let reader = export(&store);
    assert_eq!(reader.revision().unwrap(), store.revision());
    assert_eq!(reader.info().compact_revision, Some(7));
    let put = |revision, key: &str, value: &str| ((revision, 0), key.to_owned(), Some(value.to_owned()));
    let expected = [
        put(3, "a", "2"),
        put(5, "b", "4"),
        put(7, "c", "7"),
        put(8, "c", "8"),
        ((9, 0), "a".to_owned(), None),
    ];
    assert_eq!(events(&reader), expected);
    assert_eq!(reader.members().map(|member| member.unwrap().id).collect::<Vec<_>>(), [7]);
}

#[test]
fn export_preserves_bumped_revision() {
    let (_dir, store) = store();
    write_keys(&store, &[("a", Some("1"), 0), ("b", Some("2"), 0), ("a", Some("3"), 0)]);
    let mut session = store.begin();
    session.bump_revision(1_000).unwrap();
    session.commit().unwrap();
    let reader = export(&store);
    // etcd uses the compact revision as the current one if no event is later.
    assert_eq!((reader.revision().unwrap(), reader.info().compact_revision), (1_000, Some(1_000)));
    let put = |revision, key: &str, value: &str| ((revision, 0), key.to_owned(), Some(value.to_owned()));
    assert_eq!(events(&reader), [put(3, "b", "2"), put(4, "a", "3")]);
    write_keys(&store, &[("c", Some("4"), 0)]);
    assert_eq!(events(&export(&store))[2], put(1_001, "c", "4"));
}

#[test]
fn compacted_writes_keep_their_shared_revision() {
    let (_dir, store) = store();
    let mut session = store.begin();
    let done: Result<(), StorageError> = session.at_one_revision(|session| {
        ["x", "y", "z"].into_iter().try_for_each(|key| session.put(key.into(), Bytes::new(), 0).map(|_| ()))
    });
    done.unwrap();
    session.commit().unwrap();
    write_keys(&store, &[("y", Some("later"), 0)]);
    let mut session = store.begin();
    session.compact(3).unwrap();
    session.commit().unwrap();
    let positions: Vec<_> = events(&export(&store)).into_iter().map(|(at, key, _)| (at, key)).collect();
    let expected = [((2, 0), "x"), ((2, 1), "z"), ((3, 0), "y")];
    assert_eq!(positions, expected.map(|(at, key)| (at, key.to_owned())));
}

/// Exports leases of 60 s with these IDs, each with one key. Those in `ended` have ended. Returns each lease's ID, TTL and
/// remaining TTL in the snapshot, and each key's lease.
fn export_leases(ids: &[i64], ended: &[i64]) -> (Vec<(i64, i64, i64)>, Vec<i64>) {
    let (_dir, store) = store();
    let mut session = store.begin();
    session.set_lease_clock(10_000);
    for &id in ids {
        session.set_lease(Lease {
            id,
            ttl: 60,
            expires_at: 15_000,
            ending: ended.contains(&id),
            mark: None,
            owner: 0,
        });
        session.put(id.to_string().into(), Bytes::new(), id).unwrap();
    }
    session.commit().unwrap();

    let reader = export(&store);
    let leases = reader.leases().map(Result::unwrap).map(|it| (it.id, it.ttl, it.remaining_ttl));
    let attached = reader.keys().map(|event| match event.unwrap().1 {
        Event::Put(put) => put.lease,
        Event::Delete { .. } => panic!("nothing was deleted"),
    });
    (leases.collect(), attached.collect())
}

#[test]
fn leases_are_exported_without_remaining_ttl() {
    assert_eq!(export_leases(&[4, -6], &[]), (vec![(4, 60, 0), (-6, 60, 0)], vec![4, -6]));
}

#[test]
fn ended_leases_are_replaced_by_a_short_one_with_an_unused_id() {
    let taken = 1 << 62;
    let substitute = taken + 1;
    let (leases, attached) = export_leases(&[4, 5, -6, -7, taken, i64::MAX], &[5, -7]);
    assert_eq!(leases, [(4, 60, 0), (taken, 60, 0), (substitute, 1, 0), (i64::MAX, 60, 0), (-6, 60, 0)]);
    assert_eq!(attached, [4, substitute, -6, substitute, taken, i64::MAX]);
}

#[test]
fn users_roles_and_alarms_are_exported_in_etcd_format() {
    let (_dir, store) = store();
    assert_eq!(export(&store).auth().unwrap(), etcd::Auth::default());
    let text = str::to_owned;
    let grant = |keys, right| AuthChange::GrantKeys {
        role: text("r"),
        grant: Permission { keys, permission: right },
    };
    let grant_role = |user, role| AuthChange::GrantRole { user: text(user), role: text(role) };
    let changes = [
        AuthChange::AddUser { name: text(ROOT), hash: text("$2a$04$hash"), no_password: false },
        AuthChange::AddUser { name: text("bob"), hash: String::new(), no_password: true },
        AuthChange::AddRole { name: text("r") },
        grant(KeyRange::One("a".into()), PermissionType::Read),
        grant(KeyRange::prefix("b"), PermissionType::Write),
        grant(KeyRange::From("c".into()), PermissionType::ReadWrite),
        grant_role("bob", "r"),
        grant_role("bob", MONITORING),
        grant_role(ROOT, ROOT),
        AuthChange::Enable,
    ];
    let auth_store = changes
        .iter()
        .fold(AuthStore::default(), |auth_store, change| auth_store.with_change(change).unwrap().unwrap());
    let mut session = store.begin();
    session.set_meta("access", auth_store.encode().unwrap());
    for (kind, member) in [(AlarmKind::NoSpace, 7), (AlarmKind::LowDisk, 7), (AlarmKind::Corrupt, 8)] {
        session.set_alarm(Alarm { kind, member }, true);
    }
    session.commit().unwrap();

    let reader = export(&store);
    let auth = reader.auth().unwrap();
    assert_eq!((auth.enabled, auth.revision), (true, auth_store.revision()));
    let users: Vec<_> =
        auth.users.iter().map(|user| (&*user.name, &*user.password, &user.roles[..])).collect();
    let granted = [text(MONITORING), text("r")];
    assert_eq!(users, [(&b"bob"[..], &b""[..], &granted[..]), (b"root", b"$2a$04$hash", &[text(ROOT)])]);
    assert!(auth.users[0].options.unwrap().no_password && !auth.users[1].options.unwrap().no_password);
    let permission = |kind, key: &'static str, range_end: &'static str| etcd::Permission {
        kind,
        key: key.into(),
        range_end: range_end.into(),
    };
    let permissions = vec![
        permission(etcd::Permission::READ, "a", ""),
        permission(etcd::Permission::WRITE, "b", "c"),
        permission(etcd::Permission::READ_WRITE, "c", "\0"),
    ];
    let monitoring = etcd::Role { name: MONITORING.into(), permissions: Vec::new() };
    assert_eq!(auth.roles, [monitoring, etcd::Role { name: "r".into(), permissions }]);
    let alarm = |member_id, kind| etcd::Alarm { member_id, kind };
    assert_eq!(reader.alarms().unwrap(), [alarm(7, etcd::Alarm::NOSPACE), alarm(8, etcd::Alarm::CORRUPT)]);
}

/// Returns a store with about 4 MB of values of `value_bytes`, which compress to almost nothing.
fn compressible_store(value_bytes: usize) -> (tempfile::TempDir, Store) {
    let (dir, store) = store();
    let mut session = store.begin();
    for number in 0..4_000_000 / value_bytes {
        session.put(number.to_string().into(), vec![b'v'; value_bytes].into(), 0).unwrap();
    }
    session.commit().unwrap();
    (dir, store)
}

/// Sorts `store` with a buffer of 1 MiB, on a disk with `available` bytes. Returns the error and the size of the file.
fn sort_within(store: &Store, available: u64) -> (Option<ExportError>, u64) {
    let file = tempfile::tempfile().unwrap();
    let size = || file.metadata().unwrap().len();
    let mut sorter = Sorter::new(file.try_clone().unwrap(), 1 << 20);
    let (sender, _chunks) = mpsc::channel(1);
    let result = sort_versions(&store.dump().unwrap(), &mut sorter, |_, next| Ok(next <= available), &sender);
    (result.err(), size())
}

#[test]
fn large_values_are_exported_and_need_no_disk_space() {
    let (_dir, store) = compressible_store(10_000);
    assert!(matches!(sort_within(&store, 0), (None, 0)));
    let values = events(&export(&store)).into_iter().map(|(_, _, value)| value.unwrap());
    assert!(values.eq(vec!["v".repeat(10_000); 400]));
}

#[test]
fn sort_of_small_values_is_compressed_and_takes_only_what_is_available() {
    let (_dir, store) = compressible_store(500);
    let (error, size) = sort_within(&store, 2 << 20);
    assert!(error.is_none() && (1..200_000).contains(&size), "{error:?}, {size} bytes");

    let (Some(error @ ExportError::Full), 0) = sort_within(&store, 500_000) else {
        panic!("it should fail before writing")
    };
    assert!(error.on_node(1).to_string().contains("`kvorum backup create`"));
}

#[test]
fn sort_and_count_stop_when_the_client_is_gone() {
    let (_dir, store) = compressible_store(500);
    let dump = store.dump().unwrap();
    let (sender, chunks) = mpsc::channel(1);
    let new_sorter = || Sorter::new(tempfile::tempfile().unwrap(), 1 << 20);
    let mut sorted = new_sorter();
    sort_versions(&dump, &mut sorted, |_, _| Ok(true), &sender).unwrap();

    drop(chunks);
    let sorting = sort_versions(&dump, &mut new_sorter(), |_, _| Ok(true), &sender);
    assert!(matches!(sorting, Err(ExportError::Cancelled)));
    let streaming = stream(&dump, snapshot_info(&dump, None, Vec::new()), &mut sorted, &sender);
    assert!(matches!(streaming, Err(ExportError::Cancelled)));
}

#[test]
fn export_is_aborted_on_a_nearly_full_disk_only_if_it_may_hold_the_space() {
    const MIB: u64 = 1 << 20;
    for (initial, free, file, is_aborted) in [
        (9_000, 320, 500, false),
        (9_000, 319, 0, true),
        (299, 289, 10, false),
        (275, 265, 10, true),
        (100, 68, 0, false),
        (100, 67, 0, true),
    ] {
        let space = DiskSpace::with(".".as_ref(), 256 * MIB, DiskUsage { free: free * MIB, total: u64::MAX });
        assert_eq!(
            threatens_reserve(&space, initial * MIB, file * MIB),
            is_aborted,
            "{initial} to {free} MiB"
        );
    }
}

#[test]
fn reserve_is_not_available_to_an_export() {
    let dir = tempfile::tempdir().unwrap();
    let usage = DiskUsage::query(dir.path()).unwrap();
    let has_room = |reserve| has_room(&DiskSpace::with(dir.path(), reserve, usage), 0, 1).unwrap();
    assert!(has_room(0));
    assert!(!has_room(usage.total));
}

#[tokio::test]
async fn export_that_fits_only_alone_waits_for_the_other() {
    use futures_util::FutureExt as _;

    let disk = ExportDisk::default();
    let is_full = std::cell::Cell::new(false);
    let sort = |file_lock| {
        let was_full = is_full.replace(true);
        async move { if was_full { Err(ExportError::Full) } else { Ok(file_lock) } }
    };
    let first = disk.sort_in_turn(sort).await.unwrap();
    let mut second = Box::pin(disk.sort_in_turn(sort));
    assert!(second.as_mut().now_or_never().is_none());
    is_full.set(false);
    drop(first);
    drop(second.await.unwrap());
    disk.sort_in_turn(sort).await.expect_err("there is no other export to wait for");
}

/// Returns a node with eight values of 200 kB at revisions 2 to 9, and its snapshot, whose writer waits for a reader.
fn node_with_unread_snapshot() -> (Node, EtcdSnapshot) {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    for number in 0..8 {
        node.run(node.anonymous().write(Command::put(number.to_string(), vec![b'v'; 200_000]))).unwrap();
    }
    let snapshot = node.run(async { node.anonymous().etcd_export().await?.create().await }).unwrap();
    (node, snapshot)
}

#[test]
fn writes_and_compactions_do_not_change_a_snapshot_that_is_being_read() {
    let (node, mut snapshot) = node_with_unread_snapshot();
    for number in 0..8 {
        node.run(node.anonymous().write(Command::put(number.to_string(), "new"))).unwrap();
    }
    node.run(node.anonymous().write(Command::new(kvorum_core::command::Write::Compact { revision: 17 })))
        .unwrap();

    let mut saved = tempfile::tempfile().unwrap();
    while let Some(chunk) = node.run(snapshot.next_chunk()).unwrap() {
        saved.write_all(&chunk.bytes).unwrap();
    }
    let values = events(&Reader::open(saved).unwrap()).into_iter().map(|(_, _, value)| value.unwrap());
    assert!(values.eq(vec!["v".repeat(200_000); 8]));
}

#[test]
fn snapshot_that_is_read_for_too_long_is_aborted_and_releases_its_permit() {
    let (node, mut snapshot) = node_with_unread_snapshot();
    let exports = &node.replica.service.backups.exports;
    let permits = exports.available_permits();
    node.run(snapshot.next_chunk()).unwrap();

    snapshot.limits.opened_at -= MAX_PINNED_TIME;
    for error in [node.run(snapshot.next_chunk()).unwrap_err(), node.run(snapshot.aborted())] {
        assert!(error.to_string().contains("within 60 minutes"), "{error}");
    }
    drop(snapshot);
    eventually(|| exports.available_permits() > permits);
}
