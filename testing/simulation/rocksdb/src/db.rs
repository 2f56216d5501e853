//! The database, with its write batches, snapshots and iterators.

use std::fmt;
use std::fs;
use std::marker::PhantomData;
use std::ops::{Bound, Deref};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::content::{Bytes, Change, Content, Family};
use crate::disk::{self, OpenDb, Persisted};
use crate::options::{ColumnFamilyDescriptor, FlushOptions, Options, ReadOptions, ReadTier, WriteOptions};
use crate::properties::{ESTIMATE_NUM_KEYS, Named};

/// The file that identifies the database in a directory.
pub(crate) const CURRENT: &str = "CURRENT";
/// The table file that holds a checkpoint's contents. SST files are immutable.
pub(crate) const TABLE: &str = "000001.sst";
/// Contents of [`CURRENT`] in a checkpoint: the name of a MANIFEST, which exists but is empty.
pub(crate) const CHECKPOINT: &str = "MANIFEST-000002\n";

/// The kinds of error that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// An iterator reached its limit of skipped keys, which never happens in the simulation.
    Incomplete,
    /// The disk failed.
    IOError,
}

/// A database error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(String);

impl Error {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }

    /// Returns the kind of error.
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::IOError
    }

    /// Returns the error message.
    pub fn into_string(self) -> String {
        self.0
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}

/// A column family of an open database.
#[derive(Debug, Clone)]
pub struct ColumnFamily(Arc<str>);

/// A reference to a column family.
pub trait AsColumnFamilyRef {
    /// Returns the column family's name.
    fn name(&self) -> &Arc<str>;
}

impl AsColumnFamilyRef for ColumnFamily {
    fn name(&self) -> &Arc<str> {
        &self.0
    }
}

impl<T: AsColumnFamilyRef> AsColumnFamilyRef for &T {
    fn name(&self) -> &Arc<str> {
        (*self).name()
    }
}

/// A set of changes that is applied atomically.
#[derive(Debug, Clone, Default)]
pub struct WriteBatch {
    changes: Vec<Change>,
    bytes: usize,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn with_capacity_bytes(_capacity: usize) -> Self {
        Self::default()
    }

    /// Sets a key.
    pub fn put_cf(&mut self, cf: &impl AsColumnFamilyRef, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (key, value) = (key.as_ref(), value.as_ref());
        self.bytes += key.len() + value.len();
        let family = Arc::clone(cf.name());
        self.changes.push(Change::Put { family, key: key.into(), value: value.into() });
    }

    /// Removes a key.
    pub fn delete_cf(&mut self, cf: &impl AsColumnFamilyRef, key: impl AsRef<[u8]>) {
        self.bytes += key.as_ref().len();
        self.changes.push(Change::Delete { family: Arc::clone(cf.name()), key: key.as_ref().into() });
    }

    /// Removes the keys in `start..end`.
    pub fn delete_range_cf(
        &mut self,
        cf: &impl AsColumnFamilyRef,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
    ) {
        let (start, end) = (start.as_ref(), end.as_ref());
        self.bytes += start.len() + end.len();
        let family = Arc::clone(cf.name());
        self.changes.push(Change::DeleteRange { family, start: start.into(), end: end.into() });
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the approximate size of the batch.
    pub fn size_in_bytes(&self) -> usize {
        self.bytes
    }
}

/// A value read from the database.
pub struct DBPinnableSlice<'a>(Bytes, PhantomData<&'a ()>);

impl Deref for DBPinnableSlice<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// An open database.
pub struct DB {
    number: u64,
    families: Vec<ColumnFamily>,
    open: Arc<Mutex<OpenDb>>,
    is_read_only: bool,
}

impl DB {
    /// Opens or creates the database in `dir`.
    pub fn open_cf_descriptors(
        _options: &Options,
        dir: impl AsRef<Path>,
        families: impl IntoIterator<Item = ColumnFamilyDescriptor>,
    ) -> Result<Self, Error> {
        let dir = dir.as_ref();
        let text = match fs::read_to_string(dir.join(CURRENT)) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(Error::new(error.to_string())),
        };
        let (number, persisted) = match text {
            Some(text) if text != CHECKPOINT => {
                let number = parse(&text)?;
                let persisted = disk::acquire(number)
                    .ok_or_else(|| Error::new(format!("{} is locked by another process", dir.display())))?;
                (number, persisted)
            }
            checkpoint => {
                let number = disk::new_number();
                let flushed = if checkpoint.is_some() { read_table(dir)? } else { Content::default() };
                fs::write(dir.join(CURRENT), number.to_string())
                    .map_err(|error| Error::new(error.to_string()))?;
                (number, Persisted { flushed, ..Persisted::default() })
            }
        };
        Ok(Self::start(number, dir, persisted, families, false))
    }

    /// Opens the database in `dir` read-only.
    pub fn open_cf_descriptors_read_only(
        _options: &Options,
        dir: impl AsRef<Path>,
        families: impl IntoIterator<Item = ColumnFamilyDescriptor>,
        _fail_if_wal_exists: bool,
    ) -> Result<Self, Error> {
        let dir = dir.as_ref();
        let text = fs::read_to_string(dir.join(CURRENT)).map_err(|error| Error::new(error.to_string()))?;
        let flushed = if text == CHECKPOINT {
            read_table(dir)?
        } else {
            disk::peek(parse(&text)?).ok_or_else(|| Error::new("the database is in use"))?
        };
        let persisted = Persisted { flushed, ..Persisted::default() };
        Ok(Self::start(disk::new_number(), dir, persisted, families, true))
    }

    fn start(
        number: u64,
        dir: &Path,
        mut persisted: Persisted,
        families: impl IntoIterator<Item = ColumnFamilyDescriptor>,
        is_read_only: bool,
    ) -> Self {
        let families: Vec<_> = families.into_iter().map(|family| ColumnFamily(family.name.into())).collect();
        for family in &families {
            persisted.flushed.0.entry(family.0.to_string()).or_insert_with(Family::new_sync);
        }
        // Recovery replays the WAL and flushes the result to synced files.
        for batch in std::mem::take(&mut persisted.wal) {
            persisted.flushed.apply(&batch);
        }
        persisted.synced = 0;
        let memory = persisted.flushed.clone();
        let open = OpenDb {
            dir: dir.to_owned(),
            memory,
            persisted,
            is_alive: true,
            fail_next_sync: false,
            ignores_syncs: false,
        };
        let open = disk::register(number, open);
        Self { number, families, open, is_read_only }
    }

    /// Returns the names of the column families in `dir`.
    pub fn list_cf(_options: &Options, dir: impl AsRef<Path>) -> Result<Vec<String>, Error> {
        let dir = dir.as_ref();
        let text = fs::read_to_string(dir.join(CURRENT)).map_err(|error| Error::new(error.to_string()))?;
        let content =
            if text == CHECKPOINT { read_table(dir)? } else { disk::peek(parse(&text)?).unwrap_or_default() };
        Ok(content.0.into_keys().collect())
    }

    /// Returns the column family called `name`.
    pub fn cf_handle(&self, name: &str) -> Option<&ColumnFamily> {
        self.families.iter().find(|family| &*family.0 == name)
    }

    /// Returns the current contents.
    pub(crate) fn content(&self) -> Result<Content, Error> {
        let open = self.open.lock();
        if open.is_alive { Ok(open.memory.clone()) } else { Err(crashed_error()) }
    }

    /// Returns the value of a key.
    pub fn get_pinned_cf_opt(
        &self,
        cf: &impl AsColumnFamilyRef,
        key: impl AsRef<[u8]>,
        options: &ReadOptions,
    ) -> Result<Option<DBPinnableSlice<'_>>, Error> {
        let open = self.open.lock();
        if !open.is_alive {
            return Err(crashed_error());
        }
        let content = match options.tier {
            ReadTier::All | ReadTier::BlockCache => &open.memory,
            ReadTier::Persisted => &open.persisted.flushed,
        };
        Ok(lookup(content, cf, key.as_ref()))
    }

    /// Returns the values of several keys.
    pub fn batched_multi_get_cf_opt(
        &self,
        cf: &impl AsColumnFamilyRef,
        keys: &[&[u8]],
        _is_sorted: bool,
        options: &ReadOptions,
    ) -> Vec<Result<Option<DBPinnableSlice<'_>>, Error>> {
        match options.snapshot.clone().unwrap_or_else(|| self.content()) {
            Ok(content) => keys.iter().map(|key| Ok(lookup(&content, cf, key))).collect(),
            Err(error) => keys.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    /// Returns a copy of the value of a key.
    pub fn get_cf(
        &self,
        cf: &impl AsColumnFamilyRef,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let found = self.get_pinned_cf_opt(cf, key, &ReadOptions::default())?;
        Ok(found.map(|value| value.to_vec()))
    }

    /// Returns an iterator over the current state of a column family.
    pub fn raw_iterator_cf(&self, cf: &impl AsColumnFamilyRef) -> DBRawIterator<'_> {
        self.raw_iterator_cf_opt(cf, ReadOptions::default())
    }

    /// Returns an iterator over the current state of a column family, within the bounds of `options`.
    pub fn raw_iterator_cf_opt(
        &self,
        cf: &impl AsColumnFamilyRef,
        options: ReadOptions,
    ) -> DBRawIterator<'_> {
        let content = self.content();
        DBRawIterator::new(content.map(|content| clone_family(&content, cf)), options)
    }

    /// Returns a snapshot of all column families.
    pub fn snapshot(&self) -> Snapshot<'_> {
        Snapshot { content: self.content(), lifetime: PhantomData }
    }

    /// Applies a batch atomically.
    pub fn write_opt(&self, batch: WriteBatch, options: &WriteOptions) -> Result<(), Error> {
        if self.is_read_only {
            return Err(Error::new("the database is read-only"));
        }
        disk::step()?;
        let flushes = options.skip_wal && disk::should_flush_in_background();
        let mut open = self.open.lock();
        if !open.is_alive {
            return Err(crashed_error());
        }
        let open = &mut *open;
        open.memory.apply(&batch.changes);
        if options.skip_wal {
            if flushes {
                open.persisted.flushed = open.memory.clone();
            }
            return Ok(());
        }
        open.persisted.wal.push(batch.changes);
        if !options.sync {
            return Ok(());
        }
        if std::mem::take(&mut open.fail_next_sync) {
            return Err(Error::new("IO error: injected fsync failure"));
        }
        if !open.ignores_syncs {
            // The whole WAL is now synced, which is indistinguishable from being flushed.
            for batch in open.persisted.wal.drain(..) {
                open.persisted.flushed.apply(&batch);
            }
        }
        Ok(())
    }

    /// Deletes the files that lie entirely within the key range. Simulated by deleting a random prefix of the
    /// keys in the range.
    pub fn delete_file_in_range_cf(
        &self,
        cf: &impl AsColumnFamilyRef,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        let (start, end) = (start.as_ref(), end.as_ref());
        let is_within = |key: &[u8]| start <= key && key <= end;
        let keys: Vec<Bytes> =
            clone_family(&self.content()?, cf).keys().filter(|key| is_within(key)).cloned().collect();
        let files = disk::random_below(keys.len() + 1);
        let Some(last) = keys.into_iter().take(files).last() else { return Ok(()) };
        let mut open = self.open.lock();
        let should_delete = |key: &[u8]| is_within(key) && *key <= *last;
        open.memory.delete(cf.name(), should_delete);
        open.persisted.flushed.delete(cf.name(), should_delete);
        Ok(())
    }

    /// Flushes all memtables to synced files.
    pub fn flush_cfs_opt<C: AsColumnFamilyRef>(
        &self,
        _families: &[&C],
        _options: &FlushOptions,
    ) -> Result<(), Error> {
        disk::step()?;
        let mut open = self.open.lock();
        if !open.is_alive {
            return Err(crashed_error());
        }
        if std::mem::take(&mut open.fail_next_sync) {
            return Err(Error::new("IO error: injected fsync failure"));
        }
        open.persisted.flushed = open.memory.clone();
        open.persisted.wal.clear();
        open.persisted.synced = 0;
        Ok(())
    }

    /// Returns an integer property of a column family.
    pub fn property_int_value_cf(
        &self,
        cf: &impl AsColumnFamilyRef,
        name: impl Named,
    ) -> Result<Option<u64>, Error> {
        let keys = || self.content().map(|content| clone_family(&content, cf).size() as u64);
        if name.is(ESTIMATE_NUM_KEYS) { keys().map(Some) } else { Ok(None) }
    }

    /// Does nothing: there is no background work.
    pub fn cancel_all_background_work(&self, _wait: bool) {}

    /// Has no effect in the simulation.
    pub fn set_options_cf(
        &self,
        _cf: &impl AsColumnFamilyRef,
        _options: &[(&str, &str)],
    ) -> Result<(), Error> {
        Ok(())
    }

    /// Drops a column family. Its entries merely become unreachable, which suffices because Kvorum only does
    /// this to a database whose directory it is about to remove.
    pub fn drop_cf(&mut self, name: &str) -> Result<(), Error> {
        self.families.retain(|family| &*family.0 != name);
        Ok(())
    }

    /// Does nothing: no files are ever deleted.
    pub fn disable_file_deletions(&self) -> Result<(), Error> {
        Ok(())
    }
}

impl Drop for DB {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if open.is_alive {
            open.is_alive = false;
            let persisted = std::mem::take(&mut open.persisted);
            drop(open);
            // Closing does not sync, but written data survives the exit of the process.
            disk::release(self.number, persisted);
        }
    }
}

pub(crate) fn crashed_error() -> Error {
    Error::new("IO error: the machine is down")
}

fn parse(text: &str) -> Result<u64, Error> {
    text.trim().parse().map_err(|_| Error::new(format!("Corruption: CURRENT contains {text:?}")))
}

fn read_table(dir: &Path) -> Result<Content, Error> {
    let file = fs::read(dir.join(TABLE)).map_err(|error| Error::new(error.to_string()))?;
    Content::decode(&file).ok_or_else(|| Error::new("Corruption: malformed table file"))
}

fn clone_family(content: &Content, cf: &impl AsColumnFamilyRef) -> Family {
    content.0.get(&**cf.name()).cloned().unwrap_or_else(Family::new_sync)
}

fn lookup<'a>(content: &Content, cf: &impl AsColumnFamilyRef, key: &[u8]) -> Option<DBPinnableSlice<'a>> {
    let found = content.0.get(&**cf.name())?.get(key)?;
    Some(DBPinnableSlice(Arc::clone(found), PhantomData))
}

/// A point-in-time view of all column families.
pub struct Snapshot<'a> {
    pub(crate) content: Result<Content, Error>,
    lifetime: PhantomData<&'a DB>,
}

impl Snapshot<'_> {
    /// Returns the value of a key.
    pub fn get_pinned_cf_opt(
        &self,
        cf: &impl AsColumnFamilyRef,
        key: impl AsRef<[u8]>,
        _options: ReadOptions,
    ) -> Result<Option<DBPinnableSlice<'_>>, Error> {
        match &self.content {
            Ok(content) => Ok(lookup(content, cf, key.as_ref())),
            Err(error) => Err(error.clone()),
        }
    }

    /// Returns an iterator over a column family.
    pub fn raw_iterator_cf_opt(
        &self,
        cf: &impl AsColumnFamilyRef,
        options: ReadOptions,
    ) -> DBRawIterator<'_> {
        let content = self.content.as_ref().map_err(Clone::clone);
        DBRawIterator::new(content.map(|content| clone_family(content, cf)), options)
    }
}

/// An iterator over a column family.
pub struct DBRawIterator<'a> {
    family: Result<Family, Error>,
    options: ReadOptions,
    current: Option<(Bytes, Bytes)>,
    lifetime: PhantomData<&'a DB>,
}

impl DBRawIterator<'_> {
    fn new(family: Result<Family, Error>, options: ReadOptions) -> Self {
        Self { family, options, current: None, lifetime: PhantomData }
    }

    /// Seeks to the first (if `forwards`) or last entry between `from` and `to` that is within the iterator's
    /// bounds.
    fn seek_within(&mut self, from: Bound<&[u8]>, to: Bound<&[u8]>, forwards: bool) {
        let lower = self.options.lower.as_deref();
        let upper = self.options.upper.as_deref();
        let from = match (from, lower) {
            (Bound::Unbounded, Some(lower)) => Bound::Included(lower),
            (Bound::Included(key) | Bound::Excluded(key), Some(lower)) if key < lower => {
                Bound::Included(lower)
            }
            (from, _) => from,
        };
        let to = match (to, upper) {
            (Bound::Unbounded, Some(upper)) => Bound::Excluded(upper),
            (Bound::Included(key) | Bound::Excluded(key), Some(upper)) if key >= upper => {
                Bound::Excluded(upper)
            }
            (to, _) => to,
        };
        let is_empty = match (from, to) {
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => {
                from >= to
            }
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        };
        self.current = match &self.family {
            Ok(family) if !is_empty => {
                let mut range = family.range::<[u8], _>((from, to));
                let entry = if forwards { range.next() } else { range.next_back() };
                entry.map(|(key, value)| (Arc::clone(key), Arc::clone(value)))
            }
            Ok(_) | Err(_) => None,
        };
    }

    /// Seeks to the first entry.
    pub fn seek_to_first(&mut self) {
        self.seek_within(Bound::Unbounded, Bound::Unbounded, true);
    }

    /// Seeks to the last entry.
    pub fn seek_to_last(&mut self) {
        self.seek_within(Bound::Unbounded, Bound::Unbounded, false);
    }

    /// Seeks to the first entry at or after `key`.
    pub fn seek(&mut self, key: impl AsRef<[u8]>) {
        self.seek_within(Bound::Included(key.as_ref()), Bound::Unbounded, true);
    }

    /// Seeks to the last entry at or before `key`.
    pub fn seek_for_prev(&mut self, key: impl AsRef<[u8]>) {
        self.seek_within(Bound::Unbounded, Bound::Included(key.as_ref()), false);
    }

    /// Moves to the next entry.
    pub fn next(&mut self) {
        if let Some((key, _)) = self.current.take() {
            self.seek_within(Bound::Excluded(&key), Bound::Unbounded, true);
        }
    }

    /// Moves to the previous entry.
    pub fn prev(&mut self) {
        if let Some((key, _)) = self.current.take() {
            self.seek_within(Bound::Unbounded, Bound::Excluded(&key), false);
        }
    }

    /// Returns whether the iterator is positioned at an entry.
    pub fn valid(&self) -> bool {
        self.current.is_some()
    }

    /// Returns the current key.
    pub fn key(&self) -> Option<&[u8]> {
        self.current.as_ref().map(|(key, _)| &**key)
    }

    /// Returns the current key and value.
    pub fn item(&self) -> Option<(&[u8], &[u8])> {
        self.current.as_ref().map(|(key, value)| (&**key, &**value))
    }

    /// Returns the iterator's error, if any.
    pub fn status(&self) -> Result<(), Error> {
        self.family.as_ref().map(|_| ()).map_err(Clone::clone)
    }
}
