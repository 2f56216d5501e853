//! Injects errors and delays into file writes and fsyncs, as set in the control file.
//!
//! A descriptor's path is looked up on every call, and only while a fault is active, so there is no cache
//! that a reused descriptor could invalidate. RocksDB's info log (`LOG`) is exempt.

use std::io::Write as _;
use std::sync::atomic::Ordering;

use libc::{c_int, c_long, c_uint, c_void, iovec, off_t, size_t, ssize_t};

use crate::{control, layout};

/// No file of interest has a longer path.
const MAX_PATH: usize = 1_024;

enum Verdict {
    Pass,
    /// Write only this many bytes, as on an almost full disk.
    Short(usize),
    /// Write this many bytes, then fail.
    Torn(usize),
    Fail(c_int),
}

fn write_verdict(fd: c_int, bytes: usize) -> Verdict {
    if let Some(errno) = inject_archive_fault(fd) {
        return Verdict::Fail(errno);
    }
    if !is_targeted(fd) {
        return Verdict::Pass;
    }
    delay(layout::WRITE_DELAY_MICROS);
    if control::take(layout::WRITE_ERRORS) || control::roll(layout::WRITE_ERROR_PER_MILLE) {
        control::count(layout::FAILED_WRITES);
        return match (control::get(layout::TORN), bytes / 2) {
            (0, _) | (_, 0) => Verdict::Fail(libc::EIO),
            (_, half) => Verdict::Torn(half),
        };
    }
    if control::get(layout::SPACE_LIMITED) == 0 || bytes == 0 {
        return Verdict::Pass;
    }
    let free_bytes = reserve_space(bytes);
    if free_bytes == bytes {
        Verdict::Pass
    } else if free_bytes > 0 {
        Verdict::Short(free_bytes)
    } else {
        control::count(layout::ENOSPC_WRITES);
        Verdict::Fail(libc::ENOSPC)
    }
}

/// Reserves up to `bytes` of the remaining disk space, and returns the amount reserved.
fn reserve_space(bytes: usize) -> usize {
    let Some(free_bytes) = control::word(layout::FREE_BYTES) else { return bytes };
    let wanted = bytes as u64;
    let take = |left: u64| Some(left - left.min(wanted));
    let before = free_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).unwrap_or(0);
    before.min(wanted) as usize
}

/// Performs an fsync with any injected faults: it may be delayed, fail, or report success without syncing.
fn sync_with_faults(fd: c_int, sync: impl FnOnce() -> c_long) -> c_int {
    if let Some(errno) = inject_archive_fault(fd) {
        return fail(errno) as c_int;
    }
    if !is_targeted(fd) {
        return sync() as c_int;
    }
    delay(layout::SYNC_DELAY_MICROS);
    if control::take(layout::SYNC_ERRORS) || control::roll(layout::SYNC_ERROR_PER_MILLE) {
        control::count(layout::FAILED_SYNCS);
        fail(libc::EIO) as c_int
    } else if control::get(layout::SKIP_SYNCS) != 0 {
        0
    } else {
        sync() as c_int
    }
}

fn delay(place: usize) {
    let micros = control::get(place);
    if micros == 0 {
        return;
    }
    control::count(layout::DELAYED);
    let time = libc::timespec {
        tv_sec: (micros / 1_000_000) as libc::time_t,
        tv_nsec: (micros % 1_000_000 * 1_000) as c_long,
    };
    // SAFETY: `time` is valid for reads, and the remaining time is not requested.
    unsafe { libc::nanosleep(&raw const time, std::ptr::null_mut()) };
}

/// Applies archive faults to a write or fsync: sleeps for the configured delay, and returns the error to
/// inject, if any.
fn inject_archive_fault(fd: c_int) -> Option<c_int> {
    if !has_archive_faults() || !is_in_archive(fd) {
        return None;
    }
    delay(layout::ARCHIVE_DELAY_MICROS);
    let errno = control::get(layout::ARCHIVE_ERROR) as c_int;
    if errno == 0 {
        return None;
    }
    control::count(layout::FAILED_WRITES);
    Some(errno)
}

fn has_archive_faults() -> bool {
    control::get(layout::ARCHIVE_ERROR) != 0 || control::get(layout::ARCHIVE_DELAY_MICROS) != 0
}

fn is_in_archive(fd: c_int) -> bool {
    let Some(archive) = control::ARCHIVE.get() else { return false };
    let mut path = [0; MAX_PATH];
    path_of(fd, &mut path).is_some_and(|path| inside(path, archive).is_some())
}

/// Returns the part of `path` after `dir` and a slash.
fn inside<'p>(path: &'p [u8], dir: &[u8]) -> Option<&'p [u8]> {
    path.strip_prefix(dir)?.strip_prefix(b"/")
}

/// Returns whether `fd` refers to a file in one of the directories targeted by faults.
fn is_targeted(fd: c_int) -> bool {
    let dirs = control::get(layout::TARGET_DIRS);
    dirs != 0 && dir_bit(fd) & dirs != 0
}

/// Returns the `DIR_*` bit for the file that `fd` refers to, or 0 if it is exempt or outside the data
/// directory.
fn dir_bit(fd: c_int) -> u64 {
    let Some(data) = control::DATA.get() else { return 0 };
    let mut path = [0; MAX_PATH];
    let Some(path) = path_of(fd, &mut path) else { return 0 };
    let Some(inside) = inside(path, data) else { return 0 };
    let name = inside.rsplit(|byte| *byte == b'/').next().unwrap_or(inside);
    if name.starts_with(b"LOG") {
        0
    } else if inside.starts_with(b"log/") {
        layout::DIR_LOG
    } else if inside.starts_with(b"state/") {
        layout::DIR_STATE
    } else {
        layout::DIR_OTHER
    }
}

fn path_of(fd: c_int, into: &mut [u8; MAX_PATH]) -> Option<&[u8]> {
    // Formatting does not allocate, and the buffer is longer than any such path, so it stays NUL-terminated.
    let mut link = [0_u8; 32];
    write!(link.as_mut_slice(), "/proc/self/fd/{fd}").ok()?;
    // SAFETY: the name is a C string, and `into` is valid for writes of `MAX_PATH` bytes.
    let length = without_errno(|| unsafe {
        let name = link.as_ptr();
        libc::syscall(libc::SYS_readlinkat, libc::AT_FDCWD, name, into.as_mut_ptr(), MAX_PATH)
    });
    into.get(..usize::try_from(length).ok()?)
}

/// Runs `act`, preserving `errno`.
fn without_errno<T>(act: impl FnOnce() -> T) -> T {
    // SAFETY: `errno` is thread-local and always valid.
    unsafe {
        let errno = libc::__errno_location();
        let before = *errno;
        let result = act();
        *errno = before;
        result
    }
}

fn fail(errno: c_int) -> c_long {
    // SAFETY: `errno` is thread-local and always valid.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Performs a write with any injected faults.
fn write_with_faults(fd: c_int, bytes: usize, write: impl Fn(usize) -> c_long) -> ssize_t {
    let result = match write_verdict(fd, bytes) {
        Verdict::Pass => write(bytes),
        Verdict::Short(part) => write(part),
        Verdict::Torn(part) => {
            write(part);
            fail(libc::EIO)
        }
        Verdict::Fail(errno) => fail(errno),
    };
    result as ssize_t
}

/// Performs an all-or-nothing file operation with any injected faults.
fn change_with_faults(fd: c_int, bytes: usize, change: impl Fn() -> c_long) -> c_long {
    match write_verdict(fd, bytes) {
        Verdict::Pass => change(),
        Verdict::Short(_) => fail(libc::ENOSPC),
        Verdict::Torn(_) => fail(libc::EIO),
        Verdict::Fail(errno) => fail(errno),
    }
}

/// Interposes libc's `write`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, from: *const c_void, bytes: size_t) -> ssize_t {
    // SAFETY: guaranteed by the caller; no more than `bytes` are written.
    write_with_faults(fd, bytes, |part| unsafe { libc::syscall(libc::SYS_write, fd, from, part) })
}

/// Interposes libc's `pwrite`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite(fd: c_int, from: *const c_void, bytes: size_t, at: off_t) -> ssize_t {
    // SAFETY: guaranteed by the caller; no more than `bytes` are written.
    write_with_faults(fd, bytes, |part| unsafe { libc::syscall(libc::SYS_pwrite64, fd, from, part, at) })
}

/// Interposes libc's `pwrite64`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(fd: c_int, from: *const c_void, bytes: size_t, at: off_t) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    unsafe { pwrite(fd, from, bytes, at) }
}

/// Interposes libc's `writev`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn writev(fd: c_int, buffers: *const iovec, count: c_int) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    let all = || unsafe { libc::syscall(libc::SYS_writev, fd, buffers, count) };
    if (control::get(layout::TARGET_DIRS) == 0 && !has_archive_faults()) || count <= 0 {
        return all() as ssize_t;
    }
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { std::slice::from_raw_parts(buffers, count as usize) };
    let bytes = bytes.iter().map(|buffer| buffer.iov_len).sum();
    change_with_faults(fd, bytes, all) as ssize_t
}

/// Interposes libc's `copy_file_range`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn copy_file_range(
    from: c_int,
    from_at: *mut off_t,
    to: c_int,
    to_at: *mut off_t,
    bytes: size_t,
    flags: c_uint,
) -> ssize_t {
    // SAFETY: guaranteed by the caller; no more than `bytes` are copied.
    write_with_faults(to, bytes, |part| unsafe {
        libc::syscall(libc::SYS_copy_file_range, from, from_at, to, to_at, part, flags)
    })
}

/// Interposes libc's `ftruncate`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate(fd: c_int, length: off_t) -> c_int {
    // SAFETY: the call takes no pointers.
    change_with_faults(fd, 0, || unsafe { libc::syscall(libc::SYS_ftruncate, fd, length) }) as c_int
}

/// Interposes libc's `ftruncate64`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(fd: c_int, length: off_t) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { ftruncate(fd, length) }
}

/// Interposes libc's `fallocate`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fallocate(fd: c_int, mode: c_int, at: off_t, length: off_t) -> c_int {
    let exceeds_free_space = || {
        control::get(layout::SPACE_LIMITED) != 0
            && is_targeted(fd)
            && control::get(layout::FREE_BYTES) < length.cast_unsigned()
    };
    if exceeds_free_space() {
        control::count(layout::ENOSPC_WRITES);
        return fail(libc::ENOSPC) as c_int;
    }
    // SAFETY: the call takes no pointers.
    change_with_faults(fd, 0, || unsafe { libc::syscall(libc::SYS_fallocate, fd, mode, at, length) }) as c_int
}

/// Interposes libc's `fallocate64`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fallocate64(fd: c_int, mode: c_int, at: off_t, length: off_t) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { fallocate(fd, mode, at, length) }
}

/// Interposes libc's `fsync`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    // SAFETY: the call takes no pointers.
    sync_with_faults(fd, || unsafe { libc::syscall(libc::SYS_fsync, fd) })
}

/// Interposes libc's `fdatasync`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    // SAFETY: the call takes no pointers.
    sync_with_faults(fd, || unsafe { libc::syscall(libc::SYS_fdatasync, fd) })
}

/// Interposes libc's `sync_file_range`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sync_file_range(fd: c_int, at: off_t, bytes: off_t, flags: c_uint) -> c_int {
    // SAFETY: the call takes no pointers.
    sync_with_faults(fd, || unsafe { libc::syscall(libc::SYS_sync_file_range, fd, at, bytes, flags) })
}
