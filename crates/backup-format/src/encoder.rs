//! Streams the files of a directory as a backup.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use kvorum_rocksdb_manifest::StreamVerifier;

use crate::{CHECKSUM_BYTES, FORMAT, Header, MAGIC, MAX_HEADER_BYTES, checksum, chunk_bytes};

/// Passes a backup of the files in `dir` to `send`, in chunks of at most
/// [`MAX_CHUNK_BYTES`](crate::MAX_CHUNK_BYTES). The files must not change meanwhile. Subdirectories are
/// skipped.
///
/// # Errors
/// [`io::Error`] if a file cannot be read or `send` fails. If a file is corrupt, it wraps a
/// [`kvorum_rocksdb_manifest::ManifestError`]. The chunks sent so far are then not a valid backup.
pub fn pack(dir: &Path, header: &Header, send: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let files = files_in(dir).map_err(|error| with_path(dir, &error))?;
    let mut packer = Packer { send, previous_checksum: 0, verifier: StreamVerifier::default() };
    packer.header(header)?;
    for (name, size) in &files {
        packer.entry(name, *size)?;
        packer.verifier.begin(name);
        packer.content(&dir.join(name), *size)?;
    }
    // Fail before the end marker, or readers could only detect the corruption by verifying the whole backup.
    packer.verifier.finish().map_err(io::Error::other)?;
    packer.entry("", files.len() as u64)
}

/// Returns the names and sizes of the files, sorted by name.
fn files_in(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() {
            let name = entry.file_name().into_string();
            let unreadable =
                || io::Error::other(format!("the name of {} is not UTF-8", entry.path().display()));
            let name = name.map_err(|_| unreadable())?;
            files.push((name, metadata.len()));
        }
    }
    files.sort();
    Ok(files)
}

struct Packer<F> {
    send: F,
    /// The checksum of the previous part.
    previous_checksum: u64,
    /// Verifies the files against the checksums recorded when they were written.
    verifier: StreamVerifier,
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> Packer<F> {
    /// Sends a part, followed by its checksum.
    fn part(&mut self, mut part: Vec<u8>) -> io::Result<()> {
        self.previous_checksum = checksum(self.previous_checksum, &part);
        part.extend_from_slice(&self.previous_checksum.to_le_bytes());
        (self.send)(part)
    }

    fn header(&mut self, header: &Header) -> io::Result<()> {
        let json = serde_json::to_vec(header)?;
        let length = match u32::try_from(json.len()) {
            Ok(length) if json.len() <= MAX_HEADER_BYTES => length,
            _ => return Err(io::Error::other("the backup header is too long")),
        };

        let mut part = MAGIC.to_vec();
        part.extend_from_slice(&FORMAT.to_le_bytes());
        part.extend_from_slice(&length.to_le_bytes());
        part.extend_from_slice(&json);
        self.part(part)
    }

    /// Sends a file entry. An empty name marks the end, and its size field is the number of files.
    fn entry(&mut self, name: &str, size: u64) -> io::Result<()> {
        let length = u16::try_from(name.len()).map_err(io::Error::other)?;
        let mut part = length.to_le_bytes().to_vec();
        part.extend_from_slice(name.as_bytes());
        part.extend_from_slice(&size.to_le_bytes());
        self.part(part)
    }

    /// Sends the first `size` bytes of a file, chunk by chunk.
    fn content(&mut self, path: &Path, size: u64) -> io::Result<()> {
        let failed = |error: io::Error| with_path(path, &error);
        let mut file = File::open(path).map_err(failed)?;
        let mut remaining = size;
        while remaining > 0 {
            let length = chunk_bytes(remaining);
            let mut chunk = Vec::with_capacity(length + CHECKSUM_BYTES);
            chunk.resize(length, 0);
            file.read_exact(&mut chunk).map_err(failed)?;
            remaining -= length as u64;
            self.verifier.add(&chunk);
            self.part(chunk)?;
        }
        Ok(())
    }
}

/// Adds the path to an error's message.
fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("reading {} failed: {error}", path.display()))
}
