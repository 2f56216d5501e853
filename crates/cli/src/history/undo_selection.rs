//! Plans an undo: reads the states, or a saved plan, and applies the [`Rules`] to their differences.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use kvorum_client::{Client, ErrorCode, Item};
use kvorum_undo::{Cluster, Comparison, Difference, PlannedChange, Rules, Skip, StateReader as _};
use sha2::{Digest as _, Sha256};

use super::deletions::Deletions;
use super::selection::Selection;
use super::state::{Reader, State, compare, read_items};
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
    pub(super) rules: Rules,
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
            let mut comparison = compare(&self.now, &self.past, &self.keys, false).await?;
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
        Ok(UndoPlanner {
            source,
            cluster: LiveCluster { spec: self, deletions },
            skipped: Skipped::default(),
        })
    }

    /// Returns the plan's file name, which is stable for the same undo on the same cluster.
    pub(super) fn plan_name(&self, cluster_id: Option<&str>) -> String {
        let points = (self.past.origin(), self.past.revision(), self.until.as_ref().map(State::revision));
        let Rules { delete_created, include_leased, include_expired, .. } = self.rules;
        let options =
            [self.keys.is_prefix, delete_created, include_leased || include_expired, include_expired];
        let identity = serde_json::json!([cluster_id, self.keys.key.as_ref(), points, options]);
        let hash = HEXLOWER.encode(&Sha256::digest(identity.to_string()));
        format!("{hash:.24}.plan")
    }

    /// Returns whether `lease` has expired.
    pub(super) async fn has_expired(&self, lease: i64) -> Result<bool, Failure> {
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
}

/// Makes the reads that the rules need with the client.
struct LiveCluster<'a> {
    spec: &'a UndoSpec,
    /// Deletions made after the mistake.
    deletions: Deletions<'a>,
}

impl Cluster for LiveCluster<'_> {
    type Error = Failure;

    async fn has_expired(&mut self, lease: i64) -> Result<bool, Failure> {
        self.spec.has_expired(lease).await
    }

    async fn deleted_again(&mut self, keys: &[Bytes]) -> Result<HashSet<Bytes>, Failure> {
        self.deletions.advance(self.spec.now.revision()).await?;
        self.deletions.find_deleted(keys).await
    }
}

/// Iterates over the differences between the current and the past state that should be written.
pub(super) struct UndoPlanner<'a> {
    source: Source<'a>,
    cluster: LiveCluster<'a>,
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

/// Differences to which only the rules on revisions have been applied.
type Candidates = Vec<PlannedChange>;

enum Source<'a> {
    History(Box<HistoryCursor>),
    Saved(&'a mut Plan),
}

struct HistoryCursor {
    comparison: Comparison<Reader>,
    /// The next key of the state after the mistake, and a reader for the remaining keys.
    until: Option<(Option<Item>, Reader)>,
}

fn mod_revision(item: Option<&Item>) -> Option<i64> {
    item.map(|item| item.mod_revision)
}

impl HistoryCursor {
    async fn next(&mut self, spec: &UndoSpec) -> Result<Option<Candidates>, Failure> {
        let Some(found) = self.comparison.next().await? else { return Ok(None) };
        let mut candidates = Vec::new();
        for difference in found {
            let Some((next, reader)) = &mut self.until else {
                candidates.push(spec.rules.candidate(difference));
                continue;
            };
            while next.as_ref().is_some_and(|item| item.key < difference.key) {
                *next = reader.next().await?;
            }
            let at_end = next.as_ref().filter(|item| item.key == difference.key);
            candidates.extend(spec.rules.candidate_until(difference, at_end));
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
        let skip = is_newer.then_some(Skip::Newer);
        (!is_restored).then_some(PlannedChange { difference: Difference { from: now, ..planned }, skip })
    });
    Ok(Some(candidates.collect()))
}

impl UndoPlanner<'_> {
    /// Returns the next batch, which may be empty, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Batch>, Failure> {
        let spec = self.cluster.spec;
        let candidates = match &mut self.source {
            Source::History(cursor) => cursor.next(spec).await?,
            Source::Saved(plan) => next_saved(plan, spec).await?,
        };
        let Some(candidates) = candidates else { return Ok(None) };

        let mut batch = Batch::default();
        for PlannedChange { difference, skip } in spec.rules.select(&mut self.cluster, candidates).await? {
            match skip {
                None => batch.selected.push(difference),
                Some(Skip::Created) => self.skipped.created.add(difference.key),
                Some(Skip::Newer) => self.skipped.newer.add(difference.key),
                Some(Skip::Expired) => {
                    self.skipped.expired.add(difference.key.clone());
                    batch.leased.push(difference);
                }
                Some(Skip::Leased) => {
                    self.skipped.leased.add(difference.key.clone());
                    batch.leased.push(difference);
                }
            }
        }
        Ok(Some(batch))
    }

    /// Returns the skipped keys.
    pub(super) fn finish(self) -> Skipped {
        Skipped { is_uncertain: self.cluster.deletions.is_uncertain, ..self.skipped }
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
