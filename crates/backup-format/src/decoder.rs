//! Incremental backup decoder, which accepts input split at any byte.

use std::path::{Component, Path};

use kvorum_rocksdb_manifest::StreamVerifier;

use crate::{
    CHECKSUM_BYTES, CHUNK_BYTES, FORMAT, Header, MAGIC, MAX_HEADER_BYTES, START_BYTES, checksum, chunk_bytes,
};

/// Size of the length field before a file name.
const LENGTH_BYTES: usize = 2;
/// Size of the file size field after a file name.
const SIZE_BYTES: usize = 8;

/// The reason why the input is not a complete backup that this release can read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The magic bytes are wrong.
    #[error("not a Kvorum backup")]
    NotBackup,
    /// A newer release created it.
    #[error("its format version is {found}, but this release only reads up to {FORMAT}")]
    Newer {
        /// Its format version.
        found: u32,
    },
    /// It was corrupted after it was created.
    #[error("it is corrupt at byte {at}: {reason}")]
    Corrupt {
        /// The offset of the corrupt part.
        at: u64,
        /// Which check failed.
        reason: &'static str,
    },
    /// The backup itself is intact, but a file in it was already corrupt.
    #[error("the state was already corrupt when the backup was created: {0}")]
    CorruptSource(kvorum_rocksdb_manifest::ManifestError),
}

impl FormatError {
    /// Returns the suggested fix for a backup file.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::NotBackup => "specify a file created by `kvorum backup create`",
            Self::Newer { .. } => "use the release that created it, or a newer one",
            Self::Corrupt { .. } => "use another copy of it, or another backup",
            Self::CorruptSource(_) => {
                "use another backup, and check the node that created it: `kvorum status`"
            }
        }
    }
}

/// A decoded part of a backup. The variants are in stream order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The header; always the first part.
    Header(Header),
    /// The start of a file, followed by its data.
    File {
        /// The file name, without directories. Files are sorted by name.
        name: String,
        /// Its size in bytes.
        size: u64,
    },
    /// The next chunk of the file.
    Data(Vec<u8>),
    /// All files were complete; always the last part.
    End,
}

/// Decodes a backup incrementally. It buffers one part at a time, of at most one chunk.
#[derive(Debug)]
pub struct Decoder {
    /// The bytes received of the current part.
    buffer: Vec<u8>,
    /// The buffer length at which the part is complete, or its length is known.
    needed: usize,
    expected: Expected,
    /// The offset of the current part.
    at: u64,
    /// The checksum of the previous part.
    previous_checksum: u64,
    files: u64,
    /// The name of the last file.
    name: String,
    /// Verifies the files against the checksums recorded when they were written.
    verifier: StreamVerifier,
}

/// The decoder's state: what it expects next.
#[derive(Debug, Clone, Copy)]
enum Expected {
    /// Magic, format version and header length.
    Start,
    /// The header that follows them.
    Header,
    /// The length of a file name.
    Length,
    /// The name and size of a file, or the end marker.
    Entry,
    /// A chunk of a file with `remaining` bytes to go.
    Chunk { remaining: u64 },
    /// The end of input.
    Nothing,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            buffer: Vec::new(),
            needed: START_BYTES,
            expected: Expected::Start,
            at: 0,
            previous_checksum: 0,
            files: 0,
            name: String::new(),
            verifier: StreamVerifier::default(),
        }
    }
}

impl Decoder {
    /// Consumes bytes from `input` until a part is complete. Returns `None` once `input` is exhausted.
    ///
    /// # Errors
    /// [`FormatError`] at the first invalid part. The decoder is unusable afterwards.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Part>, FormatError> {
        loop {
            if matches!(self.expected, Expected::Nothing) {
                if input.is_empty() {
                    return Ok(None);
                }
                return Err(corrupt(self.at, "there is trailing data after its end"));
            }
            let missing = self.needed.saturating_sub(self.buffer.len());
            self.buffer.reserve_exact(missing);
            let (taken, rest) = input.split_at(missing.min(input.len()));
            self.buffer.extend_from_slice(taken);
            *input = rest;
            if self.buffer.len() < self.needed {
                return Ok(None);
            }
            if let Some(part) = self.read()? {
                return Ok(Some(part));
            }
        }
    }

    /// Checks that the backup was complete, at the end of input.
    ///
    /// # Errors
    /// [`FormatError::Corrupt`] if it is truncated, [`FormatError::NotBackup`] if even the magic bytes are
    /// missing.
    pub fn finish(&self) -> Result<(), FormatError> {
        match self.expected {
            Expected::Nothing => Ok(()),
            Expected::Start if !self.buffer.starts_with(&MAGIC) => Err(FormatError::NotBackup),
            Expected::Start
            | Expected::Header
            | Expected::Length
            | Expected::Entry
            | Expected::Chunk { .. } => Err(corrupt(self.at + self.buffer.len() as u64, "it is truncated")),
        }
    }

    /// Returns the capacity of the part buffer.
    #[cfg(test)]
    pub(crate) fn buffer_capacity(&self) -> usize {
        self.buffer.capacity()
    }

    fn expect_next(&mut self, expected: Expected, needed: usize) {
        (self.expected, self.needed) = (expected, needed);
    }

    /// Expects the next chunk of a file, or the next entry after its last chunk.
    fn expect_chunk(&mut self, remaining: u64) {
        if remaining == 0 {
            self.expect_next(Expected::Length, LENGTH_BYTES);
        } else {
            self.expect_next(Expected::Chunk { remaining }, chunk_bytes(remaining) + CHECKSUM_BYTES);
        }
    }

    /// Parses the buffer: either a complete part, or the prefix that gives its length.
    fn read(&mut self) -> Result<Option<Part>, FormatError> {
        match self.expected {
            Expected::Start => {
                let length = header_bytes(&self.buffer)?;
                self.expect_next(Expected::Header, START_BYTES + length + CHECKSUM_BYTES);
                Ok(None)
            }
            Expected::Header => {
                let (at, part) = self.take_verified_part()?;
                debug_assert!(START_BYTES <= part.len());
                let json = part.get(START_BYTES..).unwrap_or_default();
                let header =
                    serde_json::from_slice(json).map_err(|_| corrupt(at, "its header is malformed"))?;
                self.expect_next(Expected::Length, LENGTH_BYTES);
                Ok(Some(Part::Header(header)))
            }
            Expected::Length => {
                let length = u16::from_le_bytes(take_array(&mut self.buffer.as_slice()));
                let needed = LENGTH_BYTES + usize::from(length) + SIZE_BYTES + CHECKSUM_BYTES;
                self.expect_next(Expected::Entry, needed);
                Ok(None)
            }
            Expected::Entry => {
                let (at, part) = self.take_verified_part()?;
                self.entry(at, &part).map(Some)
            }
            Expected::Chunk { remaining } => {
                let (_, data) = self.take_verified_part()?;
                self.verifier.add(&data);
                self.expect_chunk(remaining.saturating_sub(data.len() as u64));
                Ok(Some(Part::Data(data)))
            }
            Expected::Nothing => Ok(None),
        }
    }

    /// Verifies the buffered part. Returns its offset, and its contents without the checksum.
    fn take_verified_part(&mut self) -> Result<(u64, Vec<u8>), FormatError> {
        let at = self.at;
        let mut part = std::mem::take(&mut self.buffer);
        let (content, stored) =
            part.split_last_chunk::<CHECKSUM_BYTES>().expect("every part ends with its checksum");
        let computed = checksum(self.previous_checksum, content);
        if computed != u64::from_le_bytes(*stored) {
            return Err(corrupt(at, "checksum mismatch"));
        }
        self.previous_checksum = computed;
        self.at += part.len() as u64;
        part.truncate(part.len() - CHECKSUM_BYTES);
        Ok((at, part))
    }

    /// Parses a file entry. An empty name marks the end, and its size field is the number of files.
    fn entry(&mut self, at: u64, part: &[u8]) -> Result<Part, FormatError> {
        let (name, size) = part.split_last_chunk::<SIZE_BYTES>().expect("an entry ends with a size");
        let size = u64::from_le_bytes(*size);
        debug_assert!(LENGTH_BYTES <= name.len());
        let name = name.get(LENGTH_BYTES..).unwrap_or_default();
        if name.is_empty() {
            if size != self.files {
                return Err(corrupt(at, "its file count does not match"));
            }
            self.verifier.finish().map_err(FormatError::CorruptSource)?;
            self.expect_next(Expected::Nothing, 0);
            return Ok(Part::End);
        }
        let name = str::from_utf8(name).ok().filter(|name| is_plain_file_name(name));
        let name = name.ok_or_else(|| corrupt(at, "it contains an invalid file name"))?;
        // Strict ordering rules out duplicates without keeping a list of names.
        if name <= self.name.as_str() {
            return Err(corrupt(at, "its files are not sorted"));
        }
        name.clone_into(&mut self.name);
        self.verifier.begin(name);
        self.files += 1;
        self.expect_chunk(size);
        Ok(Part::File { name: name.to_owned(), size })
    }
}

fn corrupt(at: u64, reason: &'static str) -> FormatError {
    FormatError::Corrupt { at, reason }
}

/// Takes the next `N` bytes from `part`, which must be long enough.
fn take_array<const N: usize>(part: &mut &[u8]) -> [u8; N] {
    let (bytes, rest) = part.split_first_chunk().expect("the caller has checked the length");
    *part = rest;
    *bytes
}

/// Validates the first bytes of a backup, and returns the header length.
fn header_bytes(mut start: &[u8]) -> Result<usize, FormatError> {
    let magic: [u8; MAGIC.len()] = take_array(&mut start);
    if magic != MAGIC {
        return Err(FormatError::NotBackup);
    }
    let found = u32::from_le_bytes(take_array(&mut start));
    if found > FORMAT {
        return Err(FormatError::Newer { found });
    }
    let length = usize::try_from(u32::from_le_bytes(take_array(&mut start))).unwrap_or(usize::MAX);
    if found == 0 || length > MAX_HEADER_BYTES {
        return Err(corrupt(MAGIC.len() as u64, "its format version or header length is invalid"));
    }
    Ok(length)
}

/// Returns whether `name` is a single path component, which cannot escape the directory that it is joined to.
fn is_plain_file_name(name: &str) -> bool {
    let mut parts = Path::new(name).components();
    let first = parts.next();
    let second = parts.next();
    let is_one = matches!(first, Some(Component::Normal(part)) if part == name) && second.is_none();
    is_one && !name.contains('\0')
}

const _: () = assert!(START_BYTES + MAX_HEADER_BYTES <= CHUNK_BYTES, "a chunk is the largest part");
