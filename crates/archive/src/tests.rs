//! Writing, cataloging and pruning archives, in a directory and in memory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use object_store::path::Path as ObjectPath;
use tempfile::TempDir;

use super::*;
use crate::object_io::Objects;
use crate::position::Link;

const CLUSTER: &str = "00000000000000ab";
const HOUR_MS: u64 = 3_600_000;

/// Returns the position before entry `index`, in a log with one revision and one second per entry.
fn at(index: u64) -> Position {
    Position { index, revision: index as i64, time_ms: 1_000 * index }
}

fn segment(begin: u64, end: u64, previous: &str) -> Segment {
    let header = SegmentHeader {
        node_id: 1,
        release: "0.1.0".to_owned(),
        begin: at(begin),
        end: at(end),
        state_hash: end,
        samples: Vec::new(),
        previous: previous.to_owned(),
    };
    Segment { header, entries: Bytes::from(format!("{begin} to {end}")) }
}

async fn write_base(archive: &Archive, index: u64, content: Vec<u8>) {
    let mut base = archive.write_base(&at(index)).await.unwrap();
    base.write(content.into()).await.unwrap();
    base.finish().await.unwrap();
}

/// Reads a whole base backup.
async fn read_base(archive: &Archive, index: u64) -> Result<Vec<u8>, ArchiveError> {
    let mut base = archive.read_base(&at(index)).await?;
    let mut content = Vec::new();
    while let Some(chunk) = base.next().await? {
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

fn in_dir(key: Option<Key>) -> (TempDir, Target) {
    let dir = tempfile::tempdir().unwrap();
    let target = Target::open(dir.path().to_str().unwrap(), key).unwrap();
    (dir, target)
}

fn in_memory(key: Option<Key>) -> (InMemory, Archive) {
    let store = InMemory::new();
    let objects = Objects::new(Box::new(store.clone()), ObjectPath::default(), "memory", None, key);
    (store, Target::new(objects).archive(CLUSTER))
}

/// Returns the path of an object in the archive.
fn object(dir: &str, index: u64) -> String {
    format!("{CLUSTER}/{dir}/{}", at(index).name())
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    entries.map(|name| name.into_string().unwrap()).collect()
}

/// Reads the segments starting at `index`.
async fn read_from(archive: &Archive, index: u64) -> Vec<Segment> {
    let mut read = Vec::new();
    for segment in archive.segments(&at(index)).await.unwrap() {
        read.push(archive.read_segment(&segment).await.unwrap());
    }
    read
}

#[tokio::test]
async fn delayed_write_from_deposed_leader_is_harmless() {
    for key in [None, Some(Key::repeating(1))] {
        let (_dir, target) = in_dir(key);
        let archive = target.archive(CLUSTER);
        assert_eq!(archive.end().await.unwrap(), None);
        write_base(&archive, 10, b"state".to_vec()).await;
        assert_eq!(
            archive.end().await.unwrap(),
            Some(ChainEnd { position: at(10), checksum: String::new() })
        );

        let first = segment(10, 15, "");
        let checksum = archive.append(&first).await.unwrap();
        assert_eq!(archive.append(&first).await.unwrap(), checksum, "a retry is idempotent");
        assert_eq!(
            archive.end().await.unwrap(),
            Some(ChainEnd { position: at(15), checksum: checksum.clone() })
        );
        let late = segment(15, 18, &checksum);
        let second = segment(15, 20, &checksum);
        let checksum = archive.append(&second).await.unwrap();
        let third = segment(20, 25, &checksum);
        let checksum = archive.append(&third).await.unwrap();
        let end = ChainEnd { position: at(25), checksum };
        assert_eq!(archive.stray_segment(&at(10), &end).await.unwrap(), None);

        archive.append(&late).await.unwrap();
        assert_eq!(read_from(&archive, 10).await, [first, second.clone(), third.clone()]);
        assert_eq!(read_from(&archive, 11).await, [second, third]);
        assert_eq!(archive.end().await.unwrap().as_ref(), Some(&end));
        archive.verify_chain(&at(10)).await.unwrap();
        let stray = archive.stray_segment(&at(10), &end).await.unwrap().unwrap();
        assert_eq!(archive.read_segment(&stray).await.unwrap(), late);

        write_base(&archive, 25, b"state".to_vec()).await;
        assert_eq!(archive.end().await.unwrap(), Some(end), "the chain continues across a base");
    }
}

#[tokio::test]
async fn base_is_visible_once_finished_and_round_trips() {
    let content: Vec<u8> = (0..20_000_001_u32).map(|at| (at / 5) as u8).collect();
    for key in [None, Some(Key::repeating(1))] {
        let (dir, target) = in_dir(key);
        let archive = target.archive(CLUSTER);
        let mut base = archive.write_base(&at(10)).await.unwrap();
        for chunk in content.chunks(3_000_000) {
            base.write(Bytes::copy_from_slice(chunk)).await.unwrap();
        }
        assert!(archive.bases().await.unwrap().is_empty());
        let bytes = base.finish().await.unwrap();
        assert_eq!(archive.bases().await.unwrap(), [StoredObject::base(at(10), bytes)]);
        assert!(read_base(&archive, 10).await.unwrap() == content);

        let mut aborted = archive.write_base(&at(20)).await.unwrap();
        aborted.write(Bytes::from_static(b"state")).await.unwrap();
        aborted.abort().await;
        assert_eq!(names(&dir.path().join(CLUSTER).join("base")), [at(10).name()]);
        let mode = fs::metadata(dir.path().join(CLUSTER)).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "only the owner has access");
    }
}

#[tokio::test]
async fn corrupt_and_missing_objects_are_reported_by_name() {
    let (dir, target) = in_dir(None);
    let archive = target.archive(CLUSTER);
    write_base(&archive, 10, b"state".to_vec()).await;
    archive.append(&segment(10, 15, "")).await.unwrap();
    let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
    let name = archive.segment_name(&stored);
    let path = dir.path().join(&name);
    let whole = fs::read(&path).unwrap();
    let mut changed = whole.clone();
    *changed.last_mut().unwrap() ^= 1;
    for corrupt in [&changed[..], &whole[..whole.len() - 1], b""] {
        fs::write(&path, corrupt).unwrap();
        let error = archive.read_segment(&stored).await.unwrap_err();
        assert!(matches!(error, ArchiveError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains(&name), "{error}");
    }
    assert!(
        matches!(archive.end().await, Err(ArchiveError::Corrupt { .. })),
        "the chain cannot be continued"
    );
    fs::write(dir.path().join(object("base", 10)), "").unwrap();
    assert!(matches!(read_base(&archive, 10).await, Err(ArchiveError::Corrupt { .. })));
    assert!(matches!(read_base(&archive, 11).await, Err(ArchiveError::Missing { .. })));
}

#[tokio::test]
async fn renamed_object_is_rejected() {
    for key in [None, Some(Key::repeating(1))] {
        let (store, archive) = in_memory(key.clone());
        archive.append(&segment(10, 15, "")).await.unwrap();
        write_base(&archive, 10, b"state".to_vec()).await;
        let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
        // Every part of the name is checked.
        let another = Link { end: 15, previous: 1, own: 2 };
        for other in
            [StoredObject { begin: at(20), ..stored }, StoredObject { link: Some(another), ..stored }]
        {
            let [from, to] = [&stored, &other].map(|it| ObjectPath::from(archive.segment_name(it)));
            store.copy(&from, &to).await.unwrap();
            assert!(matches!(archive.read_segment(&other).await, Err(ArchiveError::Corrupt { .. })));
        }
        let (from, to) = (ObjectPath::from(object("base", 10)), ObjectPath::from(object("base", 20)));
        store.copy(&from, &to).await.unwrap();
        // Only encryption binds a base to its name.
        assert_eq!(read_base(&archive, 20).await.is_err(), key.is_some());
    }
}

#[tokio::test]
async fn encrypted_objects_need_their_key() {
    let (dir, target) = in_dir(Some(Key::repeating(1)));
    let location = dir.path().to_str().unwrap();
    let archive = target.archive(CLUSTER);
    write_base(&archive, 10, b"state".to_vec()).await;
    archive.append(&segment(10, 15, "")).await.unwrap();
    let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
    for key in [None, Some(Key::repeating(2))] {
        let archive = Target::open(location, key).unwrap().archive(CLUSTER);
        assert!(matches!(archive.read_segment(&stored).await, Err(ArchiveError::WrongKey { .. })));
        assert!(matches!(read_base(&archive, 10).await, Err(ArchiveError::WrongKey { .. })));
        assert!(matches!(archive.confirm().await, Err(ArchiveError::WrongKey { .. })));
    }
}

#[tokio::test]
async fn unencrypted_objects_are_accepted_only_until_given_time() {
    let (dir, target) = in_dir(None);
    let with_key = |until_ms| {
        let key = Key::repeating(1).unencrypted_until(until_ms);
        Target::open(dir.path().to_str().unwrap(), Some(key)).unwrap().archive(CLUSTER)
    };
    let (plain, encrypted) = (target.archive(CLUSTER), with_key(None));
    write_base(&plain, 10, b"state".to_vec()).await;
    let checksum = plain.append(&segment(10, 15, "")).await.unwrap();
    let checksum = plain.append(&segment(15, 20, &checksum)).await.unwrap();
    // An encrypted segment that continues an unencrypted chain.
    encrypted.append(&segment(20, 25, &checksum)).await.unwrap();
    let segments = plain.segments(&at(10)).await.unwrap();
    let errors = [
        read_base(&encrypted, 10).await.err(),
        encrypted.read_segment(&segments[0]).await.err(),
        encrypted.end().await.err(),
        encrypted.catalog().await.err(),
        encrypted.verify_chain(&at(10)).await.err(),
        with_key(Some(14_999)).read_segment(&segments[1]).await.err(),
    ];
    assert!(errors.iter().all(|it| matches!(it, Some(ArchiveError::Unencrypted { .. }))), "{errors:?}");

    write_base(&encrypted, 30, b"state".to_vec()).await;
    assert_eq!(encrypted.catalog().await.unwrap().windows, [window(30, 30)]);
    let trusting = with_key(Some(15_000));
    assert_eq!(trusting.catalog().await.unwrap().windows, [window(10, 25), window(30, 30)]);
    assert_eq!(read_from(&trusting, 10).await.len(), 3);
}

#[tokio::test]
async fn forged_markers_and_test_restores_are_ignored_with_a_key() {
    let (dir, target) = in_dir(None);
    let key = Key::repeating(1).unencrypted_until(Some(u64::MAX));
    let encrypted = Target::open(dir.path().to_str().unwrap(), Some(key)).unwrap();
    let (plain, own, other) = (target.archive(CLUSTER), encrypted.archive(CLUSTER), "00000000000000cd");
    plain.record_predecessor(other).await.unwrap();
    encrypted.archive(other).record_predecessor("00000000000000ef").await.unwrap();
    let [from, to] = [other, CLUSTER].map(|it| dir.path().join(it).join("former/00000000000000ef"));
    fs::copy(from, to).unwrap();
    assert!(own.predecessors().await.unwrap().is_empty());

    plain
        .claim_test_restore(7, &TestRestoreRecord { finished_ms: Some(1), ..record(9, 0) })
        .await
        .unwrap()
        .unwrap();
    assert_eq!(own.last_test_restore().await.unwrap(), None);
    assert!(
        own.claim_test_restore(7, &record(1, 2)).await.unwrap().is_some(),
        "the day's test restore is still due"
    );
}

/// Returns an archive whose log from 30 to 40 was lost.
async fn with_a_gap() -> (InMemory, Archive) {
    let (store, archive) = in_memory(None);
    let mut checksum = String::new();
    for (begin, end) in [(10, 15), (15, 20), (20, 30), (40, 45), (45, 50)] {
        // The first segment after the gap has no predecessor.
        let previous = if begin == 40 { "" } else { checksum.as_str() };
        checksum = archive.append(&segment(begin, end, previous)).await.unwrap();
    }
    for index in [10, 20, 40] {
        write_base(&archive, index, b"state".to_vec()).await;
    }
    (store, archive)
}

/// Returns the path of the segment that starts at `index`.
async fn segment_path(archive: &Archive, index: u64) -> ObjectPath {
    let segments = archive.segments(&at(index)).await.unwrap();
    assert_eq!(segments[0].begin, at(index));
    ObjectPath::from(archive.segment_name(&segments[0]))
}

fn window(from: u64, to: u64) -> Window {
    Window { from: at(from), to: at(to) }
}

#[tokio::test]
async fn catalog_shows_gap_before_next_base() {
    let (store, archive) = with_a_gap().await;
    let catalog = archive.catalog().await.unwrap();
    assert_eq!(catalog.windows, [window(10, 30), window(40, 50)]);
    assert_eq!((catalog.bases, catalog.segments), (3, 5));
    let listed = [archive.bases().await.unwrap(), archive.segments(&at(0)).await.unwrap()].concat();
    assert_eq!(catalog.bytes, listed.iter().map(|stored| stored.bytes).sum::<u64>());
    // A base without segments is a window of a single position.
    write_base(&archive, 60, b"state".to_vec()).await;
    assert_eq!(archive.catalog().await.unwrap().windows.last(), Some(&window(60, 60)));
    // The window ends where a corrupt segment starts.
    store.put(&segment_path(&archive, 20).await, "spoiled".into()).await.unwrap();
    assert_eq!(archive.catalog().await.unwrap().windows[0], window(10, 20));
}

#[tokio::test]
async fn catalog_ends_a_window_at_a_lost_segment() {
    let (store, archive) = with_a_gap().await;
    let checksum = archive.end().await.unwrap().unwrap().checksum;
    archive.append(&segment(50, 55, &checksum)).await.unwrap();
    for lost in [10, 45] {
        store.delete(&segment_path(&archive, lost).await).await.unwrap();
    }
    assert_eq!(archive.catalog().await.unwrap().windows, [window(10, 10), window(20, 30), window(40, 45)]);
}

#[tokio::test]
async fn chain_verification_accepts_gap_and_reports_hole() {
    let (store, archive) = with_a_gap().await;
    archive.verify_chain(&at(10)).await.unwrap();
    // The last segment before a base, whose absence could pass for a gap.
    store.delete(&segment_path(&archive, 15).await).await.unwrap();
    let hole = archive.verify_chain(&at(10)).await.unwrap_err();
    let lost = object("log", 15);
    assert!(matches!(&hole, ArchiveError::Missing { object, .. } if *object == lost), "{hole}");
    archive.verify_chain(&at(20)).await.unwrap();
}

#[tokio::test]
async fn prune_keeps_retention_window_and_each_bases_log() {
    let (store, archive) = with_a_gap().await;
    assert_eq!(archive.prune(9_000, 1).await.unwrap(), Pruned::default(), "all bases are newer");
    let pruned = archive.prune(25_000, 1).await.unwrap();
    assert_eq!(pruned.objects, 3);
    assert_eq!(archive.catalog().await.unwrap().windows, [window(20, 30), window(40, 50)]);

    // Simulate a prune interrupted between deleting a base and its log.
    store.delete(&ObjectPath::from(object("base", 20))).await.unwrap();
    assert_eq!(archive.catalog().await.unwrap().windows, [window(40, 50)]);
    assert_eq!(archive.prune(25_000, 1).await.unwrap().objects, 1);
    let remaining = archive.segments(&at(0)).await.unwrap();
    assert_eq!(remaining.iter().map(|segment| segment.begin).collect::<Vec<_>>(), [at(40), at(45)]);

    assert_eq!(archive.prune(u64::MAX, 1).await.unwrap().objects, 0, "the latest base is always kept");

    let (_, archive) = with_a_gap().await;
    let pruned = archive.prune(u64::MAX, 3).await.unwrap();
    assert_eq!(pruned, Pruned::default(), "a clock that is far ahead deletes nothing");
}

fn record(node_id: u64, started_ms: u64) -> TestRestoreRecord {
    let (base, end, failure) = (Some(at(10)), None, None);
    TestRestoreRecord {
        node_id,
        started_ms,
        finished_ms: None,
        base,
        end,
        keys: 7,
        bytes: 70,
        error: failure,
    }
}

#[tokio::test]
async fn test_restore_is_claimed_once_per_day_unless_it_fails() {
    let (_, archive) = in_memory(Some(Key::repeating(1)));
    let claim = |node_id, hour| {
        let archive = &archive;
        async move { archive.claim_test_restore(20_000, &record(node_id, hour * HOUR_MS)).await.unwrap() }
    };
    let first = claim(1, 0).await.unwrap();
    assert_eq!(claim(2, 1).await, None, "it is running on another node");
    assert_eq!(archive.last_test_restore().await.unwrap(), None);

    let second = claim(2, 5).await.unwrap();
    let failed = TestRestoreRecord {
        finished_ms: Some(6 * HOUR_MS),
        error: Some("no room".to_owned()),
        ..record(2, 5 * HOUR_MS)
    };
    archive.report_test_restore(&second, &failed).await.unwrap();
    assert_eq!(archive.last_test_restore().await.unwrap(), Some(failed));
    assert_eq!(claim(3, 7).await, None, "a failure blocks retries for a while");

    let third = claim(3, 11).await.unwrap();
    let good = TestRestoreRecord { finished_ms: Some(12 * HOUR_MS), ..record(3, 11 * HOUR_MS) };
    archive.report_test_restore(&third, &good).await.unwrap();
    assert_eq!(claim(1, 23).await, None, "it is done");
    assert_eq!(archive.last_test_restore().await.unwrap(), Some(good.clone()));

    assert!(archive.claim_test_restore(20_001, &record(1, 24 * HOUR_MS)).await.unwrap().is_some());
    assert_eq!(
        archive.last_test_restore().await.unwrap(),
        Some(good.clone()),
        "the next one has not finished"
    );

    // A node whose clock is a century ahead.
    let started_ms = 2_000_000 * HOUR_MS;
    let early = archive.claim_test_restore(80_000, &record(2, started_ms)).await.unwrap().unwrap();
    archive
        .report_test_restore(
            &early,
            &TestRestoreRecord { finished_ms: Some(started_ms), ..record(2, started_ms) },
        )
        .await
        .unwrap();
    assert_eq!(archive.last_test_restore().await.unwrap(), Some(good), "it does not hide the others");
    assert!(first < second && second < third);
}

#[tokio::test]
async fn prune_keeps_test_restores_of_latest_day() {
    let (_, archive) = in_memory(None);
    write_base(&archive, 10, b"state".to_vec()).await;
    for day in [3, 4, 5] {
        archive.claim_test_restore(day, &record(1, day * 24 * HOUR_MS)).await.unwrap().unwrap();
    }
    assert_eq!(archive.prune(4 * 24 * HOUR_MS, 1).await.unwrap().objects, 1);
    assert_eq!(archive.prune(9 * 24 * HOUR_MS, 1).await.unwrap().objects, 1);
    assert_eq!(archive.prune(9 * 24 * HOUR_MS, 1).await.unwrap().objects, 0);
}

#[tokio::test]
async fn predecessors_are_recorded() {
    for key in [None, Some(Key::repeating(1))] {
        let (_, archive) = in_memory(key);
        assert!(archive.predecessors().await.unwrap().is_empty());
        for predecessor in ["00000000000000ef", "00000000000000cd", "00000000000000ef"] {
            archive.record_predecessor(predecessor).await.unwrap();
        }
        assert_eq!(archive.predecessors().await.unwrap(), ["00000000000000cd", "00000000000000ef"]);
    }
}

#[tokio::test]
async fn confirming_a_timeline_supersedes_the_others() {
    let (_, main) = in_memory(None);
    let (one, other) = (main.new_timeline(), main.new_timeline());
    assert!(one.timelines().await.unwrap().is_empty());
    for timeline in [&main, &one, &other] {
        write_base(timeline, 10, b"state".to_vec()).await;
    }
    let names =
        |timelines: &[Archive]| timelines.iter().map(|it| it.cluster_id().to_owned()).collect::<Vec<_>>();
    let mut siblings = names(&[one.clone(), other.clone()]);
    siblings.sort();
    assert_eq!(names(&one.timelines().await.unwrap()), [vec![CLUSTER.to_owned()], siblings].concat());
    // The latest confirmation wins.
    assert_eq!(other.confirm().await.unwrap().len(), 2);
    one.confirm().await.unwrap();
    assert!(one.predecessors().await.unwrap().contains(&other.cluster_id().to_owned()));
    assert_eq!(other.predecessors().await.unwrap(), [CLUSTER]);
    assert!(main.predecessors().await.unwrap().is_empty());
}

#[tokio::test]
async fn target_parses_locations_and_lists_clusters() {
    let (dir, target) = in_dir(None);
    target.probe().await.unwrap();
    assert!(names(dir.path()).is_empty(), "the probe leaves nothing behind");
    let timeline = format!("{CLUSTER}-0123abcd");
    for cluster in ["00000000000000cd", CLUSTER, &timeline, "lost+found", "00000000000000AB"] {
        write_base(&target.archive(cluster), 10, b"state".to_vec()).await;
    }
    assert_eq!(target.clusters().await.unwrap(), [CLUSTER, &timeline, "00000000000000cd"]);

    let path = dir.path().to_str().unwrap();
    assert_eq!(target.location(), path);
    let file = dir.path().join("a.backup");
    fs::write(&file, "").unwrap();
    assert!([path, &format!("file://{path}"), "s3://backups/kv"].into_iter().all(Target::is_target));
    let others = [file.to_str().unwrap(), "/no/such/dir", "https://example.org", "", "file://host/a"];
    assert!(!others.into_iter().any(Target::is_target));
    for location in ["gs://b", "", "file:a", "s3://", "s3://a/b//c", file.to_str().unwrap()] {
        let error = Target::open(location, None).unwrap_err();
        assert!(matches!(error, ArchiveError::Location { .. }), "{location}: {error}");
    }
}

/// The CLI of one release writes it for the nodes of another.
#[tokio::test]
async fn permit_for_a_new_archive_keeps_its_name() {
    let (dir, target) = in_dir(None);
    let hour = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600;

    let first_hour = hour();
    target.archive(CLUSTER).permit_new().await.unwrap();
    let found = names(dir.path());
    assert!((first_hour..=hour()).any(|hour| found == [format!("new-{CLUSTER}-{hour}")]), "{found:?}");
}
