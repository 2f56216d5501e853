//! Hashes the keys in the database of a stopped etcd, so that the members can compare their copies (`comparison.rs`).
//!
//! A hash covers the keys that are live at a revision, so it does not depend on how far a member has compacted. Members
//! of different releases compare it, so it must never change. Computing it takes a few dozen bytes of memory per key.
//!
//! The hashes are saved in the node's data directory, so that the restarts of a takeover do not read the database again.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvorum_config::etcd_data_dir;
use kvorum_etcd_snapshot::{EtcdDir, Event, KeyValue, ReadError, Reader};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::members::peers::takeover_status::KeyHashes;
use crate::store::data_dir::write_atomically;

/// Name of the file with the saved hashes.
const SAVED_HASHES: &str = "etcd-hashes.json";
/// How many revisions before its own a member hashes in advance. Only a peer that lags further costs a second scan.
const RECENT_REVISIONS: i64 = 10_000;

/// Computes the hashes at several revisions in one pass over a database.
pub(super) struct KeyHasher {
    /// The hash of each live key's version, by the hash of the key.
    live: HashMap<u64, u64>,
    /// The sum of those hashes, which is independent of their order.
    sum: u64,
    /// The revisions that the pass has not completed yet.
    pending: BTreeSet<i64>,
    hashes: KeyHashes,
}

impl KeyHasher {
    fn new(reader: &Reader, revisions: impl IntoIterator<Item = i64>) -> Self {
        let oldest = reader.info().compact_revision.unwrap_or_default();
        let hashes: KeyHashes = revisions.into_iter().map(|revision| (revision, None)).collect();
        let pending = hashes.keys().copied().filter(|revision| *revision >= oldest).collect();
        Self { live: HashMap::new(), sum: 0, pending, hashes }
    }

    /// Returns a hasher for the revisions at which the other members are likely to have stopped.
    pub(super) fn for_recent(reader: &Reader) -> Result<Self, ReadError> {
        let last = reader.revision()?;
        Ok(Self::new(reader, (last - RECENT_REVISIONS).max(1)..=last))
    }

    /// Adds the next `event`, which belongs to `revision`.
    pub(super) fn add(&mut self, revision: i64, event: &Event) {
        while let Some(&completed) = self.pending.first()
            && completed < revision
        {
            self.pending.remove(&completed);
            self.hashes.insert(completed, Some(self.sum));
        }

        let key_hash = XxHash3_64::oneshot(event.key());
        let replaced = match event {
            Event::Put(put) => {
                let hash = hash_version(key_hash, put);
                self.sum = self.sum.wrapping_add(hash);
                self.live.insert(key_hash, hash)
            }
            Event::Delete { .. } => self.live.remove(&key_hash),
        };
        self.sum = self.sum.wrapping_sub(replaced.unwrap_or_default());
    }

    pub(super) fn finish(self) -> KeyHashes {
        let Self { sum, pending, mut hashes, .. } = self;
        hashes.extend(pending.into_iter().map(|revision| (revision, Some(sum))));
        hashes
    }
}

fn hash_version(key_hash: u64, put: &KeyValue) -> u64 {
    let fields = [
        key_hash.to_le_bytes(),
        XxHash3_64::oneshot(&put.value).to_le_bytes(),
        put.create_revision.to_le_bytes(),
        put.mod_revision.to_le_bytes(),
        put.version.to_le_bytes(),
        put.lease.to_le_bytes(),
    ];
    XxHash3_64::oneshot(fields.as_flattened())
}

/// The content of [`SAVED_HASHES`].
#[derive(Serialize, Deserialize)]
struct SavedHashes {
    /// When the database was last modified. An operator may replace it by a copy with the same position.
    modified: SystemTime,
    hashes: KeyHashes,
}

/// Returns the hashes at `revisions` for the node whose data directory is `root`. Reads the database for those that are
/// not saved, and so may block for long.
pub(super) fn hashes_at(root: &Path, revisions: &BTreeSet<i64>) -> KeyHashes {
    let mut known = load(root).unwrap_or_default();
    let missing: Vec<_> = revisions.iter().copied().filter(|it| !known.contains_key(it)).collect();
    if !missing.is_empty() {
        tracing::info!(revisions = ?missing, "hashing etcd's database");
        match compute(&database(root), missing) {
            Ok(computed) => {
                known.extend(computed);
                save(root, known.clone());
            }
            Err(error) => tracing::info!(%error, "cannot hash etcd's database, so it is not compared"),
        }
    }
    revisions.iter().map(|revision| (*revision, known.get(revision).copied().flatten())).collect()
}

fn compute(database: &Path, revisions: Vec<i64>) -> Result<KeyHashes, ReadError> {
    let reader = Reader::open(File::open(database)?)?;
    let mut hasher = KeyHasher::new(&reader, revisions);
    for event in reader.keys() {
        if hasher.pending.is_empty() {
            break;
        }
        let (at, event) = event?;
        hasher.add(at.main, &event);
    }
    Ok(hasher.finish())
}

/// Saves `hashes` in the data directory `root`. A failure only costs another scan.
pub(super) fn save(root: &Path, hashes: KeyHashes) {
    let Some(modified) = modification_time(root) else { return };
    if let Ok(json) = serde_json::to_vec(&SavedHashes { modified, hashes }) {
        let _ = write_atomically(root, SAVED_HASHES, &json);
    }
}

/// Returns the saved hashes, unless they are unreadable or the database has changed.
fn load(root: &Path) -> Option<KeyHashes> {
    let saved: SavedHashes = serde_json::from_slice(&fs::read(root.join(SAVED_HASHES)).ok()?).ok()?;
    (modification_time(root)? == saved.modified).then_some(saved.hashes)
}

/// Deletes the saved hashes in `root`. They are harmless if they stay.
pub(super) fn delete_saved(root: &Path) {
    let _ = fs::remove_file(root.join(SAVED_HASHES));
}

fn modification_time(root: &Path) -> Option<SystemTime> {
    database(root).metadata().ok()?.modified().ok()
}

fn database(root: &Path) -> PathBuf {
    EtcdDir::database_path(etcd_data_dir(root))
}

#[cfg(test)]
mod tests {
    use kvorum_config::ETCD_NODE_DIR;
    use kvorum_etcd_snapshot::{Revision, SnapshotInfo, Writer};
    use kvorum_test_support::assert_encoding;

    use super::*;
    use crate::takeover::import::scan;

    fn version(key: &'static str, value: &'static str, revision: i64) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        }
    }

    fn put(key: &'static str, value: &'static str, revision: i64) -> (i64, Event) {
        (revision, Event::Put(version(key, value, revision)))
    }

    /// Writes a database into etcd's data directory `dir`, and returns the node's data directory.
    fn write_database(dir: &Path, compact_revision: Option<i64>, events: &[(i64, Event)]) -> PathBuf {
        let root = dir.join(ETCD_NODE_DIR);
        let path = database(&root);
        fs::create_dir_all(&root).unwrap();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path).unwrap();
        let info = SnapshotInfo {
            term: 1,
            applied_index: 9,
            compact_revision,
            cluster_version: None,
            members: Vec::new(),
        };
        let mut writer = Writer::new(file, info).unwrap();
        for (main, event) in events {
            writer.push(Revision { main: *main, sub: 0 }, event).unwrap();
        }
        writer.finish().unwrap();
        root
    }

    #[test]
    fn key_hash_covers_every_field_and_never_changes() {
        let hash = |change: fn(&mut KeyValue)| {
            let mut changed = version("a", "1", 2);
            change(&mut changed);
            hash_version(XxHash3_64::oneshot(&changed.key), &changed)
        };
        assert_eq!(hash(|_| {}), 0x51b4_26eb_a2c8_716d);

        let hashes = BTreeSet::from([
            hash(|_| {}),
            hash(|it| it.key = "b".into()),
            hash(|it| it.value = "2".into()),
            hash(|it| it.create_revision = 1),
            hash(|it| it.mod_revision = 3),
            hash(|it| it.version = 2),
            hash(|it| it.lease = 1),
        ]);
        assert_eq!(hashes.len(), 7);
    }

    #[test]
    fn key_hash_is_independent_of_compaction_and_later_revisions() {
        let history = [
            put("a", "1", 2),
            put("b", "1", 3),
            put("a", "2", 4),
            (5, Event::Delete { key: "b".into() }),
            put("c", "1", 6),
        ];
        let hashes = |compacted: Option<i64>, events: &[(i64, Event)]| {
            let dir = tempfile::tempdir().unwrap();
            let root = write_database(dir.path(), compacted, events);
            let found = hashes_at(&root, &BTreeSet::from([4, 5]));
            [found[&4], found[&5]]
        };

        let [at_four, at_five] = hashes(None, &history);
        assert!(at_four.is_some() && at_five.is_some() && at_four != at_five);
        assert_eq!(hashes(None, &history[..4]), [at_four, at_five]);
        assert_eq!(hashes(Some(4), &history[1..]), [at_four, at_five]);
        assert_eq!(hashes(Some(5), &history[2..3]), [None, at_five]);
        assert_eq!(hashes(Some(5), &history[1..]), [None, at_five], "the compaction is unfinished");
    }

    #[test]
    fn key_hashes_of_the_scan_are_used_until_the_database_changes() {
        let dir = tempfile::tempdir().unwrap();
        let root = write_database(dir.path(), None, &[put("a", "1", 2), put("b", "1", 3)]);
        let revisions = BTreeSet::from([1, 2, 3]);
        let computed = hashes_at(&root, &revisions);
        assert_eq!(scan(&database(&root), false).unwrap().hashes, computed);

        let marked = KeyHashes::from([(1, Some(7)), (2, Some(7)), (3, Some(7))]);
        save(&root, marked.clone());
        assert_eq!(hashes_at(&root, &revisions), marked);

        let file = File::options().write(true).open(database(&root)).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(hashes_at(&root, &revisions), computed);
    }

    #[test]
    fn saved_hashes_keep_their_encoding() {
        let hashes = KeyHashes::from([(4, None), (5, Some(7))]);
        let saved = SavedHashes { modified: SystemTime::UNIX_EPOCH, hashes };
        assert_encoding("etcd-hashes", 1, [serde_json::to_vec(&saved).unwrap()]);
    }
}
