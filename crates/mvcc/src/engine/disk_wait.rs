//! Reads that must not wait for the disk, and the detection of those that did.
//!
//! A miss of the block cache costs microseconds if the page cache has the block, and otherwise up to milliseconds. Only
//! the latter is worth another thread. RocksDB cannot tell the two apart in advance, so callers judge by earlier reads.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A shorter wait costs no more than handing the read to another thread.
const MIN_DISK_WAIT: Duration = Duration::from_micros(50);
/// A sleep of this length is taken for a read from a file system that does not account for its input, such as FUSE.
/// Waits for a lock are shorter.
const MIN_UNACCOUNTED_WAIT: Duration = Duration::from_millis(1);

thread_local! {
    static IS_CACHE_ONLY: Cell<bool> = const { Cell::new(false) };
    /// This thread's usage after its last slow read.
    static LAST_USAGE: Cell<ThreadUsage> = Cell::default();
}

/// Runs `read` without file I/O. Each lookup and each new cursor on this thread uses only the memtables and the block
/// cache, and fails with [`NotCached`](kvorum_core::error::StorageError::NotCached) if those do not suffice.
pub fn cache_only<T>(read: impl FnOnce() -> T) -> T {
    /// Restores the previous mode, also after a panic.
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            IS_CACHE_ONLY.set(self.0);
        }
    }

    let _restore = Restore(IS_CACHE_ONLY.replace(true));
    read()
}

pub(super) fn is_cache_only() -> bool {
    IS_CACHE_ONLY.get()
}

/// Runs `read`, and also returns whether it waited for the disk. Time spent computing, preempted or briefly waiting for
/// a lock does not count, so a busy CPU is not taken for a slow disk.
///
/// Only a slow read pays for a system call, and is compared with the thread's previous slow read. What the thread did in
/// between counts too, so the result is reliable only in a series of slow reads, which is when it matters.
pub fn detect_disk_wait<T>(read: impl FnOnce() -> T) -> (T, bool) {
    let started = Instant::now();
    let result = read();
    let took = started.elapsed();
    if took < MIN_DISK_WAIT {
        return (result, false);
    }

    let Some(usage) = ThreadUsage::read() else { return (result, true) };
    let before = LAST_USAGE.replace(usage);
    (result, usage.shows_disk_wait(before, took))
}

/// Cumulative counters of one thread; see `getrusage(2)`.
#[derive(Debug, Clone, Copy, Default)]
struct ThreadUsage {
    /// Blocks that it has read from a device or a file server, and not from the page cache.
    input_blocks: u64,
    /// Voluntary context switches.
    sleeps: u64,
    /// Involuntary context switches.
    preemptions: u64,
}

impl ThreadUsage {
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has `getrusage`")]
    fn read() -> Option<Self> {
        // SAFETY: the struct has only integers, for which zero is valid.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: the pointer is to a whole `rusage` that outlives the call.
        let status = unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
        if status != 0 {
            return None;
        }
        Some(Self {
            input_blocks: u64::try_from(usage.ru_inblock).ok()?,
            sleeps: u64::try_from(usage.ru_nvcsw).ok()?,
            preemptions: u64::try_from(usage.ru_nivcsw).ok()?,
        })
    }

    #[cfg(not(target_os = "linux"))]
    fn read() -> Option<Self> {
        None
    }

    /// Returns whether a slow read that `took` this long has waited for the disk, given the usage `before` it.
    fn shows_disk_wait(self, before: Self, took: Duration) -> bool {
        let has_only_slept = self.sleeps > before.sleeps && self.preemptions == before.preemptions;
        self.input_blocks > before.input_blocks || (has_only_slept && took >= MIN_UNACCOUNTED_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_only_mode_nests_and_ends_with_a_panic() {
        cache_only(|| {
            cache_only(|| {});
            assert!(is_cache_only());
        });
        std::panic::catch_unwind(|| cache_only(|| panic!("a bug"))).unwrap_err();
        assert!(!is_cache_only());
    }

    #[test]
    fn disk_wait_needs_input_or_a_long_sleep() {
        let is_disk_wait = |[input_blocks, sleeps, preemptions]: [u64; 3], micros| {
            let usage = ThreadUsage { input_blocks, sleeps, preemptions };
            usage.shows_disk_wait(ThreadUsage::default(), Duration::from_micros(micros))
        };
        assert!(is_disk_wait([8, 1, 1], 100), "a read from a device");
        assert!(is_disk_wait([0, 1, 0], 2_000), "a read that is not accounted for");
        assert!(!is_disk_wait([0, 1, 0], 300), "a wait for a lock");
        assert!(!is_disk_wait([0, 1, 1], 2_000), "a preemption");
        assert!(!is_disk_wait([0, 0, 0], 2_000), "a decompression");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn long_sleep_is_a_disk_wait_and_computing_is_not() {
        let compute = || {
            let started = Instant::now();
            while started.elapsed() < 2 * MIN_DISK_WAIT {}
        };
        // A page fault can sleep too, and a timer can expire before a preempted thread gets to sleep.
        assert!((0..100).any(|_| !detect_disk_wait(compute).1));
        assert!((0..100).any(|_| detect_disk_wait(|| std::thread::sleep(MIN_UNACCOUNTED_WAIT)).1));
    }
}
