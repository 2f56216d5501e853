//! One whole store out of several damaged copies.
//!
//! Copies that have come to the same place of the same log hold the same entries. So what a damaged block
//! hides in one of them is there in another one, unless that is damaged at the same place. They are copied
//! into a new store entry by entry, and the chain of hashes then proves that they belong together.
//!
//! A damaged block hides all keys around it from whoever scans, also those that other files have. Large values
//! come after what names them, so that each can be looked up by itself where no copy can be scanned.

use std::path::Path;

use kvorum_core::error::StorageError;

use super::skip_corrupt::{Tried, readable_again};
use crate::engine::{Batch, Db, Journal, Scan};
use crate::schema::{self, CHANGES, CURRENT, RecordCodec as _, StoredChange, StoredValue, VALUES};
use crate::view::{corrupt_change, corrupt_record};
use crate::{Change, EngineOptions, Record, Store};

/// Bytes that are written at a time.
const BATCH_BYTES: usize = 4 << 20;

/// Makes the store that all `copies` are in the empty folder `place`, and answers how many stretches the first
/// one could not read. Durable when this returns, and to be [proven](Store::prove) afterwards.
///
/// # Errors
/// When none of them can read some entry, and when the new store can't be written.
pub fn merge(copies: &[Store], place: &Path, options: &EngineOptions) -> Result<u64, StorageError> {
    let whole = Db::open(place, &schema::FAMILIES, Journal::External, options)?;
    let mut merging = Merging { whole, all: copies, batch: Batch::new(), mended: 0 };
    for family in schema::FAMILIES {
        merging.copy(family.name, Vec::new(), None, copies)?;
    }
    merging.write()?;
    merging.whole.flush()?;
    Ok(merging.mended)
}

struct Merging<'a> {
    whole: Db,
    all: &'a [Store],
    batch: Batch,
    mended: u64,
}

impl Merging<'_> {
    /// Copies the entries of a family from `start` to before `end`: of the first copy, and what that can't read
    /// of the others.
    fn copy(
        &mut self,
        family: &'static str,
        mut start: Vec<u8>,
        end: Option<&[u8]>,
        copies: &[Store],
    ) -> Result<(), StorageError> {
        let Some((copy, others)) = copies.split_first() else { return Ok(()) };
        // An older release has made it, which knew fewer.
        if !copy.shared.db.has_family(family) {
            return Ok(());
        }
        while let Err(damage) = self.copy_on(family, &mut start, end, copy) {
            if !damage.is_damage() || (others.is_empty() && family != VALUES) {
                return Err(damage);
            }
            let next = readable_again(&start, end, |start| {
                let mut cursor = copy.shared.db.cursor(copy.shared.family(family), rest(start, end));
                match cursor.first() {
                    Ok(()) => Ok(Tried::Read(cursor.key().map(<[u8]>::to_vec))),
                    Err(error) if error.is_damage() => Ok(Tried::Damaged),
                    Err(error) => Err(error),
                }
            })?;
            if others.is_empty() {
                self.look_up_values(&start, next.as_deref().or(end), &damage)?;
            } else {
                self.mended += 1;
                self.copy(family, start, next.as_deref().or(end), others)?;
            }
            let Some(next) = next else { return Ok(()) };
            start = next;
        }
        Ok(())
    }

    /// Copies entries from `start` on as far as they can be read, and moves that behind the last one.
    fn copy_on(
        &mut self,
        family: &'static str,
        start: &mut Vec<u8>,
        end: Option<&[u8]>,
        copy: &Store,
    ) -> Result<(), StorageError> {
        let mut cursor = copy.shared.db.cursor(copy.shared.family(family), rest(start, end));
        cursor.first()?;
        while let Some((key, value)) = cursor.entry() {
            self.batch.put(self.whole.family(family), key, value);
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

    /// Copies the large values from `start` to before `end` that anything names, each of whichever copy has it.
    ///
    /// # Errors
    /// `damage` if none can read one of them.
    fn look_up_values(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        damage: &StorageError,
    ) -> Result<(), StorageError> {
        self.write()?;
        let wanted = self.named_values(start, end)?;
        // An older release has made some, which kept no values apart.
        let copies = self.all.iter().filter(|copy| copy.shared.db.has_family(VALUES));
        for place in wanted {
            let mut found = copies
                .clone()
                .map(|copy| copy.shared.db.get(copy.shared.family(VALUES), &place).ok().flatten());
            let value = found.find_map(|value| value).ok_or_else(|| damage.clone())?;
            self.batch.put(self.whole.family(VALUES), &place, &value);
            if self.batch.size_in_bytes() >= BATCH_BYTES {
                self.write()?;
            }
        }
        Ok(())
    }

    /// The places of the large values from `start` to before `end` that records and changes name.
    fn named_values(&self, start: &[u8], end: Option<&[u8]>) -> Result<Vec<Vec<u8>>, StorageError> {
        let mut wanted = Vec::new();
        let mut note = |key: &[u8], stored: &[u8]| {
            let (record, value) = Record::decode(stored).map_err(corrupt_record)?;
            let place = schema::value_key(record.mod_revision, key);
            let is_inside = place.as_slice() >= start && end.is_none_or(|end| place.as_slice() < end);
            if is_inside && matches!(value, StoredValue::Apart(_)) {
                wanted.push(place);
            }
            Ok::<_, StorageError>(())
        };
        let mut records = self.whole.cursor(self.whole.family(CURRENT), Scan::default());
        records.first()?;
        while let Some((key, stored)) = records.entry() {
            note(key, stored)?;
            records.step()?;
        }
        let mut changes = self.whole.cursor(self.whole.family(CHANGES), Scan::default());
        changes.first()?;
        while let Some((position, stored)) = changes.entry() {
            let stored = StoredChange::decode(stored).map_err(corrupt_change)?;
            if let Some(replaced) = stored.replaced {
                note(&Change::of(position, &stored).map_err(corrupt_change)?.key, replaced)?;
            }
            changes.step()?;
        }
        Ok(wanted)
    }

    fn write(&mut self) -> Result<(), StorageError> {
        self.whole.write(std::mem::take(&mut self.batch))
    }
}

fn rest(start: &[u8], end: Option<&[u8]>) -> Scan {
    Scan { start: Some(start.to_vec()), end: end.map(<[u8]>::to_vec), bypass_cache: true }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use bytes::Bytes;

    use super::*;
    use crate::engine::tests::copy_folder;
    use crate::salvage::skip_corrupt::tests::{fill, flip_bit};

    #[test]
    fn copies_that_are_damaged_at_different_places_make_a_whole_one() {
        let (one, two, whole) =
            (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let options = EngineOptions::default();
        let told = fill(one.path(), 4_000);
        copy_folder(one.path(), two.path());
        flip_bit(one.path(), 3);
        flip_bit(two.path(), 2);
        let open = |folder: &Path| Store::open_read_only(folder, &options).unwrap();
        let (one, two) = (open(one.path()), open(two.path()));
        assert!(one.prove().is_err() && two.prove().is_err());

        let alone = tempfile::tempdir().unwrap();
        let error = merge(std::slice::from_ref(&one), alone.path(), &options).unwrap_err();
        assert!(error.is_damage(), "{error}");
        assert_eq!(merge(&[one, two], whole.path(), &options).unwrap(), 1);
        let store = Store::open(whole.path(), &options).unwrap();
        assert_eq!(store.state_hash(), told);
        assert_eq!(store.prove().unwrap(), 4_000);
        let last = store.get(b"key-3999", None).unwrap().record.unwrap();
        assert_eq!(last.value.len(), Bytes::from_static(&[0; 160]).len());
    }

    /// The files in `folder` that end like this.
    fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == ending)).collect()
    }

    fn flip(path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        let place = bytes.len() / 3;
        bytes[place] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    #[test]
    fn a_large_value_is_found_where_one_copy_lacks_it_and_the_other_can_t_be_scanned() {
        let (dir, options) =
            (tempfile::tempdir().unwrap(), EngineOptions { merges: false, ..EngineOptions::default() });
        let sound = dir.path().join("sound");
        let store = Store::open(&sound, &options).unwrap();
        for round in 0..4_u8 {
            let mut session = store.begin();
            for key in 0..60 {
                session.put(format!("key-{key}").into(), vec![round; 2_000 + key].into(), 0).unwrap();
            }
            session.commit().unwrap();
            // Each round has files of its own, whose values are for the same revisions as no other's.
            store.flush().unwrap();
        }
        let told = store.state_hash();
        store.close().unwrap();
        let name = |path: &PathBuf| path.file_name().unwrap().to_owned();
        let without_values = dir.path().join("without-values");
        copy_folder(&sound, &without_values);
        flip(&files(&without_values, "blob")[0]);
        let (mut merged, mut lost) = (0, 0);
        for table in files(&sound, "sst").iter().map(name) {
            let (other, whole) = (dir.path().join("other"), dir.path().join("whole"));
            copy_folder(&sound, &other);
            flip(&other.join(table));
            let copies = [&other, &without_values].map(|folder| Store::open_read_only(folder, &options));
            // A list of what a table holds may be damaged, and then it can't be opened.
            if let [Ok(one), Ok(two)] = copies {
                match merge(&[one, two], &whole, &options) {
                    Ok(_) => {
                        let store = Store::open(&whole, &options).unwrap();
                        assert_eq!(store.state_hash(), told);
                        store.prove().unwrap();
                        merged += 1;
                    }
                    // Only the table that leads to the value itself.
                    Err(error) => lost += u32::from(error.is_damage()),
                }
                fs::remove_dir_all(whole).unwrap();
            }
            fs::remove_dir_all(other).unwrap();
        }
        assert!(merged > 0 && lost <= 1, "{merged} were merged, and {lost} were lost");
    }
}
