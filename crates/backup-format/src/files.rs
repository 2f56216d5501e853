//! Detection, verification and extraction of backup files.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use crate::{Decoder, FormatError, Header, MAGIC, Part};

/// Size of each disk read.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of complete files waiting for fsync. Their data stays in the page cache until then.
const MAX_PENDING_SYNCS: usize = 4;

/// An error reading a backup file. Each message names the file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A file could not be read or written.
    #[error("{action} {path} failed: {error}", path = path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// The file is not a complete backup that this release can read.
    #[error("{path}: {reason}; {remedy}", path = path.display(), remedy = reason.remedy())]
    Unusable {
        /// The backup file.
        path: PathBuf,
        /// What is wrong with it.
        reason: FormatError,
    },
}

impl ReadError {
    fn file(action: &'static str, path: &Path, error: io::Error) -> Self {
        Self::File { action, path: path.to_owned(), error }
    }
}

/// Returns whether a file starts with the backup magic. It may still be corrupt.
///
/// # Errors
/// [`io::Error`] if the file cannot be read.
pub fn is_backup(path: &Path) -> io::Result<bool> {
    let mut magic = Vec::with_capacity(MAGIC.len());
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    Ok(magic == MAGIC)
}

/// Reads only the header of a backup.
///
/// # Errors
/// [`ReadError::File`] if the file cannot be read, [`ReadError::Unusable`] if it is not a backup or its
/// header is corrupt.
pub fn read_header(path: &Path) -> Result<Header, ReadError> {
    PartReader::open(path)?.header()
}

/// The result of verifying a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// The backup's header.
    pub header: Header,
    /// The total size of the files in it.
    pub bytes: u64,
}

/// Reads the whole backup and verifies its own checksums, and those recorded when its files were written.
///
/// # Errors
/// [`ReadError::File`] if the file cannot be read, [`ReadError::Unusable`] if it is corrupt or was created
/// from corrupt files.
pub fn verify(path: &Path) -> Result<Verified, ReadError> {
    read(path, |_| Ok(()))
}

/// Extracts and fsyncs the files into the existing, empty directory `into`.
///
/// # Errors
/// [`ReadError::File`] if a file cannot be written, and the errors of [`verify`]. The directory may then hold
/// an unusable part of the backup.
pub fn extract(path: &Path, into: &Path) -> Result<Verified, ReadError> {
    let mut extractor = Extractor::new(into);
    let verified = read(path, |part| extractor.write_part(part))?;
    extractor.finish()?;
    Ok(verified)
}

/// Passes every part of a backup except its header to `on_part`.
fn read(path: &Path, mut on_part: impl FnMut(Part) -> Result<(), ReadError>) -> Result<Verified, ReadError> {
    let mut parts = PartReader::open(path)?;
    let header = parts.header()?;
    let mut bytes = 0;
    while let Some(part) = parts.next()? {
        if let Part::Data(data) = &part {
            bytes += data.len() as u64;
        }
        on_part(part)?;
    }
    Ok(Verified { header, bytes })
}

/// Writes the files of a backup into a directory as a [`Decoder`] yields its parts.
///
/// A background thread fsyncs complete files while the next ones are written, which keeps the disk busy, so
/// that the caller waits only at the end.
#[derive(Debug)]
pub struct Extractor {
    into: PathBuf,
    /// The file being written.
    output: Option<OutputFile>,
    /// `None` until the first file is complete.
    syncer: Option<Syncer>,
}

impl Extractor {
    /// Creates an extractor for the existing, empty directory `into`.
    pub fn new(into: &Path) -> Self {
        Self { into: into.to_owned(), output: None, syncer: None }
    }

    /// Writes the next part.
    ///
    /// # Errors
    /// [`ReadError::File`] if a file cannot be written, or an earlier one fsynced. The directory may then
    /// hold an unusable part of the backup.
    pub fn write_part(&mut self, part: Part) -> Result<(), ReadError> {
        match part {
            Part::File { name, size: _ } => {
                if let Some(complete) = self.output.replace(OutputFile::create(self.into.join(name))?) {
                    self.sync(complete)?;
                }
            }
            Part::Data(data) => {
                if let Some(output) = &mut self.output {
                    output.write(&data)?;
                }
            }
            Part::Header(_) | Part::End => {}
        }
        Ok(())
    }

    /// Queues a complete file for fsync.
    fn sync(&mut self, complete: OutputFile) -> Result<(), ReadError> {
        let syncer = self.syncer.take().map_or_else(|| Syncer::start(&self.into), Ok)?;
        if syncer.files.send(complete).is_err() {
            // The thread exits early only if an fsync failed.
            return syncer.finish();
        }
        self.syncer = Some(syncer);
        Ok(())
    }

    /// Waits until all files and the directory are fsynced. Call this once the decoder has confirmed that the
    /// backup is complete.
    ///
    /// # Errors
    /// The same as [`Self::write_part`].
    pub fn finish(mut self) -> Result<(), ReadError> {
        if let Some(last) = self.output.take() {
            self.sync(last)?;
        }
        let Self { into, syncer, .. } = self;
        syncer.map_or(Ok(()), Syncer::finish)?;
        let synced = File::open(&into).and_then(|dir| dir.sync_all());
        synced.map_err(|error| ReadError::file("syncing the directory", &into, error))
    }
}

/// A thread that fsyncs files in order.
#[derive(Debug)]
struct Syncer {
    files: SyncSender<OutputFile>,
    thread: JoinHandle<Result<(), ReadError>>,
}

impl Syncer {
    fn start(dir: &Path) -> Result<Self, ReadError> {
        let (files, complete) = sync_channel::<OutputFile>(MAX_PENDING_SYNCS);
        let thread = thread::Builder::new().name("kvorum-sync".to_owned());
        let started = thread.spawn(move || {
            for file in complete {
                file.sync()?;
            }
            Ok(())
        });
        let thread = started.map_err(|error| ReadError::file("starting a thread for", dir, error))?;
        Ok(Self { files, thread })
    }

    /// Waits until all queued files are fsynced.
    fn finish(self) -> Result<(), ReadError> {
        drop(self.files);
        match self.thread.join() {
            Ok(synced) => synced,
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Reads the parts of a backup file.
struct PartReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    decoder: Decoder,
}

impl<'a> PartReader<'a> {
    fn open(path: &'a Path) -> Result<Self, ReadError> {
        let file = File::open(path).map_err(|error| ReadError::file("opening", path, error))?;
        Ok(Self { path, file: BufReader::with_capacity(READ_BYTES, file), decoder: Decoder::default() })
    }

    /// Returns the next part, or `None` at the end of a complete backup.
    fn next(&mut self) -> Result<Option<Part>, ReadError> {
        let unusable = |reason| ReadError::Unusable { path: self.path.to_owned(), reason };
        loop {
            let chunk = self.file.fill_buf().map_err(|error| ReadError::file("reading", self.path, error))?;
            if chunk.is_empty() {
                return self.decoder.finish().map(|()| None).map_err(unusable);
            }
            let mut rest = chunk;
            let part = self.decoder.next(&mut rest);
            let consumed = chunk.len() - rest.len();
            self.file.consume(consumed);
            if let Some(part) = part.map_err(unusable)? {
                return Ok(Some(part));
            }
        }
    }

    /// Reads the first part, which must be the header.
    fn header(&mut self) -> Result<Header, ReadError> {
        match self.next()? {
            Some(Part::Header(header)) => Ok(header),
            Some(Part::File { .. } | Part::Data(_) | Part::End) | None => {
                Err(ReadError::Unusable { path: self.path.to_owned(), reason: FormatError::NotBackup })
            }
        }
    }
}

/// A file being extracted.
#[derive(Debug)]
struct OutputFile {
    path: PathBuf,
    file: File,
}

impl OutputFile {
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
