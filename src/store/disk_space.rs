//! Room on the disk of the data folder: how much is left, and how much is kept free.
//!
//! A full disk can't be emptied by what fills it: a deletion is an entry of the log,
//! and files are merged by writing the new one before the old ones go. So a part of
//! the disk is a reserve, which nothing that adds data may use up. A small file
//! besides, the ballast, is given back when a start finds no room all the same, for
//! other programs fill disks too. Nothing here knows alarms or members.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::StorageError;

/// The ballast's name in the data folder.
pub(super) const BALLAST: &str = "BALLAST";
/// The most bytes of ballast: what the log's buffers hold is written when it is opened.
const MOST_BALLAST: u64 = 64 << 20;
/// The part of a disk that is its reserve at most: small disks are for use too.
const LARGEST_SHARE: u64 = 8;

/// The room of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Bytes that this process may still write.
    pub free: u64,
    /// All bytes.
    pub total: u64,
}

impl Room {
    /// The room of the file system that holds `path`.
    ///
    /// # Errors
    /// When it can't be asked.
    #[cfg(not(feature = "simulation"))]
    pub fn of(path: &Path) -> Result<Self, StorageError> {
        let found = rustix::fs::statvfs(path)
            .map_err(|error| StorageError::file("asking for the free space of", path, &error.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self { free: bytes(found.f_bavail), total: bytes(found.f_blocks) })
    }

    /// The simulated disk is never full.
    #[cfg(feature = "simulation")]
    pub fn of(_path: &Path) -> Result<Self, StorageError> {
        Ok(Self { free: u64::MAX / 2, total: u64::MAX / 2 })
    }
}

/// How a disk stands with regard to its reserve.
/// The less room, the less it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// So little is left that even a deletion may be one too many: it keeps what it
    /// removes until that is compacted.
    Critical,
    /// The reserve is being used.
    Short,
    /// The reserve is whole, with little besides.
    Tight,
    /// There is room.
    Ample,
}

/// The disk of a data folder.
#[derive(Debug)]
pub struct Space {
    folder: PathBuf,
    reserve: u64,
    /// The room at the last look.
    free: AtomicU64,
    total: AtomicU64,
}

impl Space {
    /// The disk that holds `folder`, of which `wanted` bytes are to stay free, or an
    /// eighth of it if that is less.
    ///
    /// # Errors
    /// When the file system can't be asked.
    pub fn open(folder: &Path, wanted: u64) -> Result<Self, StorageError> {
        let room = Room::of(folder)?;
        Ok(Self::with(folder, wanted.min(room.total / LARGEST_SHARE), room))
    }

    /// The disk that holds `folder`, with this reserve and the room that it had at the last look.
    pub(crate) fn with(folder: &Path, reserve: u64, Room { free, total }: Room) -> Self {
        Self { folder: folder.into(), reserve, free: AtomicU64::new(free), total: AtomicU64::new(total) }
    }

    /// `wanted` bytes, or this part of the disk if it is less; but at least a megabyte, without
    /// which nothing works well.
    pub fn part(&self, share: u64, wanted: u64) -> u64 {
        wanted.min((self.room().total / share).max(1 << 20))
    }

    /// How many bytes are to stay free.
    pub fn reserve(&self) -> u64 {
        self.reserve
    }

    /// Looks what there is now. Waits for the file system.
    ///
    /// # Errors
    /// When it can't be asked.
    pub fn look(&self) -> Result<Room, StorageError> {
        let room = Room::of(&self.folder)?;
        self.free.store(room.free, Ordering::Relaxed);
        self.total.store(room.total, Ordering::Relaxed);
        Ok(room)
    }

    /// The room at the last look.
    pub fn room(&self) -> Room {
        Room { free: self.free.load(Ordering::Relaxed), total: self.total.load(Ordering::Relaxed) }
    }

    /// How the disk stood at the last look.
    pub fn level(&self) -> Level {
        match self.room().free {
            free if free < self.reserve / 4 => Level::Critical,
            free if free < self.reserve => Level::Short,
            free if free < self.reserve.saturating_add(self.reserve / 2) => Level::Tight,
            _ => Level::Ample,
        }
    }

    fn ballast(&self) -> PathBuf {
        self.folder.join(BALLAST)
    }

    fn ballast_bytes(&self) -> u64 {
        (self.reserve / 4).min(MOST_BALLAST)
    }

    /// Gives the ballast back if there was less room than it takes: for a start, before
    /// anything else is written.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn make_room(&self) -> Result<(), StorageError> {
        let free = self.room().free;
        if free >= self.ballast_bytes() {
            return Ok(());
        }
        let path = self.ballast();
        let ballast = fs::metadata(&path).map_or(0, |ballast| ballast.len());
        match fs::remove_file(&path) {
            Ok(()) => {
                tracing::warn!(free, ballast, "the disk is full; what was kept for a start is given back");
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let folder = self.folder.display();
                tracing::warn!(free, dir = %folder, "the disk is full; if the node can't start, make room on it");
                Ok(())
            }
            Err(error) => Err(StorageError::file("removing", path, &error)),
        }
    }

    /// Makes the ballast if it is missing, the disk is filling up, and there is room
    /// for it yet. A disk with much room needs none.
    ///
    /// # Errors
    /// When the file system refuses; nothing is left of it then.
    pub fn keep_ballast(&self) -> Result<(), StorageError> {
        let (free, path, bytes) = (self.room().free, self.ballast(), self.ballast_bytes());
        let is_time = self.reserve.saturating_mul(2)..=self.reserve.saturating_mul(8);
        if bytes == 0 || !is_time.contains(&free) || path.exists() {
            return Ok(());
        }
        File::create(&path).and_then(|file| allocate(&file, bytes)).map_err(|error| {
            // Without its bytes the file would only seem to be one.
            let _ = fs::remove_file(&path);
            StorageError::file("reserving room in", &path, &error)
        })
    }
}

/// The bytes that the state may take, however large the disk is.
#[derive(Debug)]
pub struct Allowance {
    most: u64,
    /// The bytes that it took at the last look.
    used: AtomicU64,
    /// The moment of that look.
    looked: parking_lot::Mutex<Option<tokio::time::Instant>>,
}

impl Allowance {
    /// Lets it take `most` bytes, or all that there is if that is zero.
    pub fn of(most: u64) -> Self {
        Self { most, used: AtomicU64::new(0), looked: parking_lot::Mutex::default() }
    }

    /// Takes note of the bytes that it takes now, which are asked for only if they have a bound.
    pub fn look(&self, used: impl FnOnce() -> u64) {
        if self.most > 0 {
            self.used.store(used(), Ordering::Relaxed);
        }
    }

    /// Whether `pause` has passed since this last said so.
    pub fn is_due(&self, pause: std::time::Duration) -> bool {
        let mut looked = self.looked.lock();
        let is_due = looked.is_none_or(|at| at.elapsed() >= pause);
        if is_due {
            *looked = Some(tokio::time::Instant::now());
        }
        is_due
    }

    /// The bytes that it took at the last look, and the most; `None` without a bound.
    pub fn read(&self) -> Option<(u64, u64)> {
        (self.most > 0).then(|| (self.used.load(Ordering::Relaxed), self.most))
    }

    /// How it stands: as a disk whose reserve begins at the bound. There is room again once an eighth is
    /// free, for what was not written to files yet takes less there.
    pub fn level(&self) -> Level {
        match self.read() {
            Some((used, most)) if used > most => Level::Short,
            Some((used, most)) if used > most - most / 8 => Level::Tight,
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

    fn space(folder: &Path, reserve: u64) -> Space {
        Space::with(folder, reserve, Room { free: 0, total: 1 << 40 })
    }

    fn set_free(space: &Space, free: u64) {
        space.free.store(free, Ordering::Relaxed);
    }

    #[test]
    fn the_reserve_is_what_was_asked_for_or_an_eighth_of_a_small_disk() {
        let dir = tempfile::tempdir().unwrap();
        let total = Room::of(dir.path()).unwrap().total;
        assert_eq!(Space::open(dir.path(), 5).unwrap().reserve(), 5);
        assert_eq!(Space::open(dir.path(), u64::MAX).unwrap().reserve(), total / 8);
        assert!(Space::open(&dir.path().join("absent"), 5).is_err());
    }

    #[test]
    fn levels_begin_at_parts_of_the_reserve() {
        let space = space(Path::new("/"), 100);
        for (free, level) in [
            (0, Level::Critical),
            (24, Level::Critical),
            (25, Level::Short),
            (99, Level::Short),
            (100, Level::Tight),
            (149, Level::Tight),
            (150, Level::Ample),
        ] {
            set_free(&space, free);
            assert_eq!(space.level(), level, "{free}");
        }
    }

    #[test]
    fn a_state_that_has_outgrown_its_bound_has_room_again_once_an_eighth_is_free() {
        let allowance = Allowance::of(80);
        for (used, level) in [
            (0, Level::Ample),
            (70, Level::Ample),
            (71, Level::Tight),
            (80, Level::Tight),
            (81, Level::Short),
            (u64::MAX, Level::Short),
        ] {
            allowance.look(|| used);
            assert_eq!((allowance.level(), allowance.read()), (level, Some((used, 80))));
        }
        let unbounded = Allowance::of(0);
        unbounded.look(|| unreachable!("nobody needs to know"));
        assert_eq!((unbounded.level(), unbounded.read()), (Level::Ample, None));
    }

    #[test]
    fn a_disk_that_is_never_short_needs_no_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let space = space(dir.path(), 0);
        assert_eq!(space.level(), Level::Ample);
        space.keep_ballast().unwrap();
        space.make_room().unwrap();
        assert!(!dir.path().join(BALLAST).exists());
    }

    #[test]
    fn the_ballast_is_made_while_a_disk_fills_up_and_given_back_when_it_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let (path, space) = (dir.path().join(BALLAST), space(dir.path(), 4 * MIB));
        for free in [0, 7 * MIB, 33 * MIB] {
            set_free(&space, free);
            space.keep_ballast().unwrap();
            assert!(!path.exists(), "{free}");
        }
        set_free(&space, 8 * MIB);
        space.keep_ballast().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), MIB);
        set_free(&space, MIB);
        space.make_room().unwrap();
        assert!(path.exists(), "there is room");
        set_free(&space, MIB - 1);
        space.make_room().unwrap();
        assert!(!path.exists());
        // Without it there is nothing more to give, and the start is still tried.
        space.make_room().unwrap();
    }
}
