//! Measures the space that keys and their history take, grouped by prefix.
//!
//! A measurement scans the current records of the prefix, and then the change log, in which each change holds the
//! record that it replaced. Both store the length of a large value, so none is read. The scan is split into pages of
//! bounded work that hold no view in between. It is therefore not a snapshot: a version that is replaced meanwhile may
//! be counted as live, as history, as both or not at all.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_core::keyspace::{KeyRange, Separator};

use crate::engine::Scan;
use crate::large_values::Entries as _;
use crate::schema::{
    self, CHANGES, CURRENT, FAMILIES, HISTORY, RecordCodec as _, StoredChange, StoredValue, VALUES,
    corrupt_change, corrupt_record,
};
use crate::view::{Bounds, View};
use crate::{Change, ReadError, Record, ScanBudget, Store};

/// Number of records and changes after which a page ends: about a tenth of a second of work.
const MAX_SCANNED: usize = if cfg!(test) { 7 } else { 200_000 };

/// A query for one page of a measurement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageQuery {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// The bytes that end a level of the key hierarchy. Not empty.
    pub separator: Bytes,
    /// The number of levels below the prefix by which keys are grouped; at least 1.
    pub depth: usize,
    /// Where the previous page ended; `None` for the first.
    pub cursor: Option<UsageCursor>,
    /// Maximum number of groups; at least 1.
    pub max_groups: usize,
    /// Approximate limit on the total bytes of their names; at least 1.
    pub max_bytes: usize,
}

/// The state of a measurement between two pages. It is valid on every replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageCursor {
    /// What the next page reads first.
    pub position: UsagePosition,
    /// The large values that were counted so far.
    pub large_values: LargeValueBytes,
}

/// A position in the scan of a measurement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UsagePosition {
    /// The record of this key, or the next one.
    Key(Bytes),
    /// A change.
    Change {
        /// Its main revision.
        main: i64,
        /// Its sub revision.
        sub: u32,
        /// The last revision to scan.
        last: i64,
    },
}

/// The lengths of the values that are stored apart from their records, in files that mix live and old ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LargeValueBytes {
    /// Total length of those of current records.
    pub live: u64,
    /// Total length of those of replaced records.
    pub history: u64,
}

/// The keys that are counted together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsageGroup {
    /// Their common prefix, or the single key.
    pub name: Bytes,
    /// Whether `name` is a prefix. It is a key if that has fewer levels than the query's depth.
    pub is_prefix: bool,
}

/// The space that a group takes, as uncompressed bytes of keys and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of existing keys.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
    /// Number of overwritten or deleted versions that have not been compacted.
    pub history_versions: u64,
    /// Their size.
    pub history_bytes: u64,
}

/// One page of a measurement. A group's total is the sum over all pages.
#[derive(Debug, Clone, PartialEq)]
pub struct UsagePage {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// What this page has counted.
    pub groups: BTreeMap<UsageGroup, Usage>,
    /// The fraction of the history's revisions that has been scanned, from 0 to 1.
    pub history_scanned: f64,
    /// The large values that this page and the earlier ones have counted.
    pub large_values: LargeValueBytes,
    /// Where the next page starts; `None` on the last.
    pub next: Option<UsagePosition>,
}

/// An estimated division of [`Store::disk_bytes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileUsage {
    /// Bytes of the current keys, leases and other state.
    pub state: u64,
    /// Bytes of the history.
    pub history: u64,
    /// Bytes that defragmentation or RocksDB's compaction will free.
    pub garbage: u64,
}

impl UsageQuery {
    /// Reads the page from `store`.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if `scan_budget` stops the read, and [`ReadError::Storage`] if the storage fails.
    pub fn read(&self, store: &Store, scan_budget: &ScanBudget<'_>) -> Result<UsagePage, ReadError> {
        let view = View::new(&store.shared)?;
        let revision = view.head.revision;
        let oldest = view.head.oldest();
        let UsageCursor { position, large_values } = self.cursor.clone().unwrap_or(UsageCursor {
            position: UsagePosition::Key(Bytes::new()),
            large_values: LargeValueBytes::default(),
        });
        let page =
            UsagePage { revision, groups: BTreeMap::new(), history_scanned: 0.0, large_values, next: None };
        let mut tally = Tally { query: self, scan_budget, page, scanned: 0, name_bytes: 0 };

        // Count the current records first, and then the history. The cursor may be in either.
        let (from, last) = match position {
            UsagePosition::Key(from) => {
                if let Some(next) = tally.count_records(&view, from)? {
                    return Ok(UsagePage { next: Some(UsagePosition::Key(next)), ..tally.page });
                }
                ((0, 0), revision)
            }
            UsagePosition::Change { main, sub, last } => ((main, sub), last.clamp(0, revision)),
        };

        // The versions that the oldest readable revision replaced are already compacted.
        let next = tally.count_changes(&view, from.max((oldest + 1, 0)), last)?;
        #[expect(clippy::cast_precision_loss, reason = "the fraction only shows progress")]
        let history_scanned =
            next.map_or(1.0, |(main, _)| (main - oldest - 1) as f64 / (last - oldest) as f64);
        let next = next.map(|(main, sub)| UsagePosition::Change { main, sub, last });
        Ok(UsagePage { history_scanned, next, ..tally.page })
    }
}

impl FileUsage {
    /// Estimates what the files of `store` hold. `large_values` must come from a measurement of all keys, and divides
    /// the files of large values between state and history, as if both compressed equally well.
    pub fn estimate(store: &Store, large_values: LargeValueBytes) -> Self {
        let db = &store.shared.db;
        let total = store.disk_bytes();
        let live = |name| db.live_file_bytes(store.shared.family(name));
        let compacted = crate::store::compacted_change_bytes(store);
        let values = live(VALUES).saturating_sub(store.obsolete_bytes().saturating_sub(compacted));
        let share = |bytes: u64| {
            let all = u128::from(large_values.live) + u128::from(large_values.history);
            (u128::from(values) * u128::from(bytes)).checked_div(all).unwrap_or(0) as u64
        };
        let others = FAMILIES
            .iter()
            .map(|family| family.name)
            .filter(|name| ![VALUES, CHANGES, HISTORY].contains(name));
        let state = total.min(others.map(live).sum::<u64>() + share(large_values.live));
        let history = live(CHANGES).saturating_sub(compacted) + live(HISTORY) + share(large_values.history);
        let history = history.min(total - state);
        Self { state, history, garbage: total - state - history }
    }
}

/// A page that is being counted.
struct Tally<'a> {
    query: &'a UsageQuery,
    scan_budget: &'a ScanBudget<'a>,
    page: UsagePage,
    scanned: usize,
    name_bytes: usize,
}

impl Tally<'_> {
    /// Counts the current records from the key `from` on. Returns the next key if the page is full first.
    fn count_records(&mut self, view: &View<'_>, from: Bytes) -> Result<Option<Bytes>, ReadError> {
        let mut bounds = Bounds::from_range(&KeyRange::prefix(self.query.prefix.clone()), true);
        bounds.start = bounds.start.max(from);
        if bounds.is_empty() {
            return Ok(None);
        }
        let mut records = view.cursor(CURRENT, bounds.scan());
        records.first()?;
        while let Some((key, stored)) = records.entry() {
            if self.is_full() {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            self.scan_budget.count(stored.len())?;
            self.scanned += 1;
            let (_, value) = Record::decode(stored).map_err(corrupt_record)?;
            self.page.large_values.live = self.page.large_values.live.saturating_add(separate_bytes(value));
            let usage = self.group_of(key);
            usage.keys += 1;
            usage.bytes += (key.len() + value.len()) as u64;
            records.step()?;
        }
        Ok(None)
    }

    /// Counts the records that were replaced from the change `from` up to revision `last`. Returns the next change
    /// if the page is full first.
    fn count_changes(
        &mut self,
        view: &View<'_>,
        from: (i64, u32),
        last: i64,
    ) -> Result<Option<(i64, u32)>, ReadError> {
        if from.0 > last {
            return Ok(None);
        }

        let [start, end] =
            [from, (last + 1, 0)].map(|(main, sub)| Some(schema::change_key(main, sub).to_vec()));
        let mut changes = view.cursor(CHANGES, Scan { start, end, bypass_cache: true, max_skipped: None });
        changes.first()?;
        while let Some((position, stored)) = changes.entry() {
            let change = StoredChange::decode(stored).map_err(corrupt_change)?;
            if self.is_full() {
                let Change { main, sub, .. } =
                    Change::from_stored(position, &change).map_err(corrupt_change)?;
                return Ok(Some((main, sub)));
            }
            self.scan_budget.count(stored.len())?;
            self.scanned += 1;

            if let Some(replaced) = change.replaced
                && change.key.starts_with(&self.query.prefix)
            {
                let (_, value) = Record::decode(replaced).map_err(corrupt_record)?;
                self.page.large_values.history =
                    self.page.large_values.history.saturating_add(separate_bytes(value));
                let usage = self.group_of(change.key);
                usage.history_versions += 1;
                usage.history_bytes += (change.key.len() + value.len()) as u64;
            }
            changes.step()?;
        }
        Ok(None)
    }

    fn is_full(&self) -> bool {
        self.scanned >= MAX_SCANNED
            || self.page.groups.len() >= self.query.max_groups
            || self.name_bytes >= self.query.max_bytes
    }

    fn group_of(&mut self, key: &[u8]) -> &mut Usage {
        let mut separator =
            Separator { bytes: self.query.separator.clone(), offset: self.query.prefix.len() };
        let is_prefix = (0..self.query.depth).all(|_| {
            let level = separator.common_prefix(key);
            separator.offset = level.unwrap_or(key).len();
            level.is_some()
        });
        let name = Bytes::copy_from_slice(key.get(..separator.offset).unwrap_or(key));
        self.page.groups.entry(UsageGroup { name, is_prefix }).or_insert_with_key(|group| {
            self.name_bytes += group.name.len();
            Usage::default()
        })
    }
}

fn separate_bytes(value: StoredValue<'_>) -> u64 {
    if let StoredValue::Separate(length) = value { length as u64 } else { 0 }
}
