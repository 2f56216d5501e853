//! Merges several corrupt copies of a store into an intact one.
//!
//! Copies at the same position of the same log hold the same entries. What a corrupt block hides in one copy
//! is therefore readable in another, unless that is corrupt in the same place. The entries are copied into a
//! new store, and the hash chain then verifies the result.
//!
//! A corrupt block hides its whole key range from scans, including keys in other files. Large values are
//! copied after the records that reference them, so that each can be fetched by a point lookup where no copy
//! can be scanned.

use std::path::Path;

use kvorum_core::error::StorageError;

use super::skip_corrupt::{Probe, next_readable_key};
use crate::engine::{Batch, Db, Scan, Wal};
use crate::schema::{
    self, CHANGES, CURRENT, RecordCodec as _, StoredChange, StoredValue, VALUES, corrupt_change,
    corrupt_record,
};
use crate::{Change, EngineOptions, Record, Store};

/// Batch size in bytes.
const BATCH_BYTES: usize = 4 << 20;

/// Merges `copies` into a new store in the empty directory `dir`. Returns the number of unreadable ranges
/// that were filled from another copy. The result is durable on return, and must then be
/// [verified](Store::verify_hash_chain_within).
///
/// # Errors
/// [`StorageError`] if some entry is unreadable in every copy, or if the new store cannot be written.
pub fn merge(copies: &[Store], dir: &Path, options: &EngineOptions) -> Result<u64, StorageError> {
    let target = Db::open(dir, &schema::FAMILIES, Wal::External, options)?;
    let mut merger = Merger { target, all: copies, batch: Batch::new(), repaired: 0 };
    for family in schema::FAMILIES {
        merger.copy(family.name, Vec::new(), None, copies)?;
    }
    merger.write()?;
    merger.target.flush()?;
    Ok(merger.repaired)
}

struct Merger<'a> {
    target: Db,
    all: &'a [Store],
    batch: Batch,
    repaired: u64,
}

impl Merger<'_> {
    /// Copies a column family's entries in `[start, end)` from the first copy, falling back to the others for
    /// unreadable ranges.
    fn copy(
        &mut self,
        family: &'static str,
        mut start: Vec<u8>,
        end: Option<&[u8]>,
        copies: &[Store],
    ) -> Result<(), StorageError> {
        let Some((copy, others)) = copies.split_first() else { return Ok(()) };
        // A store that was opened read-only may lack this column family.
        if !copy.shared.db.has_family(family) {
            return Ok(());
        }

        while let Err(corruption) = self.copy_readable(family, &mut start, end, copy) {
            if !corruption.is_corruption() || (others.is_empty() && family != VALUES) {
                return Err(corruption);
            }

            // Find where this copy becomes readable again.
            let next = next_readable_key(&start, end, |start| {
                let mut cursor = copy.shared.db.cursor(copy.shared.family(family), scan_from(start, end));
                match cursor.first() {
                    Ok(()) => Ok(Probe::Read(cursor.key().map(<[u8]>::to_vec))),
                    Err(error) if error.is_corruption() => Ok(Probe::Corrupt),
                    Err(error) => Err(error),
                }
            })?;

            // Fill the range in between from the next copy. Without one, look up the referenced values one by one.
            if others.is_empty() {
                self.look_up_values(&start, next.as_deref().or(end), &corruption)?;
            } else {
                self.repaired += 1;
                self.copy(family, start, next.as_deref().or(end), others)?;
            }

            let Some(next) = next else { return Ok(()) };
            start = next;
        }
        Ok(())
    }

    /// Copies entries from `start` until a read fails, and advances `start` past the last one copied.
    fn copy_readable(
        &mut self,
        family: &'static str,
        start: &mut Vec<u8>,
        end: Option<&[u8]>,
        copy: &Store,
    ) -> Result<(), StorageError> {
        let mut cursor = copy.shared.db.cursor(copy.shared.family(family), scan_from(start, end));
        cursor.first()?;
        while let Some((key, value)) = cursor.entry() {
            self.batch.put(self.target.family(family), key, value);
            start.clear();
            start.extend_from_slice(key);
            start.push(0);
            if self.batch.size_in_bytes() >= BATCH_BYTES {
                self.write()?;
            }
            cursor.step()?;
        }
        Ok(())
    }

    /// Copies the referenced large values in `[start, end)`, each from whichever copy can read it.
    ///
    /// # Errors
    /// `corruption` if some value is unreadable in every copy.
    fn look_up_values(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        corruption: &StorageError,
    ) -> Result<(), StorageError> {
        self.write()?;
        let value_keys = self.referenced_values(start, end)?;
        // Skip copies that lack the column family for separate values.
        let copies = self.all.iter().filter(|copy| copy.shared.db.has_family(VALUES));
        for value_key in value_keys {
            let mut found = copies
                .clone()
                .map(|copy| copy.shared.db.get(copy.shared.family(VALUES), &value_key).ok().flatten());
            let value = found.find_map(|value| value).ok_or_else(|| corruption.clone())?;
            self.batch.put(self.target.family(VALUES), &value_key, &value);
            if self.batch.size_in_bytes() >= BATCH_BYTES {
                self.write()?;
            }
        }
        Ok(())
    }

    /// Returns the value keys in `[start, end)` that records and changes reference.
    fn referenced_values(&self, start: &[u8], end: Option<&[u8]>) -> Result<Vec<Vec<u8>>, StorageError> {
        let mut value_keys = Vec::new();
        let mut collect = |key: &[u8], stored: &[u8]| {
            let (record, value) = Record::decode(stored).map_err(corrupt_record)?;
            let value_key = schema::value_key(record.mod_revision, key);
            let is_inside = value_key.as_slice() >= start && end.is_none_or(|end| value_key.as_slice() < end);
            if is_inside && matches!(value, StoredValue::Separate(_)) {
                value_keys.push(value_key);
            }
            Ok::<_, StorageError>(())
        };

        let mut records = self.target.cursor(self.target.family(CURRENT), Scan::default());
        records.first()?;
        while let Some((key, stored)) = records.entry() {
            collect(key, stored)?;
            records.step()?;
        }

        let mut changes = self.target.cursor(self.target.family(CHANGES), Scan::default());
        changes.first()?;
        while let Some((position, stored)) = changes.entry() {
            let stored = StoredChange::decode(stored).map_err(corrupt_change)?;
            if let Some(replaced) = stored.replaced {
                collect(&Change::from_stored(position, &stored).map_err(corrupt_change)?.key, replaced)?;
            }
            changes.step()?;
        }
        Ok(value_keys)
    }

    fn write(&mut self) -> Result<(), StorageError> {
        self.target.write(std::mem::take(&mut self.batch))
    }
}

fn scan_from(start: &[u8], end: Option<&[u8]>) -> Scan {
    Scan { start: Some(start.to_vec()), end: end.map(<[u8]>::to_vec), bypass_cache: true, max_skipped: None }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use bytes::Bytes;

    use super::*;
    use crate::engine::tests::copy_dir;
    use crate::salvage::skip_corrupt::tests::{fill, flip_bit};

    #[test]
    fn copies_corrupt_in_different_places_merge_into_intact_store() {
        let (one, two, merged_dir) =
            (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let options = EngineOptions::default();
        let expected = fill(one.path(), 4_000);
        copy_dir(one.path(), two.path());
        flip_bit(one.path(), 3);
        flip_bit(two.path(), 2);
        let open = |dir: &Path| Store::open_read_only(dir, &options).unwrap();
        let (one, two) = (open(one.path()), open(two.path()));
        assert!(one.verify_hash_chain().is_err() && two.verify_hash_chain().is_err());

        let alone = tempfile::tempdir().unwrap();
        let error = merge(std::slice::from_ref(&one), alone.path(), &options).unwrap_err();
        assert!(error.is_corruption(), "{error}");
        assert_eq!(merge(&[one, two], merged_dir.path(), &options).unwrap(), 1);
        let store = Store::open(merged_dir.path(), &options).unwrap();
        assert_eq!(store.state_hash(), expected);
        assert_eq!(store.verify_hash_chain().unwrap(), 4_000);
        let last = store.get(b"key-3999", None).unwrap().record.unwrap();
        assert_eq!(last.value.len(), Bytes::from_static(&[0; 160]).len());
    }

    /// Returns the files in `dir` with the given extension.
    fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == suffix)).collect()
    }

    fn flip(path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        let offset = bytes.len() / 3;
        bytes[offset] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    #[test]
    fn large_value_is_recovered_by_point_lookup_when_scan_fails() {
        let (dir, options) = (
            tempfile::tempdir().unwrap(),
            EngineOptions { auto_compaction: false, ..EngineOptions::default() },
        );
        let intact = dir.path().join("sound");
        let store = Store::open(&intact, &options).unwrap();
        for round in 0..4_u8 {
            let mut session = store.begin();
            for key in 0..60 {
                session.put(format!("key-{key}").into(), vec![round; 2_000 + key].into(), 0).unwrap();
            }
            session.commit().unwrap();
            // Flush each round to its own files, so that no two files hold values of the same revisions.
            store.flush().unwrap();
        }
        let expected = store.state_hash();
        store.close().unwrap();
        let name = |path: &PathBuf| path.file_name().unwrap().to_owned();
        let without_values = dir.path().join("without-values");
        copy_dir(&intact, &without_values);
        flip(&files(&without_values, "blob")[0]);
        let (mut merged, mut lost) = (0, 0);
        for table in files(&intact, "sst").iter().map(name) {
            let (other, merged_dir) = (dir.path().join("other"), dir.path().join("whole"));
            copy_dir(&intact, &other);
            flip(&other.join(table));
            let copies = [&other, &without_values].map(|dir| Store::open_read_only(dir, &options));
            // A table with a corrupt index cannot be opened at all.
            if let [Ok(one), Ok(two)] = copies {
                match merge(&[one, two], &merged_dir, &options) {
                    Ok(_) => {
                        let store = Store::open(&merged_dir, &options).unwrap();
                        assert_eq!(store.state_hash(), expected);
                        store.verify_hash_chain().unwrap();
                        merged += 1;
                    }
                    // Only corruption in the table that references the value itself is fatal.
                    Err(error) => lost += u32::from(error.is_corruption()),
                }
                fs::remove_dir_all(merged_dir).unwrap();
            }
            fs::remove_dir_all(other).unwrap();
        }
        assert!(merged > 0 && lost <= 1, "{merged} were merged, and {lost} were lost");
    }
}
