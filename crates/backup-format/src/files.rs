//! Backups in files: known, looked at, checked and unpacked.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::{Decoder, Fault, Header, MAGIC, Part};

/// Bytes that are read from the disk at a time.
const READ_BYTES: usize = 64 << 10;
/// Whole files that may wait to be synced. Their bytes are in memory until then.
const SYNCS_BEHIND: usize = 4;

/// Why a backup file can't be used. Each message names the file and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A file could not be read or written.
    #[error("{action} {path} failed: {error}", path = path.display())]
    File {
        /// The thing that was done to it.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's reason.
        error: io::Error,
    },
    /// The file is no whole backup that this release can read.
    #[error("{path}: {fault}; {remedy}", path = path.display(), remedy = fault.remedy())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// Its fault.
        fault: Fault,
    },
}

impl ReadError {
    fn file(action: &'static str, path: &Path, error: io::Error) -> Self {
        Self::File { action, path: path.to_owned(), error }
    }
}

/// Whether a file is a backup, by its first bytes. It may be damaged all the same.
///
/// # Errors
/// When it can't be read.
pub fn is_backup(path: &Path) -> io::Result<bool> {
    let mut begin = Vec::with_capacity(MAGIC.len());
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut begin)?;
    Ok(begin == MAGIC)
}

/// Reads the header of a backup, and nothing behind it.
///
/// # Errors
/// When the file can't be read, is no backup, or its header is damaged.
pub fn read_header(path: &Path) -> Result<Header, ReadError> {
    Parts::open(path)?.header()
}

/// A backup that is whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// The facts that it tells of itself.
    pub header: Header,
    /// The bytes of the files in it.
    pub bytes: u64,
}

/// Reads everything and checks every sum: that of the backup, and those that were made of the files in it
/// when they were written.
///
/// # Errors
/// When the file can't be read, is not whole, or was made of damaged files.
pub fn verify(path: &Path) -> Result<Verified, ReadError> {
    read(path, |_| Ok(()))
}

/// Writes the files into the folder `into`, which exists and is empty; every file is synced.
///
/// # Errors
/// When a file can't be read or written, and as [`verify`]. The folder may then hold a part of the backup,
/// which is of no use.
pub fn unpack(path: &Path, into: &Path) -> Result<Verified, ReadError> {
    let mut unpacker = Unpacker::new(into);
    let verified = read(path, |part| unpacker.take(part))?;
    unpacker.finish()?;
    Ok(verified)
}

/// Hands all parts of a backup but its header to `take`.
fn read(path: &Path, mut take: impl FnMut(Part) -> Result<(), ReadError>) -> Result<Verified, ReadError> {
    let mut parts = Parts::open(path)?;
    let (header, mut bytes) = (parts.header()?, 0);
    while let Some(part) = parts.next()? {
        if let Part::Data(data) = &part {
            bytes += data.len() as u64;
        }
        take(part)?;
    }
    Ok(Verified { header, bytes })
}

/// Writes the files of a backup into a folder as its parts come, from wherever a [`Decoder`] gets them.
///
/// Whole files are synced by a thread of its own while others are written, so that the disk has work all the
/// time, and nobody waits for it but at the end.
#[derive(Debug)]
pub struct Unpacker {
    into: PathBuf,
    /// The file whose bytes come.
    target: Option<Target>,
    /// `None` until a file is whole.
    syncer: Option<Syncer>,
}

impl Unpacker {
    /// Writes into the folder `into`, which exists and is empty.
    pub fn new(into: &Path) -> Self {
        Self { into: into.to_owned(), target: None, syncer: None }
    }

    /// Takes the next part.
    ///
    /// # Errors
    /// When a file can't be written, or one before it not synced. The folder may then hold a part of the
    /// backup, which is of no use.
    pub fn take(&mut self, part: Part) -> Result<(), ReadError> {
        match part {
            Part::File { name, size: _ } => {
                if let Some(whole) = self.target.replace(Target::create(self.into.join(name))?) {
                    self.sync(whole)?;
                }
            }
            Part::Data(data) => {
                if let Some(target) = &mut self.target {
                    target.write(&data)?;
                }
            }
            Part::Header(_) | Part::End => {}
        }
        Ok(())
    }

    /// Has a whole file synced while others come.
    fn sync(&mut self, whole: Target) -> Result<(), ReadError> {
        let syncer = self.syncer.take().map_or_else(|| Syncer::start(&self.into), Ok)?;
        if syncer.files.send(whole).is_err() {
            // It ends before the last file only if one can't be synced.
            return syncer.finish();
        }
        self.syncer = Some(syncer);
        Ok(())
    }

    /// Waits until all files and their names are on disk, once the decoder says that nothing is missing.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn finish(mut self) -> Result<(), ReadError> {
        if let Some(last) = self.target.take() {
            self.sync(last)?;
        }
        let Self { into, syncer, .. } = self;
        syncer.map_or(Ok(()), Syncer::finish)?;
        let synced = File::open(&into).and_then(|folder| folder.sync_all());
        synced.map_err(|error| ReadError::file("syncing the folder", &into, error))
    }
}

/// Syncs files one after the other.
#[derive(Debug)]
struct Syncer {
    files: SyncSender<Target>,
    thread: JoinHandle<Result<(), ReadError>>,
}

impl Syncer {
    fn start(folder: &Path) -> Result<Self, ReadError> {
        let (files, whole) = sync_channel::<Target>(SYNCS_BEHIND);
        let thread = thread::Builder::new().name("kvorum-sync".to_owned());
        let started = thread.spawn(move || whole.into_iter().try_for_each(Target::sync));
        let thread = started.map_err(|error| ReadError::file("starting a thread for", folder, error))?;
        Ok(Self { files, thread })
    }

    /// Waits until all of them are on disk.
    fn finish(self) -> Result<(), ReadError> {
        drop(self.files);
        match self.thread.join() {
            Ok(synced) => synced,
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// The parts of a backup file.
struct Parts<'a> {
    path: &'a Path,
    file: BufReader<File>,
    decoder: Decoder,
}

impl<'a> Parts<'a> {
    fn open(path: &'a Path) -> Result<Self, ReadError> {
        let file = File::open(path).map_err(|error| ReadError::file("opening", path, error))?;
        Ok(Self { path, file: BufReader::with_capacity(READ_BYTES, file), decoder: Decoder::default() })
    }

    /// The next part; `None` at the end of the file, which is that of the backup too.
    fn next(&mut self) -> Result<Option<Part>, ReadError> {
        let unusable = |fault| ReadError::Unusable { path: self.path.to_owned(), fault };
        loop {
            let piece = self.file.fill_buf().map_err(|error| ReadError::file("reading", self.path, error))?;
            if piece.is_empty() {
                return self.decoder.finish().map(|()| None).map_err(unusable);
            }
            let mut rest = piece;
            let part = self.decoder.next(&mut rest);
            let taken = piece.len() - rest.len();
            self.file.consume(taken);
            if let Some(part) = part.map_err(unusable)? {
                return Ok(Some(part));
            }
        }
    }

    /// The first part.
    fn header(&mut self) -> Result<Header, ReadError> {
        match self.next()? {
            Some(Part::Header(header)) => Ok(header),
            Some(Part::File { .. } | Part::Data(_) | Part::End) | None => {
                Err(ReadError::Unusable { path: self.path.to_owned(), fault: Fault::NotBackup })
            }
        }
    }
}

/// A file that is being unpacked.
#[derive(Debug)]
struct Target {
    path: PathBuf,
    file: File,
}

impl Target {
    fn create(path: PathBuf) -> Result<Self, ReadError> {
        match File::create_new(&path) {
            Ok(file) => Ok(Self { path, file }),
            Err(error) => Err(ReadError::file("creating", &path, error)),
        }
    }

    fn write(&mut self, data: &[u8]) -> Result<(), ReadError> {
        self.file.write_all(data).map_err(|error| ReadError::file("writing", &self.path, error))
    }

    fn sync(self) -> Result<(), ReadError> {
        self.file.sync_all().map_err(|error| ReadError::file("syncing", &self.path, error))
    }
}
