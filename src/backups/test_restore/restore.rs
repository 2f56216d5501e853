//! Runs one test restore on its own thread.
//!
//! The thread has its own runtime and connections, so that its slowness delays nothing else. It runs a third
//! of the time, with small caches, and aborts if disk space runs low or the node stops. Its directory is
//! always removed; after a crash, at the next start.
//!
//! The thread has normal priority. With a lower one, it would not finish on a machine that has no idle CPU.

use std::cell::Cell;
use std::fmt::Display;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

use kvorum_archive::{Archive, ArchiveError, Finding};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{EngineOptions, ScanBudget, Store};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::backups::catalog_cache::ArchiveLocation;
use crate::backups::revision_times::unix_ms;
use crate::deadline::millis;
use crate::store::apply::{load_auth_store, with_auth_hash};
use crate::store::data_dir::{create_dir, remove_test_restore, test_restore_dir};
use crate::store::generation::initial_store_dir;
use crate::store::repair::verify_state::{count_keys, verify_state};
use crate::store::replay::{Object, ReplayError, Replayed, Until, replay};
use crate::store::{DiskSpace, Level};

/// Engine memory sizes, small compared with the node's own.
const OPTIONS: EngineOptions = EngineOptions::new(16 << 20, 16 << 20);
/// How long the restore runs between sleeps.
const WORK_SLICE: Duration = Duration::from_millis(100);
/// Ratio of sleep time to work time.
const SLEEP_RATIO: u32 = 2;
/// Maximum sleep, short enough for connections to stay open.
const MAX_SLEEP: Duration = Duration::from_secs(5);
/// Sleep between two steps of the verification scan, which take a few milliseconds each.
const SCAN_SLEEP: Duration = Duration::from_millis(5);
/// Maximum attempts if the target is unavailable, which says nothing about the archive's integrity.
const MAX_ATTEMPTS: u32 = 3;
/// Backoff between attempts.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);
/// Interval between disk space checks.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The reason for an abort that frees disk space.
const LOW_DISK: &str = "the disk is nearly full; free some space";

/// A test restore to be run.
#[derive(Clone)]
pub(super) struct RestoreJob {
    pub(super) source: ArchiveLocation,
    /// The data directory, on whose disk the restore runs.
    pub(super) data_dir: PathBuf,
    pub(super) space: Arc<DiskSpace>,
}

/// A state that was restored and verified.
#[derive(Debug)]
pub(super) struct Verified {
    pub(super) replayed: Replayed,
    pub(super) keys: u64,
}

/// Why a test restore failed.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) reason: String,
    /// The object that is to blame, if one is.
    pub(super) finding: Option<Finding>,
}

impl Failed {
    /// Returns a failure for which no object is to blame.
    pub(super) fn because(reason: impl Display) -> Self {
        Self { reason: reason.to_string(), finding: None }
    }
}

impl From<ReplayError> for Failed {
    fn from(error: ReplayError) -> Self {
        // A replay also blames the object next to a lost segment, and then names the position before the loss.
        let finding = if let ReplayError::BadObject { object, intact_until, .. } = error {
            match object {
                Object::Base(begin) => intact_until.is_none().then_some(Finding::BadBase(begin)),
                Object::Segment(begin) => (intact_until == Some(begin)).then_some(Finding::BadSegment(begin)),
            }
        } else if let ReplayError::Archive(error) = &error {
            Finding::of_segment_error(error)
        } else {
            None
        };
        Self { reason: error.to_string(), finding }
    }
}

type Outcome = Result<Verified, Failed>;

impl RestoreJob {
    /// Runs the restore and removes the result.
    ///
    /// # Errors
    /// Why the restore failed, naming the offending object.
    ///
    /// # Cancel safety
    /// If the future is dropped, the thread exits promptly and removes its files.
    pub(super) async fn execute(self) -> Outcome {
        let (result_tx, outcome) = oneshot::channel();
        let thread = thread::Builder::new().name("kvorum-check".to_owned());
        thread
            .spawn(move || self.run(result_tx))
            .map_err(|error| Failed::because(format!("failed to spawn the test restore thread: {error}")))?;
        let panicked = |_| Err(Failed::because("the test restore thread panicked; see the node's log"));
        outcome.await.unwrap_or_else(panicked)
    }

    pub(super) fn run(self, mut result_tx: oneshot::Sender<Outcome>) {
        let outcome = self.restore_and_verify(&mut result_tx);
        // The send fails only if the node is stopping.
        let _ = result_tx.send(outcome);
    }

    fn restore_and_verify(&self, result_tx: &mut oneshot::Sender<Outcome>) -> Outcome {
        let scratch = Scratch(&self.data_dir);
        let store = scratch.recreate().map_err(Failed::because)?;

        // Replay the archive, but give way to a filling disk or a shutdown.
        let runtime = Builder::new_current_thread().enable_all().build().map_err(Failed::because)?;
        let replayed = runtime.block_on(async {
            tokio::select! {
                replayed = throttled(self.replay(&scratch, &store)) => replayed,
                () = self.wait_for_low_disk() => Err(Failed::because(LOW_DISK)),
                () = result_tx.closed() => Err(Failed::because("the node is shutting down")),
            }
        })?;
        // Dropping the runtime waits for tasks that still use the directory.
        drop(runtime);

        // Scan the restored state, which stops for the same reasons.
        let is_space_short = Cell::new(false);
        let should_continue = || {
            thread::sleep(SCAN_SLEEP);
            is_space_short.set(self.space.level() < Level::Ample);
            !result_tx.is_closed() && !is_space_short.get()
        };
        let verified = verify_and_count(&store, &self.space, &replayed, &should_continue);
        let keys = verified
            .map_err(|reason| Failed::because(if is_space_short.get() { LOW_DISK } else { &reason }))?;
        Ok(Verified { replayed, keys })
    }

    async fn replay(&self, scratch: &Scratch<'_>, store: &Path) -> Result<Replayed, Failed> {
        let mut attempt = 1;
        loop {
            let archive = self.source.open().await.map_err(Failed::because)?;
            let outcome = match replay(&archive, Until::Newest, store, &OPTIONS).await {
                Ok(replayed) => self.check_for_gaps(&archive).await.map(|()| replayed).map_err(Into::into),
                Err(error) => Err(error),
            };
            match outcome {
                Err(ReplayError::Archive(error @ ArchiveError::Store { .. })) if attempt < MAX_ATTEMPTS => {
                    tracing::info!(%error, "archive unavailable; restarting the test restore");
                }
                outcome => return Ok(outcome?),
            }
            attempt += 1;
            tokio::time::sleep(RETRY_BACKOFF).await;
            scratch.recreate().map_err(Failed::because)?;
        }
    }

    /// Checks the archived log for gaps. The restore needs only the log after the latest base backup, but an
    /// operator may want earlier points, so this covers everything since the previous test.
    async fn check_for_gaps(&self, archive: &Archive) -> Result<(), ArchiveError> {
        let since = unix_ms().saturating_sub(millis(self.source.config.check_interval).saturating_mul(2));
        let mut bases = archive.authenticated_bases().await?;

        // Damage that was found earlier has been reported, and shows as a gap.
        let findings = archive.findings().await?;
        bases.retain(|base| !findings.iter().any(|finding| finding.is_at_or_after(base.begin)));
        let from = bases.iter().rfind(|base| base.begin.time_ms <= since).or(bases.first());
        match from {
            Some(from) => archive.verify_chain(&from.begin).await,
            None => Ok(()),
        }
    }

    /// Waits until disk space is low.
    async fn wait_for_low_disk(&self) {
        while self.space.level() == Level::Ample {
            tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        }
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Runs `work` on a duty cycle. While it sleeps, steps in progress on other threads finish, but no new ones
/// start.
async fn throttled<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let started = Instant::now();
        let slice = poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if started.elapsed() >= WORK_SLICE => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        if let Some(done) = slice.await {
            return done;
        }
        tokio::time::sleep((SLEEP_RATIO * started.elapsed()).min(MAX_SLEEP)).await;
    }
}

/// Opens the restored state as a node would and checks its hash again. Then reads everything, recomputes the
/// hash of each change, and counts the keys.
fn verify_and_count(
    dir: &Path,
    disk: &DiskSpace,
    replayed: &Replayed,
    should_continue: &dyn Fn() -> bool,
) -> Result<u64, String> {
    let store = Store::open_read_only(dir, &OPTIONS.for_full_scan()).map_err(text)?;
    let auth_store = load_auth_store(&store).map_err(text)?;
    let (revision, hash) = with_auth_hash(store.state_hash(), auth_store.hash());
    let Replayed { revision: expected, state_hash, .. } = replayed;
    if (revision, hash) != (*expected, *state_hash) {
        return Err(format!(
            "the restored state on disk (revision {revision}) differs from the one that was written \
             (revision {expected}); check this node's disk"
        ));
    }
    verify_state(&store, dir, disk, &ScanBudget::polled(&|_| should_continue())).map_err(text)?;
    count_keys(&store, &ScanBudget::polled(&|_| should_continue())).map_err(text)
}

/// The test restore's directory within a data directory, removed on drop.
struct Scratch<'a>(&'a Path);

impl Scratch<'_> {
    /// Recreates the directory and returns the empty path for the store.
    fn recreate(&self) -> Result<PathBuf, StorageError> {
        remove_test_restore(self.0)?;
        let store = initial_store_dir(&test_restore_dir(self.0));
        create_dir(&store)?;
        Ok(store)
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        if let Err(error) = remove_test_restore(self.0) {
            tracing::warn!(
                code = "cleanup_failed",
                %error,
                "failed to remove a test restore; retrying before the next one"
            );
        }
    }
}
