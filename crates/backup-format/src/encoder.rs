//! Makes a backup of a folder, one piece after the other.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use kvorum_rocksdb_manifest::Passing;

use crate::{FORMAT, Header, MAGIC, MOST_HEADER_BYTES, SUM_BYTES, checksum, chunk_bytes};

/// Hands all of a backup of the files in `folder` to `send`, in pieces of at most
/// [`LARGEST_PIECE`](crate::LARGEST_PIECE) bytes. Nobody may change the files meanwhile; folders
/// among them are left out.
///
/// # Errors
/// When a file can't be read, and whatever `send` fails with; and a [`kvorum_rocksdb_manifest::Fault`] within the error
/// if a file is not what was written. The pieces so far are no backup then.
pub fn pack(folder: &Path, header: &Header, send: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let files = files_in(folder).map_err(|error| naming(folder, &error))?;
    let mut packer = Packer { send, sum: 0, passing: Passing::default() };
    packer.header(header)?;
    for (name, size) in &files {
        packer.entry(name, *size)?;
        packer.passing.begin(name);
        packer.content(&folder.join(name), *size)?;
    }
    // Others could not tell it from a good one without reading all of it.
    packer.passing.finish().map_err(io::Error::other)?;
    packer.entry("", files.len() as u64)
}

/// Names and sizes of the files, in the order of their names.
fn files_in(folder: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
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
    /// The checksum of the last part.
    sum: u64,
    /// Holds the files against the checksums that were made when they were written.
    passing: Passing,
}

impl<F: FnMut(Vec<u8>) -> io::Result<()>> Packer<F> {
    /// Sends a part with its checksum behind it.
    fn part(&mut self, mut part: Vec<u8>) -> io::Result<()> {
        self.sum = checksum(self.sum, &part);
        part.extend_from_slice(&self.sum.to_le_bytes());
        (self.send)(part)
    }

    fn header(&mut self, header: &Header) -> io::Result<()> {
        let json = serde_json::to_vec(header)?;
        let length = u32::try_from(json.len()).ok().filter(|_| json.len() <= MOST_HEADER_BYTES);
        let length = length.ok_or_else(|| io::Error::other("the header of a backup is too long"))?;
        let mut part = MAGIC.to_vec();
        part.extend_from_slice(&FORMAT.to_le_bytes());
        part.extend_from_slice(&length.to_le_bytes());
        part.extend_from_slice(&json);
        self.part(part)
    }

    /// Sends what comes before a file; or, without a name, the end, whose size is the number of files.
    fn entry(&mut self, name: &str, size: u64) -> io::Result<()> {
        let length = u16::try_from(name.len()).map_err(io::Error::other)?;
        let mut part = length.to_le_bytes().to_vec();
        part.extend_from_slice(name.as_bytes());
        part.extend_from_slice(&size.to_le_bytes());
        self.part(part)
    }

    /// Sends the first `size` bytes of a file, chunk by chunk.
    fn content(&mut self, path: &Path, size: u64) -> io::Result<()> {
        let failed = |error: io::Error| naming(path, &error);
        let mut file = File::open(path).map_err(failed)?;
        let mut left = size;
        while left > 0 {
            let length = chunk_bytes(left);
            let mut chunk = Vec::with_capacity(length + SUM_BYTES);
            chunk.resize(length, 0);
            file.read_exact(&mut chunk).map_err(failed)?;
            left -= length as u64;
            self.passing.add(&chunk);
            self.part(chunk)?;
        }
        Ok(())
    }
}

/// The same error, with the file that it is about.
fn naming(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("reading {} failed: {error}", path.display()))
}
