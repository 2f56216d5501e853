//! Two states side by side, in the order of their keys.
//!
//! Of two revisions of one cluster, keys are listed without their values, and values are read only where a
//! key was written in between. States of different origins are compared by values alone: their revisions
//! may mean different things.

use std::cmp::Ordering;
use std::mem;

use bytes::Bytes;
use kvorum_client::Item;

use super::state::{Reader, State};
use crate::failure::Failure;

/// Keys whose values are read and held together.
const AT_ONCE: usize = 64;

/// A key that two states do not have alike; one of them may not have it at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) key: Bytes,
    pub(super) from: Option<Item>,
    pub(super) to: Option<Item>,
}

impl Difference {
    /// Whether the key holds the same in both states.
    pub(super) fn is_of_lease_alone(&self) -> bool {
        is_same(self.from.as_ref(), self.to.as_ref())
    }

    /// Returns whether going to `to` could change who holds a lock: it would create, delete or replace a leased
    /// key, or take a key from its present lease. A change of the value alone does not.
    pub(super) fn changes_lease_holder(&self) -> bool {
        let created = |item: Option<&Item>| item.map(|item| item.create_revision);
        let (now, past) =
            (self.from.as_ref().and_then(|item| item.lease), self.to.as_ref().and_then(|item| item.lease));
        let is_other_key = created(self.from.as_ref()) != created(self.to.as_ref());
        (now.is_some() && now != past) || (is_other_key && now.or(past).is_some())
    }

    /// Returns the original create revision if going to `to` would create a key that had a lease. Locks and
    /// elections order their contenders by it.
    pub(super) fn queue_position(&self) -> Option<i64> {
        let created = self.to.as_ref().filter(|item| self.from.is_none() && item.lease.is_some());
        created.map(|item| item.create_revision)
    }
}

/// The differences between two states, in the order of keys.
pub(super) struct Comparison<'a> {
    from: Side<'a>,
    to: Side<'a>,
    /// Leaves values out: a key that was written counts then, whatever it holds. For states of one history.
    keys_only: bool,
    /// A key that holds the same with another lease counts too.
    pub(super) heeds_leases: bool,
}

struct Side<'a> {
    state: &'a State,
    reader: Reader,
    next: Option<Item>,
}

impl<'a> Side<'a> {
    async fn open(state: &'a State, prefix: &Bytes, keys_only: bool) -> Result<Self, Failure> {
        let mut reader = state.read(prefix, keys_only);
        let next = reader.next().await?;
        Ok(Self { state, reader, next })
    }

    async fn take(&mut self) -> Result<Option<Item>, Failure> {
        let next = self.reader.next().await?;
        Ok(mem::replace(&mut self.next, next))
    }
}

impl<'a> Comparison<'a> {
    /// Compares the keys that begin with `prefix`.
    pub(super) async fn open(
        from: &'a State,
        to: &'a State,
        prefix: &Bytes,
        keys_only: bool,
    ) -> Result<Self, Failure> {
        let is_one_history = from.is_running() && to.is_running();
        Ok(Self {
            from: Side::open(from, prefix, is_one_history).await?,
            to: Side::open(to, prefix, is_one_history).await?,
            keys_only,
            heeds_leases: false,
        })
    }

    /// Some more differences; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Difference>>, Failure> {
        loop {
            let mut found = Vec::new();
            while found.len() < AT_ONCE
                && let Some(difference) = self.next_candidate().await?
            {
                found.push(difference);
            }
            if found.is_empty() {
                return Ok(None);
            }
            if !self.keys_only {
                self.from.state.read_values(found.iter_mut().filter_map(|one| one.from.as_mut())).await?;
                self.to.state.read_values(found.iter_mut().filter_map(|one| one.to.as_mut())).await?;
                found.retain(|one| !self.is_same(one.from.as_ref(), one.to.as_ref()));
            }
            if !found.is_empty() {
                return Ok(Some(found));
            }
        }
    }

    fn is_same(&self, from: Option<&Item>, to: Option<&Item>) -> bool {
        let lease = |item: Option<&Item>| item.and_then(|item| item.lease);
        is_same(from, to) && (!self.heeds_leases || lease(from) == lease(to))
    }

    /// The next key that may differ, as far as is known before all values are read.
    async fn next_candidate(&mut self) -> Result<Option<Difference>, Failure> {
        loop {
            let (order, key) = match (&self.from.next, &self.to.next) {
                (None, None) => return Ok(None),
                (Some(from), None) => (Ordering::Less, from.key.clone()),
                (None, Some(to)) => (Ordering::Greater, to.key.clone()),
                (Some(from), Some(to)) => (from.key.cmp(&to.key), from.key.clone().min(to.key.clone())),
            };
            let from = if order.is_le() { self.from.take().await? } else { None };
            let to = if order.is_ge() { self.to.take().await? } else { None };
            let (before, after) = (from.as_ref(), to.as_ref());
            let is_alike =
                if self.keys_only { is_unwritten(before, after) } else { self.is_same(before, after) };
            if !is_alike {
                return Ok(Some(Difference { key, from, to }));
            }
        }
    }
}

/// Whether a key was not written between two states of one history.
fn is_unwritten(from: Option<&Item>, to: Option<&Item>) -> bool {
    from.zip(to).is_some_and(|(from, to)| from.mod_revision == to.mod_revision)
}

/// Whether a key holds the same in both states. Without values, which only those of one cluster may lack,
/// their revisions tell.
fn is_same(from: Option<&Item>, to: Option<&Item>) -> bool {
    let Some((from, to)) = from.zip(to) else { return false };
    match (&from.value, &to.value) {
        (Some(from), Some(to)) => from == to,
        (None, _) | (_, None) => is_unwritten(Some(from), Some(to)),
    }
}
