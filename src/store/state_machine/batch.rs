//! Applies log entries in write batches: many at a time, and answers only what is committed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::StateMachineStore;
use crate::auth::Rules;
use crate::command::Outcomes;
use crate::error::StorageError;
use crate::memory_budget::InflightBytes;
use crate::mutants::Mutant;
use crate::mvcc::Store;
use crate::store::applied_state::Applied;
use crate::store::entry_batch::{EntryBatch, commands_of};
use crate::store::slow_warning::Slow;
use crate::{LogId, TypeConfig};

/// Most entries in one write batch. Large enough to amortise the batch, small
/// enough that the first writer's answer isn't held up for long.
const MAX_BATCH_ENTRIES: usize = 1024;
/// Most bytes of proposals in one write batch.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// From this many writes on, some milliseconds of work, a batch is worth moving the other tasks away
/// from the thread that applies it. That wakes another thread, which costs as much as many writes.
const LARGE_BATCH_WRITES: usize = 256;
/// From this many bytes of proposals on, it is too.
const LARGE_BATCH_BYTES: usize = 512 << 10;

/// Applying a batch that takes longer holds all others up, and is worth a word.
const SLOW_APPLY: Duration = Duration::from_secs(1);

/// The surroundings of apply: the log that it waits for, and the memory that its answers count in.
#[derive(Debug)]
pub(super) struct Applier {
    /// The last entry that this node's own log holds on disk.
    pub(super) durable_log: watch::Receiver<Option<LogId>>,
    /// The end of the log when the node started.
    replayed_to: u64,
    /// All that is in flight on this node, which answers to writes count among.
    inflight: Arc<InflightBytes>,
    slow: Mutex<Slow>,
    /// True if nothing that a mutant would apply twice is to come any more.
    has_applied: AtomicBool,
}

impl Applier {
    /// For a node that starts with all up to the index `applied` in its state.
    pub(super) fn new(
        durable_log: watch::Receiver<Option<LogId>>,
        inflight: Arc<InflightBytes>,
        applied: u64,
    ) -> Self {
        let replayed_to = durable_log.borrow().map_or(0, |end| end.index);
        let (slow, has_applied) = (Mutex::new(Slow::above(SLOW_APPLY)), AtomicBool::new(applied == 0));
        Self { durable_log, replayed_to, inflight, slow, has_applied }
    }

    /// Waits until this node's own log holds `log_id` on disk.
    ///
    /// Openraft commits an entry when a majority has it, which may be before
    /// this node's disk does. Applied data may reach the disk at any time, so
    /// without the wait a power loss could leave a state that knows more than
    /// the log.
    async fn wait_until_durable(&self, log_id: &LogId) -> io::Result<()> {
        let mut durable = self.durable_log.clone();
        durable
            .wait_for(|durable| durable.as_ref() >= Some(log_id))
            .await
            .map(|_| ())
            .map_err(|_| io::Error::other("the log store stopped before the entry was on disk"))
    }
}

/// A write batch in the making, and whom to answer once it is committed.
struct Applying<'a> {
    batch: EntryBatch<'a>,
    answers: Vec<(ApplyResponder<TypeConfig>, Outcomes)>,
    entries: u64,
    begun: Instant,
}

impl<'a> Applying<'a> {
    /// A batch on `store`, where callers are judged by `rules`; its changes are collected if
    /// somebody follows them.
    fn new(store: &'a Store, applied: Applied, rules: Arc<Rules>, is_followed: bool) -> Self {
        let mut batch = EntryBatch::new(store, applied, rules);
        if is_followed {
            batch.session.collect_events();
        }
        Self { batch, answers: Vec::new(), entries: 0, begun: Instant::now() }
    }
}

impl StateMachineStore {
    /// Applies all `entries`, as many at a time as are there.
    pub(super) async fn apply_all(
        &self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        while let Some(first) = entries.next().await {
            let mut batch = vec![first?];
            let mut bytes = payload_bytes(&batch);
            while batch.len() < MAX_BATCH_ENTRIES && bytes < MAX_BATCH_BYTES {
                let Some(Some(next)) = entries.next().now_or_never() else { break };
                batch.push(next?);
                bytes += payload_bytes(batch.last());
            }
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    async fn apply_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let Some(last) = batch.last().map(|(entry, _)| entry.log_id) else {
            return Ok(());
        };
        self.shared.applier.wait_until_durable(&last).await?;
        let (entries, bytes, begun) = (batch.len(), payload_bytes(&batch), Instant::now());
        self.pass_milestone(entries, bytes);
        off_the_runtime(is_large(&batch), || self.commit_batch(batch))?;
        let took = begun.elapsed();
        if let Some(slow) = self.shared.applier.slow.lock().note(took, Instant::now()) {
            let (count, longest) = (slow.count, slow.longest);
            tracing::warn!(%last, ?took, entries, bytes, count, ?longest, "applying is slow; all writes wait for it");
        }
        Ok(())
    }

    /// Applies the entries as one write batch and only then answers.
    fn commit_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> Result<(), StorageError> {
        let generation = self.shared.state.generation.load();
        let store = generation.store();
        let is_followed = self.shared.recent.is_followed();
        let mut applying =
            Applying::new(store, self.shared.progress.applied.lock().clone(), self.rules_now(), is_followed);
        for (entry, responder) in batch {
            let commands = commands_of(&entry)?;
            if applying.batch.is_full_for(&commands) {
                let applied = applying.batch.applied.clone();
                self.settle(applying)?;
                applying = Applying::new(store, applied, self.rules_now(), is_followed);
            }
            if let Some(first) = commands.get(..1)
                && Mutant::ApplyTwice.is_awake()
                && !self.shared.applier.has_applied.swap(true, Ordering::Relaxed)
            {
                applying.batch.apply(&entry, first, false, drop)?;
            }
            let mut outcomes = Vec::with_capacity(commands.len().max(1));
            applying.batch.apply(&entry, &commands, responder.is_some(), |outcome| {
                // Only here, where what is stored no longer depends on it.
                outcomes.push(outcome.counted_in(&self.shared.applier.inflight));
            })?;
            if entry.log_id.index <= self.shared.applier.replayed_to {
                // The tokens ended with the process that knew them.
                applying.batch.access.logins.clear();
            }
            applying.entries += 1;
            if let Some(responder) = responder {
                applying.answers.push((responder, Outcomes(outcomes)));
            }
        }
        self.settle(applying)
    }

    /// Commits what was applied, tells those who follow, and answers.
    fn settle(&self, applying: Applying<'_>) -> Result<(), StorageError> {
        let Applying { batch, answers, entries, begun } = applying;
        let EntryBatch { mut session, access, applied, has_membership } = batch;
        applied.put(&mut session, has_membership);
        let revision = session.revision();
        // Before the changes that come after them can be read by anybody.
        let must_last = access.rules.is_enabled();
        let has_new_rules = self.shared.rules.publish(access.rules);
        let committed = session.commit()?;
        if has_new_rules && must_last {
            // A node that crashes must not come back with rules from before, and serve by them.
            self.shared.state.generation.load().store().flush()?;
        }
        self.shared.leases.apply(&committed.leases);
        self.shared.tokens.add(access.logins, Instant::now());
        match committed.revisions {
            Some(revisions) => self.shared.recent.push(revisions),
            // A follower that came meanwhile finds it in the store.
            None => self.shared.recent.reset(revision),
        }
        self.shared.progress.publish(applied);
        self.shared.counters.entries.fetch_add(entries, Ordering::Relaxed);
        self.shared.counters.work.lock().add(committed.work);
        self.shared.counters.batches.observe(begun.elapsed());
        // Answer only now: whoever is told of a revision must find it.
        for (responder, outcome) in answers {
            responder.send(outcome);
        }
        Ok(())
    }
}

/// True if applying the entries may take long: unless they are few small writes. A transaction or the
/// end of a lease may cost many reads and writes.
pub(in crate::store) fn is_large(batch: &[EntryResponder<TypeConfig>]) -> bool {
    let writes = |(entry, _): &EntryResponder<TypeConfig>| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.small_writes().unwrap_or(LARGE_BATCH_WRITES),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    payload_bytes(batch) >= LARGE_BATCH_BYTES || batch.iter().map(writes).sum::<usize>() >= LARGE_BATCH_WRITES
}

/// Runs blocking work; large work first moves the thread's other tasks away, if
/// the runtime can.
pub(super) fn off_the_runtime<T>(is_large: bool, work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let can_move = is_large
        && Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread);
    if can_move { tokio::task::block_in_place(work) } else { work() }
}

fn payload_bytes<'a>(entries: impl IntoIterator<Item = &'a EntryResponder<TypeConfig>>) -> usize {
    let size = |(entry, _): &EntryResponder<TypeConfig>| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.as_bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    entries.into_iter().map(size).sum()
}
