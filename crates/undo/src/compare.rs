//! Compares two states by merging their keys in order.
//!
//! For two revisions of the same cluster, keys are listed without values, and a value is fetched only if the
//! key was written in between. States from different sources are compared by value only, because their
//! revisions may be unrelated.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;
use kvorum_api::Item;

/// The default of [`Comparison::batch_keys`].
const BATCH_KEYS: usize = 64;
/// Number of batches that are collected before their values are fetched. Their keys fit into one page.
const LOOKAHEAD_BATCHES: usize = 15;
/// Size at which no further batch is collected. Items from other sources than the cluster come with their values.
const LOOKAHEAD_BYTES: usize = 1 << 20;

/// Reads the keys of one state, in key order.
pub trait StateReader {
    /// Why a read fails.
    type Error;

    /// Returns the next item, or `None` at the end. Its value may be missing only if both compared states have the
    /// same history.
    fn next(&mut self) -> impl Future<Output = Result<Option<Item>, Self::Error>>;

    /// Announces that the value of a key will be needed, so that those of neighbors can be fetched together. The
    /// second argument is the key's position among all items.
    fn announce(&mut self, _key: &Bytes, _position: usize) {}

    /// Sets the missing values of `items`, which are the next announced ones.
    fn read_values(&mut self, items: Vec<&mut Item>) -> impl Future<Output = Result<(), Self::Error>>;
}

/// A key that differs between two states, or exists in only one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: Bytes,
    /// The key in the first state. For an undo, that is the current one.
    pub from: Option<Item>,
    /// The key in the second state. For an undo, that is the past one.
    pub to: Option<Item>,
}

impl Difference {
    /// Returns whether the value is the same in both states, so that only the lease differs.
    pub fn is_lease_only(&self) -> bool {
        is_same(self.from.as_ref(), self.to.as_ref())
    }

    /// Returns the lease that reverting to `to` would attach the key to.
    pub fn past_lease(&self) -> Option<i64> {
        self.to.as_ref().and_then(|item| item.lease)
    }

    /// Returns whether reverting to `to` would change anything. A past lease that has expired cannot be restored, so
    /// it does not count.
    pub fn is_revertible(&self, lease_expired: bool) -> bool {
        let Some((from, to)) = self.from.as_ref().zip(self.to.as_ref()) else {
            return self.from.is_some() || self.to.is_some();
        };
        !self.is_lease_only() || (!lease_expired && from.lease != to.lease)
    }

    /// Returns whether reverting to `to` could change who holds a lock: it would create, delete or replace a
    /// leased key, or detach a key from its current lease. Changing only the value does not.
    pub fn changes_lease_holder(&self) -> bool {
        let created = |item: Option<&Item>| item.map(|item| item.create_revision);
        let now = self.from.as_ref().and_then(|item| item.lease);
        let past = self.past_lease();
        let is_other_key = created(self.from.as_ref()) != created(self.to.as_ref());
        (now.is_some() && now != past) || (is_other_key && now.or(past).is_some())
    }

    /// Returns the original create revision if reverting to `to` would create a key that had a lease. Locks
    /// and elections order their waiters by it.
    pub fn queue_position(&self) -> Option<i64> {
        let created = self.to.as_ref().filter(|item| self.from.is_none() && item.lease.is_some());
        created.map(|item| item.create_revision)
    }
}

/// Iterates over the differences between two states in key order.
pub struct Comparison<R> {
    from: Cursor<R>,
    to: Cursor<R>,
    /// The next batches of keys that may differ.
    candidates: VecDeque<Vec<Difference>>,
    /// Skips values, so any written key counts as changed. Only valid for states of the same history.
    keys_only: bool,
    /// Also reports keys with the same value but a different lease.
    pub compares_leases: bool,
    /// Also reports keys that were rewritten without a change, so that each call reads at most one batch of values.
    pub reports_rewrites: bool,
    /// Number of keys whose values are fetched and held per batch.
    pub batch_keys: usize,
}

struct Cursor<R> {
    reader: R,
    next: Option<Item>,
    /// Number of items taken so far.
    position: usize,
}

impl<R: StateReader> Cursor<R> {
    async fn open(mut reader: R) -> Result<Self, R::Error> {
        let next = reader.next().await?;
        Ok(Self { reader, next, position: 0 })
    }

    async fn take(&mut self) -> Result<Option<Item>, R::Error> {
        let next = self.reader.next().await?;
        self.position += 1;
        Ok(mem::replace(&mut self.next, next))
    }

    /// Announces that the value of `item`, which was taken last, will be needed.
    fn announce(&mut self, item: Option<&Item>) {
        if let Some(Item { key, value: None, .. }) = item {
            self.reader.announce(key, self.position);
        }
    }

    /// Fetches the missing values of the next announced `items`.
    async fn read_values<'i>(&mut self, items: impl Iterator<Item = &'i mut Item>) -> Result<(), R::Error> {
        let missing = items.filter(|item| item.value.is_none()).collect();
        self.reader.read_values(missing).await
    }
}

impl<R: StateReader> Comparison<R> {
    /// Starts comparing the keys that the readers yield.
    pub async fn open(from: R, to: R, keys_only: bool) -> Result<Self, R::Error> {
        Ok(Self {
            from: Cursor::open(from).await?,
            to: Cursor::open(to).await?,
            candidates: VecDeque::new(),
            keys_only,
            compares_leases: false,
            reports_rewrites: false,
            batch_keys: BATCH_KEYS,
        })
    }

    /// Returns the next batch of differences, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<Difference>>, R::Error> {
        loop {
            if self.candidates.is_empty() {
                self.look_ahead().await?;
            }
            let Some(mut found) = self.candidates.pop_front() else { return Ok(None) };
            if !self.keys_only {
                self.from.read_values(found.iter_mut().filter_map(|one| one.from.as_mut())).await?;
                self.to.read_values(found.iter_mut().filter_map(|one| one.to.as_mut())).await?;
                found
                    .retain(|one| self.reports_rewrites || !self.is_same(one.from.as_ref(), one.to.as_ref()));
            }
            if !found.is_empty() {
                return Ok(Some(found));
            }
        }
    }

    /// Collects the next batches of candidates, so that the values of neighbors can be fetched together.
    async fn look_ahead(&mut self) -> Result<(), R::Error> {
        let size = |item: Option<&Item>| item.map_or(0, |item| item.key.len() + item.value().len());
        let mut bytes = 0;
        while self.candidates.len() < LOOKAHEAD_BATCHES && bytes < LOOKAHEAD_BYTES {
            let mut batch = Vec::new();
            while batch.len() < self.batch_keys
                && let Some(candidate) = self.next_candidate().await?
            {
                if !self.keys_only {
                    self.from.announce(candidate.from.as_ref());
                    self.to.announce(candidate.to.as_ref());
                }
                bytes += size(candidate.from.as_ref()) + size(candidate.to.as_ref());
                batch.push(candidate);
            }
            if batch.is_empty() {
                break;
            }
            self.candidates.push_back(batch);
        }
        Ok(())
    }

    fn is_same(&self, from: Option<&Item>, to: Option<&Item>) -> bool {
        let lease = |item: Option<&Item>| item.and_then(|item| item.lease);
        is_same(from, to) && (!self.compares_leases || lease(from) == lease(to))
    }

    /// Returns the next key that may differ, based on what is known before values are fetched.
    async fn next_candidate(&mut self) -> Result<Option<Difference>, R::Error> {
        loop {
            let order = match (&self.from.next, &self.to.next) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(from), Some(to)) => from.key.cmp(&to.key),
            };
            let from = if order.is_le() { self.from.take().await? } else { None };
            let to = if order.is_ge() { self.to.take().await? } else { None };
            let before = from.as_ref();
            let after = to.as_ref();
            let is_equal =
                if self.keys_only { is_unmodified(before, after) } else { self.is_same(before, after) };
            if !is_equal && let Some(item) = before.or(after) {
                let key = item.key.clone();
                return Ok(Some(Difference { key, from, to }));
            }
        }
    }
}

/// Returns whether a key was unmodified between two states of the same history.
fn is_unmodified(from: Option<&Item>, to: Option<&Item>) -> bool {
    from.zip(to).is_some_and(|(from, to)| from.mod_revision == to.mod_revision)
}

/// Returns whether a key has the same value in both states. Falls back to revisions if a value is missing,
/// which happens only for states of the same cluster.
fn is_same(from: Option<&Item>, to: Option<&Item>) -> bool {
    let Some((from, to)) = from.zip(to) else { return false };
    match (&from.value, &to.value) {
        (Some(from), Some(to)) => from == to,
        (None, _) | (_, None) => is_unmodified(Some(from), Some(to)),
    }
}
