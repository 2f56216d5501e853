//! Checksum verification: reads a whole database from disk and compares it with the checksums recorded when
//! it was written.
//!
//! `RocksDB` verifies a block only when it is read, which for most data may take months, and never when a
//! file is linked, copied or sent. Any code that ships a database, or replaces another one with it, therefore
//! verifies its files first. This costs one read of the files from disk, plus about one CPU second per 4 GB.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;
use kvorum_rocksdb_manifest::{CURRENT, DataFile, ManifestError};
use rocksdb::{BlockBasedOptions, DB, Options};
use rustix::fs::{Advice, fadvise};

use super::database_error;

/// Size of each read.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of files kept open by a record scan.
const MAX_OPEN_FILES: i32 = 64;

/// Progress callback. It receives the number of bytes just read, may block to throttle, and returns whether
/// to continue.
pub type ProgressFn<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Verifies every file needed to open the database in `dir`, bypassing the page cache. Returns the bytes
/// read, or `None` if `progress` cancelled the check.
///
/// # Errors
/// [`StorageError::CorruptFile`] names a corrupt or missing file. Other variants mean that a file could not
/// be read.
pub fn check_files(dir: &Path, progress: ProgressFn<'_>) -> Result<Option<u64>, StorageError> {
    FileVerifier::new(dir).resume(progress)
}

/// A resumable verification of all files. After an error it resumes with the file that failed, since the
/// error may have been transient.
///
/// The database may be open and in use. Files that it deletes meanwhile are skipped, and files that it
/// creates are not read.
#[derive(Debug)]
pub struct FileVerifier {
    dir: PathBuf,
    /// The remaining files, with the next one last. `None` until the MANIFEST has been read.
    files: Option<Vec<DataFile>>,
    bytes: u64,
}

impl FileVerifier {
    /// Creates a verifier for the database in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), files: None, bytes: 0 }
    }

    /// Returns the database directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Verifies the remaining files. Returns the total bytes read, or `None` if `progress` cancelled the
    /// check.
    ///
    /// # Errors
    /// As for [`check_files`].
    pub fn resume(&mut self, progress: ProgressFn<'_>) -> Result<Option<u64>, StorageError> {
        let dir = &self.dir;
        let files = match &mut self.files {
            Some(files) => files,
            none => none.insert(data_files(dir)?),
        };
        while let Some(file) = files.last() {
            match check_file(dir, file, progress) {
                Ok(Some(bytes)) => self.bytes += bytes,
                Ok(None) => return Ok(None),
                Err(error) => {
                    if dir.join(&file.name).exists() || data_files(dir)?.contains(file) {
                        return Err(error);
                    }
                }
            }
            files.pop();
        }
        Ok(Some(self.bytes))
    }
}

/// Repairs the database copy in `dir` if each corrupt file has exactly one flipped bit, and returns the names
/// of the repaired files. Each file is replaced rather than modified, so its hard links are unaffected.
///
/// All records are then scanned to verify their block checksums. Nothing verifies the rest of a file, so the
/// caller must rewrite the records.
///
/// # Errors
/// As for [`check_files`], if the corruption is of any other kind.
pub fn correct_single_bit(dir: &Path) -> Result<Vec<String>, StorageError> {
    let mut repaired = Vec::new();
    let progress = &mut |_| ControlFlow::Continue(());
    for file in data_files(dir)? {
        let Err(corruption) = check_file(dir, &file, progress) else { continue };
        let path = dir.join(&file.name);
        let Ok(mut bytes) = fs::read(&path) else { return Err(corruption) };
        let (at, mask) = file.flipped_bit(crc32c::crc32c(&bytes), bytes.len() as u64).ok_or(corruption)?;
        if let Some(byte) = bytes.get_mut(at as usize) {
            *byte ^= mask;
        }
        let replaced = fs::remove_file(&path).and_then(|()| fs::write(&path, bytes));
        replaced.map_err(|error| StorageError::file("replacing", &path, &error))?;
        repaired.push(file.name);
    }
    check_records(dir)?;
    Ok(repaired)
}

/// Like [`check_files`], for one file in `dir`.
///
/// # Errors
/// As for [`check_files`].
pub fn check_file(
    dir: &Path,
    file: &DataFile,
    progress: ProgressFn<'_>,
) -> Result<Option<u64>, StorageError> {
    let path = dir.join(&file.name);
    let mut source = open_uncached(&path).map_err(|error| file_error("opening", &path, &error))?;

    let mut chunk = vec![0; CHUNK_BYTES];
    let mut checksum = 0;
    let mut read = 0;
    loop {
        let bytes = match source.read(&mut chunk) {
            Ok(0) => break,
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(file_error("reading", &path, &error)),
        };
        debug_assert!(bytes <= chunk.len());
        checksum = crc32c::crc32c_append(checksum, chunk.get(..bytes).unwrap_or_default());
        read += bytes as u64;
        if progress(bytes as u64).is_break() {
            return Ok(None);
        }
    }

    // Do not displace useful pages from the page cache.
    let _ = fadvise(&source, 0, None, Advice::DontNeed);
    file.check(checksum).map_err(|fault| StorageError::from_manifest_error(dir, &fault))?;
    Ok(Some(read))
}

/// Converts an error from `action` on the data file at `path`.
fn file_error(action: &'static str, path: &Path, error: &io::Error) -> StorageError {
    if error.kind() == ErrorKind::NotFound { missing(path) } else { StorageError::file(action, path, error) }
}

/// Opens a file and evicts it from the page cache, which may hold an intact copy of data that is corrupt on
/// disk. Without `fadvise`, reads come from the cache.
fn open_uncached(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let _ = fadvise(&file, 0, None, Advice::DontNeed);
    Ok(file)
}

/// Verifies the MANIFEST of the database in `dir`, if there is one. `RocksDB` must not be given a corrupt
/// MANIFEST: it treats some as truncated, and hangs on others (seen with 11.8).
///
/// # Errors
/// As for [`check_files`].
pub fn check_manifest(dir: &Path) -> Result<(), StorageError> {
    if dir.join(CURRENT).exists() {
        read_manifest(dir, kvorum_rocksdb_manifest::check_manifest)
    } else {
        Ok(())
    }
}

/// Returns the [id](kvorum_rocksdb_manifest::database_id) of the database in `dir`.
///
/// # Errors
/// As for [`check_files`].
pub fn database_id(dir: &Path) -> Result<Option<String>, StorageError> {
    read_manifest(dir, kvorum_rocksdb_manifest::database_id)
}

/// Returns the SST and blob files that the MANIFEST in `dir` lists.
///
/// # Errors
/// As for [`check_files`].
pub fn data_files(dir: &Path) -> Result<Vec<DataFile>, StorageError> {
    read_manifest(dir, kvorum_rocksdb_manifest::data_files)
}

/// Passes the name and contents of the MANIFEST in `dir` to `read`.
fn read_manifest<T>(
    dir: &Path,
    read: fn(&str, &[u8]) -> Result<T, ManifestError>,
) -> Result<T, StorageError> {
    let mut name = manifest_name(dir)?;
    loop {
        if let Some(manifest) = read_if_exists(&dir.join(&name))? {
            return read(&name, &manifest).map_err(|fault| StorageError::from_manifest_error(dir, &fault));
        }
        // An open database occasionally switches to a new MANIFEST.
        let before = std::mem::replace(&mut name, manifest_name(dir)?);
        if before == name {
            return Err(missing(&dir.join(name)));
        }
    }
}

fn manifest_name(dir: &Path) -> Result<String, StorageError> {
    let path = dir.join(CURRENT);
    let current = read_if_exists(&path)?.ok_or_else(|| missing(&path))?;
    kvorum_rocksdb_manifest::manifest_name(&current)
        .map_err(|fault| StorageError::from_manifest_error(dir, &fault))
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    let mut content = Vec::new();
    match open_uncached(path).and_then(|mut file| file.read_to_end(&mut content)) {
        Ok(_) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::file("reading", path, &error)),
    }
}

fn missing(path: &Path) -> StorageError {
    StorageError::CorruptFile { path: path.to_owned(), why: "it is missing".to_owned() }
}

/// Scans all records, bypassing the block cache.
fn check_records(dir: &Path) -> Result<(), StorageError> {
    let mut table = BlockBasedOptions::default();
    table.disable_cache();
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_max_open_files(MAX_OPEN_FILES);

    let families =
        DB::list_cf(&options, dir).map_err(|error| database_error("listing the column families", &error))?;
    let outcome = DB::open_cf_for_read_only(&options, dir, &families, false).and_then(|db| {
        for family in &families {
            let handle = db.cf_handle(family).expect("the database was opened with all column families");
            let mut records = db.raw_iterator_cf(handle);
            records.seek_to_first();
            while records.item().is_some() {
                records.next();
            }
            records.status()?;
        }
        Ok(())
    });

    // RocksDB's message does not always include the path.
    outcome.map_err(|error| {
        let reason = format!("{error} (in {})", dir.display());
        StorageError::Database { action: "reading the files", reason }
    })
}

#[cfg(test)]
mod tests;
