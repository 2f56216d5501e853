//! Archives as leaders write them, in a folder and in memory, and as they are looked at and pruned.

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

/// The position before an entry of a log in which each entry is a revision and takes a second.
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
        marks: Vec::new(),
        previous: previous.to_owned(),
    };
    Segment { header, entries: Bytes::from(format!("{begin} to {end}")) }
}

async fn write_base(archive: &Archive, index: u64, content: Vec<u8>) {
    let mut base = archive.write_base(&at(index)).await.unwrap();
    base.write(content.into()).await.unwrap();
    base.finish().await.unwrap();
}

/// Reads a base to its end.
async fn read_base(archive: &Archive, index: u64) -> Result<Vec<u8>, ArchiveError> {
    let mut base = archive.read_base(&at(index)).await?;
    let mut content = Vec::new();
    while let Some(piece) = base.next().await? {
        content.extend_from_slice(&piece);
    }
    Ok(content)
}

fn in_folder(key: Option<Key>) -> (TempDir, Target) {
    let folder = tempfile::tempdir().unwrap();
    let target = Target::open(folder.path().to_str().unwrap(), key).unwrap();
    (folder, target)
}

fn in_memory(key: Option<Key>) -> (InMemory, Archive) {
    let store = InMemory::new();
    let objects = Objects::new(Box::new(store.clone()), ObjectPath::default(), "memory", None, key);
    (store, Target::new(objects).archive(CLUSTER))
}

/// The place of an object of the archive.
fn object(folder: &str, index: u64) -> String {
    format!("{CLUSTER}/{folder}/{}", at(index).name())
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    entries.map(|name| name.into_string().unwrap()).collect()
}

/// The segments that are read from a position on.
async fn read_from(archive: &Archive, index: u64) -> Vec<Segment> {
    let mut read = Vec::new();
    for segment in archive.segments(&at(index)).await.unwrap() {
        read.push(archive.read_segment(&segment).await.unwrap());
    }
    read
}

#[tokio::test]
async fn what_a_leader_that_has_gone_sends_late_spoils_nothing() {
    for key in [None, Some(Key::of(1))] {
        let (_folder, target) = in_folder(key);
        let archive = target.archive(CLUSTER);
        assert_eq!(archive.end().await.unwrap(), None);
        write_base(&archive, 10, b"state".to_vec()).await;
        assert_eq!(archive.end().await.unwrap(), Some(End { position: at(10), sum: String::new() }));

        let first = segment(10, 15, "");
        let sum = archive.append(&first).await.unwrap();
        assert_eq!(archive.append(&first).await.unwrap(), sum, "its answer may have been lost");
        assert_eq!(archive.end().await.unwrap(), Some(End { position: at(15), sum: sum.clone() }));
        let late = segment(15, 18, &sum);
        let second = segment(15, 20, &sum);
        let sum = archive.append(&second).await.unwrap();
        let third = segment(20, 25, &sum);
        let sum = archive.append(&third).await.unwrap();
        let end = End { position: at(25), sum };
        assert_eq!(archive.stray(&at(10), &end).await.unwrap(), None);

        archive.append(&late).await.unwrap();
        assert_eq!(read_from(&archive, 10).await, [first, second.clone(), third.clone()]);
        assert_eq!(read_from(&archive, 11).await, [second, third]);
        assert_eq!(archive.end().await.unwrap().as_ref(), Some(&end));
        archive.trace(&at(10)).await.unwrap();
        let stray = archive.stray(&at(10), &end).await.unwrap().unwrap();
        assert_eq!(archive.read_segment(&stray).await.unwrap(), late);

        write_base(&archive, 25, b"state".to_vec()).await;
        assert_eq!(archive.end().await.unwrap(), Some(end), "the log leads on over a base");
    }
}

#[tokio::test]
async fn a_base_is_there_once_it_is_finished_and_comes_back_whole() {
    let content: Vec<u8> = (0..20_000_001_u32).map(|at| (at / 5) as u8).collect();
    for key in [None, Some(Key::of(1))] {
        let (folder, target) = in_folder(key);
        let archive = target.archive(CLUSTER);
        let mut base = archive.write_base(&at(10)).await.unwrap();
        for piece in content.chunks(3_000_000) {
            base.write(Bytes::copy_from_slice(piece)).await.unwrap();
        }
        assert!(archive.bases().await.unwrap().is_empty());
        let bytes = base.finish().await.unwrap();
        assert_eq!(archive.bases().await.unwrap(), [Stored::base(at(10), bytes)]);
        assert!(read_base(&archive, 10).await.unwrap() == content);

        let mut given_up = archive.write_base(&at(20)).await.unwrap();
        given_up.write(Bytes::from_static(b"state")).await.unwrap();
        given_up.abort().await;
        assert_eq!(names(&folder.path().join(CLUSTER).join("base")), [at(10).name()]);
        let mode = fs::metadata(folder.path().join(CLUSTER)).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "it is nobody else's business");
    }
}

#[tokio::test]
async fn damaged_and_missing_objects_are_told_by_name() {
    let (folder, target) = in_folder(None);
    let archive = target.archive(CLUSTER);
    write_base(&archive, 10, b"state".to_vec()).await;
    archive.append(&segment(10, 15, "")).await.unwrap();
    let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
    let name = archive.segment_name(&stored);
    let path = folder.path().join(&name);
    let whole = fs::read(&path).unwrap();
    let mut changed = whole.clone();
    *changed.last_mut().unwrap() ^= 1;
    for spoiled in [&changed[..], &whole[..whole.len() - 1], b""] {
        fs::write(&path, spoiled).unwrap();
        let error = archive.read_segment(&stored).await.unwrap_err();
        assert!(matches!(error, ArchiveError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains(&name), "{error}");
    }
    assert!(matches!(archive.end().await, Err(ArchiveError::Damaged { .. })), "nothing can follow it");
    fs::write(folder.path().join(object("base", 10)), "").unwrap();
    assert!(matches!(read_base(&archive, 10).await, Err(ArchiveError::Damaged { .. })));
    assert!(matches!(read_base(&archive, 11).await, Err(ArchiveError::Missing { .. })));
}

#[tokio::test]
async fn an_object_under_the_name_of_another_is_refused() {
    for key in [None, Some(Key::of(1))] {
        let (store, archive) = in_memory(key.clone());
        archive.append(&segment(10, 15, "")).await.unwrap();
        write_base(&archive, 10, b"state".to_vec()).await;
        let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
        // Each part of the name tells.
        let another = Link { end: 15, previous: 1, own: 2 };
        for other in [Stored { begin: at(20), ..stored }, Stored { link: Some(another), ..stored }] {
            let [from, to] = [&stored, &other].map(|it| ObjectPath::from(archive.segment_name(it)));
            store.copy(&from, &to).await.unwrap();
            assert!(matches!(archive.read_segment(&other).await, Err(ArchiveError::Damaged { .. })));
        }
        let (from, to) = (ObjectPath::from(object("base", 10)), ObjectPath::from(object("base", 20)));
        store.copy(&from, &to).await.unwrap();
        // Only sealing knows the names of bases.
        assert_eq!(read_base(&archive, 20).await.is_err(), key.is_some());
    }
}

#[tokio::test]
async fn sealed_objects_need_their_key() {
    let (folder, target) = in_folder(Some(Key::of(1)));
    let location = folder.path().to_str().unwrap();
    let archive = target.archive(CLUSTER);
    write_base(&archive, 10, b"state".to_vec()).await;
    archive.append(&segment(10, 15, "")).await.unwrap();
    let stored = archive.segments(&at(10)).await.unwrap().pop().unwrap();
    for key in [None, Some(Key::of(2))] {
        let archive = Target::open(location, key).unwrap().archive(CLUSTER);
        assert!(matches!(archive.read_segment(&stored).await, Err(ArchiveError::Sealed { .. })));
        assert!(matches!(read_base(&archive, 10).await, Err(ArchiveError::Sealed { .. })));
        assert!(matches!(archive.confirm().await, Err(ArchiveError::Sealed { .. })));
    }
}

#[tokio::test]
async fn with_a_key_parts_without_a_seal_count_only_up_to_the_time_that_is_named() {
    let (folder, target) = in_folder(None);
    let with_key = |until_ms| {
        let key = Key::of(1).unsealed_until(until_ms);
        Target::open(folder.path().to_str().unwrap(), Some(key)).unwrap().archive(CLUSTER)
    };
    let (plain, sealed) = (target.archive(CLUSTER), with_key(None));
    write_base(&plain, 10, b"state".to_vec()).await;
    let sum = plain.append(&segment(10, 15, "")).await.unwrap();
    let sum = plain.append(&segment(15, 20, &sum)).await.unwrap();
    // A sealed segment that continues an unsealed chain.
    sealed.append(&segment(20, 25, &sum)).await.unwrap();
    let segments = plain.segments(&at(10)).await.unwrap();
    let refusals = [
        read_base(&sealed, 10).await.err(),
        sealed.read_segment(&segments[0]).await.err(),
        sealed.end().await.err(),
        sealed.survey().await.err(),
        sealed.trace(&at(10)).await.err(),
        with_key(Some(14_999)).read_segment(&segments[1]).await.err(),
    ];
    assert!(refusals.iter().all(|it| matches!(it, Some(ArchiveError::Unsealed { .. }))), "{refusals:?}");

    write_base(&sealed, 30, b"state".to_vec()).await;
    assert_eq!(sealed.survey().await.unwrap().windows, [window(30, 30)]);
    let trusting = with_key(Some(15_000));
    assert_eq!(trusting.survey().await.unwrap().windows, [window(10, 25), window(30, 30)]);
    assert_eq!(read_from(&trusting, 10).await.len(), 3);
}

#[tokio::test]
async fn with_a_key_no_note_and_no_check_counts_that_somebody_else_has_put_there() {
    let (folder, target) = in_folder(None);
    let key = Key::of(1).unsealed_until(Some(u64::MAX));
    let sealed = Target::open(folder.path().to_str().unwrap(), Some(key)).unwrap();
    let (plain, own, other) = (target.archive(CLUSTER), sealed.archive(CLUSTER), "00000000000000cd");
    plain.succeed(other).await.unwrap();
    sealed.archive(other).succeed("00000000000000ef").await.unwrap();
    let [from, to] = [other, CLUSTER].map(|it| folder.path().join(it).join("former/00000000000000ef"));
    fs::copy(from, to).unwrap();
    assert!(own.formers().await.unwrap().is_empty());

    plain.claim_check(7, &Check { finished_ms: Some(1), ..check(9, 0) }).await.unwrap().unwrap();
    assert_eq!(own.last_check().await.unwrap(), None);
    assert!(own.claim_check(7, &check(1, 2)).await.unwrap().is_some(), "the day's test is still to be made");
}

/// An archive of which the log from 30 to 40 was lost.
async fn with_a_gap() -> (InMemory, Archive) {
    let (store, archive) = in_memory(None);
    let mut sum = String::new();
    for (begin, end) in [(10, 15), (15, 20), (20, 30), (40, 45), (45, 50)] {
        // Behind the gap, no segment is before.
        let previous = if begin == 40 { "" } else { sum.as_str() };
        sum = archive.append(&segment(begin, end, previous)).await.unwrap();
    }
    for index in [10, 20, 40] {
        write_base(&archive, index, b"state".to_vec()).await;
    }
    (store, archive)
}

/// The place of the segment that begins there.
async fn place_of(archive: &Archive, index: u64) -> ObjectPath {
    let segments = archive.segments(&at(index)).await.unwrap();
    assert_eq!(segments[0].begin, at(index));
    ObjectPath::from(archive.segment_name(&segments[0]))
}

fn window(from: u64, to: u64) -> Window {
    Window { from: at(from), to: at(to) }
}

#[tokio::test]
async fn a_survey_finds_the_gap_where_the_log_does_not_reach_the_next_base() {
    let (store, archive) = with_a_gap().await;
    let survey = archive.survey().await.unwrap();
    assert_eq!(survey.windows, [window(10, 30), window(40, 50)]);
    assert_eq!((survey.bases, survey.segments), (3, 5));
    let listed = [archive.bases().await.unwrap(), archive.segments(&at(0)).await.unwrap()].concat();
    assert_eq!(survey.bytes, listed.iter().map(|stored| stored.bytes).sum::<u64>());
    // A base is a moment of its own as long as nothing follows.
    write_base(&archive, 60, b"state".to_vec()).await;
    assert_eq!(archive.survey().await.unwrap().windows.last(), Some(&window(60, 60)));
    // The log leads as far as to a segment that is spoiled.
    store.put(&place_of(&archive, 20).await, "spoiled".into()).await.unwrap();
    assert_eq!(archive.survey().await.unwrap().windows[0], window(10, 20));
}

#[tokio::test]
async fn a_log_is_traced_over_a_gap_and_a_hole_in_it_is_named() {
    let (store, archive) = with_a_gap().await;
    archive.trace(&at(10)).await.unwrap();
    // The last one before a base, which alone would seem to be a gap.
    store.delete(&place_of(&archive, 15).await).await.unwrap();
    let hole = archive.trace(&at(10)).await.unwrap_err();
    let lost = object("log", 15);
    assert!(matches!(&hole, ArchiveError::Missing { object, .. } if *object == lost), "{hole}");
    archive.trace(&at(20)).await.unwrap();
}

#[tokio::test]
async fn pruning_keeps_every_moment_that_is_wanted_and_leaves_no_base_without_its_log() {
    let (store, archive) = with_a_gap().await;
    assert_eq!(archive.prune(9_000, 1).await.unwrap(), Pruned::default(), "all are younger");
    let pruned = archive.prune(25_000, 1).await.unwrap();
    assert_eq!(pruned.objects, 3);
    assert_eq!(archive.survey().await.unwrap().windows, [window(20, 30), window(40, 50)]);

    // As if it had ended between a base and its log.
    store.delete(&ObjectPath::from(object("base", 20))).await.unwrap();
    assert_eq!(archive.survey().await.unwrap().windows, [window(40, 50)]);
    assert_eq!(archive.prune(25_000, 1).await.unwrap().objects, 1);
    let left = archive.segments(&at(0)).await.unwrap();
    assert_eq!(left.iter().map(|segment| segment.begin).collect::<Vec<_>>(), [at(40), at(45)]);

    assert_eq!(archive.prune(u64::MAX, 1).await.unwrap().objects, 0, "the newest base stays in any case");

    let (_, archive) = with_a_gap().await;
    let pruned = archive.prune(u64::MAX, 3).await.unwrap();
    assert_eq!(pruned, Pruned::default(), "a clock that is far ahead costs nothing");
}

fn check(node_id: u64, started_ms: u64) -> Check {
    let (base, end, failure) = (Some(at(10)), None, None);
    Check { node_id, started_ms, finished_ms: None, base, end, keys: 7, bytes: 70, error: failure }
}

#[tokio::test]
async fn one_node_makes_the_check_of_a_day_and_another_one_if_nothing_comes_of_it() {
    let (_, archive) = in_memory(Some(Key::of(1)));
    let claim = |node_id, hour| {
        let archive = &archive;
        async move { archive.claim_check(20_000, &check(node_id, hour * HOUR_MS)).await.unwrap() }
    };
    let first = claim(1, 0).await.unwrap();
    assert_eq!(claim(2, 1).await, None, "it is under way elsewhere");
    assert_eq!(archive.last_check().await.unwrap(), None);

    let second = claim(2, 5).await.unwrap();
    let failed =
        Check { finished_ms: Some(6 * HOUR_MS), error: Some("no room".to_owned()), ..check(2, 5 * HOUR_MS) };
    archive.report_check(&second, &failed).await.unwrap();
    assert_eq!(archive.last_check().await.unwrap(), Some(failed));
    assert_eq!(claim(3, 7).await, None, "a failure stands for a while");

    let third = claim(3, 11).await.unwrap();
    let good = Check { finished_ms: Some(12 * HOUR_MS), ..check(3, 11 * HOUR_MS) };
    archive.report_check(&third, &good).await.unwrap();
    assert_eq!(claim(1, 23).await, None, "it is done");
    assert_eq!(archive.last_check().await.unwrap(), Some(good.clone()));

    assert!(archive.claim_check(20_001, &check(1, 24 * HOUR_MS)).await.unwrap().is_some());
    assert_eq!(archive.last_check().await.unwrap(), Some(good.clone()), "the next one has not ended");

    // A node whose clock is a century ahead.
    let started_ms = 2_000_000 * HOUR_MS;
    let early = archive.claim_check(80_000, &check(2, started_ms)).await.unwrap().unwrap();
    archive
        .report_check(&early, &Check { finished_ms: Some(started_ms), ..check(2, started_ms) })
        .await
        .unwrap();
    assert_eq!(archive.last_check().await.unwrap(), Some(good), "it hides no other");
    assert!(first < second && second < third);
}

#[tokio::test]
async fn old_checks_are_pruned_but_for_those_of_the_last_day() {
    let (_, archive) = in_memory(None);
    write_base(&archive, 10, b"state".to_vec()).await;
    for day in [3, 4, 5] {
        archive.claim_check(day, &check(1, day * 24 * HOUR_MS)).await.unwrap().unwrap();
    }
    assert_eq!(archive.prune(4 * 24 * HOUR_MS, 1).await.unwrap().objects, 1);
    assert_eq!(archive.prune(9 * 24 * HOUR_MS, 1).await.unwrap().objects, 1);
    assert_eq!(archive.prune(9 * 24 * HOUR_MS, 1).await.unwrap().objects, 0);
}

#[tokio::test]
async fn an_archive_tells_whose_place_its_cluster_has_taken() {
    for key in [None, Some(Key::of(1))] {
        let (_, archive) = in_memory(key);
        assert!(archive.formers().await.unwrap().is_empty());
        for former in ["00000000000000ef", "00000000000000cd", "00000000000000ef"] {
            archive.succeed(former).await.unwrap();
        }
        assert_eq!(archive.formers().await.unwrap(), ["00000000000000cd", "00000000000000ef"]);
    }
}

#[tokio::test]
async fn of_clusters_with_one_id_each_has_a_line_and_one_of_them_is_confirmed() {
    let (_, main) = in_memory(None);
    let (one, other) = (main.beside(), main.beside());
    assert!(one.lines().await.unwrap().is_empty());
    for line in [&main, &one, &other] {
        write_base(line, 10, b"state".to_vec()).await;
    }
    let names = |lines: &[Archive]| lines.iter().map(|it| it.cluster_id().to_owned()).collect::<Vec<_>>();
    let mut beside = names(&[one.clone(), other.clone()]);
    beside.sort();
    assert_eq!(names(&one.lines().await.unwrap()), [vec![CLUSTER.to_owned()], beside].concat());
    // The last word counts.
    assert_eq!(other.confirm().await.unwrap().len(), 2);
    one.confirm().await.unwrap();
    assert!(one.formers().await.unwrap().contains(&other.cluster_id().to_owned()));
    assert_eq!(other.formers().await.unwrap(), [CLUSTER]);
    assert!(main.formers().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_target_is_a_bucket_or_a_folder_and_tells_its_clusters() {
    let (folder, target) = in_folder(None);
    target.probe().await.unwrap();
    assert!(names(folder.path()).is_empty(), "nothing is left of a probe");
    let line = format!("{CLUSTER}-0123abcd");
    for cluster in ["00000000000000cd", CLUSTER, &line, "lost+found", "00000000000000AB"] {
        write_base(&target.archive(cluster), 10, b"state".to_vec()).await;
    }
    assert_eq!(target.clusters().await.unwrap(), [CLUSTER, &line, "00000000000000cd"]);

    let path = folder.path().to_str().unwrap();
    assert_eq!(target.location(), path);
    let file = folder.path().join("a.backup");
    fs::write(&file, "").unwrap();
    assert!([path, &format!("file://{path}"), "s3://backups/kv"].into_iter().all(Target::is_target));
    let others = [file.to_str().unwrap(), "/no/such/folder", "https://example.org", "", "file://host/a"];
    assert!(!others.into_iter().any(Target::is_target));
    for location in ["gs://b", "", "file:a", "s3://", "s3://a/b//c", file.to_str().unwrap()] {
        let refused = Target::open(location, None).unwrap_err();
        assert!(matches!(refused, ArchiveError::Location { .. }), "{location}: {refused}");
    }
}
