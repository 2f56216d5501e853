//! States out of an archive of the made-up log, held against what a node had at the time.

use kvorum_archive::{Archive, End, Mark, Position, Segment, SegmentHeader, Target};
use kvorum_backup_format::Header;
use twox_hash::XxHash3_64;

use super::*;
use crate::codec::Writer as _;
use crate::mvcc::{KeyValue, Lease, RangeQuery, Record};
use crate::store::apply::{stored_rules, with_rules};
use crate::store::replay::{Object, ReplayError, Replayed, Until, replay, replay_around};

const CLUSTER: &str = "00000000000000ab";

/// A node whose log is archived, and what it had at each of its revisions.
struct Archived {
    node: Node,
    archive: Archive,
    seen: BTreeMap<i64, Seen>,
    marks: Vec<Mark>,
    folder: TempDir,
}

/// The state at a revision.
struct Seen {
    hash: u64,
    items: Vec<KeyValue>,
    /// The leases behind each entry that has left it at this revision; none in the middle of an entry.
    leases: Vec<Vec<Lease>>,
}

fn items_at(store: &Store, revision: i64) -> Vec<KeyValue> {
    let query = RangeQuery { at: Some(revision), ..RangeQuery::ALL };
    store.range(&query, &Meter::unlimited()).unwrap().items
}

fn leases_in(store: &Store) -> Vec<Lease> {
    store.leases(i64::MIN, usize::MAX).unwrap()
}

impl Archived {
    /// Begins with a copy of the state behind the first entries.
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("archive");
        fs::create_dir(&target).unwrap();
        let archive = Target::open(target.to_str().unwrap(), None).unwrap().archive(CLUSTER);
        let mut archived =
            Self { node: Node::new(), archive, seen: BTreeMap::new(), marks: Vec::new(), folder };
        archived.apply_to(4).await;
        archived.copy().await;
        archived
    }

    /// The position of the node, on a clock that ticks with the log.
    fn position(&self) -> Position {
        let index = self.node.store.applied_log_id().map_or(0, |log_id| log_id.index + 1);
        Position { index, revision: self.node.store.store().revision(), time_ms: 1_000 * index }
    }

    fn state_hash(&self) -> u64 {
        let store = self.node.store.store();
        with_rules(store.state_hash(), stored_rules(&store).unwrap().hash()).1
    }

    async fn apply_to(&mut self, last: u64) {
        for index in self.position().index..=last {
            let before = self.position().revision;
            apply(&self.node.store, [entry(index)]).await;
            let Position { revision: after, time_ms, .. } = self.position();
            self.marks.push(Mark { time_ms, revision: after });
            let store = self.node.store.store();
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

    /// Archives the log up to where the node is.
    async fn ship(&self) {
        let End { position: begin, sum: previous } = self.archive.end().await.unwrap().unwrap();
        let end = self.position();
        let mut entries = Vec::new();
        for index in begin.index..end.index {
            entries.field(&entry(index));
        }
        // The first segment behind a copy tells of the times in the history of that.
        let after = if previous.is_empty() { 0 } else { begin.time_ms };
        let is_within = |mark: &&Mark| (after + 1..=end.time_ms).contains(&mark.time_ms);
        let header = SegmentHeader {
            node_id: NODE,
            release: "0.1.0".to_owned(),
            begin,
            end,
            state_hash: self.state_hash(),
            marks: self.marks.iter().filter(is_within).copied().collect(),
            previous,
        };
        self.archive.append(&Segment { header, entries: entries.into() }).await.unwrap();
    }

    /// Archives a copy of the state.
    async fn copy(&self) {
        self.copy_after(|_| {}).await;
    }

    /// The same, with what a disk makes of its files before they are read.
    async fn copy_after(&self, spoil: impl FnOnce(&Path)) {
        let at = self.position();
        let copy = self.folder.path().join(format!("copy-{}", at.index));
        self.node.store.store().checkpoint(&copy).unwrap();
        spoil(&copy);
        let header = Header {
            cluster_id: CLUSTER.to_owned(),
            node_id: NODE,
            revision: at.revision,
            compacted: self.node.store.store().compacted_revision(),
            state_hash: self.state_hash(),
            created_ms: at.time_ms,
            release: "0.1.0".to_owned(),
        };
        let mut pieces = Vec::new();
        let packed = kvorum_backup_format::pack(&copy, &header, |piece| {
            pieces.push(piece);
            Ok(())
        });
        if let Err(error) = packed {
            assert!(error.to_string().contains("is damaged"), "{error}");
            // Forge the end of the backup, which `pack` does not write after corrupt files.
            let files = fs::read_dir(&copy).unwrap().count() as u64;
            let (mut end, last) = ([&[0; 2][..], &files.to_le_bytes()].concat(), pieces.last().unwrap());
            let before = u64::from_le_bytes(*last.last_chunk().unwrap());
            let sum = XxHash3_64::oneshot_with_seed(before, &end);
            end.extend_from_slice(&sum.to_le_bytes());
            pieces.push(end);
        }
        let mut writer = self.archive.write_base(&at).await.unwrap();
        for piece in pieces {
            writer.write(piece.into()).await.unwrap();
        }
        writer.finish().await.unwrap();
    }

    /// Changes a byte in the header of an object.
    fn damage(&self, object: Object) {
        let begin = self.folder.path().join("archive").join(CLUSTER).join(object.to_string());
        let files = fs::read_dir(begin.parent().unwrap()).unwrap().map(|file| file.unwrap().path());
        // Names of segments tell more than where they begin.
        let mut files = files.filter(|file| file.to_str().unwrap().starts_with(begin.to_str().unwrap()));
        let path = files.next().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 1;
        fs::write(&path, bytes).unwrap();
    }

    /// Holds the state in `place` against what the node had at that revision.
    fn assert_is_as_then(&self, replayed: &Replayed, place: &Path) {
        let (revision, store) = (replayed.revision, Store::open(place, &small()).unwrap());
        let seen = &self.seen[&revision];
        assert_eq!(store.state_hash(), (revision, seen.hash));
        let (found, expected) = (items_at(&store, revision), seen.items.clone());
        if !replayed.is_rewound {
            assert_eq!(found, expected, "at revision {revision}");
            assert!(seen.leases.contains(&leases_in(&store)), "at revision {revision}");
            return;
        }
        // Leases are later ones then, and may be gone.
        let bare = |items: Vec<KeyValue>| {
            let bare = |item: KeyValue| (item.key, Record { lease: 0, ..item.record });
            items.into_iter().map(bare).collect::<Vec<_>>()
        };
        assert_eq!(bare(found), bare(expected), "at revision {revision}");
    }
}

fn place() -> TempDir {
    tempfile::tempdir().unwrap()
}

#[tokio::test]
async fn each_revision_of_an_archive_is_as_it_was_also_in_the_middle_of_an_entry() {
    let mut archived = Archived::new().await;
    for last in [11, 20, 30, 36, 47, 60] {
        archived.apply_to(last).await;
        archived.ship().await;
        if last == 30 {
            archived.copy().await;
        }
    }
    let mut cut = 0;
    for revision in archived.seen.keys() {
        let place = place();
        let until = Until::Revision(*revision);
        let replayed = replay(&archived.archive, until, place.path(), &small()).await.unwrap();
        assert_eq!((replayed.revision, replayed.newest), (*revision, archived.position()));
        archived.assert_is_as_then(&replayed, place.path());
        cut += usize::from(replayed.is_rewound && replayed.base.revision < *revision);
    }
    assert!(cut > 3, "entries with several revisions are cut: {cut}");

    let place = place();
    let replayed = replay(&archived.archive, Until::Newest, place.path(), &small()).await.unwrap();
    let reached = (replayed.newest, replayed.state_hash, replayed.proven);
    assert_eq!(reached, (archived.position(), archived.state_hash(), 3));
    assert_same(&dump(&Store::open(place.path(), &small()).unwrap()), &archived.node.dump());
}

#[tokio::test]
async fn a_gap_is_bridged_by_the_history_behind_it_and_moments_outside_are_refused() {
    let mut archived = Archived::new().await;
    archived.apply_to(13).await;
    archived.ship().await;
    let before = archived.position();
    archived.apply_to(35).await;
    archived.copy().await;
    let behind = archived.position();
    archived.apply_to(44).await;
    archived.ship().await;

    let mut lost = archived.seen.range(before.revision + 1..behind.revision).map(|(revision, _)| *revision);
    for revision in [lost.next().unwrap(), lost.next_back().unwrap()] {
        let place = place();
        let until = Until::Revision(revision);
        let replayed = replay(&archived.archive, until, place.path(), &small()).await.unwrap();
        assert_eq!((replayed.base, replayed.revision), (behind, revision));
        archived.assert_is_as_then(&replayed, place.path());
    }

    // At times between two marks, the earlier one counts; also in the gap, and before the first copy.
    for time_ms in [4_500, before.time_ms, behind.time_ms - 1, behind.time_ms + 2_500] {
        let place = place();
        let until = Until::Time(time_ms);
        let replayed = replay(&archived.archive, until, place.path(), &small()).await.unwrap();
        let reached = archived.marks.iter().rfind(|mark| mark.time_ms <= time_ms).unwrap();
        assert_eq!(replayed.revision, reached.revision);
        assert!(replayed.time_ms.is_some_and(|reached| reached <= time_ms));
        archived.assert_is_as_then(&replayed, place.path());
    }

    let end = archived.position();
    // After the end nothing is known to have changed.
    let late = place();
    let until = Until::Time(end.time_ms + 60_000);
    let replayed = replay(&archived.archive, until, late.path(), &small()).await.unwrap();
    assert_eq!((replayed.revision, replayed.time_ms), (end.revision, Some(end.time_ms)));
    archived.assert_is_as_then(&replayed, late.path());

    for until in [Until::Revision(end.revision + 1), Until::Time(1)] {
        let place = place();
        let refused = replay(&archived.archive, until, place.path(), &small()).await.unwrap_err();
        let ReplayError::Outside { windows, .. } = &refused else { panic!("{until:?}: {refused}") };
        let [window] = &windows[..] else { panic!("the history bridges the gap: {windows:?}") };
        assert_eq!((window.from.time_ms, window.to), (archived.marks[0].time_ms, end), "{until:?}");
        assert!(refused.to_string().contains(&format!("{} to {}", window.from.revision, end.revision)));
        assert!(names(place.path()).is_empty());
    }
}

#[tokio::test]
async fn a_damaged_end_is_told_and_in_the_way_of_nothing_before_it() {
    let mut archived = Archived::new().await;
    archived.apply_to(12).await;
    archived.ship().await;
    let sound = archived.position();
    archived.apply_to(20).await;
    archived.ship().await;
    archived.damage(Object::Segment(sound));
    let place = place();
    let until = Until::Revision(sound.revision);
    let replayed = replay(&archived.archive, until, place.path(), &small()).await.unwrap();
    assert_eq!((replayed.newest, replayed.end_fault.is_some()), (sound, true));
    archived.assert_is_as_then(&replayed, place.path());
}

#[tokio::test]
async fn a_damaged_object_is_named_and_gone_around_where_there_is_a_way() {
    let mut archived = Archived::new().await;
    let first_base = archived.position();
    archived.apply_to(12).await;
    archived.ship().await;
    let second_segment = archived.position();
    archived.apply_to(30).await;
    archived.ship().await;
    archived.copy().await;
    let second_base = archived.position();
    archived.apply_to(44).await;
    archived.ship().await;
    let (archive, options) = (archived.archive.clone(), small());

    let spoiled = Object::Segment(second_segment);
    archived.damage(spoiled);
    let until = Until::Revision(second_base.revision - 1);
    let refused = replay(&archive, until, place().path(), &options).await.unwrap_err();
    assert!(refused.to_string().contains(&spoiled.to_string()), "{refused}");
    let around = place();
    let (replayed, store, obstacles) =
        replay_around(&archive, until, around.path(), &options, &|_, _| {}).await.unwrap();
    store.close().unwrap();
    assert_eq!((replayed.base, obstacles.len()), (second_base, 1));
    archived.assert_is_as_then(&replayed, around.path());

    // Nothing leads around both, and the first obstacle is told.
    let spoiled = Object::Base(second_base);
    archived.damage(spoiled);
    let around = place();
    let refused =
        replay_around(&archive, Until::Newest, around.path(), &options, &|_, _| {}).await.unwrap_err();
    assert!(refused.to_string().contains(&spoiled.to_string()), "{refused}");
    // The state before it is as good as ever.
    let until = Until::Revision(second_segment.revision);
    let before = place();
    let replayed = replay(&archive, until, before.path(), &options).await.unwrap();
    assert_eq!(replayed.base, first_base);
    archived.assert_is_as_then(&replayed, before.path());
}

#[tokio::test]
async fn a_copy_that_was_made_of_a_damaged_file_is_named_and_gone_around() {
    let mut archived = Archived::new().await;
    let first = archived.position();
    archived.apply_to(30).await;
    archived.ship().await;
    let (archive, options) = (archived.archive.clone(), small());
    let spoiled = Object::Base(archived.position());
    let spoil = |copy: &Path| {
        let files = fs::read_dir(copy).unwrap().map(|entry| entry.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|end| end == "sst"));
        let largest = tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        bytes[40] ^= 1;
        // The node has the same file, and keeps it as it is.
        fs::remove_file(&largest).unwrap();
        fs::write(&largest, bytes).unwrap();
    };
    archived.copy_after(spoil).await;
    let refused = replay(&archive, Until::Newest, place().path(), &options).await.unwrap_err();
    assert!(refused.to_string().contains(&spoiled.to_string()), "{refused}");

    let around = place();
    let made = replay_around(&archive, Until::Newest, around.path(), &options, &|_, _| {}).await.unwrap();
    let (replayed, store, obstacles) = made;
    store.close().unwrap();
    assert_eq!((replayed.base, replayed.newest, obstacles.len()), (first, archived.position(), 1));
    assert!(obstacles[0].to_string().contains(".sst is damaged"), "{}", obstacles[0]);
    archived.assert_is_as_then(&replayed, around.path());
}
