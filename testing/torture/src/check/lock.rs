//! Lock checker: mutual exclusion, and monotonic fencing tokens.
//!
//! Also checks the underlying guarantee: a key whose lease is kept alive is never observed as deleted before
//! the lease can have expired.

use std::collections::{BTreeMap, HashMap};

use super::Verdict;
use super::reference_order::EventOrder;
use crate::history::{History, LockHold, Nanos, WatchLogEntry, keys};

const CHECK: &str = "lock";

/// Checks all intervals during which a lock was held.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let mut by_lock: BTreeMap<&str, Vec<&LockHold>> = BTreeMap::new();
    for hold in &history.lock_holds {
        by_lock.entry(&hold.lock).or_default().push(hold);
    }
    verdict.count("lock.locks", by_lock.len() as u64);
    verdict.count("lock.holds", history.lock_holds.len() as u64);
    let deleted_at = deletion_times(history, order);
    for (lock, mut holds) in by_lock {
        holds.sort_by_key(|hold| (hold.from, hold.until));
        check_mutual_exclusion(lock, &holds, verdict);
        check_fencing_tokens(lock, &holds, verdict);
        for hold in holds {
            check_lock_key(lock, hold, order, &deleted_at, verdict);
        }
    }
}

fn check_mutual_exclusion(lock: &str, holds: &[&LockHold], verdict: &mut Verdict) {
    let mut longest: Option<&LockHold> = None;
    for hold in holds {
        if hold.until < hold.from {
            verdict.problem((CHECK, "malformed"), Some(lock), &[], || {
                format!("client {} held {lock} from {} until {}", hold.client, hold.from, hold.until)
            });
        }
        if let Some(other) = longest
            && hold.from < other.until
        {
            verdict.problem((CHECK, "overlap"), Some(lock), &[], || {
                format!(
                    "client {} held {lock} from {} until {} (fencing {}), and client {} from {} until {} (fencing {})",
                    other.client,
                    other.from,
                    other.until,
                    other.fencing,
                    hold.client,
                    hold.from,
                    hold.until,
                    hold.fencing
                )
            });
        }
        if longest.is_none_or(|longest| longest.until < hold.until) {
            longest = Some(hold);
        }
    }
}

fn check_fencing_tokens(lock: &str, holds: &[&LockHold], verdict: &mut Verdict) {
    for pair in holds.windows(2) {
        let [earlier, later] = pair else { continue };
        // The same client with the same lease still holds the same lock.
        let same = (earlier.client, earlier.lease) == (later.client, later.lease);
        if later.fencing < earlier.fencing || (later.fencing == earlier.fencing && !same) {
            verdict.problem((CHECK, "fencing"), Some(lock), &[], || {
                format!(
                    "client {} held {lock} from {} with fencing token {}, and client {} later, from {}, with {}",
                    earlier.client, earlier.from, earlier.fencing, later.client, later.from, later.fencing
                )
            });
        }
    }
}

fn is_lock_key(key: &str) -> bool {
    key.starts_with(keys::LOCK) || key.starts_with(keys::MUTEX)
}

/// Returns when a watcher first saw each lock key deleted, indexed by the key's create revision and lease.
fn deletion_times(history: &History, order: &EventOrder<'_>) -> HashMap<(i64, i64), Nanos> {
    let mut deleted_at: HashMap<(i64, i64), Nanos> = HashMap::new();
    for entry in history.watches.iter().flat_map(|watch| &watch.entries) {
        let WatchLogEntry::Events { at, events, .. } = entry else { continue };
        for event in events.iter().filter(|event| event.record.is_none() && is_lock_key(&event.key)) {
            if let Some(record) = order.record(&event.key, event.mod_revision.saturating_sub(1)) {
                let first = deleted_at.entry((record.create_revision, record.lease)).or_insert(*at);
                *first = (*first).min(*at);
            }
        }
    }
    deleted_at
}

fn check_lock_key(
    lock: &str,
    hold: &LockHold,
    order: &EventOrder<'_>,
    deleted_at: &HashMap<(i64, i64), Nanos>,
    verdict: &mut Verdict,
) {
    let created =
        order.at(hold.fencing).into_iter().flatten().any(|key_change| {
            is_lock_key(&key_change.event.key)
                && key_change.event.record.as_ref().is_some_and(|record| {
                    record.create_revision == hold.fencing && record.lease == hold.lease
                })
        });
    if !created {
        verdict.problem((CHECK, "no-key"), Some(lock), &[], || {
            format!(
                "client {} held {lock} with fencing token {} and lease {:x}, but no such lock key was created",
                hold.client, hold.fencing, hold.lease
            )
        });
    }
    if let Some(at) = deleted_at.get(&(hold.fencing, hold.lease))
        && *at < hold.until
    {
        verdict.problem((CHECK, "ended-early"), Some(lock), &[], || {
            format!(
                "client {} was entitled to hold {lock} until {}, but a watcher saw its key deleted at {at}",
                hold.client, hold.until
            )
        });
    }
}
