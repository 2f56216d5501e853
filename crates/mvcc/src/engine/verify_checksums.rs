//! Reads a whole database from the disk and holds it against the checksums that were made when it was
//! written.
//!
//! `RocksDB` looks at the checksum of a block when somebody reads it, which for most of a store happens
//! after months, and never when a file is linked, copied or sent. So whoever passes a database on, or gives
//! up another one for it, reads its files first. It costs what reading them from the disk costs, and of a
//! core about a second for 4 GB.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;
use kvorum_rocksdb_manifest::{CURRENT, DataFile, Fault};
use rocksdb::{BlockBasedOptions, DB, Options};
use rustix::fs::{Advice, fadvise};

use super::database_error;

/// Bytes that are read at a time.
const PIECE: usize = 1 << 20;
/// Files that the reading by records keeps open.
const OPEN_TABLES: i32 = 64;

/// Is told how many bytes more were read, may wait, and says whether to go on.
pub type Tell<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Reads every file that a start of the database in `dir` would need, past the system's cache, and answers
/// how many bytes they were; `None` if `tell` ended it.
///
/// # Errors
/// [`StorageError::DamagedFile`] names a file that is not what was written. Others mean that a file can't be
/// read at all.
pub fn check_files(dir: &Path, tell: Tell<'_>) -> Result<Option<u64>, StorageError> {
    Reading::of(dir).go_on(tell)
}

/// A reading of all files that can be taken up again after an error: with the file that is to blame, since that
/// may have been an error on the way from the disk.
///
/// The database may be open and go on. Files that it gives up meanwhile are passed over, and those that it writes
/// meanwhile are not read.
#[derive(Debug)]
pub struct Reading {
    dir: PathBuf,
    /// The files that are left, the next one last; `None` before the list was read.
    files: Option<Vec<DataFile>>,
    bytes: u64,
}

impl Reading {
    /// A reading of the database in `dir`.
    pub fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), files: None, bytes: 0 }
    }

    /// The folder of the database.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads what is left, and answers how many bytes all files were; `None` if `tell` ended it.
    ///
    /// # Errors
    /// As [`check_files`].
    pub fn go_on(&mut self, tell: Tell<'_>) -> Result<Option<u64>, StorageError> {
        let dir = &self.dir;
        let files = match &mut self.files {
            Some(files) => files,
            none => none.insert(data_files(dir)?),
        };
        while let Some(file) = files.last() {
            match check_file(dir, file, tell) {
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

/// Mends the database in `dir`, which is a copy, if one bit has flipped in each of its damaged files, and answers the
/// names of these. A file is replaced, so that what it is linked with stays as it is.
///
/// All records are read afterwards, by the checksums of their blocks. Nothing proves the rest of a file, so the
/// records are to be written anew.
///
/// # Errors
/// As [`check_files`], if the damage is of another kind.
pub fn flip_back(dir: &Path) -> Result<Vec<String>, StorageError> {
    let (mut mended, go_on) = (Vec::new(), &mut |_| ControlFlow::Continue(()));
    for file in data_files(dir)? {
        let Err(damage) = check_file(dir, &file, go_on) else { continue };
        let path = dir.join(&file.name);
        let Ok(mut bytes) = fs::read(&path) else { return Err(damage) };
        let (at, mask) = file.flipped_bit(crc32c::crc32c(&bytes), bytes.len() as u64).ok_or(damage)?;
        if let Some(byte) = bytes.get_mut(at as usize) {
            *byte ^= mask;
        }
        let replaced = fs::remove_file(&path).and_then(|()| fs::write(&path, bytes));
        replaced.map_err(|error| StorageError::file("replacing", &path, &error))?;
        mended.push(file.name);
    }
    check_records(dir)?;
    Ok(mended)
}

/// Reads one file.
fn check_file(dir: &Path, file: &DataFile, tell: Tell<'_>) -> Result<Option<u64>, StorageError> {
    let path = dir.join(&file.name);
    let failed = |action| {
        let path = path.clone();
        move |error: io::Error| {
            let is_missing = error.kind() == ErrorKind::NotFound;
            if is_missing { missing(&path) } else { StorageError::file(action, &path, &error) }
        }
    };
    let mut source = open_anew(&path).map_err(failed("opening"))?;
    let mut piece = vec![0; PIECE];
    let (mut checksum, mut read) = (0, 0);
    loop {
        let bytes = match source.read(&mut piece) {
            Ok(0) => break,
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(failed("reading")(error)),
        };
        checksum = crc32c::crc32c_append(checksum, piece.get(..bytes).unwrap_or_default());
        read += bytes as u64;
        if tell(bytes as u64).is_break() {
            return Ok(None);
        }
    }
    // Nor does it displace what others need.
    let _ = fadvise(&source, 0, None, Advice::DontNeed);
    file.check(checksum).map_err(|fault| StorageError::faulty(dir, &fault))?;
    Ok(Some(read))
}

/// Opens a file whose bytes come from the disk: what is cached may be better than what is there. A system that
/// has no such call reads the cache.
fn open_anew(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let _ = fadvise(&file, 0, None, Advice::DontNeed);
    Ok(file)
}

/// Refuses the database in `dir`, if there is one, when its list of files is damaged. `RocksDB` must not be given such
/// a list: it takes some for shorter ones, and never ends reading others (seen with 11.8).
///
/// # Errors
/// As [`check_files`].
pub fn check_list(dir: &Path) -> Result<(), StorageError> {
    if dir.join(CURRENT).exists() { read_list(dir, kvorum_rocksdb_manifest::check_list) } else { Ok(()) }
}

/// The files that a start of the database in `dir` needs besides their list, which is checked by this.
fn data_files(dir: &Path) -> Result<Vec<DataFile>, StorageError> {
    read_list(dir, kvorum_rocksdb_manifest::data_files)
}

/// Has `read` look at name and content of the list of files in `dir`.
fn read_list<T>(dir: &Path, read: fn(&str, &[u8]) -> Result<T, Fault>) -> Result<T, StorageError> {
    let mut name = list_name(dir)?;
    loop {
        if let Some(list) = read_if_there(&dir.join(&name))? {
            return read(&name, &list).map_err(|fault| StorageError::faulty(dir, &fault));
        }
        // An open database begins a new list now and then.
        let before = std::mem::replace(&mut name, list_name(dir)?);
        if before == name {
            return Err(missing(&dir.join(name)));
        }
    }
}

fn list_name(dir: &Path) -> Result<String, StorageError> {
    let path = dir.join(CURRENT);
    let current = read_if_there(&path)?.ok_or_else(|| missing(&path))?;
    kvorum_rocksdb_manifest::list_name(&current).map_err(|fault| StorageError::faulty(dir, &fault))
}

fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    let mut content = Vec::new();
    match open_anew(path).and_then(|mut file| file.read_to_end(&mut content)) {
        Ok(_) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::file("reading", path, &error)),
    }
}

fn missing(path: &Path) -> StorageError {
    StorageError::DamagedFile { path: path.to_owned(), why: "it is missing".to_owned() }
}

/// Reads all records, without any cache.
fn check_records(dir: &Path) -> Result<(), StorageError> {
    let mut table = BlockBasedOptions::default();
    table.disable_cache();
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_max_open_files(OPEN_TABLES);
    let families =
        DB::list_cf(&options, dir).map_err(|error| database_error("listing the column families", &error))?;
    let outcome = DB::open_cf_for_read_only(&options, dir, &families, false).and_then(|db| {
        families.iter().try_for_each(|family| {
            let handle = db.cf_handle(family).expect("it was opened with all families");
            let mut records = db.raw_iterator_cf(handle);
            records.seek_to_first();
            while records.item().is_some() {
                records.next();
            }
            records.status()
        })
    });
    // It does not always say where.
    outcome.map_err(|error| {
        let reason = format!("{error} (in {})", dir.display());
        StorageError::Database { action: "reading the files", reason }
    })
}

#[cfg(test)]
mod tests;
