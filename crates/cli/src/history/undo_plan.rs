//! The differences that `undo` takes back, and those that it leaves alone.
//!
//! The store does not know who wrote a key, so revisions decide. A key that was created after the moment to
//! which the keys go back is taken to be somebody's own, even where it replaces a deleted one. If the
//! mistake has a known end, so is every key that was written after that.
//!
//! A leased key stands for a running program, not for data: it may be a place in a lock's queue. Restoring a
//! released one takes the lock for a program that has not asked for it, and deleting a held one hands the
//! lock to a second program. So by default an undo neither creates nor deletes a leased key, and takes
//! no key from its lease.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kvorum_client::{Client, Item};
use sha2::{Digest as _, Sha256};

use super::compare::{Comparison, Difference};
use super::deletions::Deletions;
use super::state::{Reader, State, read_items};
use super::undo_file::Plan;
use crate::failure::Failure;
use crate::output::{Object, escape, key_json};

/// The most keys that are named for programs.
const NAMED: usize = 1_000;
/// The most keys that are named for people.
const NAMED_IN_TEXT: usize = 20;
/// Keys of a saved plan that are compared with the present together.
const AT_ONCE: usize = 64;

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
    /// Restores and deletes leased keys too.
    pub(super) include_leased: bool,
    /// Brings back keys whose lease has ended too.
    pub(super) include_expired: bool,
    pub(super) client: Client,
    /// Whether each lease lived when it was first asked for. A list of all would need the right to read
    /// others' keys.
    pub(super) leases: RefCell<BTreeMap<i64, bool>>,
}

impl Wish {
    /// Starts to compute the changes: the remaining ones of the `saved` plan if there is one, or else all.
    pub(super) async fn open<'a>(&'a self, saved: Option<&'a mut Plan>) -> Result<Choice<'a>, Failure> {
        let (mistake_end, source) = if let Some(plan) = saved {
            (plan.revision, Source::Saved(plan))
        } else {
            let mut comparison = Comparison::open(&self.now, &self.past, &self.prefix, false).await?;
            comparison.heeds_leases = true;
            let mut until = None;
            if let Some(state) = &self.until {
                let mut reader = state.read(&self.prefix, true);
                until = Some((reader.next().await?, reader));
            }
            let history = Box::new(Compared { comparison, until });
            (self.until.as_ref().unwrap_or(&self.now).revision(), Source::History(history))
        };
        let deletions = Deletions::new(&self.client, &self.prefix, mistake_end);
        Ok(Choice { wish: self, source, deletions, skipped: Skipped::default() })
    }

    /// Returns the file name of the plan, which is the same whenever this undo is asked of this cluster.
    pub(super) fn plan_name(&self, cluster_id: Option<&str>) -> String {
        let moments = (self.past.origin(), self.past.revision(), self.until.as_ref().map(State::revision));
        let options = [self.exact, self.include_leased, self.include_expired];
        let identity = serde_json::json!([cluster_id, self.prefix.as_ref(), moments, options]);
        let mut name = String::new();
        name.extend(Sha256::digest(identity.to_string()).iter().take(12).map(|byte| format!("{byte:02x}")));
        name + ".plan"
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

/// The differences from the present to the past that are to be written.
pub(super) struct Choice<'a> {
    wish: &'a Wish,
    source: Source<'a>,
    /// The deletions after the mistake.
    deletions: Deletions<'a>,
    skipped: Skipped,
}

/// The keys that an undo leaves alone from the start.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// Keys that were written after the mistake.
    pub(super) newer: Named,
    /// Keys with a lease that is still alive.
    pub(super) leased: Named,
    /// Keys whose lease has ended.
    pub(super) ended: Named,
    /// A compaction may hide that some of the other keys were put and deleted after the mistake.
    pub(super) is_uncertain: bool,
}

/// Some of the differences.
#[derive(Default)]
pub(super) struct Batch {
    /// Those to write.
    pub(super) chosen: Vec<Difference>,
    /// Those that are skipped because of a lease.
    pub(super) leased: Vec<Difference>,
}

/// Differences, each with whether its key was written after the mistake.
type Candidates = Vec<(Difference, bool)>;

enum Source<'a> {
    History(Box<Compared<'a>>),
    Saved(&'a mut Plan),
}

struct Compared<'a> {
    comparison: Comparison<'a>,
    /// The next key of the state after the mistake, and those behind it.
    until: Option<(Option<Item>, Reader)>,
}

fn written_at(item: Option<&Item>) -> Option<i64> {
    item.map(|item| item.mod_revision)
}

impl Compared<'_> {
    async fn next(&mut self, wish: &Wish) -> Result<Option<Candidates>, Failure> {
        let Some(found) = self.comparison.next().await? else { return Ok(None) };
        let mut candidates = Vec::new();
        for difference in found {
            let mut is_newer = !wish.exact && wish.is_new(&difference);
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
            candidates.push((difference, is_newer));
        }
        Ok(Some(candidates))
    }
}

/// Compares the next changes of a saved plan with the present, and drops those that are already written.
async fn next_saved(plan: &mut Plan, wish: &Wish) -> Result<Option<Candidates>, Failure> {
    let mut planned = Vec::new();
    while planned.len() < AT_ONCE
        && let Some((_, difference)) = plan.next()?
    {
        planned.push(difference);
    }
    if planned.is_empty() {
        return Ok(None);
    }
    let keys: Vec<_> = planned.iter().map(|difference| difference.key.clone()).collect();
    let present = read_items(&wish.client, wish.now.revision(), &keys).await?;
    let candidates = planned.into_iter().zip(present).filter_map(|(planned, now)| {
        let is_newer = written_at(now.as_ref()) != written_at(planned.from.as_ref());
        let is_back = is_newer && now.as_ref().map(Item::value) == planned.to.as_ref().map(Item::value);
        (!is_back).then_some((Difference { from: now, ..planned }, is_newer))
    });
    Ok(Some(candidates.collect()))
}

impl Choice<'_> {
    /// Some more of them, or perhaps none yet; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Batch>, Failure> {
        let wish = self.wish;
        let candidates = match &mut self.source {
            Source::History(compared) => compared.next(wish).await?,
            Source::Saved(plan) => next_saved(plan, wish).await?,
        };
        let Some(candidates) = candidates else { return Ok(None) };
        let mut batch = Batch::default();
        for (difference, is_newer) in candidates {
            let has_lost_lease = wish.has_lost_lease(&difference).await?;
            if has_lost_lease && difference.is_of_lease_alone() {
                // There is nothing to go back to.
                continue;
            }
            if is_newer {
                self.skipped.newer.add(difference.key);
            } else if has_lost_lease && !wish.include_expired {
                self.skipped.ended.add(difference.key.clone());
                batch.leased.push(difference);
            } else if difference.changes_lease_holder() && !wish.include_leased {
                self.skipped.leased.add(difference.key.clone());
                batch.leased.push(difference);
            } else {
                batch.chosen.push(difference);
            }
        }
        let absent = batch.chosen.iter().filter(|difference| difference.from.is_none());
        let absent: Vec<_> = absent.map(|difference| difference.key.clone()).collect();
        if !absent.is_empty() {
            self.deletions.advance(wish.now.revision()).await?;
            let deleted = self.deletions.among(&absent).await?;
            for difference in batch.chosen.extract_if(.., |difference| deleted.contains(&difference.key)) {
                self.skipped.newer.add(difference.key);
            }
        }
        Ok(Some(batch))
    }

    /// Returns the keys that were left alone.
    pub(super) fn finish(self) -> Skipped {
        Skipped { is_uncertain: self.deletions.is_uncertain, ..self.skipped }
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
