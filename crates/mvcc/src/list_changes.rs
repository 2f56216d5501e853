//! Lists the keys changed by recent revisions, newest first.
//!
//! A deleted key appears in no listing, so this is how a user finds one without knowing its name. It reads
//! only the change log and no values. A page contains whole revisions, and scans a bounded number of changes
//! however few of them match.

use bytes::Bytes;

use crate::engine::Scan;
use crate::large_values::Entries as _;
use crate::schema::{self, CHANGES, ChangeKind, StoredChange, corrupt_change};
use crate::view::View;
use crate::{Author, Change, ReadError, ScanBudget, Store};

/// Number of scanned changes after which a page ends at the next revision boundary.
const MAX_SCANNED_CHANGES: usize = 50_000;

/// A query for recent changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesQuery {
    /// Only changes to keys with this prefix.
    pub prefix: Bytes,
    /// Only revisions after this one.
    pub after: i64,
    /// Only revisions before this one.
    pub before: Option<i64>,
    /// Only deletions.
    pub deletions: bool,
    /// Maximum number of revisions.
    pub limit: usize,
    /// Maximum number of keys listed per revision.
    pub max_keys: usize,
    /// Approximate limit on the total bytes of keys.
    pub max_bytes: usize,
}

/// The keys that one revision changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedKeys {
    /// The revision.
    pub revision: i64,
    /// The number of matching changes.
    pub count: u64,
    /// The longest common prefix of their keys.
    pub prefix: Bytes,
    /// The keys, in order and possibly truncated. A key that equals the query's prefix is kept, so that a client can
    /// follow one key.
    pub keys: Vec<Bytes>,
    /// Who made the revision, if that was recorded.
    pub author: Option<Author>,
}

/// A page of revisions, newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangePage {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The oldest readable revision. Only later ones are listed.
    pub oldest: i64,
    /// The revisions that changed a matching key.
    pub items: Vec<ChangedKeys>,
    /// The `before` value for the next page, if there are earlier changes.
    pub next: Option<i64>,
}

impl ChangesQuery {
    /// Returns the keys changed by recent revisions, omitting those for which `is_visible` is false.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if `scan_budget` stops the read, and [`ReadError::Storage`] if the storage
    /// fails.
    pub fn read(
        &self,
        store: &Store,
        is_visible: impl Fn(&Bytes) -> bool,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<ChangePage, ReadError> {
        let view = View::new(&store.shared)?;
        let revision = view.head.revision;
        let oldest = view.head.oldest();
        let mut page = ChangePage { revision, oldest, items: Vec::new(), next: None };

        // Scan the requested revisions that are still retained, newest first.
        let first = self.after.clamp(oldest, revision) + 1;
        let before = self.before.unwrap_or(i64::MAX).clamp(first, revision + 1);
        if first == before {
            return Ok(page);
        }
        let [start, end] = [first, before].map(|main| Some(schema::change_key(main, 0).to_vec()));
        let mut changes = view.cursor(CHANGES, Scan { start, end, bypass_cache: true, max_skipped: None });
        changes.last()?;

        let mut last_scanned_revision = before;
        let mut scanned = 0;
        let mut key_bytes = 0;
        while let Some((position, encoded)) = changes.entry() {
            let stored = StoredChange::decode(encoded).map_err(corrupt_change)?;
            let change = Change::from_stored(position, &stored).map_err(corrupt_change)?;
            let main = change.main;
            // A page ends only between revisions, because the next one resumes by revision.
            let is_full = scanned >= MAX_SCANNED_CHANGES
                || page.items.len() >= self.limit
                || key_bytes >= self.max_bytes;
            if is_full && main != last_scanned_revision {
                page.next = Some(last_scanned_revision);
                break;
            }
            scan_budget.count(encoded.len())?;
            last_scanned_revision = main;
            scanned += 1;

            // Check permissions first. Otherwise response timing would reveal which hidden keys have the
            // prefix.
            if is_visible(&change.key) && self.matches(&change) {
                self.add_change(&mut page.items, change, &mut key_bytes);
            }
            // The first change of a revision, which is scanned last, has the author, also if its own key is hidden.
            if let Some(item) = page.items.last_mut().filter(|item| item.revision == main) {
                item.author = schema::decode_author(stored.author).map_err(corrupt_change)?;
            }
            changes.step_back()?;
        }
        for item in &mut page.items {
            item.keys.sort();
        }
        Ok(page)
    }

    fn matches(&self, change: &Change) -> bool {
        let is_wanted_kind = change.kind == ChangeKind::Delete || !self.deletions;
        // Only a revision bump has an empty key.
        is_wanted_kind && !change.key.is_empty() && change.key.starts_with(&self.prefix)
    }

    /// Adds `change` to the item of its revision, and the size of the keys that are kept to `key_bytes`.
    fn add_change(&self, items: &mut Vec<ChangedKeys>, change: Change, key_bytes: &mut usize) {
        let Change { main: revision, key, .. } = change;
        let begins_revision = items.last().is_none_or(|last| last.revision != revision);
        if begins_revision {
            *key_bytes += key.len();
            items.push(ChangedKeys {
                revision,
                count: 0,
                prefix: key.clone(),
                keys: Vec::new(),
                author: None,
            });
        }
        let item = items.last_mut().expect("the revision has an item");
        item.count += 1;
        let common_length = item.prefix.iter().zip(&key).take_while(|(one, other)| one == other).count();
        item.prefix.truncate(common_length);

        // A client that follows one key must find it, so that key displaces another and ignores the size limit.
        let is_followed = key == self.prefix;
        if is_followed {
            item.keys.truncate(self.max_keys.saturating_sub(1));
        }
        let fits_page = is_followed || *key_bytes < self.max_bytes;
        if fits_page && item.keys.len() < self.max_keys {
            *key_bytes += key.len();
            item.keys.push(key);
        }
    }
}
