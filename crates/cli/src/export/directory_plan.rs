//! Decides which files `export --dir` writes and removes, and rejects the keys that cannot be files.
//!
//! Nothing here writes, or follows a symbolic link inside the directory. Paths are relative to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, FileType, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvorum_client::Item;
use serde_json::json;

use crate::failure::Failure;
use crate::key_files::{is_skipped, relative_path};
use crate::output::{escape, key_json, pluralize};

/// Linux's limit on a path. A file with a longer one could be created, but not opened by name.
const MAX_PATH_BYTES: usize = 4_095;
/// Number of rejected keys that the text of an error names.
const MAX_NAMED: usize = 100;

/// The files of an export.
pub(super) struct Plan<'a> {
    dir: &'a Path,
    prefix: Bytes,
    /// Paths sort by their components, so what is in a directory directly follows it.
    files: BTreeSet<PathBuf>,
    /// The keys that are skipped because they have a lease. Their files are neither written nor removed.
    pub(super) leased: BTreeSet<Bytes>,
    /// The entries to remove.
    pub(super) stale: BTreeMap<PathBuf, FileType>,
    /// The keys that cannot be files, with the reasons.
    rejected: BTreeMap<Bytes, String>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(dir: &'a Path, prefix: Bytes) -> Self {
        Self {
            dir,
            prefix,
            files: BTreeSet::new(),
            leased: BTreeSet::new(),
            stale: BTreeMap::new(),
            rejected: BTreeMap::new(),
        }
    }

    /// Adds a key under the prefix.
    pub(super) fn add(&mut self, item: &Item) {
        if item.lease.is_some() {
            self.leased.insert(item.key.clone());
            return;
        }
        match self.path_of(&item.key) {
            Ok(file) => {
                self.files.insert(file.to_owned());
            }
            Err(reason) => {
                self.rejected.insert(item.key.clone(), reason.to_owned());
            }
        }
    }

    /// Returns the number of keys to export.
    pub(super) fn count(&self) -> u64 {
        self.files.len() as u64
    }

    /// Returns the file of `key`, if it is exported.
    pub(super) fn file_of<'k>(&self, key: &'k [u8]) -> Option<&'k Path> {
        self.path_of(key).ok().filter(|file| self.files.contains(*file))
    }

    /// Returns whether the stale entry at `path` must be removed before the files can take their places.
    pub(super) fn is_in_the_way(&self, path: &Path) -> bool {
        // A rename replaces anything but a directory.
        let is_directory = self.stale.get(path).is_some_and(FileType::is_dir);
        let is_under_file = path.ancestors().skip(1).any(|parent| self.files.contains(parent));
        (is_directory && self.files.contains(path)) || is_under_file || self.first_file_under(path).is_some()
    }

    /// Fails if any key cannot be a file, whatever the directory holds.
    pub(super) fn check_names(&mut self) -> Result<(), Failure> {
        for file in &self.files {
            if let Some(inner) = self.first_file_under(file) {
                let reason = format!("it is also the directory of {}", escape(&self.key_of(inner)));
                self.rejected.insert(self.key_of(file), reason);
            }
        }
        let hint = if self.prefix.is_empty() || self.prefix.ends_with(b"/") {
            "rename or delete these keys, or export them as JSON lines with --out"
        } else {
            "the prefix does not end in /: is that intended?"
        };
        self.fail_if_rejected(hint)
    }

    /// Finds the entries that belong to no key.
    pub(super) fn find_stale(&mut self) -> Result<(), Failure> {
        let mut pending = vec![PathBuf::new()];
        while let Some(parent) = pending.pop() {
            let full_path = self.dir.join(&parent);
            let read_error = |error: io::Error| Failure::cannot_read(&full_path, error);
            for entry in fs::read_dir(&full_path).map_err(read_error)? {
                let entry = entry.map_err(read_error)?;
                let kind = entry.file_type().map_err(read_error)?;
                let path = parent.join(entry.file_name());

                // What stays also keeps the directories above it.
                let has_key = self.files.contains(&path) || self.leased.contains(&self.key_of(&path));
                if is_skipped(&entry.file_name()) || (has_key && !kind.is_dir()) {
                    for kept in parent.ancestors() {
                        self.stale.remove(kept);
                    }
                    continue;
                }

                if kind.is_dir() {
                    pending.push(path.clone());
                }
                let is_needed = kind.is_dir() && self.first_file_under(&path).is_some();
                if !is_needed {
                    self.stale.insert(path, kind);
                }
            }
        }
        Ok(())
    }

    /// Fails if an entry of the directory is in a file's way, unless `prune` removes or replaces it.
    pub(super) fn check_directory(&mut self, prune: bool) -> Result<(), Failure> {
        for file in &self.files {
            let found = inspect(self.dir, file)
                .map_err(|error| Failure::cannot_write(&self.dir.join(file), error))?;
            let Found::Obstacle(path, kind) = found else { continue };
            let is_replaced = prune && path == *file && !kind.is_dir();
            if !is_replaced && !self.stale.contains_key(&path) {
                let name = escape(self.dir.join(path).as_os_str().as_bytes());
                self.rejected
                    .insert(self.key_of(file), format!("the {} {name} is in the way", describe(kind)));
            }
        }
        let hint = if prune {
            "move it away: --prune keeps .git, names that start with .., and the files of leased keys"
        } else {
            "move it away, or add --prune, which deletes everything that belongs to no key"
        };
        self.fail_if_rejected(hint)
    }

    fn fail_if_rejected(&self, hint: &str) -> Result<(), Failure> {
        if self.rejected.is_empty() {
            return Ok(());
        }

        let count = self.rejected.len();
        let mut lines = vec![format!(
            "cannot write a file for {}, so no file was changed:",
            pluralize(count as u64, "key")
        )];
        let named = self.rejected.iter().take(MAX_NAMED);
        lines.extend(named.map(|(key, reason)| format!("  {}: {reason}", escape(key))));
        if count > MAX_NAMED {
            lines.push(format!("  and {} more, which --json lists", count - MAX_NAMED));
        }

        let keys: Vec<_> =
            self.rejected.iter().map(|(key, reason)| key_json(key).with("reason", reason)).collect();
        let failure = Failure::failed("output", lines.join("\n")).multiline();
        Err(failure.with_details(json!({ "keys": keys })).hint(hint))
    }

    fn path_of<'k>(&self, key: &'k [u8]) -> Result<&'k Path, &'static str> {
        let suffix = key.strip_prefix(&*self.prefix).ok_or("it does not start with the prefix")?;
        let file = relative_path(suffix)?;
        if self.dir.join(file).as_os_str().len() > MAX_PATH_BYTES {
            return Err("its path is longer than 4095 bytes");
        }
        Ok(file)
    }

    fn key_of(&self, path: &Path) -> Bytes {
        [&*self.prefix, path.as_os_str().as_bytes()].concat().into()
    }

    fn first_file_under(&self, path: &Path) -> Option<&PathBuf> {
        let mut later = self.files.range::<Path, _>((Bound::Excluded(path), Bound::Unbounded));
        later.next().filter(|file| file.starts_with(path))
    }
}

/// What a directory holds in the place of a file.
pub(super) enum Found {
    Nothing,
    File(Box<Metadata>),
    /// An entry that is not a regular file, or one above the file that is not a directory.
    Obstacle(PathBuf, FileType),
}

/// Looks up `file` in `dir`, one component at a time so as to follow no symbolic link.
pub(super) fn inspect(dir: &Path, file: &Path) -> io::Result<Found> {
    let mut path = PathBuf::new();
    for name in file {
        path.push(name);
        let metadata = match fs::symlink_metadata(dir.join(&path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => break,
            metadata => metadata?,
        };
        let is_last = path.as_path() == file;
        if is_last && metadata.is_file() {
            return Ok(Found::File(Box::new(metadata)));
        }
        if is_last || !metadata.is_dir() {
            return Ok(Found::Obstacle(path, metadata.file_type()));
        }
    }
    Ok(Found::Nothing)
}

fn describe(kind: FileType) -> &'static str {
    if kind.is_dir() {
        "directory"
    } else if kind.is_symlink() {
        "symbolic link"
    } else if kind.is_file() {
        "file"
    } else {
        "special file"
    }
}
