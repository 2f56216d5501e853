//! The keys that recent revisions changed, from the newest revision back.
//!
//! A deleted key is in no listing, so this is how people find one whose name they have forgotten. It reads
//! the list of changes alone and no values. A page has whole revisions, and looks at a bounded number of
//! changes however few of them are wanted.

use bytes::Bytes;

use crate::engine::Scan;
use crate::large_values::Entries as _;
use crate::schema::{self, CHANGES, ChangeKind};
use crate::view::{View, corrupt_change};
use crate::{Change, Meter, ReadError, Store};

/// Changes after which a page ends with its revision.
const LOOKED_AT: usize = 50_000;

/// The changes to tell of, and how much of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecapQuery {
    /// Only changes of keys that begin with these bytes.
    pub prefix: Bytes,
    /// Only revisions after this one.
    pub after: i64,
    /// Only revisions before this one.
    pub before: Option<i64>,
    /// Only deletions.
    pub deletions: bool,
    /// At most so many revisions.
    pub limit: usize,
    /// At most so many keys of each are named.
    pub names: usize,
    /// About so many bytes of keys at most.
    pub max_bytes: usize,
}

/// The keys that one revision changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedKeys {
    /// The revision.
    pub revision: i64,
    /// How many there are.
    pub count: u64,
    /// The longest beginning that all of them share.
    pub prefix: Bytes,
    /// Some of them, or all.
    pub keys: Vec<Bytes>,
}

/// A page of revisions, the newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recap {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The oldest revision that can be read. Only later ones are told of.
    pub oldest: i64,
    /// The revisions that changed a wanted key.
    pub items: Vec<ChangedKeys>,
    /// The `before` of the next page, if there are earlier changes.
    pub next: Option<i64>,
}

impl RecapQuery {
    /// Tells which keys recent revisions changed, leaving out those that are not `is_told`.
    ///
    /// # Errors
    /// `Stopped` by the `meter`, and when the storage fails.
    pub fn read(
        &self,
        store: &Store,
        is_told: impl Fn(&Bytes) -> bool,
        meter: &Meter<'_>,
    ) -> Result<Recap, ReadError> {
        let view = View::new(&store.shared)?;
        let (revision, oldest) = (view.head.revision, view.head.oldest());
        let mut page = Recap { revision, oldest, items: Vec::new(), next: None };
        let first = self.after.clamp(oldest, revision) + 1;
        let before = self.before.unwrap_or(i64::MAX).clamp(first, revision + 1);
        if first == before {
            return Ok(page);
        }
        let [start, end] = [first, before].map(|main| Some(schema::change_key(main, 0).to_vec()));
        let mut changes = view.cursor(CHANGES, Scan { start, end, bypass_cache: true });
        changes.last()?;
        let (mut at, mut seen, mut bytes) = (before, 0, 0);
        while let Some((position, stored)) = changes.entry() {
            let Change { main, kind, key, .. } = Change::decode(position, stored).map_err(corrupt_change)?;
            let is_full = seen >= LOOKED_AT || page.items.len() >= self.limit || bytes >= self.max_bytes;
            if main != at && is_full {
                page.next = Some(at);
                break;
            }
            meter.count(stored.len())?;
            (at, seen) = (main, seen + 1);
            // Rights come first, or the time that a page takes would tell which hidden keys have the prefix.
            let is_wanted = is_told(&key) && (kind == ChangeKind::Delete || !self.deletions);
            if is_wanted && key.starts_with(&self.prefix) {
                if page.items.last().is_none_or(|last| last.revision != main) {
                    bytes += key.len();
                    page.items.push(ChangedKeys {
                        revision: main,
                        count: 0,
                        prefix: key.clone(),
                        keys: vec![],
                    });
                }
                let item = page.items.last_mut().expect("the revision has an item by now");
                item.count += 1;
                item.prefix.truncate(item.prefix.iter().zip(&key).take_while(|(a, b)| a == b).count());
                if item.keys.len() < self.names && bytes < self.max_bytes {
                    bytes += key.len();
                    item.keys.push(key);
                }
            }
            changes.step_back()?;
        }
        page.items.iter_mut().for_each(|item| item.keys.sort());
        Ok(page)
    }
}
