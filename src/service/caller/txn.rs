//! Transactions, range reads as etcd means them, and compaction.
//!
//! What changes nothing never goes through the log: it is confirmed like any
//! other read and answered from the local state. Reads of single keys run where
//! they are; whatever may scan runs on a thread of its own, few at a time, and
//! with a bound on what one answer may hold.

use std::sync::Arc;

use super::Caller;
use crate::auth::Request;
use crate::command::{
    Command, Idempotency, MAX_BUMPED_REVISION, Op, OpOutcome, OutcomeResult, Txn, TxnOutcome, Write,
};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::{KeyRange, RangeRequest, RangeResult};
use crate::mvcc::{Meter, ReadError, Room, Store};
use crate::service::validate::{check_range, check_txn};
use crate::store::MAX_ANSWER_BYTES;

/// Most single keys that a transaction reads where it is.
const MAX_POINT_READS: usize = 16;
/// Most bytes of an answer that holds keys without values. It is sent in half of what it takes here, so
/// that it needs no more memory than one with values.
const MAX_BYTES_OF_KEYS: usize = 2 * MAX_ANSWER_BYTES;

impl Caller {
    /// Carries a transaction out at one revision; one that only reads is answered
    /// from a state as recent as `consistency` demands. Answers the store's
    /// revision with what happened.
    ///
    /// # Errors
    /// When the transaction breaks a rule or a limit, names what is not there, or
    /// can't be carried out, as [`Self::write`] says. [`Error::AnswerLost`] when it
    /// was carried out and only its answer is too large.
    pub async fn txn(
        &self,
        txn: Txn,
        idempotency: Option<Idempotency>,
        consistency: Consistency,
    ) -> Result<(i64, TxnOutcome), Error> {
        check_txn(&txn, self.limits())?;
        self.service.stats.txns.increment();
        if txn.is_read_only() {
            return self.read_txn(txn, consistency).await;
        }
        let command = Command { idempotency, ..Command::of(Write::Txn(txn)) };
        let outcome = self.write(command).await?;
        let OutcomeResult::Txn(done) = outcome.result else {
            return Err(self.service.node.unexpected("a transaction"));
        };
        Ok((outcome.revision, done))
    }

    async fn read_txn(&self, txn: Txn, consistency: Consistency) -> Result<(i64, TxnOutcome), Error> {
        let (at_once, txn) = (reads_single_keys(&txn), Arc::new(txn));
        let asked = Arc::clone(&txn);
        let reading = self.begin_read(Request::Txn(&asked), consistency).await?;
        let read = move |store: &Store, room: &mut Room, meter: &Meter<'_>| store.read_txn(&txn, room, meter);
        let ((revision, done), room) =
            self.read_into_room(reading.deadline, at_once, MAX_ANSWER_BYTES, read).await?;
        self.end_read(Request::Txn(&asked), &reading).await?;
        // The first was counted when the read began.
        let further = (asked.compares.len() + done.responses.len()).saturating_sub(1);
        if further > 0 {
            self.service.stats.reads.ranges.add(further);
            self.service.stats.reads.txns.increment();
        }
        if is_cut(&done) {
            return Err(self.no_room(&room));
        }
        Ok((revision, TxnOutcome { counted: room.into_counted(), ..done }))
    }

    /// Reads a range; answers the store's revision with what was found.
    ///
    /// # Errors
    /// When the revision can't be read, the answer would be too large, or no
    /// leader confirms in time.
    pub async fn read(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<(i64, RangeResult), Error> {
        check_range(&request)?;
        let keys = request.keys.clone();
        let reading = self.begin_read(Request::Read(&keys), consistency).await?;
        let at_once = reads_one_key(&request);
        let most = if request.keys_only { MAX_BYTES_OF_KEYS } else { MAX_ANSWER_BYTES };
        let read = move |store: &Store, room: &mut Room, meter: &Meter<'_>| store.read(&request, room, meter);
        let ((revision, found), room) = self.read_into_room(reading.deadline, at_once, most, read).await?;
        self.end_read(Request::Read(&keys), &reading).await?;
        if found.truncated {
            return Err(self.no_room(&room));
        }
        Ok((revision, RangeResult { counted: room.into_counted(), ..found }))
    }

    /// Makes revisions below `revision` unreadable; answers the store's revision.
    /// With `physical`, also waits until their space is no longer in use here.
    ///
    /// # Errors
    /// [`Error::Compacted`] when that was done before, [`Error::FutureRevision`]
    /// when the revision is not written yet.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<i64, Error> {
        let outcome = self.write(Command::of(Write::Compact { revision })).await?;
        if physical {
            self.reclaimed(revision).await?;
        }
        Ok(outcome.revision)
    }

    /// Lets revisions go on at `revision`, unless they are there already, and makes all before
    /// it unreadable: watches that need one of them end, and so do those of programs that remember
    /// a later revision than a restored store has. Answers the store's revision.
    ///
    /// # Errors
    /// [`Error::Invalid`] when `revision` is above [`MAX_BUMPED_REVISION`], and as
    /// [`Self::write`].
    pub async fn bump_revision(&self, revision: i64) -> Result<i64, Error> {
        if revision > MAX_BUMPED_REVISION {
            return Err(Error::Invalid(format!(
                "revision {revision} is too high: revisions never go back, and can be moved on to {MAX_BUMPED_REVISION} at most"
            )));
        }
        let outcome = self.write(Command::of(Write::BumpRevision { revision })).await?;
        if outcome.result == OutcomeResult::Compacted {
            tracing::info!(revision, "revisions were moved on through this node; earlier ones are compacted");
        }
        Ok(outcome.revision)
    }

    /// Reads where it is, if that can be done `at_once`, or else as a scan; answers what
    /// was read with the room that it takes, which is `most` bytes at most and counts as in flight.
    pub(super) async fn read_into_room<T: Send + 'static>(
        &self,
        deadline: Deadline,
        at_once: bool,
        most: usize,
        read: impl Fn(&Store, &mut Room, &Meter<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<(T, Room), Error> {
        let inflight = self.inflight();
        let read = move |store: &Store, meter: &Meter<'_>| {
            let mut room = Room::counted(most, &inflight);
            read(store, &mut room, meter).map(|found| (found, room))
        };
        if at_once {
            let found = read(&self.service.node.store.store(), &Meter::unlimited());
            return found.map_err(|error| self.service.node.why_not_read(error));
        }
        self.service.node.scan(self.holder(), deadline, read).await
    }

    /// Waits until this node holds nothing that only revisions below `revision`
    /// needed.
    async fn reclaimed(&self, revision: i64) -> Result<(), Error> {
        let deadline = self.deadline();
        let late = |what: &str| {
            Error::StillRunning(format!(
                "revision {revision} is compacted, but node {} {what}",
                self.node_id()
            ))
        };
        // Compaction takes effect with the batch that applies it, and this node may
        // have forwarded it and not applied it yet.
        let mut applied = self.service.node.store.watch_applied();
        let reached = applied.wait_for(|_| self.service.node.store.store().compacted_revision() >= revision);
        match tokio::time::timeout_at(deadline.at, reached).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(self.service.node.state_machine_stopped()),
            Err(_) => return Err(late("does not know it yet")),
        }
        let store = self.service.node.store.clone();
        let until = deadline.at.into_std();
        let waiting = self.service.node.runtime.spawn_blocking(move || store.store().wait_reclaimed(until));
        match waiting.await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => Err(late("is still removing what it made obsolete")),
            Ok(Err(error)) => Err(self.service.node.internal(error)),
            Err(error) => Err(self.service.node.internal(error)),
        }
    }
}

/// Whether the request is for a single key as it is now.
fn reads_one_key(request: &RangeRequest) -> bool {
    request.at.is_none() && matches!(request.keys, KeyRange::One(_))
}

/// Whether the transaction reads a few single keys of the present and no more.
fn reads_single_keys(txn: &Txn) -> bool {
    let reads = txn.compares.len() + txn.success.len().max(txn.failure.len());
    reads <= MAX_POINT_READS
        && txn.compares.iter().all(|compare| matches!(compare.keys, KeyRange::One(_)))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Range(request) => reads_one_key(request),
            Op::Put(_) | Op::Delete(_) | Op::Txn(_) => false,
        })
}

/// Whether a part of the answer was left out because it grew too large. What changed
/// something never comes back so: it is refused as a whole where it is applied.
fn is_cut(done: &TxnOutcome) -> bool {
    done.responses.iter().any(|response| match response {
        OpOutcome::Range { revision: _, found } => found.truncated,
        OpOutcome::Txn(nested) => is_cut(nested),
        OpOutcome::Put { .. } | OpOutcome::Deleted { .. } => false,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::{Compare, Relation, Target};

    fn one(key: &'static str) -> KeyRange {
        KeyRange::One(Bytes::from_static(key.as_bytes()))
    }

    #[test]
    fn only_few_single_keys_of_the_present_are_read_where_they_are() {
        let compare = |keys| Compare { keys, target: Target::Version(0), relation: Relation::Equal };
        let reading = |request: RangeRequest| Txn {
            compares: vec![compare(one("c"))],
            success: vec![Op::Range(request)],
            failure: Vec::new(),
        };
        let request = RangeRequest::of(one("k"));
        assert!(reads_single_keys(&reading(request.clone())));
        assert!(!reads_single_keys(&reading(RangeRequest { at: Some(3), ..request.clone() })));
        assert!(!reads_single_keys(&reading(RangeRequest::of(KeyRange::all()))));
        let mut txn = reading(request.clone());
        txn.compares.push(compare(KeyRange::all()));
        assert!(!reads_single_keys(&txn));
        let nested = Txn::of(Op::Txn(reading(request.clone())));
        assert!(!reads_single_keys(&nested));
        let many = Txn { success: vec![Op::Range(request); MAX_POINT_READS + 1], ..Txn::default() };
        assert!(!reads_single_keys(&many));
    }

    #[test]
    fn a_cut_answer_is_found_however_deep_it_lies() {
        let range = |truncated| OpOutcome::Range {
            revision: 1,
            found: RangeResult { truncated, ..RangeResult::default() },
        };
        let outcome = |responses| TxnOutcome { succeeded: true, responses, ..TxnOutcome::default() };
        let nested = |truncated| outcome(vec![range(false), OpOutcome::Txn(outcome(vec![range(truncated)]))]);
        assert!(is_cut(&nested(true)));
        assert!(!is_cut(&nested(false)));
    }
}
