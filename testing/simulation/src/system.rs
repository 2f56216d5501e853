//! Deterministic replacements for the two OS services that a seed could not otherwise reproduce: random
//! numbers and time.
//!
//! This module overrides the libc functions by name, so that every caller (the standard library's hash maps,
//! Tokio, `rand`, Kvorum) gets the run's values. Outside a run, they forward to the kernel.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

/// Whether a run is in progress.
static IS_RUNNING: AtomicBool = AtomicBool::new(false);
/// RNG state (`SplitMix64`).
static RANDOM: AtomicU64 = AtomicU64::new(0);
/// Nanoseconds since the run started.
static NOW: AtomicU64 = AtomicU64::new(0);
/// Wall clock skew of the node whose task is running, in nanoseconds.
static SKEW: AtomicI64 = AtomicI64::new(0);

/// Wall-clock time at the start of every run: September 2026.
const EPOCH_NANOS: i64 = 1_790_000_000_000_000_000;

/// Starts a run: from now on, all of the process's random numbers derive from `seed`.
pub(crate) fn begin(seed: u64) {
    RANDOM.store(seed ^ 0x5851_f42d_4c95_7f2d, Ordering::Relaxed);
    IS_RUNNING.store(true, Ordering::Relaxed);
}

/// Sets the time that the clocks report.
pub(crate) fn set_clock(nanos: u64, skew: i64) {
    NOW.store(nanos, Ordering::Relaxed);
    SKEW.store(skew, Ordering::Relaxed);
}

/// Returns the nanoseconds since the run started.
pub(crate) fn now() -> u64 {
    NOW.load(Ordering::Relaxed)
}

fn next() -> u64 {
    let state =
        RANDOM.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[expect(unsafe_code, reason = "overrides the libc function through which all code gets random numbers")]
// SAFETY: the name, signature and semantics match the libc function.
#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if !IS_RUNNING.load(Ordering::Relaxed) {
        // SAFETY: the arguments are those of the system call of the same name.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as ssize_t;
    }
    // SAFETY: the C function's contract requires the caller to pass a buffer of this length.
    let buffer = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in buffer.chunks_mut(8) {
        let bytes = next().to_le_bytes();
        for (target, byte) in chunk.iter_mut().zip(bytes) {
            *target = byte;
        }
    }
    length as ssize_t
}

#[expect(unsafe_code, reason = "overrides the libc function through which all code gets the time")]
// SAFETY: the name, signature and semantics match the libc function.
#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !IS_RUNNING.load(Ordering::Relaxed) {
        // SAFETY: the arguments are those of the system call of the same name.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    let since = NOW.load(Ordering::Relaxed) as i64;
    let nanos = if clock == libc::CLOCK_REALTIME {
        EPOCH_NANOS + since + SKEW.load(Ordering::Relaxed)
    } else {
        // Start at one day, so that subtracting a duration from an `Instant` does not underflow.
        86_400_000_000_000 + since
    };
    // SAFETY: the C function's contract requires the caller to pass a valid `timespec`.
    unsafe {
        (*time).tv_sec = nanos / 1_000_000_000;
        (*time).tv_nsec = nanos % 1_000_000_000;
    }
    0
}
