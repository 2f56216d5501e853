//! Reads a directory as keys, one for each file.
//!
//! A file that cannot be read fails the whole source, or pruning would delete its key.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use walkdir::WalkDir;

use super::source::{KEY_OVERHEAD_BYTES, MAX_BYTES, Source, too_large};
use crate::args::MAX_VALUE_BYTES;
use crate::failure::Failure;
use crate::key_files::{check_directory, check_link, is_skipped};
use crate::output::human_size;

/// The link that the kubelet replaces to update all files of a mounted `ConfigMap` at once.
const CONFIG_MAP_VERSION: &str = "..data";
/// Opening a small file costs more than fetching its key, so several threads share that.
const MAX_THREADS: usize = 4;

/// Adds the files under `directory` to `source`.
pub(super) fn read(directory: &Path, source: &mut Source) -> Result<(), Failure> {
    check_directory(directory)?;
    let version = || fs::read_link(directory.join(CONFIG_MAP_VERSION)).ok();
    let version_before = version();

    let files = list(directory, &source.origin)?;
    for (path, value) in files.iter().zip(read_values(&files, &source.origin)?) {
        let name = path.strip_prefix(directory).expect("the walk starts at the directory");
        source.add(source.key_for(name.as_os_str().as_bytes()), value.into())?;
    }

    if version() != version_before {
        return Err(Failure::cannot_read(directory, "it was updated while it was read").hint("try again"));
    }
    Ok(())
}

/// Returns the paths of the files under `directory`, which messages call `origin`.
fn list(directory: &Path, origin: &str) -> Result<Vec<PathBuf>, Failure> {
    let root = directory.canonicalize().map_err(|error| Failure::cannot_read(directory, error))?;
    let walk = WalkDir::new(directory).min_depth(1).follow_links(true).into_iter();

    let mut files = Vec::new();
    let mut bytes = 0;
    for entry in walk.filter_entry(|entry| !is_skipped(entry.file_name())) {
        let entry = entry.map_err(|error| walk_failure(directory, &error))?;
        let path = entry.path();

        // Directories count too, because links can multiply them without end.
        bytes += KEY_OVERHEAD_BYTES + path.as_os_str().len();
        if bytes > MAX_BYTES {
            return Err(too_large(origin));
        }

        if entry.path_is_symlink() {
            check_link(path, &root).map_err(|error| Failure::cannot_read(path, error))?;
        }
        if entry.file_type().is_file() {
            files.push(entry.into_path());
        } else if !entry.file_type().is_dir() {
            return Err(Failure::cannot_read(path, "it is neither a regular file nor a directory"));
        }
    }
    Ok(files)
}

/// Returns the content of each file.
fn read_values(files: &[PathBuf], origin: &str) -> Result<Vec<Vec<u8>>, Failure> {
    let total_bytes = AtomicUsize::new(0);
    let read_part = |part: &[PathBuf]| {
        let mut values = Vec::with_capacity(part.len());
        for path in part {
            let value = read_value(path).map_err(|error| Failure::cannot_read(path, error))?;
            if total_bytes.fetch_add(value.len(), Ordering::Relaxed) > MAX_BYTES {
                return Err(too_large(origin));
            }
            values.push(value);
        }
        Ok(values)
    };

    let threads = thread::available_parallelism().map_or(1, |count| count.get().min(MAX_THREADS));
    thread::scope(|scope| {
        let parts = files.chunks(files.len() / threads + 1);
        let readers: Vec<_> = parts.map(|part| scope.spawn(|| read_part(part))).collect();
        let mut values = Vec::with_capacity(files.len());
        for reader in readers {
            values.extend(reader.join().expect("a reader does not panic")?);
        }
        Ok(values)
    })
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
