//! The events of a revision that is too large for memory, read page by page from a pinned view.
//!
//! One scan of the revision's changes divides them into pages and notes the keys that each spans. A range deletion
//! changes keys in order, so a watcher of a few of them reads only one page.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kvorum_core::keyspace::{KeyRange, KeySet};
use parking_lot::Mutex;

use crate::engine::Cursor;
use crate::history::{self, ChangeRun};
use crate::large_values::Entries as _;
use crate::schema::{self, CHANGES, StoredChange, check_retained, corrupt_change};
use crate::view::View;
use crate::{Change, ChangeKind, Event, PinnedView, ReadError, RevisionEvents};

/// Maximum memory of a page's events in bytes, unless it has only one. It is tiny in tests.
const PAGE_BYTES: usize = if cfg!(test) { 1 << 10 } else { 256 << 10 };
/// Maximum length of the bounds of a page's keys, so that the pages of long keys take little memory.
const MAX_BOUND_BYTES: usize = 256;

/// The events of one revision, on disk.
pub struct LargeRevision {
    revision: i64,
    /// `None` once it is released.
    view: Mutex<Option<PinnedView>>,
    pages: Vec<Page>,
    /// The union of the pages' keys.
    keys: KeySet,
    has_puts: bool,
}

struct Page {
    subs: Range<u32>,
    /// A range that contains its keys.
    keys: KeyRange,
    /// Its events without and with their previous records, for as long as any watcher holds them.
    loaded: [Mutex<Weak<RevisionEvents>>; 2],
}

/// The changes of the page that is being formed.
struct OpenPage {
    subs: Range<u32>,
    min: Bytes,
    max: Bytes,
    bytes: usize,
}

impl OpenPage {
    fn starting_at(change: &Change) -> Self {
        Self { subs: change.sub..change.sub, min: change.key.clone(), max: change.key.clone(), bytes: 0 }
    }

    /// Adds the next change, whose event takes `bytes`. A transaction may change its keys in any order.
    fn add(&mut self, change: Change, bytes: usize) {
        self.subs.end = change.sub + 1;
        self.bytes += bytes;
        if change.key < self.min {
            self.min = change.key;
        } else if change.key > self.max {
            self.max = change.key;
        }
    }

    fn close(self) -> Page {
        let bound = |key: &Bytes| Bytes::copy_from_slice(key.get(..MAX_BOUND_BYTES).unwrap_or(key));
        let keys = KeyRange::from_bounds(bound(&self.min), KeyRange::prefix(bound(&self.max)).end());
        Page { subs: self.subs, keys, loaded: Default::default() }
    }
}

impl LargeRevision {
    /// Divides the first revision at or after `from` into pages. Returns `None` if there is none.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `from` is not readable.
    pub fn first_from(pinned: &PinnedView, from: i64) -> Result<Option<Self>, ReadError> {
        pinned.with(|view| {
            check_retained(&view.head, from)?;
            let mut changes = changes_from(view, from, 0)?;
            let mut revision = None;
            let mut has_puts = false;
            let mut pages = Vec::new();
            let mut open: Option<OpenPage> = None;
            while let Some((position, encoded)) = changes.entry() {
                let stored = StoredChange::decode(encoded).map_err(corrupt_change)?;
                let change = Change::from_stored(position, &stored).map_err(corrupt_change)?;
                // After a revision bump, the first revision may be later than `from`.
                let first_revision = *revision.get_or_insert(change.main);
                if change.main != first_revision {
                    break;
                }
                has_puts |= change.kind == ChangeKind::Put;

                let bytes = event_bytes(view, &change, &stored)?;
                if let Some(full) = open.take_if(|page| page.bytes + bytes > PAGE_BYTES) {
                    pages.push(full.close());
                }
                // A new page takes its first change whatever its size.
                open.get_or_insert_with(|| OpenPage::starting_at(&change)).add(change, bytes);
                changes.step()?;
            }
            pages.extend(open.map(OpenPage::close));

            let Some(revision) = revision else { return Ok(None) };
            let mut keys = KeySet::default();
            for page in &pages {
                keys.add(&page.keys);
            }
            Ok(Some(Self { revision, view: Mutex::new(Some(pinned.clone())), pages, keys, has_puts }))
        })
    }

    /// Returns the revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns whether it may have a change of `kind` to one of `keys`.
    pub fn may_change(&self, kind: ChangeKind, keys: &KeyRange) -> bool {
        let start = keys.start();
        (kind == ChangeKind::Delete || self.has_puts)
            && (self.keys.contains(start)
                || self.keys.next_start(start).is_some_and(|next| keys.contains(&next)))
    }

    /// Returns the number of the first page at or after `from` that may have a change to one of `keys`.
    pub fn next_page(&self, from: usize, keys: &KeyRange) -> Option<usize> {
        let overlaps = |page: &Page| page.keys.contains(keys.start()) || keys.contains(page.keys.start());
        Some(from + self.pages.get(from..)?.iter().position(overlaps)?)
    }

    /// Reads the events of the page `number`, with their previous records if `with_previous` is set and they have
    /// not been compacted. Watchers that read a page at the same time share it.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if the view has been [released](Self::release) or there is no such page, and
    /// [`ReadError::Storage`] if the storage fails.
    pub fn read_page(&self, number: usize, with_previous: bool) -> Result<Arc<RevisionEvents>, ReadError> {
        let Page { subs, loaded: [without, with], .. } = self.pages.get(number).ok_or(ReadError::Stopped)?;
        let mut loaded = if with_previous { with } else { without }.lock();
        if let Some(events) = loaded.upgrade() {
            return Ok(events);
        }

        let pinned = self.view.lock().clone().ok_or(ReadError::Stopped)?;
        let events = pinned.with(|view| -> Result<Vec<Event>, ReadError> {
            let mut changes = changes_from(view, self.revision, subs.start)?;
            let mut run = ChangeRun::default();
            while let Some((position, stored)) = changes.entry()
                && run.len() < subs.len()
            {
                let stored = StoredChange::decode(stored).map_err(corrupt_change)?;
                run.push(Change::from_stored(position, &stored).map_err(corrupt_change)?, &stored);
                changes.step()?;
            }

            let with_previous = with_previous && self.revision > view.head.compacted;
            let event = |records: history::ChangeRecords| {
                let record = records.after(view)?;
                let previous = if with_previous { records.before(view)? } else { None };
                Ok(Event { kind: records.change.kind, key: records.change.key, record, previous })
            };
            run.into_records(view)?.into_iter().map(event).collect()
        })?;

        let events = Arc::new(RevisionEvents::new(self.revision, events));
        *loaded = Arc::downgrade(&events);
        Ok(events)
    }

    /// Releases the view, so that watchers that do not read cannot keep disk space from being reclaimed.
    pub fn release(&self) {
        self.view.lock().take();
    }

    /// Returns the approximate memory that it and one page take, in bytes.
    pub fn retained_bytes(&self) -> usize {
        let bounds = |page: &Page| 2 * page.keys.start().len();
        PAGE_BYTES + self.pages.iter().map(|page| size_of::<Page>() + bounds(page)).sum::<usize>()
    }
}

/// Returns the memory that the event of `change` takes, without loading a large value.
fn event_bytes(view: &View<'_>, change: &Change, stored: &StoredChange<'_>) -> Result<usize, ReadError> {
    // A change holds only the record that it replaced.
    let written = match change.kind {
        ChangeKind::Put => history::stored_at(view, &change.key, change.main)?,
        ChangeKind::Delete => None,
    };
    Ok(stored.event_bytes() + written.as_deref().map_or(0, schema::size_with_value))
}

/// Returns a cursor over the view's changes from `(main, sub)` on.
fn changes_from<'a>(view: &'a View<'_>, main: i64, sub: u32) -> Result<Cursor<'a>, ReadError> {
    let mut changes = view.cursor(CHANGES, view.head.changes_after(main - 1));
    changes.seek(&schema::change_key(main, sub))?;
    Ok(changes)
}

/// A revision has the same events wherever it is read from.
impl PartialEq for LargeRevision {
    fn eq(&self, other: &Self) -> bool {
        self.revision == other.revision
    }
}

impl Eq for LargeRevision {}

impl fmt::Debug for LargeRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeRevision").field("revision", &self.revision).finish_non_exhaustive()
    }
}
