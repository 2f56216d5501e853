//! The few calls of the system that no safe library of ours has.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Handle, RuntimeFlavor};

/// The fate of a file system's journal when its power is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// The part of it in memory is lost too.
    Lost,
    /// It is written: as if it had been its turn a moment ago.
    Written,
}

/// Shuts down the file system on which an open folder lies: what is not on its device
/// now never gets there, and all that is done to it from now on fails.
#[expect(unsafe_code, reason = "no library knows this request")]
pub(crate) fn shut_down_file_system(folder: &File, journal: Journal) -> io::Result<()> {
    /// `FS_IOC_SHUTDOWN`, which is `_IOR('X', 125, __u32)`.
    const REQUEST: libc::c_ulong = 0x8004_587d;
    let flags: u32 = match journal {
        Journal::Written => 1,
        Journal::Lost => 2,
    };
    // SAFETY: the descriptor is open, and the request reads the number behind the pointer.
    let result = unsafe { libc::ioctl(folder.as_raw_fd(), REQUEST as libc::Ioctl, &raw const flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// How many files the harness may have open, once it has asked for as many as it is allowed.
pub(crate) fn most_files() -> usize {
    let limit = getrlimit(Resource::Nofile);
    // If this is refused, the limit stays as it was.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |most| most as usize)
}

/// Does something that takes its time, without holding up the tasks of a runtime around
/// it that has other threads.
pub(crate) fn blocking<T>(act: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) { tokio::task::block_in_place(act) } else { act() }
}
