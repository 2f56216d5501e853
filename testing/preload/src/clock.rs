//! Shifts the wall clock by the offset in the control file.
//!
//! The monotonic clock is never shifted, because it cannot jump on a real machine either.

use std::sync::atomic::{AtomicPtr, Ordering};

use libc::{c_int, c_void, clockid_t, pthread_cond_t, pthread_mutex_t, time_t, timespec, timeval};

use crate::{control, layout};

type ClockGetTime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
type TimedWait = unsafe extern "C" fn(*mut pthread_cond_t, *mut pthread_mutex_t, *const timespec) -> c_int;

/// A timestamp with more seconds than this belongs to the wall clock; the other clocks count from boot.
const MIN_WALL_CLOCK_SECS: time_t = 1_000_000_000;

static CLOCK_GETTIME: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
static COND_TIMEDWAIT: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());

/// Symbol version of the current `pthread_cond_timedwait`. An unversioned lookup may find the compatibility
/// version from 2002.
#[cfg(target_arch = "x86_64")]
const COND_VERSION: &std::ffi::CStr = c"GLIBC_2.3.2";
#[cfg(not(target_arch = "x86_64"))]
const COND_VERSION: &std::ffi::CStr = c"GLIBC_2.17";

/// Looks up the libc functions that this module wraps.
pub(crate) fn init() {
    // SAFETY: the names are C strings, and this runs once, before `main`.
    unsafe {
        CLOCK_GETTIME.store(libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()), Ordering::Release);
        let name = c"pthread_cond_timedwait";
        let mut found = libc::dlvsym(libc::RTLD_NEXT, name.as_ptr(), COND_VERSION.as_ptr());
        if found.is_null() {
            found = libc::dlsym(libc::RTLD_NEXT, name.as_ptr());
        }
        COND_TIMEDWAIT.store(found, Ordering::Release);
    }
}

fn offset() -> time_t {
    let offset = control::get(layout::CLOCK_OFFSET).cast_signed();
    if offset != 0 {
        control::count(layout::CLOCK_READS);
    }
    offset
}

/// Reads the real, unshifted time.
///
/// # Safety
/// `into` must be null or valid for writes.
unsafe fn system_time(clock: clockid_t, into: *mut timespec) -> c_int {
    let found = CLOCK_GETTIME.load(Ordering::Acquire);
    if found.is_null() {
        // The library is not initialized yet.
        //
        // SAFETY: guaranteed by the caller; the kernel checks the rest.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, into) as c_int };
    }
    // SAFETY: `found` is libc's `clock_gettime`, which has this signature.
    unsafe { std::mem::transmute::<*mut c_void, ClockGetTime>(found)(clock, into) }
}

fn wall_clock() -> timespec {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for writes. The call cannot fail for this clock.
    unsafe { system_time(libc::CLOCK_REALTIME, &raw mut now) };
    now.tv_sec += offset();
    now
}

/// Interposes libc's `clock_gettime`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, into: *mut timespec) -> c_int {
    // SAFETY: guaranteed by the caller.
    let result = unsafe { system_time(clock, into) };
    if result == 0 && (clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE) {
        // SAFETY: the call above has just written to `into`.
        unsafe { (*into).tv_sec += offset() };
    }
    result
}

/// Interposes libc's `gettimeofday`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(into: *mut timeval, _zone: *mut c_void) -> c_int {
    if !into.is_null() {
        let now = wall_clock();
        let now = timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1_000 };
        // SAFETY: guaranteed by the caller.
        unsafe { into.write(now) };
    }
    0
}

/// Interposes libc's `time`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(into: *mut time_t) -> time_t {
    let now = wall_clock().tv_sec;
    if !into.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { into.write(now) };
    }
    now
}

/// Interposes libc's `pthread_cond_timedwait`. A deadline computed from the shifted wall clock is shifted
/// back, because the kernel waits on the real clock.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pthread_cond_timedwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    deadline: *const timespec,
) -> c_int {
    let found = COND_TIMEDWAIT.load(Ordering::Acquire);
    if found.is_null() {
        return libc::ENOSYS;
    }
    // SAFETY: `found` is libc's `pthread_cond_timedwait`, which has this signature.
    let wait = unsafe { std::mem::transmute::<*mut c_void, TimedWait>(found) };
    // SAFETY: guaranteed by the caller.
    let mut shifted = unsafe { *deadline };
    if shifted.tv_sec > MIN_WALL_CLOCK_SECS {
        shifted.tv_sec -= offset();
    }
    // SAFETY: guaranteed by the caller.
    unsafe { wait(condition, mutex, &raw const shifted) }
}
