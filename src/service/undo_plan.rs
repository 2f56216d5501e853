//! Plans one page of an undo from the local store, by the rules that `kvorum undo` applies.
//!
//! Two revisions are compared one window of keys at a time, and values are read one key at a time. A page ends after
//! a bounded amount of work, however few keys differ. The caller has authorized reading all keys of the query.

use std::cell::Cell;
use std::collections::HashSet;
use std::vec;

use bytes::Bytes;
use futures_util::FutureExt as _;
use kvorum_api::Item;
use kvorum_core::keyspace::{KeyRange, KeyValue, Record};
use kvorum_mvcc::{
    Author, Page, RangeQuery, ReadError, ResponseBudget, ScanBudget, Store, Versions, VersionsQuery,
};
use kvorum_undo::{Cluster, Comparison, Difference, PlannedChange, Rules, Skip, StateReader, kubernetes};

/// Maximum number of keys per window and revision.
const WINDOW_KEYS: usize = 1_000;
/// Maximum size of those keys.
const WINDOW_BYTES: usize = 128 << 10;
/// The memory of both windows, and of one key's versions.
const WORKING_BYTES: usize = 1 << 20;
/// The work after which a page ends, in listed keys, listed versions and kibibytes of values.
const MAX_WORK: usize = 200_000;
/// The work of one point read.
const LOOKUP_WORK: usize = 10;
/// The growing numbers of a key's versions that are searched for authors. Most keys have changed only once.
const AUTHOR_VERSIONS: [usize; 3] = [2, 32, 1_000];

/// Selects the changes to undo.
#[derive(Debug, Clone)]
pub struct UndoQuery {
    /// The keys that remain to be compared.
    pub keys: KeyRange,
    /// The revision before the mistake.
    pub since: i64,
    /// The revision after the mistake; `revision` if `None`.
    pub until: Option<i64>,
    /// The revision that counts as the present; the current one if `None`.
    pub revision: Option<i64>,
    /// The options of the undo.
    pub rules: Rules,
    /// Maximum number of keys in the page.
    pub limit: usize,
    /// The size at which the page ends.
    pub max_bytes: usize,
}

/// What an undo does with a key that the mistake changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoAction {
    /// It restores the key's earlier state.
    Revert,
    /// Nothing, because the key has that state again.
    AlreadyUndone,
    /// It leaves the key as it is.
    Skip(Skip),
}

/// A key that the mistake changed.
#[derive(Debug)]
pub struct UndoChange {
    /// The key.
    pub key: Bytes,
    /// The key before the mistake.
    pub before: Option<KeyValue>,
    /// The key after the mistake.
    pub after: Option<KeyValue>,
    /// What the undo does with it.
    pub action: UndoAction,
    /// Whether the lease of `before` has expired.
    pub lease_expired: bool,
    /// Whether reverting it could change who holds a lock.
    pub changes_lease_holder: bool,
    /// Its original create revision, if it must be recreated in that order and at a revision of its own.
    pub queue_position: Option<i64>,
    /// Who changed it during the mistake, latest first.
    pub authors: Vec<Author>,
    /// Whether the author of a change is unknown, or was not read.
    pub has_unknown_authors: bool,
}

impl UndoChange {
    /// Returns its approximate size in memory and in a response.
    pub fn bytes(&self) -> usize {
        let items =
            self.before.iter().chain(&self.after).map(|item| item.key.len() + item.record.value.len());
        let name_bytes = |author: &Author| if let Author::User(name) = author { name.len() } else { 0 };
        let authors = self.authors.iter().map(|author| size_of::<Author>() + name_bytes(author));
        size_of::<Self>() + self.key.len() + items.chain(authors).sum::<usize>()
    }
}

/// One page of an undo's plan.
#[derive(Debug, Default)]
pub struct UndoPage {
    /// The revision that counts as the present.
    pub revision: i64,
    /// The revision after the mistake.
    pub until: i64,
    /// The changed keys, in key order. There may be none although another page follows.
    pub changes: Vec<UndoChange>,
    /// The prefix of Kubernetes' keys, if the page may have any.
    pub kubernetes_prefix: Option<&'static str>,
    /// The key at which the next page starts, or `None` if this is the last.
    pub next: Option<Bytes>,
    /// The size of the changes.
    pub bytes: usize,
}

/// Plans a page on behalf of a caller.
pub(super) struct UndoPlanner<'a> {
    pub(super) store: &'a Store,
    pub(super) budget: &'a ScanBudget<'a>,
    pub(super) query: &'a UndoQuery,
    /// The query's `until` and `revision`, with their defaults.
    pub(super) until: i64,
    pub(super) revision: i64,
    /// Returns whether the caller may read keys outside the query.
    pub(super) may_read: &'a dyn Fn(&KeyRange) -> bool,
    pub(super) is_lease_alive: &'a dyn Fn(i64) -> bool,
    /// The work so far; see [`MAX_WORK`].
    pub(super) work: Cell<usize>,
}

impl UndoPlanner<'_> {
    /// Returns the page, which is incomplete if `memory` is exhausted. Blocks.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if a revision is no longer readable, and any other error of a read.
    pub(super) fn plan(&self, memory: &mut ResponseBudget) -> Result<UndoPage, ReadError> {
        let mut page = UndoPage { revision: self.revision, until: self.until, ..UndoPage::default() };
        let plan = async {
            if memory.take_bytes(WORKING_BYTES) {
                page.next = self.fill(&mut page, memory).await?;
            }
            if page.changes.iter().any(|change| change.key.starts_with(kubernetes::ROOT.as_bytes())) {
                page.kubernetes_prefix =
                    Some(kubernetes::prefix(async |prefix| self.has_keys(prefix)).await?);
            }
            Ok::<_, ReadError>(())
        };
        plan.now_or_never().expect("reads of the store block instead of waiting")?;
        Ok(page)
    }

    /// Adds changes to `page` until it is full, and returns the key at which the next one starts.
    async fn fill(
        &self,
        page: &mut UndoPage,
        memory: &mut ResponseBudget,
    ) -> Result<Option<Bytes>, ReadError> {
        let mut rest = self.query.keys.clone();
        loop {
            // The window ends where the first of the two listings does.
            let before = self.list(&rest, self.query.since, WINDOW_KEYS)?;
            let listed = covered(&rest, &before);
            let after = self.list(&listed, self.until, WINDOW_KEYS)?;
            let window = covered(&listed, &after);
            let (after, before) = (self.reader(after, &window), self.reader(before, &window));
            let mut comparison = Comparison::open(after, before, false).await?;
            comparison.reports_rewrites = true;
            comparison.batch_keys = 1;

            while let Some(mistake) = comparison.next().await?.and_then(|mut batch| batch.pop()) {
                let remaining = rest.after(&mistake.key);
                let mut fits = true;
                if let Some(change) = self.plan_key(mistake).await? {
                    fits = memory.take_bytes(change.bytes());
                    page.bytes += change.bytes();
                    page.changes.push(change);
                }

                let is_full = page.changes.len() >= self.query.limit || page.bytes >= self.query.max_bytes;
                if !fits || is_full || self.work.get() >= MAX_WORK {
                    return Ok(first_key(&remaining));
                }
            }

            let Some(end) = window.end() else { return Ok(None) };
            rest = KeyRange::from_bounds(end, rest.end());
            let next = first_key(&rest);
            if next.is_none() || self.work.get() >= MAX_WORK {
                return Ok(next);
            }
        }
    }

    /// Decides on a key, given the difference from after the `mistake` to before it. Returns `None` if they are
    /// equal, or differ only by a lease that has expired.
    async fn plan_key(&self, mistake: Difference) -> Result<Option<UndoChange>, ReadError> {
        let lease_expired = mistake.past_lease().is_some_and(|lease| !(self.is_lease_alive)(lease));
        if !mistake.is_revertible(lease_expired) {
            return Ok(None);
        }

        let rules = &self.query.rules;
        let key = mistake.key.clone();
        let now = self.get(&key, self.revision)?.map(|record| item_of(key.clone(), record));
        let difference = Difference { key: key.clone(), from: now, to: mistake.to.clone() };
        let candidates = rules.candidate_until(difference, mistake.from.as_ref()).into_iter().collect();
        let action = match rules.select(&mut LocalCluster(self), candidates).await?.pop() {
            None => UndoAction::AlreadyUndone,
            Some(PlannedChange { skip: None, .. }) => UndoAction::Revert,
            Some(PlannedChange { skip: Some(skip), .. }) => UndoAction::Skip(skip),
        };

        let (authors, has_unknown_authors) = self.authors(&key)?;
        Ok(Some(UndoChange {
            key,
            action,
            lease_expired,
            changes_lease_holder: mistake.changes_lease_holder(),
            queue_position: mistake.queue_position(),
            authors,
            has_unknown_authors,
            before: mistake.to.map(key_value_of),
            after: mistake.from.map(key_value_of),
        }))
    }

    /// Returns who changed `key` during the mistake, and whether there may be others.
    fn authors(&self, key: &Bytes) -> Result<(Vec<Author>, bool), ReadError> {
        let since = self.query.since;
        let mut versions = Vec::new();
        let mut is_complete = false;
        for limit in AUTHOR_VERSIONS {
            let found = self.versions(key, self.until, limit)?;
            is_complete = !found.more || found.items.last().is_some_and(|oldest| oldest.revision <= since);
            versions = found.items;
            if is_complete {
                break;
            }
        }

        let mut authors = Vec::new();
        for version in versions.into_iter().filter(|version| version.revision > since) {
            match version.author {
                Some(author) if !authors.contains(&author) => authors.push(author),
                Some(_) => {}
                None => is_complete = false,
            }
        }
        Ok((authors, !is_complete))
    }

    /// Returns whether the caller can see a key with `prefix`.
    fn has_keys(&self, prefix: &'static str) -> Result<bool, ReadError> {
        let keys = KeyRange::prefix(prefix);
        Ok((self.may_read)(&keys) && !self.list(&keys, self.revision, 1)?.items.is_empty())
    }

    /// Returns a reader for the keys of `page` that are in `window`.
    fn reader(&self, mut page: Page, window: &KeyRange) -> WindowReader<'_> {
        page.items.retain(|item| window.contains(&item.key));
        WindowReader { planner: self, revision: page.at, items: page.items.into_iter() }
    }

    /// Lists up to `limit` of `keys` at `revision`, without values.
    fn list(&self, keys: &KeyRange, revision: i64, limit: usize) -> Result<Page, ReadError> {
        let query = RangeQuery {
            start: keys.start().clone(),
            end: keys.end(),
            at: Some(revision),
            limit,
            max_bytes: WINDOW_BYTES,
            keys_only: true,
            count_only: false,
            separator: None,
        };
        let page = self.store.range(&query, self.budget)?;
        self.work.update(|work| work + page.items.len());
        Ok(page)
    }

    fn get(&self, key: &[u8], revision: i64) -> Result<Option<Record>, ReadError> {
        let record = self.store.get(key, Some(revision))?.record;
        let bytes = key.len() + record.as_ref().map_or(0, |record| record.value.len());
        self.budget.count(bytes)?;
        self.work.update(|work| work + LOOKUP_WORK + (bytes >> 10));
        Ok(record)
    }

    /// Lists the last `limit` versions of `key` up to `revision`, without values.
    fn versions(&self, key: &Bytes, revision: i64, limit: usize) -> Result<Versions, ReadError> {
        let before = Some(revision.saturating_add(1));
        let query =
            VersionsQuery { key: key.clone(), before, limit, max_bytes: usize::MAX, without_values: true };
        let found = self.store.versions(&query, self.budget)?;
        self.work.update(|work| work + LOOKUP_WORK + found.items.len());

        // Unlike other reads, this one does not fail if a compaction has just removed what it looks for.
        if found.compacted > self.query.since {
            return Err(ReadError::Compacted { requested: self.query.since, oldest: found.compacted });
        }
        Ok(found)
    }
}

/// Makes the reads that the rules need on this node.
struct LocalCluster<'a>(&'a UndoPlanner<'a>);

impl Cluster for LocalCluster<'_> {
    type Error = ReadError;

    async fn has_expired(&mut self, lease: i64) -> Result<bool, ReadError> {
        Ok(!(self.0.is_lease_alive)(lease))
    }

    async fn deleted_again(&mut self, keys: &[Bytes]) -> Result<HashSet<Bytes>, ReadError> {
        let planner = self.0;
        let mut deleted = HashSet::new();
        for key in keys {
            let found = planner.versions(key, planner.revision, 1)?;
            if found.items.first().is_some_and(|last| last.revision > planner.until) {
                deleted.insert(key.clone());
            }
        }
        Ok(deleted)
    }
}

/// Yields the keys of one window at one revision.
struct WindowReader<'a> {
    planner: &'a UndoPlanner<'a>,
    revision: i64,
    items: vec::IntoIter<KeyValue>,
}

impl StateReader for WindowReader<'_> {
    type Error = ReadError;

    async fn next(&mut self) -> Result<Option<Item>, ReadError> {
        let Some(KeyValue { key, record }) = self.items.next() else { return Ok(None) };
        let mut item = item_of(key, record);
        item.value = None;
        Ok(Some(item))
    }

    async fn read_values(&mut self, items: Vec<&mut Item>) -> Result<(), ReadError> {
        for item in items {
            let record = self.planner.get(&item.key, self.revision)?;
            item.value = Some(record.expect("the key was listed at this revision").value);
        }
        Ok(())
    }
}

/// Returns the part of `keys` that their `listing` covers.
fn covered(keys: &KeyRange, listing: &Page) -> KeyRange {
    match listing.items.last() {
        Some(last) if listing.more => {
            KeyRange::from_bounds(keys.start().clone(), KeyRange::One(last.key.clone()).end())
        }
        Some(_) | None => keys.clone(),
    }
}

/// Returns the start of `keys`, or `None` if the range is empty.
fn first_key(keys: &KeyRange) -> Option<Bytes> {
    keys.contains(keys.start()).then(|| keys.start().clone())
}

fn item_of(key: Bytes, Record { value, create_revision, mod_revision, version, lease }: Record) -> Item {
    Item::new(key, Some(value), create_revision, mod_revision, version)
        .with_lease((lease != 0).then_some(lease))
}

fn key_value_of(item: Item) -> KeyValue {
    let Item { key, value, create_revision, mod_revision, version, lease, .. } = item;
    let value = value.unwrap_or_default();
    KeyValue {
        key,
        record: Record { value, create_revision, mod_revision, version, lease: lease.unwrap_or(0) },
    }
}
