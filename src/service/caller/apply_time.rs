//! Shares the time of the state machine between callers.
//!
//! Every replica applies one command at a time and cannot preempt it, and a small transaction may scan or delete a
//! million keys. Its cost is known only afterwards, so two rules apply to such writes:
//!
//! - A caller has a *window* of them in flight, which keeps apply busy but the log short. Each counts as long as the
//!   caller's last ones took, and at least [`MIN_READ_US`] per read, because the next may be unlike those.
//! - The time that one took while another caller waited becomes *debt*, which delays the caller's next ones.
//!
//! Renewals and operations on a single key are subject to neither.

use std::sync::Arc;
use std::time::Duration;

use kvorum_config::RequestClass;
use kvorum_core::command::{Command, Op, Subject, Target, Txn, Write};
use kvorum_core::error::{Error, RETRY_AFTER};
use kvorum_core::keyspace::KeyRange;
use kvorum_core::overload_limit::LimitKind;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{Caller, MAX_READ_TIMEOUT};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;

/// The apply time that one caller may have in flight on a node, in microseconds.
const WINDOW_US: u32 = 100_000;
/// Number of reads that a range or a lease revocation counts as.
const READS_PER_RANGE: u32 = 16;
/// The least that a read counts, so that 64 ranges fill the window.
const MIN_READ_US: u32 = WINDOW_US / (64 * READS_PER_RANGE);
/// What a read counts until the caller's first one is measured.
const INITIAL_READ_US: u32 = 8 * MIN_READ_US;
/// Number of reads that an operation on a single key may need: it compares, gets and replaces the value.
const SINGLE_KEY_READS: u32 = 3;
/// Maximum debt. A stall of the machine is measured as apply time too.
const MAX_DEBT: Duration = Duration::from_secs(1);
/// Less debt than this delays nothing, so that short writes do not wait for timers.
const TOLERATED_DEBT: Duration = Duration::from_millis(20);
/// Time after which an abandoned write is taken to be committed, if it ever will be.
const COMMIT_TIME: Duration = Duration::from_millis(250);

/// One caller's window and debt.
pub(in crate::service) struct ApplyAccount {
    window: Arc<Semaphore>,
    /// Held by the first of the writes that wait.
    queue: tokio::sync::Mutex<()>,
    /// What the next read counts, in microseconds.
    read_us: Mutex<u32>,
    /// When the debt will be paid.
    paid_at: Mutex<Instant>,
}

impl Default for ApplyAccount {
    fn default() -> Self {
        Self {
            window: Arc::new(Semaphore::new(WINDOW_US as usize)),
            queue: tokio::sync::Mutex::default(),
            read_us: Mutex::new(INITIAL_READ_US),
            paid_at: Mutex::new(Instant::now()),
        }
    }
}

impl ApplyAccount {
    /// Waits until a write of so many `reads` may be proposed.
    async fn acquire(&self, reads: u32) -> Option<OwnedSemaphorePermit> {
        let _first = self.queue.lock().await;
        // Two always fit, so that one is replicated while the other is applied.
        let weight = reads.saturating_mul(*self.read_us.lock()).min(WINDOW_US / 2);
        let permit = Arc::clone(&self.window).acquire_many_owned(weight).await.ok();
        let paid_at = *self.paid_at.lock();
        if paid_at > Instant::now() + TOLERATED_DEBT {
            tokio::time::sleep_until(paid_at).await;
        }
        permit
    }

    /// Records the time that a write of so many `reads` took to apply.
    fn charge(&self, reads: u32, took: Duration, has_delayed_others: bool) {
        let took = took.min(MAX_DEBT);
        let mut read_us = self.read_us.lock();
        *read_us = (took.as_micros() as u32 / reads).max(*read_us / 2).max(MIN_READ_US);

        if has_delayed_others {
            let now = Instant::now();
            let mut paid_at = self.paid_at.lock();
            *paid_at = (now.max(*paid_at) + took).min(now + MAX_DEBT);
        }
    }
}

/// A write's part of its caller's window.
pub(super) struct ApplyPermit<'a> {
    caller: &'a Caller,
    /// Charges the measured time, and releases the part.
    settle: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl ApplyPermit<'_> {
    /// Releases the permit of a write that is known to be applied or rejected.
    pub(super) fn release(mut self) {
        if let Some(settle) = self.settle.take() {
            settle();
        }
    }
}

impl Drop for ApplyPermit<'_> {
    fn drop(&mut self) {
        // A proposed write completes even if its client is gone.
        if let Some(settle) = self.settle.take() {
            let service = &self.caller.service;
            let consensus = Arc::clone(&service.consensus);
            let deadline = service.node.deadline();
            service.node.runtime.spawn(async move {
                tokio::time::sleep(COMMIT_TIME).await;
                let _ = consensus.wait_for(Consistency::Linearizable, deadline).await;
                settle();
            });
        }
    }
}

/// Counts the reads of `txn`, in its larger branch, whose cost does not show in its size.
fn count_reads(txn: &Txn) -> u32 {
    let reads = |keys: &KeyRange, loads_value: bool| {
        if matches!(keys, KeyRange::One(_)) { loads_value.into() } else { READS_PER_RANGE }
    };
    let op_reads = |op: &Op| match op {
        Op::Range(range) => reads(&range.keys, true),
        Op::Delete(delete) => reads(&delete.keys, delete.want_previous),
        Op::Put(put) => (put.value.is_none() || put.want_previous).into(),
        Op::Txn(nested) => count_reads(nested),
    };
    let compares = txn.compares.iter().map(|it| reads(&it.keys, matches!(it.target, Target::Value(_))));
    compares.sum::<u32>()
        + u32::max(txn.success.iter().map(op_reads).sum(), txn.failure.iter().map(op_reads).sum())
}

/// Returns whether `is_wanted` holds for any operation of `write`, however deeply nested.
pub(super) fn has_op(write: &Write, is_wanted: fn(&Op) -> bool) -> bool {
    fn search(txn: &Txn, is_wanted: fn(&Op) -> bool) -> bool {
        let found =
            |op: &Op| if let Op::Txn(nested) = op { search(nested, is_wanted) } else { is_wanted(op) };
        txn.success.iter().chain(&txn.failure).any(found)
    }
    matches!(write, Write::Txn(txn) if search(txn, is_wanted))
}

impl Caller {
    /// Waits until `command` fits in the caller's window, and its debt is paid. Returns `None` if it need not.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the client's deadline passes first.
    pub(super) async fn acquire_apply_time(
        &self,
        command: &Command,
    ) -> Result<Option<ApplyPermit<'_>>, Error> {
        let node = &self.service.node;
        let admission = &self.service.admission;
        let flow_key = self.flow_key();

        let reads = match command.write.traits().subject {
            Subject::Txn(txn) => count_reads(txn),
            Subject::Lease(_) => READS_PER_RANGE,
            Subject::Key { .. } | Subject::Authenticated | Subject::Store | Subject::Internal => 0,
        };
        // A kept value counts against a limit on written bytes with its current size, which a write in flight may
        // change. Such a put takes the whole window, so that only one at a time can be undercharged.
        let is_exclusive = has_op(&command.write, |op| matches!(op, Op::Put(put) if put.value.is_none()))
            && admission.has_byte_limit(self.requester(&command.principal));
        if reads <= SINGLE_KEY_READS && !is_exclusive {
            return Ok(None);
        }

        // Nobody retries the cleanup after an abandoned lock.
        let deadline = if self.is_exempt {
            Deadline::after(MAX_READ_TIMEOUT)
        } else {
            self.read_deadline(self.deadline())
        };

        let account = self.service.apply_accounts.get(flow_key, Arc::default);
        let acquire = Box::pin(async {
            if is_exclusive {
                Arc::clone(&account.window).acquire_many_owned(WINDOW_US).await.ok()
            } else {
                account.acquire(reads).await
            }
        });
        let Ok(Some(permit)) = tokio::time::timeout_at(deadline.at, acquire).await else {
            let reason = format!(
                "node {} has too many writes from this caller that scan or delete many keys",
                node.id()
            );
            return Err(admission.overload.reject_with(
                LimitKind::FairShare,
                Some(RequestClass::Writes),
                reason,
                RETRY_AFTER,
            ));
        };

        // The cost is known only after apply, so the permit charges it when it is released.
        let measurement = node.state_machine.apply_timer().measure(&command.encode());
        let admission = Arc::clone(admission);
        let settle = move || {
            if let Some(took) = *measurement.lock() {
                account.charge(reads, took, admission.has_other_waiters(flow_key));
            }
            drop(permit);
        };
        Ok(Some(ApplyPermit { caller: self, settle: Some(Box::new(settle)) }))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Returns how many writes with one range may be proposed at once.
    fn admitted(account: &ApplyAccount) -> usize {
        let acquire = || tokio::task::unconstrained(account.acquire(READS_PER_RANGE)).now_or_never();
        let permits: Vec<_> = std::iter::from_fn(acquire).collect();
        permits.len()
    }

    #[tokio::test]
    async fn window_follows_the_measured_time_and_recovers_from_a_stall() {
        let account = ApplyAccount::default();
        assert_eq!(admitted(&account), 8);
        for (millis, times, expected) in [(0, 3, 64), (10, 1, 10), (60_000, 1, 2), (0, 10, 64)] {
            (0..times).for_each(|_| account.charge(READS_PER_RANGE, Duration::from_millis(millis), false));
            assert_eq!(admitted(&account), expected, "{millis} ms");
        }
    }

    #[tokio::test]
    async fn debt_is_capped_and_delays_the_next_write() {
        let (account, started) = (ApplyAccount::default(), Instant::now());
        (0..10).for_each(|_| account.charge(READS_PER_RANGE, Duration::from_secs(60), true));
        let paid_at = *account.paid_at.lock();
        assert!((started + MAX_DEBT..=Instant::now() + MAX_DEBT).contains(&paid_at));
        assert!(account.acquire(READS_PER_RANGE).await.is_some());
        assert!(paid_at <= Instant::now() + TOLERATED_DEBT, "admitted while in debt");
    }
}
