//! Reads a directory as keys, one for each file.
//!
//! A file that cannot be read fails the whole source, or pruning would delete its key.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use walkdir::WalkDir;

use super::source::Source;
use crate::args::MAX_VALUE_BYTES;
use crate::failure::Failure;
use crate::key_files::{check_directory, check_link, is_skipped};
use crate::output::human_size;

/// The link that the kubelet replaces to update all files of a mounted `ConfigMap` at once.
const CONFIG_MAP_VERSION: &str = "..data";

/// Adds the files under `directory` to `source`.
pub(super) fn read(directory: &Path, source: &mut Source) -> Result<(), Failure> {
    check_directory(directory)?;
    let root = directory.canonicalize().map_err(|error| Failure::cannot_read(directory, error))?;
    let version = || fs::read_link(directory.join(CONFIG_MAP_VERSION)).ok();
    let version_before = version();

    let walk = WalkDir::new(directory).min_depth(1).follow_links(true).into_iter();
    for entry in walk.filter_entry(|entry| !is_skipped(entry.file_name())) {
        let entry = entry.map_err(|error| walk_failure(directory, &error))?;
        let path = entry.path();
        if entry.path_is_symlink() {
            check_link(path, &root).map_err(|error| Failure::cannot_read(path, error))?;
        }

        if entry.file_type().is_dir() {
            // Links to directories can multiply them without end, even if they hold no file.
            source.reserve(0)?;
        } else if entry.file_type().is_file() {
            let value = read_value(path).map_err(|error| Failure::cannot_read(path, error))?;
            let name = path.strip_prefix(directory).expect("the walk starts at the directory");
            source.add(source.key_for(name.as_os_str().as_bytes()), value.into())?;
        } else {
            return Err(Failure::cannot_read(path, "it is neither a regular file nor a directory"));
        }
    }

    if version() != version_before {
        return Err(Failure::cannot_read(directory, "it was updated while it was read").hint("try again"));
    }
    Ok(())
}

fn read_value(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    if size > MAX_VALUE_BYTES {
        return Err(io::Error::other(format!("it has {}, which is too large for a value", human_size(size))));
    }

    // The size ends the read without another call, and bounds it if the file grows.
    let mut value = Vec::with_capacity(usize::try_from(size).map_err(io::Error::other)?);
    file.take(size).read_to_end(&mut value)?;
    Ok(value)
}

fn walk_failure(directory: &Path, error: &walkdir::Error) -> Failure {
    let path = error.path().unwrap_or(directory);
    match error.io_error() {
        Some(error) => Failure::cannot_read(path, error),
        None => Failure::cannot_read(path, "it is a symbolic link to a directory that contains it"),
    }
}
