//! Replaces and removes the files of `export --dir`.
//!
//! New contents go to a private staging directory, are made durable together, and are then renamed into place.
//! After a crash each file is therefore old or new, without the cost of an fsync for each.
//!
//! Every change is made through descriptors that were opened without following symbolic links, so it stays inside
//! the directory even if a link appears meanwhile.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, FileType, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use kvorum_atomic_file::{PRIVATE, inherit};
use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;
use tempfile::{Builder, TempDir};

use super::directory_plan::{Found, Plan, inspect};
use crate::failure::Failure;

/// The start of the staging directory's name. No key maps to it, and `apply` skips it.
const STAGING: &str = "..kvorum-export-";
/// Mode of new directories. Values can be secrets.
const PRIVATE_DIRECTORY: u32 = 0o700;

/// Changes to a directory. Dropping it discards them.
pub(super) struct Writer<'a> {
    dir: &'a Path,
    /// Created with the first change, so that an export without changes writes nothing.
    staging: Option<(TempDir, OwnedFd)>,
    /// The targets of the staged files, each of which is named after its index.
    staged: Vec<PathBuf>,
    /// The open and locked `dir`.
    handle: File,
}

impl<'a> Writer<'a> {
    /// Creates `dir` if needed, and locks it against other exports.
    pub(super) fn open(dir: &'a Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(dir)?;
        let handle = File::open(dir)?;
        match handle.try_lock() {
            Ok(()) => remove_abandoned(dir)?,
            Err(TryLockError::WouldBlock) => return Err(io::Error::other("another process has locked it")),
            // Some file systems do not support locks.
            Err(TryLockError::Error(_)) => {}
        }
        Ok(Self { dir, staging: None, staged: Vec::new(), handle })
    }

    /// Returns the number of staged files.
    pub(super) fn count(&self) -> u64 {
        self.staged.len() as u64
    }

    /// Prepares to replace `file` with `value`, unless it already has that content.
    pub(super) fn stage(&mut self, file: &Path, value: &[u8]) -> io::Result<()> {
        let target = self.dir.join(file);
        let found = inspect(self.dir, file)?;
        if let Found::File(old) = &found
            && old.len() == value.len() as u64
            && fs::read(&target).is_ok_and(|content| content == value)
        {
            return Ok(());
        }

        let staging = match self.staging.take() {
            Some(staging) => staging,
            None => self.create_staging()?,
        };
        let (_, staging) = &*self.staging.insert(staging);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut new =
            File::from(openat(staging, self.staged.len().to_string(), flags, Mode::RUSR | Mode::WUSR)?);
        new.write_all(value)?;
        if let Found::File(old) = &found {
            inherit(&new, old, &target, PRIVATE)?;
        }
        self.staged.push(file.to_owned());
        Ok(())
    }

    /// Moves the staged files into place, and removes the plan's stale entries.
    pub(super) fn commit(self, plan: &Plan<'_>) -> Result<(), Failure> {
        if self.staged.is_empty() && plan.stale.is_empty() {
            return Ok(());
        }
        let failure = |path: &Path, error: io::Error| Failure::cannot_write(&self.dir.join(path), error);
        self.sync().map_err(|error| Failure::cannot_write(self.dir, error))?;

        // In reverse order, a directory follows its entries. Remove as late as possible, in case a rename fails.
        let (early, late): (Vec<_>, Vec<_>) =
            plan.stale.iter().rev().partition(|(path, _)| plan.is_in_the_way(path));
        for (path, kind) in early {
            self.remove(path, *kind).map_err(|error| failure(path, error))?;
        }
        if let Some((_, staging)) = &self.staging {
            for (index, file) in self.staged.iter().enumerate() {
                self.rename(staging, index, file).map_err(|error| failure(file, error))?;
            }
        }
        for (path, kind) in late {
            self.remove(path, *kind).map_err(|error| failure(path, error))?;
        }

        self.sync().map_err(|error| Failure::cannot_write(self.dir, error))
    }

    fn create_staging(&self) -> io::Result<(TempDir, OwnedFd)> {
        let permissions = Permissions::from_mode(PRIVATE_DIRECTORY);
        let staging = Builder::new().prefix(STAGING).permissions(permissions).tempdir_in(self.dir)?;
        let handle = open_directory(&self.handle, staging.path().file_name().unwrap_or_default())?;
        Ok((staging, handle))
    }

    fn rename(&self, staging: &OwnedFd, index: usize, file: &Path) -> io::Result<()> {
        let parent = self.open_parent(file)?;
        Ok(renameat(staging, index.to_string(), parent, file.file_name().unwrap_or_default())?)
    }

    fn remove(&self, path: &Path, kind: FileType) -> io::Result<()> {
        let flags = if kind.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match unlinkat(self.open_parent(path)?, path.file_name().unwrap_or_default(), flags) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens the directory that holds `path`, and creates those that are missing on the way.
    fn open_parent(&self, path: &Path) -> io::Result<OwnedFd> {
        let mut parent = OwnedFd::from(self.handle.try_clone()?);
        for name in path.parent().into_iter().flatten() {
            parent = match open_directory(&parent, name) {
                Err(Errno::NOENT) => {
                    mkdirat(&parent, name, Mode::RWXU)?;
                    open_directory(&parent, name)?
                }
                opened => opened?,
            };
        }
        Ok(parent)
    }

    /// Makes all changes to the directory's file system durable.
    fn sync(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::fs::syncfs(&self.handle)?;
        #[cfg(not(target_os = "linux"))]
        rustix::fs::sync();
        Ok(())
    }
}

fn open_directory(parent: impl AsFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

/// Removes the staging directories that killed runs have left. One that cannot be removed is left for the next run.
fn remove_abandoned(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().as_bytes().starts_with(STAGING.as_bytes()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    Ok(())
}
