//! Reads that must not wait for the disk, and the detection of those that did.
//!
//! A miss of the block cache costs microseconds if the page cache has the block, and otherwise up to milliseconds. Only
//! the latter is worth another thread. RocksDB cannot tell the two apart in advance, so callers judge by earlier reads.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A shorter sleep costs no more than handing the read to another thread.
const MIN_DISK_WAIT: Duration = Duration::from_micros(50);

thread_local! {
    static IS_CACHE_ONLY: Cell<bool> = const { Cell::new(false) };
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

/// Runs `read`, and also returns whether the thread slept meanwhile, as it does for a disk read. Time spent computing or
/// preempted does not count, so a busy CPU is not taken for a slow disk.
pub fn detect_disk_wait<T>(read: impl FnOnce() -> T) -> (T, bool) {
    let switches_before = voluntary_context_switches();
    let started = Instant::now();
    let result = read();
    let may_have_slept = || switches_before.is_none() || voluntary_context_switches() != switches_before;
    (result, started.elapsed() >= MIN_DISK_WAIT && may_have_slept())
}

/// Returns how often this thread has slept; see `getrusage(2)`.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither the standard library nor rustix has `getrusage`")]
fn voluntary_context_switches() -> Option<libc::c_long> {
    // SAFETY: the struct has only integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a whole `rusage` that outlives the call.
    let status = unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    (status == 0).then_some(usage.ru_nvcsw)
}

#[cfg(not(target_os = "linux"))]
fn voluntary_context_switches() -> Option<libc::c_long> {
    None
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
    #[cfg(target_os = "linux")]
    fn sleeping_is_a_disk_wait_and_computing_is_not() {
        let compute = || {
            let started = Instant::now();
            while started.elapsed() < 2 * MIN_DISK_WAIT {}
        };
        // A page fault can sleep too, and a timer can expire before a preempted thread gets to sleep.
        assert!((0..100).any(|_| !detect_disk_wait(compute).1));
        assert!((0..100).any(|_| detect_disk_wait(|| std::thread::sleep(20 * MIN_DISK_WAIT)).1));
    }
}
