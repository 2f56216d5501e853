//! The differences that `undo` takes back, and those that it leaves alone.
//!
//! The store does not know who wrote a key, so revisions decide. A key that was created after the moment to
//! which the keys go back is taken to be somebody's own, even where it replaces a deleted one. If the
//! mistake has a known end, so is every key that was written after that. A key whose lease has ended
//! is left alone too: it may be a lock that was released, and nothing would ever delete it again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kvorum_client::{Client, Item};

use super::compare::{Comparison, Difference};
use super::state::{Reader, State};
use crate::failure::Failure;
use crate::output::{Object, escape, key_json};

/// The most keys that are named for programs.
const NAMED: usize = 1_000;
/// The most keys that are named for people.
const NAMED_IN_TEXT: usize = 20;

/// The changes that are to be undone.
pub(super) struct Wish {
    pub(super) prefix: Bytes,
    pub(super) now: State,
    /// The state before the mistake.
    pub(super) past: State,
    /// The state after it, if that is not the present one.
    pub(super) until: Option<State>,
    /// Takes back the creation of keys too.
    pub(super) exact: bool,
    /// Brings back keys whose lease has ended too.
    pub(super) ended_leases: bool,
    pub(super) client: Client,
    /// Whether each lease lived when it was first asked for. A list of all would need the right to read
    /// others' keys.
    pub(super) leases: RefCell<BTreeMap<i64, bool>>,
}

impl Wish {
    /// Begins to read what has to be written. It is the same each time.
    pub(super) async fn open(&self) -> Result<Choice<'_>, Failure> {
        let mut comparison = Comparison::open(&self.now, &self.past, &self.prefix, false).await?;
        comparison.heeds_leases = true;
        let mut until = None;
        if let Some(state) = &self.until {
            let mut reader = state.read(&self.prefix, true);
            until = Some((reader.next().await?, reader));
        }
        Ok(Choice { wish: self, comparison, until, newer: Named::default(), ended: Named::default() })
    }

    /// Whether the key had a lease in the past state that has ended since.
    pub(super) async fn has_lost_lease(&self, difference: &Difference) -> Result<bool, Failure> {
        let Some(lease) = difference.to.as_ref().and_then(|past| past.lease) else { return Ok(false) };
        if let Some(lives) = self.leases.borrow().get(&lease) {
            return Ok(!lives);
        }
        let lives = match self.client.lease_time_to_live(lease, false).await {
            Ok(_) => true,
            Err(error) if error.code() == "lease_not_found" => false,
            Err(error) => return Err(error.into()),
        };
        self.leases.borrow_mut().insert(lease, lives);
        Ok(!lives)
    }

    /// Whether the key as it is now was created after the past state.
    fn is_new(&self, Difference { from: now, to: past, .. }: &Difference) -> bool {
        // A stored state may be another cluster's, whose revisions say nothing here.
        let is_later = |now: &Item| self.past.is_running() && now.create_revision > self.past.revision();
        now.as_ref().is_some_and(|now| past.is_none() || is_later(now))
    }
}

/// The differences from the present to the past that are to be written, in the order of keys.
pub(super) struct Choice<'a> {
    wish: &'a Wish,
    comparison: Comparison<'a>,
    /// The next key of the state after the mistake, and those behind it.
    until: Option<(Option<Item>, Reader)>,
    /// The keys that were left out so far because they are newer.
    pub(super) newer: Named,
    /// Those that were left out because their lease has ended.
    pub(super) ended: Named,
}

impl Choice<'_> {
    /// Some more of them, or perhaps none yet; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Difference>>, Failure> {
        let Some(found) = self.comparison.next().await? else { return Ok(None) };
        let written_at = |item: Option<&Item>| item.map(|item| item.mod_revision);
        let mut chosen = Vec::new();
        for difference in found {
            let mut is_newer = !self.wish.exact && self.wish.is_new(&difference);
            if let Some((next, reader)) = &mut self.until {
                while next.as_ref().is_some_and(|item| item.key < difference.key) {
                    *next = reader.next().await?;
                }
                let then = written_at(next.as_ref().filter(|item| item.key == difference.key));
                if then == written_at(difference.to.as_ref()) {
                    // The mistake did not touch it.
                    continue;
                }
                is_newer |= then != written_at(difference.from.as_ref());
            }
            let has_lost_lease = self.wish.has_lost_lease(&difference).await?;
            if has_lost_lease && difference.is_of_lease_alone() {
                // There is nothing to go back to.
                continue;
            }
            if is_newer {
                self.newer.add(difference.key);
            } else if has_lost_lease && !self.wish.ended_leases {
                self.ended.add(difference.key);
            } else {
                chosen.push(difference);
            }
        }
        Ok(Some(chosen))
    }
}

/// A number of keys, and the first of them.
#[derive(Debug, Default)]
pub(super) struct Named {
    pub(super) count: u64,
    first: Vec<Bytes>,
}

impl Named {
    pub(super) fn add(&mut self, key: Bytes) {
        self.count += 1;
        if self.first.len() < NAMED {
            self.first.push(key);
        }
    }

    pub(super) fn json(&self) -> Vec<Object> {
        self.first.iter().map(key_json).collect()
    }
}

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<_> = self.first.iter().take(NAMED_IN_TEXT).map(|key| escape(key)).collect();
        f.write_str(&named.join(", "))?;
        match self.count - named.len() as u64 {
            0 => Ok(()),
            more => write!(f, ", and {more} more"),
        }
    }
}
