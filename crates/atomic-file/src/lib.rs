//! Atomic file writes: a file is written under a temporary name, fsynced, and renamed.
//!
//! - After any failure, the path has its old contents or all of the new ones.
//! - A replaced file keeps its mode, and its group and owner where this user may set them.
//! - A symbolic link stays, and its target is replaced.
//! - Pipes, devices and open descriptors such as `/dev/stdout` are *streams*, which are written in place.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use tempfile::{Builder, NamedTempFile};

/// Linux's limit on a chain of symbolic links.
const MAX_LINKS: usize = 40;
/// Bytes of a file's name that its temporary name repeats. A name may have only 255.
const MAX_STEM_BYTES: usize = 200;
/// The extended attribute that holds a file's ACL on Linux, and the maximum size of an attribute.
const ACL: &str = "system.posix_acl_access";
const MAX_ACL_BYTES: usize = 64 << 10;
/// The mode bit of a directory that users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Who may access a file.
#[derive(Debug, Clone, Copy)]
pub struct Mode {
    /// The mode of a new file, before the umask is applied.
    new: u32,
    /// The mode bits that a replaced file keeps.
    kept: u32,
}

/// A new file is limited only by the umask.
pub const ORDINARY: Mode = Mode { new: 0o666, kept: 0o777 };
/// Only its owner can write a new file.
pub const PUBLIC: Mode = Mode { new: 0o644, kept: 0o777 };
/// Only its owner can read a new file.
pub const PRIVATE: Mode = Mode { new: 0o600, kept: 0o777 };
/// For credentials: like [`PRIVATE`], and a replaced file becomes inaccessible outside its owner and group.
pub const SECRET: Mode = Mode { new: 0o600, kept: 0o770 };

/// Atomically replaces the file at `path` with `contents`, or creates it.
pub fn replace(path: &Path, contents: &[u8], mode: Mode) -> io::Result<()> {
    let replacement = Replacement::open(path, mode)?;
    replacement.file().write_all(contents)?;
    replacement.commit()
}

/// The new contents of a path. Dropping it leaves a regular file as it was.
#[derive(Debug)]
pub struct Replacement(Output);

#[derive(Debug)]
enum Output {
    Stream(File),
    Temporary { file: NamedTempFile, target: PathBuf, mode: Mode },
}

impl Replacement {
    /// Starts to replace `path`. Blocks until a named pipe has a reader.
    pub fn open(path: &Path, mode: Mode) -> io::Result<Self> {
        let output = match resolve(path)? {
            Some(target) => Output::Temporary { file: create_temporary(&target, mode)?, target, mode },
            // The shell has already truncated a redirected file, unless it is to be appended to.
            None => Output::Stream(OpenOptions::new().append(true).open(path)?),
        };
        Ok(Self(output))
    }

    /// Returns the file to write to.
    pub fn file(&self) -> &File {
        match &self.0 {
            Output::Stream(file) => file,
            Output::Temporary { file, .. } => file.as_file(),
        }
    }

    /// Makes the new contents durable and visible.
    pub fn commit(self) -> io::Result<()> {
        match self.0 {
            Output::Stream(_) => Ok(()),
            Output::Temporary { file, target, mode } => persist(file, &target, mode),
        }
    }
}

/// Follows symbolic links to the regular file that `path` names, which need not exist. Returns `None` for a
/// stream or a directory.
pub fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    // The kernel follows the links first, and rejects loops and those that it does not trust.
    if existing(path)?.is_some_and(|found| !found.is_file()) {
        return Ok(None);
    }

    let mut path = path.to_owned();
    for _ in 0..=MAX_LINKS {
        let Ok(target) = fs::read_link(&path) else { return Ok(Some(path)) };
        let dir = fs::canonicalize(parent_dir(&path))?;
        // A link in /proc is an open descriptor, whose holder would not see a new file.
        if dir.starts_with("/proc") {
            return Ok(None);
        }
        path = dir.join(target);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Creates a uniquely named temporary file beside `target`, and removes those that killed runs have left.
pub fn create_temporary(target: &Path, mode: Mode) -> io::Result<NamedTempFile> {
    let dir = parent_dir(target);
    let mut prefix = target.file_name().unwrap_or_default().to_string_lossy().into_owned();
    prefix.truncate(prefix.floor_char_boundary(MAX_STEM_BYTES));
    prefix.push_str(".unfinished-");
    remove_abandoned(dir, |name| name.starts_with(&prefix));

    // The old file may be more private than a new one. Unlike `tempfile_in`, `make_in` keeps the temporary name out of
    // error messages.
    let bits = if target.exists() { PRIVATE.new } else { mode.new };
    let create = |path: &Path| File::options().read(true).write(true).create_new(true).mode(bits).open(path);
    let file = Builder::new().prefix(&prefix).make_in(dir, create).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot create a temporary file in its directory: {error}"))
    })?;

    // The lock only marks the file as in use, and some file systems do not support locks.
    let _ = file.as_file().try_lock();
    Ok(file)
}

/// Durably renames `file` to `target`, which [`resolve`] has returned, with the mode and owner of any file there.
pub fn persist(file: NamedTempFile, target: &Path, mode: Mode) -> io::Result<()> {
    if let Some(old) = existing(target)? {
        inherit(file.as_file(), &old, target, mode)?;
    }
    file.as_file().sync_all()?;
    file.persist(target)?;
    sync_parent_dir(target)
}

/// Gives `file` the group, ACL, mode and owner of the `old` one at `target`.
pub fn inherit(file: &File, old: &Metadata, target: &Path, mode: Mode) -> io::Result<()> {
    // In a shared directory, another user may have created the old file in order to read the new one.
    let new = file.metadata()?;
    if old.uid() != new.uid() && fs::metadata(parent_dir(target))?.mode() & STICKY != 0 {
        return Ok(());
    }

    // A different group gets no more access than it had before, as one of the others.
    let mut bits = old.mode() & mode.kept;
    if old.gid() != new.gid() && fchown(file, None, Some(old.gid())).is_err() {
        bits &= 0o707 | (bits << 3);
    }

    // With an ACL, the group's bits are the most that its entries allow, so alone they would grant too much.
    let mut acl = vec![0; MAX_ACL_BYTES];
    if let Ok(length) = getxattr(target, ACL, &mut acl[..]) {
        acl.truncate(length);
        fsetxattr(file, ACL, &acl, XattrFlags::empty())?;
    }

    // File systems that give all files the same mode may reject the call.
    if bits != file.metadata()?.mode() & 0o777 {
        file.set_permissions(Permissions::from_mode(bits))?;
    }

    // Only root may give a file away.
    let _ = fchown(file, Some(old.uid()), None);
    Ok(())
}

fn existing(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the parent directory of `path`, or `.` if it has none.
pub fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Fsyncs the parent directory, so that the file's name survives a power loss.
pub fn sync_parent_dir(path: &Path) -> io::Result<()> {
    match File::open(parent_dir(path)).and_then(|dir| dir.sync_all()) {
        // A directory may be writable but not readable, and some file systems cannot fsync one.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => Ok(()),
        result => result,
    }
}

/// Removes the files in `dir` that match `is_ours` and that no live process has locked. A file that cannot be
/// removed is left for the next run.
///
/// A run holds a lock on its file for as long as it lives, so a file that can be locked has been abandoned.
pub fn remove_abandoned(dir: &Path, is_ours: impl Fn(&str) -> bool) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.filter_map(Result::ok) {
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if !is_file || !entry.file_name().to_str().is_some_and(&is_ours) {
            continue;
        }
        let path = entry.path();
        let Ok(file) = OpenOptions::new().write(true).open(&path) else { continue };
        // An empty file may belong to a run that is about to lock it. Without lock support, abandoned files
        // cannot be identified, and all are kept.
        let has_data = file.metadata().is_ok_and(|metadata| metadata.len() > 0);
        if has_data && file.try_lock().is_ok() {
            let _ = fs::remove_file(&path);
        }
    }
}

#[cfg(test)]
mod tests;
