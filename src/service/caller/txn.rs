//! Transactions, etcd-style range reads, and compaction.
//!
//! Read-only transactions bypass the Raft log: like any other read, they wait for the read index and are
//! served from the local state. Point reads run inline. Anything that may scan runs on a blocking thread,
//! with limits on concurrency and response size. Responses of any size are in `large_reads.rs`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::auth::Request;
use kvorum_core::command::{
    Command, Idempotency, MAX_BUMPED_REVISION, Op, OutcomeResult, Txn, TxnOutcome, Write,
};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, RangeRequest, RangeResult};
use kvorum_core::memory_budget::JSON_PERCENT;
use kvorum_mvcc::{ResponseBudget, ScanBudget, Store};

use super::Caller;
use super::reads::item_bytes;
use crate::consensus::consistency::Consistency;
use crate::service::validate::{check_range, check_total_ops, check_txn};
use crate::store::MAX_RESPONSE_BYTES;

/// Maximum number of point reads in a transaction that runs inline.
const MAX_POINT_READS: usize = 16;
/// Interval between checks whether compacted history has been deleted.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Caller {
    /// Checks the number of compares and operations at all depths of a transaction that is not yet decoded.
    ///
    /// # Errors
    /// [`Error::TooManyOperations`] if no transaction may have as many.
    pub fn check_txn_size(&self, operations: usize) -> Result<(), Error> {
        check_total_ops(operations, self.limits())
    }

    /// Executes a transaction at a single revision. A read-only transaction is served at the given
    /// `consistency`, and its reservation also covers its encoding as JSON. Returns the store revision and the
    /// outcome.
    ///
    /// # Errors
    /// Returns an [`Error`] if the transaction is invalid, exceeds a limit, refers to something that does not
    /// exist, or fails as described for [`Self::write`]. [`Error::ResponseUnavailable`] means that it was executed but
    /// its response is too large.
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
        let command = Command { idempotency, ..Command::new(Write::Txn(txn)) };
        let outcome = self.write(command).await?;
        let OutcomeResult::Txn(txn_outcome) = outcome.result else {
            return Err(self.service.node.unexpected("a transaction"));
        };
        Ok((outcome.revision, txn_outcome))
    }

    async fn read_txn(&self, txn: Txn, consistency: Consistency) -> Result<(i64, TxnOutcome), Error> {
        let is_point_read = reads_single_keys(&txn);
        let txn = Arc::new(txn);
        let requested = Arc::clone(&txn);
        let guard =
            self.begin_read(Request::Txn(&requested), requested.max_read_revision(), consistency).await?;

        let read = move |store: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            let found = store.read_txn(&txn, response_budget, budget);
            response_budget.reserve_copy(JSON_PERCENT);
            found
        };
        let read = self.read_with_budget(guard.deadline, is_point_read, MAX_RESPONSE_BYTES, read);
        let ((revision, outcome), counted) =
            self.end_read(guard, read, |((_, outcome), _)| outcome.item_bytes(0)).await?;

        self.count_txn_reads(&requested, &outcome);
        Ok((revision, TxnOutcome { counted, ..outcome }))
    }

    /// Counts the reads of a read-only transaction, of which `begin_read` has already counted the first.
    pub(super) fn count_txn_reads(&self, txn: &Txn, outcome: &TxnOutcome) {
        let extra_reads = (txn.compares.len() + outcome.responses.len()).saturating_sub(1);
        if extra_reads > 0 {
            self.service.stats.reads.ranges.add(extra_reads);
            self.service.stats.reads.txns.increment();
        }
    }

    /// Reads a range. Returns the store revision and the result.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`] if the revision cannot be read,
    /// [`Error::ResponseTooLarge`] if the response is too large, [`Error::Unavailable`] or
    /// [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn read(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<(i64, RangeResult), Error> {
        check_range(&request)?;
        let keys = request.keys.clone();
        let guard = self.begin_read(Request::Read(&keys), request.at, consistency).await?;
        let is_point_read = reads_one_key(&request);
        let read = move |store: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            store.read(&request, response_budget, budget)
        };
        let read = self.read_with_budget(guard.deadline, is_point_read, MAX_RESPONSE_BYTES, read);
        let ((revision, result), counted) =
            self.end_read(guard, read, |((_, result), _)| item_bytes(&result.items)).await?;
        Ok((revision, RangeResult { counted, ..result }))
    }

    /// Compacts history below `revision` and returns the store revision. With `physical`, also waits until
    /// this node has freed the space, within the client's deadline.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision is already compacted, [`Error::FutureRevision`] if it does not
    /// exist yet. With `physical`, also those of [`Self::defragment`].
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<i64, Error> {
        let outcome = self.write(Command::new(Write::Compact { revision })).await?;
        if physical {
            self.free_space(revision).await?;
        }
        Ok(outcome.revision)
    }

    /// Bumps the store revision to `revision`, unless it is already there, and marks all earlier revisions as
    /// compacted. This cancels watches that need one of them, including those of clients that remember a
    /// later revision than a restored store has. Returns the store revision.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `revision` is above [`MAX_BUMPED_REVISION`], or any error of [`Self::write`].
    pub async fn bump_revision(&self, revision: i64) -> Result<i64, Error> {
        if revision > MAX_BUMPED_REVISION {
            return Err(Error::Invalid(format!(
                "revision {revision} is too high: a bump cannot be undone, and the maximum is {MAX_BUMPED_REVISION}"
            )));
        }
        let outcome = self.write(Command::new(Write::BumpRevision { revision })).await?;
        if outcome.result == OutcomeResult::Compacted {
            tracing::info!(revision, "revision bumped; earlier revisions are compacted");
        }
        Ok(outcome.revision)
    }

    /// Frees the disk space of this node's compacted history, while it keeps serving.
    ///
    /// # Errors
    /// [`Error::StillRunning`] if that outlasts the client's deadline or lacks disk space, [`Error::StorageCorrupt`] or
    /// [`Error::Internal`] if the storage fails, and the errors of [`Self::may_operate`].
    pub async fn defragment(&self) -> Result<(), Error> {
        self.may_operate().await?;
        let compacted = self.service.node.state_machine.mvcc().compacted_revision();
        self.free_space(compacted).await
    }

    /// Waits until this node has freed the space of the data that only revisions below `revision` needed.
    async fn free_space(&self, revision: i64) -> Result<(), Error> {
        let deadline = self.read_deadline(self.deadline());
        let still_running = |what: &str| {
            Error::StillRunning(format!(
                "revision {revision} is compacted, but node {} {what}",
                self.node_id()
            ))
        };

        // A compaction takes effect when it is applied. This node may have forwarded it to the leader and not
        // applied it yet.
        let is_compacted = || self.service.node.state_machine.mvcc().compacted_revision() >= revision;
        let reached =
            tokio::time::timeout_at(deadline.at, self.service.consensus.wait_for_state(is_compacted)).await;
        if !matches!(reached, Ok(Ok(()))) {
            return Err(still_running("has not applied the compaction yet"));
        }

        // Wait until the old versions are removed, then have the files rewritten without them.
        let state_machine = self.service.node.state_machine.clone();
        let freed = async {
            // Polled, because a blocking wait would outlive a client that gives up.
            while !state_machine
                .mvcc()
                .wait_reclaimed(Instant::now())
                .map_err(|error| self.service.node.internal(error))?
            {
                tokio::time::sleep(RECLAIM_POLL_INTERVAL).await;
            }
            self.service.maintenance.request_defragmentation().await
        };
        let timed_out =
            |_| still_running("is still freeing the space, or waiting for a long read that needs the data");
        tokio::time::timeout_at(deadline.at, freed).await.map_err(timed_out)?
    }
}

/// Returns whether the request reads a single key at the current revision.
pub(super) fn reads_one_key(request: &RangeRequest) -> bool {
    request.at.is_none() && matches!(request.keys, KeyRange::One(_))
}

/// Returns whether the transaction consists only of a few point reads at the current revision.
pub(super) fn reads_single_keys(txn: &Txn) -> bool {
    let reads = txn.compares.len() + txn.success.len().max(txn.failure.len());
    reads <= MAX_POINT_READS
        && txn.compares.iter().all(|compare| matches!(compare.keys, KeyRange::One(_)))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Range(request) => reads_one_key(request),
            Op::Put(_) | Op::Delete(_) | Op::Txn(_) => false,
        })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_core::command::{Compare, Relation, Target};

    use super::*;

    fn one(key: &'static str) -> KeyRange {
        KeyRange::One(Bytes::from_static(key.as_bytes()))
    }

    #[test]
    fn only_few_point_reads_run_inline() {
        let compare = |keys| Compare { keys, target: Target::Version(0), relation: Relation::Equal };
        let read_txn = |request: RangeRequest| Txn {
            compares: vec![compare(one("c"))],
            success: vec![Op::Range(request)],
            failure: Vec::new(),
        };
        let request = RangeRequest::new(one("k"));
        assert!(reads_single_keys(&read_txn(request.clone())));
        assert!(!reads_single_keys(&read_txn(RangeRequest { at: Some(3), ..request.clone() })));
        assert!(!reads_single_keys(&read_txn(RangeRequest::new(KeyRange::all()))));
        let mut txn = read_txn(request.clone());
        txn.compares.push(compare(KeyRange::all()));
        assert!(!reads_single_keys(&txn));
        let nested = Txn::from_op(Op::Txn(read_txn(request.clone())));
        assert!(!reads_single_keys(&nested));
        let many = Txn { success: vec![Op::Range(request); MAX_POINT_READS + 1], ..Txn::default() };
        assert!(!reads_single_keys(&many));
    }
}
