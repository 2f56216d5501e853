//! Scrubber: periodically reads all files of this node, so that corruption is found while peers still have
//! good copies.
//!
//! It reads the SST and blob files of the state and the log from disk, bypassing all caches as the next
//! startup would, and verifies each against the checksum recorded when it was written. It is rate limited.
//! When another read hits corruption, it scrubs immediately and faster, to find out whether that was a
//! transient read error. When it hits corruption itself, it rereads the file after a delay.
//!
//! From a report of corruption until a scrub has passed, the node keeps its log, from which the state may have to be
//! rebuilt. A node that restarts in between scrubs at once.

use std::ops::ControlFlow;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kvorum_core::error::StorageError;
use tokio::time::Instant;

use super::RECHECK_DELAY;
use crate::context::NodeContext;
use crate::store::FileVerifier;
use crate::tasks;

/// Maximum read rate: a small fraction of a disk's throughput, yet a terabyte per day.
const BYTES_PER_SEC: u64 = 16 << 20;
/// Maximum read rate of an urgent scrub, which still leaves bandwidth for other I/O.
const URGENT_BYTES_PER_SEC: u64 = 128 << 20;
/// Interval between scrubs while they fail. A peer's snapshot or an operator may have replaced the files.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Shorter delays accumulate until they are worth sleeping for.
const MIN_SLEEP: Duration = Duration::from_millis(5);
/// The interval is divided into this many slots, and the first scrub starts after 1 to [`STAGGER_SLOTS`] of
/// them. The nodes of a cluster often start together, and should not all scrub at once.
const INTERVAL_SLOTS: u32 = 24;
const STAGGER_SLOTS: u64 = 8;

/// Scrubs every `interval`, if there is one, and whenever corruption is suspected. Exits when the node is dropped.
pub(super) async fn run(node: Weak<NodeContext>, interval: Option<Duration>) -> Option<()> {
    let mut corruption = node.upgrade()?.state_machine.watch_corruption();
    // Tokio treats a timeout this long as a deadline in the far future.
    let interval = interval.unwrap_or(Duration::MAX);
    let slot = u32::try_from(node.upgrade()?.id() % STAGGER_SLOTS).unwrap_or_default();
    let mut delay = interval / INTERVAL_SLOTS * (1 + slot);
    loop {
        // Unless a scrub is already pending, wait for the next regular one or for a report of corruption.
        if !node.upgrade()?.health.is_scrub_pending()
            && let Ok(reported) = tokio::time::timeout(delay, corruption.changed()).await
        {
            reported.ok()?;
            set_pending(&node, true).await?;
        }
        corruption.mark_unchanged();
        let is_urgent = node.upgrade()?.health.is_scrub_pending();

        // Reads may find corruption meanwhile, also of a kind that no checksum shows.
        let mut reports = corruption.clone();
        let keep_log = async {
            if reports.changed().await.is_ok() {
                set_pending(&node, true).await;
            }
            std::future::pending().await
        };
        let has_passed = tokio::select! {
            has_passed = read_all(&node, is_urgent) => has_passed?,
            never = keep_log => never,
        };

        // A report during the scrub calls for another one, even if this one has passed.
        let is_suspect = corruption.has_changed().ok()?;
        if has_passed || is_suspect {
            set_pending(&node, is_suspect).await?;
        }
        if node.upgrade()?.health.is_scrub_pending() && (is_urgent || !has_passed) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        delay = interval;
    }
}

async fn set_pending(node: &Weak<NodeContext>, is_pending: bool) -> Option<()> {
    let node = node.upgrade()?;
    tasks::spawn_blocking(move || node.health.set_scrub_pending(is_pending)).await.ok()
}

/// Reads all files once, stopping at the first failure. Returns whether the state is intact, or `None` if the node is
/// dropped.
async fn read_all(node: &Weak<NodeContext>, is_urgent: bool) -> Option<bool> {
    let rate = if is_urgent { URGENT_BYTES_PER_SEC } else { BYTES_PER_SEC };
    let mut read = 0;
    let started = Instant::now();
    for database in [Database::State, Database::Log] {
        // A state that could not be opened has no files to read.
        if matches!(database, Database::State) && node.upgrade()?.state_machine.has_no_state() {
            continue;
        }

        // A read error may be transient, so the scrub rereads once before it gives up on corruption.
        let mut scan = database.start_scan(node.upgrade()?.as_ref());
        let mut is_retry = false;
        loop {
            let outcome;
            (scan, outcome) = resume_scan(node, database, scan, rate).await?;
            match outcome {
                Ok(bytes) => {
                    read += bytes?;
                    break;
                }
                // A peer's snapshot has replaced the state, and was verified on receipt.
                Err(_) if database.is_replaced(&scan, node.upgrade()?.as_ref()) => break,
                Err(error) if error.is_corruption() && !is_retry => {
                    tracing::warn!(
                        code = "corruption_suspected",
                        %error,
                        "scrub found a possibly corrupt file; rereading it"
                    );
                    is_retry = true;
                    tokio::time::sleep(RECHECK_DELAY).await;
                }
                Err(error) => {
                    tracing::error!(
                        code = "scrub_failed",
                        %error,
                        "scrub failed to read a file; check the disk"
                    );
                    // Only a purge removes a corrupt file from the log.
                    return Some(matches!(database, Database::Log));
                }
            }
        }
    }

    let seconds = started.elapsed().as_secs();
    let node = node.upgrade()?;
    if node.state_machine.has_no_state() {
        return Some(false);
    }
    if is_urgent && node.state_machine.corruption().is_some() {
        tracing::warn!(
            code = "corruption_suspected",
            read,
            seconds,
            "a read hit corruption, but a full scrub found none"
        );
    } else {
        tracing::info!(read, seconds, "scrub of state and Raft log completed; no corruption found");
    }
    Some(true)
}

/// One of the node's two databases.
#[derive(Debug, Clone, Copy)]
enum Database {
    State,
    Log,
}

impl Database {
    fn start_scan(self, node: &NodeContext) -> FileVerifier {
        match self {
            Self::State => FileVerifier::new(&node.state_machine.dir()),
            Self::Log => FileVerifier::new(&node.data.log()),
        }
    }

    /// Returns whether the files being read have been replaced.
    fn is_replaced(self, scan: &FileVerifier, node: &NodeContext) -> bool {
        self.start_scan(node).dir() != scan.dir()
    }

    fn record_corruption(self, node: &NodeContext, error: &StorageError) {
        match self {
            Self::State => node.state_machine.record_corruption(error),
            Self::Log => node.log.record_corruption(error),
        }
    }
}

/// Resumes a scan on a blocking thread, at up to `rate` bytes per second. Returns the scan and the total size
/// of its files, or `None` if the node is shutting down.
async fn resume_scan(
    node: &Weak<NodeContext>,
    database: Database,
    mut scan: FileVerifier,
    rate: u64,
) -> Option<(FileVerifier, Result<Option<u64>, StorageError>)> {
    let runtime = node.upgrade()?.runtime.clone();
    let node = node.clone();
    let task = runtime.spawn_blocking(move || {
        let mut read = 0_u64;
        let started = Instant::now();
        let outcome = scan.resume(&mut |bytes| {
            let Some(node) = node.upgrade() else { return ControlFlow::Break(()) };
            node.health.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
            drop(node);

            // Sleep while the scan is ahead of its rate limit.
            read += bytes;
            let due = Duration::from_millis(read.saturating_mul(1_000) / rate);
            let delay = due.saturating_sub(started.elapsed());
            if delay >= MIN_SLEEP {
                thread::sleep(delay);
            }
            ControlFlow::Continue(())
        });

        // Corruption in a state that has been replaced no longer matters.
        if let (Err(error), Some(node)) = (&outcome, node.upgrade())
            && !database.is_replaced(&scan, &node)
        {
            database.record_corruption(&node, error);
        }
        (scan, outcome)
    });
    task.await.ok()
}
