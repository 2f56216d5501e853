//! Replays an archive of the synthetic log, and compares the result with the node's state at the time.

use kvorum_archive::{Archive, ChainEnd, Position, Sample, Segment, SegmentHeader, Target};
use kvorum_backup_format::Header;
use kvorum_core::codec::Writer as _;
use kvorum_mvcc::{KeyValue, Lease, RangeQuery, Record};
use twox_hash::XxHash3_64;

use super::*;
use crate::store::apply::{load_auth_store, with_auth_hash};
use crate::store::replay::{
    Object, ReplayError, Replayed, Until, UntimedInterval, replay, replay_with_fallback,
};

const CLUSTER: &str = "00000000000000ab";

/// A node whose log is archived, with its recorded state at each revision.
struct Archived {
    node: Node,
    archive: Archive,
    seen: BTreeMap<i64, Seen>,
    samples: Vec<Sample>,
    tmp: TempDir,
}

/// The state at a revision.
struct Seen {
    hash: u64,
    items: Vec<KeyValue>,
    /// The leases after each entry that ended at this revision; empty for a revision in the middle of an
    /// entry.
    leases: Vec<Vec<Lease>>,
}

fn items_at(store: &Store, revision: i64) -> Vec<KeyValue> {
    let query = RangeQuery { at: Some(revision), ..RangeQuery::ALL };
    store.range(&query, &ScanBudget::unlimited()).unwrap().items
}

fn leases_in(store: &Store) -> Vec<Lease> {
    store.leases(i64::MIN, usize::MAX).unwrap()
}

impl Archived {
    /// Starts the archive with a base backup after the first few entries.
    async fn new() -> Self {
        let tmp = tempfile::tempdir().unwrap();
        let target = tmp.path().join("archive");
        fs::create_dir(&target).unwrap();
        let archive = Target::open(target.to_str().unwrap(), None).unwrap().archive(CLUSTER);
        let mut archived =
            Self { node: Node::new(), archive, seen: BTreeMap::new(), samples: Vec::new(), tmp };
        archived.apply_to(4).await;
        archived.archive_base().await;
        archived
    }

    /// Returns the node's position, on a clock that advances with the log.
    fn position(&self) -> Position {
        let index = self.node.store.applied_log_id().map_or(0, |log_id| log_id.index + 1);
        Position { index, revision: self.node.store.mvcc().revision(), time_ms: 1_000 * index }
    }

    fn state_hash(&self) -> u64 {
        let store = self.node.store.mvcc();
        with_auth_hash(store.state_hash(), load_auth_store(&store).unwrap().hash()).1
    }

    async fn apply_to(&mut self, last: u64) {
        for index in self.position().index..=last {
            let before = self.position().revision;
            apply(&self.node.store, [entry(index)]).await;
            let Position { revision: after, time_ms, .. } = self.position();
            let auth_version = self.node.store.auth_store().version();
            self.samples.push(Sample { time_ms, revision: after, auth_version, current_ms: time_ms });
            let store = self.node.store.mvcc();
            for revision in before..=after {
                let seen = self.seen.entry(revision).or_insert_with(|| {
                    let (hash, items) = (store.hash_at(revision).unwrap(), items_at(&store, revision));
                    Seen { hash, items, leases: Vec::new() }
                });
                if revision == after {
                    seen.leases.push(leases_in(&store));
                }
            }
        }
    }

    /// Archives the log up to the node's position.
    async fn ship(&self) {
        let ChainEnd { position: begin, checksum: previous } = self.archive.end().await.unwrap().unwrap();
        let end = self.position();
        let mut entries = Vec::new();
        for index in begin.index..end.index {
            entries.field(&entry(index));
        }
        // The first segment after a base backup also carries the times of that backup's history.
        let after = if previous.is_empty() { 0 } else { begin.time_ms };
        let is_within = |sample: &&Sample| (after..=end.time_ms).contains(&sample.time_ms);
        let header = SegmentHeader {
            node_id: NODE,
            release: "0.1.0".to_owned(),
            begin,
            end,
            state_hash: self.state_hash(),
            samples: self.samples.iter().filter(is_within).copied().collect(),
            previous,
        };
        self.archive.append(&Segment { header, entries: entries.into() }).await.unwrap();
    }

    /// Archives a base backup.
    async fn archive_base(&self) {
        self.archive_base_with(|_| {}).await;
    }

    /// Archives a base backup after `corrupt` has modified its files, as a bad disk would.
    async fn archive_base_with(&self, corrupt: impl FnOnce(&Path)) {
        let at = self.position();
        let copy = self.tmp.path().join(format!("copy-{}", at.index));
        self.node.store.mvcc().checkpoint(&copy).unwrap();
        corrupt(&copy);
        let header = Header {
            cluster_id: CLUSTER.to_owned(),
            node_id: NODE,
            revision: at.revision,
            compacted: self.node.store.mvcc().compacted_revision(),
            state_hash: self.state_hash(),
            created_ms: at.time_ms,
            release: "0.1.0".to_owned(),
        };
        let mut chunks = Vec::new();
        let packed = kvorum_backup_format::pack(&copy, &header, |chunk| {
            chunks.push(chunk);
            Ok(())
        });
        if let Err(error) = packed {
            assert!(error.to_string().contains("is corrupt"), "{error}");
            // Forge the backup's trailer, which the encoder does not write after corrupt files.
            let files = fs::read_dir(&copy).unwrap().count() as u64;
            let (mut end, last) = ([&[0; 2][..], &files.to_le_bytes()].concat(), chunks.last().unwrap());
            let before = u64::from_le_bytes(*last.last_chunk().unwrap());
            let sum = XxHash3_64::oneshot_with_seed(before, &end);
            end.extend_from_slice(&sum.to_le_bytes());
            chunks.push(end);
        }
        let mut writer = self.archive.write_base(&at).await.unwrap();
        for chunk in chunks {
            writer.write(chunk.into()).await.unwrap();
        }
        writer.finish().await.unwrap();
    }

    /// Flips a bit in an object's header.
    fn corrupt_object(&self, object: Object) {
        let begin = self.tmp.path().join("archive").join(CLUSTER).join(object.to_string());
        let files = fs::read_dir(begin.parent().unwrap()).unwrap().map(|file| file.unwrap().path());
        // A segment's name has a suffix after its start position.
        let mut files = files.filter(|file| file.to_str().unwrap().starts_with(begin.to_str().unwrap()));
        let path = files.next().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 1;
        fs::write(&path, bytes).unwrap();
    }

    /// Asserts that the state in `dir` matches the node's at that revision.
    fn assert_matches_history(&self, replayed: &Replayed, dir: &Path) {
        let (revision, store) = (replayed.revision, Store::open(dir, &small()).unwrap());
        let seen = &self.seen[&revision];
        assert_eq!(store.state_hash(), (revision, seen.hash));
        let (found, expected) = (items_at(&store, revision), seen.items.clone());
        if !replayed.is_rewound {
            assert_eq!(found, expected, "at revision {revision}");
            assert!(seen.leases.contains(&leases_in(&store)), "at revision {revision}");
            return;
        }
        // After a rewind the leases are newer than the keys, and may be gone.
        let bare = |items: Vec<KeyValue>| {
            let bare = |item: KeyValue| (item.key, Record { lease: 0, ..item.record });
            items.into_iter().map(bare).collect::<Vec<_>>()
        };
        assert_eq!(bare(found), bare(expected), "at revision {revision}");
    }
}

fn temp_dir() -> TempDir {
    tempfile::tempdir().unwrap()
}

#[tokio::test]
async fn replay_reaches_every_revision_even_within_entry() {
    let mut archived = Archived::new().await;
    for last in [11, 20, 30, 36, 47, 60] {
        archived.apply_to(last).await;
        archived.ship().await;
        if last == 30 {
            archived.archive_base().await;
        }
    }
    let mut cut = 0;
    for revision in archived.seen.keys() {
        let temp_dir = temp_dir();
        let until = Until::Revision(*revision);
        let replayed = replay(&archived.archive, until, temp_dir.path(), &small()).await.unwrap();
        assert_eq!((replayed.revision, replayed.newest), (*revision, archived.position()));
        archived.assert_matches_history(&replayed, temp_dir.path());
        cut += usize::from(replayed.is_rewound && replayed.base.revision < *revision);
    }
    assert!(cut > 3, "too few replays ended within an entry: {cut}");

    let temp_dir = temp_dir();
    let replayed = replay(&archived.archive, Until::Newest, temp_dir.path(), &small()).await.unwrap();
    let reached = (replayed.newest, replayed.state_hash, replayed.verified_segments);
    assert_eq!(reached, (archived.position(), archived.state_hash(), 3));
    assert_same(&dump(&Store::open(temp_dir.path(), &small()).unwrap()), &archived.node.dump());
}

#[tokio::test]
async fn log_gap_is_bridged_by_rewind_and_out_of_range_target_is_rejected() {
    let mut archived = Archived::new().await;
    archived.apply_to(13).await;
    archived.ship().await;
    let before = archived.position();
    archived.apply_to(35).await;
    archived.archive_base().await;
    let after_gap = archived.position();
    archived.apply_to(44).await;
    archived.ship().await;

    let mut lost =
        archived.seen.range(before.revision + 1..after_gap.revision).map(|(revision, _)| *revision);
    for revision in [lost.next().unwrap(), lost.next_back().unwrap()] {
        let temp_dir = temp_dir();
        let until = Until::Revision(revision);
        let replayed = replay(&archived.archive, until, temp_dir.path(), &small()).await.unwrap();
        assert_eq!((replayed.base, replayed.revision), (after_gap, revision));
        archived.assert_matches_history(&replayed, temp_dir.path());
    }

    // Between two samples the earlier one applies, also within the gap and before the first base backup.
    for time_ms in [4_500, before.time_ms, after_gap.time_ms - 1, after_gap.time_ms + 2_500] {
        let temp_dir = temp_dir();
        let until = Until::Time(time_ms);
        let replayed = replay(&archived.archive, until, temp_dir.path(), &small()).await.unwrap();
        let reached = archived.samples.iter().rfind(|sample| sample.time_ms <= time_ms).unwrap();
        assert_eq!(replayed.revision, reached.revision);
        assert!(replayed.time_ms.is_some_and(|reached| reached <= time_ms));
        archived.assert_matches_history(&replayed, temp_dir.path());
    }

    let end = archived.position();
    // A time past the end yields the last known state.
    let late = temp_dir();
    let until = Until::Time(end.time_ms + 60_000);
    let replayed = replay(&archived.archive, until, late.path(), &small()).await.unwrap();
    assert_eq!((replayed.revision, replayed.time_ms), (end.revision, Some(end.time_ms)));
    archived.assert_matches_history(&replayed, late.path());

    for until in [Until::Revision(end.revision + 1), Until::Time(1)] {
        let temp_dir = temp_dir();
        let error = replay(&archived.archive, until, temp_dir.path(), &small()).await.unwrap_err();
        let ReplayError::OutOfRange { windows, .. } = &error else { panic!("{until:?}: {error}") };
        let [window] = &windows[..] else { panic!("the history bridges the gap: {windows:?}") };
        assert_eq!((window.from.time_ms, window.to), (archived.samples[0].time_ms, end), "{until:?}");
        assert!(error.to_string().contains(&format!("{} to {}", window.from.revision, end.revision)));
        assert!(names(temp_dir.path()).is_empty());
    }
}

#[tokio::test]
async fn replay_to_a_time_reports_only_intervals_that_the_writer_has_not_followed() {
    type Edit = fn(&mut Vec<Sample>);
    let down: Edit = |samples| samples.retain(|it| !(11_000..30_000).contains(&it.time_ms));
    let quiet: Edit = |samples| {
        samples.retain(|it| !(11_000..30_000).contains(&it.time_ms));
        samples.iter_mut().find(|it| it.time_ms == 10_000).unwrap().current_ms = 28_500;
    };
    let lagging: Edit = |samples| {
        for sample in samples.iter_mut().filter(|it| (11_000..30_000).contains(&it.time_ms)) {
            sample.current_ms = 10_000;
        }
    };
    let never_back: Edit = |samples| samples.retain(|it| it.time_ms < 11_000);

    for (name, edit, to_ms) in [
        ("down", down, Some(30_000)),
        ("quiet", quiet, None),
        ("lagging", lagging, Some(30_000)),
        ("never back", never_back, Some(36_000)),
    ] {
        // With a base backup in between, the target is in that backup's history instead of the log.
        for has_gap in [false, true] {
            let mut archived = Archived::new().await;
            archived.apply_to(34).await;
            if has_gap {
                archived.archive_base().await;
            }
            archived.apply_to(35).await;
            let samples: BTreeMap<_, _> = archived.samples.iter().map(|it| (it.time_ms, *it)).collect();
            edit(&mut archived.samples);
            archived.ship().await;

            let interval = to_ms.map(|to_ms| UntimedInterval {
                from_ms: 10_000,
                to_ms,
                last_revision: samples[&to_ms].revision,
                last_auth_version: samples[&to_ms].auth_version,
            });
            for (time_ms, expected) in [(13_000, None), (13_001, interval), (29_999, interval)] {
                let replayed =
                    replay(&archived.archive, Until::Time(time_ms), temp_dir().path(), &small()).await;
                assert_eq!(
                    replayed.unwrap().untimed,
                    expected,
                    "{name}, with a gap: {has_gap}, at {time_ms}"
                );
            }
        }
    }
}

#[tokio::test]
async fn corrupt_last_segment_is_reported_and_earlier_revisions_restore() {
    let mut archived = Archived::new().await;
    archived.apply_to(12).await;
    archived.ship().await;
    let intact = archived.position();
    archived.apply_to(20).await;
    archived.ship().await;
    archived.corrupt_object(Object::Segment(intact));
    let temp_dir = temp_dir();
    let until = Until::Revision(intact.revision);
    let replayed = replay(&archived.archive, until, temp_dir.path(), &small()).await.unwrap();
    assert_eq!((replayed.newest, replayed.end_error.is_some()), (intact, true));
    archived.assert_matches_history(&replayed, temp_dir.path());
}

#[tokio::test]
async fn corrupt_object_is_named_and_bypassed_if_possible() {
    let mut archived = Archived::new().await;
    let first_base = archived.position();
    archived.apply_to(12).await;
    archived.ship().await;
    let second_segment = archived.position();
    archived.apply_to(30).await;
    archived.ship().await;
    archived.archive_base().await;
    let second_base = archived.position();
    archived.apply_to(44).await;
    archived.ship().await;
    let (archive, options) = (archived.archive.clone(), small());

    let corrupted = Object::Segment(second_segment);
    archived.corrupt_object(corrupted);
    let until = Until::Revision(second_base.revision - 1);
    let error = replay(&archive, until, temp_dir().path(), &options).await.unwrap_err();
    assert!(error.to_string().contains(&corrupted.to_string()), "{error}");
    let fallback = temp_dir();
    let (replayed, store, errors) =
        replay_with_fallback(&archive, until, fallback.path(), &options, &|_, _| {}).await.unwrap();
    store.close().unwrap();
    assert_eq!((replayed.base, errors.len()), (second_base, 1));
    archived.assert_matches_history(&replayed, fallback.path());

    // No plan avoids both, so the first error is returned.
    let corrupted = Object::Base(second_base);
    archived.corrupt_object(corrupted);
    let fallback = temp_dir();
    let error = replay_with_fallback(&archive, Until::Newest, fallback.path(), &options, &|_, _| {})
        .await
        .unwrap_err();
    assert!(error.to_string().contains(&corrupted.to_string()), "{error}");
    // Earlier revisions are unaffected.
    let until = Until::Revision(second_segment.revision);
    let before = temp_dir();
    let replayed = replay(&archive, until, before.path(), &options).await.unwrap();
    assert_eq!(replayed.base, first_base);
    archived.assert_matches_history(&replayed, before.path());
}

#[tokio::test]
async fn base_backup_of_corrupt_file_is_named_and_bypassed() {
    let mut archived = Archived::new().await;
    let first = archived.position();
    archived.apply_to(30).await;
    archived.ship().await;
    let (archive, options) = (archived.archive.clone(), small());
    let corrupted = Object::Base(archived.position());
    let corrupt = |copy: &Path| {
        let files = fs::read_dir(copy).unwrap().map(|entry| entry.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|end| end == "sst"));
        let largest = tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        bytes[40] ^= 1;
        // Break the hard link first, so that the node's own file stays intact.
        fs::remove_file(&largest).unwrap();
        fs::write(&largest, bytes).unwrap();
    };
    archived.archive_base_with(corrupt).await;
    let error = replay(&archive, Until::Newest, temp_dir().path(), &options).await.unwrap_err();
    assert!(error.to_string().contains(&corrupted.to_string()), "{error}");

    let fallback = temp_dir();
    let made =
        replay_with_fallback(&archive, Until::Newest, fallback.path(), &options, &|_, _| {}).await.unwrap();
    let (replayed, store, errors) = made;
    store.close().unwrap();
    assert_eq!((replayed.base, replayed.newest, errors.len()), (first, archived.position(), 1));
    assert!(errors[0].to_string().contains(".sst is corrupt"), "{}", errors[0]);
    archived.assert_matches_history(&replayed, fallback.path());
}
