//! Lease checker: a lease ends once, by revocation or after its TTL, and takes all its keys with it at one revision.
//!
//! The burst probe and the simulation's liveness phase time their own leases, and record no grants. The TTL of such a
//! lease is unknown here, so it may always have expired. Unlocks are not recorded either, so the deletions of the
//! lock service's keys are left to the lock checker.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::Verdict;
use super::attribute_writes::is_lease_expiry;
use super::reference_order::EventOrder;
use super::txn_response::{TxnResponse, explains};
use crate::history::{History, Nanos, Operation, Reply, Rpc, WatchLogEntry, keys};

const CHECK: &str = "lease";
const SECOND: Nanos = 1_000_000_000;

/// What a history says about one lease.
#[derive(Default)]
struct Lease<'h> {
    /// The keys that were ever attached to it.
    keys: BTreeSet<&'h str>,
    /// When its last acknowledged grant or renewal was sent, and the resulting earliest expiry.
    renewed: (Nanos, Nanos),
    /// The revocations that were or may have been executed.
    revocations: Vec<&'h Operation>,
    /// The revisions at which it has ended, according to events and revocations.
    ends: BTreeSet<i64>,
    /// The times at which a client knew that it had ended.
    missed_at: Vec<Nanos>,
    operations: Vec<usize>,
}

/// Checks all leases.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let mut leases = BTreeMap::<i64, Lease<'_>>::new();
    for (index, operation, rpc, reply) in history.rpcs() {
        let ((Rpc::Renew(id) | Rpc::Revoke(id), _) | (_, Some(Reply::Lease { id, .. }))) = (rpc, reply)
        else {
            continue;
        };
        let lease = leases.entry(*id).or_default();
        lease.operations.push(index);
        match (rpc, reply) {
            (_, Some(Reply::Lease { ttl, .. })) => {
                lease.renewed = lease.renewed.max((operation.start, operation.start + ttl * SECOND));
                verdict.count("lease.grants_and_renewals", 1);
            }
            (_, Some(Reply::LeaseNotFound)) => lease.missed_at.push(operation.end),
            (Rpc::Revoke(_), _) => {
                lease.revocations.push(operation);
                lease.ends.extend(operation.outcome.revision());
                lease.missed_at.extend(reply.map(|_| operation.end));
                verdict.count("lease.revocations", u64::from(reply.is_some()));
            }
            _ => {}
        }
    }
    for change in order.key_changes() {
        if let Some(record) = change.event.record.as_ref().filter(|record| record.lease != 0) {
            leases.entry(record.lease).or_default().keys.insert(&change.event.key);
        }
    }
    let ends = ends_in_events(history, order);
    verdict.count("lease.deletions", ends.len() as u64);
    for entry in history.watches.iter().flat_map(|watch| &watch.entries) {
        let WatchLogEntry::Events { at, events, .. } = entry else { continue };
        for (revision, id) in events.iter().filter_map(|event| ends.get_key_value(&event.mod_revision)) {
            let lease = leases.entry(*id).or_default();
            lease.ends.insert(*revision);
            lease.missed_at.push(*at);
        }
    }
    for (id, lease) in leases {
        if let Some((kind, text)) = lease.violation(id, order) {
            verdict.problem((CHECK, kind), lease.keys.first().copied(), &lease.operations, || {
                format!("lease {id} {text}")
            });
        }
    }
}

/// Returns the revisions that only the end of a lease can explain, each with that lease.
fn ends_in_events(history: &History, order: &EventOrder<'_>) -> HashMap<i64, i64> {
    let written: HashSet<_> =
        TxnResponse::all(history).filter(|(_, it)| it.writes()).map(|(_, it)| it.revision).collect();
    let mut unknown = HashMap::<_, Vec<_>>::new();
    for operation in history.operations.iter().filter(|operation| operation.outcome.is_unknown()) {
        operation.request.steps().for_each(|step| unknown.entry(step.key()).or_default().push(operation));
    }
    let deletions = order
        .revisions()
        .filter(|(revision, changes)| is_lease_expiry(changes) && !written.contains(revision));
    let ends = deletions.filter_map(|(revision, changes)| {
        let (key, lease) = (changes.first()?.event.key.as_str(), changes.first()?.before?.lease);
        let may_be_requested = key.starts_with(keys::MUTEX)
            || unknown.get(key).into_iter().flatten().any(|it| explains(it, order, revision));
        (!may_be_requested).then_some((revision, lease))
    });
    ends.collect()
}

impl Lease<'_> {
    /// Returns the kind of the first violation, and a predicate that describes it.
    fn violation(&self, id: i64, order: &EventOrder<'_>) -> Option<(&'static str, String)> {
        let (missed_at, (renewed_at, expires_at)) = (*self.missed_at.iter().min()?, self.renewed);
        if missed_at < renewed_at {
            return Some((
                "revived",
                format!("was renewed after {renewed_at}, but had ended by {missed_at}"),
            ));
        }
        if missed_at < expires_at && self.revocations.iter().all(|it| it.start > missed_at) {
            return Some((
                "ended-early",
                format!(
                    "had ended by {missed_at} without a revocation, but could not expire before {expires_at}"
                ),
            ));
        }
        let mut revoked = self.revocations.iter().filter(|it| !it.outcome.is_unknown());
        if self.ends.len() > 1 || revoked.clone().count() > 1 || revoked.any(|it| it.start > missed_at) {
            return Some(("ended-twice", format!("ended more than once, at the revisions {:?}", self.ends)));
        }
        let end = self.ends.first().copied().unwrap_or(order.last_revision());
        let kept = self.keys.iter().find(|key| {
            let later = order.after(key, end).filter_map(|change| change.event.record.as_ref());
            later.chain(order.record(key, end)).any(|record| record.lease == id)
        })?;
        Some(("kept-key", format!("had ended by revision {end}, but {kept} was attached to it afterwards")))
    }
}
