//! Keeps point reads that wait for the disk off the threads that serve requests.
//!
//! A point read first runs inline, on the caches alone. After a miss it runs again on a pool of blocking threads,
//! which callers share fairly.
//!
//! The second lookup and the two context switches cost more than a read from the page cache. So once a few hundred
//! misses in a row have not waited for the disk, each read runs inline and only once, for as long as reads are frequent.
//! The first one that does wait ends this for at least a second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::memory_budget::FlowKey;
use kvorum_mvcc::{ReadError, cache_only, detect_disk_wait};
use parking_lot::Mutex;
use tokio::task::JoinError;

use super::fair_queue::FairPool;
use crate::tasks::Handle;

/// Number of consecutive misses that the page cache must serve before misses run inline.
const INLINE_AFTER_HITS: u64 = 256;
/// After a longer pause between two reads, the page cache may have changed, and the pool costs little anyway.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// How long all misses go to the pool after one has waited inline. It bounds the share of time that a thread is held up
/// if the page cache has nearly all of the store.
const INLINE_BACKOFF: Duration = Duration::from_secs(1);

/// The pool for point reads that miss the block cache.
pub(crate) struct PointReads {
    pool: Arc<FairPool>,
    page_cache: Mutex<HitStreak>,
}

/// The latest consecutive reads that did not wait for the disk. Only misses of the block cache start a streak.
#[derive(Default)]
struct HitStreak {
    length: u64,
    last_read: Option<Instant>,
    last_inline_wait: Option<Instant>,
}

impl HitStreak {
    fn allows_inline(&self, now: Instant) -> bool {
        let is_backing_off = self.last_inline_wait.is_some_and(|at| now.duration_since(at) < INLINE_BACKOFF);
        !is_backing_off && self.length_at(now) >= INLINE_AFTER_HITS
    }

    fn length_at(&self, now: Instant) -> u64 {
        let is_recent = self.last_read.is_some_and(|last| now.duration_since(last) <= MAX_PAUSE);
        if is_recent { self.length } else { 0 }
    }

    fn record(&mut self, has_waited: bool, now: Instant) {
        self.length = if has_waited { 0 } else { self.length_at(now) + 1 };
        self.last_read = Some(now);
    }
}

impl PointReads {
    /// Creates a pool that runs up to `threads` reads at a time.
    pub(crate) fn new(threads: usize) -> Self {
        Self { pool: FairPool::new(threads), page_cache: Mutex::default() }
    }

    /// Runs `read` on this thread. Returns `None` if it is likely to wait for the disk, and must be passed to
    /// [`Self::run`].
    pub(crate) fn try_inline<T>(
        &self,
        read: impl FnOnce() -> Result<T, ReadError>,
    ) -> Option<Result<T, ReadError>> {
        let now = Instant::now();
        if !self.page_cache.lock().allows_inline(now) {
            return match cache_only(read) {
                Err(ReadError::Storage(StorageError::NotCached)) => None,
                result => Some(result),
            };
        }

        let (result, has_waited) = detect_disk_wait(read);
        let mut streak = self.page_cache.lock();
        streak.record(has_waited, now);
        if has_waited {
            streak.last_inline_wait = Some(Instant::now());
        }
        Some(result)
    }

    /// Runs `read` for `caller` on the pool. It holds a permit until it returns, so a response stream, which is polled only
    /// while its client reads, must not call it.
    ///
    /// # Errors
    /// [`JoinError`] if `read` panicked.
    ///
    /// # Cancel safety
    /// If the future is dropped, a read that has not started never runs.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        runtime: &Handle,
        caller: FlowKey,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        // The result may not be charged to the memory budget yet, so it holds the permit until it is collected.
        let job = self.pool.run(runtime, caller, |job| (detect_disk_wait(read), job.take_permit()));
        let ((result, has_waited), _permit) = job.await?;
        self.page_cache.lock().record(has_waited, Instant::now());
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn miss_runs_inline_only_until_one_waits_for_the_disk() {
        let reads = PointReads::new(1);
        assert!(reads.try_inline(|| Ok(())).is_some());
        assert!(reads.try_inline::<()>(|| Err(StorageError::NotCached.into())).is_none());

        let never_stale = Instant::now() + Duration::from_secs(3_600);
        let ends_streak = |_| {
            *reads.page_cache.lock() =
                HitStreak { length: INLINE_AFTER_HITS, last_read: Some(never_stale), last_inline_wait: None };
            let slow_miss = || {
                std::thread::sleep(Duration::from_millis(10));
                Ok(())
            };
            reads.try_inline(slow_miss).unwrap().unwrap();
            reads.page_cache.lock().length == 0
        };
        // A timer can expire before a preempted thread gets to sleep.
        assert!((0..100).any(ends_streak));
        let mut streak = reads.page_cache.lock();

        let waited_at = streak.last_inline_wait.unwrap();
        (0..INLINE_AFTER_HITS).for_each(|_| streak.record(false, never_stale));
        assert!(!streak.allows_inline(waited_at + INLINE_BACKOFF / 2));
        assert!(streak.allows_inline(waited_at + INLINE_BACKOFF));
    }

    #[test]
    fn hit_streak_ends_with_a_pause() {
        let mut streak = HitStreak::default();
        let start = Instant::now();
        streak.record(false, start);
        streak.record(false, start + MAX_PAUSE);
        assert_eq!(streak.length_at(start + 2 * MAX_PAUSE), 2);
        let later = start + 3 * MAX_PAUSE;
        assert_eq!(streak.length_at(later), 0);
        streak.record(false, later);
        assert_eq!(streak.length_at(later), 1);
    }

    #[tokio::test]
    async fn misses_of_one_caller_wait_for_the_disk_together() {
        const THREADS: usize = 4;
        let reads = PointReads::new(THREADS);
        let runtime = Handle::current();
        let disk = Arc::new(Barrier::new(THREADS));
        let misses = (0..3 * THREADS).map(|_| {
            let disk = Arc::clone(&disk);
            reads.run(&runtime, FlowKey::default(), move || disk.wait())
        });
        assert!(join_all(misses).await.iter().all(Result::is_ok));
    }
}
