//! Selects which differences an undo reverts and which it skips.
//!
//! One user may make both the mistake and later intended changes, so revisions decide. A key created after the
//! target point in time is assumed to be intentional, even if it replaces a deleted one. If the mistake has a known end, so
//! is every key written after that end.
//!
//! A leased key represents a running program, not data: it may be a position in a lock's queue. Restoring a
//! released one acquires the lock for a program that did not request it, and deleting a held one grants the
//! lock to a second program. By default, an undo therefore never creates or deletes a leased key, and never
//! detaches a key from its lease.

use std::collections::HashSet;

use bytes::Bytes;
use kvorum_api::Item;

use crate::compare::Difference;

/// Reads what the compared states do not show.
pub trait Cluster {
    /// Why a read fails.
    type Error;

    /// Returns whether `lease` has expired or was revoked.
    fn has_expired(&mut self, lease: i64) -> impl Future<Output = Result<bool, Self::Error>>;

    /// Returns those of `keys` that were put and deleted again after the mistake. All are absent at its end, and now.
    fn deleted_again(&mut self, keys: &[Bytes]) -> impl Future<Output = Result<HashSet<Bytes>, Self::Error>>;
}

/// Why an undo leaves a key as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skip {
    /// The mistake created it.
    Created,
    /// It was written after the mistake.
    Newer,
    /// It has or had a lease that is still alive.
    Leased,
    /// Its lease has expired.
    Expired,
}

/// A difference from the current to the past state, and what the undo does about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedChange {
    /// The key as it is, and as it was.
    pub difference: Difference,
    /// Why it is not reverted, if it is not.
    pub skip: Option<Skip>,
}

/// The options of an undo. Each difference passes [`Self::candidate`] or [`Self::candidate_until`], and then
/// [`Self::select`].
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The revision of the past state. `None` if that may come from another cluster, whose revisions are not comparable.
    pub since: Option<i64>,
    /// Also reverts the creation of keys.
    pub delete_created: bool,
    /// Also restores and deletes leased keys.
    pub include_leased: bool,
    /// Like `include_leased`, but also restores keys whose lease has expired.
    pub include_expired: bool,
}

impl Rules {
    /// Applies the rules on revisions, for a mistake that lasts until now.
    pub fn candidate(&self, difference: Difference) -> PlannedChange {
        let is_kept = !self.delete_created && self.is_new(&difference);
        PlannedChange { difference, skip: is_kept.then_some(Skip::Created) }
    }

    /// Applies the rules on revisions, for a mistake that has left the key as `at_end`. Returns `None` if the mistake
    /// did not modify it.
    pub fn candidate_until(&self, difference: Difference, at_end: Option<&Item>) -> Option<PlannedChange> {
        if mod_revision(at_end) == mod_revision(difference.to.as_ref()) {
            return None;
        }
        if mod_revision(at_end) != mod_revision(difference.from.as_ref()) {
            return Some(PlannedChange { difference, skip: Some(Skip::Newer) });
        }
        Some(self.candidate(difference))
    }

    /// Applies the rules on leases and later deletions. Drops the `candidates` that have nothing left to revert.
    ///
    /// # Errors
    /// Those of `cluster`.
    pub async fn select<C: Cluster>(
        &self,
        cluster: &mut C,
        candidates: Vec<PlannedChange>,
    ) -> Result<Vec<PlannedChange>, C::Error> {
        // Skip each candidate for the first reason that applies.
        let mut planned = Vec::with_capacity(candidates.len());
        for PlannedChange { difference, skip } in candidates {
            let lease_expired = match difference.past_lease() {
                Some(lease) => cluster.has_expired(lease).await?,
                None => false,
            };
            if difference.is_revertible(lease_expired) {
                let skip = skip.or(self.skip_for_lease(&difference, lease_expired));
                planned.push(PlannedChange { difference, skip });
            }
        }

        // A key that is absent now may have been put and deleted after the mistake. Comparing states does not show
        // that, so look for the deletion.
        let absent = planned.iter().filter(|one| one.skip.is_none() && one.difference.from.is_none());
        let absent: Vec<_> = absent.map(|one| one.difference.key.clone()).collect();
        if !absent.is_empty() {
            let deleted = cluster.deleted_again(&absent).await?;
            for one in planned.iter_mut().filter(|one| deleted.contains(&one.difference.key)) {
                one.skip = Some(Skip::Newer);
            }
        }
        Ok(planned)
    }

    fn skip_for_lease(&self, difference: &Difference, lease_expired: bool) -> Option<Skip> {
        if self.include_expired {
            None
        } else if lease_expired {
            Some(Skip::Expired)
        } else if difference.changes_lease_holder() && !self.include_leased {
            Some(Skip::Leased)
        } else {
            None
        }
    }

    /// Returns whether the current key was created after the past state.
    fn is_new(&self, Difference { from: now, to: past, .. }: &Difference) -> bool {
        let is_later = |now: &Item| self.since.is_some_and(|since| now.create_revision > since);
        now.as_ref().is_some_and(|now| past.is_none() || is_later(now))
    }
}

fn mod_revision(item: Option<&Item>) -> Option<i64> {
    item.map(|item| item.mod_revision)
}
