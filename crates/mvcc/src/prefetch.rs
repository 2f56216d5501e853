//! Prefetching: once a lookup has waited for the disk, the lookups that will follow it run in parallel.
//!
//! The writer looks up one previous record after another, and a scan one large value after another. Prefetching only
//! brings their blocks into the block cache. It discards results and errors, so nothing but speed depends on it (I3).
//! A store that fits in the page cache is never prefetched.
//!
//! RocksDB's `MultiGet` overlaps reads only with `io_uring`, which our build lacks. So this uses blocking threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_core::error::StorageError;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::engine::{Db, EngineOptions, cache_only, detect_disk_wait};

/// Maximum bytes that one prefetch reads, however large the cache is.
const MAX_WINDOW_BYTES: usize = 8 << 20;
/// For this long after a lookup has waited for the disk, the next misses are assumed to wait too.
const EAGER_PERIOD: Duration = Duration::from_millis(100);

/// A lookup that is expected soon.
pub(super) struct Upcoming {
    /// Its key in the column family.
    pub(super) key: Bytes,
    /// The approximate space that it takes in the block cache.
    pub(super) bytes: usize,
}

/// A limited number of threads that prefetch. The writer has its own, so that it never waits for those of scans.
pub(super) struct Prefetcher {
    permits: Arc<Semaphore>,
    /// Maximum number of threads for one prefetch.
    max_threads: usize,
    /// Maximum bytes of one prefetch. They must stay cached until they are used.
    pub(super) window_bytes: usize,
    /// When a lookup last waited for the disk.
    pub(super) last_wait: Mutex<Option<Instant>>,
}

impl Prefetcher {
    /// Every write waits for the writer, so it should need only one round of reads for a batch. Its window limits the memory
    /// of its threads.
    pub(super) fn for_writer(options: &EngineOptions) -> Self {
        let threads = 2 * options.prefetch_threads;
        Self {
            permits: Arc::new(Semaphore::new(threads)),
            max_threads: threads,
            window_bytes: (options.block_cache_bytes / 4).min(MAX_WINDOW_BYTES),
            last_wait: Mutex::new(None),
        }
    }

    /// Scans run concurrently, so each gets only a part of the threads and of the cache.
    pub(super) fn for_scans(options: &EngineOptions) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(options.prefetch_threads)),
            max_threads: options.prefetch_threads / 2,
            window_bytes: (options.block_cache_bytes / 16).min(MAX_WINDOW_BYTES / 4),
            last_wait: Mutex::new(None),
        }
    }

    /// Runs `lookup`, and also `prefetch` if the lookup needs the disk.
    ///
    /// A lookup that misses the block cache has searched the memtables and most filters by then. It therefore tries the
    /// cache alone only while a wait is expected, which costs far more than the second search.
    pub(super) fn look_up<T>(
        &self,
        lookup: impl Fn() -> Result<T, StorageError>,
        prefetch: impl FnOnce(),
    ) -> Result<T, StorageError> {
        if self.max_threads == 0 {
            return lookup();
        }

        let expects_wait = self.last_wait.lock().is_some_and(|at| at.elapsed() < EAGER_PERIOD);
        if expects_wait {
            match cache_only(&lookup) {
                Err(StorageError::NotCached) => {}
                result => return result,
            }
            // A prefetch that includes this key saves a small batch one of its two waits.
            prefetch();
            return lookup();
        }

        // The files of tests are always in the page cache, so there every miss of the block cache counts as a wait.
        let is_assumed_wait = cfg!(test) && cache_only(&lookup).is_err();
        let (result, has_waited) = detect_disk_wait(lookup);
        if result.is_ok() && (has_waited || is_assumed_wait) {
            prefetch();
            *self.last_wait.lock() = Some(Instant::now());
        }
        result
    }

    /// Reads the first of `upcoming` from `family`, as many as fit in the window, and blocks until they are cached. Does
    /// nothing outside a Tokio runtime.
    pub(super) fn prefetch(
        &self,
        db: &Arc<Db>,
        family: &'static str,
        upcoming: impl IntoIterator<Item = Upcoming>,
    ) {
        let Ok(runtime) = Handle::try_current() else { return };
        let mut remaining_bytes = self.window_bytes;
        let window = upcoming.into_iter().map_while(|Upcoming { key, bytes }| {
            remaining_bytes = remaining_bytes.checked_sub(bytes)?;
            Some(key)
        });
        let misses: Vec<_> =
            window.filter(|key| cache_only(|| db.get(db.family(family), key)).is_err()).collect();

        let helpers = misses.len().saturating_sub(1).min(self.max_threads);
        let work = Arc::new(Work { db: RwLock::new(Some(Arc::clone(db))), family, keys: Mutex::new(misses) });
        for _ in 0..helpers {
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { break };
            let work = Arc::clone(&work);
            runtime.spawn_blocking(move || {
                work.run();
                drop(permit);
            });
        }
        // This thread reads too, and then waits only for reads in progress. So it never depends on a helper getting
        // a thread, and one that starts late does not keep the database open.
        work.run();
        *work.db.write() = None;
    }
}

/// The reads of one prefetch.
struct Work {
    /// Locked for reading by each thread that works. `None` once the prefetch has ended.
    db: RwLock<Option<Arc<Db>>>,
    family: &'static str,
    keys: Mutex<Vec<Bytes>>,
}

impl Work {
    fn run(&self) {
        let db = self.db.read();
        let Some(db) = &*db else { return };
        for key in std::iter::from_fn(|| self.keys.lock().pop()) {
            // The lookup that needs this key meets the same error, and handles it.
            let _ = db.get(db.family(self.family), &key);
        }
    }
}
