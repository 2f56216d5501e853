//! Applies log entries in write batches, and responds only after a batch has committed.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use kvorum_core::auth::AuthStore;
use kvorum_core::command::{OutcomeResult, Outcomes};
use kvorum_core::error::StorageError;
use kvorum_core::memory_budget::{MemoryBudget, UNCOUNTED_RESPONSE_BYTES};
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{Committed, ExpectedKeys, OpCounts, PinnedView, Store, WriteSession};
use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::StateMachineStore;
use super::apply_timer::ApplyTimer;
use crate::raft_types::proposal_bytes;
use crate::store::LogReader;
use crate::store::applied_state::Applied;
use crate::store::apply::{Decoded, MAX_RESPONSE_BYTES, TokenChange};
use crate::store::auth_tokens::Now;
use crate::store::entry_batch::{EntryBatch, compacts, decode_commands, point_keys};
use crate::store::recent_bytes::RecentBytes;
use crate::store::slow_warning::SlowWarning;
use crate::tasks::run_blocking;
use crate::{Entry, LogId, TypeConfig};

/// Maximum entries per write batch: large enough to amortize the commit, and small enough not to delay the
/// first writer's response for long.
const MAX_BATCH_ENTRIES: usize = 1024;
/// Maximum bytes of proposals per write batch.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Number of writes, a few milliseconds of work, from which a batch runs under `block_in_place`. Smaller ones
/// do not, because waking another thread costs as much as many writes.
const LARGE_BATCH_WRITES: usize = 256;
/// Size of proposals from which a batch also counts as large.
const LARGE_BATCH_BYTES: usize = 512 << 10;
/// For this long after a batch has waited for a disk read, every batch runs under `block_in_place`, so that Raft does
/// not wait with it.
const DISK_BOUND_PERIOD: Duration = Duration::from_secs(1);
/// Size of the entries after a batch whose keys are prefetched with its own.
const LOOKAHEAD_BYTES: usize = 64 << 10;

/// A batch slower than this delays all writes, and is logged.
const SLOW_APPLY: Duration = Duration::from_secs(1);

/// What apply depends on: the log, its durable position, and the memory budget for responses.
#[derive(Debug)]
pub(super) struct Applier {
    /// Supplies the proposals of the entries that Raft passes. Offline tools pass whole entries instead.
    log: OnceLock<LogReader>,
    /// The last entry that is durable in this node's own log.
    pub(super) durable_log: watch::Receiver<Option<LogId>>,
    /// The node's memory budget, to which write responses are charged.
    inflight: Arc<MemoryBudget>,
    slow: Mutex<SlowWarning>,
    timer: ApplyTimer,
    /// The entries that were executed recently. Each counts at once, because a batch can take seconds on a starved node.
    executed: Mutex<RecentBytes>,
    /// Number of commands executed, including those of the current batch.
    steps: AtomicU64,
    /// Set once the `ApplyTwice` mutant has nothing left to apply twice.
    has_applied: AtomicBool,
}

impl Applier {
    /// Creates the applier for a node whose state starts at index `applied`.
    pub(super) fn new(
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<MemoryBudget>,
        applied: u64,
    ) -> Self {
        let slow = Mutex::new(SlowWarning::above(SLOW_APPLY));
        let has_applied = AtomicBool::new(applied == 0);
        Self {
            log: OnceLock::new(),
            durable_log,
            inflight,
            slow,
            timer: ApplyTimer::default(),
            executed: Mutex::new(RecentBytes::new(tokio::time::Instant::now())),
            steps: AtomicU64::new(0),
            has_applied,
        }
    }

    fn record_progress(&self, entry: &Entry) {
        self.executed.lock().add(proposal_bytes(entry), tokio::time::Instant::now());
    }

    fn warn_if_slow(&self, took: Duration, last: LogId, entries: usize, bytes: usize) {
        if let Some(slow) = self.slow.lock().record(took, Instant::now()) {
            tracing::warn!(
                code = "slow_apply",
                %last,
                ?took,
                entries,
                bytes,
                count = slow.count,
                longest = ?slow.longest,
                "slow apply; all writes are delayed"
            );
        }
    }

    /// Spends the time that the simulation charges for executing `batch`, whose entries count as executed meanwhile.
    #[cfg(feature = "simulation")]
    async fn simulate_execution(&self, batch: &[EntryResponder<TypeConfig>]) {
        use crate::simulation::{current_node, world};
        const STEP: Duration = Duration::from_secs(5);

        for (entry, _) in batch {
            while world().is_apply_hung(current_node()) {
                tokio::time::sleep(STEP).await;
            }

            // A slow entry makes progress, as a large deletion does.
            let mut time = world().apply_time(current_node());
            while !time.is_zero() {
                tokio::time::sleep(time.min(STEP)).await;
                time = time.saturating_sub(STEP);
                self.steps.fetch_add(1, Ordering::Relaxed);
            }
            self.record_progress(entry);
        }
    }

    /// Waits until `log_id` is durable in this node's own log.
    ///
    /// Openraft commits an entry once a quorum has it, which may be before this node's fsync. Applied data
    /// can reach the disk at any time, so without the wait, a power loss could leave the state ahead of the
    /// log.
    async fn wait_until_durable(&self, log_id: &LogId) -> io::Result<()> {
        let mut durable = self.durable_log.clone();
        durable
            .wait_for(|durable| durable.as_ref() >= Some(log_id))
            .await
            .map(|_| ())
            .map_err(|_| io::Error::other("the log store stopped before the entry was durable"))
    }
}

/// A write batch under construction, and the responses to send once it commits.
struct PendingApply<'a> {
    batch: EntryBatch<'a>,
    responses: Vec<(ApplyResponder<TypeConfig>, Outcomes)>,
    entries: u64,
    started: Instant,
}

impl<'a> PendingApply<'a> {
    /// Starts a batch on `store` that authorizes against `auth_store`, and collects events if there are
    /// watchers.
    fn new(
        store: &'a Store,
        applied: Applied,
        auth_store: Arc<AuthStore>,
        has_watchers: bool,
        keys: ExpectedKeys<'a>,
    ) -> Self {
        let mut batch = EntryBatch::new(store, applied, auth_store);
        batch.session.expect_keys(keys);
        if has_watchers {
            batch.session.collect_events();
        }
        Self { batch, responses: Vec::new(), entries: 0, started: Instant::now() }
    }

    /// Checks, in debug builds, that `entry` is the next one to apply.
    fn debug_assert_next(&self, entry: &Entry) {
        let previous = self.batch.applied.log_id;
        // Openraft's test suite skips indexes.
        let follows = |index| cfg!(test) || index + 1 == entry.log_id.index;
        debug_assert!(
            previous.is_none_or(|previous| follows(previous.index) && previous < entry.log_id),
            "entries are applied once each, in log order (I3): {} after {previous:?}",
            entry.log_id
        );
    }
}

impl StateMachineStore {
    /// Sets the log from which to load the proposals of committed entries. Call it once, before Raft starts.
    pub(crate) fn set_log(&self, log: LogReader) {
        let _ = self.shared.applier.log.set(log);
    }

    /// Returns the timer of applied commands.
    pub(crate) fn apply_timer(&self) -> &ApplyTimer {
        &self.shared.applier.timer
    }

    /// Returns the bytes of the entries that this node has executed recently.
    pub(crate) fn recently_executed(&self) -> RecentBytes {
        *self.shared.applier.executed.lock()
    }

    /// Returns a number that changes for as long as apply makes progress, even within one command.
    pub(crate) fn apply_progress(&self) -> u64 {
        let steps = self.shared.applier.steps.load(Ordering::Relaxed);
        self.applied_index().load(Ordering::Acquire) + steps + self.mvcc().write_progress()
    }

    /// Applies all `entries`, batching those that are immediately available.
    pub(super) async fn apply_all(
        &self,
        entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        // Raft passes entries without their proposals, to bound its memory (I10). Load them as they are needed.
        let mut entries = match self.shared.applier.log.get() {
            Some(log) => log.load_proposals(entries.try_collect().await?).left_stream(),
            None => entries.right_stream(),
        };

        while let Some(first) = entries.next().await {
            let batch = take_batch(first?, &mut entries)?;
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    /// Applies `batch` once it is durable in this node's own log.
    async fn apply_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let Some(last) = batch.last().map(|(entry, _)| entry.log_id) else {
            return Ok(());
        };
        self.shared.applier.wait_until_durable(&last).await?;

        let entries = batch.len();
        #[cfg(feature = "simulation")]
        self.shared.applier.simulate_execution(&batch).await;
        let bytes = payload_bytes(&batch);
        let started = Instant::now();
        self.record_hash_point(entries, bytes);

        // A batch that may be slow must not hold up the Raft tasks that share this thread.
        let is_disk_bound = self.mvcc().last_writer_wait().is_some_and(|at| at.elapsed() < DISK_BOUND_PERIOD);
        run_blocking(is_disk_bound || is_large(&batch), || self.commit_batch(batch))?;

        self.shared.applier.warn_if_slow(started.elapsed(), last, entries, bytes);
        Ok(())
    }

    /// Returns the keys to prefetch if applying `entries` needs the disk.
    ///
    /// Raft passes on each commit by itself, however many are waiting. Without the keys of the following entries, each of
    /// those small batches would wait for the disk in turn.
    pub(crate) fn expected_keys(&self, entries: &[Entry]) -> Vec<Bytes> {
        let mut keys = point_keys(entries);
        if let (Some(log), Some(last)) = (self.shared.applier.log.get(), entries.last()) {
            keys.extend(point_keys(&log.peek(last.log_id.index + 1, LOOKAHEAD_BYTES)));
        }
        keys
    }

    /// Applies the entries as one write batch, and then responds.
    fn commit_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> Result<(), StorageError> {
        let generation = self.shared.state.generation.load();
        let store = generation.mvcc();
        let has_watchers = self.shared.recent.is_enabled();
        let (entries, responders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();

        // The keys to prefetch are computed only if a lookup has waited for the disk.
        let keys = LazyLock::new(|| self.expected_keys(&entries));
        let mut pending = PendingApply::new(
            store,
            self.shared.progress.applied.lock().clone(),
            self.auth_store_arc(),
            has_watchers,
            &keys,
        );

        for (entry, responder) in entries.iter().zip(responders) {
            pending.debug_assert_next(entry);
            let commands = decode_commands(entry)?;

            // Commit early if the write batch is large, or if this entry must see the earlier ones committed.
            if pending.batch.is_full_for(&commands) {
                let applied = pending.batch.applied.clone();
                self.commit_and_respond(pending)?;
                pending = PendingApply::new(store, applied, self.auth_store_arc(), has_watchers, &keys);
            }

            // Watchers that are behind may still need the history that a compaction discards.
            if compacts(&commands) {
                self.shared.recent.retain_view(PinnedView::new(self.pinned_store())?);
            }

            self.apply_entry(&mut pending, entry, &commands, responder)?;
        }

        self.commit_and_respond(pending)
    }

    /// Applies the `commands` of `entry` to `pending`, which holds the response until it commits.
    fn apply_entry(
        &self,
        pending: &mut PendingApply<'_>,
        entry: &Entry,
        commands: &[Decoded],
        responder: Option<ApplyResponder<TypeConfig>>,
    ) -> Result<(), StorageError> {
        let applier = &self.shared.applier;
        if let Some(first) = commands.get(..1)
            && Mutant::ApplyTwice.is_active()
            && !applier.has_applied.swap(true, Ordering::Relaxed)
        {
            pending.batch.apply(entry, first, None, drop)?;
        }

        let outcomes = self.execute_commands(&mut pending.batch, entry, commands, responder.is_some())?;

        pending.entries += 1;
        if !cfg!(feature = "simulation") {
            applier.record_progress(entry);
        }
        if let Some(responder) = responder {
            pending.responses.push((responder, outcomes));
        }
        Ok(())
    }

    /// Executes the `commands` of `entry` in `batch`, and returns their outcomes.
    fn execute_commands(
        &self,
        batch: &mut EntryBatch<'_>,
        entry: &Entry,
        commands: &[Decoded],
        has_responder: bool,
    ) -> Result<Outcomes, StorageError> {
        // A response beyond the memory budget would be discarded, so it is not built.
        let inflight = &self.shared.applier.inflight;
        let max_bytes = inflight.capacity().clamp(UNCOUNTED_RESPONSE_BYTES, MAX_RESPONSE_BYTES);

        let mut outcomes = Vec::with_capacity(commands.len().max(1));
        let mut record_time = self.apply_timer().start(commands);
        batch.apply(entry, commands, has_responder.then_some(max_bytes), |outcome| {
            record_time();
            self.shared.applier.steps.fetch_add(1, Ordering::Relaxed);
            // Charge the memory budget only now, so that it cannot affect the stored state.
            outcomes.push(outcome.reserve_in(inflight));
        })?;
        debug_assert_eq!(outcomes.len(), commands.len().max(1), "each command has one outcome");
        Ok(Outcomes(outcomes))
    }

    /// Commits the batch, notifies watchers, and sends the responses.
    fn commit_and_respond(&self, pending: PendingApply<'_>) -> Result<(), StorageError> {
        let PendingApply { batch, responses, entries, started } = pending;
        let EntryBatch { mut session, auth, applied, has_membership } = batch;

        // The applied log id commits atomically with the data, so that a restart applies no entry twice.
        applied.put(&mut session, has_membership);
        let revision = session.revision();
        debug_assert!(
            applied.log_id <= *self.shared.applier.durable_log.borrow(),
            "the state is never ahead of the durable log (I1)"
        );
        debug_assert!(revision >= self.mvcc().revision(), "revisions only increase (I11)");
        let committed = self.commit_session(session, auth.auth_store)?;

        // Publish the applied index after the changes, so that its waiters see them.
        let op_counts = committed.op_counts;
        self.publish_changes(committed, auth.tokens, revision);
        self.shared.progress.publish(applied);
        self.record_batch_metrics(entries, op_counts, started);

        // Respond last: a client that receives a revision must be able to read it.
        debug_assert_eq!(
            self.mvcc().revision(),
            revision,
            "a write is readable before it is acknowledged (I1)"
        );
        for (responder, outcome) in responses {
            self.count_renewals(&outcome);
            responder.send(outcome);
        }
        Ok(())
    }

    /// Counts the successful renewals in the `outcomes` of an entry that this node has proposed.
    fn count_renewals(&self, outcomes: &Outcomes) {
        for outcome in &outcomes.0 {
            if let OutcomeResult::LeasesRenewed { ttls } = &outcome.result {
                let renewed = ttls.iter().filter(|ttl| **ttl > 0).count();
                self.shared.counters.logged_renewals.fetch_add(renewed as u64, Ordering::Relaxed);
            }
        }
    }

    /// Writes `session` to the store, and makes `auth_store` the current one.
    fn commit_session(
        &self,
        session: WriteSession<'_>,
        auth_store: Arc<AuthStore>,
    ) -> Result<Committed, StorageError> {
        // A node that crashes must not restart with an older policy and serve by it. A logout does not change the hash,
        // and needs no flush, because a restarted node accepts no token until it has caught up.
        let must_flush = auth_store.is_enabled() && auth_store.hash() != self.auth_store().hash();

        // Publish the auth store before any later change becomes readable.
        self.shared.auth_store.publish(auth_store);
        let committed = session.commit()?;
        if must_flush {
            self.shared.state.generation.load().mvcc().flush()?;
        }
        Ok(committed)
    }

    /// Passes the changes of a batch that ends at `revision` to the lease table, the token table and the watchers.
    fn publish_changes(&self, committed: Committed, tokens: Vec<TokenChange>, revision: i64) {
        let Committed { leases, revisions, .. } = committed;
        self.shared.leases.apply(&leases);
        if !tokens.is_empty() {
            self.shared.tokens.apply(tokens, Now::read());
        }
        match revisions {
            Some(revisions) => self.shared.recent.push(revisions),
            // A watcher created meanwhile reads these events from the store.
            None => self.shared.recent.reset(revision),
        }
    }

    fn record_batch_metrics(&self, entries: u64, op_counts: OpCounts, started: Instant) {
        let counters = &self.shared.counters;
        counters.entries.fetch_add(entries, Ordering::Relaxed);
        counters.ops.lock().add(op_counts);
        counters.batches.observe(started.elapsed());
    }
}

/// Returns `first` and the following `entries` that are available without waiting, up to the limits of a batch.
fn take_batch(
    first: EntryResponder<TypeConfig>,
    entries: &mut (impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin),
) -> io::Result<Vec<EntryResponder<TypeConfig>>> {
    let mut batch = vec![first];
    let mut bytes = payload_bytes(&batch);
    while batch.len() < MAX_BATCH_ENTRIES && bytes < MAX_BATCH_BYTES {
        let Some(Some(next)) = entries.next().now_or_never() else { break };
        batch.push(next?);
        bytes += payload_bytes(batch.last());
    }
    Ok(batch)
}

/// Returns whether applying the entries may be slow, which is true unless they are a few small writes. A
/// transaction or lease revocation may cost many reads and writes.
pub(in crate::store) fn is_large(batch: &[EntryResponder<TypeConfig>]) -> bool {
    let writes = |(entry, _): &EntryResponder<TypeConfig>| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.small_writes().unwrap_or(LARGE_BATCH_WRITES),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    payload_bytes(batch) >= LARGE_BATCH_BYTES || batch.iter().map(writes).sum::<usize>() >= LARGE_BATCH_WRITES
}

fn payload_bytes<'a>(entries: impl IntoIterator<Item = &'a EntryResponder<TypeConfig>>) -> usize {
    entries.into_iter().map(|(entry, _)| proposal_bytes(entry)).sum()
}
