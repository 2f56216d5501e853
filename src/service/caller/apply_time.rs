//! Shares the time of the state machine between callers.
//!
//! Every replica applies one command at a time and cannot preempt it, and a small transaction may scan or delete a
//! million keys. In a shared cluster, a trial scan therefore estimates the time of such a transaction. It is proposed
//! only when its caller's transactions in flight add up to no more than [`WINDOW_US`], or it is the only one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::{Caller, MAX_READ_TIMEOUT};
use crate::auth::{AuthStore, ROOT};
use crate::command::{Command, Op, Target, Txn, Write};
use crate::config::RequestClass;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::{Error, RETRY_AFTER};
use crate::keyspace::KeyRange;
use crate::memory_budget::{AtomicFlowKey, FlowKey, PerFlow};
use crate::mvcc::{ScanBudget, Store};
use crate::overload_limit::LimitKind;
use crate::service::Service;

/// The estimated apply time that one caller may have in flight on a node, in microseconds.
const WINDOW_US: usize = 100_000;
/// The least that a range counts, in microseconds, because writes in flight may fill it.
const MIN_RANGE_US: usize = 400;
/// Roughly what apply scans and loads in a microsecond.
const KEYS_PER_US: usize = 4;
const BYTES_PER_US: usize = 1 << 10;
/// Number of keys of a revoked lease that take the whole window.
const LEASE_KEYS_PER_WINDOW: usize = 2_000;
/// A transaction needs no estimate if it reads only this many single keys, with values of this many bytes.
const MAX_POINT_READS: usize = 16;
const MAX_POINT_BYTES: usize = 256 << 10;
/// Number of polling intervals after which the trial stops, and the transaction takes the whole window.
const MAX_TRIAL_INTERVALS: u64 = 4;
/// Time after which an abandoned write is taken to be committed, if it ever will be.
const COMMIT_TIME: Duration = Duration::from_millis(250);

/// The windows of all callers.
#[derive(Default)]
pub(in crate::service) struct ApplyWindows {
    windows: PerFlow<Semaphore>,
    /// Held by the first of the writes that wait for a window.
    queues: PerFlow<Mutex<()>>,
    /// Who has written through this node so far.
    writers: AtomicFlowKey,
}

impl ApplyWindows {
    /// Returns whether two users besides `root` have access to keys, or without users two addresses have written.
    fn is_shared(&self, auth_store: &AuthStore) -> bool {
        if !auth_store.is_enabled() {
            return self.writers.get() == FlowKey::SEVERAL;
        }
        let grants_keys =
            |role: &String| role == ROOT || auth_store.role(role).is_ok_and(|it| !it.permissions.is_empty());
        auth_store
            .users()
            .filter(|(name, user)| *name != ROOT && user.roles.iter().any(grants_keys))
            .nth(1)
            .is_some()
    }
}

/// A write's part of its caller's window.
pub(super) struct ApplyPermit<'a> {
    service: &'a Service,
    permit: Option<OwnedSemaphorePermit>,
}

impl ApplyPermit<'_> {
    /// Releases the permit of a write that is known to be applied or rejected.
    pub(super) fn release(mut self) {
        self.permit = None;
    }
}

impl Drop for ApplyPermit<'_> {
    fn drop(&mut self) {
        // A proposed write completes even if its client is gone.
        if let Some(permit) = self.permit.take() {
            let (consensus, deadline) = (Arc::clone(&self.service.consensus), self.service.node.deadline());
            self.service.node.runtime.spawn(async move {
                tokio::time::sleep(COMMIT_TIME).await;
                let _ = consensus.wait_for(Consistency::Linearizable, deadline).await;
                drop(permit);
            });
        }
    }
}

/// What a write may access. Both branches of a transaction count, since a write in flight may change the choice.
#[derive(Default)]
struct Footprint {
    /// The keys that are read, each with its revision unless that is the current one.
    reads: Vec<(KeyRange, Option<i64>)>,
    /// The single keys whose values are loaded.
    values: Vec<Bytes>,
    puts: usize,
    /// Whether a put writes the key's old value again.
    keeps_values: bool,
    revoked_lease: Option<i64>,
}

impl Footprint {
    fn add(&mut self, txn: &Txn) {
        for compare in &txn.compares {
            self.add_read(&compare.keys, None, matches!(compare.target, Target::Value(_)));
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.add_read(&range.keys, range.at, true),
                Op::Delete(delete) => self.add_read(&delete.keys, None, delete.want_previous),
                Op::Put(put) if put.value.is_some() => self.puts += 1,
                Op::Put(put) => {
                    self.keeps_values = true;
                    self.add_read(&KeyRange::One(put.key.clone()), None, true);
                }
                Op::Txn(nested) => self.add(nested),
            }
        }
    }

    fn add_read(&mut self, keys: &KeyRange, at: Option<i64>, loads_value: bool) {
        self.reads.push((keys.clone(), at));
        if let (KeyRange::One(key), true) = (keys, loads_value) {
            self.values.push(key.clone());
        }
    }

    fn ranges(&self) -> usize {
        self.reads.iter().filter(|read| !matches!(read, (KeyRange::One(_), None))).count()
    }

    fn value_bytes(&self, store: &Store) -> usize {
        self.values.iter().flat_map(|key| store.value_len(key)).flatten().sum()
    }

    /// Returns whether it needs no estimate. A compare-and-swap does not even need a lookup.
    fn is_small(&self, store: &Store) -> bool {
        self.revoked_lease.is_none()
            && self.reads.len() <= MAX_POINT_READS
            && self.ranges() == 0
            && ((self.values.len() <= 1 && !self.keeps_values) || self.value_bytes(store) <= MAX_POINT_BYTES)
    }

    /// Estimates the apply time in microseconds. Scans are timed, because tombstones cannot be counted.
    fn estimate(&self, store: &Store) -> usize {
        if let Some(lease) = self.revoked_lease {
            let keys = store.lease_keys(lease, None, LEASE_KEYS_PER_WINDOW).map_or(0, |keys| keys.len());
            return keys * WINDOW_US / LEASE_KEYS_PER_WINDOW;
        }
        let base =
            self.ranges() * (MIN_RANGE_US + self.puts / KEYS_PER_US) + self.value_bytes(store) / BYTES_PER_US;
        let started = Instant::now();
        let spent = || base + started.elapsed().as_micros() as usize;
        let may_continue = |intervals| intervals < MAX_TRIAL_INTERVALS && spent() < WINDOW_US;
        store.trial_scan(&self.reads, &ScanBudget::polled(&may_continue)).map_or(WINDOW_US, |()| spent())
    }
}

impl Caller {
    /// Waits until `command` fits in the caller's window. Returns `None` if it need not.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the request times out first.
    pub(super) async fn acquire_apply_time(
        &self,
        command: &Command,
    ) -> Result<Option<ApplyPermit<'_>>, Error> {
        let service @ Service { node, apply_windows, admission, .. } = &*self.service;
        apply_windows.writers.include(self.flow_key());
        let is_shared = || apply_windows.is_shared(&node.state_machine.auth_store());
        let (mut footprint, has_byte_limit) =
            (Footprint::default(), admission.has_byte_limit(self.requester(&command.principal)));
        if let Write::LeaseRevoke { id } = command.write {
            footprint.revoked_lease = is_shared().then_some(id);
        } else if let Write::Txn(txn) = &command.write
            && (has_byte_limit || is_shared())
        {
            footprint.add(txn);
        } else {
            return Ok(None);
        }
        // A kept value counts against that limit with its current size, which a write in flight may change. Only one
        // such put at a time can therefore be undercharged.
        let is_exclusive = has_byte_limit && footprint.keeps_values;
        if !is_exclusive && footprint.is_small(&node.state_machine.mvcc()) {
            return Ok(None);
        }
        // Nobody retries the cleanup after an abandoned lock.
        let deadline = if self.is_exempt { Deadline::after(MAX_READ_TIMEOUT) } else { self.deadline() };
        let acquire = Box::pin(self.wait_for_window(Arc::new(footprint), is_exclusive, deadline));
        if let Ok(permit @ Some(_)) = tokio::time::timeout_at(deadline.at, acquire).await {
            return Ok(Some(ApplyPermit { service, permit }));
        }
        let reason =
            format!("node {} has too many writes from this caller that scan or delete many keys", node.id());
        Err(admission.overload.reject_with(
            LimitKind::FairShare,
            Some(RequestClass::Writes),
            reason,
            RETRY_AFTER,
        ))
    }

    async fn wait_for_window(
        &self,
        footprint: Arc<Footprint>,
        is_exclusive: bool,
        deadline: Deadline,
    ) -> Option<OwnedSemaphorePermit> {
        let (caller, ApplyWindows { windows, queues, .. }) = (self.flow_key(), &self.service.apply_windows);
        let (window, queue) =
            (windows.get(caller, || Arc::new(Semaphore::new(WINDOW_US))), queues.get(caller, Arc::default));
        let estimate = || {
            let footprint = Arc::clone(&footprint);
            self.service.node.scan(caller, deadline, move |store, _| {
                Ok(if is_exclusive { WINDOW_US } else { footprint.estimate(store).min(WINDOW_US) } as u32)
            })
        };
        if let Ok(permit) = Arc::clone(&window).try_acquire_many_owned(estimate().await.ok()?) {
            return Some(permit);
        }
        // The keys may change during the wait, so the estimate is made again at its end.
        let _first = queue.lock().await;
        window.acquire_many_owned(estimate().await.ok()?).await.ok()
    }
}
