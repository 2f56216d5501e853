//! Selects which differences `undo` reverts and which it skips.
//!
//! One user may make both the mistake and later intended changes, so revisions decide. A key created after the
//! target point in time is assumed to be intentional, even if it replaces a deleted one. If the mistake has a known end, so
//! is every key written after that end.
//!
//! A leased key represents a running program, not data: it may be a position in a lock's queue. Restoring a
//! released one acquires the lock for a program that did not request it, and deleting a held one grants the
//! lock to a second program. By default, an undo therefore never creates or deletes a leased key, and never
//! detaches a key from its lease.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use kvorum_client::{Client, ErrorCode, Item};
use sha2::{Digest as _, Sha256};

use super::compare::{Comparison, Difference};
use super::deletions::Deletions;
use super::selection::Selection;
use super::state::{Reader, State, read_items};
use super::undo_plan_file::Plan;
use crate::failure::Failure;
use crate::output::{Object, escape, key_json};

/// Maximum number of keys listed in JSON output.
const MAX_LISTED_KEYS: usize = 1_000;
/// Maximum number of keys listed in text output.
const MAX_LISTED_KEYS_IN_TEXT: usize = 20;
/// Number of keys from a saved plan that are compared with the current state per batch.
const BATCH_KEYS: usize = 64;

/// Specifies which changes to undo.
pub(super) struct UndoSpec {
    pub(super) keys: Selection,
    pub(super) now: State,
    /// The state before the mistake.
    pub(super) past: State,
    /// The state after the mistake, if that is not the current state.
    pub(super) until: Option<State>,
    /// Also reverts the creation of keys.
    pub(super) delete_created: bool,
    /// Also restores and deletes leased keys.
    pub(super) include_leased: bool,
    /// Also restores keys whose lease has expired.
    pub(super) include_expired: bool,
    pub(super) client: Client,
    /// Caches whether each lease was alive when first looked up. Listing all leases would require permission
    /// to read other users' keys.
    pub(super) leases: RefCell<BTreeMap<i64, bool>>,
}

impl UndoSpec {
    /// Starts computing the changes: the rest of the `saved` plan if there is one, otherwise all of them.
    pub(super) async fn open<'a>(&'a self, saved: Option<&'a mut Plan>) -> Result<UndoPlanner<'a>, Failure> {
        let (mistake_end, source) = if let Some(plan) = saved {
            (plan.revision, Source::Saved(plan))
        } else {
            let mut comparison = Comparison::open(&self.now, &self.past, &self.keys, false).await?;
            comparison.compares_leases = true;
            let mut until = None;
            if let Some(state) = &self.until {
                let mut reader = state.read(&self.keys, true);
                until = Some((reader.next().await?, reader));
            }
            let history = Box::new(HistoryCursor { comparison, until });
            (self.until.as_ref().unwrap_or(&self.now).revision(), Source::History(history))
        };
        let deletions = Deletions::new(&self.client, &self.keys.key, mistake_end);
        Ok(UndoPlanner { spec: self, source, deletions, skipped: Skipped::default() })
    }

    /// Returns the plan's file name, which is stable for the same undo on the same cluster.
    pub(super) fn plan_name(&self, cluster_id: Option<&str>) -> String {
        let points = (self.past.origin(), self.past.revision(), self.until.as_ref().map(State::revision));
        let options = [self.keys.is_prefix, self.delete_created, self.include_leased, self.include_expired];
        let identity = serde_json::json!([cluster_id, self.keys.key.as_ref(), points, options]);
        let hash = HEXLOWER.encode(&Sha256::digest(identity.to_string()));
        format!("{hash:.24}.plan")
    }

    /// Returns whether the key's lease in the past state has since expired.
    pub(super) async fn lease_expired(&self, difference: &Difference) -> Result<bool, Failure> {
        let Some(lease) = difference.to.as_ref().and_then(|past| past.lease) else { return Ok(false) };
        if let Some(is_alive) = self.leases.borrow().get(&lease) {
            return Ok(!is_alive);
        }
        let is_alive = match self.client.lease_time_to_live(lease, false).await {
            Ok(_) => true,
            Err(error) if error.code() == ErrorCode::LeaseNotFound => false,
            Err(error) => return Err(error.into()),
        };
        self.leases.borrow_mut().insert(lease, is_alive);
        Ok(!is_alive)
    }

    /// Returns whether the key is skipped only because the mistake created it.
    fn keeps_as_created(&self, difference: &Difference) -> bool {
        let mistake_end = self.until.as_ref().unwrap_or(&self.now).revision();
        let is_written_later = mod_revision(difference.from.as_ref()) > Some(mistake_end);
        !self.delete_created && self.is_new(difference) && !is_written_later
    }

    /// Returns whether the current key was created after the past state.
    fn is_new(&self, Difference { from: now, to: past, .. }: &Difference) -> bool {
        // A stored state may come from another cluster, whose revisions are not comparable.
        let is_later = |now: &Item| self.past.is_live() && now.create_revision > self.past.revision();
        now.as_ref().is_some_and(|now| past.is_none() || is_later(now))
    }
}

/// Iterates over the differences between the current and the past state that should be written.
pub(super) struct UndoPlanner<'a> {
    spec: &'a UndoSpec,
    source: Source<'a>,
    /// Deletions made after the mistake.
    deletions: Deletions<'a>,
    skipped: Skipped,
}

/// Keys that an undo excludes during planning.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// Keys that the mistake created.
    pub(super) created: KeySample,
    /// Keys that were written after the mistake.
    pub(super) newer: KeySample,
    /// Keys with a lease that is still alive.
    pub(super) leased: KeySample,
    /// Keys whose lease has expired.
    pub(super) expired: KeySample,
    /// Set if a compaction may hide that other keys were put and deleted after the mistake.
    pub(super) is_uncertain: bool,
}

impl Skipped {
    pub(super) fn count(&self) -> u64 {
        self.created.count + self.newer.count + self.leased.count + self.expired.count
    }
}

/// One batch of differences.
#[derive(Default)]
pub(super) struct Batch {
    /// Differences to write.
    pub(super) selected: Vec<Difference>,
    /// Differences skipped because of a lease.
    pub(super) leased: Vec<Difference>,
}

/// Differences, each paired with whether its key was written after the mistake.
type Candidates = Vec<(Difference, bool)>;

enum Source<'a> {
    History(Box<HistoryCursor<'a>>),
    Saved(&'a mut Plan),
}

struct HistoryCursor<'a> {
    comparison: Comparison<'a>,
    /// The next key of the state after the mistake, and a reader for the remaining keys.
    until: Option<(Option<Item>, Reader)>,
}

fn mod_revision(item: Option<&Item>) -> Option<i64> {
    item.map(|item| item.mod_revision)
}

impl HistoryCursor<'_> {
    async fn next(&mut self, spec: &UndoSpec) -> Result<Option<Candidates>, Failure> {
        let Some(found) = self.comparison.next().await? else { return Ok(None) };
        let mut candidates = Vec::new();
        for difference in found {
            let mut is_newer = !spec.delete_created && spec.is_new(&difference);
            if let Some((next, reader)) = &mut self.until {
                while next.as_ref().is_some_and(|item| item.key < difference.key) {
                    *next = reader.next().await?;
                }
                let then = mod_revision(next.as_ref().filter(|item| item.key == difference.key));
                if then == mod_revision(difference.to.as_ref()) {
                    // The mistake did not modify this key.
                    continue;
                }
                is_newer |= then != mod_revision(difference.from.as_ref());
            }
            candidates.push((difference, is_newer));
        }
        Ok(Some(candidates))
    }
}

/// Compares the next changes of a saved plan with the current state, and drops those already applied.
async fn next_saved(plan: &mut Plan, spec: &UndoSpec) -> Result<Option<Candidates>, Failure> {
    let mut planned = Vec::new();
    while planned.len() < BATCH_KEYS
        && let Some((_, difference)) = plan.next()?
    {
        planned.push(difference);
    }
    if planned.is_empty() {
        return Ok(None);
    }
    let keys: Vec<_> = planned.iter().map(|difference| difference.key.clone()).collect();
    let present = read_items(&spec.client, spec.now.revision(), &keys).await?;
    let candidates = planned.into_iter().zip(present).filter_map(|(planned, now)| {
        let is_newer = mod_revision(now.as_ref()) != mod_revision(planned.from.as_ref());
        let is_restored = is_newer && now.as_ref().map(Item::value) == planned.to.as_ref().map(Item::value);
        (!is_restored).then_some((Difference { from: now, ..planned }, is_newer))
    });
    Ok(Some(candidates.collect()))
}

impl UndoPlanner<'_> {
    /// Returns the next batch, which may be empty, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Batch>, Failure> {
        let spec = self.spec;
        let candidates = match &mut self.source {
            Source::History(cursor) => cursor.next(spec).await?,
            Source::Saved(plan) => next_saved(plan, spec).await?,
        };
        let Some(candidates) = candidates else { return Ok(None) };

        // Select each candidate, or skip it for the first reason that applies.
        let mut batch = Batch::default();
        for (difference, is_newer) in candidates {
            let lease_expired = spec.lease_expired(&difference).await?;
            if lease_expired && difference.is_lease_only() {
                // Only the lease differs, and the old one has expired.
                continue;
            }
            if is_newer && matches!(self.source, Source::History(_)) && spec.keeps_as_created(&difference) {
                self.skipped.created.add(difference.key);
            } else if is_newer {
                self.skipped.newer.add(difference.key);
            } else if lease_expired && !spec.include_expired {
                self.skipped.expired.add(difference.key.clone());
                batch.leased.push(difference);
            } else if difference.changes_lease_holder() && !spec.include_leased {
                self.skipped.leased.add(difference.key.clone());
                batch.leased.push(difference);
            } else {
                batch.selected.push(difference);
            }
        }

        // A key that is absent now may have been put and deleted after the mistake. Comparing states does not show
        // that, so look for the deletion.
        let absent = batch.selected.iter().filter(|difference| difference.from.is_none());
        let absent: Vec<_> = absent.map(|difference| difference.key.clone()).collect();
        if !absent.is_empty() {
            self.deletions.advance(spec.now.revision()).await?;
            let deleted = self.deletions.find_deleted(&absent).await?;
            for difference in batch.selected.extract_if(.., |difference| deleted.contains(&difference.key)) {
                self.skipped.newer.add(difference.key);
            }
        }
        Ok(Some(batch))
    }

    /// Returns the skipped keys.
    pub(super) fn finish(self) -> Skipped {
        Skipped { is_uncertain: self.deletions.is_uncertain, ..self.skipped }
    }
}

/// A count of keys, with the first few kept for display.
#[derive(Debug, Default)]
pub(super) struct KeySample {
    pub(super) count: u64,
    first: Vec<Bytes>,
}

impl KeySample {
    pub(super) fn add(&mut self, key: Bytes) {
        self.count += 1;
        if self.first.len() < MAX_LISTED_KEYS {
            self.first.push(key);
        }
    }

    pub(super) fn json(&self) -> Vec<Object> {
        self.first.iter().map(key_json).collect()
    }
}

impl fmt::Display for KeySample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed: Vec<_> = self.first.iter().take(MAX_LISTED_KEYS_IN_TEXT).map(|key| escape(key)).collect();
        f.write_str(&listed.join(", "))?;
        match self.count - listed.len() as u64 {
            0 => Ok(()),
            more => write!(f, ", and {more} more"),
        }
    }
}
