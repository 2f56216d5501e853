//! Layout of the control file: 8-byte words in native byte order, which the harness writes and a node's
//! process reads.
//!
//! Both sides compile this file, so they cannot disagree. It must contain only the indexes of the words and
//! their meanings.

use std::ffi::CStr;

/// Number of words in the file.
pub(crate) const WORDS: usize = 24;

/// The value at [`MAGIC`], which identifies this exact layout.
pub(crate) const MAGIC_VALUE: u64 = 0x6b76_746f_7274_0002;

/// Index of the magic number that marks a control file.
pub(crate) const MAGIC: usize = 0;
/// Signed wall clock offset in seconds.
pub(crate) const CLOCK_OFFSET: usize = 1;
/// Bitmask of the directories targeted by disk faults, such as [`DIR_LOG`]. 0 disables them, whatever else is
/// set.
pub(crate) const TARGET_DIRS: usize = 2;
/// Writes per thousand that fail with EIO.
pub(crate) const WRITE_ERROR_PER_MILLE: usize = 3;
/// Number of upcoming writes that fail with EIO.
pub(crate) const WRITE_ERRORS: usize = 4;
/// If non-zero, a failed write is torn: half of it reaches the file.
pub(crate) const TORN: usize = 5;
/// Fsyncs per thousand that fail with EIO.
pub(crate) const SYNC_ERROR_PER_MILLE: usize = 6;
/// Number of upcoming fsyncs that fail with EIO.
pub(crate) const SYNC_ERRORS: usize = 7;
/// If non-zero, only [`FREE_BYTES`] more can be written before writes fail with ENOSPC.
pub(crate) const SPACE_LIMITED: usize = 8;
/// Remaining disk space in bytes.
pub(crate) const FREE_BYTES: usize = 9;
/// Delay added to each fsync, in microseconds.
pub(crate) const SYNC_DELAY_MICROS: usize = 10;
/// Delay added to each write, in microseconds.
pub(crate) const WRITE_DELAY_MICROS: usize = 11;
/// The random seed.
pub(crate) const SEED: usize = 12;

/// If non-zero, fsyncs succeed without doing anything.
pub(crate) const SKIP_SYNCS: usize = 13;

/// Source IPv4 address of outgoing connections, as a number; 0 for any.
pub(crate) const ADDRESS: usize = 14;

/// The errno with which writes to the archive fail; 0 for none.
pub(crate) const ARCHIVE_ERROR: usize = 15;

/// Counter kept by the node: writes that failed with EIO, plus all failures in the archive.
pub(crate) const FAILED_WRITES: usize = 16;
/// Counter kept by the node: fsyncs that failed with EIO.
pub(crate) const FAILED_SYNCS: usize = 17;
/// Counter kept by the node: writes that failed with ENOSPC.
pub(crate) const ENOSPC_WRITES: usize = 18;
/// Counter kept by the node: writes and fsyncs that were delayed.
pub(crate) const DELAYED: usize = 19;
/// Counter kept by the node: clock reads that returned a shifted time.
pub(crate) const CLOCK_READS: usize = 20;

/// Delay added to each write to the archive, in microseconds.
pub(crate) const ARCHIVE_DELAY_MICROS: usize = 21;

/// Files under `log/`.
pub(crate) const DIR_LOG: u64 = 1;
/// Files under `state/`.
pub(crate) const DIR_STATE: u64 = 2;
/// All other files in the data directory.
pub(crate) const DIR_OTHER: u64 = 4;

/// Environment variable with the path of the control file.
pub(crate) const ENV_CONTROL: &CStr = c"KVORUM_TORTURE_CONTROL";
/// Environment variable with the canonical path of the data directory.
pub(crate) const ENV_DATA: &CStr = c"KVORUM_TORTURE_DATA";
/// Optional environment variable with the canonical path of the archive directory.
pub(crate) const ENV_ARCHIVE: &CStr = c"KVORUM_TORTURE_ARCHIVE";
