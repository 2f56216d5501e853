//! System calls and runtime helpers that the harness needs.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Handle, RuntimeFlavor};

/// What happens to a file system's journal on power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// The part that is still in memory is lost.
    Lost,
    /// It is flushed, as if a periodic commit had just run.
    Written,
}

/// Shuts down the file system that contains the open directory `dir`. Data that is not on the device now
/// never reaches it, and all further operations fail.
#[expect(unsafe_code, reason = "no library wraps this ioctl")]
pub(crate) fn shut_down_file_system(dir: &File, journal: Journal) -> io::Result<()> {
    /// `FS_IOC_SHUTDOWN`, which is `_IOR('X', 125, __u32)`.
    const REQUEST: libc::c_ulong = 0x8004_587d;
    let flags: u32 = match journal {
        Journal::Written => 1,
        Journal::Lost => 2,
    };
    // SAFETY: the descriptor is open, and the ioctl only reads the `u32` behind the pointer.
    let result = unsafe { libc::ioctl(dir.as_raw_fd(), REQUEST as libc::Ioctl, &raw const flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Raises the harness's file descriptor limit to the hard limit, and returns the result.
pub(crate) fn raise_fd_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    // On failure, the old limit stays in effect.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |max_fds| max_fds as usize)
}

/// Runs blocking work, via `block_in_place` on a multi-threaded runtime so that other tasks keep running.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) { tokio::task::block_in_place(work) } else { work() }
}
