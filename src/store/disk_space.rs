//! Disk space of the data directory and the Raft log: free space, reserve, ballast and backend quota.
//!
//! Freeing space takes space: a delete is a log entry, and compaction writes new files before it removes old
//! ones. Part of the disk is therefore a reserve, which writes that add data may not use. Other programs can
//! fill the disk too, so there is also a small ballast file, which is deleted if startup finds no free space. A second
//! one holds the space for the unflushed writes of a large write buffer, and is deleted as soon as space gets short.
//! This module knows nothing of alarms or members.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvorum_api::LowDisk;
use kvorum_core::error::StorageError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::StateMachineStore;
use super::data_dir::BALLAST;

/// Maximum ballast size, enough to flush the log's memtables when it is opened.
const MAX_BALLAST_BYTES: u64 = 64 << 20;
/// Name of the file in the data directory that holds the space for flushing a large write buffer.
const FLUSH_BALLAST: &str = "BALLAST.flush";
/// That file grows in steps of this size. Less than one step is left to the free space, as with a small write buffer.
const FLUSH_BALLAST_STEP: u64 = 32 << 20;
/// Bytes that deletions may take between two refreshes however full the disk is, so that locks are still released.
const MIN_SPARE_BYTES: u64 = 32 << 10;
/// The reserve is at most the disk size divided by this, so that small disks stay usable.
const RESERVE_DIVISOR: u64 = 8;
/// The default reserve is the state's size divided by this, within the following bounds.
const STATE_DIVISOR: u64 = 2;
const MIN_DEFAULT_RESERVE: u64 = 256 << 20;
const MAX_DEFAULT_RESERVE: u64 = 2 << 30;
/// Interval between measurements of the node's own files on a nearly full disk, while its level is unchanged.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Free and total space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes available to this process.
    pub free: u64,
    /// Total bytes.
    pub total: u64,
}

impl DiskUsage {
    /// Queries the file system that holds `path`.
    ///
    /// # Errors
    /// [`StorageError`] if `statvfs` fails.
    #[cfg(not(feature = "simulation"))]
    pub fn query(path: &Path) -> Result<Self, StorageError> {
        let found = rustix::fs::statvfs(path)
            .map_err(|error| StorageError::file("querying the free space of", path, &error.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self { free: bytes(found.f_bavail), total: bytes(found.f_blocks) })
    }

    /// Queries the simulated disk that holds `path`.
    #[cfg(feature = "simulation")]
    pub fn query(path: &Path) -> Result<Self, StorageError> {
        let (free, total) = crate::simulation::world().disk_usage(path);
        Ok(Self { free, total })
    }
}

/// Free space relative to the reserve, ordered from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// So little is free that even a delete may be too much, because deleted data is retained until
    /// compaction.
    Critical,
    /// The reserve is in use.
    Low,
    /// The reserve is intact, but little else is free.
    Tight,
    /// There is enough free space.
    Ample,
}

impl Level {
    fn new(free: u64, reserve: u64) -> Self {
        match free {
            _ if free < reserve / 4 => Self::Critical,
            _ if free < reserve => Self::Low,
            _ if free < min_ample_bytes(reserve) => Self::Tight,
            _ => Self::Ample,
        }
    }
}

/// Returns the least free space that is [`Level::Ample`].
fn min_ample_bytes(reserve: u64) -> u64 {
    reserve.saturating_add(reserve / 2)
}

impl From<LowDisk> for Level {
    fn from(disk: LowDisk) -> Self {
        Self::new(disk.free_bytes, disk.reserve_bytes)
    }
}

/// The free space of a member, as limits on the [copied bytes](kvorum_mvcc::Store::copied_bytes) of the store.
///
/// They stay valid as entries are applied, because those advance the count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceReport {
    /// The member's applied index at the time.
    pub applied: u64,
    /// The limit for any command. Below half of the reserve, it admits only small deletions.
    pub limit: u64,
    /// The limit for the remaining keys of expired or revoked leases. It leaves those small deletions to other leases,
    /// and to an operator who frees the disk.
    pub background_limit: u64,
    /// Free bytes on its fullest disk.
    pub free: u64,
    /// The reserve of that disk, in bytes.
    pub reserve: u64,
}

impl SpaceReport {
    /// The report of a disk that has not been measured yet.
    pub const UNLIMITED: Self =
        Self { applied: 0, limit: u64::MAX, background_limit: u64::MAX, free: u64::MAX, reserve: 0 };

    /// Returns the level of the member's fullest disk.
    pub fn level(&self) -> Level {
        Level::new(self.free, self.reserve)
    }
}

/// Returns how many of the `free` bytes deletions may take until the next refresh: in bulk, and in small amounts.
///
/// They get half of what is available, because RocksDB needs as much again to compact the new files.
fn spare_bytes(free: u64, reserve: u64) -> (u64, u64) {
    let above = |kept| free.saturating_sub(kept) / 2;
    (above(reserve / 2), above(reserve / 8).clamp(MIN_SPARE_BYTES, (reserve / 64).max(1 << 20)))
}

/// Tracks the free space of a directory's disk.
#[derive(Debug)]
pub struct DiskSpace {
    dir: PathBuf,
    reserve: AtomicU64,
    is_reserve_fixed: bool,
    /// Cleared once the file system has rejected `fallocate` as unsupported.
    can_allocate: AtomicBool,
    /// Free bytes at the last refresh.
    free: AtomicU64,
    total: AtomicU64,
    /// The disk that holds the Raft log, if it is another one.
    log: Option<Box<Self>>,
    report: Mutex<SpaceReport>,
    /// The last measurement and its time, while the disk is nearly full.
    low: Mutex<Option<(Instant, LowDisk)>>,
}

impl DiskSpace {
    /// Opens the disk that holds `dir`, with a reserve of `wanted` bytes or an eighth of the disk, whichever
    /// is less. If that is `None`, the reserve is that of an empty state, and [follows](Self::fit_reserve) its size.
    ///
    /// # Errors
    /// [`StorageError`] if the file system cannot be queried.
    pub fn open(dir: &Path, wanted: Option<u64>) -> Result<Self, StorageError> {
        let usage = DiskUsage::query(dir)?;
        let reserve = wanted.unwrap_or(MIN_DEFAULT_RESERVE).min(usage.total / RESERVE_DIVISOR);
        Ok(Self { is_reserve_fixed: wanted.is_some(), ..Self::with(dir, reserve, usage) })
    }

    /// Creates a tracker for the disk that holds `dir`, with the given reserve and usage.
    pub(crate) fn with(dir: &Path, reserve: u64, DiskUsage { free, total }: DiskUsage) -> Self {
        Self {
            dir: dir.into(),
            reserve: AtomicU64::new(reserve),
            is_reserve_fixed: true,
            can_allocate: AtomicBool::new(true),
            free: AtomicU64::new(free),
            total: AtomicU64::new(total),
            log: None,
            low: Mutex::default(),
            report: Mutex::new(SpaceReport::UNLIMITED),
        }
    }

    /// Also tracks the disk of the Raft log in `dir`, if it is another one. Its reserve is as for [`Self::open`].
    ///
    /// # Errors
    /// [`StorageError`] if the file system cannot be queried.
    pub fn with_log_in(self, dir: &Path, wanted: Option<u64>) -> Result<Self, StorageError> {
        // A project quota gives a directory its own size on the same device.
        let identity = |disk: &Self| (fs::metadata(&disk.dir).map(|it| it.dev()).ok(), disk.usage().total);
        let log = Some(Self::open(dir, wanted)?).filter(|log| identity(log) != identity(&self));
        Ok(Self { log: log.map(Box::new), ..self })
    }

    /// Returns the disk that holds the Raft log, which may be this one.
    pub fn log_disk(&self) -> &Self {
        self.log.as_deref().unwrap_or(self)
    }

    /// Returns this disk, and that of the Raft log if it is another one.
    pub fn disks(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.log.as_deref())
    }

    /// Returns the one of [`Self::disks`] that has the lowest level.
    pub fn fullest(&self) -> &Self {
        self.disks().min_by_key(|disk| disk.level()).unwrap_or(self)
    }

    /// Caps `wanted` at the smaller disk's size divided by `share`. The cap is at least a megabyte, below which nothing
    /// works well.
    pub fn capped(&self, share: u64, wanted: u64) -> u64 {
        wanted.min((self.usage().total.min(self.log_disk().usage().total) / share).max(1 << 20))
    }

    /// Returns the reserve in bytes.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    /// Sizes the reserve for a state of `state_bytes`, unless it is configured.
    pub fn fit_reserve(&self, state_bytes: u64) {
        if !self.is_reserve_fixed {
            let wanted = (state_bytes / STATE_DIVISOR).clamp(MIN_DEFAULT_RESERVE, MAX_DEFAULT_RESERVE);
            self.reserve.store(wanted.min(self.usage().total / RESERVE_DIVISOR), Ordering::Relaxed);
        }
    }

    /// Like [`Self::fit_reserve`], for a running node. A deletion first grows the state and then shrinks it, before any
    /// space is free. If the thresholds followed that on a full disk, the alarm would flap.
    fn refit_reserve(&self, state_bytes: u64) {
        match self.level() {
            Level::Ample => self.fit_reserve(state_bytes),
            // Otherwise a restart would make up for the growth, and raise the alarm.
            Level::Tight if state_bytes / STATE_DIVISOR > self.reserve() => self.fit_reserve(state_bytes),
            Level::Tight | Level::Low | Level::Critical => {}
        }
    }

    /// Queries the file system and caches the result. Blocks.
    ///
    /// # Errors
    /// [`StorageError`] if the file system cannot be queried.
    pub fn refresh(&self) -> Result<DiskUsage, StorageError> {
        let usage = DiskUsage::query(&self.dir)?;
        self.free.store(usage.free, Ordering::Relaxed);
        self.total.store(usage.total, Ordering::Relaxed);
        Ok(usage)
    }

    /// Refreshes all [`Self::disks`], and updates the report for `state_machine`.
    ///
    /// # Errors
    /// [`StorageError`] if the file system cannot be queried.
    pub fn refresh_report(&self, state_machine: &StateMachineStore) -> Result<(), StorageError> {
        let store = state_machine.mvcc();
        let applied = state_machine.applied_index().load(Ordering::Acquire);
        if let Some(log) = self.log.as_deref() {
            log.refresh()?;
        }

        // In this order, data that is written or flushed meanwhile counts twice instead of not at all.
        let copied = store.copied_bytes();
        let unflushed = store.memory_bytes().write_buffers;
        self.refresh()?;
        let free = self.release_flush_ballast_if_short()?.free;

        let state_bytes = store.disk_bytes();
        for disk in self.disks() {
            disk.refit_reserve(state_bytes);
        }

        // The limits are on the total of copied bytes, so they also count the commands applied after this report.
        let (bulk, small) = spare_bytes(free.saturating_sub(unflushed), self.reserve());
        // A node that applies nothing needs no space for it, and its count may be that of an empty state.
        let limit =
            |bytes| if state_machine.apply_halted() { u64::MAX } else { copied.saturating_add(bytes) };
        let [limit, background_limit] = [bulk.max(small), bulk].map(limit);

        let fullest = self.fullest();
        *self.report.lock() = SpaceReport {
            applied,
            limit,
            background_limit,
            free: fullest.usage().free,
            reserve: fullest.reserve(),
        };
        Ok(())
    }

    /// Returns the last report.
    pub fn report(&self) -> SpaceReport {
        *self.report.lock()
    }

    /// Returns the usage at the last refresh.
    pub fn usage(&self) -> DiskUsage {
        DiskUsage { free: self.free.load(Ordering::Relaxed), total: self.total.load(Ordering::Relaxed) }
    }

    /// Returns the level at the last refresh.
    pub fn level(&self) -> Level {
        Level::new(self.usage().free, self.reserve())
    }

    /// Returns how many bytes could be written at the last refresh without leaving [`Level::Ample`]. Files that the
    /// node can do without must fit in them.
    pub fn surplus_bytes(&self) -> u64 {
        self.usage().free.saturating_sub(min_ample_bytes(self.reserve()))
    }

    /// Measures how much of each nearly full disk the files in the node's `dirs` take. Blocks.
    pub fn measure_low_disks(&self, dirs: &[PathBuf]) {
        for (position, disk) in self.disks().enumerate() {
            let (DiskUsage { free, total }, level) = (disk.usage(), disk.level());
            let is_current =
                |(at, it): (Instant, LowDisk)| at.elapsed() < MEASURE_INTERVAL && Level::from(it) == level;
            if disk.low.lock().is_some_and(is_current) {
                continue;
            }
            let low = (free / 2 < disk.reserve()).then(|| LowDisk {
                is_log_disk: position > 0,
                free_bytes: free,
                reserve_bytes: disk.reserve(),
                used_bytes: total.saturating_sub(free),
                own_bytes: disk.allocated_bytes(dirs),
            });
            *disk.low.lock() = low.map(|low| (Instant::now(), low));
        }
    }

    /// Returns the space that the ballast and the files in `dirs` take on this disk. Hard links count once.
    fn allocated_bytes(&self, dirs: &[PathBuf]) -> u64 {
        let device = fs::metadata(&self.dir).map(|it| it.dev()).ok();
        let mut paths = [dirs, &[self.ballast(), self.dir.join(FLUSH_BALLAST)]].concat();
        let mut blocks = BTreeMap::new();
        while let Some(path) = paths.pop() {
            // Files disappear meanwhile.
            let Some(file) = fs::metadata(&path).ok().filter(|it| Some(it.dev()) == device) else { continue };
            if blocks.insert(file.ino(), file.blocks()).is_none() && file.is_dir() {
                paths.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        blocks.values().sum::<u64>() * 512
    }

    /// Returns the disks on which less than twice the reserve was free at the last measurement.
    pub fn low_disks(&self) -> Vec<LowDisk> {
        self.disks().filter_map(|disk| disk.low.lock().map(|(_, low)| low)).collect()
    }

    /// Returns the lowest level among the disks that hold mostly the node's own data.
    pub fn own_level(&self) -> Level {
        self.low_disks()
            .into_iter()
            .filter(LowDisk::is_mostly_own)
            .map(Level::from)
            .min()
            .unwrap_or(Level::Ample)
    }

    fn ballast(&self) -> PathBuf {
        self.dir.join(BALLAST)
    }

    fn ballast_bytes(&self) -> u64 {
        (self.reserve() / 4).min(MAX_BALLAST_BYTES)
    }

    /// Grows the flush ballast to cover `unflushed_bytes`, if the disk had ample space for that at the last refresh. It
    /// does not shrink after a flush, because the write buffer fills again.
    ///
    /// # Errors
    /// As for [`Self::ensure_ballast`].
    pub fn grow_flush_ballast(&self, unflushed_bytes: u64) -> Result<(), StorageError> {
        let bytes = unflushed_bytes - unflushed_bytes % FLUSH_BALLAST_STEP;
        // Enough is left afterwards that it is not released again at once.
        let has_room = self.usage().free >= self.reserve().saturating_add(4 * bytes);
        if bytes == 0 || !has_room || bytes <= self.flush_ballast_bytes() {
            return Ok(());
        }
        self.allocate_ballast(&self.dir.join(FLUSH_BALLAST), bytes, allocate)
    }

    /// Deletes the flush ballast if less than twice its size was free beyond the reserve at the last refresh. Returns the
    /// usage afterwards. Call it at startup too, because the replayed writes need the same space.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn release_flush_ballast_if_short(&self) -> Result<DiskUsage, StorageError> {
        let bytes = self.flush_ballast_bytes();
        if bytes == 0 || self.usage().free >= self.reserve().saturating_add(2 * bytes) {
            return Ok(self.usage());
        }
        let path = self.dir.join(FLUSH_BALLAST);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StorageError::file("removing", path, &error))
            }
            Ok(()) | Err(_) => self.refresh(),
        }
    }

    fn flush_ballast_bytes(&self) -> u64 {
        fs::metadata(self.dir.join(FLUSH_BALLAST)).map_or(0, |file| file.len())
    }

    /// Deletes the ballast if less than its size is free. Call it at startup, before any other write.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn release_ballast_if_full(&self) -> Result<(), StorageError> {
        let free = self.usage().free;
        if free >= self.ballast_bytes() {
            return Ok(());
        }

        let path = self.ballast();
        let ballast = fs::metadata(&path).map_or(0, |ballast| ballast.len());
        match fs::remove_file(&path) {
            Ok(()) => {
                tracing::warn!(
                    code = "disk_full",
                    free,
                    ballast,
                    "disk is full; deleted the ballast file to be able to start"
                );
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let dir = self.dir.display();
                tracing::warn!(
                    code = "disk_full",
                    free,
                    dir = %dir,
                    "disk is full; free some space if the node fails to start"
                );
                Ok(())
            }
            Err(error) => Err(StorageError::file("removing", path, &error)),
        }
    }

    /// Creates the ballast if it is missing and the disk is filling up but can still hold it. A disk with
    /// plenty of space needs none.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors. No file is left behind. A file system without `fallocate` fails only once.
    pub fn ensure_ballast(&self) -> Result<(), StorageError> {
        self.ensure_ballast_with(allocate)
    }

    fn ensure_ballast_with(&self, allocate: fn(&File, u64) -> io::Result<()>) -> Result<(), StorageError> {
        let free = self.usage().free;
        let path = self.ballast();
        let bytes = self.ballast_bytes();
        let create_range = self.reserve().saturating_mul(2)..=self.reserve().saturating_mul(8);
        if bytes == 0 || !create_range.contains(&free) || path.exists() {
            return Ok(());
        }
        self.allocate_ballast(&path, bytes, allocate)
    }

    fn allocate_ballast(
        &self,
        path: &Path,
        bytes: u64,
        allocate: fn(&File, u64) -> io::Result<()>,
    ) -> Result<(), StorageError> {
        if !self.can_allocate.load(Ordering::Relaxed) {
            return Ok(());
        }
        File::create(path).and_then(|file| allocate(&file, bytes)).map_err(|error| {
            // A file without allocated blocks would be mistaken for a ballast.
            let _ = fs::remove_file(path);
            self.can_allocate.store(error.kind() != io::ErrorKind::Unsupported, Ordering::Relaxed);
            StorageError::file("allocating space for", path, &error)
        })
    }
}

/// The backend quota: a limit on the state's size, independent of the disk size.
#[derive(Debug)]
pub struct BackendQuota {
    limit: u64,
    /// The state's size at the last refresh.
    used: AtomicU64,
    /// Time of the last refresh.
    refreshed_at: Mutex<Option<Instant>>,
}

impl BackendQuota {
    /// Creates a quota of `limit` bytes; zero means unlimited.
    pub fn new(limit: u64) -> Self {
        Self { limit, used: AtomicU64::new(0), refreshed_at: Mutex::default() }
    }

    /// Records the state's current size. `used` is only called if there is a limit.
    ///
    /// Up to `obsolete` bytes of it are about to be freed. If they explain the excess, the size counts as the limit,
    /// which neither raises nor disarms the alarm.
    pub fn refresh(&self, used: impl FnOnce() -> u64, obsolete: impl FnOnce() -> u64) {
        if self.limit > 0 {
            let used = used();
            let is_garbage = used > self.limit && used - self.limit <= obsolete();
            self.used.store(if is_garbage { self.limit } else { used }, Ordering::Relaxed);
        }
    }

    /// Returns whether `interval` has passed since this last returned `true`.
    pub fn is_due(&self, interval: Duration) -> bool {
        let mut refreshed_at = self.refreshed_at.lock();
        let is_due = refreshed_at.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            *refreshed_at = Some(Instant::now());
        }
        is_due
    }

    /// Returns the size at the last refresh and the limit, or `None` if there is no limit.
    pub fn read(&self) -> Option<(u64, u64)> {
        (self.limit > 0).then(|| (self.used.load(Ordering::Relaxed), self.limit))
    }

    /// Returns the level as for a disk whose reserve starts at the limit. It is only ample again once an
    /// eighth is free, because unflushed data shrinks when it is written to files.
    pub fn level(&self) -> Level {
        match self.read() {
            Some((used, limit)) if used > limit => Level::Low,
            Some((used, limit)) if used > limit - limit / 8 => Level::Tight,
            Some(_) | None => Level::Ample,
        }
    }
}

#[cfg(not(feature = "simulation"))]
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    file.sync_all()
}

#[cfg(feature = "simulation")]
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    file.set_len(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(dir: &Path, reserve: u64) -> DiskSpace {
        DiskSpace::with(dir, reserve, DiskUsage { free: 0, total: 1 << 40 })
    }

    fn set_free(space: &DiskSpace, free: u64) {
        space.free.store(free, Ordering::Relaxed);
    }

    #[test]
    fn bulk_deletions_leave_half_of_the_reserve() {
        let spare = |free: u64| <[u64; 2]>::from(spare_bytes(free << 20, 256 << 20)).map(|bytes| bytes >> 20);
        assert_eq!([1_128, 256, 128, 34, 32].map(spare), [[500, 4], [64, 4], [0, 4], [0, 1], [0, 0]]);
        assert_eq!(spare_bytes(0, 256 << 20), (0, MIN_SPARE_BYTES));
    }

    #[test]
    fn reserve_is_capped_at_eighth_of_disk() {
        let dir = tempfile::tempdir().unwrap();
        let total = DiskUsage::query(dir.path()).unwrap().total;
        assert_eq!(DiskSpace::open(dir.path(), Some(5)).unwrap().reserve(), 5);
        assert_eq!(DiskSpace::open(dir.path(), Some(u64::MAX)).unwrap().reserve(), total / 8);
        assert!(DiskSpace::open(&dir.path().join("absent"), Some(5)).is_err());
    }

    #[test]
    fn log_disk_counts_only_if_it_is_another_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut space =
            DiskSpace::open(dir.path(), Some(5)).unwrap().with_log_in(dir.path(), Some(5)).unwrap();
        assert_eq!(space.disks().count(), 1);
        space.log = Some(DiskSpace::with(dir.path(), MIB, DiskUsage { free: 0, total: 8 * MIB }).into());
        assert_eq!(space.capped(2, u64::MAX), 4 * MIB);
        assert_eq!((space.level(), space.fullest().level()), (Level::Ample, Level::Critical));
    }

    #[test]
    fn own_data_counts_hard_links_once_and_no_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        fs::create_dir_all(state.join("1")).unwrap();
        for path in [state.join("1/file"), dir.path().join("other")] {
            allocate(&File::create(path).unwrap(), 2 * MIB).unwrap();
        }
        fs::hard_link(state.join("1/file"), state.join("link")).unwrap();
        for (used, level) in [(3 * MIB, Level::Critical), (5 * MIB, Level::Ample)] {
            let space = DiskSpace::with(dir.path(), MIB, DiskUsage { free: 0, total: used });
            space.measure_low_disks(std::slice::from_ref(&state));
            assert_eq!(space.own_level(), level, "{:?}", space.low_disks());
        }
    }

    #[test]
    fn level_thresholds_are_fractions_of_reserve() {
        let space = space(Path::new("/"), 100);
        for (free, level) in [
            (0, Level::Critical),
            (24, Level::Critical),
            (25, Level::Low),
            (99, Level::Low),
            (100, Level::Tight),
            (149, Level::Tight),
            (150, Level::Ample),
        ] {
            set_free(&space, free);
            assert_eq!(space.level(), level, "{free}");
        }
    }

    #[test]
    fn quota_level_is_ample_once_an_eighth_is_free() {
        let quota = BackendQuota::new(80);
        for (used, level) in [
            (0, Level::Ample),
            (70, Level::Ample),
            (71, Level::Tight),
            (80, Level::Tight),
            (81, Level::Low),
            (u64::MAX, Level::Low),
        ] {
            quota.refresh(|| used, || 0);
            assert_eq!((quota.level(), quota.read()), (level, Some((used, 80))));
        }
        for (obsolete, level) in [(19, Level::Low), (20, Level::Tight), (100, Level::Tight)] {
            quota.refresh(|| 100, || obsolete);
            assert_eq!(quota.level(), level, "{obsolete} bytes of garbage");
        }
        let unbounded = BackendQuota::new(0);
        unbounded.refresh(|| unreachable!("the size is not needed without a limit"), || 0);
        assert_eq!((unbounded.level(), unbounded.read()), (Level::Ample, None));
    }

    #[test]
    fn zero_reserve_disables_levels_and_ballast() {
        let dir = tempfile::tempdir().unwrap();
        let space = space(dir.path(), 0);
        assert_eq!(space.level(), Level::Ample);
        space.ensure_ballast().unwrap();
        space.release_ballast_if_full().unwrap();
        assert!(!dir.path().join(BALLAST).exists());
    }

    #[test]
    fn ballast_is_created_as_disk_fills_and_released_when_full() {
        let dir = tempfile::tempdir().unwrap();
        let (path, space) = (dir.path().join(BALLAST), space(dir.path(), 4 * MIB));
        for free in [0, 7 * MIB, 33 * MIB] {
            set_free(&space, free);
            space.ensure_ballast().unwrap();
            assert!(!path.exists(), "{free}");
        }
        set_free(&space, 8 * MIB);
        space.ensure_ballast().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), MIB);
        set_free(&space, MIB);
        space.release_ballast_if_full().unwrap();
        assert!(path.exists(), "enough space is free");
        set_free(&space, MIB - 1);
        space.release_ballast_if_full().unwrap();
        assert!(!path.exists());
        // With no ballast left to release, startup still proceeds.
        space.release_ballast_if_full().unwrap();
    }

    #[test]
    fn flush_ballast_covers_the_unflushed_writes_until_space_is_short() {
        let dir = tempfile::tempdir().unwrap();
        let space = space(dir.path(), 100 * MIB);
        for (free, unflushed, expected) in [
            (9_000, 31, 0),
            (227, 40, 0),
            (228, 40, 32),
            (9_000, 70, 64),
            (9_000, 0, 64),
            (228, 100, 64),
            (227, 100, 0),
        ] {
            set_free(&space, free * MIB);
            space.release_flush_ballast_if_short().unwrap();
            set_free(&space, free * MIB);
            space.grow_flush_ballast(unflushed * MIB).unwrap();
            assert_eq!(space.flush_ballast_bytes(), expected * MIB, "{free} MiB free, {unflushed} unflushed");
        }
    }

    #[test]
    fn only_an_ample_disk_has_a_surplus() {
        let disk = |free| DiskSpace::with(Path::new("."), 100, DiskUsage { free, total: 1_000 });
        assert_eq!((disk(149).level(), disk(149).surplus_bytes()), (Level::Tight, 0));
        assert_eq!((disk(160).level(), disk(160).surplus_bytes()), (Level::Ample, 10));
    }

    fn with_default_reserve(free_mib: u64, total_mib: u64) -> DiskSpace {
        let space = DiskSpace::open(Path::new("."), None).unwrap();
        set_free(&space, free_mib * MIB);
        space.total.store(total_mib * MIB, Ordering::Relaxed);
        space
    }

    #[test]
    fn only_the_default_reserve_grows_with_the_state() {
        for (state, total, reserve) in
            [(0, 60_000, 256), (1_000, 60_000, 500), (9_000, 60_000, 2_048), (3_000, 4_000, 500)]
        {
            let space = with_default_reserve(1_024, total);
            space.refit_reserve(state * MIB);
            assert_eq!(space.reserve(), reserve * MIB, "{state} of {total} MiB");
        }
        let configured = DiskSpace::open(Path::new("."), Some(5)).unwrap();
        configured.fit_reserve(u64::MAX);
        assert_eq!(configured.reserve(), 5);
    }

    #[test]
    fn deletion_moves_no_threshold_until_its_space_is_free() {
        let space = with_default_reserve(499, 60_000);
        space.fit_reserve(1_000 * MIB);
        for (state, free, reserve) in
            [(1_200, 299, 500), (100, 499, 500), (100, 749, 500), (100, 750, 256), (600, 310, 300)]
        {
            set_free(&space, free * MIB);
            space.refit_reserve(state * MIB);
            assert_eq!(space.reserve(), reserve * MIB, "{state} MiB, {free} free");
        }
    }

    #[test]
    fn ballast_is_retried_unless_fallocate_is_unsupported() {
        use rustix::io::Errno;
        let dir = tempfile::tempdir().unwrap();
        let space = space(dir.path(), 4 * MIB);
        set_free(&space, 8 * MIB);
        space.ensure_ballast_with(|_, _| Err(Errno::NOSPC.into())).unwrap_err();
        space.ensure_ballast_with(|_, _| Err(Errno::OPNOTSUPP.into())).unwrap_err();
        space.ensure_ballast_with(|_, _| Err(Errno::OPNOTSUPP.into())).unwrap();
        assert!(!space.ballast().exists());
    }
}
