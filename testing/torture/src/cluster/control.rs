//! The control file through which disk faults and clock jumps are injected into a node.
//!
//! The `LD_PRELOAD` library in the node's process maps the file into memory, so a change takes effect with
//! the next intercepted call.

use std::fmt;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::layout;

/// The directories that a disk fault affects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultDirs {
    /// The Raft log.
    pub log: bool,
    /// The state machine.
    pub state: bool,
    /// Everything else in the data directory: snapshots and identity.
    pub other: bool,
}

impl FaultDirs {
    /// Selects the whole data directory.
    pub fn all() -> Self {
        Self { log: true, state: true, other: true }
    }

    fn union(self, other: Self) -> Self {
        Self {
            log: self.log || other.log,
            state: self.state || other.state,
            other: self.other || other.other,
        }
    }

    fn bits(self) -> u64 {
        let bit = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
        bit(self.log, layout::DIR_LOG)
            | bit(self.state, layout::DIR_STATE)
            | bit(self.other, layout::DIR_OTHER)
    }
}

/// A fault in a node's access to the backup archive, which is not on the node's own disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFault {
    /// Writes fail with `EIO`.
    WriteError,
    /// Writes fail with `ENOSPC`.
    Full,
    /// Each write is delayed by this much.
    Slow(Duration),
}

impl ArchiveFault {
    /// Returns the control words: the errno for writes, and their delay in microseconds.
    fn words(self) -> (u64, u64) {
        match self {
            Self::WriteError => (libc::EIO as u64, 0),
            Self::Full => (libc::ENOSPC as u64, 0),
            Self::Slow(delay) => (0, delay.as_micros() as u64),
        }
    }
}

/// The faults injected into a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// The affected directories.
    pub dirs: FaultDirs,
    /// Write failures per 1,000 writes.
    pub write_error_per_mille: u64,
    /// Number of upcoming writes that fail.
    pub write_errors: u64,
    /// Whether half of a failing write reaches the file (a torn write).
    pub torn: bool,
    /// Sync failures per 1,000 syncs.
    pub sync_error_per_mille: u64,
    /// Number of upcoming syncs that fail.
    pub sync_errors: u64,
    /// Free space in bytes; `None` is unlimited.
    pub free_bytes: Option<u64>,
    /// Whether syncs succeed without doing anything.
    pub ignore_syncs: bool,
    /// Extra latency of each sync.
    pub sync_delay: Duration,
    /// Extra latency of each write.
    pub write_delay: Duration,
    /// The archive fault, which is independent of `dirs`.
    pub archive: Option<ArchiveFault>,
}

impl DiskFaults {
    /// Combines two sets of faults.
    #[must_use]
    pub fn merge(&self, other: &Self) -> Self {
        let free_limits = [self.free_bytes, other.free_bytes];
        Self {
            dirs: self.dirs.union(other.dirs),
            write_error_per_mille: self.write_error_per_mille.max(other.write_error_per_mille),
            write_errors: self.write_errors.max(other.write_errors),
            torn: self.torn || other.torn,
            sync_error_per_mille: self.sync_error_per_mille.max(other.sync_error_per_mille),
            sync_errors: self.sync_errors.max(other.sync_errors),
            free_bytes: free_limits.into_iter().flatten().min(),
            ignore_syncs: self.ignore_syncs || other.ignore_syncs,
            sync_delay: self.sync_delay.max(other.sync_delay),
            write_delay: self.write_delay.max(other.write_delay),
            archive: self.archive.or(other.archive),
        }
    }

    /// Returns whether a node may exit because of these faults.
    pub fn allows_exit(&self) -> bool {
        self.write_error_per_mille > 0
            || self.write_errors > 0
            || self.sync_error_per_mille > 0
            || self.sync_errors > 0
            || self.free_bytes.is_some()
    }
}

/// Counters of the faults that the preload library injected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Writes that failed.
    pub failed_writes: u64,
    /// Syncs that failed.
    pub failed_syncs: u64,
    /// Writes rejected for lack of space.
    pub no_space_writes: u64,
    /// Writes and syncs that were delayed.
    pub delayed: u64,
    /// Clock reads that returned a shifted time.
    pub clock_reads: u64,
}

impl FaultCounts {
    /// Returns the increase since `before`.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        Self {
            failed_writes: self.failed_writes - before.failed_writes,
            failed_syncs: self.failed_syncs - before.failed_syncs,
            no_space_writes: self.no_space_writes - before.no_space_writes,
            delayed: self.delayed - before.delayed,
            clock_reads: self.clock_reads - before.clock_reads,
        }
    }
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} writes and {} syncs failed, {} writes hit a full disk, {} calls delayed",
            self.failed_writes, self.failed_syncs, self.no_space_writes, self.delayed
        )
    }
}

/// The control file of one node.
#[derive(Debug)]
pub struct ControlFile {
    file: File,
}

impl ControlFile {
    /// Creates a control file with no faults. `seed` seeds the preload library's RNG.
    pub fn create(path: &Path, seed: u64) -> Result<Self> {
        let context = || format!("the control file {}", path.display());
        let file = File::options().create(true).truncate(true).read(true).write(true).open(path);
        let file = file.with_context(context)?;
        file.set_len((layout::WORDS * size_of::<u64>()) as u64).with_context(context)?;
        let control = Self { file };
        control.set(layout::SEED, seed)?;
        control.set(layout::MAGIC, layout::MAGIC_VALUE)?;
        Ok(control)
    }

    /// Sets the source address of the process's outgoing connections.
    pub fn set_address(&self, address: Ipv4Addr) -> Result<()> {
        self.set(layout::ADDRESS, u32::from(address).into())
    }

    /// Sets the wall clock's offset from the system clock.
    pub fn set_clock(&self, seconds: i64) -> Result<()> {
        self.set(layout::CLOCK_OFFSET, seconds.cast_unsigned())
    }

    /// Replaces the current disk faults with `faults`.
    pub fn set_disk(&self, faults: &DiskFaults) -> Result<()> {
        let (archive_error, archive_delay) = faults.archive.map_or((0, 0), ArchiveFault::words);
        // Disable all faults while the words are inconsistent.
        self.set(layout::TARGET_DIRS, 0)?;
        for (word_index, value) in [
            (layout::WRITE_ERROR_PER_MILLE, faults.write_error_per_mille),
            (layout::WRITE_ERRORS, faults.write_errors),
            (layout::TORN, u64::from(faults.torn)),
            (layout::SYNC_ERROR_PER_MILLE, faults.sync_error_per_mille),
            (layout::SYNC_ERRORS, faults.sync_errors),
            (layout::SPACE_LIMITED, u64::from(faults.free_bytes.is_some())),
            (layout::FREE_BYTES, faults.free_bytes.unwrap_or(0)),
            (layout::SKIP_SYNCS, u64::from(faults.ignore_syncs)),
            (layout::SYNC_DELAY_MICROS, faults.sync_delay.as_micros() as u64),
            (layout::WRITE_DELAY_MICROS, faults.write_delay.as_micros() as u64),
            (layout::ARCHIVE_ERROR, archive_error),
            (layout::ARCHIVE_DELAY_MICROS, archive_delay),
        ] {
            self.set(word_index, value)?;
        }
        self.set(layout::TARGET_DIRS, faults.dirs.bits())
    }

    /// Returns the counters, accumulated over all of the node's processes.
    pub fn counts(&self) -> Result<FaultCounts> {
        Ok(FaultCounts {
            failed_writes: self.get(layout::FAILED_WRITES)?,
            failed_syncs: self.get(layout::FAILED_SYNCS)?,
            no_space_writes: self.get(layout::ENOSPC_WRITES)?,
            delayed: self.get(layout::DELAYED)?,
            clock_reads: self.get(layout::CLOCK_READS)?,
        })
    }

    fn set(&self, word_index: usize, value: u64) -> Result<()> {
        let written = self.file.write_all_at(&value.to_ne_bytes(), (word_index * size_of::<u64>()) as u64);
        written.context("writing a control file")
    }

    fn get(&self, word_index: usize) -> Result<u64> {
        let mut word = [0; size_of::<u64>()];
        let read = self.file.read_exact_at(&mut word, (word_index * size_of::<u64>()) as u64);
        read.context("reading a control file")?;
        Ok(u64::from_ne_bytes(word))
    }
}
